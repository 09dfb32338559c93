//! Every combination of address families for pods and nodes, except IPv4-only and IPv6-only
//! clusters.

use anyhow::ensure;
use weft_tests::pod::wait_all_reach;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT};

use crate::reachability::assert_deleted_pod_unreachable;

/// Underlay networks.
const UNDERLAY4: &str = "172.31.117.0/24";
const UNDERLAY6: &str = "fd00:99::/64";
/// Pod CIDRs.
const IPV4: &str = "10.32.0.0/12";
const IPV6: &str = "fd00:77::/48";
const BOTH: &str = "10.32.0.0/12,fd00:77::/48";

#[test]
fn over_an_ipv4_underlay() -> Result {
    verify_connectivity(UNDERLAY4, BOTH, 1450)
}

#[test]
fn over_an_ipv6_underlay() -> Result {
    verify_connectivity(UNDERLAY6, BOTH, 1430)
}

#[test]
fn ipv4_pods_on_ipv6_nodes() -> Result {
    verify_connectivity(UNDERLAY6, IPV4, 1430)
}

#[test]
fn ipv6_pods_on_ipv4_nodes() -> Result {
    verify_connectivity(UNDERLAY4, IPV6, 1450)
}

#[test]
fn direct_routing_covers_both_families() -> Result {
    let builder = Cluster::builder().range(BOTH).env("DIRECT_ROUTING", "1").env("NODE_IP", "");
    let mut cluster = builder.stopped().start()?;
    // The third node has no IPv6 address, so its IPv6 pods need the tunnel.
    for number in [1, 2] {
        let commands = format!(
            "addr add fd00:99::{number}/64 dev eth0 nodad\nroute add ::/0 via fd00:99::ff\n"
        );
        cluster.node(number).netns().ip(&commands)?;
    }
    (1..=3).try_for_each(|number| cluster.node_mut(number).start())?;
    cluster.wait_ready()?;
    let pods = cluster.add_pods(1)?;
    wait_all_reach(&pods, WAIT_TIMEOUT)?;
    for (pod, devices) in [(&pods[1], ["eth0", "eth0"]), (&pods[2], ["eth0", "weft-vx"])] {
        for address in pod.result.addresses().iter().map(ipnet::IpNet::addr) {
            let route = cluster.node(1).exec(&["ip", "route", "get", &address.to_string()])?;
            let device = devices[usize::from(address.is_ipv6())];
            ensure!(route.contains(&format!("dev {device} ")), "{route}");
        }
    }
    Ok(())
}

fn verify_connectivity(underlay: &str, ranges: &str, mtu: usize) -> Result {
    let cluster = Cluster::builder().underlay(underlay).range(ranges).start()?;
    let families = ranges.split(',').count();
    let pods = cluster.add_pods(2)?;
    for from in &pods {
        let own = from.result.addresses();
        ensure!(own.len() == families, "one address per family: {own:?}");
        ensure!(from.mtu()? == mtu, "{} instead of {mtu}", from.mtu()?);
    }
    wait_all_reach(&pods, WAIT_TIMEOUT)?;
    for node in cluster.nodes() {
        let overlay = node.status()?.node.overlay;
        ensure!(overlay.len() == families, "one address per family: {overlay:?}");
        for address in overlay {
            pods[0].wait_ping(address, WAIT_TIMEOUT)?;
        }
    }
    assert_deleted_pod_unreachable(&cluster)
}
