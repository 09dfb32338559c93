//! Mesh topology: decides which connections to open and which to close. No I/O.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use weft_proto::id::NodeId;

/// Largest number of members for which every node connects to every other node.
pub const MAX_FULL_MESH_SIZE: usize = 16;
/// Number of connections to random members that a node maintains in a cluster that is too large for
/// a full mesh.
pub const MIN_NEIGHBORS: usize = 8;
/// Number of connections above which a node closes idle ones. If it were equal to
/// [`MIN_NEIGHBORS`], one end could close its ninth connection, which the other end needs as its
/// eighth and would keep reopening.
pub(crate) const MAX_NEIGHBORS: usize = 2 * MIN_NEIGHBORS;
/// Connections that have been idle for this long may be closed.
const IDLE_CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of dials per periodic check of the mesh connections, so that a restart does not
/// cause a connection storm.
pub const MAX_DIALS_PER_ROUND: usize = 4;

/// Selects the nodes to dial now from `missing`, the live members that are not connected.
pub fn select_dials(
    me: NodeId,
    missing: &[NodeId],
    connected: usize,
    full_mesh: bool,
    capacity: usize,
    rng: &mut impl RngExt,
) -> Vec<NodeId> {
    let needed = if full_mesh { missing.len() } else { MIN_NEIGHBORS.saturating_sub(connected) };
    let count = needed.min(capacity).min(MAX_DIALS_PER_ROUND);
    let chosen: Vec<_> = missing.sample(rng, count).copied().collect();
    // In a full mesh the node with the smaller id dials. The other node also dials occasionally,
    // because NAT may block the first. In a large cluster two nodes rarely select each other.
    chosen.into_iter().filter(|node| !full_mesh || me < *node || rng.random_ratio(1, 4)).collect()
}

/// Selects the connections to close, given how long each has been idle.
pub fn select_closes(conns: &[(NodeId, Duration)], kept: &[NodeId]) -> Vec<NodeId> {
    let mut idle: Vec<_> = conns
        .iter()
        .filter(|(node, idle)| *idle >= IDLE_CLOSE_TIMEOUT && !kept.contains(node))
        .collect();
    idle.sort_by_key(|(_, idle)| std::cmp::Reverse(*idle));
    idle.iter().take(conns.len().saturating_sub(MAX_NEIGHBORS)).map(|(node, _)| *node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    #[test]
    fn dials_what_is_missing_and_no_more() {
        let mut rng = rand::rng();
        let missing: Vec<_> = (2..100).map(id).collect();
        let mut count = |connected, full_mesh, capacity| {
            select_dials(id(1), &missing, connected, full_mesh, capacity, &mut rng).len()
        };
        assert_eq!(count(0, false, usize::MAX), MAX_DIALS_PER_ROUND);
        assert_eq!(count(MIN_NEIGHBORS - 1, false, usize::MAX), 1);
        assert_eq!(count(MIN_NEIGHBORS, false, usize::MAX), 0);
        assert_eq!(count(0, false, 2), 2);
        assert_eq!(count(30, true, usize::MAX), MAX_DIALS_PER_ROUND);
    }

    #[test]
    fn closes_only_idle_connections_above_the_maximum() {
        let idle = |n: u8| if n.is_multiple_of(2) { IDLE_CLOSE_TIMEOUT } else { Duration::ZERO };
        let conns = |count: u8| (0..count).map(|n| (id(n), idle(n))).collect::<Vec<_>>();
        assert!(select_closes(&conns(16), &[]).is_empty());
        let closed = select_closes(&conns(19), &[id(0)]);
        assert_eq!(closed.len(), 3);
        assert!(closed.iter().all(|node| node.0[0] % 2 == 0 && node.0[0] != 0));
        assert_eq!(select_closes(&conns(60), &[]).len(), 30, "busy ones stay");
    }
}
