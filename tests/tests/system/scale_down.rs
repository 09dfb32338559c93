//! Programs that scale a cluster down remove machines first and their Nodes later, and most voters
//! may be among them.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::api::Reason;
use weft_tests::captured_log::{record_fault, took};
use weft_tests::conditions::{found, wait_condition};
use weft_tests::{Cluster, Node, Result, wait_until};

use crate::faults::common::{SMALL, until_new_block};

/// Longer than all of it takes.
const PATIENCE: Duration = Duration::from_secs(90);
/// A ledger beyond this position was recovered.
const JUMP: u64 = 1 << 20;

fn voters(node: &Node) -> Result<BTreeSet<String>> {
    let consensus = node.status()?.consensus;
    ensure!(consensus.quorum, "no quorum: {:?}", consensus.waiting);
    Ok(consensus.voters.into_iter().filter_map(|voter| voter.name).collect())
}

/// Waits until so many of these nodes vote, and the record says who; their numbers.
fn wait_voters(cluster: &Cluster, among: &[usize], count: usize) -> Result<Vec<usize>> {
    let mut all = Vec::new();
    wait_until(&format!("{count} voters on record"), PATIENCE, || {
        let names = voters(cluster.node(among[0]))?;
        all = among.iter().copied().filter(|n| names.contains(&format!("n{n}"))).collect();
        let record =
            cluster.api()?.get("configmaps", "kube-system", "weft")?.context("no record")?;
        let told = record["data"]["voters"].as_str().unwrap_or_default().to_owned();
        let ids = all.iter().map(|n| Ok(cluster.node(*n).status()?.node.id));
        let ids = ids.collect::<Result<Vec<_>>>()?;
        Ok(all.len() == count
            && names.len() == count
            && told.split(' ').count() == count
            && ids.iter().all(|id| told.contains(id)))
    })
    .with_context(|| cluster.node(among[0]).log_tail())?;
    Ok(all)
}

/// Waits until a node decides again, on a ledger that was recovered: right after the others are gone,
/// it does not know yet that it has no quorum. `before` is what it had applied until then.
fn wait_recovered(node: &Node, before: u64) -> Result {
    wait_until(&format!("{} to go on without the lost voters", node.plan.name), PATIENCE, || {
        let consensus = node.status()?.consensus;
        ensure!(consensus.quorum && consensus.applied >= before + JUMP, "{:?}", consensus.waiting);
        Ok(true)
    })
    .with_context(|| node.log_tail())
    .map(drop)
}

/// The machine is gone: nothing of it answers any more.
fn remove_machine(cluster: &mut Cluster, number: usize) -> Result {
    cluster.node(number).cut()?;
    cluster.node_mut(number).kill9()
}

#[test]
fn three_of_five_voters_are_removed_at_once_and_then_again() -> Result {
    let mut cluster = Cluster::builder().nodes(8).range(SMALL).kubernetes().start()?;
    let mut here: Vec<usize> = (1..=8).collect();
    let mut pods = cluster.add_pods_on(&here)?;
    let mut figures = Vec::new();
    // The machines are gone for some minutes before their Nodes are, or for a moment.
    for silence in [Duration::from_secs(40), Duration::ZERO] {
        let gone: Vec<usize> = wait_voters(&cluster, &here, 5)?.into_iter().take(3).collect();
        here.retain(|n| !gone.contains(n));
        let before = cluster.node(here[0]).status()?.consensus.applied;
        for number in &gone {
            remove_machine(&mut cluster, *number)?;
        }
        if !silence.is_zero() {
            let told = wait_condition(cluster.node(here[0]), &Reason::NoQuorum)?;
            ensure!(told.hint.contains("kubectl delete node"), "it says what helps: {told:?}");
            std::thread::sleep(silence);
            let applied = cluster.node(here[0]).status()?.consensus.applied;
            ensure!(applied < JUMP, "nobody goes on while the machines may come back");
        }
        for number in &gone {
            cluster.api()?.delete("nodes", "", &format!("n{number}"))?;
        }
        let start = Instant::now();
        for number in &here {
            wait_recovered(cluster.node(*number), before)?;
        }
        for number in &here {
            pods.extend(until_new_block(cluster.node(*number))?);
        }
        figures.push(took(start.elapsed()));
        println!(
            "new blocks on {} survivors {} after the Nodes were deleted",
            here.len(),
            took(start.elapsed())
        );
    }
    let ids: BTreeSet<String> =
        here.iter().map(|n| Ok(cluster.node(*n).status()?.node.cluster)).collect::<Result<_>>()?;
    ensure!(ids.len() == 1, "one cluster: {ids:?}");
    cluster.assert_unique(&pods)?;
    record_fault(
        "three of five voters' machines removed at once, their Nodes later; then again",
        "pods run; the survivors go on by themselves",
        &format!("new blocks {} after the Nodes were deleted", figures.join(" and ")),
    );
    Ok(())
}

/// The survivors have had no vote, and so have never seen the Nodes of the others.
#[test]
fn all_voters_are_removed_at_once() -> Result {
    let mut cluster = Cluster::builder().nodes(7).range(SMALL).kubernetes().start()?;
    let mut here: Vec<usize> = (1..=7).collect();
    let gone = wait_voters(&cluster, &here, 5)?;
    here.retain(|n| !gone.contains(n));
    let before = cluster.node(here[0]).status()?.consensus.applied;
    for number in &gone {
        remove_machine(&mut cluster, *number)?;
        cluster.api()?.delete("nodes", "", &format!("n{number}"))?;
    }
    // One of the two gets no vote now either: it has a quorum once the lost voters are evicted.
    for number in &here {
        wait_recovered(cluster.node(*number), before)?;
    }
    wait_until("the lost voters to be evicted", PATIENCE, || {
        Ok(cluster.node(here[0]).status()?.ipam.owners.len() == here.len())
    })
    .with_context(|| cluster.node(here[0]).log_tail())
    .map(drop)
}

/// The Cluster Autoscaler gives a machine five seconds after it has marked its Node.
#[test]
fn votes_leave_machines_that_are_about_to_be_removed() -> Result {
    let mut cluster = Cluster::builder().nodes(8).range(SMALL).kubernetes().start()?;
    let all: Vec<usize> = (1..=8).collect();
    let marked: Vec<usize> = wait_voters(&cluster, &all, 5)?.into_iter().take(3).collect();
    let taint = json!([{"key": "ToBeDeletedByClusterAutoscaler", "effect": "NoSchedule"}]);
    for number in &marked {
        let name = format!("n{number}");
        cluster.api()?.edit("nodes", "", &name, |node| node["spec"]["taints"] = taint.clone())?;
    }
    let stays = all.into_iter().find(|n| !marked.contains(n)).context("nobody stays")?;
    let moved = wait_until("votes to leave them", PATIENCE, || {
        let now = voters(cluster.node(stays))?;
        ensure!(!marked.iter().any(|n| now.contains(&format!("n{n}"))), "{now:?} vote");
        Ok(true)
    })
    .with_context(|| cluster.node(stays).log_tail())?;
    println!("three votes have left {} after the marks", took(moved));
    for number in &marked {
        remove_machine(&mut cluster, *number)?;
    }
    until_new_block(cluster.node(stays))?;
    ensure!(cluster.node(stays).status()?.consensus.applied < JUMP, "nothing had to be recovered");
    Ok(())
}

/// Somebody has deleted the Nodes of machines that live, and only the mesh does not reach them.
#[test]
fn nobody_recovers_beside_a_majority_that_lives() -> Result {
    let mut cluster = Cluster::builder().nodes(5).range(SMALL).kubernetes().start()?;
    let all: Vec<usize> = (1..=5).collect();
    wait_voters(&cluster, &all, 5)?;
    let (few, most) = all.split_at(2);
    let address = |n: &usize| cluster.node(*n).plan.address.to_string();
    let others = most.iter().map(address).collect::<Vec<_>>().join(", ");
    for number in few {
        for rule in [
            "add table ip apart".to_owned(),
            "add chain ip apart in { type filter hook input priority -300 ; }".to_owned(),
            format!("add rule ip apart in ip saddr {{ {others} }} drop"),
        ] {
            cluster.node(*number).exec(&["nft", &rule])?;
        }
    }
    let few_decide = |cluster: &Cluster| -> Result<bool> {
        Ok(few.iter().any(|n| cluster.node(*n).status().is_ok_and(|s| s.consensus.quorum)))
    };
    wait_until("the few to see that they are", PATIENCE, || Ok(!few_decide(&cluster)?))?;
    for number in most {
        cluster.api()?.delete("nodes", "", &format!("n{number}"))?;
    }
    let refused = || most.iter().any(|n| cluster.node(*n).log().contains("a majority: refused"));
    wait_until("the living to object", PATIENCE, || Ok(refused()))
        .with_context(|| cluster.node(few[0]).log_tail())?;
    std::thread::sleep(Duration::from_secs(20));
    ensure!(!few_decide(&cluster)?, "two histories");
    ensure!(found(&cluster.node(few[0]).status()?, &Reason::NoQuorum).is_some());
    // Kubernetes ends the agents of Nodes that are gone.
    for number in most {
        cluster.node_mut(*number).kill9()?;
    }
    wait_until("the few to go on", 2 * PATIENCE, || few_decide(&cluster))
        .with_context(|| cluster.node(few[0]).log_tail())?;
    until_new_block(cluster.node(few[0])).map(drop)
}

/// The leader of two nodes has the only vote.
#[test]
fn one_of_two_nodes_goes_on_when_the_other_is_gone_for_good() -> Result {
    let mut cluster = Cluster::builder().nodes(2).range(SMALL).kubernetes().start()?;
    let gone = wait_voters(&cluster, &[1, 2], 1)?[0];
    let before = cluster.node(3 - gone).status()?.consensus.applied;
    remove_machine(&mut cluster, gone)?;
    cluster.api()?.delete("nodes", "", &format!("n{gone}"))?;
    let left = cluster.node(3 - gone);
    wait_recovered(left, before)?;
    until_new_block(left).map(drop)
}
