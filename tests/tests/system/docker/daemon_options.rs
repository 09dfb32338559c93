//! Changing a network's driver to weft never widens access.

use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::ensure;
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::engines::{DOCKERD, Docker, Host, IMAGE};
use weft_tests::services::echo::EchoServer;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::driver::ask_from;
use super::one_address::{expect_egress, wait_one_address};
use super::systemd_hosts::wait_success;
use crate::firewall::lab::ensure_filtered;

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

    host.sh("docker stop db")?;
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

#[test]
fn a_rule_in_docker_user_that_names_a_weft_subnet_is_reported_and_the_hint_works() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.run("web", &["--network", "app"])?;
    wait_one_address(&host, "web", "app")?;
    let (node, netns) = (cluster.node(1), host.container_netns("web")?);
    host.sh("iptables -N LAN; iptables -A LAN -s 10.46.0.0/24 -j REJECT; iptables -I DOCKER-USER -j LAN")?;
    expect_egress(&cluster, &netns)?;
    let condition = wait_condition(node, &Reason::DockerRuleIneffective)?;
    ensure!(condition.health == Health::Degraded, "{condition:?}");
    ensure!(condition.hint.contains("`-i docker_gwbridge`"), "{condition:?}");

    host.sh("iptables -R DOCKER-USER 1 -i docker_gwbridge -j REJECT")?;
    ensure!(expect_egress(&cluster, &netns).is_err(), "the container reaches the LAN");
    wait_no_condition(node, &Reason::DockerRuleIneffective)
}

#[test]
fn without_the_userland_proxy_a_container_reaches_only_its_neighbors_published_ports() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let host = Host::builder(&cluster, 1).dockerd_flag("--userland-proxy=false").start()?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.create_network("other", "10.46.1.0/24", &[])?;
    host.run("proxy", &["--network", "app", "-p", "8001:80"])?;
    host.run("client", &["--network", "other"])?;
    let address = cluster.node(1).plan.address;
    host.wait_answer("proxy", address, 8001, "proxy")?;
    host.wait_answer("client", address, 8001, "proxy")?;
    // Docker inserts its rules at the top again.
    host.sh("docker network create plain")?;
    host.wait_answer("client", address, 8001, "proxy")?;
    let second = host.sh("ip -4 route show proto 118 | grep 'src 10.46.0.1' | cut -d' ' -f1")?;
    let (client, direct) = (host.container_netns("client")?, SocketAddr::new(second.parse()?, 80));
    ensure_filtered(&client, direct)
}

#[test]
#[ignore = "needs Docker 28; `make test-engines` runs it"]
fn an_ipv6_client_keeps_its_address_in_a_dual_stack_network() -> Result {
    let cluster = Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:10::/48").start()?;
    let (node, outside) = (cluster.node(1), cluster.underlay());
    outside.ip("addr add fd00:99::1/64 dev br0 nodad\n")?;
    node.netns().ip("addr add fd00:99::11/64 dev eth0 nodad\n")?;
    let host = Host::builder(&cluster, 1).docker(Docker::Sid).start()?;
    host.create_network("legacy", "10.46.1.0/24", &[])?;
    host.sh(&format!("docker run --rm --network legacy {IMAGE} true"))?;
    host.create_network("app", "10.46.0.0/24", &["--ipv6", "--subnet", "fd00:10:0:ff00::/64"])?;
    let note = wait_condition(node, &Reason::DockerBridgeDiffers)?;
    ensure!(note.health == Health::Ok && note.message.contains("IPv6"), "{note:?}");

    wait_success(&host, "docker network rm docker_gwbridge")?;
    host.run("mail", &["--network", "app", "-p", "2525:25"])?;
    wait_no_condition(node, &Reason::DockerBridgeDiffers)?;
    let server = host.container_netns("mail")?.run(|| TcpListener::bind("[::]:25"))??;
    let published = "[fd00:99::11]:2525".parse()?;
    let client = outside.run(|| TcpStream::connect_timeout(&published, WAIT_TIMEOUT))??;
    assert_eq!(server.accept()?.1, client.local_addr()?);
    Ok(())
}
