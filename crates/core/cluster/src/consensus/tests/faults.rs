//! Tests of crashes, partitions, restarts and lost disks.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use weft_proto::api::ConsensusRole;
use weft_proto::id::{BootstrapId, NodeId, RaftId};
use weft_proto::ledger::Op;

use super::super::driver::LeaderState;
use super::super::running::MAX_UNCOMMITTED_ENTRIES;
use super::super::store::SeatAssignment;
use super::super::{BootstrapMode, ProposeError, RecoverError, RecoveryInputs};
use super::world::{Node, World, all_joined, leader_of, seats, until};
use weft_testkit::TempDir;

const ABC: &[&str] = &["a", "b", "c"];

pub(super) async fn bootstrapped(world: &World) -> Vec<Node> {
    world.bootstrapped(ABC).await
}

/// Starts three bootstrap nodes, and adds nodes until there are `count`.
async fn grown_to(world: &World, count: u8) -> Vec<Node> {
    let mut nodes = bootstrapped(world).await;
    for n in 4..=count {
        nodes.push(world.started(n, BootstrapMode::Observer).await);
    }
    all_joined(&nodes).await;
    nodes
}

/// Starts three voters and lets them run for a while. Returns the followers and, separately, the
/// leader.
async fn followers_and_leader(world: &World) -> (Vec<Node>, Node) {
    let mut nodes = bootstrapped(world).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let leader = nodes.remove(leader_of(&nodes));
    (nodes, leader)
}

async fn five_voters(world: &World) -> Vec<Node> {
    let nodes = grown_to(world, 5).await;
    until("five voters", || nodes.iter().all(|n| n.committed_voters() == 5)).await;
    nodes
}

#[tokio::test(start_paused = true)]
async fn cluster_survives_the_loss_of_its_leader() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let mut leader = nodes.remove(leader_of(&nodes));
    world.stop(&mut leader).await;
    assert_eq!(nodes[0].acquire().await.len(), 1);
    assert_eq!(nodes[1].acquire().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn lost_quorum_is_reported_and_returns_with_the_voters() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let (one, rest) = nodes.split_first_mut().unwrap();
    for node in rest.iter_mut() {
        world.stop(node).await;
    }
    let op = Op::Acquire { node: one.id, ipv6: false, count: 1 };
    let request = one.h().next_request();
    let error = one.h().propose_as(request, op.clone(), Duration::from_secs(2)).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoQuorum { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains("n2") && text.contains("n3"), "{text}");
    until("the status reports the lost quorum", || {
        !one.h().status().quorum && one.waiting().contains("n2")
    })
    .await;
    for node in rest.iter_mut() {
        world.start(node).await.unwrap();
    }
    one.h().propose_as(request, op, Duration::from_secs(60)).await.unwrap();
    assert_eq!(one.h().ledger().blocks_of(one.id).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_minority_leader_commits_nothing() {
    let world = World::default();
    let nodes = bootstrapped(&world).await;
    let at = leader_of(&nodes);
    let leader = &nodes[at];
    let others: Vec<&Node> = nodes.iter().filter(|n| n.id != leader.id).collect();
    world.group(&[leader], 1);
    let op = Op::Acquire { node: leader.id, ipv6: false, count: 1 };
    let request = leader.h().next_request();
    let error =
        leader.h().propose_as(request, op.clone(), Duration::from_secs(2)).await.unwrap_err();
    assert!(matches!(error, ProposeError::NoQuorum { .. }), "{error}");
    let granted = others[0].acquire().await;
    assert_eq!(leader.h().ledger().blocks().count(), 0);
    world.group(&[leader], 0);
    leader.h().propose_as(request, op, Duration::from_secs(60)).await.unwrap();
    until("all agree", || {
        let heads: Vec<_> = nodes.iter().map(|n| n.h().ledger().head()).collect();
        heads.windows(2).all(|w| w[0] == w[1])
    })
    .await;
    let ledger = nodes[0].h().ledger();
    assert_eq!(ledger.blocks_of(others[0].id).collect::<Vec<_>>(), granted);
    assert_eq!(ledger.blocks_of(leader.id).count(), 1);
    assert!(nodes.iter().all(|n| *n.h().ledger() == *ledger));
}

/// Proposers keep retrying, possibly for days if the outage is unattended.
#[tokio::test(start_paused = true)]
async fn uncommitted_entries_are_bounded_without_a_quorum() {
    let world = World::default();
    let nodes = bootstrapped(&world).await;
    let leader = &nodes[leader_of(&nodes)];
    world.group(&[leader], 1);
    tokio::time::sleep(Duration::from_secs(60)).await;
    let logged = || leader.h().core.running().unwrap().metrics().last_log_index.unwrap();
    let before = logged();
    let mut proposals = tokio::task::JoinSet::new();
    for _ in 0..32 {
        let (handle, node) = (leader.h().clone(), leader.id);
        let op = Op::Acquire { node, ipv6: false, count: 1 };
        proposals.spawn(async move { handle.propose(op, Duration::from_secs(120)).await });
    }
    assert!(proposals.join_all().await.iter().all(Result::is_err));
    let written = logged() - before;
    assert!((1..=MAX_UNCOMMITTED_ENTRIES + 32).contains(&written), "{written} entries");
    world.group(&[leader], 0);
    assert_eq!(leader.acquire().await.len(), 1);
}

/// Models an agent on an SD card whose link stays down unattended.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
async fn partitioned_voter_does_not_depose_the_leader() {
    let world = World::default();
    let nodes = bootstrapped(&world).await;
    let leader = leader_of(&nodes);
    let isolated = &nodes[(leader + 1) % 3];
    tokio::time::sleep(Duration::from_secs(60)).await;
    let term = nodes[leader].h().status().term;
    world.group(&[isolated], 1);
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert_eq!(isolated.h().status().term, term, "each election is written to the disk");
    assert!(!isolated.h().status().quorum);
    world.group(&[isolated], 0);
    assert_eq!(isolated.acquire().await.len(), 1);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((leader_of(&nodes), nodes[leader].h().status().term), (leader, term));
}

/// The other surviving voter has missed the last entry.
#[tokio::test(start_paused = true)]
async fn the_only_voter_that_can_win_is_elected() {
    let world = World::default();
    let (nodes, mut leader) = followers_and_leader(&world).await;
    world.group(&[&nodes[0]], 1);
    assert_eq!(nodes[1].acquire().await.len(), 1);
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    world.group(&[&nodes[0]], 0);
    assert_eq!(nodes[0].acquire().await.len(), 1);
    assert_eq!(nodes[1].h().status().role, ConsensusRole::Leader);
}

/// The leader is lost while all nodes are isolated from each other.
#[tokio::test(start_paused = true)]
async fn voters_that_were_all_cut_off_elect_again() {
    let world = World::default();
    let (nodes, mut leader) = followers_and_leader(&world).await;
    for (node, group) in nodes.iter().chain([&leader]).zip(1..) {
        world.group(&[node], group);
    }
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    world.group(&[&nodes[0], &nodes[1]], 0);
    assert_eq!(nodes[0].acquire().await.len(), 1);
}

/// The leader is lost, and the link between the remaining voters flaps.
#[tokio::test(start_paused = true)]
async fn voters_elect_a_leader_over_a_flapping_link() {
    let world = World::default();
    let (nodes, mut leader) = followers_and_leader(&world).await;
    world.stop(&mut leader).await;
    let flapping = async {
        for _ in 0..100 {
            world.group(&[&nodes[0]], 1);
            tokio::time::sleep(Duration::from_secs(1)).await;
            world.group(&[&nodes[0]], 0);
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
    };
    tokio::select! {
        () = flapping => panic!("nobody was elected"),
        blocks = nodes[0].acquire() => assert_eq!(blocks.len(), 1),
    }
}

/// The mesh has no record of a voter that was just evicted from the ledger.
#[tokio::test(start_paused = true)]
async fn voters_without_mesh_records_elect_a_leader() {
    let world = World::default();
    let (nodes, mut leader) = followers_and_leader(&world).await;
    nodes.iter().for_each(|node| world.forget(node.id));
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(nodes.iter().any(Node::is_leader));
}

#[tokio::test(start_paused = true)]
async fn leader_is_elected_despite_a_wrong_mesh_view() {
    let world = World::default();
    let (nodes, mut leader) = followers_and_leader(&world).await;
    world.report_peers_dead();
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert!(nodes.iter().any(Node::is_leader));
}

/// Its higher term would depose the leader that later gives it a seat again.
#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
async fn voter_replaced_while_down_starts_no_elections() {
    let world = World::default();
    let mut nodes = grown_to(&world, 4).await;
    let mut replaced = nodes.remove((leader_of(&nodes) + 1) % 3);
    world.stop(&mut replaced).await;
    until("the spare votes", || {
        nodes.iter().all(|n| n.h().status().role != ConsensusRole::Follower)
    })
    .await;
    world.start(&mut replaced).await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let term = replaced.h().status().term;
    tokio::time::sleep(Duration::from_secs(7200)).await;
    assert_eq!(replaced.h().status().term, term);
}

#[tokio::test(start_paused = true)]
async fn restart_without_peers_keeps_the_ledger() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let blocks = nodes[2].acquire().await;
    for node in &mut nodes {
        world.stop(node).await;
    }
    let last = &mut nodes[2];
    world.start(last).await.unwrap();
    assert_eq!(last.h().ledger().blocks_of(last.id).collect::<Vec<_>>(), blocks);
    assert!(last.h().has_joined());
    world.start(&mut nodes[0]).await.unwrap();
    assert_eq!(nodes[2].acquire().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_lost_its_disk_follows_as_a_new_node() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let cluster = nodes[0].h().ledger().cluster();
    let lost = &mut nodes[1];
    world.stop(lost).await;
    // The same machine, address and name, but an empty disk and so a new identity.
    lost.dir = TempDir::new();
    lost.id = NodeId([77; 16]);
    lost.bootstrap = seats(ABC, "b");
    world.start(lost).await.unwrap();
    all_joined(&nodes).await;
    assert_eq!(nodes[1].h().ledger().cluster(), cluster);
    // The old seat is dead; the new node votes in one of its own.
    until("the seat is replaced", || {
        let status = nodes[1].h().status();
        status.role != ConsensusRole::Follower && status.voters.iter().all(|v| v.alive)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_earlier_rejection_does_not_hide_a_lost_quorum() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let mut namesake = world.node(4, BootstrapMode::Observer);
    namesake.name = nodes[0].name.clone();
    world.start(&mut namesake).await.unwrap();
    let is_rejected = || namesake.waiting().contains("two machines must not share a name");
    until("the name is rejected", is_rejected).await;

    for node in &mut nodes[1..] {
        world.stop(node).await;
    }
    until("the lost quorum is reported", || namesake.waiting().starts_with("no quorum")).await;

    for node in &mut nodes[1..] {
        world.start(node).await.unwrap();
    }
    until("the name is rejected again", is_rejected).await;
}

#[tokio::test(start_paused = true)]
async fn two_wiped_bootstrap_nodes_do_not_create_a_second_cluster() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let mut survivor = nodes.remove(0);
    for node in &mut nodes {
        world.stop(node).await;
    }
    for (node, n) in nodes.iter_mut().zip(50..) {
        node.dir = TempDir::new();
        node.id = NodeId([n; 16]);
        node.name = format!("n{n}");
        world.start(node).await.unwrap();
    }
    // The survivor knows a cluster, so no second one is bootstrapped.
    until("the ledger is fetched", || {
        nodes.iter().all(|n| n.h().ledger().cluster() == survivor.h().ledger().cluster())
    })
    .await;
    let why = survivor
        .h()
        .propose(Op::Acquire { node: survivor.id, ipv6: false, count: 1 }, Duration::from_secs(1))
        .await
        .unwrap_err();
    assert!(matches!(why, ProposeError::NoQuorum { .. }), "{why}");
    world.stop(&mut survivor).await;
}

#[tokio::test(start_paused = true)]
async fn a_former_voter_does_not_count_the_evicted_one() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let mut gone = nodes.remove((leader_of(&nodes) + 1) % 3);
    world.stop(&mut gone).await;
    let op = Op::Evict { node: gone.id };
    nodes[0].h().propose(op, Duration::from_secs(60)).await.unwrap();
    until("one voter", || nodes.iter().any(|n| n.committed_voters() == 1)).await;
    let leader = leader_of(&nodes);
    assert!(nodes[leader].h().status().quorum);
    // The mesh still lists the dead node and the seat that it had.
    let former = &nodes[1 - leader];
    let view = former.h().core.net.view();
    assert!(!view.is_alive(gone.id) && view.members[&gone.id].record.raft_id.is_some());
    until("it follows", || former.h().status().role == ConsensusRole::Follower).await;
    until("it sees the quorum", || {
        let status = former.h().status();
        status.quorum && status.waiting.is_none() && status.voters.len() == 1
    })
    .await;
    assert_eq!(former.acquire().await.len(), 1);
}

#[tokio::test]
async fn an_evicted_node_joins_once_more() {
    let world = World::default();
    let nodes = bootstrapped(&world).await;
    let victim = &nodes[2];
    let before = victim.acquire().await;
    let op = Op::Evict { node: victim.id };
    nodes[0].h().propose(op, Duration::from_secs(60)).await.unwrap();
    until("it is back, without its blocks", || {
        victim.h().has_joined() && victim.h().ledger().blocks_of(victim.id).count() == 0
    })
    .await;
    assert_ne!(victim.acquire().await[0].prefix, before[0].prefix);
}

#[tokio::test(start_paused = true)]
async fn non_voter_does_not_trust_gossip_about_the_quorum() {
    let world = World::default();
    let mut nodes = grown_to(&world, 4).await;
    // There is a quorum, and the test proposal confirms it.
    assert!(matches!(
        nodes[3].h().recover(RecoveryInputs::default()).await,
        Err(RecoverError::Healthy(_))
    ));
    for node in &mut nodes[1..3] {
        world.stop(node).await;
        world.forget(node.id);
    }
    until("gossip reports only one voter", || {
        let status = nodes[3].h().status();
        status.voters.len() == 1 && status.quorum
    })
    .await;
    let error = nodes[3].h().recover(RecoveryInputs::default()).await.unwrap_err();
    assert!(matches!(error, RecoverError::QuorumUnknown { .. }), "{error}");
    assert!(error.to_string().contains("run `agent recover` on one of them"), "{error}");
    // The remaining voter knows that the quorum is lost.
    until("no quorum is noticed", || !nodes[0].h().status().quorum).await;
    nodes[0].h().recover(RecoveryInputs::default()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn survivor_recovers_the_cluster_with_every_block() {
    let world = World::default();
    let mut nodes = five_voters(&world).await;
    assert!(matches!(
        nodes[4].h().recover(RecoveryInputs::default()).await,
        Err(RecoverError::Healthy(_))
    ));
    let blocks = nodes[4].acquire().await;
    for node in &mut nodes[0..3] {
        world.stop(node).await;
    }
    let (lost, left) = nodes.split_at_mut(3);
    until("no quorum is noticed", || !left[1].h().status().quorum).await;
    left[1].h().recover(RecoveryInputs::default()).await.unwrap();
    let at = left[1].h().ledger().head().index;
    until("the other survivor follows", || left[0].h().ledger().head().index >= at).await;
    for node in left.iter() {
        assert_eq!(node.h().ledger().blocks_of(left[1].id).collect::<Vec<_>>(), blocks);
    }
    assert_eq!(left[0].acquire().await.len(), 1);
    // The lost voters return one by one, as followers instead of in their old seats.
    world.start(&mut lost[0]).await.unwrap();
    until("voters again", || {
        let all = [&lost[0], &left[0], &left[1]];
        all.iter().all(|n| {
            let status = n.h().status();
            status.quorum && status.role != ConsensusRole::Follower && status.voters.len() >= 3
        })
    })
    .await;
    assert_eq!(lost[0].acquire().await.len(), 1);
}

/// The inviting leader waits only briefly.
#[tokio::test]
async fn seat_change_completes_after_the_caller_is_canceled() {
    let world = World::default();
    let node = world.started(1, BootstrapMode::Single).await;
    let core = &node.h().core;
    until("it has a seat", || core.running().is_some()).await;
    let old = core.running().unwrap().seated;
    let new = SeatAssignment { bootstrap_id: BootstrapId([9; 16]), ..old };
    let left = async {
        while core.running().is_some_and(|running| running.seated == old) {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        biased;
        _ = core.reseat(old, new) => {}
        () = left => {}
    }
    until("it holds the new seat", || core.running().is_some_and(|r| r.seated == new)).await;
}

/// The mesh still considers them alive, as it does for a few seconds after a node dies.
#[tokio::test(start_paused = true)]
async fn unresponsive_voters_count_as_down() {
    let world = World::default();
    let mut nodes = five_voters(&world).await;
    let leader = nodes.remove(leader_of(&nodes));
    let core = &leader.h().core;
    let seat = |n: &Node| n.h().seat().unwrap();
    nodes[..2].iter().for_each(|n| n.h().set_suspended(true));
    until("they are unresponsive", || {
        !nodes[..2].iter().any(|n| core.voting.seats.is_responsive(seat(n)))
    })
    .await;
    assert!(nodes[..2].iter().all(|n| core.net.view().is_alive(n.id)));
    let running = core.running().unwrap();
    let view = core.membership_view(&running, &mut LeaderState::default()).unwrap();
    for (index, node) in nodes.iter().enumerate() {
        let dead_for = view.seats[&seat(node)].dead_for;
        assert_eq!(dead_for.is_some(), index < 2);
        assert!(dead_for.is_none_or(|outage| outage < Duration::from_secs(1)), "not lost yet");
    }
}

/// The voter was evicted from the ledger a moment ago.
#[tokio::test(start_paused = true)]
async fn voter_without_a_mesh_record_counts_as_alive() {
    let world = World::default();
    let nodes = bootstrapped(&world).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let leader = leader_of(&nodes);
    let (core, other) = (&nodes[leader].h().core, &nodes[(leader + 1) % 3]);
    world.forget(other.id);
    let view = core.membership_view(&core.running().unwrap(), &mut LeaderState::default()).unwrap();
    assert_eq!(view.seats[&other.h().seat().unwrap()].dead_for, None);
    assert!(core.status().voters.iter().all(|voter| voter.alive));
}

#[tokio::test(start_paused = true)]
async fn failing_learner_does_not_block_other_candidates() {
    let world = World::default();
    let mut nodes = world.grown(2).await;
    // This node is alive and is the first candidate.
    nodes[1].h().set_suspended(true);
    for n in 3..=4 {
        nodes.push(world.started(n, BootstrapMode::Observer).await);
        all_joined(&nodes).await;
    }
    until("the others vote", || nodes[0].committed_voters() == 3).await;
}

#[tokio::test]
async fn removed_seat_loses_its_unresponsive_timer() {
    let world = World::default();
    let nodes = bootstrapped(&world).await;
    let core = &nodes[leader_of(&nodes)].h().core;
    let mut state = LeaderState::default();
    state.unresponsive.insert(RaftId([99; 16]), Instant::now());
    core.membership_view(&core.running().unwrap(), &mut state).unwrap();
    assert!(!state.unresponsive.contains_key(&RaftId([99; 16])));
}

/// The node was repeatedly down when it was about to become a voter.
#[tokio::test(start_paused = true)]
async fn becoming_a_voter_clears_learner_failures() {
    let world = World::default();
    let nodes = five_voters(&world).await;
    let core = &nodes[leader_of(&nodes)].h().core;
    let mut state = LeaderState::default();
    state.failed_learners.insert(nodes[4].id, (Instant::now(), 9));
    core.membership_view(&core.running().unwrap(), &mut state).unwrap();
    assert!(state.failed_learners.is_empty());
}

/// Their Nodes were deleted, and Kubernetes terminates their agents immediately.
#[tokio::test(start_paused = true)]
async fn votes_move_before_a_majority_of_voters_leaves() {
    let world = World::default();
    let mut nodes = grown_to(&world, 4).await;
    until("three voters", || nodes[3].h().status().voters.len() == 3).await;
    // The leader, and another voter.
    let leader = leader_of(&nodes);
    let mut leave = vec![nodes.remove(leader), nodes.remove(0)];
    let ids: BTreeSet<NodeId> = leave.iter().map(|n| n.id).collect();
    let seats: Vec<_> = leave.iter().filter_map(|n| n.h().seat()).collect();
    assert_eq!(seats.len(), 2);
    nodes.iter().chain(&leave).for_each(|n| n.h().set_leaving(ids.clone()));
    until("at most one of them votes", || {
        nodes.iter().filter(|n| n.committed_voters() == 3).any(|n| {
            let metrics = n.h().core.running().unwrap().metrics();
            metrics.membership_config.voter_ids().filter(|id| seats.contains(id)).count() <= 1
        })
    })
    .await;
    for node in &mut leave {
        world.stop(node).await;
    }
    assert_eq!(nodes[0].acquire().await.len(), 1);
    assert_eq!(nodes[1].acquire().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_only_vote_is_handed_over_and_may_return() {
    let world = World::default();
    let mut nodes = world.grown(2).await;
    for (from, to) in [(0, 1), (1, 0)] {
        let ids = BTreeSet::from([nodes[from].id]);
        nodes.iter().for_each(|n| n.h().set_leaving(ids.clone()));
        until("the other leads", || nodes[to].is_leader()).await;
        until("it follows", || nodes[from].h().status().role == ConsensusRole::Follower).await;
        assert_eq!(nodes[from].acquire().await.len(), 1);
        assert_eq!(nodes[to].acquire().await.len(), 1);
    }
    let mut gone = nodes.remove(1);
    world.stop(&mut gone).await;
    assert_eq!(nodes[0].acquire().await.len(), 1);
}

#[tokio::test]
async fn evicted_node_is_no_longer_tracked_as_down() {
    let world = World::default();
    let mut nodes = bootstrapped(&world).await;
    let mut gone = nodes.remove((leader_of(&nodes) + 1) % 3);
    world.stop(&mut gone).await;
    let absent = |n: &Node| n.h().core.selection.down_since.lock().unwrap().contains_key(&gone.id);
    until("the node is tracked as down", || nodes.iter().all(absent)).await;
    nodes[0].h().propose(Op::Evict { node: gone.id }, Duration::from_secs(60)).await.unwrap();
    until("all know", || nodes.iter().all(|n| n.h().ledger().member(gone.id).is_none())).await;
    world.forget(gone.id);
    until("the node is no longer tracked", || !nodes.iter().any(absent)).await;
}
