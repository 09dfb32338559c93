//! Autoscalers remove machines first and their Nodes later. The removed machines may include a
//! majority of the voters.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::api::Reason;
use weft_tests::conditions::{find_condition, wait_condition};
use weft_tests::fault_log::{human_duration, record_fault};
use weft_tests::{Cluster, Node, Result, wait_until};

use crate::faults::common::{SMALL_POD_RANGE, add_pods_until_new_block};

/// Longer than a complete recovery takes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// A recovery advances the ledger position by at least this much.
const RECOVERY_POSITION_JUMP: u64 = 1 << 20;

fn voters(node: &Node) -> Result<BTreeSet<String>> {
    let consensus = node.status()?.consensus;
    ensure!(consensus.quorum, "no quorum: {:?}", consensus.waiting);
    Ok(consensus.voters.into_iter().filter_map(|voter| voter.name).collect())
}

/// Waits until exactly `count` of these nodes are voters and the ConfigMap lists them. Returns
/// their numbers.
fn wait_voters(cluster: &Cluster, among: &[usize], count: usize) -> Result<Vec<usize>> {
    let mut all = Vec::new();
    wait_until(&format!("{count} voters in the ConfigMap"), RECOVERY_TIMEOUT, || {
        let names = voters(cluster.node(among[0]))?;
        all = among.iter().copied().filter(|n| names.contains(&format!("n{n}"))).collect();
        let record =
            cluster.api()?.get("configmaps", "kube-system", "weft")?.context("no ConfigMap")?;
        let listed = record["data"]["voters"].as_str().unwrap_or_default().to_owned();
        let ids = all.iter().map(|n| Ok(cluster.node(*n).status()?.node.id));
        let ids = ids.collect::<Result<Vec<_>>>()?;
        Ok(all.len() == count
            && names.len() == count
            && listed.split(' ').count() == count
            && ids.iter().all(|id| listed.contains(id)))
    })
    .with_context(|| cluster.node(among[0]).log_tail())?;
    Ok(all)
}

/// Waits until the node has a quorum on a recovered ledger. Checking the quorum is not enough,
/// because the node does not notice its loss right away. `before` is the ledger position before the
/// loss.
fn wait_recovered(node: &Node, before: u64) -> Result {
    wait_until(
        &format!("{} to recover without the lost voters", node.plan.name),
        RECOVERY_TIMEOUT,
        || {
            let consensus = node.status()?.consensus;
            ensure!(
                consensus.quorum && consensus.applied >= before + RECOVERY_POSITION_JUMP,
                "{:?}",
                consensus.waiting
            );
            Ok(true)
        },
    )
    .with_context(|| node.log_tail())
    .map(drop)
}

/// Simulates a removed machine: neither its agent nor its kernel responds.
fn remove_machine(cluster: &mut Cluster, number: usize) -> Result {
    cluster.node(number).cut()?;
    cluster.node_mut(number).kill9()
}

#[test]
fn three_of_five_voters_are_removed_at_once_and_then_again() -> Result {
    let mut cluster = Cluster::builder().nodes(8).range(SMALL_POD_RANGE).kubernetes().start()?;
    let mut remaining: Vec<usize> = (1..=8).collect();
    let mut pods = cluster.add_pods_on(&remaining)?;
    let mut figures = Vec::new();
    // The machines disappear either long before their Nodes are deleted or just before.
    for silence in [Duration::from_secs(40), Duration::ZERO] {
        let removed: Vec<usize> =
            wait_voters(&cluster, &remaining, 5)?.into_iter().take(3).collect();
        remaining.retain(|n| !removed.contains(n));
        let before = cluster.node(remaining[0]).status()?.consensus.applied;
        for number in &removed {
            remove_machine(&mut cluster, *number)?;
        }
        if !silence.is_zero() {
            let condition = wait_condition(cluster.node(remaining[0]), &Reason::NoQuorum)?;
            ensure!(
                condition.hint.contains("kubectl delete node"),
                "the hint must name the fix: {condition:?}"
            );
            std::thread::sleep(silence);
            let applied = cluster.node(remaining[0]).status()?.consensus.applied;
            ensure!(
                applied < RECOVERY_POSITION_JUMP,
                "no node may recover while the machines could still return"
            );
        }
        for number in &removed {
            cluster.api()?.delete("nodes", "", &format!("n{number}"))?;
        }
        let start = Instant::now();
        for number in &remaining {
            wait_recovered(cluster.node(*number), before)?;
        }
        for number in &remaining {
            pods.extend(add_pods_until_new_block(cluster.node(*number))?);
        }
        figures.push(human_duration(start.elapsed()));
        println!(
            "new blocks on {} survivors {} after the Nodes were deleted",
            remaining.len(),
            human_duration(start.elapsed())
        );
    }
    let ids: BTreeSet<String> = remaining
        .iter()
        .map(|n| Ok(cluster.node(*n).status()?.node.cluster))
        .collect::<Result<_>>()?;
    ensure!(ids.len() == 1, "expected one cluster: {ids:?}");
    cluster.assert_unique(&pods)?;
    record_fault(
        "three of five voters' machines removed at once, their Nodes later; then again",
        "pods keep running; the survivors recover automatically",
        &format!("new blocks {} after the Nodes were deleted", figures.join(" and ")),
    );
    Ok(())
}

/// The survivors were never voters, so they have never seen the other Node objects.
#[test]
fn all_voters_are_removed_at_once() -> Result {
    let mut cluster = Cluster::builder().nodes(7).range(SMALL_POD_RANGE).kubernetes().start()?;
    let mut remaining: Vec<usize> = (1..=7).collect();
    let removed = wait_voters(&cluster, &remaining, 5)?;
    remaining.retain(|n| !removed.contains(n));
    let before = cluster.node(remaining[0]).status()?.consensus.applied;
    for number in &removed {
        remove_machine(&mut cluster, *number)?;
        cluster.api()?.delete("nodes", "", &format!("n{number}"))?;
    }
    // One of the two survivors does not become a voter. It has a quorum once the lost voters are
    // evicted.
    for number in &remaining {
        wait_recovered(cluster.node(*number), before)?;
    }
    wait_until("the lost voters to be evicted", RECOVERY_TIMEOUT, || {
        Ok(cluster.node(remaining[0]).status()?.ipam.owners.len() == remaining.len())
    })
    .with_context(|| cluster.node(remaining[0]).log_tail())
    .map(drop)
}

/// The evicted node still has its Node object, and cannot rejoin until there is a quorum.
#[test]
fn the_last_member_recovers_after_it_evicted_a_live_node() -> Result {
    let mut cluster = Cluster::builder().nodes(4).range(SMALL_POD_RANGE).kubernetes().start()?;
    let voters = wait_voters(&cluster, &[1, 2, 3, 4], 3)?;
    let evicted = (1..=4).find(|n| !voters.contains(n)).context("every node is a voter")?;
    let (survivor, removed) = (voters[0], &voters[1..]);
    // Keep the node from rejoining before the quorum is lost.
    cluster.node(evicted).freeze()?;
    let path = format!("/v1/peers/n{evicted}?force=true");
    let response = cluster.node(survivor).request("DELETE", &path, b"")?;
    ensure!(response.code == 200, "{response:?}");
    let before = cluster.node(survivor).status()?.consensus.applied;
    for number in removed {
        remove_machine(&mut cluster, *number)?;
    }
    for number in removed {
        cluster.api()?.delete("nodes", "", &format!("n{number}"))?;
    }
    cluster.node(evicted).thaw()?;
    wait_recovered(cluster.node(survivor), before)?;
    wait_until("the evicted node to rejoin", RECOVERY_TIMEOUT, || {
        let owners = cluster.node(survivor).status()?.ipam.owners;
        Ok(owners.iter().any(|owner| owner.name == cluster.node(evicted).plan.name))
    })
    .with_context(|| cluster.node(evicted).log_tail())
    .map(drop)
}

/// The Cluster Autoscaler removes a machine five seconds after it taints its Node.
#[test]
fn votes_move_off_machines_that_are_about_to_be_removed() -> Result {
    let mut cluster = Cluster::builder().nodes(8).range(SMALL_POD_RANGE).kubernetes().start()?;
    let all: Vec<usize> = (1..=8).collect();
    let marked: Vec<usize> = wait_voters(&cluster, &all, 5)?.into_iter().take(3).collect();
    let taint = json!([{"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"}]);
    for number in &marked {
        let name = format!("n{number}");
        cluster.api()?.edit("nodes", "", &name, |node| node["spec"]["taints"] = taint.clone())?;
    }
    let survivor = all.into_iter().find(|n| !marked.contains(n)).context("no remaining node")?;
    let moved = wait_until("the votes to move off the tainted nodes", RECOVERY_TIMEOUT, || {
        let now = voters(cluster.node(survivor))?;
        ensure!(!marked.iter().any(|n| now.contains(&format!("n{n}"))), "the voters are {now:?}");
        Ok(true)
    })
    .with_context(|| cluster.node(survivor).log_tail())?;
    println!("three votes moved {} after the taints were set", human_duration(moved));
    for number in &marked {
        remove_machine(&mut cluster, *number)?;
    }
    add_pods_until_new_block(cluster.node(survivor))?;
    ensure!(
        cluster.node(survivor).status()?.consensus.applied < RECOVERY_POSITION_JUMP,
        "no recovery should have been needed"
    );
    Ok(())
}

/// The Nodes of running machines are deleted while a partition separates those machines from the
/// others.
#[test]
fn a_minority_does_not_recover_while_the_majority_is_alive() -> Result {
    let mut cluster = Cluster::builder().nodes(5).range(SMALL_POD_RANGE).kubernetes().start()?;
    let all: Vec<usize> = (1..=5).collect();
    wait_voters(&cluster, &all, 5)?;
    let (minority, majority) = all.split_at(2);
    let address = |n: &usize| cluster.node(*n).plan.address.to_string();
    let others = majority.iter().map(address).collect::<Vec<_>>().join(", ");
    for number in minority {
        for rule in [
            "add table ip apart".to_owned(),
            "add chain ip apart in { type filter hook input priority -300 ; }".to_owned(),
            format!("add rule ip apart in ip saddr {{ {others} }} drop"),
        ] {
            cluster.node(*number).exec(&["nft", &rule])?;
        }
    }
    let minority_has_quorum = |cluster: &Cluster| -> Result<bool> {
        Ok(minority.iter().any(|n| cluster.node(*n).status().is_ok_and(|s| s.consensus.quorum)))
    };
    wait_until("the minority to lose its quorum", RECOVERY_TIMEOUT, || {
        Ok(!minority_has_quorum(&cluster)?)
    })?;
    for number in majority {
        cluster.api()?.delete("nodes", "", &format!("n{number}"))?;
    }
    let vetoed = || {
        majority.iter().any(|n| cluster.node(*n).log().contains("the cluster still has a quorum"))
    };
    wait_until("the majority to veto the recovery", RECOVERY_TIMEOUT, || Ok(vetoed()))
        .with_context(|| cluster.node(minority[0]).log_tail())?;
    std::thread::sleep(Duration::from_secs(20));
    ensure!(!minority_has_quorum(&cluster)?, "split brain: the minority recovered");
    ensure!(find_condition(&cluster.node(minority[0]).status()?, &Reason::NoQuorum).is_some());
    // Kubernetes terminates the agents of deleted Nodes.
    for number in majority {
        cluster.node_mut(*number).kill9()?;
    }
    wait_until("the minority to recover", 2 * RECOVERY_TIMEOUT, || minority_has_quorum(&cluster))
        .with_context(|| cluster.node(minority[0]).log_tail())?;
    add_pods_until_new_block(cluster.node(minority[0])).map(drop)
}

/// In a two-node cluster, the leader is the only voter.
#[test]
fn a_two_node_cluster_recovers_when_the_voter_is_deleted() -> Result {
    let mut cluster = Cluster::builder().nodes(2).range(SMALL_POD_RANGE).kubernetes().start()?;
    let removed = wait_voters(&cluster, &[1, 2], 1)?[0];
    let before = cluster.node(3 - removed).status()?.consensus.applied;
    remove_machine(&mut cluster, removed)?;
    cluster.api()?.delete("nodes", "", &format!("n{removed}"))?;
    let survivor = cluster.node(3 - removed);
    wait_recovered(survivor, before)?;
    add_pods_until_new_block(survivor).map(drop)
}
