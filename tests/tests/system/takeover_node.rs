//! A takeover inspects the node: flannel's uplink, stale subnets, the runtime's cache and the IPAM
//! state.

use std::fs::{self, File};
use std::net::IpAddr;
use std::time::SystemTime;

use anyhow::{Context, ensure};
use weft_lab::cni_cache::CACHE_DIR_NAME;
use weft_proto::api::NodeTakeover;
use weft_tests::previous_cni::{self, PreviousCni};
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use crate::takeover::unmigrated_pods;
use crate::takeover_obstacles::{
    follow_hint, host_local, obstacles, set_env, take_over, unmigrated_node,
};

/// Adds the interface `private`, and binds `flannel.1` to it.
fn move_flannel_to_private_link(node: &Node) -> Result {
    node.netns().ip("link add private type veth peer name switch\nlink set switch up\n\
         link set private up\naddr add 192.168.77.1/24 dev private\nlink del flannel.1\n\
         link add flannel.1 type vxlan id 1 dev private local 192.168.77.1 dstport 8472 nolearning\n\
         addr add 10.244.1.0/32 dev flannel.1\nlink set flannel.1 up\n")
}

#[test]
fn traffic_stays_on_flannels_uplink() -> Result {
    for network in [PreviousCni::Flannel, PreviousCni::Canal] {
        let (mut cluster, old) = unmigrated_node(network)?;
        move_flannel_to_private_link(cluster.node(1))?;
        let output = obstacles(cluster.node(1))?;
        ensure!(output.contains("set UPLINK=private (or UPLINK=192.168.77.0/24"), "{output}");
        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_exit(WAIT_TIMEOUT)?;
        assert_eq!(unmigrated_pods(&cluster, &old, 1)?, 2);
        set_env(&mut cluster, "UPLINK", "private");
        assert_eq!(obstacles(cluster.node(1))?, "");
        take_over(&mut cluster)?;
        assert_eq!(cluster.node(1).status()?.node.underlay, ["192.168.77.1".parse::<IpAddr>()?]);
    }
    Ok(())
}

#[test]
fn host_gw_routes_take_precedence_over_a_leftover_tunnel() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let node = cluster.node(1);
    move_flannel_to_private_link(node)?;
    node.netns().ip("route add 10.244.2.0/24 dev eth0\n")?;
    assert_eq!(obstacles(node)?, "");
    node.netns().ip("link del flannel.1\nroute replace 10.244.2.0/24 via 192.168.77.2\n")?;
    let output = obstacles(node)?;
    ensure!(output.contains("set UPLINK=private"), "{output}");
    Ok(())
}

/// With `TAKEOVER=on`, the first start must not decide by the default route alone.
#[test]
fn the_nodes_internal_ip_is_read_before_the_uplink_is_compared() -> Result {
    let network = PreviousCni::Flannel;
    let builder = Cluster::builder().kubernetes().nodes(1).range(network.range());
    let mut cluster = builder.env("NODE_IP", "").stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, network, 1)?;
    move_flannel_to_private_link(cluster.node(1))?;
    cluster.node(1).netns().ip("route replace default via 192.168.77.2\n")?;
    set_env(&mut cluster, "TAKEOVER", "on");
    cluster.node_mut(1).start()?;
    wait_until("the InternalIP to be found on another interface", WAIT_TIMEOUT, || {
        let conditions = cluster.node(1).status()?.conditions;
        Ok(conditions.iter().any(|it| it.hint.contains("but weft would use eth0")))
    })?;
    assert_eq!(unmigrated_pods(&cluster, &old, 1)?, 1);
    Ok(())
}

#[test]
fn a_stale_bridge_address_is_an_obstacle_that_its_hint_removes() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::FlannelDualStack)?;
    let node = cluster.node(1);
    for (setup, evidence) in [
        ("addr add 10.244.3.1/24 dev cni0\n", "flannel.1 has 10.244.1.0"),
        ("addr add fd00:244:0:3::1/64 dev cni0 nodad\n", "flannel-v6.1 has fd00:244:0:1::"),
        (
            "link del flannel.1\nroute add 10.244.3.0/24 dev eth0\naddr add 10.244.3.1/24 dev cni0\n",
            "routed to another node through eth0",
        ),
    ] {
        node.netns().ip(setup)?;
        let output = obstacles(node)?;
        ensure!(output.contains("stale address") && output.contains(evidence), "{output}");
        follow_hint(node, &output)?;
        assert_eq!(obstacles(node)?, "");
    }
    Ok(())
}

/// On a cloned machine, bridge and tunnel are consistent, so only a comparison between nodes
/// reveals the duplicate.
#[test]
fn two_nodes_with_one_subnet_are_not_taken_over() -> Result {
    let network = PreviousCni::Flannel;
    let builder = Cluster::builder().nodes(2).range(network.range()).env("TAKEOVER", "wait");
    let mut cluster = builder.stopped().start()?;
    previous_cni::set_up(&mut cluster, network, 0)?;
    cluster.node(2).netns().ip("addr flush dev cni0\naddr flush dev flannel.1\n\
         addr add 10.244.1.1/24 dev cni0\naddr add 10.244.1.0/32 dev flannel.1\n")?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    let node = cluster.node(1);
    wait_until("both nodes to report an obstacle", WAIT_TIMEOUT, || {
        let nodes: Vec<NodeTakeover> = node.request("GET", "/v1/takeover", b"")?.json()?;
        Ok(nodes.iter().filter(|node| !node.obstacles.is_empty()).count() == 2)
    })?;
    let mut command = node.spec().command();
    command.args(["takeover", "--all"]);
    let output = node.netns().run(|| command.output())??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success(), "{stderr}");
    ensure!(stderr.contains("also has the pod subnet 10.244.1.0/24"), "{stderr}");
    Ok(())
}

#[test]
fn the_hint_for_a_leftover_veth_identifies_and_removes_it() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let node = cluster.node(1);
    let netns = node.sandbox()?.netns;
    node.netns()
        .ip(&format!("link add vethleft master cni0 type veth peer name eth0 netns {netns}\n"))?;
    let output = obstacles(node)?;
    let run_quoted = |start: &str| {
        let command = output.split('`').find(|quoted| quoted.starts_with(start));
        node.exec(&command.with_context(|| output.clone())?.split(' ').collect::<Vec<_>>())
    };
    ensure!(run_quoted("ip link show")?.contains(&format!("link-netns {netns}")));
    run_quoted("ip link delete")?;
    assert_eq!(obstacles(node)?, "");
    Ok(())
}

#[test]
fn the_caches_of_cri_dockerd_and_multus_are_read() -> Result {
    let (cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let node = cluster.node(1);
    let root = node.spec().directory.join(CACHE_DIR_NAME);
    let mut results = root.join("results");
    for (parent, is_read) in [("cache", true), ("multus", true), ("elsewhere", false)] {
        let moved = root.join(parent).join("results");
        fs::create_dir(root.join(parent))?;
        fs::rename(&results, &moved)?;
        results = moved;
        let output = obstacles(node)?;
        ensure!(
            if is_read { output.is_empty() } else { output.contains("set CNI_CACHE_DIR") },
            "{output}"
        );
    }
    Ok(())
}

/// After a reboot, Canal gives a pod's new sandbox the same interface name as the old one.
#[test]
fn a_cache_entry_of_an_earlier_sandbox_is_ignored() -> Result {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Canal)?;
    let results = cluster.node(1).spec().directory.join(CACHE_DIR_NAME).join("results");
    let pod = &old.pods[0];
    let entry = results.join(format!("k8s-pod-network-{}-eth0", pod.plan.container_id));
    let stale = fs::read_to_string(entry)?
        .replace(&pod.plan.container_id, "0")
        .replace(&pod.address.to_string(), "10.244.1.99");
    fs::write(results.join("stale"), stale)?;
    File::open(results.join("stale"))?.set_modified(SystemTime::UNIX_EPOCH)?;
    take_over(&mut cluster)?;
    cluster.node(1).add_pod()?.wait_ping(pod.address, WAIT_TIMEOUT)?;
    cluster.node(1).shim().pod("CHECK", &pod.plan)?.ok("CHECK of the current sandbox")?;
    Ok(())
}

#[test]
fn late_pods_of_flannel_do_not_get_the_addresses_of_wefts_pods() -> Result {
    let (mut cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    // This ADD has allocated its address and is still running during the takeover.
    let pending = host_local(cluster.node(1), "ADD", "pending", None)?;
    let mut addresses = vec![pending.context("no address")?];
    take_over(&mut cluster)?;
    let node = cluster.node(1);
    for number in 0..3 {
        addresses.push(node.add_pod()?.address());
        let late = host_local(node, "ADD", &format!("late{number}"), None)?;
        addresses.push(late.context("no address")?);
    }
    addresses.sort_unstable();
    ensure!(addresses.windows(2).all(|pair| pair[0] != pair[1]), "{addresses:?}");
    Ok(())
}
