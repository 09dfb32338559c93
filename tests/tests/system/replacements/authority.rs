//! A node's own API server says which ledger it follows, and which machine has a name.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::objects;
use weft_tests::conditions::{
    CONDITION_TIMEOUT, find_condition, wait_condition, wait_no_condition,
};
use weft_tests::{Cluster, Result, wait_until};

use super::NEW_MACHINE;
use super::events::BLOCK_MESH;
use super::fleet::{Fleet, HEALING_TIMEOUT, NodeFate, Replacement};
use crate::diagnose::wait_for_output;
use crate::moved_machines::start_other_api_server;

#[test]
fn a_renamed_machine_and_a_clone_join_as_new_nodes() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(5))?;
    fleet.rename(4)?;
    fleet.clone_machine(5, 2)?;
    fleet.wait_healthy()?;
    fleet.wait_only_running_members()
}

#[test]
fn a_wrong_name_changes_nothing_while_pods_run() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(1))?;
    let node = fleet.cluster.node_mut(1);
    let id = node.status()?.node.id;
    node.terminate()?;
    "typo".clone_into(&mut node.spec_mut().name);
    node.start()?;
    ensure!(node.wait_exit(CONDITION_TIMEOUT)? != Some(0));
    ensure!(node.log().contains("is the state of node `n1`"), "{}", node.log_tail());
    "n1".clone_into(&mut node.spec_mut().name);
    node.start()?;
    node.wait_ready(CONDITION_TIMEOUT)?;
    ensure!(node.status()?.node.id == id);
    Ok(())
}

#[test]
fn the_only_voter_keeps_its_identity_through_a_boot_with_a_wrong_name() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(2))?;
    let voter = fleet.cluster.wait_leader(&[1, 2])?;
    let before = fleet.cluster.node(voter).status()?.node;
    for name in ["localhost", &before.name] {
        fleet.power_off(voter)?;
        let node = fleet.cluster.node_mut(voter);
        name.clone_into(&mut node.spec_mut().name);
        name.clone_into(&mut node.plan.name);
        fleet.boot(voter)?;
        let node = fleet.cluster.node(voter);
        wait_until("the agent to start", CONDITION_TIMEOUT, || node.status().map(|_| true))?;
    }
    fleet.wait_healthy()?;
    ensure!(fleet.cluster.node(voter).status()?.node.id == before.id);
    Ok(())
}

#[test]
fn the_canary_does_not_probe_a_dead_node_whose_address_another_node_has() -> Result {
    let mut fleet = Fleet::start(Cluster::builder())?;
    fleet.replace(3, Replacement { keeps_address: true, node: NodeFate::Kept, ..NEW_MACHINE })?;
    fleet.wait_healthy()?;
    let node = fleet.cluster.node(1);
    wait_condition(node, &Reason::PeerDead)?;
    let failing = find_condition(&node.status()?, &Reason::PodPathFailing);
    ensure!(failing.is_none(), "{failing:?}");
    Ok(())
}

#[test]
fn the_first_pod_of_a_reset_machine_gets_an_address_of_its_new_cluster() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(2))?;
    fleet.move_to_new_cluster("10.64.0.0/16".parse()?)?;
    fleet.wait_node_ports()
}

#[test]
fn after_a_reboot_pods_wait_for_the_api_server_but_not_forever() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(1))?;
    fleet.power_off(1)?;
    fleet.cluster.api()?.stop()?;
    fleet.boot(1)?;
    let node = fleet.cluster.node(1);
    wait_until("the status to say why pods wait", CONDITION_TIMEOUT, || {
        let status = node.status()?;
        let says_why = status.conditions.iter().any(|it| it.message.contains("to confirm that"));
        Ok(says_why && !status.node.overlay.is_empty())
    })?;
    fleet.wait_healthy().map(drop)
}

#[test]
fn the_original_keeps_its_ledger_beside_a_restored_copy() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(5))?;
    fleet.start_pings()?;
    fleet.run_restored_copy(5)?;
    fleet.stop_pings(|_| true)
}

#[test]
fn the_survivor_of_two_nodes_keeps_its_ledger_beside_a_restored_copy() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(2))?;
    let voter = fleet.cluster.wait_leader(&[1, 2])?;
    fleet.run_restored_copy(voter)?;
    fleet.wait_healthy().map(drop)
}

#[test]
fn a_node_of_a_restored_copy_does_not_take_the_name_of_a_member_that_is_off() -> Result {
    const COPY: usize = 5;
    let mut fleet = Fleet::start(Cluster::builder().nodes(COPY))?;
    let id = fleet.cluster.node(3).status()?.node.id;
    let (api, kubeconfig) = start_other_api_server(&fleet.cluster)?;
    api.restore(fleet.cluster.api()?.backup());
    fleet.power_off(3)?;
    fleet.install(COPY, NEW_MACHINE)?;
    let copy = fleet.cluster.node_mut(COPY);
    api.edit("nodes", "", "n3", |node| objects::set_addresses(node, &[copy.plan.address]))?;
    "n3".clone_into(&mut copy.spec_mut().name);
    copy.spec_mut().env.push(("KUBECONFIG".to_owned(), kubeconfig));
    // By then, the member has been dead for long enough to be replaced.
    wait_condition(fleet.cluster.node(1), &Reason::PeerDead)?;
    fleet.cluster.node_mut(COPY).start()?;
    wait_until("the ledger to reject the name", HEALING_TIMEOUT, || {
        let waiting = fleet.cluster.node(COPY).status()?.consensus.waiting.unwrap_or_default();
        ensure!(waiting.contains("n3") && waiting.contains(&id[..8]), "{waiting}");
        Ok(true)
    })?;
    fleet.boot(3)?;
    fleet.wait_healthy().map(drop)
}

#[test]
fn survivors_follow_a_manual_recovery_during_an_api_server_outage() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(4))?;
    let voters = fleet.cluster.node(1).status()?.consensus.voters;
    let is_voter = |number: &usize| voters.iter().any(|it| it.name == Some(format!("n{number}")));
    let (voters, others): (Vec<usize>, Vec<usize>) = (1..=4).partition(is_voter);
    voters[1..].iter().try_for_each(|number| fleet.power_off(*number))?;
    fleet.cluster.api()?.stop()?;
    fleet.wait_noticed()?;
    wait_for_output(fleet.cluster.node(voters[0]), "recover --yes", 0, &[])?;
    let position = fleet.cluster.node(voters[0]).status()?.consensus.applied;
    wait_until("the other survivor to follow", CONDITION_TIMEOUT, || {
        Ok(fleet.cluster.node(others[0]).status()?.consensus.applied >= position)
    })?;
    fleet.cluster.api_mut()?.resume()?;
    wait_until("the ConfigMap to name the recovery", CONDITION_TIMEOUT, || {
        Ok(fleet.record()?["recovered"].is_string())
    })
    .map(drop)
}

/// The address of the last member now belongs to a node of another cluster, which rejects the key.
#[test]
fn a_neighboring_cluster_does_not_block_a_recovery() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(2))?;
    let neighbor = fleet.cluster.wait_leader(&[1, 2])?;
    fleet.install(neighbor, Replacement { keeps_address: true, ..NEW_MACHINE })?;
    fleet.install(3 - neighbor, NEW_MACHINE)?;
    let (api, kubeconfig) = start_other_api_server(&fleet.cluster)?;
    let node = fleet.cluster.node_mut(neighbor);
    api.put(&objects::node(&node.plan.name, node.plan.address))?;
    node.spec_mut().env.push(("KUBECONFIG".to_owned(), kubeconfig));
    node.start()?;
    node.wait_ready(CONDITION_TIMEOUT)?;
    fleet.boot(3 - neighbor)?;
    fleet.wait_healthy().map(drop)
}

/// The only voter is reverted to a snapshot from before the second node joined.
#[test]
fn both_sides_of_a_fork_report_it_and_the_hint_ends_it() -> Result {
    let mut cluster = Cluster::builder().kubernetes().stopped().start()?;
    cluster.api()?.delete("nodes", "", "n3")?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_ready(CONDITION_TIMEOUT)?;
    cluster.node_mut(1).terminate()?;
    // The third machine only keeps the snapshot.
    cluster.node(3).copy_state(cluster.node(1))?;
    (1..=2).try_for_each(|number| cluster.node_mut(number).start())?;
    cluster.wait_ready()?;
    let kept = cluster.node(2).add_pod()?;
    cluster.power_cut(1, &[])?;
    cluster.node(1).copy_state(cluster.node(3))?;
    // A voter that meets its peer before it resumes leading takes that peer's ledger.
    cluster.node(1).exec(&["nft", BLOCK_MESH])?;
    cluster.node_mut(1).restart()?;
    cluster.node(1).exec(&["nft", "delete table ip apart"])?;

    let start = Instant::now();
    for (number, other) in [(1, "n2"), (2, "n1")] {
        let mut found = None;
        wait_until("the fork to be reported", Duration::from_secs(60), || {
            found = find_condition(&cluster.node(number).status()?, &Reason::LedgerDiffers);
            Ok(found.is_some())
        })?;
        let found = found.context("no condition")?;
        ensure!(found.health == Health::Broken && found.about == [other], "{found:?}");
    }
    println!("both sides report the fork after {:.0?}", start.elapsed());

    let (name, address) = (cluster.node(1).plan.name.clone(), cluster.node(1).plan.address);
    cluster.reinstall(1, (&name, address), &[])?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_ready(HEALING_TIMEOUT)?;
    (1..=2)
        .try_for_each(|number| wait_no_condition(cluster.node(number), &Reason::LedgerDiffers))?;
    let pods = [kept, cluster.node(1).add_pod()?];
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods).map(drop)
}
