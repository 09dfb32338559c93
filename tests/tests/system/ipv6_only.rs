//! Neither the nodes nor their pods have IPv4, as on bare metal with IPv6 only.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, ensure};
use ipnet::IpNet;
use serde_json::json;
use weft_lab::http;
use weft_lab::netns::Netns;
use weft_proto::api::Reason;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition};
use weft_tests::reference::port_mappings;
use weft_tests::stream::{SteadyStream, bulk_in};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use crate::reachability::{assert_deleted_pod_unreachable, assert_reaches_outside_and_nodes};
use crate::{cni, datapath, weave};

const RANGE: &str = "fd00:77::/48";
/// `EXPOSE_IP` of the second node.
const EXPOSED: &str = "fd00:77::7:77";
const HOST_PORT: u16 = 8080;

/// Starts two nodes. The first has to detect its own address.
fn start_cluster() -> Result<Cluster> {
    Cluster::builder()
        .nodes(2)
        .without_ipv4()
        .env("HTTP_ADDR", "[::1]:6784")
        .node_env(1, "NODE_IP", "")
        .node_env(2, "EXPOSE_IP", EXPOSED)
        .start()
}

#[test]
fn pods_reach_each_other_the_nodes_and_the_outside() -> Result {
    let cluster = start_cluster()?;
    let pods = cluster.add_pods(2)?;
    for pod in &pods {
        let own = pod.result.addresses();
        ensure!(own.len() == 1 && pod.address().is_ipv6(), "expected one IPv6 address: {own:?}");
        let mut conf = pod.shim.conf("1.0.0");
        conf["prevResult"] = pod.result.json.clone();
        cni::call(&pod.shim, "CHECK", &pod.plan, "eth0", conf)?.ok("CHECK")?;
    }
    for netns in [cluster.node(1).netns(), pods[0].netns()] {
        let ipv4 = netns.exec(&["ip", "-4", "-o", "address", "show", "scope", "global"])?;
        ensure!(ipv4.is_empty(), "{} has {ipv4}", netns.name());
    }
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods)?;
    let (from, to, mtu) = (&pods[0], pods[3].address(), pods[0].mtu()?);
    ensure!(mtu == 1430, "expected the underlay's 1500 minus 70 for VXLAN over IPv6, got {mtu}");
    ensure!(matches!(from.ping_df(to, mtu)?, Ok(true)), "{mtu} bytes must pass unfragmented");
    ensure!(from.ping_df(to, mtu + 1)?.is_err(), "one more byte must be rejected locally");
    assert_reaches_outside_and_nodes(&cluster)?;
    assert_deleted_pod_unreachable(&cluster)
}

#[test]
fn a_host_port_is_reachable_from_everywhere() -> Result {
    let cluster = start_cluster()?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let node = cluster.node(2);
    let (shim, plan) = (node.shim(), node.sandbox()?);
    let mut conf = shim.conf("1.0.0");
    conf["runtimeConfig"] = json!({ "portMappings": port_mappings(HOST_PORT) });
    let added = cni::call(&shim, "ADD", &plan, "eth0", conf)?.ok("ADD")?;
    let address = added.addresses().first().context("no address")?.addr();
    let (inside, at) = (Netns::named(&plan.netns), SocketAddr::new(address, 80));
    let via = SocketAddr::new(node.plan.address, HOST_PORT);
    for (who, client) in [
        ("the outside", cluster.underlay()),
        ("another node", cluster.node(1).netns()),
        ("the node itself", node.netns()),
        ("a pod of another node", pods[0].netns()),
        ("a pod of the same node", pods[1].netns()),
        ("the pod itself", inside.clone()),
    ] {
        bulk_in(&client, &inside, at, Some(via), 100_000).with_context(|| format!("from {who}"))?;
    }
    // A Conformance spec connects to ::1 from the node's own address.
    let _server = inside.run(|| std::net::TcpListener::bind(at))??;
    let source = node.plan.address;
    let script = format!(
        "import socket; socket.create_connection(('::1', {HOST_PORT}), 20, ('{source}', 0))"
    );
    node.exec(&["python3", "-c", &script]).map(drop)
}

/// Waits until `agent status` succeeds, and returns its output.
fn wait_status_output(node: &Node) -> Result<String> {
    let mut text = String::new();
    wait_until(&format!("{} to be healthy", node.plan.name), CONDITION_TIMEOUT, || {
        let output = node.netns().run(|| node.spec().command().arg("status").output())??;
        text = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "{text}");
        Ok(true)
    })?;
    Ok(text)
}

#[test]
fn probes_status_and_metrics_work() -> Result {
    let cluster = start_cluster()?;
    datapath::wait_paths_healthy(&cluster, &[1, 2], false)?;
    let [one, two] = [1, 2].map(|number| cluster.node(number));
    let text = wait_status_output(one)?;
    let underlay = format!("underlay {},", one.plan.address);
    for part in [underlay.as_str(), "range fd00:77::/48\n", "MTU 1430 (eth0 (1500) - 70)"] {
        ensure!(text.contains(part), "there is no `{part}` in\n{text}");
    }
    let own = two.status()?.node.overlay;
    ensure!(own == [EXPOSED.parse::<IpAddr>()?], "{own:?}");
    let at = SocketAddr::new(two.plan.address, 6782);
    let page = cluster.underlay().run(|| http::request(at, "GET", "/metrics", None, b""))??.text();
    ensure!(page.contains("weft_ipam_owned_addresses{family=\"ipv6\"}"), "{page}");
    ensure!(!page.contains("family=\"ipv4\""), "{page}");
    Ok(())
}

#[test]
fn the_weave_api_accepts_and_returns_ipv6() -> Result {
    const SUBNET: &str = "fd00:77:0:9::/122";
    let cluster = start_cluster()?;
    let node = cluster.node(1);
    let call = |method: &str, path: &str, body: &str| -> Result<String> {
        let response = node.request(method, path, body.as_bytes())?;
        ensure!(response.code / 100 == 2, "{method} {path}: {} {}", response.code, response.text());
        Ok(response.text())
    };
    ensure!(call("GET", "/ipinfo/defaultsubnet", "")? == RANGE);
    let first = call("POST", "/ip/vm1", "")?;
    ensure!(first.ends_with("/48") && call("GET", "/ip/vm1", "")? == first, "{first}");
    call("PUT", "/ip/vm2/fd00:77::5:5/48", "")?;
    ensure!(call("GET", "/ip/vm2", "")? == "fd00:77::5:5/48");
    call("DELETE", "/ip/vm2/fd00:77::5:5", "")?;
    ensure!(call("GET", "/ip/vm2", "")?.is_empty());

    let subnet: IpNet = SUBNET.parse()?;
    let mut held = BTreeSet::new();
    for (number, id) in [(1, "vm3"), (2, "vm4")] {
        let address = weave::allocate(cluster.node(number), id, SUBNET)?;
        ensure!(subnet.contains(&address) && held.insert(address), "{address} after {held:?}");
    }

    call("POST", "/connect", "peer=[fd00:99::c]")?;
    call("POST", "/expose/fd00:77::9:9/48", "")?;
    let pod = cluster.node(2).add_pod()?;
    pod.wait_ping("fd00:77::9:9".parse()?, WAIT_TIMEOUT).map(drop)
}

#[test]
fn a_restart_of_an_agent_changes_nothing() -> Result {
    let mut cluster = start_cluster()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let stream = SteadyStream::start(&pods[0], &pods[1])?;
    let before = cluster.node(1).status()?;
    cluster.node_mut(1).restart()?;
    let after = cluster.node(1).status()?;
    ensure!(after.node.overlay == before.node.overlay, "{:?}", after.node);
    ensure!(after.ipam.leases == before.ipam.leases, "{:?}", after.ipam);
    ensure!(before.ipam.blocks.iter().all(|b| after.ipam.blocks.contains(b)), "{:?}", after.ipam);
    let echoed = stream.echoed();
    wait_until("the stream to continue", WAIT_TIMEOUT, || Ok(stream.echoed() > echoed + 100))?;
    stream.stop()?;
    pods.push(cluster.node(1).add_pod()?);
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods).map(drop)
}

/// The manifest's default range is IPv4. In a cluster with IPv6 Services, its pods could reach none
/// of them.
#[test]
fn bootstrap_requires_a_range_of_the_service_address_family() -> Result {
    let mut cluster = Cluster::builder()
        .nodes(1)
        .without_ipv4()
        .range("10.32.0.0/12")
        .kubernetes()
        .env("KUBERNETES_SERVICE_HOST", "fd00:43::1")
        .stopped()
        .start()?;
    cluster.node_mut(1).start()?;
    let condition = wait_condition(cluster.node(1), &Reason::ServiceFamily)?;
    ensure!(condition.message.contains("10.32.0.0/12"), "{condition:?}");
    ensure!(
        cluster.api()?.get("configmaps", "kube-system", "weft")?.is_none(),
        "the node started to bootstrap"
    );
    RANGE.clone_into(&mut cluster.node_mut(1).spec_mut().range);
    cluster.node_mut(1).restart()?;
    let pods = cluster.add_pods(2)?;
    cluster.assert_reachable(&pods).map(drop)
}
