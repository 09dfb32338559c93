//! A container sees one address, on which it also gets the connections to its published ports.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, UdpSocket};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_proto::api::Reason;
use weft_tests::conditions::wait_condition;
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

pub(crate) fn wait_published(cluster: &Cluster, port: u16, hostname: &str) -> Result {
    let published = SocketAddr::new(cluster.node(1).plan.address, port);
    let answers = || Ok(ask_from(&cluster.underlay(), published)? == hostname);
    wait_until("the published port", WAIT_TIMEOUT, answers).map(drop)
}

pub(crate) fn expect_egress(cluster: &Cluster, client: &Netns) -> Result {
    let outside = SocketAddr::new(cluster.plan.gateway, ECHO_PORT);
    client.run(|| TcpStream::connect_timeout(&outside, WAIT_TIMEOUT))??;
    Ok(())
}

pub(super) fn wait_one_address(host: &Host, container: &str, network: &str) -> Result {
    let expected = BTreeSet::from([host.address(container, network)?]);
    let is_alone = || Ok(visible_addresses(host, container)? == expected);
    wait_until("a single address", WAIT_TIMEOUT, is_alone).map(drop)
}

/// Returns a container's nftables tables, routing rules, routes and neighbors, for IPv4.
fn list_network_state(host: &Host, container: &str) -> Result<Vec<String>> {
    let script = "nft list tables; ip -4 rule; ip -4 route show table all; ip -4 neighbor show nud permanent";
    let state = host.container_netns(container)?.exec(&["sh", "-ec", script])?;
    Ok(state.lines().map(|line| line.trim().to_owned()).collect())
}

#[test]
fn a_container_has_only_what_it_has_on_a_bridge_and_the_resolver() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.sh("docker network create --subnet 10.99.0.0/24 plain")?;
    host.run("bridged", &["--network", "plain", "--ip", "10.99.0.200", "-p", "8001:80"])?;
    host.run("woven", &["--network", "app", "--ip", "10.46.0.200", "-p", "8002:80"])?;
    wait_one_address(&host, "woven", "app")?;
    let on_bridge = list_network_state(&host, "bridged")?.join("\n").replace("10.99.", "10.46.");
    let mut added = list_network_state(&host, "woven")?;
    added.retain(|line| !on_bridge.lines().any(|it| it == line) && !line.contains("weft-resolver"));
    let bridge_mac = host.sh("ip -brief link show docker_gwbridge | awk '{print $3}'")?;
    let expected = [
        "default via 10.46.0.1 dev eth0 proto 117 metric 100 onlink".to_owned(),
        format!("10.46.0.1 dev eth0 lladdr {bridge_mac} PERMANENT proto 117"),
    ];
    assert_eq!(added, expected);
    Ok(())
}

#[test]
fn a_published_port_reaches_a_server_on_its_hostname() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    let server = serve_on("$(hostname -i | sed s/::ffff://)");
    host.sh(&format!("docker run -d -h web --network app -p 8001:3000 {IMAGE} sh -c '{server}'"))?;
    wait_page(&cluster, 8001, "web")
}

#[test]
fn a_container_in_three_networks_has_the_same_default_network_at_every_start() -> Result {
    let starts = std::env::var("WEFT_STARTS").map_or(Ok(6), |count| count.parse())?;
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    // Docker's names decide, and not those of `-o name`.
    for (name, subnet) in [("app", 2), ("backend", 1), ("cache", 0)] {
        host.sh(&format!(
            "docker network create -d weft --ipam-driver weft --subnet 10.46.{subnet}.0/24 {name}"
        ))?;
    }
    host.run("web", &["--network", "cache", "-p", "8001:80"])?;
    host.wait_answer("web", "web", 80, "web")?;
    wait_one_address(&host, "web", "cache")?;
    host.sh("docker network connect backend web; docker network connect app web")?;
    let running = list_network_state(&host, "web")?;
    ensure!(running.iter().any(|it| it.starts_with("default via 10.46.0.1 ")), "{running:?}");
    for _ in 0..starts {
        host.sh("docker restart web")?;
        wait_until("only the gateway of the first network", WAIT_TIMEOUT, || {
            let mut own = list_network_state(&host, "web")?;
            own.retain(|line| line.contains("proto 117"));
            ensure!(own.iter().all(|line| line.contains("10.46.2.1 ")), "{own:?}");
            Ok(own.len() == 2)
        })?;
        let trust_gateway = "iptables -A INPUT ! -s 10.46.2.1 -p tcp --dport 80 -j DROP";
        host.container_netns("web")?.exec(&["sh", "-c", trust_gateway])?;
        let ask = || ask_from(&cluster.node(1).netns(), ([127, 0, 0, 1], 8001).into());
        wait_until("the published port", WAIT_TIMEOUT, || Ok(ask()? == "web"))?;
    }
    Ok(())
}

#[test]
fn a_network_without_a_subnet_shows_a_placeholder_unless_a_vpn_has_a_route_for_it() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    let create = |name: &str| {
        host.sh(&format!(
            "docker network create -d weft --ipam-driver weft -o name={name} {name} >/dev/null
             docker network inspect -f '{{{{(index .IPAM.Config 0).Subnet}}}}' {name}"
        ))
    };
    let shown = create("app")?;
    ensure!(shown.starts_with("0.") && shown.trim().ends_with("/32"), "{shown}");
    host.run("web", &["--network", "app", "-p", "8001:80"])?;
    wait_published(&cluster, 8001, "web")?;

    host.sh("ip route add 0.0.0.0/1 dev eth0")?;
    assert_eq!(create("vpn")?.trim(), "0.0.0.0/0");
    let note = wait_condition(cluster.node(1), &Reason::DockerSubnetUnspecified)?;
    ensure!(note.message.contains("subnet of vpn,"), "{note:?}");
    Ok(())
}

/// Admits only the packets for each interface's own subnet, as gluetun does.
pub(crate) const VPN_FIREWALL: &str = "iptables -P INPUT DROP
    iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT
    ip -4 route show scope link | while read subnet _ link _; do
        iptables -A INPUT -i $link -d $subnet -j ACCEPT
    done";

#[test]
fn a_container_manages_its_own_firewall() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.run("vpn", &["--network", "app", "-p", "8001:80", "-p", "8002:81"])?;
    wait_one_address(&host, "vpn", "app")?;
    let netns = host.container_netns("vpn")?;
    let script = format!(
        "nft flush ruleset; {VPN_FIREWALL}
        iptables -P OUTPUT DROP; iptables -A OUTPUT -o eth0 -m mark --mark 0 -j ACCEPT
        iptables -t nat -A PREROUTING -i eth0 -p tcp --dport 81 -j REDIRECT --to-ports 80"
    );
    netns.exec(&["sh", "-ec", &script])?;
    expect_egress(&cluster, &netns)?;
    wait_published(&cluster, 8001, "vpn")?;
    wait_published(&cluster, 8002, "vpn")
}

#[test]
fn a_container_restarts_its_interface_and_adds_its_default_route_again() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.run("web", &["--network", "app", "-p", "8001:80"])?;
    wait_one_address(&host, "web", "app")?;
    // Starting another container leaves time for the events of the first, which would also add the entry.
    host.run("db", &["--network", "app"])?;
    let netns = host.container_netns("web")?;
    let script = "ip link set eth0 down; ip link set eth0 up; ip route add default via 10.46.0.1";
    netns.exec(&["sh", "-ec", script])?;
    expect_egress(&cluster, &netns)?;
    wait_published(&cluster, 8001, "web")
}

#[test]
fn datagrams_of_any_size_and_icmp_errors_are_translated() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.run("web", &["--network", "app", "-p", "8001:53/udp", "-p", "8002:54/udp"])?;
    wait_one_address(&host, "web", "app")?;
    let (netns, outside) = (host.container_netns("web")?, cluster.underlay());
    let bind = |netns: &Netns, port: u16| -> Result<UdpSocket> {
        let socket = netns.run(|| UdpSocket::bind(("0.0.0.0", port)))??;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(socket)
    };
    let (server, client) = (bind(&netns, 53)?, bind(&outside, 0)?);
    client.connect((cluster.node(1).plan.address, 8001))?;
    // The second size exceeds only the container's MTU, and the third needs fragments.
    for size in [100, 1472, 4000] {
        let (sent, mut received) = (vec![7; size], vec![0; size]);
        client.send(&sent)?;
        let (len, source) = server.recv_from(&mut received)?;
        assert_eq!((len, source), (size, client.local_addr()?));
        server.send_to(&received, source)?;
        assert_eq!((client.recv(&mut received)?, &received), (size, &sent));
    }
    for (from, closed) in [(&outside, cluster.node(1).plan.address), (&netns, cluster.plan.gateway)]
    {
        let socket = bind(from, 0)?;
        socket.connect((closed, 8002))?;
        socket.send(b"query")?;
        assert_eq!(
            socket.recv(&mut [0]).map_err(|it| it.kind()),
            Err(ErrorKind::ConnectionRefused)
        );
    }
    Ok(())
}

#[test]
fn the_host_reaches_a_container_and_its_routes_go_with_the_container() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.run("web", &["--network", "app", "-p", "8001:80"])?;
    wait_one_address(&host, "web", "app")?;
    let address = host.address("web", "app")?;
    assert_eq!(ask_from(&node.netns(), (address, 80).into())?, "web");
    // Another source than the one that the route selects.
    host.sh(&format!("busybox ping -c 1 -W 10 -I {} {address}", node.plan.address))?;
    // As on a bridge, the host's connections to a published port come from the gateway.
    let trust_gateway = "iptables -A INPUT ! -s 10.46.0.1 -p tcp --dport 80 -j DROP";
    host.container_netns("web")?.exec(&["sh", "-c", trust_gateway])?;
    assert_eq!(ask_from(&node.netns(), ([127, 0, 0, 1], 8001).into())?, "web");

    let list_routes = || host.sh("ip -4 route show table all proto 118");
    assert_eq!(list_routes()?.lines().count(), 2);
    host.sh("docker rm --force web")?;
    wait_until("the removal of the routes", WAIT_TIMEOUT, || Ok(list_routes()?.is_empty()))
        .map(drop)
}

#[test]
fn without_ebpf_a_container_keeps_both_addresses() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let [host] = Host::start_all(&cluster)?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.stop_daemon(DRIVER)?;
    host.start_driver_with(&["FAST_PATH=off"])?;
    host.run("web", &["--network", "app", "-p", "8001:80"])?;
    wait_until("the reason", WAIT_TIMEOUT, || Ok(host.log(DRIVER).contains("FAST_PATH is off")))?;
    let state = list_network_state(&host, "web")?;
    ensure!(!state.concat().contains("proto 117"), "{state:?}");

    // A later driver leaves the running container alone.
    host.stop_daemon(DRIVER)?;
    host.start_driver()?;
    host.sh("docker rename web renamed")?;
    host.wait_answer("renamed", "renamed", 80, "web")?;
    assert_eq!(visible_addresses(&host, "renamed")?.len(), 2);
    expect_egress(&cluster, &host.container_netns("renamed")?)?;
    wait_published(&cluster, 8001, "web")
}

#[test]
fn the_second_address_is_hidden_through_a_containers_life() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let _on_host = EchoServer::start(&cluster.node(1).netns(), "host")?;
    let host = Host::builder(&cluster, 1).live_restore().start()?;
    host.create_network("app", "10.46.0.0/24", &[])?;
    host.create_network("other", "10.46.1.0/24", &[])?;
    host.sh("docker network create plain")?;
    if host.docker_version() == Docker::Sid {
        let first_look =
            host.sh(&format!("docker run --rm --network app {IMAGE} ip -o -4 address"))?;
        ensure!(first_look.matches("scope global").count() == 1, "{first_look}");
    }

    let strict = "net.ipv4.conf.all.rp_filter=1";
    host.run("web", &["--network", "app", "-p", "8001:80", "--sysctl", strict])?;
    wait_one_address(&host, "web", "app")?;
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
    wait_until("the removal of weft's gateway", WAIT_TIMEOUT, || {
        Ok(!list_network_state(&host, "web")?.concat().contains("proto 117"))
    })?;
    host.sh("docker network disconnect plain web")?;
    wait_one_address(&host, "web", "other")?;
    expect_traffic()
}

/// A VPN server forwards and masquerades on `eth0`, and may route its clients in a table of its own.
#[test]
fn a_container_with_a_hidden_address_routes_for_its_clients() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let _server = EchoServer::start(&cluster.underlay(), "outside")?;
    let host = Host::builder(&cluster, 1).start()?;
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
