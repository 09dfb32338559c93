//! Changing a network's driver to weft never widens access.

use std::net::SocketAddr;

use anyhow::ensure;
use weft_proto::api::Reason;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::engines::{DOCKERD, Docker, Host};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::driver::ask_from;

pub(super) const BIND_TO_LOOPBACK: &str =
    "--default-network-opt=bridge=com.docker.network.bridge.host_binding_ipv4=127.0.0.1";

#[test]
fn the_gateway_bridge_gets_the_daemons_defaults_and_one_without_them_is_reported() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    // Docker 20.10 has no default options.
    let version = if Docker::from_env()? == Docker::Sid { Docker::Sid } else { Docker::Trixie };
    let host = Host::builder(&cluster, 1).docker(version).start()?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.run("db", &["--network", "app", "-p", "8080:80"])?;
    let from_lan = || ask_from(&cluster.underlay(), SocketAddr::new(node.plan.address, 8080));
    wait_until("the open port", WAIT_TIMEOUT, || Ok(from_lan()? == "db"))?;

    host.sh("docker stop -t 0 db")?;
    host.stop_daemon(DOCKERD)?;
    host.start_daemon(DOCKERD, &[DOCKERD, BIND_TO_LOOPBACK])?;
    host.wait_dockerd()?;
    let message = wait_condition(node, &Reason::DockerBridgeDiffers)?.message;
    ensure!(message.contains("host_binding_ipv4=127.0.0.1"), "{message}");

    host.sh("docker network rm docker_gwbridge; docker start db")?;
    wait_no_condition(node, &Reason::DockerBridgeDiffers)?;
    let from_host = || ask_from(&node.netns(), ([127, 0, 0, 1], 8080).into());
    wait_until("the port on loopback", WAIT_TIMEOUT, || Ok(from_host()? == "db"))?;
    ensure!(from_lan().is_err(), "the port is open to other hosts");
    let networks = host.sh("docker network ls --format '{{.Name}}' | sort | xargs")?;
    assert_eq!(networks, "app bridge docker_gwbridge host none");
    Ok(())
}
