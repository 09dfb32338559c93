//! Tests of the network and IPAM driver, through Docker's own commands.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};

use anyhow::{Context, bail, ensure};
use weft_lab::netns::Netns;
use weft_proto::api::NetworkInfo;
use weft_tests::engines::{DOCKERD, DRIVER, Docker, Host, IMAGE, SiteDns};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, nft_counter, wait_until};

use crate::fast_path::wait_programs;
use crate::networks::leases;

const DUAL_STACK: &str = "10.32.0.0/12,fd00:32::/48";
pub(super) const BOTH_DRIVERS: &str = "-d weft --ipam-driver weft";

const COMPOSE_FILE: &str = "
name: shop
services:
  proxy: {image: 'localhost/box:1', hostname: proxy, networks: [front], ports: ['8080:80', '7']}
  api: {image: 'localhost/box:1', hostname: api, networks: [front, back]}
  db: {image: 'localhost/box:1', hostname: db, networks: [back]}
networks:
  front:
    driver: weft
    driver_opts: {name: front}
    ipam: {driver: weft, config: [subnet: 10.46.0.0/24]}
  back:
    driver: weft
    driver_opts: {name: back}
    ipam: {driver: weft, config: [subnet: 10.46.1.0/24]}
    internal: true
";

fn networks(node: &Node) -> Result<Vec<NetworkInfo>> {
    node.request("GET", "/v1/networks", b"")?.json()
}

fn wait_no_networks(node: &Node) -> Result {
    let what = "the networks to be deleted";
    wait_until(what, 2 * WAIT_TIMEOUT, || Ok(networks(node)?.is_empty())).map(drop)
}

pub(super) fn expect_error(result: Result<String>, text: &str) -> Result {
    match result.map_err(|error| format!("{error:#}")) {
        // The error starts with the command, which may contain the text too.
        Err(error) if error.split_once("daemon:").is_some_and(|(_, why)| why.contains(text)) => {
            Ok(())
        }
        other => bail!("expected an error with {text:?}, got {other:?}"),
    }
}

/// Connects from a network namespace, and returns the hostname with which a container answers.
pub(super) fn ask_from(netns: &Netns, server: SocketAddr) -> Result<String> {
    let stream = netns.run(|| TcpStream::connect_timeout(&server, WAIT_TIMEOUT))??;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(std::io::read_to_string(stream)?.trim().to_owned())
}

/// Returns the IPv4 addresses that a container sees on its interfaces.
pub(crate) fn visible_addresses(host: &Host, container: &str) -> Result<BTreeSet<IpAddr>> {
    let list = host
        .container_netns(container)?
        .exec(&["ip", "-o", "-4", "address", "show", "scope", "global"])?;
    Ok(list
        .split([' ', '/'])
        .filter_map(|word| word.parse().ok())
        .filter(is_host_address)
        .collect())
}

/// Returns false for the broadcast addresses of the tests' subnets.
fn is_host_address(address: &IpAddr) -> bool {
    !address.to_string().ends_with(".255")
}

/// Echoes 1000 bytes one by one between two containers, and checks that most packets bypass the
/// client node's netfilter hooks. Returns the open connection.
fn expect_fast_path(node: &Node, host: &Host, client: &str, to: SocketAddr) -> Result<TcpStream> {
    const ROUND_TRIPS: u64 = 1000;
    wait_programs(node)?;
    let rules = "table inet count { counter seen { }; \
                 chain forward { type filter hook forward priority -5; counter name seen; }; }";
    node.exec(&["nft", rules])?;
    let mut stream = host.container_netns(client)?.run(|| TcpStream::connect(to))??;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
    for _ in 0..ROUND_TRIPS {
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0])?;
    }
    let packets = nft_counter::read(&node.netns(), "counter inet count seen")?.packets;
    ensure!(packets < ROUND_TRIPS / 2, "{packets} packets took the slow path");
    node.exec(&["nft", "delete table inet count"])?;
    Ok(stream)
}

#[test]
fn a_compose_application_spans_two_hosts() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let _site_dns = SiteDns::start(&cluster)?;
    let [one, two] = Host::start_all(&cluster)?;
    for (host, services) in [(&one, "api"), (&two, "proxy db")] {
        // dockerd sets this policy if it starts before the agent.
        host.sh("iptables -P FORWARD DROP")?;
        host.write("/srv/compose.yaml", COMPOSE_FILE)?;
        host.sh(&format!("docker compose -f /srv/compose.yaml up -d {services}"))?;
    }
    two.wait_answer("shop-proxy-1", "api", 80, "api")?;
    one.wait_answer("shop-api-1", "db", 80, "db")?;
    two.wait_answer("shop-db-1", "shop-api-1", 80, "api")?;

    let db = two.address("shop-db-1", "shop_back")?;
    ensure!(two.ask("shop-proxy-1", "db", 80).is_err(), "a name of another network resolves");
    ensure!(two.ask("shop-proxy-1", db, 80).is_err(), "another network is reachable");
    let routes = two.sh("docker exec shop-db-1 ip route")?;
    ensure!(!routes.contains("default"), "an internal network has a way out: {routes}");
    ensure!(two.sh("docker port shop-proxy-1 7")?.starts_with("0.0.0.0:"));
    let published = SocketAddr::new(cluster.node(2).plan.address, 8080);
    assert_eq!(ask_from(&cluster.underlay(), published)?, "proxy");

    let stream = expect_fast_path(cluster.node(1), &one, "shop-api-1", SocketAddr::new(db, 7))?;
    let flows = one.sh("/usr/lib/weft/agent flows -o json")?;
    ensure!(flows.contains(&db.to_string()), "{flows}");
    drop(stream);
    let trace = |from: IpAddr| two.sh(&format!("/usr/lib/weft/agent trace {from} {db} 80 || true"));
    let within = trace(one.address("shop-api-1", "shop_back")?)?;
    ensure!(within.contains("both are in the network") && !within.contains("STOP"), "{within}");
    let across = trace(two.address("shop-proxy-1", "shop_front")?)?;
    ensure!(across.contains("STOP") && across.contains("isolated network"), "{across}");

    // A fixed address exists once, and moves between the hosts.
    let fixed = ["--network", "shop_front", "--ip", "10.46.0.99"];
    one.run("fixed", &[&fixed[..], &["--mac-address", "02:00:00:00:00:07"]].concat())?;
    two.wait_answer("shop-proxy-1", "10.46.0.99", 80, "fixed")?;
    ensure!(one.sh("docker exec fixed ip link")?.contains("02:00:00:00:00:07"));
    expect_error(two.run("moved", &fixed), "10.46.0.99")?;
    one.sh("docker rm -f fixed")?;
    two.sh("docker start moved")?;
    one.wait_answer("shop-api-1", "10.46.0.99", 80, "moved")?;

    two.sh("docker network connect --alias cache shop_back moved")?;
    two.sh("docker network disconnect shop_front moved")?;
    one.wait_answer("shop-api-1", "cache", 80, "moved")?;
    two.sh("docker rename moved renamed")?;
    one.wait_answer("shop-api-1", "renamed", 80, "moved")?;
    let names: Vec<_> = leases(cluster.node(2))?.into_iter().map(|lease| lease.names).collect();
    let id = two.inspect("renamed", "{{.Id}}")?;
    let renamed = names.iter().find(|names| names.first().is_some_and(|name| name == "renamed"));
    ensure!(renamed.is_some_and(|names| names.contains(&id[..12].to_owned())), "{names:?}");

    two.sh("docker rm -f renamed")?;
    for (host, node) in [(&one, cluster.node(1)), (&two, cluster.node(2))] {
        host.sh("docker compose -f /srv/compose.yaml down")?;
        ensure!(leases(node)?.is_empty() && node.veths()?.is_empty());
    }
    wait_no_networks(cluster.node(1))
}

#[test]
fn mistakes_change_nothing_and_ipv6_works() -> Result {
    let cluster = Cluster::builder().nodes(2).range(DUAL_STACK).start()?;
    let [one, two] = Host::start_all(&cluster)?;
    let ipv6 = ["--ipv6", "--subnet", "fd00:32:0:1::/64"];
    one.create_network("app", "10.46.0.0/24", &ipv6)?;
    wait_until("the network on n2", WAIT_TIMEOUT, || Ok(networks(cluster.node(2))?.len() == 1))?;

    let state = || {
        Ok::<_, anyhow::Error>((
            networks(cluster.node(2))?,
            two.sh("ip -4 route; ls /sys/class/net")?,
        ))
    };
    let before = state()?;
    let valid = format!("{BOTH_DRIVERS} -o name=new --subnet 10.46.1.0/24");
    let app = format!("{BOTH_DRIVERS} -o name=app");
    let other_driver =
        if two.docker_version() == Docker::Sid { "--driver weft" } else { "pool is empty" };
    for (flags, text) in [
        ("-d weft -o name=new --subnet 10.46.1.0/24".to_owned(), "add --ipam-driver weft"),
        ("--ipam-driver weft --subnet 10.46.1.0/24".to_owned(), other_driver),
        (BOTH_DRIVERS.to_owned(), "add -o name="),
        (format!("{BOTH_DRIVERS} --subnet 10.46.0.0/24"), "of the network `app`"),
        (format!("{valid} -o vlan=7"), "unknown option"),
        (format!("{valid} --ipv6"), "--ipv6 needs a --subnet"),
        (format!("{BOTH_DRIVERS} -o name=new --subnet 10.46.0.0/23"), "overlap"),
        (format!("{BOTH_DRIVERS} -o name=new --subnet 192.168.7.0/24"), "10.32.0.0/12"),
        (format!("{app} --subnet 10.46.1.0/24"), "10.46.0.0/24"),
        (format!("{app} --subnet 10.46.0.0/24 {} --internal", ipv6.join(" ")), "internal"),
    ] {
        expect_error(two.sh(&format!("docker network create {flags} bad")), text)?;
    }
    assert_eq!(state()?, before);
    two.docker(&["run", "--rm", IMAGE, "true"]).context("the default bridge is damaged")?;

    two.create_network("app", "10.46.0.0/24", &ipv6)?;
    one.run("server", &["--network", "app", "--ip6", "fd00:32:0:1::99"])?;
    // The IPv4 address is reserved before the IPv6 address is refused.
    expect_error(two.run("twin", &["--network", "app", "--ip6", "fd00:32:0:1::99"]), "::99")?;
    assert_eq!(leases(cluster.node(2))?, []);
    two.run("client", &["--network", "app"])?;
    two.wait_answer("client", "fd00:32:0:1::99", 80, "server")?;
    one.wait_answer("server", two.address("client", "app")?, 80, "client")?;
    expect_fast_path(cluster.node(2), &two, "client", "[fd00:32:0:1::99]:7".parse()?)?;

    // Only Docker 28 can omit IPv4.
    if one.docker_version() == Docker::Sid {
        for (host, name) in [(&one, "left"), (&two, "right")] {
            host.create_network("six", "fd00:32:0:2::/64", &["--ipv6", "--ipv4=false"])?;
            host.run(name, &["--network", "six"])?;
        }
        one.wait_answer("left", "right", 80, "right")?;
    }
    Ok(())
}

#[test]
#[ignore = "takes minutes; `make test-engines` runs it"]
fn the_driver_repairs_what_it_missed() -> Result {
    let mut cluster = Cluster::builder().nodes(2).start()?;
    let [one, two] = Host::start_all(&cluster)?;
    for (host, name) in [(&one, "web"), (&two, "db")] {
        host.create_network("app", "10.46.0.0/24", &[])?;
        host.run(name, &["--network", "app", "--restart", "always"])?;
    }
    two.wait_answer("db", "web", 80, "web")?;

    // The driver loses both of its files.
    two.kill9_daemon(DRIVER)?;
    two.sh("rm /var/lib/weft/docker.json /run/weft/docker-endpoints.json")?;
    two.sh("docker rename db store")?;
    two.start_driver()?;
    one.wait_answer("web", "store", 80, "db")?;
    two.wait_answer("store", "web", 80, "web")?;

    // A container is removed while the agent is down, and the other host takes its address.
    let fixed = ["--network", "app", "--ip", "10.46.0.99"];
    two.run("first", &fixed)?;
    cluster.node_mut(2).kill9()?;
    two.sh("docker rm -f first")?;

    // Meanwhile dockerd restarts, and gives up on its container.
    two.stop_daemon(DOCKERD)?;
    two.start_dockerd()?;
    let error = two.inspect("store", "{{.State.Error}}")?;
    ensure!(error.contains("the weft agent does not answer"), "{error}");
    cluster.node_mut(2).start()?;
    cluster.wait_ready()?;
    one.wait_answer("web", "store", 80, "db")?;
    one.run("second", &fixed)?;
    assert_eq!(leases(cluster.node(2))?.len(), 1);

    // Many containers start at once, in two Docker networks that are one weft network.
    two.sh(&format!(
        "docker network create {BOTH_DRIVERS} -o name=app --subnet 10.46.0.0/24 same"
    ))?;
    let run = format!("xargs -P 8 -I @ docker run -d --network @ {IMAGE}");
    let ids = two.sh(&format!("printf 'app\\nsame\\n%.0s' 1 2 3 4 | {run}"))?;
    for id in ids.lines() {
        one.wait_answer("web", &id[..12], 80, &id[..12])?;
    }

    // The networks are removed without a quorum.
    for host in [&one, &two] {
        host.sh("docker rm -f $(docker ps -aq)")?;
    }
    cluster.node(2).cut()?;
    one.sh("docker network rm app")?;
    two.sh("docker network rm app same")?;
    cluster.node(2).heal()?;
    wait_no_networks(cluster.node(1))?;
    ensure!(leases(cluster.node(1))?.is_empty() && leases(cluster.node(2))?.is_empty());
    Ok(())
}
