//! The resolver's sockets and rules in a container's namespace.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::{self, Netns};
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::background::Background;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::dns_client::DnsClient;
use weft_tests::engines::SiteDns;
use weft_tests::services::echo::Transport;
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, wait_until};

use super::setup::{Driver, LOOPBACK_SERVER, attach, new_namespace, resolve, wait_name};
use crate::networks::create;

const INTRANET: [u8; 4] = [192, 0, 2, 80];
/// A query for the A record of `example`, which the resolver forwards.
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x07example\0\0\x01\0\x01";
/// Like Docker's rules, these keep conntrack and NAT active in a namespace.
const ENGINE_RULES: &str = "add table ip engine; \
    add chain ip engine output { type nat hook output priority -100; }; \
    add rule ip engine output udp dport 53 dnat to ip daddr";

fn is_server_failure(response: &[u8]) -> bool {
    response.get(3).is_some_and(|flags| flags & 0x0f == 2)
}

fn start_cluster() -> Result<Cluster> {
    let cluster = Cluster::builder().nodes(1).range("10.32.0.0/12,fd00:32::/104").start()?;
    create(cluster.node(1), "app --subnet 10.47.0.0/24 --subnet fd00:32::40:0/120")?;
    Ok(cluster)
}

/// containers/aardvark-dns#605
#[test]
fn other_names_resolve_on_the_same_socket_whether_or_not_the_driver_runs() -> Result {
    let mut cluster = start_cluster()?;
    let site = SiteDns::start(&cluster)?;
    site.add("intranet.example", INTRANET.into());
    let db = attach(cluster.node(1), "db", "app", &["db"])?;
    let pod = cluster.node(1).add_pod()?;
    pod.netns().exec(&["nft", ENGINE_RULES])?;
    let open = |transport, server| pod.netns().run(|| DnsClient::open(transport, server))?;
    let check_site = |client: &mut DnsClient| -> Result {
        ensure!(resolve(client, "intranet.example")? == [IpAddr::from(INTRANET)]);
        Ok(())
    };
    let mut udp = open(Transport::Udp, site.address())?;
    check_site(&mut udp)?;

    let (driver, server6) = (Driver::start(cluster.node(1))?, "2001:db8::53".parse()?);
    driver.serve(&pod.netns(), "app", &[site.address(), server6])?;
    for client in [&mut udp, &mut open(Transport::Tcp, site.address())?] {
        ensure!(resolve(client, "db")? == db[..1]);
        check_site(client)?;
        ensure!(client.resolve("db.app", Family::V6)? == db[1..]);
    }
    for transport in [Transport::Udp, Transport::Tcp] {
        ensure!(resolve(&mut open(transport, server6)?, "db")? == db[..1]);
    }
    ensure!(site.queries().iter().all(|name| name == "intranet.example"), "{:?}", site.queries());

    drop(driver);
    check_site(&mut udp)?;
    ensure!(resolve(&mut udp, "db")?.is_empty());
    cluster.node_mut(1).kill9()?;
    let _driver = Driver::start(cluster.node(1))?;
    wait_until("the rules", WAIT_TIMEOUT, || {
        Ok(pod.netns().exec(&["nft", "list", "tables"])?.contains("weft-resolver"))
    })?;
    check_site(&mut udp)?;
    cluster.node_mut(1).start()?;
    wait_name(&mut udp, "db", &db).map(drop)
}

/// As with `dockerd --userns-remap` and `podman run --userns auto`.
#[test]
fn a_container_with_a_user_namespace_gets_names() -> Result {
    let cluster = start_cluster()?;
    let (node, site) = (cluster.node(1), SiteDns::start(&cluster)?);
    site.add("intranet.example", INTRANET.into());
    let db = attach(node, "db", "app", &["db"])?;
    let script = "echo ready; exec cat";
    let process = Background::start(Command::new("unshare").args(["-Un", "sh", "-c", script]))?;
    process.wait_for("ready")?;
    let plan = node.sandbox()?;
    let netns = Netns::named(&plan.netns);
    netns.delete()?;
    netns::ip(&[], &format!("netns attach {} {}\n", plan.netns, process.child.id()))?;
    netns.ip("link set lo up")?;
    let _pod = Pod::attach(node.shim(), plan)?;
    netns.exec(&["nft", ENGINE_RULES])?;
    let open = |transport| netns.run(|| DnsClient::open(transport, site.address()))?;
    let mut udp = open(Transport::Udp)?;
    ensure!(resolve(&mut udp, "db")?.is_empty());

    let driver = Driver::start(node)?;
    driver.serve(&netns, "app", &[site.address()])?;
    for client in [&mut udp, &mut open(Transport::Tcp)?] {
        ensure!(resolve(client, "db")? == db[..1]);
        ensure!(resolve(client, "intranet.example")? == [IpAddr::from(INTRANET)]);
    }
    drop(driver);
    let driver = Driver::start(node)?;
    // The driver responds only after it has resumed its endpoints.
    ensure!(driver.request("DELETE", "unknown", "")?.is_success());
    ensure!(resolve(&mut udp, "db")? == db[..1]);

    ensure!(driver.request("DELETE", &format!("{}-app", netns.name()), "")?.is_success());
    wait_until("the rules to be removed", WAIT_TIMEOUT, || {
        Ok(!netns.exec(&["nft", "list", "tables"])?.contains("weft-resolver"))
    })?;
    ensure!(resolve(&mut udp, "intranet.example")? == [IpAddr::from(INTRANET)]);
    Ok(())
}

#[test]
fn a_container_with_a_silent_server_exhausts_only_its_own_limits() -> Result {
    let cluster = start_cluster()?;
    let node = cluster.node(1);
    let db = attach(node, "db", "app", &["db"])?;
    let (driver, netns) = (Driver::start(node)?, new_namespace(node)?);
    let _silent_server = netns.run(|| UdpSocket::bind("0.0.0.0:53"))??;
    driver.serve(&netns, "app", &[LOOPBACK_SERVER])?;
    let mut own_client = netns.run(|| DnsClient::open(Transport::Udp, LOOPBACK_SERVER))??;

    let socket = netns.run(|| UdpSocket::bind("0.0.0.0:0"))??;
    socket.connect((LOOPBACK_SERVER, 53))?;
    socket.set_nonblocking(true)?;
    wait_until("SERVFAIL", WAIT_TIMEOUT, || {
        (0..50).try_for_each(|_| socket.send(QUERY).map(drop))?;
        let mut response = [0; 512];
        let length = retry_on_eintr(|| socket.recv(&mut response))?;
        Ok(is_server_failure(&response[..length]))
    })?;

    let connect = || TcpStream::connect((LOOPBACK_SERVER, 53));
    let connections =
        netns.run(|| (0..33).map(|_| connect()).collect::<std::io::Result<Vec<_>>>())??;
    connections[32].set_read_timeout(Some(WAIT_TIMEOUT))?;
    ensure!(
        retry_on_eintr(|| (&connections[32]).read(&mut [0]))? == 0,
        "the excess connection is closed"
    );

    ensure!(resolve(&mut own_client, "db")? == db[..1]);
    let other = new_namespace(node)?;
    driver.serve(&other, "app", &[LOOPBACK_SERVER])?;
    let mut other_client = other.run(|| DnsClient::open(Transport::Tcp, LOOPBACK_SERVER))??;
    ensure!(resolve(&mut other_client, "db")? == db[..1]);
    Ok(())
}

#[test]
fn a_silent_server_and_an_idle_client_time_out() -> Result {
    let cluster = start_cluster()?;
    let node = cluster.node(1);
    let db = attach(node, "db", "app", &["db"])?;
    let (driver, netns) = (Driver::start(node)?, new_namespace(node)?);
    let _silent_server = netns.run(|| TcpListener::bind("0.0.0.0:53"))??;
    driver.serve(&netns, "app", &[LOOPBACK_SERVER])?;
    let mut stream = netns.run(|| TcpStream::connect((LOOPBACK_SERVER, 53)))??;
    stream.set_read_timeout(Some(Duration::from_secs(90)))?;
    stream.write_all(&[&[0, QUERY.len() as u8], QUERY].concat())?;

    let mut client = netns.run(|| DnsClient::open(Transport::Tcp, LOOPBACK_SERVER))??;
    ensure!(resolve(&mut client, "db")? == db[..1]);
    let mut received = Vec::new();
    stream.read_to_end(&mut received).context("the idle connection is still open")?;
    ensure!(received.get(2..).is_some_and(is_server_failure), "{received:?}");
    Ok(())
}

#[test]
fn the_resolver_reports_its_failures_and_releases_a_deleted_namespace() -> Result {
    let cluster = start_cluster()?;
    let node = cluster.node(1);
    attach(node, "db", "app", &["db"])?;
    let (driver, netns) = (Driver::start(node)?, new_namespace(node)?);
    for invalid in [
        json!({ "netns": netns.path(), "network": "app", "servers": [] }),
        json!({ "netns": "relative", "network": "app", "servers": [LOOPBACK_SERVER] }),
        json!({ "network": "app" }),
    ] {
        ensure!(driver.request("PUT", "invalid", &invalid.to_string())?.code == 400, "{invalid}");
    }

    netns.exec(&["nft", "add table inet weft-resolver"])?;
    ensure!(driver.serve(&netns, "app", &[LOOPBACK_SERVER]).is_err());
    let message = wait_condition(node, &Reason::NamesUnavailable)?.message;
    ensure!(message.contains("cannot serve 1 container"), "{message}");
    netns.exec(&["nft", "delete table inet weft-resolver"])?;
    wait_no_condition(node, &Reason::NamesUnavailable)?;

    node.netns()
        .ip(&format!("link add witness type veth peer name eth0 netns {}", netns.name()))?;
    netns.delete()?;
    wait_until("the namespace to be destroyed", WAIT_TIMEOUT, || {
        Ok(!node.exec(&["ip", "link"])?.contains("witness"))
    })?;
    Ok(())
}
