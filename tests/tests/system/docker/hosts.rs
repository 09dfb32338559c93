//! The container hosts themselves, without weft's driver.

use anyhow::ensure;
use weft_tests::engines::{DOCKERD, Host, IMAGE, SiteDns};
use weft_tests::{Cluster, Result};

#[test]
fn a_host_runs_both_engines_and_keeps_its_disk_through_a_reboot() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let dns = SiteDns::start(&cluster)?;
    let mut host = Host::builder(&cluster, 1).podman().stopped().start()?;
    host.start_dockerd()?;
    host.docker(&["network", "create", "local"])?;
    host.run("web", &["--network", "local", "--restart", "always"])?;
    dns.add("intranet.example.com", host.address("web", "local")?);
    host.wait_answer("web", "intranet.example.com", 80, "web")?;
    ensure!(dns.queries().iter().any(|name| name == "intranet.example.com"));
    let links = host.container_netns("web")?.exec(&["ip", "-o", "link"])?;
    ensure!(links.contains("eth0") && !links.contains("docker0"), "{links}");
    let hostname = host.podman(&["run", "--rm", "--hostname", "other", IMAGE, "hostname"])?;
    ensure!(hostname == "other", "{hostname}");

    host.reboot(&mut cluster)?;
    ensure!(!host.is_running(DOCKERD)?);
    host.start_dockerd()?;
    host.wait_answer("web", "web", 80, "web")?;
    host.stop_daemon(DOCKERD)
}
