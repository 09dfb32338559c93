//! Stand-ins for a container engine: leases with names, and namespaces that the resolver serves.

use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_http::{Request, Response};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_proto::api::dns::NameRecord;
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::names::PODMAN_RESOLVERS_DIR;
use weft_tests::dns_client::DnsClient;
use weft_tests::services::echo::Transport;
use weft_tests::{Node, Result, WAIT_TIMEOUT, binaries, wait_until};

use crate::networks::lease;

/// A DNS server address that every namespace can reach, and at which nothing listens.
pub(super) const LOOPBACK_SERVER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 11));

/// Creates a lease with names, and a veth that keeps it from expiring. Returns its addresses.
pub(super) fn attach(node: &Node, id: &str, network: &str, names: &[&str]) -> Result<Vec<IpAddr>> {
    let attachment = lease(node, id, &json!({ "name": network, "names": names }))?;
    let addresses = attachment.addresses.clone();
    let key = AttachmentKey { container_id: id.to_owned(), ifname: "eth0".to_owned() };
    let alias =
        Alias { key, addresses: addresses.clone(), pod: None, uid: None, origin: None, mac: None };
    let (name, alias) = (&attachment.host_ifname, alias.to_text().context("long alias")?);
    node.netns().ip(&format!(
        "link add {name} type veth peer name c-{id}\nlink set {name} alias \"{alias}\" up"
    ))?;
    Ok(addresses)
}

pub(super) fn records(node: &Node) -> Result<Vec<NameRecord>> {
    node.request("GET", "/v1/names", b"")?.json()
}

pub(super) fn new_namespace(node: &Node) -> Result<Netns> {
    let netns = Netns::named(node.sandbox()?.netns);
    netns.ip("link set lo up")?;
    Ok(netns)
}

/// Returns where [`Driver`] expects Docker's API.
pub(super) fn docker_socket(node: &Node) -> PathBuf {
    node.spec().run_dir().join("docker.sock")
}

/// `weft-driver` on a node, which is killed on drop.
pub(super) struct Driver {
    process: Child,
    socket: PathBuf,
    records_dir: PathBuf,
}

impl Driver {
    pub(super) fn start(node: &Node) -> Result<Self> {
        let run_dir = node.spec().run_dir();
        let socket = run_dir.join("driver.sock");
        let log_path = node.spec().log.with_extension("driver.log");
        let log = std::fs::File::options().create(true).append(true).open(log_path)?;
        let mut command = Command::new(binaries::directory()?.join("weft-driver"));
        command
            .arg("--socket")
            .arg(&socket)
            .env("RUN_DIR", &run_dir)
            .env("STATE_DIR", node.spec().state_dir())
            .env("DOCKER_HOST", format!("unix://{}", docker_socket(node).display()))
            .stderr(log);
        let process = node.netns().run(|| command.spawn())??;
        let driver = Self { process, socket, records_dir: run_dir.join(PODMAN_RESOLVERS_DIR) };
        wait_until("the driver", WAIT_TIMEOUT, || Ok(UnixStream::connect(&driver.socket).is_ok()))?;
        Ok(driver)
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    fn send(&self, method: &str, path: &str, body: &str) -> Result<Response> {
        let stream = UnixStream::connect(&self.socket)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(Request::new(method, "localhost", path).body(body.as_bytes()).send_blocking(stream)?)
    }

    /// Sends a request of the netavark plugin.
    pub(super) fn request(&self, method: &str, id: &str, body: &str) -> Result<Response> {
        self.send(method, &format!("/v1/resolver/{id}"), body)
    }

    /// Makes a call of Docker's plugin protocol, and fails if the reply has an error.
    pub(super) fn call(&self, name: &str, arguments: &Value) -> Result<Value> {
        let reply: Value =
            self.send("POST", &format!("/{name}"), &arguments.to_string())?.json()?;
        ensure!(reply["Err"].is_null() && reply["Error"].is_null(), "{name}: {reply}");
        Ok(reply)
    }

    /// Makes the resolver answer a namespace's queries to `servers` with the names of `network`, as the
    /// netavark plugin does.
    pub(super) fn serve(&self, netns: &Netns, network: &str, servers: &[IpAddr]) -> Result {
        let id = format!("{}-{network}", netns.name());
        let body =
            json!({ "netns": netns.path(), "network": network, "servers": servers }).to_string();
        std::fs::create_dir_all(&self.records_dir)?;
        std::fs::write(self.records_dir.join(format!("{id}.json")), &body)?;
        let response = self.request("PUT", &id, &body)?;
        ensure!(response.is_success(), "{}", response.text());
        Ok(())
    }

    /// Creates a namespace in `network`, and returns a client in it.
    pub(super) fn add_client(&self, node: &Node, network: &str) -> Result<DnsClient> {
        let netns = new_namespace(node)?;
        self.serve(&netns, network, &[LOOPBACK_SERVER])?;
        netns.run(|| DnsClient::open(Transport::Udp, LOOPBACK_SERVER))?
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the sorted IPv4 addresses of a name.
pub(super) fn resolve(client: &mut DnsClient, name: &str) -> Result<Vec<IpAddr>> {
    let mut addresses = client.resolve(name, Family::V4)?;
    addresses.sort();
    Ok(addresses)
}

/// Waits until a name has exactly the IPv4 addresses among `expected`.
pub(super) fn wait_name(
    client: &mut DnsClient,
    name: &str,
    expected: &[IpAddr],
) -> Result<Duration> {
    let mut expected = Vec::from_iter(expected.iter().copied().filter(IpAddr::is_ipv4));
    expected.sort();
    wait_until(&format!("{name} to be {expected:?}"), 2 * WAIT_TIMEOUT, || {
        let found = resolve(client, name)?;
        ensure!(found == expected, "it is {found:?}");
        Ok(true)
    })
}
