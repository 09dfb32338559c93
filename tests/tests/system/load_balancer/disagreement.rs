//! Connections while the nodes' views differ, while a node is suspected, and when the forwarding mode changes.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::names::{RELAY_VNI, VXLAN};
use weft_tests::apiserver::objects;
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::services::held::HeldConnections;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::lab::{ALL_NODES, Lab, VIP, both_families};
use crate::service_proxy::lab::{connect, request};

/// Longer than the time after which a connection that no node has is reset.
const INTERRUPTION: Duration = Duration::from_secs(14);

fn start_on_n1() -> Result<Lab> {
    let lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    Ok(lab)
}

/// Waits until a node has buckets for this many nodes, in both families.
fn wait_backend_count(lab: &Lab, number: usize, count: usize) -> Result {
    for family in ["ip", "ip6"] {
        wait_until(&format!("{count} backend nodes on n{number}"), WAIT_TIMEOUT, || {
            let table = lab.node(number).exec(&["nft", "list", "table", family, "weft-lb"])?;
            let map =
                table.split("map buckets").nth(1).and_then(|rest| rest.split(['{', '}']).nth(2));
            let nodes =
                map.unwrap_or_default().split(',').filter_map(|it| it.split_whitespace().last());
            Ok(BTreeSet::from_iter(nodes).len() == count)
        })?;
    }
    Ok(())
}

/// Checks that every new connection reaches a pod, and returns the pods' names.
fn connect_many(lab: &Lab) -> Result<String> {
    let mut servers = BTreeSet::new();
    for to in both_families(VIP)?.repeat(30) {
        for transport in [Transport::Tcp, Transport::Udp] {
            servers.insert(connect(&lab.outside(), transport, to)?.request()?.server);
        }
    }
    Ok(servers.into_iter().collect())
}

#[test]
fn a_new_connection_reaches_a_pod_although_the_nodes_see_different_endpoints() -> Result {
    let mut lab = start_on_n1()?;
    lab.node(1).freeze()?;
    lab.put_endpoints("aBc")?;
    wait_backend_count(&lab, 2, 2)?;
    assert_eq!(connect_many(&lab)?, "abc");
    lab.put_endpoints("c")?;
    wait_backend_count(&lab, 2, 1)?;
    assert_eq!(connect_many(&lab)?, "ac");
    lab.node(1).thaw()?;

    lab.put_endpoints("ac")?;
    ALL_NODES.into_iter().try_for_each(|number| wait_backend_count(&lab, number, 2))?;
    lab.cluster.node_mut(2).terminate()?;
    lab.put_endpoints("abc")?;
    wait_backend_count(&lab, 1, 3)?;
    assert_eq!(connect_many(&lab)?, "ac");
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 40)?;
    held.survive(|| {
        lab.cluster.node_mut(2).start()?;
        lab.wait_servers(VIP, &ALL_NODES)
    })
    .map(drop)
}

/// Requests pass n1, n2 and n3. Replies pass n3, n2, n3 again as the relay, and n1.
#[test]
fn replies_of_a_redirected_connection_can_take_a_detour_through_the_pods_node() -> Result {
    let lab = start_on_n1()?;
    let [owner, relay] = [lab.node(1).status()?.node.overlay, lab.node(3).status()?.node.overlay];
    lab.node(1).freeze()?;
    lab.put_endpoints("c")?;
    wait_backend_count(&lab, 2, 1)?;
    // The agents have a detour in only one direction too briefly for a test.
    lab.node(2).freeze()?;
    for (owner, relay) in owner.iter().zip(relay) {
        let route = lab.node(2).exec(&["ip", "route", "get", &relay.to_string()])?;
        let gateway = route.split(' ').skip_while(|word| *word != "via").nth(1);
        lab.node(2).netns().ip(&format!(
            "route replace {owner} encap ip id {RELAY_VNI} dst {} via {} dev {VXLAN} onlink\n",
            lab.node(3).plan.address,
            gateway.context("the route has no gateway")?
        ))?;
    }
    assert_eq!(connect_many(&lab)?, "ac");
    Ok(())
}

#[test]
fn an_interruption_of_a_pods_node_resets_no_connection() -> Result {
    let lab = start_on_n1()?;
    let open = || -> Result<Vec<_>> {
        let targets = both_families(VIP)?.repeat(15).into_iter();
        targets.map(|to| connect(&lab.outside(), Transport::Tcp, to)).collect()
    };
    // The new owner remembers the backend nodes of only the later connections.
    let mut connections = open()?;
    lab.move_to(VIP, 2)?;
    connections.extend(open()?);
    lab.node(3).cut()?;
    wait_backend_count(&lab, 2, 2)?;
    connections.iter_mut().try_for_each(Connection::send)?;
    // This sleep is the fault.
    std::thread::sleep(INTERRUPTION);
    lab.node(3).heal()?;
    for connection in &mut connections {
        connection.receive()?;
    }
    Ok(())
}

#[test]
fn connections_to_the_only_node_survive_a_conntrack_flush() -> Result {
    let lab = Lab::start(&[("FAST_PATH", "off")])?;
    lab.create_service_for("a")?;
    lab.wait_direct_to(VIP, &[1])?;
    lab.move_to(VIP, 1)?;
    for to in both_families(VIP)? {
        let mut connection = connect(&lab.outside(), Transport::Tcp, to)?;
        connection.request()?;
        lab.node(1).exec(&["conntrack", "-F"])?;
        connection.request()?;
    }
    Ok(())
}

#[test]
fn a_fallback_keeps_open_connections_is_reported_and_yields_to_an_ip_block() -> Result {
    let lab = Lab::start(&[("POLICY_UNKNOWN", "allow")])?;
    lab.create_service()?;
    lab.wait_direct(VIP)?;
    let targets = both_families(VIP)?;
    let clients =
        [request(&lab.outside(), targets[0])?.client, request(&lab.outside(), targets[1])?.client];
    let mut held = HeldConnections::open(&lab.outside(), &targets, 40)?;
    held.survive(|| {
        lab.set_spec("sessionAffinity", json!("ClientIP"))?;
        wait_until("an Event on the Service", CONDITION_TIMEOUT, || {
            Ok(lab.api()?.events()?.iter().any(|event| event.reason == "ForwardingFallback"))
        })
        .map(drop)
    })?;

    lab.api()?.put(&objects::namespace("default", &[]))?;
    let spec = json!({"podSelector": {"matchLabels": {"app": "other"}},
        "ingress": [{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]});
    lab.api()?.put(&objects::network_policy("default", "by-address", spec))?;
    for (to, client) in targets.into_iter().zip(clients) {
        lab.wait_address(&ALL_NODES, to.ip(), |status| status.proxy_reason.is_none())?;
        let first = request(&lab.outside(), to)?;
        for _ in 0..20 {
            let reply = request(&lab.outside(), to)?;
            ensure!(reply.server == first.server && reply.client == client, "{reply:?}");
        }
    }
    Ok(())
}
