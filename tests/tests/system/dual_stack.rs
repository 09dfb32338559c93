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
