//! Nodes behind NAT routers. The mesh works without WireGuard, but pod traffic needs it.

use std::net::UdpSocket;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::flows::Flows;
use weft_proto::api::{ClusterStatus, Health, Reason};
use weft_tests::apiserver::objects;
use weft_tests::conditions::find_condition;
use weft_tests::pinger::Pinger;
use weft_tests::pod::{wait_all_reach, wait_reach_parallel};
use weft_tests::sites::{PortMapping, Router};
use weft_tests::stream::bulk;
use weft_tests::{Cluster, Node, Result, wait_until};

/// Long enough for an emulated CPU.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(180);
/// Together with node 1's own site, this gives ten nodes in four sites.
const THREE_SITES: [(&[usize], PortMapping); 3] = [
    (&[2, 3, 4], PortMapping::Preserved),
    (&[5, 6, 7], PortMapping::Preserved),
    (&[8, 9, 10], PortMapping::Random),
];

/// Starts a cluster with these sites behind NAT. Node 1 is publicly reachable, and is the only peer
/// configured on the others.
fn start_cluster(mode: &str, sites: &[(&[usize], PortMapping)]) -> Result<(Cluster, Vec<Router>)> {
    let (mut cluster, routers) = build_sites(mode, sites)?;
    start_agents(&mut cluster)?;
    Ok((cluster, routers))
}

fn build_sites(mode: &str, sites: &[(&[usize], PortMapping)]) -> Result<(Cluster, Vec<Router>)> {
    let nodes = 1 + sites.iter().map(|(nodes, _)| nodes.len()).sum::<usize>();
    let builder = Cluster::builder().nodes(nodes).peers(1).env("ENCRYPTION", mode);
    let mut cluster = builder.env("PASSWORD", "a key for tests only").stopped().start()?;
    let router =
        |(nodes, ports): &(&[usize], PortMapping)| Router::in_front_of(&mut cluster, nodes, *ports);
    let routers = sites.iter().map(router).collect::<Result<_>>()?;
    Ok((cluster, routers))
}

/// Starts node 1, which bootstraps the cluster alone, and then the other nodes.
fn start_agents(cluster: &mut Cluster) -> Result {
    let others = 2..=cluster.nodes().len();
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_ready(CONVERGENCE_TIMEOUT)?;
    others.clone().try_for_each(|number| cluster.node_mut(number).start())?;
    others
        .into_iter()
        .try_for_each(|number| cluster.node_mut(number).wait_ready(CONVERGENCE_TIMEOUT).map(drop))
}

/// Waits until every agent gets a status response from every other agent.
fn wait_all_respond(cluster: &Cluster) -> Result<Duration> {
    wait_until("all agents to respond to each other", CONVERGENCE_TIMEOUT, || {
        for node in cluster.nodes() {
            let all: ClusterStatus =
                serde_json::from_str(&node.request("GET", "/v1/cluster", b"")?.text())?;
            let silent: Vec<_> =
                all.nodes.iter().filter(|it| !it.answers).map(|it| &it.name).collect();
            ensure!(silent.is_empty(), "{} gets no response from {silent:?}", node.plan.name);
            ensure!(
                all.nodes.len() == cluster.nodes().len(),
                "{} knows too few nodes",
                node.plan.name
            );
        }
        Ok(true)
    })
}

fn is_behind_nat(node: &Node) -> bool {
    node.spec().state_dir().join("behind-nat").exists()
}

fn wait_behind_nat(nodes: &[Node]) -> Result<Duration> {
    wait_until("the nodes to detect that they are behind NAT", CONVERGENCE_TIMEOUT, || {
        Ok(nodes.iter().all(is_behind_nat))
    })
}

#[test]
fn ten_agents_in_four_sites_form_one_cluster() -> Result {
    let started = Instant::now();
    let (mut cluster, routers) = start_cluster("prefer", &THREE_SITES)?;
    // All agents may respond to each other before the last one has detected NAT.
    wait_behind_nat(&cluster.nodes()[1..])?;
    wait_all_respond(&cluster)?;
    println!("all agents connected after {:?}", started.elapsed());
    ensure!(!is_behind_nat(cluster.node(1)));
    ensure!(cluster.node(1).mesh_counter("packets_relayed")? > 0);
    let pods = cluster.add_pods(1)?;
    cluster.assert_unique(&pods)?;
    cluster.wait_one_ledger()?;
    for node in cluster.nodes() {
        wait_until(
            "a route to every node, and no PeerIsSelf condition",
            CONVERGENCE_TIMEOUT,
            || {
                let status = node.status()?;
                Ok(find_condition(&status, &Reason::PeerIsSelf).is_none()
                    && status.dataplane.routes >= 9)
            },
        )?;
    }
    routers[0].restart_as(200)?;
    println!(
        "router address changed: all agents connected after {:?}",
        wait_all_respond(&cluster)?
    );
    cluster.node_mut(5).restart()?;
    println!("agent restarted: all agents connected after {:?}", wait_all_respond(&cluster)?);
    cluster.node_mut(1).restart()?;
    println!("relay restarted: all agents connected after {:?}", wait_all_respond(&cluster)?);
    Ok(())
}

#[test]
fn flows_do_not_confuse_nodes_of_different_sites_with_the_same_address() -> Result {
    let (cluster, _routers) = start_cluster(
        "prefer",
        &[(&[2, 3], PortMapping::Preserved), (&[4], PortMapping::Preserved)],
    )?;
    wait_all_respond(&cluster)?;
    // n2 and n4 both have the first address. n3 has the second, which is unused at n4's site.
    for (number, to) in [(2, "192.168.1.21:1"), (4, "192.168.1.21:1"), (4, "192.168.1.22:1")] {
        let pod = cluster.node(number).add_pod()?;
        pod.netns().run(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", to))??;
    }
    let Flows { flows, .. } = cluster.node(1).request("GET", "/v1/flows?all=true", b"")?.json()?;
    let sent = flows.iter().filter(|flow| flow.to.port == Some(1));
    let mut named: Vec<_> = sent.map(|it| format!("{}: {}", it.node, it.to.label())).collect();
    named.sort();
    assert_eq!(named, ["n2: node n2", "n4: 192.168.1.22", "n4: node n4"]);
    Ok(())
}

/// A joining node knows only the addresses that it gets from the API server.
#[test]
fn on_kubernetes_only_encryption_needs_to_be_configured() -> Result {
    let mut cluster =
        Cluster::builder().nodes(5).kubernetes().env("ENCRYPTION", "prefer").stopped().start()?;
    for nodes in [[2, 3], [4, 5]] {
        Router::in_front_of(&mut cluster, &nodes, PortMapping::Preserved)?;
    }
    for node in cluster.nodes() {
        cluster.api()?.put(&objects::node(&node.plan.name, node.plan.address))?;
    }
    for number in 1..=5 {
        cluster.node_mut(number).start()?;
        cluster.node_mut(number).wait_ready(CONVERGENCE_TIMEOUT)?;
    }
    wait_all_respond(&cluster)?;
    wait_until("three voters, and all connections established", CONVERGENCE_TIMEOUT, || {
        let status = cluster.node(1).status()?;
        let voters = status.consensus.voters.len();
        for node in cluster.nodes() {
            let status = node.status()?;
            // This kernel may have no WireGuard.
            let tolerated = [Reason::NoEncryption, Reason::DataPath, Reason::PeerUnencrypted];
            let mut faults = status.conditions.iter().filter(|it| it.health != Health::Ok);
            ensure!(faults.all(|it| tolerated.contains(&it.reason)), "{:?}", status.conditions);
            let failed = status.mesh.connections.iter().find(|it| !it.is_established());
            ensure!(failed.is_none(), "{} has a failing connection: {failed:?}", node.plan.name);
        }
        Ok(voters >= 3)
    })
    .map(drop)
}

/// Simulates a cloud node with a private address, to which a public address is forwarded.
#[test]
fn the_reachable_node_may_itself_be_behind_a_router() -> Result {
    let builder = Cluster::builder().peers(1).node_env(1, "KUBE_PEERS", "");
    let mut cluster = builder.env("ENCRYPTION", "prefer").stopped().start()?;
    let routers =
        (1..=3).map(|number| Router::in_front_of(&mut cluster, &[number], PortMapping::Preserved));
    routers.collect::<Result<Vec<_>>>()?[0].forward_ports()?;
    start_agents(&mut cluster)?;
    wait_all_respond(&cluster)?;
    wait_behind_nat(cluster.nodes())?;
    cluster.node_mut(1).restart()?;
    wait_all_respond(&cluster).map(drop)
}

/// Simulates a firewall that masquerades in one direction but routes in both.
#[test]
fn a_node_that_is_reached_at_its_own_address_keeps_it() -> Result {
    let mut cluster =
        Cluster::builder().nodes(2).peers(1).env("ENCRYPTION", "prefer").stopped().start()?;
    let (own, gateway) = (cluster.node(2).plan.address, cluster.plan.gateway.to_string());
    let other = format!("{}.200", gateway.rsplit_once('.').context("no IPv4")?.0);
    cluster.node(1).netns().ip(&format!("route add {other} via {own}\n"))?;
    cluster.node(2).exec(&["nft", &format!(
        "table ip hide {{ chain out {{ type nat hook postrouting priority 90; udp dport 6783 snat to {other}:7000; }}; }}"
    )])?;
    start_agents(&mut cluster)?;
    cluster.node(2).wait_log(&["can reach it at its own address"], CONVERGENCE_TIMEOUT)?;
    ensure!(!is_behind_nat(cluster.node(2)));
    Ok(())
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn with_encryption_pods_reach_each_other_through_routers() -> Result {
    let started = Instant::now();
    let sites = [
        (&[2, 3][..], PortMapping::Preserved),
        (&[4], PortMapping::Preserved),
        (&[5], PortMapping::Random),
    ];
    let (mut cluster, routers) = start_cluster("require", &sites)?;
    let pods = cluster.add_pods(1)?;
    let logs = |cluster: &Cluster| cluster.nodes().iter().map(Node::log_tail).collect::<String>();
    wait_all_reach(&pods, CONVERGENCE_TIMEOUT).with_context(|| logs(&cluster))?;
    println!("all pods connected after {:?}", started.elapsed());
    // No relay is needed within a site or between routers that preserve ports.
    let took =
        wait_until("direct tunnels where possible, and health Ok", CONVERGENCE_TIMEOUT, || {
            let status = cluster.node(2).status()?;
            let members = status.mesh.members.iter();
            let relayed: Vec<_> =
                members.filter_map(|it| Some((&*it.name, it.via.as_deref()?))).collect();
            ensure!(relayed == [("n5", "n1")], "{relayed:?}");
            ensure!(status.health == Health::Ok, "{:?}", status.conditions);
            Ok(true)
        })?;
    println!("direct where possible {took:?} later");
    for to in [3, 4] {
        bulk(&pods[1], &pods[to], 200_000)?;
        ensure!(
            pods[1].ping_df(pods[to].address(), pods[1].mtu()?)??,
            "an MTU-sized packet must pass"
        );
    }

    let ping = |to: usize| Pinger::start(&pods[1], pods[to].address(), Duration::from_millis(50));
    let pings = [ping(0)?, ping(3)?, ping(4)?];
    cluster.node_mut(2).kill9()?;
    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_ready(CONVERGENCE_TIMEOUT)?;
    wait_all_respond(&cluster)?;
    for ping in pings {
        let stats = ping.stop()?;
        ensure!(stats.lost.is_empty(), "packets were lost during the restart: {stats:?}");
    }

    routers[0].restart_as(200)?;
    let took = wait_all_reach(&pods, CONVERGENCE_TIMEOUT).with_context(|| logs(&cluster))?;
    println!("router address changed: all pods connected after {took:?}");
    Ok(())
}

/// Needs QEMU icount. On the real clock, an emulated CPU is too slow for ten agents, which then
/// declare each other dead.
#[test]
#[ignore = "needs WireGuard: VM_CLOCK=instructions make test-encryption ARGS=pods_of_ten"]
fn pods_of_ten_nodes_in_four_sites_survive_router_restarts() -> Result {
    let (mut cluster, routers) = build_sites("require", &THREE_SITES)?;
    let started = Instant::now();
    start_agents(&mut cluster)?;
    println!("all agents ready after {:.1?}", started.elapsed());
    let pods = cluster.add_pods(1)?;
    let logs = || cluster.nodes().iter().map(Node::log_tail).collect::<String>();
    let all: Vec<_> = pods.iter().collect();
    let all_reach = |silent: &[usize], after: &str, since: Instant| -> Result {
        // Test the hard case first: a site that only replies creates no NAT mapping by itself.
        let callers = (1..).zip(&pods).filter(|(node, _)| !silent.contains(node));
        let callers: Vec<_> = callers.map(|(_, pod)| pod).collect();
        wait_reach_parallel(&callers, &all, CONVERGENCE_TIMEOUT).with_context(logs)?;
        wait_reach_parallel(&all, &all, CONVERGENCE_TIMEOUT).with_context(logs)?;
        println!("all pods connected {:.1?} after {after}", since.elapsed());
        wait_until("all nodes to be healthy", CONVERGENCE_TIMEOUT, || {
            for node in cluster.nodes() {
                let status = node.status()?;
                ensure!(status.health == Health::Ok, "{}: {:?}", node.plan.name, status.conditions);
            }
            Ok(true)
        })
        .map(drop)
    };
    all_reach(&[], "the first agent's start", started)?;
    for (site, host) in [(0, 200), (2, 201)] {
        let (nodes, ports) = THREE_SITES[site];
        routers[site].restart()?;
        all_reach(nodes, &format!("a router's restart, ports {ports:?}"), Instant::now())?;
        routers[site].restart_as(host)?;
        all_reach(nodes, &format!("a router's new address, ports {ports:?}"), Instant::now())?;
    }
    Ok(())
}
