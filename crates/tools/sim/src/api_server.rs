//! The simulated API server: which machines have a Node object, and whether the server is up. As in
//! the agent's `kubernetes::departures`, the leader reassigns the votes of nodes whose Node was
//! deleted, and evicts them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::time::{Instant, sleep};
use weft_proto::api::ConsensusRole;
use weft_proto::id::NodeId;

use super::agent::Agent;
use super::run::evict;
use super::world::World;
use weft_cluster::consensus::NodeLifetime;
use weft_controller::departures::DEPARTURE_CHECK_INTERVAL;
use weft_kube::departed::{DepartureTracker, Nodes};
use weft_kube::recovery::RecoveryRecord;
use weft_kube::succession::NodeAgent;
use weft_mesh::net::PeerNet;

/// The state of the simulated API server.
#[derive(Debug, Default)]
pub(crate) struct ApiServer {
    pub(crate) deleted: BTreeSet<usize>,
    /// The node ID with which each machine has annotated its Node.
    pub(crate) agents: BTreeMap<usize, NodeId>,
    pub(crate) down: bool,
    /// The leaving nodes, as listed in the cluster record.
    pub(crate) leaving: BTreeSet<NodeId>,
    /// The recovery data in the cluster record, and its resource version.
    pub(crate) recovery_record: (RecoveryRecord, u64),
}

impl ApiServer {
    /// Returns the agents of those of the `machines` that have a Node, by Node name.
    pub(crate) fn node_agents(
        &self,
        machines: impl Iterator<Item = usize>,
    ) -> BTreeMap<String, NodeAgent> {
        let agent = |n| NodeAgent { id: self.agents.get(&n).copied(), ..NodeAgent::default() };
        let existing = machines.filter(|n| !self.deleted.contains(n));
        existing.map(|n| (format!("n{n}"), agent(n))).collect()
    }
}

/// Number of control plane machines. They have the lowest machine numbers.
const CONTROL_PLANE_SIZE: usize = 3;

/// Evicts the members whose Nodes were deleted, like the agent's `departures::run`. It keeps no
/// state across agent restarts.
pub(crate) async fn run_departures(world: Arc<World>, number: usize, agent: Arc<Agent>) {
    let mut departed = DepartureTracker::default();
    let mut nodes = Nodes::default();
    loop {
        sleep(DEPARTURE_CHECK_INTERVAL).await;
        let role = agent.consensus.role();
        let now = Instant::now().into_std();
        annotate_node(&world, number, agent.me);
        read_record(&world, &agent, &mut departed);
        if !role.votes() {
            nodes = Nodes::default();
            departed.reset_timers();
            continue;
        }
        {
            let server = world.api.lock().unwrap();
            // While the watch is interrupted, the last known state stays in use.
            if !server.down {
                nodes = Nodes {
                    complete: true,
                    agents: server.node_agents(world.numbers()),
                    ..Nodes::default()
                };
            }
        }
        let view = agent.mesh.view();
        let ledger = agent.consensus.ledger();
        let members = weft_controller::members(&ledger, &view);
        let own = format!("n{number}");
        let verdict = departed.evaluate(&nodes, &own, &members, now);
        if role != ConsensusRole::Leader || world.api.lock().unwrap().down {
            continue;
        }
        let servers =
            (1..=CONTROL_PLANE_SIZE).filter_map(|n| ledger.node_by_name(&format!("n{n}")));
        agent
            .consensus
            .set_lifetimes(servers.map(|node| (node, NodeLifetime::LongLived)).collect());
        if let Some(leaving) = departed.leaving(now) {
            world.api.lock().unwrap().leaving = leaving;
            read_record(&world, &agent, &mut departed);
        }
        for gone in verdict.evict {
            let name = members.get(&gone).map_or_default(|m| m.name.as_str());
            let target = name.trim_start_matches('n').parse().unwrap_or(0);
            // Confirm the deletion with the API server before evicting.
            if world.api.lock().unwrap().deleted.contains(&target) {
                world.trace.count("Nodes deleted");
                evict(&world, number, target, false);
            }
        }
    }
}

/// Publishes the agent's ID on its Node, like the agent's `own_node::reconcile`.
fn annotate_node(world: &World, number: usize, id: NodeId) {
    let mut server = world.api.lock().unwrap();
    if !server.down {
        server.agents.insert(number, id);
    }
}

/// Reads the members that are leaving the cluster from the simulated ConfigMap and passes them to
/// consensus, like the agent's `round::follow_record`.
fn read_record(world: &World, agent: &Agent, departed: &mut DepartureTracker) {
    let server = world.api.lock().unwrap();
    if !server.down {
        let ledger = agent.consensus.ledger();
        let is_member = |node| ledger.member(node).is_some();
        departed.learn(&server.leaving, is_member, Instant::now().into_std());
        agent.consensus.set_leaving(server.leaving.clone());
    }
}
