//! A host that is not a Node joins a Kubernetes cluster's network. `e2e::external_host` tests its RBAC rules.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_proto::api::Reason;
use weft_tests::apiserver::Verb;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::{endpoint, proxy_status, service, slice};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use crate::diagnose::wait_for_output;

const HOST: usize = 3;
const CLUSTER_IP: [u8; 4] = [10, 96, 0, 7];
const LOAD_BALANCER_IP: &str = "172.31.117.200";
const NODE_PORT: u16 = 30080;

/// Returns two stopped nodes, and a stopped external host that still has a Node.
fn build_cluster() -> Result<Cluster> {
    let mut builder = Cluster::builder().kubernetes().range("").stopped();
    for node in [1, 2] {
        builder = builder
            .node_env(node, "IPALLOC_RANGE", "10.77.0.0/16")
            .node_env(node, "SERVICE_PROXY", "on")
            .node_env(node, "LOAD_BALANCER_RANGE", LOAD_BALANCER_IP);
    }
    builder.node_env(HOST, "KUBERNETES", "external").start()
}

fn ask(from: &Netns, to: impl Into<SocketAddr>) -> Result<String> {
    let to = to.into();
    let request = || Connection::open(Transport::Tcp, to, Duration::from_secs(1))?.request();
    Ok(from.run(request)??.server)
}

fn wait_answer(from: &Netns, to: IpAddr, server: &str) -> Result {
    let what = format!("{server} to answer at {to}");
    wait_until(&what, CONDITION_TIMEOUT, || Ok(ask(from, (to, ECHO_PORT))? == server)).map(drop)
}

#[test]
fn it_reaches_pods_and_services_but_neither_votes_nor_serves_other_clients() -> Result {
    let mut cluster = build_cluster()?;
    cluster.api()?.delete("nodes", "", "n3")?;
    (1..=HOST).try_for_each(|number| cluster.node_mut(number).start())?;
    cluster.wait_ready()?;
    let (api, host) = (cluster.api()?, cluster.node(HOST).view());
    let pod = cluster.node(1).add_pod()?;
    let _servers =
        [EchoServer::start(&pod.netns(), "web")?, EchoServer::start(&host.netns(), "db")?];
    let mut ports = json!([{"name": "echo", "protocol": "TCP", "port": ECHO_PORT}]);
    api.put(&slice("web", "IPv4", &ports, &[endpoint(pod.address(), "n1")]))?;
    ports[0]["nodePort"] = json!(NODE_PORT);
    let spec = json!({"type": "LoadBalancer", "clusterIP": IpAddr::from(CLUSTER_IP), "ports": ports,
        "externalIPs": [host.plan.address]});
    api.put(&service("web", &spec))?;

    for target in [pod.address(), CLUSTER_IP.into(), LOAD_BALANCER_IP.parse()?] {
        wait_answer(&host.netns(), target, "web")?;
    }
    ensure!(ask(&cluster.underlay(), (host.plan.address, ECHO_PORT))? == "db");
    ensure!(ask(&cluster.underlay(), (host.plan.address, NODE_PORT)).is_err());
    ensure!(proxy_status(cluster.node(HOST))?.node_port_addresses.is_empty());
    wait_healthy(cluster.nodes())?;
    wait_for_output(cluster.node(1), "status --all", 0, &["3 nodes"])?;

    // Like a node, the host restarts from its cache.
    api.stop()?;
    cluster.node_mut(HOST).restart()?;
    wait_answer(&host.netns(), CLUSTER_IP.into(), "web")?;
    cluster.api_mut()?.resume()?;

    host.cut()?;
    let hint = wait_condition(cluster.node(1), &Reason::PeerDead)?.hint;
    ensure!(hint.contains("`agent rmpeer n3`"), "{hint}");
    // Three nodes would have had three voters long before.
    ensure!(cluster.node(1).status()?.consensus.voters.len() == 1);
    let response = cluster.node(HOST).request(
        "POST",
        "/v1/recover?yes-i-accept-the-loss=true&force=true",
        b"",
    )?;
    ensure!(response.text().contains("does not vote"), "{response:?}");
    Ok(())
}

#[test]
fn it_waits_for_a_cluster_and_for_a_name_of_its_own_without_writing() -> Result {
    let mut cluster = build_cluster()?;
    cluster.node_mut(HOST).start()?;
    let (api, host) = (cluster.api()?, cluster.node(HOST));
    wait_for_output(host, "status", 2, &["has the name of the Node `n3`", "NODE_NAME"])?;
    api.delete("nodes", "", "n3")?;
    wait_for_output(host, "status", 2, &["names no cluster to join"])?;
    ensure!(api.requests().iter().all(|request| request.verb == Verb::Get));
    Ok(())
}

#[test]
fn its_tunnels_use_the_network_that_leads_to_the_nodes() -> Result {
    let mut cluster = build_cluster()?;
    cluster.api()?.delete("nodes", "", "n3")?;
    let host = cluster.node(HOST).view();
    host.netns().ip("link add public up type veth peer name provider
        link set provider up
        address add 198.51.100.7/24 dev public
        route replace default via 198.51.100.1\n")?;
    (1..=HOST).try_for_each(|number| cluster.node_mut(number).start())?;
    cluster.wait_ready()?;
    for _ in 0..2 {
        let underlay = cluster.node(HOST).status()?.node.underlay;
        ensure!(underlay == [host.plan.address], "{underlay:?}");
        cluster.node_mut(HOST).restart()?;
    }
    let overlay = cluster.node(HOST).status()?.node.overlay[0];
    cluster.node(1).add_pod()?.wait_ping(overlay, WAIT_TIMEOUT).map(drop)
}
