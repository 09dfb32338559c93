//! No Service can cut off the API server, the nodes or their gateway.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy};
use weft_tests::kubernetes::process::Process;
use weft_tests::services::{service, wait_synced};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, binaries, wait_until};

use crate::service_proxy::lab::wait_error;

fn start(nodes: usize, range: &str) -> Result<Cluster> {
    let builder = Cluster::builder().nodes(nodes).kubernetes().env("SERVICE_PROXY", "on");
    let cluster = builder.env("LOAD_BALANCER_RANGE", range).start()?;
    cluster.nodes().iter().try_for_each(wait_synced)?;
    Ok(cluster)
}

fn listen(netns: &Netns, port: u16) -> Result<TcpListener> {
    Ok(netns.run(|| TcpListener::bind(("0.0.0.0", port)))??)
}

/// The Services of these tests have no endpoints, so they refuse what they intercept.
fn connect(from: &Netns, to: SocketAddr) -> Result {
    let stream = from.run(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))?;
    stream.map(drop).with_context(|| format!("from {} to {to}", from.name()))
}

fn wait_connect(from: &Netns, to: SocketAddr) -> Result {
    wait_until("a connection", WAIT_TIMEOUT, || connect(from, to).map(|()| true)).map(drop)
}

/// Waits until the Service `x` has exactly these load balancer IPs.
fn wait_ingress(cluster: &Cluster, expected: &[IpAddr]) -> Result {
    let expected = Value::from_iter(expected.iter().map(|ip| json!({"ip": ip})));
    let waited = wait_until("the Service's addresses", CONDITION_TIMEOUT, || {
        let status =
            &cluster.api()?.get("services", "default", "x")?.context("no Service")?["status"];
        ensure!(status["loadBalancer"]["ingress"] == expected, "{status}");
        Ok(true)
    });
    waited.map(drop)
}

#[test]
fn external_ips_and_node_addresses_cannot_take_the_ports_of_the_control_plane() -> Result {
    let cluster = start(1, "nodes")?;
    let (node, outside, api) = (cluster.node(1), cluster.underlay(), cluster.api()?.address());
    let (own, pod) = (node.plan.address, node.add_pod()?);
    let etcd = SocketAddr::from(([172, 31, 117, 99], 2379));
    outside.ip(&format!("addr add {}/24 dev br0\n", etcd.ip()))?;
    let _listeners =
        [listen(&outside, 2379)?, listen(&node.netns(), 10250)?, listen(&node.netns(), 80)?];
    let ports =
        [80, 2379, 10250, api.port()].map(|port| json!({"name": port.to_string(), "port": port}));
    let spec = json!({"clusterIP": "10.96.0.11", "externalIPs": [own, api.ip(), etcd.ip()], "ports": ports});
    cluster.api()?.put(&service("external", &spec))?;
    // The ordinary port shows that the Service is in effect.
    wait_error(&outside, (own, 80).into(), ErrorKind::ConnectionRefused)?;
    for to in [api, etcd] {
        connect(&node.netns(), to)?;
    }
    connect(&pod.netns(), api)?;
    connect(&outside, (own, 10250).into())?;
    ensure!(wait_condition(node, &Reason::ServiceProblem)?.health == Health::Ok);

    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.12", "ports": [{"port": 81}]});
    cluster.api()?.put(&service("x", &spec))?;
    wait_ingress(&cluster, &[own])?;
    cluster
        .api()?
        .edit("services", "default", "x", |x| x["spec"]["ports"][0]["port"] = json!(10250))?;
    connect(&outside, (own, 10250).into())?;
    wait_ingress(&cluster, &[])?;
    let note = wait_condition(node, &Reason::LoadBalancerPending)?;
    ensure!(note.message.contains("belongs to the kubelet"), "{note:?}");
    wait_healthy([node])
}

#[test]
fn a_node_that_joins_later_gets_its_kubelet_port_back() -> Result {
    let builder = Cluster::builder().nodes(2).peers(1).kubernetes().env("SERVICE_PROXY", "on");
    let mut cluster = builder.stopped().start()?;
    cluster.node_mut(1).start()?;
    wait_synced(cluster.node(1))?;
    let kubelet = SocketAddr::new(cluster.node(2).plan.address, 10250);
    let _listener = listen(&cluster.node(2).netns(), kubelet.port())?;
    let spec = json!({"clusterIP": "10.96.0.11", "externalIPs": [kubelet.ip()],
        "ports": [{"port": kubelet.port()}]});
    cluster.api()?.put(&service("x", &spec))?;
    let pod = cluster.node(1).add_pod()?;
    wait_error(&pod.netns(), kubelet, ErrorKind::ConnectionRefused)?;

    cluster.node_mut(2).start()?;
    wait_connect(&pod.netns(), kubelet)
}

#[test]
fn stored_rules_that_block_the_api_server_are_corrected() -> Result {
    let mut cluster =
        Cluster::builder().nodes(1).kubernetes().env("SERVICE_PROXY", "on").start()?;
    let api = cluster.api()?.address();
    // The API server is also reachable at an address that the agent does not know yet.
    let moved = SocketAddr::new([172, 31, 117, 99].into(), 8443);
    cluster.underlay().ip(&format!("addr add {}/24 dev br0\n", moved.ip()))?;
    let forward = format!(
        "add table ip api; add chain ip api in {{ type nat hook prerouting priority -100; }}; \
         add rule ip api in ip daddr {} tcp dport 8443 dnat to {api}",
        moved.ip()
    );
    cluster.underlay().exec(&["nft", &forward])?;
    connect(&cluster.node(1).netns(), moved)?;
    let spec =
        json!({"clusterIP": "10.96.0.11", "externalIPs": [moved.ip()], "ports": [{"port": 8443}]});
    cluster.api()?.put(&service("x", &spec))?;
    wait_error(&cluster.node(1).netns(), moved, ErrorKind::ConnectionRefused)?;

    cluster.node_mut(1).terminate()?;
    // Without the endpoints in this file, the agent has no other way to the API server.
    let file = cluster.node(1).spec().state_dir().join("kubernetes.json");
    let mut stored: Value = serde_json::from_slice(&std::fs::read(&file)?)?;
    stored["endpoints"] = json!([]);
    std::fs::write(&file, stored.to_string())?;
    cluster.node_mut(1).spec_mut().env.push(("KUBE_APISERVER".into(), format!("http://{moved}")));
    cluster.node_mut(1).start()?;
    wait_synced(cluster.node(1))?;
    connect(&cluster.node(1).netns(), moved)
}

/// kube-vip#188, kube-vip#464
#[test]
fn a_pool_that_includes_the_gateway_and_the_api_vip_gives_neither_away() -> Result {
    let cluster = start(2, "172.31.117.1,172.31.117.200-172.31.117.201")?;
    let (logs, vip) = (weft_testkit::TempDir::new(), SocketAddr::from(([172, 31, 117, 200], 6443)));
    let (control_plane, worker) = (cluster.node(1).netns(), cluster.node(2).netns());
    let argv =
        [&binaries::agent()?.display().to_string(), "api-vip", "172.31.117.200"].map(str::to_owned);
    let _api_server = listen(&control_plane, 6443)?;
    let mut api_vip = Process::start(Some(&control_plane), &logs.join("log"), &argv, &[])?;
    wait_connect(&worker, vip)?;

    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.12", "ports": [{"port": 80}]});
    cluster.api()?.put(&service("x", &spec))?;
    let free = IpAddr::from([172, 31, 117, 201]);
    wait_ingress(&cluster, &[free])?;
    wait_error(&worker, (free, 81).into(), ErrorKind::ConnectionRefused)?;
    connect(&worker, vip)?;
    connect(&worker, cluster.api()?.address())?;
    wait_healthy(cluster.nodes())?;
    api_vip.check()
}
