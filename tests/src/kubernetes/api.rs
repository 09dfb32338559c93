//! Runs etcd and kube-apiserver.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_lab::netns::Netns;

use super::binaries::Binaries;
use super::family::Family;
use super::kubectl::{Kubectl, kubeconfig, write_json};
use super::process::Process;
use super::test_env::TestEnv;

/// Maximum time to become ready. Startup takes about 6 s on two cores.
const READY_TIMEOUT: Duration = Duration::from_secs(90);
/// Ports to use in a dedicated namespace: API server, etcd client and etcd peer.
pub const PORTS: [u16; 3] = [6443, 2379, 2380];
/// Name of the cluster admin user.
pub const ADMIN: &str = "admin";

/// An API server with its own etcd. Stops on drop.
///
/// It runs with RBAC but without controllers, so objects change only when the test changes them.
/// Service accounts have no token Secrets, but [`Kubectl::service_account_token`] requests real
/// tokens.
#[derive(Debug)]
pub struct ApiServer {
    server: Server,
    // Declared after `server`, so that the processes exit before their files are removed.
    env: TestEnv,
}

impl ApiServer {
    /// Starts a server on this machine's loopback address.
    pub fn start() -> Result<Self> {
        let ports = [free_port()?, free_port()?, free_port()?];
        Self::with(None, Ipv4Addr::LOCALHOST.into(), ports)
    }

    /// Starts a server in `netns` on `address`, port 6443.
    pub fn start_in(netns: &Netns, address: IpAddr) -> Result<Self> {
        Self::with(Some(netns.clone()), address, PORTS)
    }

    fn with(netns: Option<Netns>, address: IpAddr, ports: [u16; 3]) -> Result<Self> {
        let env = TestEnv::new()?;
        let services = Family::of(address).service_cidr().to_owned();
        let spec = Spec { netns, address, listen: address, services, ports, controllers: false };
        let mut server = Server::new(Binaries::api()?, env.directory("api")?, spec)?;
        server.start()?;
        Ok(Self { server, env })
    }

    /// Returns `https://ADDRESS:PORT`.
    pub fn url(&self) -> String {
        self.server.url()
    }

    /// Returns the bearer token of the cluster admin.
    pub fn token(&self) -> String {
        self.server.token(ADMIN)
    }

    /// Returns the path of the PEM file with the CA that signed the server's certificate.
    pub fn certificate(&self) -> PathBuf {
        self.server.certificate()
    }

    /// Returns a kubectl that authenticates as the cluster admin.
    pub fn kubectl(&self) -> Result<Kubectl> {
        self.server.kubectl(ADMIN, &self.server.token(ADMIN))
    }

    /// Returns a kubectl that authenticates with `token`. `name` is used for the path of its
    /// kubeconfig.
    pub fn kubectl_as(&self, name: &str, token: &str) -> Result<Kubectl> {
        self.server.kubectl(name, token)
    }

    /// Kills the API server with SIGKILL. etcd keeps running.
    pub fn kill(&mut self) {
        self.server.kill();
    }

    /// Starts the API server again with its existing data.
    pub fn restart(&mut self) -> Result<Duration> {
        self.server.start()
    }

    /// Returns the directory with the server's logs and files.
    pub fn directory(&self) -> &Path {
        self.env.data_dir()
    }
}

/// Configuration of a server.
#[derive(Debug, Clone)]
pub(crate) struct Spec {
    pub(crate) netns: Option<Netns>,
    /// Address that clients connect to.
    pub(crate) address: IpAddr,
    /// Bind address: either `address` or the wildcard address.
    pub(crate) listen: IpAddr,
    /// Service CIDRs, one per address family.
    pub(crate) services: String,
    /// Ports: API server, etcd client and etcd peer.
    pub(crate) ports: [u16; 3],
    /// Whether the controllers run. Without them, pods get no service account.
    pub(crate) controllers: bool,
}

/// The etcd and kube-apiserver processes, in a directory that the caller owns.
#[derive(Debug)]
pub(crate) struct Server {
    binaries: Binaries,
    directory: PathBuf,
    spec: Spec,
    secret: String,
    // Declared before `etcd`, so that the API server stops first.
    api: Option<Process>,
    etcd: Option<Process>,
}

impl Server {
    pub(crate) fn new(binaries: Binaries, directory: PathBuf, spec: Spec) -> Result<Self> {
        let uuid = fs::read_to_string("/proc/sys/kernel/random/uuid")?.trim().to_owned();
        let server = Self { binaries, directory, spec, secret: uuid, api: None, etcd: None };
        let key = server.path("service-accounts.key");
        let output = Command::new("openssl")
            .args(["genrsa", "-out"])
            .arg(&key)
            .arg("2048")
            .output()
            .context("cannot run openssl: install it")?;
        ensure!(output.status.success(), "openssl: {}", String::from_utf8_lossy(&output.stderr));
        let mut users = server.user(ADMIN, "system:masters");
        for component in ["kube-controller-manager", "kube-scheduler", "kube-proxy"] {
            users.push_str(&server.user(&format!("system:{component}"), ""));
        }
        // List every node that may join later, because the API server reads this file only once.
        for number in 1..=16 {
            users.push_str(&server.user(&format!("system:node:n{number}"), "system:nodes"));
        }
        fs::write(server.path("tokens.csv"), users)?;
        Ok(server)
    }

    fn user(&self, name: &str, group: &str) -> String {
        let groups = if group.is_empty() { String::new() } else { format!(",\"{group}\"") };
        format!("{},{name},{name}{groups}\n", self.token(name))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Returns a user's bearer token.
    pub(crate) fn token(&self, user: &str) -> String {
        format!("{}-{}", user.replace(':', "-"), self.secret)
    }

    pub(crate) fn url(&self) -> String {
        format!("https://{}", SocketAddr::new(self.spec.address, self.spec.ports[0]))
    }

    pub(crate) fn certificate(&self) -> PathBuf {
        self.path("certs/apiserver.crt")
    }

    pub(crate) fn kubectl(&self, name: &str, token: &str) -> Result<Kubectl> {
        let file = self.path(&format!("kubectl-{name}/kubeconfig"));
        write_json(&file, &kubeconfig(&self.url(), &self.certificate(), token))?;
        Ok(Kubectl::new(self.binaries.path("kubectl"), file, self.spec.netns.clone()))
    }

    pub(crate) fn kill(&mut self) {
        self.api = None;
    }

    /// Starts the processes that are not running and waits until the API is ready.
    pub(crate) fn start(&mut self) -> Result<Duration> {
        let start = Instant::now();
        if self.etcd.is_none() {
            self.etcd = Some(start_etcd(
                &self.binaries,
                self.spec.netns.as_ref(),
                &self.directory,
                SocketAddr::new(Ipv4Addr::LOCALHOST.into(), self.spec.ports[1]),
                self.spec.ports[2],
            )?);
        }
        if self.api.is_none() {
            self.api = Some(self.start_api()?);
        }
        let kubectl = self.kubectl(ADMIN, &self.token(ADMIN))?;
        let mut exit_error = None;
        kubectl.wait("the API server", READY_TIMEOUT, || {
            let parts = [&mut self.etcd, &mut self.api];
            exit_error = parts.into_iter().flatten().find_map(|part| part.check().err());
            if exit_error.is_some() {
                return Ok(true);
            }
            kubectl.run(&["get", "--raw", "/readyz"])?;
            // The default RBAC roles are created after `/readyz` succeeds.
            kubectl.run(&["get", "clusterrolebinding", "system:node-proxier"])?;
            Ok(true)
        })?;
        match exit_error {
            Some(error) => Err(error),
            None => Ok(start.elapsed()),
        }
    }

    fn start_api(&self) -> Result<Process> {
        let [port, etcd, _] = self.spec.ports;
        let key = self.path("service-accounts.key");
        let mut argv = vec![
            self.binaries.path("kube-apiserver").display().to_string(),
            format!("--etcd-servers=http://127.0.0.1:{etcd}"),
            format!("--bind-address={}", self.spec.listen),
            format!("--advertise-address={}", self.spec.address),
            format!("--secure-port={port}"),
            format!("--cert-dir={}", self.path("certs").display()),
            format!("--token-auth-file={}", self.path("tokens.csv").display()),
            "--authorization-mode=Node,RBAC".to_owned(),
            "--enable-admission-plugins=NodeRestriction".to_owned(),
            "--allow-privileged=true".to_owned(),
            format!("--service-cluster-ip-range={}", self.spec.services),
            "--service-account-issuer=https://kubernetes.default.svc".to_owned(),
            format!("--service-account-key-file={}", key.display()),
            format!("--service-account-signing-key-file={}", key.display()),
            "--kubelet-preferred-address-types=InternalIP".to_owned(),
        ];
        if !self.spec.controllers {
            argv.push("--disable-admission-plugins=ServiceAccount".to_owned());
            argv.push("--endpoint-reconciler-type=none".to_owned());
        }
        Process::start(self.spec.netns.as_ref(), &self.path("kube-apiserver.log"), &argv, &[])
    }

    /// Starts kube-controller-manager or kube-scheduler in the API server's namespace.
    pub(crate) fn start_component(&self, name: &str, extra_args: &[String]) -> Result<Process> {
        let user = format!("system:{name}");
        let file = self.path(&format!("{name}.kubeconfig"));
        write_json(&file, &kubeconfig(&self.url(), &self.certificate(), &self.token(&user)))?;
        let mut argv = vec![
            self.binaries.path(name).display().to_string(),
            format!("--kubeconfig={}", file.display()),
            "--leader-elect=false".to_owned(),
            "--kube-api-qps=200".to_owned(),
            "--kube-api-burst=400".to_owned(),
        ];
        argv.extend_from_slice(extra_args);
        let log = self.path(&format!("{name}.log"));
        Process::start(self.spec.netns.as_ref(), &log, &argv, &[])
    }
}

/// Starts etcd, with its data and log in `directory`.
pub(super) fn start_etcd(
    binaries: &Binaries,
    netns: Option<&Netns>,
    directory: &Path,
    client: SocketAddr,
    peer_port: u16,
) -> Result<Process> {
    let peer = format!("http://127.0.0.1:{peer_port}");
    let argv = [
        binaries.path("etcd").display().to_string(),
        format!("--data-dir={}", directory.join("etcd").display()),
        format!("--listen-client-urls=http://{client}"),
        format!("--advertise-client-urls=http://{client}"),
        format!("--listen-peer-urls={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--initial-cluster=default={peer}"),
        // The data does not need to survive a machine crash.
        "--unsafe-no-fsync".to_owned(),
        "--logger=zap".to_owned(),
        "--log-level=warn".to_owned(),
    ];
    Process::start(netns, &directory.join("etcd.log"), &argv, &[])
}

/// Returns a port that was free a moment ago.
fn free_port() -> Result<u16> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port())
}
