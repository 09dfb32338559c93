//! Rolling upgrades of all nodes under traffic. No packet may be lost.

use std::path::Path;

use anyhow::ensure;
use weft_tests::{Cluster, Result};

use crate::upgrade::common::{Traffic, UpgradeLab, Versions};

/// Replaces the agents in the order that `order` returns for the leader's node number. After every
/// step, adds and removes pods on every node.
fn rolling_upgrade(from: &Path, to: &Path, order: impl Fn(usize) -> [usize; 3]) -> Result {
    // Use small blocks, so that the nodes need new ones during the upgrade.
    let cluster = Cluster::builder().range("10.32.0.0/23").binaries(from).start()?;
    let mut lab = UpgradeLab::new(cluster)?;
    lab.verify("before")?;
    let traffic = Traffic::start(&lab.pods.concat())?;
    let leader = lab.leader()?;
    let owned: u64 = total_owned_addresses(&lab)?;
    for number in order(leader) {
        let elapsed = lab.replace_agent(number, to)?;
        println!("n{number} replaced (leader was n{leader}), ready after {elapsed:?}");
        for number in 1..=3 {
            for _ in 0..3 {
                lab.add_pod(number)?;
            }
            lab.remove_pod(number)?;
        }
        lab.verify(&format!("after n{number}"))?;
    }
    let now = total_owned_addresses(&lab)?;
    ensure!(
        now > owned,
        "blocks must be granted during the upgrade: {owned} addresses, then {now}"
    );
    println!("{}", traffic.stop()?);
    lab.cluster.assert_reachable(&lab.pods.concat()).map(drop)
}

fn total_owned_addresses(lab: &UpgradeLab) -> Result<u64> {
    let mut sum = 0;
    for node in lab.cluster.nodes() {
        sum += node.status()?.ipam.owned;
    }
    Ok(sum)
}

fn leader_first(leader: usize) -> [usize; 3] {
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

fn leader_last(leader: usize) -> [usize; 3] {
    [leader % 3 + 1, (leader + 1) % 3 + 1, leader]
}

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn upgrade_leader_first() -> Result {
    let Versions { old, new } = Versions::find()?;
    rolling_upgrade(&old, &new, leader_first)
}

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn upgrade_leader_last() -> Result {
    let Versions { old, new } = Versions::find()?;
    rolling_upgrade(&old, &new, leader_last)
}

/// A rollout to the same version, as a change of the manifest causes.
#[test]
fn restart_of_all_nodes() -> Result {
    let new = weft_tests::binaries::directory()?;
    rolling_upgrade(&new, &new, leader_first)
}
