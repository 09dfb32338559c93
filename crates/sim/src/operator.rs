//! What an operator may do to a cluster and still expect it to live.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use weft_proto::id::{ClusterId, NodeId, RaftId};

use super::agent::Agent;
use super::world::World;
use weft_agent::daemon::MEETING;
use weft_cluster::consensus::{JUMP, RecoverError};

/// True if the state of a machine may be lost: of every set of voters that
/// counts or may count soon, a majority that has lost nothing is left.
pub(crate) fn may_lose(world: &Arc<World>, number: usize) -> bool {
    let configurations: Vec<_> =
        world.agents().iter().filter_map(|agent| agent.consensus.seats_soon()).collect();
    let lost = *world.node(number).identities.last().unwrap();
    let newest = world.checker.newest();
    let deleted: BTreeSet<NodeId> = {
        let api = world.api.lock().unwrap();
        let gone = api.deleted.iter().map(|n| *world.node(*n).identities.last().unwrap());
        gone.chain(api.leaving.iter().copied()).collect()
    };
    // Who was heard at the founding, and followed all the same, sits nowhere. Who was just
    // removed may lose its seat, also if it lives, and so may whose Node was deleted. A removal
    // that is not in force yet does not matter: no vote is taken away that is needed.
    let whole = |(seat, node): &&(RaftId, Option<NodeId>)| {
        let stays = |node: &NodeId| {
            *node != lost && newest.member(*node).is_some() && !deleted.contains(node)
        };
        node.filter(stays).is_some_and(|node| {
            let agent = world.machine_of(node).and_then(|number| world.agent(number));
            agent.is_some_and(|a| a.me == node && a.consensus.seat() == Some(*seat))
        })
    };
    // Before the founding is over nobody knows who counts.
    !world.numbers().any(|n| world.node(n).held)
        && !world.has_copies()
        && newest.cluster().is_some()
        && !configurations.is_empty()
        && configurations
            .iter()
            .flatten()
            .all(|voters| voters.iter().filter(whole).count() * 2 > voters.len())
}

/// Between two tries to recover.
const AGAIN: Duration = Duration::from_secs(2);
/// How long the operator waits for one that comes back.
const JOIN: Duration = Duration::from_secs(20);
/// Tries before the operator gives up.
const TRIES: usize = 60;

/// True if somebody who is up and well can tell newcomers of the cluster.
fn is_known(world: &World, cluster: Option<ClusterId>) -> bool {
    world.agents().iter().any(|agent| {
        let runs = !agent.process.is_stopped() && !agent.process.machine.disk.burnt();
        runs && agent.consensus.ledger().cluster() == cluster && agent.started.elapsed() > AGAIN
    })
}

/// Most voters lose their machines, all at once: who they are. `survivor` is none of them.
async fn lose_majority(world: &Arc<World>, survivor: usize) -> Option<Vec<usize>> {
    let sets: BTreeSet<_> =
        world.agents().iter().filter_map(|agent| agent.consensus.seats()).collect();
    // Not while the voters change: nobody could say what a majority is.
    let [[voters]] = sets.iter().map(Vec::as_slice).collect::<Vec<_>>()[..] else { return None };
    if world.has_copies() || world.numbers().any(|n| world.node(n).held) {
        return None;
    }
    let cluster = world.checker.newest().cluster();
    let knows = world.agent(survivor).is_some_and(|a| a.consensus.ledger().cluster() == cluster);
    if cluster.is_none() || !knows {
        return None;
    }
    // Nor before everybody has heard of an earlier recovery, whose voters are not those of
    // before; least of all while the one who was recovered from is only away.
    let newest = world.checker.newest().head().index;
    let knows_all = |agent: &Agent| agent.consensus.ledger().head().index + JUMP / 2 > newest;
    let founder = *world.recovered_on.lock().unwrap();
    let there = founder.is_none_or(|number| world.agent(number).is_some());
    if !there || !world.agents().iter().all(|agent| knows_all(agent)) {
        return None;
    }
    let others = voters.iter().filter_map(|(_, node)| world.machine_of((*node)?));
    let lost: Vec<_> = others.filter(|n| *n != survivor).take(voters.len() / 2 + 1).collect();
    if lost.len() <= voters.len() / 2 {
        return None;
    }
    world.trace.say(|| format!("lost for good: {lost:?}"));
    world.trace.count("majorities lost");
    world.checker.may_recover();
    for number in &lost {
        world.wipe(*number).await;
        world.node(*number).held = true;
    }
    Some(lost)
}

/// Most voters are lost for good, all at once; the operator founds again from
/// a survivor.
pub(crate) async fn disaster(world: &Arc<World>, survivor: usize) {
    let cluster = world.checker.newest().cluster();
    let Some(lost) = lose_majority(world, survivor).await else { return };
    let world = Arc::clone(world);
    tokio::spawn(async move {
        let mut survivor = survivor;
        let survivors: Vec<_> = world.numbers().filter(|n| !lost.contains(n)).collect();
        let next = |survivor| {
            let at = survivors.iter().position(|n| *n == survivor).unwrap_or(0);
            survivors[(at + 1) % survivors.len()]
        };
        // What broke off half way may have founded: then no other may.
        let mut begun = false;
        for _ in 0..TRIES {
            tokio::time::sleep(AGAIN).await;
            let Some(agent) = world.agent(survivor) else {
                survivor = if begun { survivor } else { next(survivor) };
                continue;
            };
            if agent.started.elapsed() < MEETING {
                continue;
            }
            let consensus = agent.consensus.clone();
            let recovery = agent.process.spawn(async move { consensus.recover().await });
            let answer = recovery.await;
            world.trace.say(|| format!("recover on n{survivor}: {answer:?}"));
            match answer {
                Ok(Ok(_)) => {
                    world.trace.count("recoveries");
                    *world.recovered_on.lock().unwrap() = Some(survivor);
                    break;
                }
                // A leader needs a while to notice that it is one no more; and who is no voter
                // goes by what it has heard of them.
                Ok(Err(
                    RecoverError::Healthy(_)
                    | RecoverError::Hearsay { .. }
                    | RecoverError::NoLedger,
                )) => {
                    survivor = next(survivor);
                }
                // In a while it may: nothing has begun.
                Ok(Err(
                    RecoverError::Majority(_)
                    | RecoverError::DuplicateIdentity
                    | RecoverError::Elsewhere,
                )) => {}
                _ => begun = true,
            }
        }
        come_back(&world, lost, cluster).await;
    });
}

/// As an autoscaler does it: the machines go at once, their Nodes a while later. Nobody helps the
/// survivors. Then new machines come under the old names.
pub(crate) async fn scale_down(world: &Arc<World>, survivor: usize, after: Duration) {
    let cluster = world.checker.newest().cluster();
    if world.schedule.listed {
        return;
    }
    let Some(lost) = lose_majority(world, survivor).await else { return };
    let world = Arc::clone(world);
    tokio::spawn(async move {
        tokio::time::sleep(after).await;
        world.api.lock().unwrap().deleted.extend(&lost);
        let before = world.checker.newest().head().index;
        while world.checker.newest().head().index < before + JUMP / 2 {
            tokio::time::sleep(AGAIN).await;
        }
        world.api.lock().unwrap().deleted.retain(|number| !lost.contains(number));
        come_back(&world, lost, cluster).await;
    });
}

/// Machines with new disks join again. A list of founders whose disks are new founds again where it
/// hears of no cluster: so they come back one after another, each to somebody who knows it.
async fn come_back(world: &Arc<World>, lost: Vec<usize>, cluster: Option<ClusterId>) {
    for number in lost {
        while world.network.has_cuts() || !is_known(world, cluster) {
            tokio::time::sleep(AGAIN).await;
        }
        world.node(number).held = false;
        world.start(number);
        let joined = || world.agent(number).is_some_and(|agent| agent.consensus.joined());
        let patience = tokio::time::Instant::now() + JOIN;
        while !joined() && tokio::time::Instant::now() < patience {
            tokio::time::sleep(AGAIN / 4).await;
        }
    }
}
