//! Every pod reaches every other pod, with small packets, MTU-sized packets and a gigabyte of TCP.
//! Connections to a deleted pod fail at once.

use std::net::SocketAddr;

use anyhow::ensure;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, stream};

#[test]
fn pods_reach_each_other_with_every_size() -> Result {
    let cluster = Cluster::builder().start()?;
    let pods = cluster.add_pods(2)?;
    cluster.assert_unique(&pods)?;
    let took = cluster.assert_reachable(&pods)?;
    println!("30 pairs reachable {took:?} after the last ADD");

    let (a, b) = (&pods[0], &pods[5]);
    let mtu = a.mtu()?;
    ensure!(mtu == 1450, "expected the underlay's 1500 minus 50 for VXLAN, got {mtu}");
    ensure!(matches!(a.ping_df(b.address(), mtu)?, Ok(true)), "{mtu} bytes with DF must pass");
    ensure!(a.ping_df(b.address(), mtu + 1)?.is_err(), "one more byte must be rejected locally");

    let bytes = match std::env::var("WEFT_BULK_BYTES") {
        Ok(text) => text.parse()?,
        Err(_) => 1 << 30,
    };
    let rate = stream::bulk(a, b, bytes)?;
    println!("{bytes} bytes of TCP between nodes, SHA-256 equal: {:.2} Gbit/s", rate / 1e9);
    let rate = stream::bulk(&pods[0], &pods[1], bytes / 4)?;
    println!("{} bytes within a node: {:.2} Gbit/s", bytes / 4, rate / 1e9);
    Ok(())
}

#[test]
fn clients_of_a_deleted_pod_get_unreachable_errors() -> Result {
    assert_deleted_pod_unreachable(&Cluster::builder().nodes(2).start()?)
}

/// Verifies that clients get an unreachable error for a deleted pod. A client that resolved a name
/// earlier may still have that pod's address.
pub(crate) fn assert_deleted_pod_unreachable(cluster: &Cluster) -> Result {
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    cluster.assert_reachable(&pods)?;
    pods[0].detach()?;
    let deleted = SocketAddr::new(pods[0].address(), 80);
    for (who, client) in [
        ("a pod of the same node", pods[1].netns()),
        ("a pod of another node", pods[2].netns()),
        ("the node itself", cluster.node(1).netns()),
        ("another node", cluster.node(2).netns()),
    ] {
        println!("{who} gets the error after {:?}", stream::expect_unreachable(&client, deleted)?);
    }
    Ok(())
}

#[test]
fn pods_reach_the_outside_and_their_node() -> Result {
    assert_reaches_outside_and_nodes(&Cluster::builder().nodes(2).start()?)
}

/// Verifies that a pod on the first node reaches the outside and the nodes.
pub(crate) fn assert_reaches_outside_and_nodes(cluster: &Cluster) -> Result {
    let pod = cluster.node(1).add_pod()?;
    // The underlay bridge represents the outside world. It can reply only to masqueraded packets.
    pod.wait_ping(cluster.plan.gateway, WAIT_TIMEOUT)?;
    pod.wait_ping(cluster.node(1).plan.address, WAIT_TIMEOUT)?;
    pod.wait_ping(cluster.node(2).plan.address, WAIT_TIMEOUT)?;
    for node in cluster.nodes() {
        for address in node.status()?.node.overlay {
            pod.wait_ping(address, WAIT_TIMEOUT)?;
        }
    }
    Ok(())
}
