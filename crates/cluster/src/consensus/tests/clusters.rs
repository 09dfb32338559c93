//! Founding, joining, following, replays.

use std::time::Duration;

use weft_proto::id::NodeId;
use weft_proto::ledger::{Op, Outcome, Refusal};
use weft_proto::wire::v1::NodeRecord;

use super::super::Founding;
use super::super::seats::{SeatError, Seats};
use super::super::store::{Db, Seated};
use super::super::types::Seat;
use super::world::{Node, World, all_joined, seats, until};
use weft_mesh::net::{Liveness, Member, MeshView};
use weft_testkit::TempDir;

const ABC: &[&str] = &["a", "b", "c"];

#[tokio::test]
async fn three_found_one_cluster_and_a_fourth_follows() {
    let world = World::default();
    let mut nodes = world.cluster(ABC).await;
    all_joined(&nodes).await;
    let cluster = nodes[0].h().ledger().cluster();
    assert!(nodes.iter().all(|n| n.h().ledger().cluster() == cluster));
    assert_eq!(nodes[0].h().status().voters.len(), 3);

    nodes.push(world.started(4, Founding::Observer).await);
    all_joined(&nodes).await;
    let blocks = nodes[3].acquire().await;
    assert_eq!(blocks[0].owner, nodes[3].id);
    // At once in its own ledger, soon in everybody's.
    assert_eq!(nodes[3].h().ledger().blocks_of(nodes[3].id).count(), 1);
    until("all know the block", || {
        nodes.iter().all(|n| n.h().ledger().owner_of(blocks[0].prefix.addr()) == Some(blocks[0]))
    })
    .await;
    assert_eq!(nodes[3].h().status().role, "follower");
    assert!(nodes.iter().all(|n| n.h().refused() == 0));
}

/// As over a satellite: farther than a heartbeat.
#[tokio::test(start_paused = true)]
async fn voters_that_are_far_apart_agree() {
    let world = World::default();
    world.set_lag(Duration::from_millis(700));
    let nodes = world.cluster(ABC).await;
    all_joined(&nodes).await;
    assert_eq!(nodes[0].acquire().await.len(), 1);
}

/// The first that a newcomer is told is not answered in time, nor is the heartbeat after it.
#[tokio::test(start_paused = true)]
async fn voters_that_are_far_away_are_added() {
    let world = World::default();
    world.set_lag(Duration::from_millis(700));
    let nodes = three_voters(&world).await;
    assert_eq!(nodes[2].acquire().await.len(), 1);
}

/// A founder and two that came later, which all vote.
async fn three_voters(world: &World) -> Vec<Node> {
    let nodes = world.grown(3).await;
    // In the middle of the change the founder is still needed.
    until("three voters", || nodes.iter().all(|n| n.settled_voters() == 3)).await;
    nodes
}

#[tokio::test(start_paused = true)]
async fn a_single_founder_grows_to_three_voters() {
    let world = World::default();
    let mut nodes = three_voters(&world).await;
    // The founder is now dispensable.
    let mut founder = nodes.remove(0);
    world.stop(&mut founder).await;
    for node in &nodes {
        assert_eq!(node.acquire().await.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_before_a_majority_and_the_missing_are_named() {
    let world = World::default();
    let a = world.started(1, seats(ABC, "a")).await;
    until("waits", || a.waiting().contains("1 of 3 founders reached, 2 are needed; missing b, c"))
        .await;
    let op = Op::Acquire { node: a.id, ipv6: false, count: 1 };
    let error = a.h().propose(op, Duration::from_millis(300)).await.unwrap_err().to_string();
    assert!(error.contains("missing b, c"), "{error}");
    let b = world.started(2, seats(ABC, "b")).await;
    let mut nodes = vec![a, b];
    all_joined(&nodes).await;
    // The late founder joins, and soon votes in a seat of its own.
    nodes.push(world.started(3, seats(ABC, "c")).await);
    all_joined(&nodes).await;
    until("the late founder votes", || {
        let status = nodes[2].h().status();
        status.role != "follower"
            && status.voters.len() == 3
            && status.voters.iter().all(|v| v.alive)
    })
    .await;
    assert_eq!(nodes[0].h().ledger().cluster(), nodes[2].h().ledger().cluster());
}

#[tokio::test(start_paused = true)]
async fn a_list_of_a_thousand_members_founds() {
    let world = World::default();
    let members: Vec<String> =
        (0..1000).map(|n| format!("192.0.{}.{}", n / 250, n % 250)).collect();
    let mut members: Vec<&str> = members.iter().map(String::as_str).collect();
    members.sort_unstable();
    let mut nodes = Vec::new();
    for n in 1..=3 {
        nodes.push(world.started(n, seats(&members, members[usize::from(n)])).await);
    }
    all_joined(&nodes).await;
}

#[tokio::test]
async fn another_founding_list_is_refused_by_name() {
    let world = World::default();
    let mut a = world.node(1, seats(&["a", "b", "c"], "a"));
    let mut b = world.node(2, seats(&["a", "b", "x"], "b"));
    world.start(&mut a).await.unwrap();
    world.start(&mut b).await.unwrap();
    for node in [&a, &b] {
        until("both lists are named", || {
            let why = node.waiting();
            why.contains("[a, b, c]") && why.contains("[a, b, x]")
        })
        .await;
        assert_eq!(node.h().ledger().cluster(), None);
    }
}

#[tokio::test]
async fn other_ranges_are_refused_with_both_values() {
    let world = World::default();
    let _a = world.started(1, Founding::Single).await;
    let mut b = world.node(2, Founding::Observer);
    b.ranges = "10.99.0.0/16";
    world.start(&mut b).await.unwrap();
    until("the difference is named", || {
        let why = b.waiting();
        why.contains("10.32.0.0/16") && why.contains("10.99.0.0/16")
    })
    .await;
    assert!(!b.h().joined());
}

/// A node with another range asks for as long as it runs.
#[tokio::test(start_paused = true)]
async fn what_is_refused_again_and_again_does_not_fill_the_log() {
    let world = World::default();
    let a = world.started(1, Founding::Single).await;
    until("it has joined", || a.h().joined()).await;
    let mut b = world.node(2, Founding::Observer);
    b.ranges = "10.99.0.0/16";
    world.start(&mut b).await.unwrap();
    until("it is refused", || b.waiting().contains("10.99.0.0/16")).await;
    let before = a.h().ledger().head().index;
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(a.h().ledger().head().index, before);
}

/// Every pod that cannot start for want of an address makes its node ask.
#[tokio::test(start_paused = true)]
async fn asking_for_addresses_that_are_not_there_does_not_fill_the_log() {
    let world = World::default();
    let mut node = world.node(1, Founding::Single);
    node.ranges = "10.32.1.0/28";
    world.start(&mut node).await.unwrap();
    until("it has joined", || node.h().joined()).await;
    let all = Op::Acquire { node: node.id, ipv6: false, count: 256 };
    let (request, wait) = (node.h().next_request(), Duration::from_secs(60));
    let first = node.h().propose_as(request, all.clone(), wait).await.unwrap();
    assert!(matches!(first.1, Outcome::Granted(_)), "{first:?}");
    let before = node.h().ledger().head().index;
    for _ in 0..10 {
        let (_, more) = node.h().propose(all.clone(), wait).await.unwrap();
        assert!(matches!(more, Outcome::Refused(Refusal::Exhausted { .. })), "{more:?}");
    }
    assert_eq!(node.h().ledger().head().index, before);
    // An answer that was lost is had again.
    assert_eq!(node.h().propose_as(request, all, wait).await.unwrap().1, first.1);
}

#[tokio::test]
async fn ranges_that_no_cluster_can_have_are_named() {
    let world = World::default();
    let mut node = world.node(1, Founding::Single);
    node.ranges = "32.0.0.0/3";
    world.start(&mut node).await.unwrap();
    until("it is named", || node.waiting().contains("no cluster can be founded: ")).await;
    assert!(node.waiting().contains("32.0.0.0/3"));
}

/// The power failed after it had taken its seat; by the time it is back, another has founded.
#[tokio::test]
async fn a_founder_that_did_not_come_to_found_joins_the_others() {
    let world = World::default();
    let mut late = world.node(1, Founding::Single);
    let plan = late.founding.plan(late.id, &late.name).unwrap();
    let seated = Seated { raft_id: plan.mine.unwrap(), founding: plan.id };
    Db::open(&late.dir, late.id).unwrap().take_seat(seated).unwrap();
    late.founding = Founding::Observer;
    let mut other = world.node(2, Founding::Single);
    world.start(&mut other).await.unwrap();
    world.start(&mut late).await.unwrap();
    all_joined(&[late, other]).await;
}

#[tokio::test]
async fn a_replay_has_the_same_outcome() {
    let world = World::default();
    let nodes = world.grown(2).await;
    let request = nodes[1].h().next_request();
    let op = Op::Acquire { node: nodes[1].id, ipv6: false, count: 1 };
    let wait = Duration::from_secs(60);
    let first = nodes[1].h().propose_as(request, op.clone(), wait).await.unwrap();
    let again = nodes[0].h().propose_as(request, op, wait).await.unwrap();
    assert!(matches!(first.1, Outcome::Granted(_)));
    assert_eq!(first.1, again.1);
    assert_eq!(nodes[0].h().ledger().blocks_of(nodes[1].id).count(), 1);
}

#[tokio::test]
async fn two_clusters_that_meet_stay_apart() {
    let world = World::default();
    let mut a = world.node(1, Founding::Single);
    let mut b = world.node(2, Founding::Single);
    world.group(&[&a], 1);
    world.start(&mut a).await.unwrap();
    world.start(&mut b).await.unwrap();
    let nodes = [a, b];
    all_joined(&nodes).await;
    let (mine, theirs) = (nodes[0].h().ledger(), nodes[1].h().ledger());
    assert_ne!(mine.cluster(), theirs.cluster());
    world.group(&[&nodes[0]], 0);
    nodes[0].h().on_head(nodes[1].id, theirs.head());
    assert_eq!(nodes[0].h().refused(), 1);
    // Work goes on in both; heads told by notify are refused and counted.
    nodes[0].acquire().await;
    nodes[1].acquire().await;
    until("both refuse", || nodes.iter().all(|n| n.h().refused() > 0)).await;
    assert_eq!(nodes[0].h().ledger().members().count(), 1);
    assert_eq!(nodes[1].h().ledger().cluster(), theirs.cluster());
}

#[tokio::test]
async fn a_seat_belongs_to_the_first_node_heard_in_it() {
    let dir = TempDir::new();
    let (me, first, second) = (NodeId([1; 16]), NodeId([2; 16]), NodeId([3; 16]));
    let seat = weft_proto::id::RaftId([9; 16]);
    {
        let seats = Seats::load(Db::open(&dir, me).unwrap()).await.unwrap();
        seats.check_binding(seat, first).await.unwrap();
    }
    let seats = Seats::load(Db::open(&dir, me).unwrap()).await.unwrap();
    seats.check_binding(seat, first).await.unwrap();
    assert!(matches!(seats.check_binding(seat, second).await, Err(SeatError::Taken { .. })));
    // Of the seats in which nobody was heard, the nodes themselves say where they sit.
    let (unheard, founding) = (weft_proto::id::RaftId([8; 16]), Seat::default());
    let resolved = |sits: Option<weft_proto::id::RaftId>| {
        let record = NodeRecord { raft_id: sits, ..NodeRecord::new(second, "n3", 1) };
        let member = Member { record: record.into(), liveness: Liveness::Alive };
        seats.resolve(unheard, &founding, &MeshView { members: [(second, member)].into() })
    };
    assert_eq!(resolved(None), None);
    assert_eq!(resolved(Some(unheard)), Some(second));
    assert_eq!(resolved(None), Some(second), "it has fallen behind, and has a vote");
    assert_eq!(resolved(Some(seat)), None, "it sits elsewhere");
    // A seat that is the node's own id needs no binding.
    seats.check_binding(super::super::types::seat_of_node(second), second).await.unwrap();
}
