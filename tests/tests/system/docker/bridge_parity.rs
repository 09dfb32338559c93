//! What works on a Docker bridge works on a weft network, across hosts.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use weft_tests::engines::{DRIVER, ENGINE_TIMEOUT, Host, IMAGE};
use weft_tests::services::echo::{ECHO_PORT, EchoServer};
use weft_tests::{Cluster, Result, wait_until};

use super::driver::{BOTH_DRIVERS, expect_error};
use crate::multicast::sockets::GroupSocket;

#[test]
fn address_options_work_and_a_name_or_a_subnet_is_enough() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let [one, two] = Host::start_all(&cluster)?;
    let options = "--subnet 10.46.0.0/24 --ip-range 10.46.0.128/25 --gateway 10.46.0.128 \
                   --aux-address printer=10.46.0.129";
    for host in [&one, &two] {
        host.sh(&format!("docker network create {BOTH_DRIVERS} {options} ranged"))?;
        host.sh(&format!("docker network create {BOTH_DRIVERS} -o name=chosen chosen"))?;
    }
    expect_error(
        one.sh(&format!("docker network create {BOTH_DRIVERS} {options} twin")),
        "overlaps",
    )?;
    one.run("dynamic", &["--network", "ranged"])?;
    two.run("static", &["--network", "ranged", "--ip", "10.46.0.10"])?;
    expect_error(two.run("clash", &["--network", "ranged", "--ip", "10.46.0.129"]), "reserved")?;
    two.wait_answer("static", "10.46.0.130", 80, "dynamic")?;
    one.sh("docker restart dynamic")?;
    two.wait_answer("static", "10.46.0.130", 80, "dynamic")?;

    one.sh("docker network connect chosen dynamic")?;
    two.run("db", &["--network", "chosen"])?;
    one.wait_answer("dynamic", "db", 80, "db")?;
    let trace = one.sh(&format!(
        "/usr/lib/weft/agent trace {} db 80 || true",
        &one.inspect("dynamic", "{{.Id}}")?[..12]
    ))?;
    ensure!(trace.contains("both are in the network"), "{trace}");

    // The driver restores all of these options from Docker's API.
    one.kill9_daemon(DRIVER)?;
    one.sh("rm /var/lib/weft/docker.json")?;
    one.start_driver()?;
    one.docker(&["create", "--name", "late", "--network", "ranged", IMAGE])?;
    one.sh("docker network connect chosen late")?;
    wait_until("the restored networks", ENGINE_TIMEOUT, || {
        one.sh("docker start late").map(|_| true)
    })?;
    ensure!(one.address("late", "ranged")?.to_string() == "10.46.0.131");
    one.wait_answer("late", "db", 80, "db")
}

#[test]
fn multicast_stays_in_its_network_and_egress_stays_on_dockers_bridge() -> Result {
    const GROUP: &str = "239.1.2.3:5000";
    let cluster = Cluster::builder().nodes(2).env("MULTICAST", "all").start()?;
    let [one, two] = Host::start_all(&cluster)?;
    for host in [&one, &two] {
        host.create_network("app", "10.46.0.0/24", &[])?;
        host.create_network("other", "10.46.1.0/24", &[])?;
    }
    let join = |host: &Host, name: &str, network: &str| {
        host.run(name, &["--network", network])?;
        GroupSocket::join(&host.container_netns(name)?, GROUP)
    };
    let (sender, stranger) = (join(&one, "sender", "app")?, join(&two, "stranger", "other")?);
    let members = [join(&one, "near", "app")?, join(&two, "far", "app")?];
    let pod = cluster.node(1).add_pod()?;
    let outsider = GroupSocket::join(&pod.netns(), GROUP)?;
    // A second network must not repeat the multicast route.
    one.sh("docker network connect other sender")?;
    sender.wait_reaches(&members)?;
    sender.deliver(&members, 3, 100)?;
    stranger.ensure_silent()?;
    outsider.ensure_silent()?;

    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let (client, outside) =
        (one.container_netns("near")?, SocketAddr::new(cluster.plan.gateway, ECHO_PORT));
    let connect = |timeout| client.run(|| TcpStream::connect_timeout(&outside, timeout));
    connect(ENGINE_TIMEOUT)??;
    client.exec(&[
        "ip",
        "route",
        "replace",
        "default",
        "via",
        &one.address("sender", "app")?.to_string(),
    ])?;
    ensure!(connect(Duration::from_secs(1))?.is_err(), "the host forwards for the weft interface");
    Ok(())
}

#[test]
fn the_survivor_of_two_hosts_recreates_its_network_and_repeats_no_manual_start() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let voter = cluster.wait_leader(&[1, 2])?;
    let host = Host::builder(&cluster, 3 - voter).start()?;
    let start = || {
        host.create_network("app", "10.46.0.0/24", &[])?;
        host.run("web", &["--network", "app", "--restart", "always"])
    };
    start()?;
    cluster.node_mut(voter).kill9()?;
    host.sh("docker rm -f web; docker network rm app")?;
    start()?;

    host.run("db", &["--network", "app", "--restart", "always"])?;
    let pid = host.inspect("web", "{{.State.Pid}}")?;
    host.sh("docker stop db")?;
    cluster.node_mut(3 - voter).kill9()?;
    expect_error(host.sh("docker start db"), "temporary failure")?;
    host.sh(&format!("kill -KILL {pid}"))?;
    wait_until("Docker's restart to fail", ENGINE_TIMEOUT, || {
        Ok(host.inspect("web", "{{.State.Error}}")?.contains("temporary failure"))
    })?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    // The driver goes through the containers newest first, so it has passed over `db` by then.
    host.wait_answer("web", "web", 80, "web")?;
    ensure!(host.inspect("db", "{{.State.Running}}")? == "false");
    Ok(())
}

#[test]
fn the_error_for_a_foreign_subnet_says_how_to_keep_static_addresses() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let [host] = Host::start_all(&cluster)?;
    let create =
        || host.create_network("mail", "192.168.203.0/24", &["--ipv6", "--subnet", "fd4d::/64"]);
    let error = create().err().context("the subnet was accepted")?.to_string();
    let fix =
        error.split('`').find(|part| part.starts_with("agent grow")).context(error.clone())?;
    host.sh(&format!("PATH=$PATH:/usr/lib/weft; {fix}"))?;
    // Neither a subnet that weft chooses nor the nodes' blocks take the added ranges.
    host.sh(&format!("docker network create {BOTH_DRIVERS} -o name=chosen chosen"))?;
    cluster.add_pods(1)?;
    create()?;
    host.run("dns", &["--network", "mail", "--ip", "192.168.203.254"])?;
    host.run("smtp", &["--network", "mail"])?;
    host.wait_answer("smtp", "192.168.203.254", 80, "dns")
}
