//! A container sees one address, on which it also gets the connections to its published ports.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::engines::{DOCKERD, DRIVER, Docker, Host, IMAGE};
use weft_tests::services::echo::{ECHO_PORT, EchoServer};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::driver::{ask_from, visible_addresses};

/// Returns a shell command that serves the hostname over HTTP on one address.
fn serve_on(address: &str) -> String {
    format!("hostname >/tmp/index.html; exec httpd -f -h /tmp -p {address}:3000")
}

fn wait_page(cluster: &Cluster, port: u16, hostname: &str) -> Result {
    let url = format!("http://{}:{port}/", cluster.node(1).plan.address);
    let get = || {
        Ok(cluster.underlay().exec(&["busybox", "wget", "-Y", "off", "-qO-", &url])?.trim()
            == hostname)
    };
    wait_until("the published port", WAIT_TIMEOUT, get).map(drop)
}

fn wait_published(cluster: &Cluster, port: u16, hostname: &str) -> Result {
    let published = SocketAddr::new(cluster.node(1).plan.address, port);
    let answers = || Ok(ask_from(&cluster.underlay(), published)? == hostname);
    wait_until("the published port", WAIT_TIMEOUT, answers).map(drop)
}

fn expect_egress(cluster: &Cluster, client: &Netns) -> Result {
    let outside = SocketAddr::new(cluster.plan.gateway, ECHO_PORT);
    client.run(|| TcpStream::connect_timeout(&outside, WAIT_TIMEOUT))??;
    Ok(())
}

fn wait_one_address(host: &Host, container: &str, network: &str) -> Result {
    let expected = BTreeSet::from([host.address(container, network)?]);
    let is_alone = || Ok(visible_addresses(host, container)? == expected);
    wait_until("a single address", WAIT_TIMEOUT, is_alone).map(drop)
}

#[test]
fn a_published_port_reaches_a_server_on_either_address() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    let server = serve_on("$(hostname -i | sed s/::ffff://)");
    host.docker(&[
        "run",
        "-d",
        "-h",
        "web",
        "--network",
        "app",
        "-p",
        "8001:3000",
        IMAGE,
        "sh",
        "-c",
        &server,
    ])?;
    wait_page(&cluster, 8001, "web")?;

    // With this setting, every version of Docker leaves the second address visible.
    let flags =
        ["--network", "app", "-p", "8002:3000", "--sysctl", "net.ipv4.conf.all.arp_ignore=1"];
    host.run("legacy", &flags)?;
    let mut addresses = visible_addresses(&host, "legacy")?;
    addresses.remove(&host.address("legacy", "app")?);
    let [second] = Vec::from_iter(addresses)[..] else { anyhow::bail!("no second address") };
    host.docker(&["exec", "-d", "legacy", "sh", "-c", &serve_on(&second.to_string())])?;
    wait_page(&cluster, 8002, "legacy")
}

/// Admits only the packets for each interface's own subnet, as gluetun does.
const VPN_FIREWALL: &str = "iptables -P INPUT DROP
    iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
    ip -4 route show scope link | while read subnet _ link _; do
        iptables -A INPUT -i $link -d $subnet -j ACCEPT
    done";

#[test]
fn a_published_port_passes_the_containers_own_firewall() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    let flags = ["--network", "app", "-p", "8001:80", "--sysctl", "net.ipv4.conf.all.arp_ignore=1"];
    host.run("vpn", &flags)?;
    let netns = host.container_netns("vpn")?;
    wait_until("the driver's table", WAIT_TIMEOUT, || {
        Ok(netns.exec(&["nft", "list tables"])?.contains("weft-gateway"))
    })?;
    netns.exec(&["sh", "-ec", VPN_FIREWALL])?;
    wait_published(&cluster, 8001, "vpn")
}

#[test]
#[ignore = "needs Docker 28; `make test-engines` runs it"]
fn the_second_address_is_hidden_through_a_containers_life() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let _on_host = EchoServer::start(&cluster.node(1).netns(), "host")?;
    let host = Host::builder(&cluster, 1).docker(Docker::Sid).live_restore().start()?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.create_network("other", "10.46.1.0/24", &[])?;
    host.sh("docker network create plain")?;
    let first_look = host.sh(&format!("docker run --rm --network app {IMAGE} ip -o -4 address"))?;
    ensure!(first_look.matches("scope global").count() == 1, "{first_look}");

    let strict = "net.ipv4.conf.all.rp_filter=1";
    host.run("web", &["--network", "app", "-p", "8001:80", "--sysctl", strict])?;
    let netns = host.container_netns("web")?;
    let expect_traffic = || {
        expect_egress(&cluster, &netns)?;
        wait_published(&cluster, 8001, "web")
    };
    expect_traffic()?;
    let route = netns.exec(&["ip", "route", "get", &cluster.plan.gateway.to_string()])?;
    ensure!(route.contains(&format!("src {} ", host.address("web", "app")?)), "{route}");
    // As on a bridge, the gateway is the host.
    netns
        .run(|| TcpStream::connect_timeout(&([10, 46, 0, 1], ECHO_PORT).into(), WAIT_TIMEOUT))??;

    host.kill9_daemon(DRIVER)?;
    expect_traffic()?;
    host.start_driver()?;
    host.stop_daemon(DOCKERD)?;
    expect_egress(&cluster, &netns)?;
    host.start_dockerd()?;
    wait_one_address(&host, "web", "app")?;
    expect_traffic()?;

    host.sh("docker network connect other web; docker network disconnect app web")?;
    wait_one_address(&host, "web", "other")?;
    expect_traffic()?;
    // A bridge replaces docker_gwbridge.
    host.sh("docker network connect plain web")?;
    expect_traffic()?;
    wait_until("the removal of weft's rules", WAIT_TIMEOUT, || {
        let state = netns.exec(&["sh", "-c", "nft list tables; ip rule; ip route"])?;
        Ok(["weft-gateway", "6784", "metric 100"].iter().all(|text| !state.contains(text)))
    })?;
    host.sh("docker network disconnect plain web")?;
    expect_traffic()
}

/// A VPN server forwards and masquerades on `eth0`, and may route its clients in a table of its own.
#[test]
#[ignore = "needs Docker 28; `make test-engines` runs it"]
fn a_container_with_a_hidden_address_routes_for_its_clients() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let host = Host::builder(&cluster, 1).docker(Docker::Sid).start()?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.run("vpn", &["--network", "app", "--sysctl", "net.ipv4.ip_forward=1"])?;
    wait_one_address(&host, "vpn", "app")?;
    host.run("client", &["--network", "none"])?;
    let [vpn, client] = ["vpn", "client"].map(|name| host.inspect(name, "{{.State.Pid}}"));
    let (vpn, client) = (vpn?, client?);
    host.sh(&format!(
        "ip link add tun0 netns {vpn} type veth peer name tun0 netns {client}
         nsenter -t {client} -n sh -ec 'ip link set tun0 up; ip address add 10.8.0.2/24 dev tun0
             ip route add default via 10.8.0.1'
         nsenter -t {vpn} -n sh -ec 'ip link set tun0 up; ip address add 10.8.0.1/32 dev tun0
             ip route add 10.8.0.0/24 dev tun0 table 52; ip rule add pref 5270 lookup 52
             sysctl -qw net.ipv4.conf.all.rp_filter=2
             iptables -t nat -A POSTROUTING -o eth0 -j MASQUERADE'"
    ))?;
    expect_egress(&cluster, &host.container_netns("client")?)
}
