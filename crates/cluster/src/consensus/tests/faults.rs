//! Crashes, partitions, restarts, lost disks.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;
use weft_proto::id::{FoundingId, NodeId, RaftId};
use weft_proto::ledger::Op;

use super::super::driver::Memory;
use super::super::running::WAITING;
use super::super::store::Seated;
use super::super::{Founding, ProposeError, RecoverError};
use super::world::{Node, World, all_joined, leader_of, seats, until};
use weft_testkit::TempDir;

const ABC: &[&str] = &["a", "b", "c"];

pub(super) async fn founded(world: &World) -> Vec<Node> {
    world.founded(ABC).await
}

/// The founders and who came later, so many in all.
async fn grown_to(world: &World, count: u8) -> Vec<Node> {
    let mut nodes = founded(world).await;
    for n in 4..=count {
        nodes.push(world.started(n, Founding::Observer).await);
    }
    all_joined(&nodes).await;
    nodes
}

/// Voters that have known each other for a while: their leader, which is about to be lost, is
/// apart.
async fn about_to_lose_their_leader(world: &World) -> (Vec<Node>, Node) {
    let mut nodes = founded(world).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let leader = nodes.remove(leader_of(&nodes));
    (nodes, leader)
}

async fn five_voters(world: &World) -> Vec<Node> {
    let nodes = grown_to(world, 5).await;
    until("five voters", || nodes.iter().all(|n| n.settled_voters() == 5)).await;
    nodes
}

#[tokio::test(start_paused = true)]
async fn the_loss_of_the_leader_is_survived() {
    let world = World::default();
    let mut nodes = founded(&world).await;
    let mut leader = nodes.remove(leader_of(&nodes));
    world.stop(&mut leader).await;
    assert_eq!(nodes[0].acquire().await.len(), 1);
    assert_eq!(nodes[1].acquire().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn without_a_majority_the_reason_is_named_and_healing_helps() {
    let world = World::default();
    let mut nodes = founded(&world).await;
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
    until("status says so", || !one.h().status().quorum && one.waiting().contains("n2")).await;
    for node in rest.iter_mut() {
        world.start(node).await.unwrap();
    }
    one.h().propose_as(request, op, Duration::from_secs(60)).await.unwrap();
    assert_eq!(one.h().ledger().blocks_of(one.id).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_minority_leader_commits_nothing() {
    let world = World::default();
    let nodes = founded(&world).await;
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

/// Whoever has no answer asks again, for days if nobody comes by.
#[tokio::test(start_paused = true)]
async fn what_waits_for_a_majority_fills_no_disk() {
    let world = World::default();
    let nodes = founded(&world).await;
    let leader = &nodes[leader_of(&nodes)];
    world.group(&[leader], 1);
    tokio::time::sleep(Duration::from_secs(60)).await;
    let logged = || leader.h().core.running().unwrap().metrics().last_log_index.unwrap();
    let before = logged();
    let mut asking = tokio::task::JoinSet::new();
    for _ in 0..32 {
        let (handle, node) = (leader.h().clone(), leader.id);
        let op = Op::Acquire { node, ipv6: false, count: 1 };
        asking.spawn(async move { handle.propose(op, Duration::from_secs(120)).await });
    }
    assert!(asking.join_all().await.iter().all(Result::is_err));
    let written = logged() - before;
    assert!((1..=WAITING + 32).contains(&written), "{written} entries");
    world.group(&[leader], 0);
    assert_eq!(leader.acquire().await.len(), 1);
}

/// An agent on an SD card, whose link is down for as long as nobody comes by.
#[tokio::test(start_paused = true)]
async fn a_voter_that_was_cut_off_deposes_nobody() {
    let world = World::default();
    let nodes = founded(&world).await;
    let leader = leader_of(&nodes);
    let apart = &nodes[(leader + 1) % 3];
    tokio::time::sleep(Duration::from_secs(60)).await;
    let term = nodes[leader].h().status().term;
    world.group(&[apart], 1);
    tokio::time::sleep(Duration::from_secs(3600)).await;
    assert_eq!(apart.h().status().term, term, "each election is written to the disk");
    assert!(!apart.h().status().quorum);
    world.group(&[apart], 0);
    assert_eq!(apart.acquire().await.len(), 1);
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!((leader_of(&nodes), nodes[leader].h().status().term), (leader, term));
}

/// The other one has missed the last entry.
#[tokio::test(start_paused = true)]
async fn the_only_voter_that_can_win_is_elected() {
    let world = World::default();
    let (nodes, mut leader) = about_to_lose_their_leader(&world).await;
    world.group(&[&nodes[0]], 1);
    assert_eq!(nodes[1].acquire().await.len(), 1);
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    world.group(&[&nodes[0]], 0);
    assert_eq!(nodes[0].acquire().await.len(), 1);
    assert_eq!(nodes[1].h().status().role, "leader");
}

/// The leader is lost while nobody reaches anybody.
#[tokio::test(start_paused = true)]
async fn voters_that_were_all_cut_off_elect_again() {
    let world = World::default();
    let (nodes, mut leader) = about_to_lose_their_leader(&world).await;
    for (node, group) in nodes.iter().chain([&leader]).zip(1..) {
        world.group(&[node], group);
    }
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    world.group(&[&nodes[0], &nodes[1]], 0);
    assert_eq!(nodes[0].acquire().await.len(), 1);
}

/// The leader is lost, and those who are left lose each other again and again.
#[tokio::test(start_paused = true)]
async fn voters_elect_over_a_link_that_comes_and_goes() {
    let world = World::default();
    let (nodes, mut leader) = about_to_lose_their_leader(&world).await;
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

/// One of them was just removed from the ledger by force: the mesh has no record of it.
#[tokio::test(start_paused = true)]
async fn a_voter_without_a_record_is_there() {
    let world = World::default();
    let (nodes, mut leader) = about_to_lose_their_leader(&world).await;
    nodes.iter().for_each(|node| world.forget(node.id));
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(nodes.iter().any(Node::leads));
}

#[tokio::test(start_paused = true)]
async fn a_mesh_that_is_wrong_leaves_nobody_without_a_leader_for_long() {
    let world = World::default();
    let (nodes, mut leader) = about_to_lose_their_leader(&world).await;
    world.blind();
    world.stop(&mut leader).await;
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert!(nodes.iter().any(Node::leads));
}

/// Its higher term would depose the leader that gives it a seat again.
#[tokio::test(start_paused = true)]
async fn who_was_replaced_while_away_calls_for_no_votes() {
    let world = World::default();
    let mut nodes = grown_to(&world, 4).await;
    let mut away = nodes.remove((leader_of(&nodes) + 1) % 3);
    world.stop(&mut away).await;
    until("the spare votes", || nodes.iter().all(|n| n.h().status().role != "follower")).await;
    world.start(&mut away).await.unwrap();
    tokio::time::sleep(Duration::from_secs(60)).await;
    let term = away.h().status().term;
    tokio::time::sleep(Duration::from_secs(7200)).await;
    assert_eq!(away.h().status().term, term);
}

#[tokio::test(start_paused = true)]
async fn a_restart_without_anybody_keeps_the_ledger() {
    let world = World::default();
    let mut nodes = founded(&world).await;
    let blocks = nodes[2].acquire().await;
    for node in &mut nodes {
        world.stop(node).await;
    }
    let last = &mut nodes[2];
    world.start(last).await.unwrap();
    assert_eq!(last.h().ledger().blocks_of(last.id).collect::<Vec<_>>(), blocks);
    assert!(last.h().joined());
    world.start(&mut nodes[0]).await.unwrap();
    assert_eq!(nodes[2].acquire().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_voter_that_lost_its_disk_follows_as_a_new_node() {
    let world = World::default();
    let mut nodes = founded(&world).await;
    let cluster = nodes[0].h().ledger().cluster();
    let lost = &mut nodes[1];
    world.stop(lost).await;
    // Same machine, same address, same name, no disk: a new identity.
    lost.dir = TempDir::new();
    lost.id = NodeId([77; 16]);
    lost.founding = seats(ABC, "b");
    world.start(lost).await.unwrap();
    all_joined(&nodes).await;
    assert_eq!(nodes[1].h().ledger().cluster(), cluster);
    // The old seat is dead; the new node votes in one of its own.
    until("the seat is replaced", || {
        let status = nodes[1].h().status();
        status.role != "follower" && status.voters.iter().all(|v| v.alive)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn two_founders_without_disks_wait_for_the_third() {
    let world = World::default();
    let mut nodes = founded(&world).await;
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
    // The survivor knows a cluster: nobody founds a second one.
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
    let mut nodes = founded(&world).await;
    let mut gone = nodes.remove((leader_of(&nodes) + 1) % 3);
    world.stop(&mut gone).await;
    let op = Op::Evict { node: gone.id };
    nodes[0].h().propose(op, Duration::from_secs(60)).await.unwrap();
    until("one voter", || nodes.iter().any(|n| n.settled_voters() == 1)).await;
    let leader = leader_of(&nodes);
    assert!(nodes[leader].h().status().quorum);
    // The mesh still tells of the dead one, and of the seat it had.
    let former = &nodes[1 - leader];
    let view = former.h().core.net.view();
    assert!(!view.is_alive(gone.id) && view.members[&gone.id].record.raft_id.is_some());
    until("it follows", || former.h().status().role == "follower").await;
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
    let nodes = founded(&world).await;
    let victim = &nodes[2];
    let before = victim.acquire().await;
    let op = Op::Evict { node: victim.id };
    nodes[0].h().propose(op, Duration::from_secs(60)).await.unwrap();
    until("it is back, without its blocks", || {
        victim.h().joined() && victim.h().ledger().blocks_of(victim.id).count() == 0
    })
    .await;
    assert_ne!(victim.acquire().await[0].prefix, before[0].prefix);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_vote_does_not_take_rumors_for_a_quorum() {
    let world = World::default();
    let mut nodes = grown_to(&world, 4).await;
    // There is a quorum, and it shows.
    assert!(matches!(nodes[3].h().recover().await, Err(RecoverError::Healthy(_))));
    for node in &mut nodes[1..3] {
        world.stop(node).await;
        world.forget(node.id);
    }
    until("the rumors know of one voter only", || {
        let status = nodes[3].h().status();
        status.voters.len() == 1 && status.quorum
    })
    .await;
    let error = nodes[3].h().recover().await.unwrap_err();
    assert!(matches!(error, RecoverError::Hearsay { .. }), "{error}");
    assert!(error.to_string().contains("run `agent recover` on one of them"), "{error}");
    // There the truth is known.
    until("no quorum is noticed", || !nodes[0].h().status().quorum).await;
    nodes[0].h().recover().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_survivor_founds_again_with_every_block() {
    let world = World::default();
    let mut nodes = five_voters(&world).await;
    assert!(matches!(nodes[4].h().recover().await, Err(RecoverError::Healthy(_))));
    let blocks = nodes[4].acquire().await;
    for node in &mut nodes[0..3] {
        world.stop(node).await;
    }
    let (lost, left) = nodes.split_at_mut(3);
    until("no quorum is noticed", || !left[1].h().status().quorum).await;
    left[1].h().recover().await.unwrap();
    let at = left[1].h().ledger().head().index;
    until("the other survivor follows", || left[0].h().ledger().head().index >= at).await;
    for node in left.iter() {
        assert_eq!(node.h().ledger().blocks_of(left[1].id).collect::<Vec<_>>(), blocks);
    }
    assert_eq!(left[0].acquire().await.len(), 1);
    // The lost voters come back one by one, in their old seats' stead as followers.
    world.start(&mut lost[0]).await.unwrap();
    until("voters again", || {
        let all = [&lost[0], &left[0], &left[1]];
        all.iter().all(|n| {
            let status = n.h().status();
            status.quorum && status.role != "follower" && status.voters.len() >= 3
        })
    })
    .await;
    assert_eq!(lost[0].acquire().await.len(), 1);
}

/// Who invites it waits for a moment, and no longer.
#[tokio::test]
async fn a_former_voter_changes_seats_though_nobody_waits_for_it() {
    let world = World::default();
    let node = world.started(1, Founding::Single).await;
    let core = &node.h().core;
    until("it has a seat", || core.running().is_some()).await;
    let old = core.running().unwrap().seated;
    let new = Seated { founding: FoundingId([9; 16]), ..old };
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
    until("it sits in the new seat", || core.running().is_some_and(|r| r.seated == new)).await;
}

/// The mesh takes them for alive, as it does for some seconds after a death.
#[tokio::test(start_paused = true)]
async fn voters_that_do_not_answer_are_not_counted_on() {
    let world = World::default();
    let mut nodes = five_voters(&world).await;
    let leader = nodes.remove(leader_of(&nodes));
    let core = &leader.h().core;
    let seat = |n: &Node| n.h().seat().unwrap();
    nodes[..2].iter().for_each(|n| n.h().set_silent(true));
    until("they are silent", || !nodes[..2].iter().any(|n| core.voting.seats.answers(seat(n))))
        .await;
    assert!(nodes[..2].iter().all(|n| core.net.view().is_alive(n.id)));
    let running = core.running().unwrap();
    let situation = core.situation(&running, &mut Memory::default()).unwrap();
    for (place, node) in nodes.iter().enumerate() {
        let dead_for = situation.seats[&seat(node)].dead_for;
        assert_eq!(dead_for.is_some(), place < 2);
        assert!(dead_for.is_none_or(|silent| silent < Duration::from_secs(1)), "not lost yet");
    }
}

/// It was removed from the ledger by force a moment ago.
#[tokio::test(start_paused = true)]
async fn a_voter_without_a_record_is_counted_on() {
    let world = World::default();
    let nodes = founded(&world).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let leader = leader_of(&nodes);
    let (core, other) = (&nodes[leader].h().core, &nodes[(leader + 1) % 3]);
    world.forget(other.id);
    let situation = core.situation(&core.running().unwrap(), &mut Memory::default()).unwrap();
    assert_eq!(situation.seats[&other.h().seat().unwrap()].dead_for, None);
    assert!(core.status().voters.iter().all(|voter| voter.alive));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_take_the_log_keeps_no_other_from_it() {
    let world = World::default();
    let mut nodes = world.grown(2).await;
    // Alive, and first in line.
    nodes[1].h().set_silent(true);
    for n in 3..=4 {
        nodes.push(world.started(n, Founding::Observer).await);
        all_joined(&nodes).await;
    }
    until("the others vote", || nodes[0].settled_voters() == 3).await;
}

#[tokio::test]
async fn a_seat_given_again_has_all_the_time_again() {
    let world = World::default();
    let nodes = founded(&world).await;
    let core = &nodes[leader_of(&nodes)].h().core;
    let mut memory = Memory::default();
    memory.unanswered.insert(RaftId([99; 16]), Instant::now());
    core.situation(&core.running().unwrap(), &mut memory).unwrap();
    assert!(!memory.unanswered.contains_key(&RaftId([99; 16])));
}

/// It was away when it was to vote, again and again.
#[tokio::test(start_paused = true)]
async fn who_votes_was_not_given_up() {
    let world = World::default();
    let nodes = five_voters(&world).await;
    let core = &nodes[leader_of(&nodes)].h().core;
    let mut memory = Memory::default();
    memory.given_up.insert(nodes[4].id, (Instant::now(), 9));
    core.situation(&core.running().unwrap(), &mut memory).unwrap();
    assert!(memory.given_up.is_empty());
}

/// Their Nodes were deleted, and Kubernetes ends their agents at once.
#[tokio::test(start_paused = true)]
async fn votes_move_before_most_voters_go() {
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
        nodes.iter().filter(|n| n.settled_voters() == 3).any(|n| {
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
        until("the other leads", || nodes[to].leads()).await;
        until("it follows", || nodes[from].h().status().role == "follower").await;
        assert_eq!(nodes[from].acquire().await.len(), 1);
        assert_eq!(nodes[to].acquire().await.len(), 1);
    }
    let mut gone = nodes.remove(1);
    world.stop(&mut gone).await;
    assert_eq!(nodes[0].acquire().await.len(), 1);
}

#[tokio::test]
async fn who_was_removed_is_forgotten() {
    let world = World::default();
    let mut nodes = founded(&world).await;
    let mut gone = nodes.remove((leader_of(&nodes) + 1) % 3);
    world.stop(&mut gone).await;
    let absent = |n: &Node| n.h().core.electorate.gone_since.lock().unwrap().contains_key(&gone.id);
    until("its absence is noted", || nodes.iter().all(absent)).await;
    nodes[0].h().propose(Op::Evict { node: gone.id }, Duration::from_secs(60)).await.unwrap();
    until("all know", || nodes.iter().all(|n| n.h().ledger().member(gone.id).is_none())).await;
    world.forget(gone.id);
    until("it is forgotten", || !nodes.iter().any(absent)).await;
}
