//! What of a node's surroundings does not fit the pod network: pods that started on another
//! one, a kube-proxy that expects pods elsewhere, others' routing rules, and a kernel that lacks
//! something.

use std::io::{Read, Write};
use std::net::TcpListener;

use anyhow::ensure;
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{SOON, found, wait_condition, wait_no_condition};
use weft_tests::{Cluster, Node, Result, wait_until};

/// Where kube-proxy of that node would listen.
fn proxy(node: &Node) -> Result<TcpListener> {
    let listener = node.netns().run(|| TcpListener::bind("127.0.0.1:10249"))??;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// As kube-proxy answers who asks for its configuration; if somebody does.
fn answer(listener: &TcpListener, range: &str) -> Result {
    let Ok((mut client, _)) = listener.accept() else { return Ok(()) };
    // What is left unread would end the connection before its answer.
    let asked = client.read(&mut [0; 1024])?;
    ensure!(asked > 0, "an empty question");
    let config = format!("{{\"kubeproxy.config.k8s.io\":{{\"clusterCIDR\":\"{range}\"}}}}");
    client.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{config}").as_bytes())?;
    Ok(())
}

#[test]
fn what_does_not_fit_the_pod_network_is_named() -> Result {
    let cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    let (api, node) = (cluster.api()?, cluster.node(1));
    let pod = objects::pod("kube-system", "dns").node("n1").running(&["10.85.0.2".parse()?]);
    api.put(&pod.build())?;
    let said = wait_condition(node, &Reason::ForeignPod)?;
    ensure!(said.message.contains("kube-system/dns (10.85.0.2)"), "{said:?}");
    api.delete("pods", "kube-system", "dns")?;
    wait_no_condition(node, &Reason::ForeignPod)?;

    let proxy = proxy(node)?;
    for (range, strange) in [("10.42.0.0/16", true), ("10.0.0.0/8", false)] {
        wait_until(&format!("the agent to judge {range}"), SOON, || {
            answer(&proxy, range)?;
            Ok(found(&node.status()?, &Reason::ClusterCidr).is_some() == strange)
        })?;
    }
    Ok(())
}

/// Later the range could only grow.
#[test]
fn no_cluster_is_founded_where_kube_proxy_expects_no_pods() -> Result {
    const EXPECTED: &str = "10.42.0.0/16";
    let mut cluster = Cluster::builder().nodes(1).kubernetes().stopped().start()?;
    let proxy = proxy(cluster.node(1))?;
    cluster.node_mut(1).start()?;
    let mut said = None;
    wait_until("the first start to wait", SOON, || {
        answer(&proxy, EXPECTED)?;
        said = found(&cluster.node(1).status()?, &Reason::ClusterCidr);
        Ok(said.is_some())
    })?;
    ensure!(said.is_some_and(|said| said.hint.contains(EXPECTED)), "the range to take is named");
    ensure!(cluster.api()?.get("configmaps", "kube-system", "weft")?.is_none(), "it founds");
    // Nobody is there any more who expects pods elsewhere.
    drop(proxy);
    cluster.node_mut(1).wait_ready(2 * SOON).map(drop)
}

/// As tools of clouds do it for every address but the first.
#[test]
fn pods_reach_their_node_whatever_table_its_address_has() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(1)?;
    let (node, gateway) = (cluster.node(1), cluster.plan.gateway);
    let [own, other] = [1, 2].map(|number| cluster.node(number).plan.address);
    node.netns().ip(&format!(
        "route add {} dev eth0 table 30400\n\
         route add default via {gateway} table 30400\n\
         rule add from {own} lookup 30400 priority 30400\n",
        cluster.plan.base.trunc()
    ))?;
    pods[0].wait_ping(own, SOON)?;
    pods[1].wait_ping(own, SOON)?;
    cluster.assert_reachable(&pods)?;
    // That node's answers leave by the table as before.
    let way = node.exec(&["ip", "route", "get", &other.to_string(), "from", &own.to_string()])?;
    ensure!(way.contains("table 30400"), "{way}");
    ensure!(
        found(&node.status()?, &Reason::RouteOverlap).is_none(),
        "{:?}",
        node.status()?.conditions
    );
    Ok(())
}

/// As that of WSL2, beside a node with another kernel, and until it has another one itself.
#[test]
fn a_kernel_without_lightweight_tunnels_is_enough() -> Result {
    const WITHOUT: &str = "WEFT_TEST_WITHOUT_LWTUNNEL";
    let builder = Cluster::builder().nodes(3).env("FAST_PATH", "auto");
    let mut cluster = builder.node_env(1, WITHOUT, "1").node_env(2, WITHOUT, "1").start()?;
    let pods = cluster.add_pods(2)?;
    cluster.assert_reachable(&pods)?;
    let encapsulates = |cluster: &Cluster, number: usize| -> Result<bool> {
        Ok(cluster.node(number).exec(&["ip", "nexthop"])?.contains("encap"))
    };
    let seen = [1, 2, 3].map(|number| encapsulates(&cluster, number));
    ensure!(matches!(seen, [Ok(false), Ok(false), Ok(true)]), "{seen:?}");
    let status = cluster.node(1).status()?.dataplane;
    ensure!(status.fast_path.contains("off between nodes, because"), "{}", status.fast_path);
    ensure!(status.in_sync && status.errors.is_empty(), "{:?}", status.errors);

    // A restart finds all as it should be.
    let tunnel = |cluster: &Cluster| cluster.node(1).exec(&["ip", "-o", "link", "show", "weft-vx"]);
    let before = tunnel(&cluster)?;
    cluster.node_mut(1).restart()?;
    cluster.assert_reachable(&pods)?;
    ensure!(tunnel(&cluster)? == before, "another device: {}", tunnel(&cluster)?);

    cluster.node_mut(1).spec_mut().env.retain(|(name, _)| name != WITHOUT);
    cluster.node_mut(1).restart()?;
    cluster.assert_reachable(&pods)?;
    ensure!(encapsulates(&cluster, 1)?, "the usual way again");
    Ok(())
}
