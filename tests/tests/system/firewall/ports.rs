//! What a stranger reaches.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::ensure;
use serde_json::json;
use weft_proto::Family;
use weft_tests::conditions::wait_healthy;
use weft_tests::services::echo::ECHO_PORT;
use weft_tests::services::held::HeldConnections;
use weft_tests::services::{endpoint, service, slice};
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::lab::*;
use crate::load_balancer::lab::{self as balancer, VIP, both_families, mac_of};

/// talos#9009 (adjacent ports and CIDRs), cilium#22624 (fragments), calico#5572 (the node's own address)
#[test]
fn a_scan_finds_only_the_listed_and_the_built_in_ports() -> Result {
    let lab = Lab::start(1)?;
    let node = lab.node(1).netns();
    ensure!(!has_table(&node)? && lab.node(1).status()?.firewall.is_none());
    lab.enforce(json!({"adminPorts": [2222], "allow": [
        {"ports": [80, "100-102"]},
        {"ports": [8000, 8001, 65535], "from": ["172.31.117.0/25", "172.31.117.128/25", "fd00:99::/64"]},
        {"ports": [443, "500-501"], "from": ["0.0.0.0/0", "::/0"]},
        {"ports": [9100, "9200-9300"], "from": ["172.31.117.51", "172.31.117.0/27", "fd00:99::51"]},
        {"protocol": "UDP", "ports": [53, "6782-6786"], "from": STRANGER},
    ]}))?;
    let log_size = lab.node(1).log().len();
    for to in lab.addresses(1) {
        let tcp = scan_tcp(&lab.stranger, to)?;
        let listed = BTreeSet::from([80, 100, 101, 102, 443, 500, 501, 8000, 8001, 65535]);
        ensure!(tcp == &listed | &[22, 2222, 6443, 9345, 50000].into(), "{to}: {tcp:?}");
        let udp = scan_udp(&lab.stranger, &node, to, 1..=u16::MAX, 1)?;
        ensure!(udp == [53, 68, 546, 6782, 6783, 6785, 6786].into(), "{to}: {udp:?}");
        ensure!(scan_udp(&lab.stranger, &node, to, [53, 54], 4000)? == [53].into());
        lab.stranger.exec(&["ping", "-c1", "-s4000", &to.to_string()])?;
        wait_open(&node, (to, 9100).into())?;
    }
    wait_until("the counter", WAIT_TIMEOUT, || {
        Ok(status(lab.node(1))?.denied_packets > 4 * 65_000)
    })?;
    ensure!(lab.node(1).log().len() < log_size + 20_000, "{}", lab.node(1).log_tail());
    println!("{}", node.exec(&["nft", "--terse", "list table", TABLE])?);
    wait_healthy(lab.cluster.nodes())
}

/// k3s#5142 (NodePorts), talos#12955 (eBPF), talos#8945 (a forged pod address)
fn verify_pods_are_closed(fast_path: &str) -> Result {
    let builder = Cluster::builder().nodes(2).kubernetes().separate_api_address();
    let lab = Lab::start_from(
        builder
            .env("FAST_PATH", fast_path)
            .env("SERVICE_PROXY", "on")
            .env("NODE_PORT_ADDRESSES", "all"),
    )?;
    let (_server, pod, addresses) = start_with_host_port(lab.node(1), 8080)?;
    let peer = lab.node(2).add_pod()?;
    peer.wait_ping(addresses[0], WAIT_TIMEOUT)?;
    let stream = SteadyStream::start_in(&peer.netns(), &pod, (addresses[0], 0).into())?;
    let cluster_ips = ["10.96.0.10", "fd00:96::10"];
    lab.cluster.api()?.put(&service(
        "web",
        &json!({
            "type": "NodePort", "clusterIP": cluster_ips[0], "clusterIPs": cluster_ips,
            "externalIPs": lab.addresses(1), "ports": [{"port": 81, "nodePort": 30080}],
        }),
    ))?;
    let (mut published, mut routed) = (Vec::new(), Vec::new());
    for (index, node) in lab.addresses(1).into_iter().enumerate() {
        let (family, ports) = (Family::of(node).to_string(), json!([{"port": ECHO_PORT}]));
        lab.cluster.api()?.put(&slice(
            "web",
            &family,
            &ports,
            &[endpoint(addresses[index], "n1")],
        ))?;
        published.extend([81, 8080, 30080].map(|port| SocketAddr::new(node, port)));
        for to in [(addresses[index], ECHO_PORT), (cluster_ips[index].parse()?, 81)] {
            lab.stranger.ip(&format!("route add {} via {node}\n", to.0))?;
            routed.push(SocketAddr::from(to));
        }
    }
    let forger = new_netns(lab.node(1))?;
    lab.stranger.ip(&format!(
        "link add vx netns {} type vxlan id 6784 dstport 6784 noudpcsum remote {}\n",
        forger.name(),
        lab.addresses(1)[0]
    ))?;
    forger.ip(&format!(
        "link set vx up\naddr add {}/12 dev vx\nneigh add {} lladdr {} dev vx\n",
        peer.address(),
        addresses[0],
        mac_of(&lab.node(1).netns(), "weft-vx")?
    ))?;
    let send_vxlan = || scan_udp(&forger, &pod, addresses[0], [9; 200], 1);
    wait_until("VXLAN without a firewall", WAIT_TIMEOUT, || Ok(!send_vxlan()?.is_empty()))?;
    for to in published.iter().chain(&routed) {
        wait_reply(&lab.stranger, *to)?;
    }

    let mut held = HeldConnections::open(&lab.stranger, &published, 12)?;
    held.survive(|| lab.enforce_despite_conflicts(json!({})))?;
    published.iter().try_for_each(|to| ensure_filtered(&lab.stranger, *to))?;
    // A rule opens the node's port, and not the same port of pods and ClusterIPs.
    lab.put(json!({"allow": [{"ports": [81, 8080, 30080, ECHO_PORT]}]}))?;
    published.iter().try_for_each(|to| wait_open(&lab.stranger, *to))?;
    routed.iter().try_for_each(|to| ensure_filtered(&lab.stranger, *to))?;
    ensure!(send_vxlan()?.is_empty(), "a stranger's VXLAN packet has reached the pod");
    lab.stranger.ip(&format!(
        "addr add {0} dev eth0\nroute add {1} dev eth0 src {0}\n",
        peer.address(),
        lab.addresses(2)[0]
    ))?;
    ensure!(
        scan_udp(&lab.stranger, &lab.node(2).netns(), lab.addresses(2)[0], [9, 68], 1)?
            == [68].into()
    );

    lab.enforce_despite_conflicts(json!({"allow": [{"ports": [ECHO_PORT], "to": addresses}]}))?;
    addresses.iter().try_for_each(|pod| wait_open(&lab.stranger, (*pod, ECHO_PORT).into()))?;
    stream.stop().map(drop)
}

#[test]
fn pods_are_closed_with_the_default_fast_path() -> Result {
    verify_pods_are_closed("auto")
}

#[test]
fn pods_are_closed_with_the_fast_path_from_the_first_packet() -> Result {
    verify_pods_are_closed("first-packet")
}

#[test]
fn pods_are_closed_without_the_fast_path() -> Result {
    verify_pods_are_closed("off")
}

#[test]
fn a_load_balancer_ip_is_open_only_on_its_ports_and_fails_over() -> Result {
    let mut lab = balancer::Lab::start_from(Cluster::builder().firewall(), &[])?;
    lab.create_service_for("bc")?;
    lab.wait_direct_to(VIP, &[2, 3])?;
    lab.move_to(VIP, 1)?;
    for to in both_families(VIP)? {
        ensure_filtered(&lab.outside(), (to.ip(), 22).into())?;
        balancer::wait_ping(&lab.outside(), &to.ip().to_string())?;
    }
    ensure_filtered(&lab.outside(), (lab.node(1).plan.address, 80).into())?;
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 100)?;
    held.survive(|| lab.power_off(1).and_then(|()| lab.wait_servers(VIP, &[2, 3]))).map(drop)
}

#[test]
fn a_load_balancer_on_the_addresses_of_the_nodes_needs_a_rule() -> Result {
    let settings = [("LOAD_BALANCER_RANGE", "nodes")];
    let lab = balancer::Lab::start_from(Cluster::builder().firewall(), &settings)?;
    lab.put_endpoints("a")?;
    let ports = json!([{"name": "TCP0", "port": 80}]);
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.10", "ports": ports});
    lab.api()?.put(&service("web", &spec))?;
    let to = (lab.node(1).plan.address, 80).into();
    wait_reply(&lab.node(1).netns(), to)?;
    ensure_filtered(&lab.outside(), to)?;
    let spec = json!({"mode": "Enforce", "allow": [{"ports": [80]}]});
    lab.api()?.put(&balancer::resource("NodeFirewall", "web", &spec))?;
    wait_reply(&lab.outside(), to)
}
