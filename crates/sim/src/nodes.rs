//! The API server of a simulated cluster: which machines have a Node, and whether it answers.
//! The leader moves the votes of those whose Nodes were deleted, and evicts them, as in
//! the agent's `kubernetes::departures`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::{Instant, sleep};
use weft_proto::id::NodeId;

use super::agent::Agent;
use super::run::evict;
use super::world::World;
use weft_agent::kubernetes::departures::LOOK;
use weft_cluster::consensus::Stay;
use weft_kube::departed::{Departed, Member, Nodes};
use weft_kube::recovery::Votes;
use weft_mesh::net::PeerNet;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct ApiServer {
    pub(crate) deleted: BTreeSet<usize>,
    pub(crate) away: bool,
    /// What the record of the cluster says.
    pub(crate) leaving: BTreeSet<NodeId>,
    /// The same of the voters, and its version.
    pub(crate) votes: (Votes, u64),
}

/// The first machines are those of the control plane.
const SERVERS: usize = 3;

/// As `departures::run`; what an agent knew before its start is forgotten.
pub(crate) async fn departures(world: Arc<World>, number: usize, agent: Arc<Agent>) {
    let mut departed = Departed::default();
    let mut nodes = Nodes::default();
    loop {
        sleep(LOOK).await;
        let role = agent.consensus.role();
        let now = Instant::now().into_std();
        read_record(&world, &agent, &mut departed);
        if !matches!(role, "leader" | "voter") {
            nodes = Nodes::default();
            departed.pause();
            continue;
        }
        {
            let server = world.api.lock().unwrap();
            // A watch that broke off: what was seen last stays.
            if !server.away {
                let there = world.numbers().filter(|n| !server.deleted.contains(n));
                let names = there.map(|n| format!("n{n}")).collect();
                nodes = Nodes { complete: true, names, ..Nodes::default() };
            }
        }
        let view = agent.mesh.view();
        let ledger = agent.consensus.ledger();
        let members: BTreeMap<_, _> = ledger
            .members()
            .map(|(id, m)| (id, Member { name: m.name.clone(), alive: view.is_alive(id) }))
            .collect();
        let own = format!("n{number}");
        let verdict = departed.evaluate(&nodes, &own, &members, now);
        if role != "leader" || world.api.lock().unwrap().away {
            continue;
        }
        let servers = (1..=SERVERS).filter_map(|n| ledger.node_by_name(&format!("n{n}")));
        agent.consensus.set_stays(servers.map(|node| (node, Stay::Lasts)).collect());
        if let Some(leaving) = departed.leaving(now) {
            world.api.lock().unwrap().leaving = leaving;
            read_record(&world, &agent, &mut departed);
        }
        for gone in verdict.evict {
            let name = members.get(&gone).map(|m| m.name.as_str()).unwrap_or_default();
            let whom = name.trim_start_matches('n').parse().unwrap_or(0);
            // The server has the last word.
            if world.api.lock().unwrap().deleted.contains(&whom) {
                world.trace.count("Nodes gone");
                evict(&world, number, whom, false);
            }
        }
    }
}

/// As `round::follow`.
fn read_record(world: &World, agent: &Agent, departed: &mut Departed) {
    let server = world.api.lock().unwrap();
    if !server.away {
        let ledger = agent.consensus.ledger();
        let is_member = |node| ledger.member(node).is_some();
        departed.learn(&server.leaving, is_member, Instant::now().into_std());
        agent.consensus.set_leaving(server.leaving.clone());
    }
}
