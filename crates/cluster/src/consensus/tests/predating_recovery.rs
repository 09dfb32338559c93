//! Voters whose engine, disk or log is behind that of the others.

use std::time::Duration;

use weft_proto::id::NodeId;
use weft_proto::ledger::Op;

use super::super::Founding;
use super::faults::founded;
use super::world::{Node, World, leader_of, until};

/// As with a full disk: the agent lives, its engine has ended.
#[tokio::test(start_paused = true)]
async fn a_voter_whose_engine_has_ended_is_replaced() {
    let world = World::default();
    let mut nodes = founded(&world).await;
    let leader = nodes.remove(leader_of(&nodes));
    let ended = nodes[0].h().core.running().unwrap();
    ended.engine.shutdown().await.unwrap();
    let membership = || leader.h().core.running().unwrap().metrics().membership_config;
    let before = membership();
    // Twice as long as a voter may be silent.
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(membership(), before, "there is nobody else");
    let _spare = world.started(4, Founding::Observer).await;
    until("the spare votes", || {
        let voters: Vec<_> = membership().voter_ids().collect();
        voters.len() == 3 && !voters.contains(&ended.seated.raft_id)
    })
    .await;
}

/// So many batches of 32 entries.
async fn write(node: &Node, batches: usize) {
    for _ in 0..batches {
        let mut batch = tokio::task::JoinSet::new();
        for _ in 0..32 {
            let handle = node.h().clone();
            let op = Op::Evict { node: NodeId([99; 16]) };
            batch.spawn(async move { handle.propose(op, Duration::from_secs(60)).await.unwrap() });
        }
        batch.join_all().await;
    }
}

/// As a virtual machine that is set back to an earlier state while its leader goes on.
#[tokio::test(start_paused = true)]
async fn a_voter_whose_disk_is_set_back_follows_again() {
    let world = World::default();
    let mut nodes = founded(&world).await;
    let at = (leader_of(&nodes) + 1) % 3;
    let mut back = nodes.remove(at);
    let leader = leader_of(&nodes);
    let applied = |node: &Node| node.h().core.running().and_then(|r| r.metrics().last_applied);
    // Then more than the log keeps.
    for batches in [1, 80] {
        let file = back.dir.join("consensus.redb");
        // A life that ends may write until it lets go of the file.
        let is_free = || std::fs::File::open(&file).unwrap().try_lock().is_ok();
        world.stop(&mut back).await;
        until("its file is free", is_free).await;
        let earlier = std::fs::read(&file).unwrap();
        world.start(&mut back).await.unwrap();
        write(&nodes[leader], batches).await;
        until("it has all", || applied(&back) == applied(&nodes[leader])).await;
        world.stop(&mut back).await;
        until("its file is free", is_free).await;
        std::fs::write(&file, earlier).unwrap();
        world.start(&mut back).await.unwrap();
        until("it has all again", || applied(&back) == applied(&nodes[leader])).await;
        assert_eq!(back.acquire().await.len(), 1);
        until("all agree", || *back.h().ledger() == *nodes[leader].h().ledger()).await;
        assert_eq!(leader_of(&nodes), leader, "nobody else had to lead");
    }
}

/// Over a satellite later tries, with more entries, get the answers to earlier ones.
#[tokio::test(start_paused = true)]
async fn nobody_far_away_is_taken_to_have_what_it_lacks() {
    let world = World::default();
    let nodes = founded(&world).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    let leader = &nodes[leader_of(&nodes)];
    let followers: Vec<_> = nodes.iter().filter(|n| n.id != leader.id).collect();
    world.set_lag(Duration::from_millis(700));
    let metrics = |node: &Node| node.h().core.running().unwrap().metrics();
    for apart in followers.iter().copied().cycle().take(8) {
        world.group(&[apart], 1);
        write(leader, 1).await;
        world.group(&[apart], 0);
        write(leader, 1).await;
        let matched = metrics(leader).replication.unwrap_or_default();
        for follower in &followers {
            let at = matched.get(&follower.h().seat().unwrap()).copied().flatten();
            assert!(at.map(|id| id.index) <= metrics(follower).last_log_index);
        }
    }
    until("all agree", || {
        nodes.iter().all(|n| n.h().ledger().head() == leader.h().ledger().head())
    })
    .await;
    assert!(nodes.iter().all(|n| *n.h().ledger() == *leader.h().ledger()));
}

#[tokio::test]
async fn a_voter_far_behind_gets_a_snapshot() {
    let world = World::default();
    let mut nodes = founded(&world).await;
    let at = (leader_of(&nodes) + 1) % 3;
    let mut late = nodes.remove(at);
    world.stop(&mut late).await;
    // More than the log keeps behind a snapshot.
    write(&nodes[0], 80).await;
    assert!(nodes[0].h().ledger().head().index > 2560);
    world.start(&mut late).await.unwrap();
    nodes.push(late);
    until("all agree", || {
        nodes.iter().all(|n| n.h().ledger().head() == nodes[0].h().ledger().head())
    })
    .await;
    until("it votes", || nodes[2].h().status().role != "follower").await;
    assert_eq!(nodes[2].acquire().await.len(), 1);
    until("all agree", || *nodes[2].h().ledger() == *nodes[0].h().ledger()).await;
    // And after a restart of all.
    for node in &mut nodes {
        world.stop(node).await;
    }
    for node in &mut nodes {
        world.start(node).await.unwrap();
    }
    assert_eq!(nodes[0].acquire().await.len(), 1);
}
