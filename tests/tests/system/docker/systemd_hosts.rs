//! Hosts that boot systemd and get weft from the Debian package.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use weft_testkit::TempDir;
use weft_tests::engines::{ENGINE_TIMEOUT, Host};
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Result, binaries, manifest, wait_until};

pub(crate) const PACKAGE: &str = "/srv/weft.deb";
const PACKAGE_SCRIPT: &str = "deploy/release/deb.sh";
/// The `--ip` of the container `db`.
pub(crate) const DATABASE_IP: &str = "10.47.1.200";

/// Boots a host on each node, and puts the package at [`PACKAGE`].
pub(crate) fn start_hosts<const N: usize>() -> Result<(Cluster, [Host; N])> {
    let cluster = Cluster::builder().nodes(N).stopped().start()?;
    let builders = std::array::from_fn(|index| Host::builder(&cluster, index + 1).systemd());
    let hosts: [Host; N] = Host::start_together(builders)?;
    copy_package(&binaries::directory()?, &hosts)?;
    Ok((cluster, hosts))
}

/// Builds the package from a directory of binaries, and puts it at [`PACKAGE`].
pub(crate) fn copy_package(bin_dir: &Path, hosts: &[Host]) -> Result {
    let scratch = TempDir::new();
    let package = scratch.join("weft.deb");
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    // An earlier version comes with its own packaging.
    let own_script = Some(bin_dir.join(PACKAGE_SCRIPT)).filter(|script| script.exists());
    let status = Command::new("bash")
        .arg(own_script.unwrap_or_else(|| manifest::path(PACKAGE_SCRIPT)))
        .arg(&package)
        .arg(architecture)
        .args([bin_dir, &manifest::path("LICENSE")])
        .env("COMPRESSION", "none")
        .status()?;
    ensure!(status.success(), "cannot build the package: {status}");
    for host in hosts {
        fs::copy(&package, host.path(PACKAGE)?)?;
    }
    Ok(())
}

/// Installs the package, and runs `web` on the first host and `db` on the last, in the network `app`.
pub(crate) fn start_application<const N: usize>(cluster: &Cluster, hosts: &[Host; N]) -> Result {
    for host in hosts {
        host.sh(&format!(
            "dpkg --install {PACKAGE}
            echo a-cluster-key-for-tests-0123456789abcdef >/etc/weft/password
            echo KUBE_PEERS={} >>/etc/default/weft
            systemctl enable --now weft weft-driver",
            cluster.node(1).plan.address
        ))?;
    }
    for host in hosts {
        wait_status_ok(host)?;
        host.create_network("app", "10.47.1.0/24", &[])?;
    }
    hosts[0].run("web", &["--network", "app"])?;
    hosts[N - 1].run("db", &["--network", "app", "--ip", DATABASE_IP])?;
    hosts[0].wait_answer("web", "db", 80, "db")
}

/// Opens a connection from `web` to `db`, and keeps it busy.
pub(crate) fn start_stream<const N: usize>(hosts: &[Host; N]) -> Result<SteadyStream> {
    let (web, db) = (hosts[0].container_netns("web")?, hosts[N - 1].container_netns("db")?);
    let at = SocketAddr::new(DATABASE_IP.parse()?, 0);
    SteadyStream::start_every(Duration::from_millis(20), &web, &db, at)
}

pub(crate) fn wait_status_ok(host: &Host) -> Result {
    wait_success(host, "agent status")
}

/// Repeats a script until it succeeds.
pub(crate) fn wait_success(host: &Host, script: &str) -> Result {
    wait_until(&format!("`{script}`"), ENGINE_TIMEOUT, || host.sh(script).map(|_| true)).map(drop)
}
