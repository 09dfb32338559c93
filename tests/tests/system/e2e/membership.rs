//! Nodes that leave, rejoin and join.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_tests::Result;
use weft_tests::kubernetes::KubeCluster;
use weft_tests::kubernetes::weft::{self, NodeAgent};

use crate::e2e::{QUARANTINE_PERIOD, disruptions, reachability, workloads};

const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(240);

/// A node dies and its Node object is deleted, which quarantines its blocks. After the quarantine,
/// the node boots from its old disk and registers as a new Node. No address may be quarantined
/// then.
pub(crate) fn delete_dead_node(cluster: &mut KubeCluster) -> Result<String> {
    let id = NodeAgent(cluster.node(3)).status()?.node.id;
    cluster.node_mut(3).power_off()?;
    cluster.kubectl().delete(&["node", "n3"])?;
    let start = Instant::now();
    cluster.kubectl().wait("the blocks of n3 to be quarantined", MEMBERSHIP_TIMEOUT, || {
        for node in &cluster.nodes()[..2] {
            let ipam = NodeAgent(node).status()?.ipam;
            ensure!(
                !ipam.owners.iter().any(|o| o.id == id && o.addresses > 0),
                "n3 still owns addresses"
            );
            ensure!(ipam.quarantined > 0, "{} reports no quarantined addresses", node.name());
        }
        Ok(true)
    })?;
    let evicted = start.elapsed();
    // The quarantine ends even if no node requests an address.
    cluster.kubectl().wait(
        "the end of the quarantine",
        QUARANTINE_PERIOD + MEMBERSHIP_TIMEOUT,
        || {
            let quarantined =
                cluster.nodes()[..2].iter().map(|n| Ok(NodeAgent(n).status()?.ipam.quarantined));
            Ok(quarantined.collect::<Result<Vec<_>>>()?.iter().all(|quarantined| *quarantined == 0))
        },
    )?;
    let start = Instant::now();
    cluster.node_mut(3).boot()?;
    cluster.wait_registered()?;
    cluster.wait_ready(MEMBERSHIP_TIMEOUT)?;
    let rejoin_time = start.elapsed();
    let pods = verify_network(cluster)?;
    let quarantined = NodeAgent(cluster.node(1)).status()?.ipam.quarantined;
    ensure!(quarantined == 0, "{quarantined} addresses are still quarantined");
    Ok(format!(
        "evicted {:.0} s after the deletion, Ready {:.0} s after its boot, nothing quarantined; \
         {pods}",
        evicted.as_secs_f64(),
        rejoin_time.as_secs_f64()
    ))
}

/// Deletes the Node object of a running node. Its kubelet registers it again after a restart.
pub(crate) fn delete_running_node(cluster: &mut KubeCluster) -> Result<String> {
    cluster.kubectl().delete(&["node", "n2"])?;
    let selector = "app in (web,peer)";
    cluster.kubectl().wait("the pods of n2 to be deleted", MEMBERSHIP_TIMEOUT, || {
        let field = "--field-selector=spec.nodeName=n2";
        let pods = cluster.kubectl().items(&["pods", "-n", "default", "-l", selector, field])?;
        ensure!(pods.is_empty(), "{} are left", pods.len());
        Ok(true)
    })?;
    let start = Instant::now();
    cluster.node(2).exec(&["pkill", "-x", "kubelet"])?;
    cluster.wait_registered()?;
    cluster.wait_ready(MEMBERSHIP_TIMEOUT)?;
    let rejoin_time = start.elapsed();
    let pods = verify_network(cluster)?;
    Ok(format!("Ready {:.0} s after the kubelet's start; {pods}", rejoin_time.as_secs_f64()))
}

/// Adds a node to the cluster.
pub(crate) fn add_node(cluster: &mut KubeCluster) -> Result<String> {
    cluster.add_node()?;
    let start = Instant::now();
    cluster.wait_registered()?;
    cluster.wait_ready(MEMBERSHIP_TIMEOUT)?;
    let ready = start.elapsed();
    let pods = verify_network(cluster)?;
    Ok(format!("Ready after {:.0} s; {pods}", ready.as_secs_f64()))
}

/// Verifies that all nodes form one network and that no block or address has two owners.
pub(super) fn verify_network(cluster: &KubeCluster) -> Result<String> {
    weft::wait_ready(cluster, MEMBERSHIP_TIMEOUT)?;
    workloads::wait(cluster)?;
    weft::wait_counts_match(cluster, MEMBERSHIP_TIMEOUT)?;
    disruptions::wait_pods_match_leases(cluster)?;
    let mut blocks = BTreeSet::new();
    let mut addresses = BTreeSet::new();
    for node in cluster.nodes() {
        let agent = NodeAgent(node);
        let status = agent.status()?;
        for block in status.ipam.blocks {
            ensure!(blocks.insert(block), "block {block} has two owners");
        }
        for address in status.node.overlay {
            ensure!(addresses.insert(address), "{address} is assigned twice");
        }
        for address in agent.leases()?.into_iter().flat_map(|lease| lease.addresses) {
            ensure!(addresses.insert(address), "{address} is assigned twice");
        }
    }
    let reached = reachability::verify_all(cluster)?;
    Ok(format!(
        "{} addresses in {} blocks, no duplicates; reached: {reached}",
        addresses.len(),
        blocks.len()
    ))
}
