//! A node's underlay address changes at runtime.

use std::net::IpAddr;
use std::time::Instant;

use anyhow::ensure;
use weft_proto::api::Reason;
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::pod::wait_all_reach;
use weft_tests::{Cluster, Pod, Result, wait_until};

use crate::faults::common::{
    FAULT_WAIT_TIMEOUT, audit_all, wait_all_alive, wait_condition, wait_conditions_cleared,
    wait_reachable,
};

/// Replaces a node's underlay address as DHCP would. The gateway stays the same.
fn change_address(cluster: &Cluster, number: usize, from: IpAddr, to: &str) -> Result {
    let (gateway, bits) = (cluster.plan.gateway, cluster.plan.base.prefix_len());
    cluster.node(number).netns().ip(&format!(
        "addr del {from}/{bits} dev eth0\naddr add {to}/{bits} dev eth0\n\
         route replace default via {gateway}\n"
    ))
}

/// Waits until every pod reaches both addresses of every other pod.
fn wait_both_families(pods: &[Pod]) -> Result {
    ensure!(pods.iter().all(|pod| pod.result.addresses().len() == 2), "one address per family");
    wait_all_reach(pods, FAULT_WAIT_TIMEOUT).map(drop)
}

#[test]
fn underlay_addresses_change_while_running() -> Result {
    // Nodes 1 and 2 detect their addresses. Node 3 has `NODE_IP` set.
    let mut cluster = Cluster::builder()
        .range("10.32.0.0/16,fd00:10:32::/64")
        .node_env(1, "NODE_IP", "")
        .node_env(2, "NODE_IP", "")
        .start()?;
    let mut pods = cluster.add_pods(1)?;
    wait_both_families(&pods)?;
    let [one, two, three] = [1, 2, 3].map(|n| cluster.node(n).plan.address);

    let start = Instant::now();
    let new = ["172.31.117.61", "172.31.117.62"];
    change_address(&cluster, 1, one, new[0])?;
    change_address(&cluster, 2, two, new[1])?;
    wait_until("node 3 to know the new addresses", FAULT_WAIT_TIMEOUT, || {
        let members = cluster.node(3).status()?.mesh.members;
        for (name, new) in [("n1", new[0]), ("n2", new[1])] {
            let new: IpAddr = new.parse()?;
            let known = members.iter().any(|m| m.name == name && m.underlay == [new]);
            ensure!(known, "{name} has to move to {new}: {members:?}");
        }
        Ok(true)
    })?;
    wait_both_families(&pods)?;
    let recovery_time = start.elapsed();
    cluster.wait_ready()?;
    wait_all_alive(&cluster)?;
    pods.extend(cluster.add_pods(1)?);
    wait_both_families(&pods)?;
    cluster.assert_unique(&pods)?;
    record_fault(
        "underlay addresses of two of three nodes change at once (dual stack)",
        "pods keep their addresses and reach each other in both families, new pods start",
        &format!("automatically, after {}", human_duration(recovery_time)),
    );

    // A node with `NODE_IP` does not switch addresses. It reports that its address is missing.
    change_address(&cluster, 3, three, "172.31.117.63")?;
    let time_to_report =
        wait_condition(cluster.node(3), &Reason::NoUnderlay, &[&three.to_string()])?;
    change_address(&cluster, 3, "172.31.117.63".parse()?, &three.to_string())?;
    let start = Instant::now();
    wait_conditions_cleared(cluster.node(3), &[Reason::NoUnderlay])?;
    wait_both_families(&pods)?;
    record_fault(
        "the address in NODE_IP is removed from the node",
        &format!("`NoUnderlay` reports it after {}", human_duration(time_to_report)),
        &format!("{} after the address is restored", human_duration(start.elapsed())),
    );
    wait_reachable(&cluster, &pods)?;
    let log = cluster.node(1).log();
    ensure!(!log.contains("panicked"), "{log}");
    Ok(())
}

/// At boot, the agent may start before DHCP assigns an address, but after Docker has created its
/// bridge.
#[test]
fn underlay_addresses_appear_after_the_agents_start() -> Result {
    // Node 1 detects its address. Node 2 has `NODE_IP` set.
    let mut cluster = Cluster::builder().nodes(2).node_env(1, "NODE_IP", "").stopped().start()?;
    for number in [1, 2] {
        cluster.node(number).exec(&["ip", "addr", "flush", "dev", "eth0"])?;
    }
    cluster.node(1).netns().ip(
        "link add docker0 type bridge\nlink set docker0 up\naddr add 172.17.0.1/16 dev docker0\n",
    )?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
        cluster.node(number).wait_log(&["agent is up"], FAULT_WAIT_TIMEOUT)?;
    }
    let (gateway, bits) = (cluster.plan.gateway, cluster.plan.base.prefix_len());
    for node in cluster.nodes() {
        let address = node.plan.address;
        node.netns().ip(&format!(
            "addr add {address}/{bits} dev eth0\nroute add default via {gateway}\n"
        ))?;
    }
    let ready = cluster.wait_ready()?;
    let pods = cluster.add_pods(1)?;
    wait_reachable(&cluster, &pods)?;
    record_fault(
        "agents start before their nodes have an address",
        "they use the right address when it appears, not that of a Docker bridge",
        &format!("automatically, ready after {}", human_duration(ready)),
    );
    Ok(())
}

/// Single stack, because the audit reads only one address per pod.
#[test]
fn an_address_change_preserves_every_lease() -> Result {
    let mut cluster = Cluster::builder().nodes(2).node_env(1, "NODE_IP", "").start()?;
    let mut pods = cluster.add_pods(2)?;
    wait_reachable(&cluster, &pods)?;
    let old = cluster.node(1).plan.address;
    change_address(&cluster, 1, old, "172.31.117.71")?;
    let (start, new) = (Instant::now(), "172.31.117.71".parse::<IpAddr>()?);
    wait_until("node 2 to know the new address", FAULT_WAIT_TIMEOUT, || {
        let members = cluster.node(2).status()?.mesh.members;
        Ok(members.iter().any(|m| m.underlay == [new]))
    })?;
    wait_reachable(&cluster, &pods)?;
    let recovery_time = start.elapsed();
    cluster.wait_ready()?;
    pods.extend(cluster.add_pods(1)?);
    audit_all(&cluster, &pods)?;
    record_fault(
        "the underlay address of a node changes",
        "every lease, route, neighbor and rule unchanged, no duplicate address",
        &format!("automatically, after {}", human_duration(recovery_time)),
    );
    Ok(())
}
