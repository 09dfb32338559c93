//! Neither the nodes nor their pods have IPv4, as on bare metal with IPv6 only.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, ensure};
use ipnet::IpNet;
use serde_json::json;
use weft_lab::http;
use weft_lab::netns::Netns;
use weft_proto::api::Reason;
use weft_tests::conditions::{SOON, wait_condition};
use weft_tests::reference::port_mappings;
use weft_tests::stream::{Steady, bulk_in};
use weft_tests::{Cluster, Node, PATIENCE, Result, wait_until};

use crate::reachability::{clients_are_told, reaches_outside_and_nodes};
use crate::{cni, datapath, weave};

const RANGE: &str = "fd00:77::/48";
/// `EXPOSE_IP` of the second node.
const EXPOSED: &str = "fd00:77::7:77";
const HOST_PORT: u16 = 8080;

/// Two nodes. The first has to find its address by itself.
fn cluster() -> Result<Cluster> {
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
    let cluster = cluster()?;
    let pods = cluster.add_pods(2)?;
    for pod in &pods {
        let own = pod.result.addresses();
        ensure!(own.len() == 1 && pod.address().is_ipv6(), "one address of IPv6: {own:?}");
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
    ensure!(mtu == 1430, "1500 of the underlay minus 70 of VXLAN over IPv6, not {mtu}");
    ensure!(matches!(from.ping_whole(to, mtu)?, Ok(true)), "{mtu} bytes pass in one piece");
    ensure!(from.ping_whole(to, mtu + 1)?.is_err(), "one byte more is refused at once");
    reaches_outside_and_nodes(&cluster)?;
    clients_are_told(&cluster)
}

#[test]
fn a_host_port_leads_to_its_pod_from_everywhere() -> Result {
    let cluster = cluster()?;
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
    Ok(())
}

/// What `agent status` prints once nothing is wrong.
fn screen(node: &Node) -> Result<String> {
    let mut text = String::new();
    wait_until(&format!("{} to be well", node.plan.name), SOON, || {
        let output = node.netns().run(|| node.spec().command().arg("status").output())??;
        text = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(output.status.success(), "{text}");
        Ok(true)
    })?;
    Ok(text)
}

#[test]
fn probes_status_and_metrics_work() -> Result {
    let cluster = cluster()?;
    datapath::wait_well(&cluster, &[1, 2], false)?;
    let [one, two] = [1, 2].map(|number| cluster.node(number));
    let text = screen(one)?;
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
fn weaves_routes_take_and_give_ipv6() -> Result {
    const SUBNET: &str = "fd00:77:0:9::/122";
    let cluster = cluster()?;
    let node = cluster.node(1);
    let ask = |method: &str, path: &str, body: &str| -> Result<String> {
        let answer = node.request(method, path, body.as_bytes())?;
        ensure!(answer.code / 100 == 2, "{method} {path}: {} {}", answer.code, answer.text());
        Ok(answer.text())
    };
    ensure!(ask("GET", "/ipinfo/defaultsubnet", "")? == RANGE);
    let first = ask("POST", "/ip/vm1", "")?;
    ensure!(first.ends_with("/48") && ask("GET", "/ip/vm1", "")? == first, "{first}");
    ask("PUT", "/ip/vm2/fd00:77::5:5/48", "")?;
    ensure!(ask("GET", "/ip/vm2", "")? == "fd00:77::5:5/48");
    ask("DELETE", "/ip/vm2/fd00:77::5:5", "")?;
    ensure!(ask("GET", "/ip/vm2", "")?.is_empty());

    let subnet: IpNet = SUBNET.parse()?;
    let mut held = BTreeSet::new();
    for (number, id) in [(1, "vm3"), (2, "vm4")] {
        let address = weave::take(cluster.node(number), id, SUBNET)?;
        ensure!(subnet.contains(&address) && held.insert(address), "{address} after {held:?}");
    }

    ask("POST", "/connect", "peer=[fd00:99::c]")?;
    ask("POST", "/expose/fd00:77::9:9/48", "")?;
    let pod = cluster.node(2).add_pod()?;
    pod.wait_ping("fd00:77::9:9".parse()?, PATIENCE).map(drop)
}

#[test]
fn a_restart_of_an_agent_changes_nothing() -> Result {
    let mut cluster = cluster()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let stream = Steady::start(&pods[0], &pods[1])?;
    let before = cluster.node(1).status()?;
    cluster.node_mut(1).restart()?;
    let after = cluster.node(1).status()?;
    ensure!(after.node.overlay == before.node.overlay, "{:?}", after.node);
    ensure!(after.ipam.leases == before.ipam.leases, "{:?}", after.ipam);
    ensure!(before.ipam.blocks.iter().all(|b| after.ipam.blocks.contains(b)), "{:?}", after.ipam);
    let echoed = stream.echoed();
    wait_until("the stream to go on", PATIENCE, || Ok(stream.echoed() > echoed + 100))?;
    stream.stop()?;
    pods.push(cluster.node(1).add_pod()?);
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods).map(drop)
}

/// The manifest's own range is of IPv4. Where services have IPv6, its pods would reach none of them.
#[test]
fn no_cluster_is_founded_without_the_family_of_services() -> Result {
    let mut cluster = Cluster::builder()
        .nodes(1)
        .without_ipv4()
        .range("10.32.0.0/12")
        .kubernetes()
        .env("KUBERNETES_SERVICE_HOST", "fd00:43::1")
        .stopped()
        .start()?;
    cluster.node_mut(1).start()?;
    let said = wait_condition(cluster.node(1), &Reason::ServiceFamily)?;
    ensure!(said.message.contains("10.32.0.0/12"), "{said:?}");
    ensure!(cluster.api()?.get("configmaps", "kube-system", "weft")?.is_none(), "it founds");
    RANGE.clone_into(&mut cluster.node_mut(1).spec_mut().range);
    cluster.node_mut(1).restart()?;
    let pods = cluster.add_pods(2)?;
    cluster.assert_reachable(&pods).map(drop)
}
