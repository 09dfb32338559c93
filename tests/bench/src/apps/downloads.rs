//! Compares the throughput of large downloads between two nodes with that on flannel's wiring. Both
//! clusters run the real kube-proxy. Each server shares one CPU with its client, so the result reflects
//! the CPU time per byte.

use std::fs::File;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::cpu_pin::pin_to_cpu;
use weft_tests::kubernetes::process::Process;
use weft_tests::ratios::{self, Ratio};
use weft_tests::services::{endpoint, service, slice};
use weft_tests::{WAIT_TIMEOUT, wait_until};

use super::programs::{self, exec, number_after, postgres_programs, spawn};
use crate::datapath::clusters::{cluster_ip, speedup_ratio};
use crate::datapath::kube_proxy::KubeProxies;
use crate::datapath::load::in_rotation;
use crate::datapath::setups::{self, POD_CIDR, Setup};

const REFERENCE: &str = "flannel";
const WEFT_SETUP: &str = "default";
const SPEEDUP_GOAL: f64 = 1.0;
/// The index of "two nodes" in `PLACEMENTS`.
const CROSS_NODE_PLACEMENT: usize = 1;

const FILE_NAME: &str = "large.bin";
const HTTP_FILE_BYTES: u64 = 512 << 20;
const HTTP3_FILE_BYTES: u64 = 128 << 20;
/// Generates the rows in the server, and creates no index.
const PGBENCH_OPTIONS: &str = "--scale 20 --init-steps dtGv";
/// The size of pgbench's largest table at that scale. A backup also has the system catalogs.
const MIN_BACKUP_BYTES: u64 = 256 << 20;
/// Ends a client whose download has stalled.
const WITH_TIMEOUT: &str = "timeout 60";

struct Download {
    name: &'static str,
    protocol: &'static str,
    port: u16,
    /// Starts the server in a namespace, with its files in a directory that does not exist yet.
    start: fn(&Netns, &Path) -> Result<Process>,
    /// Runs the client, which may write to the server's directory. Returns the verified size in bytes.
    fetch: fn(&Netns, IpAddr, &Path) -> Result<u64>,
}

const DOWNLOADS: [Download; 3] = [
    Download {
        name: "base backup",
        protocol: "TCP",
        port: 5432,
        start: |netns, directory| programs::start_postgres(netns, directory, PGBENCH_OPTIONS),
        fetch: fetch_base_backup,
    },
    Download { name: "HTTP", protocol: "TCP", port: 80, start: start_http, fetch: fetch_http },
    Download { name: "HTTP/3", protocol: "UDP", port: 443, start: start_http3, fetch: fetch_http3 },
];

fn fetch_base_backup(netns: &Netns, to: IpAddr, _: &Path) -> Result<u64> {
    let command = format!(
        "LC_ALL=C {WITH_TIMEOUT} {}/pg_basebackup -h {to} -U postgres --pgdata - --format tar \
         --wal-method none --checkpoint fast --no-manifest --progress 2>&1 >/dev/null",
        postgres_programs()?.display()
    );
    let output = netns.exec(&["sh", "-c", &command])?;
    // The last progress report is `RECEIVED/TOTAL kB (100%), 1/1 tablespace`.
    let report = output.lines().rfind(|line| line.contains(" kB (100%)"));
    let kib = report.and_then(|line| line.split_once('/')?.0.trim().parse::<u64>().ok());
    let bytes = kib.with_context(|| format!("no final progress report in: {output}"))? << 10;
    ensure!(bytes >= MIN_BACKUP_BYTES, "the backup has only {bytes} bytes");
    Ok(bytes)
}

/// Creates `directory` with the file to download.
fn create_document_root(directory: &Path, bytes: u64) -> Result<()> {
    std::fs::create_dir(directory)?;
    let mut file = File::create(directory.join(FILE_NAME))?;
    std::io::copy(&mut std::io::repeat(b'x').take(bytes), &mut file)?;
    Ok(())
}

fn verify_size(bytes: u64, expected: u64) -> Result<u64> {
    ensure!(bytes == expected, "received {bytes} bytes instead of {expected}");
    Ok(bytes)
}

fn start_http(netns: &Netns, directory: &Path) -> Result<Process> {
    create_document_root(directory, HTTP_FILE_BYTES)?;
    // As in Debian's configuration.
    programs::start_nginx(netns, directory, "sendfile on; tcp_nopush on;")
}

fn fetch_http(netns: &Netns, to: IpAddr, _: &Path) -> Result<u64> {
    let options = "-q -fsS --noproxy * -o /dev/null -w size=%{size_download}";
    let output = exec(netns, &format!("{WITH_TIMEOUT} curl {options} http://{to}/{FILE_NAME}"))?;
    verify_size(number_after(&output, "size=")? as u64, HTTP_FILE_BYTES)
}

fn start_http3(netns: &Netns, directory: &Path) -> Result<Process> {
    create_document_root(directory, HTTP3_FILE_BYTES)?;
    let root = directory.display();
    let (key, certificate) = (format!("{root}.key"), format!("{root}.crt"));
    let options = "-x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=bench";
    exec(netns, &format!("openssl req {options} -keyout {key} -out {certificate}"))?;
    spawn(netns, directory, &format!("gtlsserver -q -d {root} 0.0.0.0 443 {key} {certificate}"))
}

/// Saves the file, because gtlsclient reports neither a size nor a failed download.
fn fetch_http3(netns: &Netns, to: IpAddr, directory: &Path) -> Result<u64> {
    let target = directory.join("received");
    std::fs::create_dir_all(&target)?;
    let options = format!("-q --exit-on-all-streams-close --download {}", target.display());
    exec(netns, &format!("{WITH_TIMEOUT} gtlsclient {options} {to} 443 https://{to}/{FILE_NAME}"))?;
    let bytes = target.join(FILE_NAME).metadata().context("gtlsclient saved no file")?.len();
    std::fs::remove_dir_all(target)?;
    verify_size(bytes, HTTP3_FILE_BYTES)
}

/// Makes a pod use CUBIC regardless of the machine's default, because BBR's pacing would limit the
/// throughput. The sysctl of a network namespace may not allow CUBIC, but its routes do.
fn use_cubic(pod: &Netns) -> Result<()> {
    let routes = exec(pod, "ip -4 route show")?;
    let change = |route| format!("route change {route} congctl cubic\n");
    pod.ip(&String::from_iter(routes.lines().map(change)))
}

/// A setup with kube-proxy, and with a Service for the pod on the second node.
struct Testbed {
    _proxies: KubeProxies,
    setup: Setup,
}

impl Testbed {
    fn start(setup: Setup, pod_cidr: &str) -> Result<Self> {
        let (path, ip) = (&setup.cross_node, cluster_ip(CROSS_NODE_PLACEMENT));
        [&path.from, &path.to].into_iter().try_for_each(use_cubic)?;
        let ports = json!(DOWNLOADS.map(|Download { protocol, port, .. }| {
            json!({"name": format!("p{port}"), "protocol": protocol, "port": port})
        }));
        let proxies = KubeProxies::start(&setup.cluster, pod_cidr, ip, |api| {
            api.put(&slice("downloads", "IPv4", &ports, &[endpoint(path.address, "n2")]))?;
            api.put(&service("downloads", &json!({"clusterIP": ip, "ports": ports})))?;
            Ok(())
        })?;
        Ok(Self { _proxies: proxies, setup })
    }

    fn directory(&self, download: &Download) -> PathBuf {
        self.setup.cluster.directory().join(format!("server-{}", download.port))
    }

    /// Starts a server, and waits until a first download succeeds.
    fn start_server(&self, download: &Download) -> Result<Process> {
        let mut server = (download.start)(&self.setup.cross_node.to, &self.directory(download))?;
        wait_until(download.name, WAIT_TIMEOUT, || {
            server.check()?;
            self.measure(download, true).map(|_| true)
        })?;
        Ok(server)
    }

    /// Returns the throughput of one download in MB/s, including the start of the client.
    fn measure(&self, download: &Download, via_service: bool) -> Result<f64> {
        let path = &self.setup.cross_node;
        let to = if via_service { cluster_ip(CROSS_NODE_PLACEMENT) } else { path.address };
        let start = Instant::now();
        let bytes = (download.fetch)(&path.from, to, &self.directory(download))
            .with_context(|| format!("{} from {to} in `{}`", download.name, self.setup.name))?;
        Ok(bytes as f64 / 1e6 / start.elapsed().as_secs_f64())
    }
}

/// Returns the speedups to the pod IP and through the Service. `testbeds` has weft and then the reference.
fn compare(download: &Download, testbeds: &[Testbed; 2], rounds: usize) -> Result<Vec<Ratio>> {
    let _servers =
        testbeds.iter().map(|it| it.start_server(download)).collect::<Result<Vec<_>>>()?;
    let mut all = Vec::new();
    for (destination, via_service) in [("pod", false), ("Service", true)] {
        let rates = in_rotation(testbeds.len(), rounds, |setup| {
            testbeds[setup].measure(download, via_service)
        })?;
        let what = format!("{}, {destination}", download.name);
        let quotient = format!("{WEFT_SETUP} / {REFERENCE}");
        let ratio =
            speedup_ratio(WEFT_SETUP, &what, &quotient, [&rates[0], &rates[1]], SPEEDUP_GOAL);
        println!(
            "{what:<36}{:8.1}   {WEFT_SETUP} {:.2}",
            ratios::median(&rates[1]),
            ratio.median()
        );
        all.push(ratio);
    }
    Ok(all)
}

pub(super) fn run(rounds: usize) -> Result<()> {
    let weft = setups::weft(WEFT_SETUP, true)?;
    let weft_cidr = weft.cluster.node(1).spec().range.clone();
    let testbeds =
        [Testbed::start(weft, &weft_cidr)?, Testbed::start(setups::flannel(REFERENCE)?, POD_CIDR)?];
    // The servers and the clients inherit this.
    pin_to_cpu()?;
    println!("\nDownloads: median MB/s of `{REFERENCE}`, and weft's speedup over it\n");
    let mut all = Vec::new();
    for download in &DOWNLOADS {
        all.extend(compare(download, &testbeds, rounds)?);
    }
    println!();
    ratios::print(&all);
    ratios::write(&ratios::path("downloads"), &all, &json!({ "rounds": rounds }))
}
