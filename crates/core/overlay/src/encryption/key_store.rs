//! Stores the members' signed statements of their WireGuard keys. They are persisted so that an
//! agent that starts while no peer responds can still encrypt. The file is the only I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use rand::seq::IteratorRandom;
use weft_host::{files, machine};
use weft_mesh::identity::node_id;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{TunnelKey, TunnelKeyQuery, TunnelKeys};

use super::statement;

/// Name of the file in `STATE_DIR` that stores the nodes' signed WireGuard keys.
pub(crate) const KEYS_FILE: &str = "tunnel-keys.json";

/// The latest key statement of each node.
#[derive(Debug, Clone, Default)]
pub(crate) struct KeyStore {
    path: PathBuf,
    known: BTreeMap<NodeId, TunnelKey>,
    own: Option<(NodeId, TunnelKey)>,
}

/// Returns the value that orders a node's signed WireGuard keys by age. The greatest is the newest.
fn sequence(statement: &TunnelKey) -> (u64, u32) {
    (statement.session, statement.version)
}

impl KeyStore {
    /// Loads the store from `state_dir`. A corrupt file is treated as empty, because the keys can
    /// be requested from peers again.
    pub(crate) fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(KEYS_FILE);
        let known: Option<Vec<TunnelKey>> =
            files::read_json_or_none(&path, "requesting the keys from the other nodes");
        let mut store = Self { path, ..Self::default() };
        for statement in known.unwrap_or_default() {
            store.try_insert(statement, |_| true);
        }
        store
    }

    /// Writes the store to disk, and returns the file size in bytes.
    pub(crate) fn save(&self) -> io::Result<usize> {
        let known: Vec<&TunnelKey> = self.known.values().collect();
        // Compact JSON: with one line per number, the file would be four times as large.
        files::replace_with_checksum(&self.path, &serde_json::to_vec(&known)?)
    }

    /// Returns true if `statement` (a node's signed WireGuard key) is newer than the stored one. A
    /// node's first statement is accepted only if `is_allowed` returns true for the node.
    pub(crate) fn would_accept(
        &self,
        statement: &TunnelKey,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> bool {
        let node = node_id(&statement.identity);
        self.known
            .get(&node)
            .map_or_else(|| is_allowed(node), |known| sequence(known) < sequence(statement))
    }

    /// Stores a statement (a node's signed WireGuard key) if it is acceptable and correctly signed,
    /// and returns true if so. The signature is verified last, because that is by far the slowest
    /// step.
    pub(crate) fn try_insert(
        &mut self,
        statement: TunnelKey,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> bool {
        let signer = if self.would_accept(&statement, is_allowed) {
            statement::verify(&statement)
        } else {
            None
        };
        let Some(node) = signer else { return false };
        self.known.insert(node, statement);
        true
    }

    /// Returns the signed WireGuard key of `node`, which may be this node.
    pub(crate) fn get(&self, node: NodeId) -> Option<&TunnelKey> {
        match &self.own {
            Some((me, statement)) if *me == node => Some(statement),
            _ => self.known.get(&node),
        }
    }

    /// Returns those of `incarnations` (node and incarnation) for which no current statement
    /// (signed WireGuard key) is stored.
    pub(crate) fn missing(
        &self,
        incarnations: impl Iterator<Item = (NodeId, u64)>,
    ) -> Vec<(NodeId, u64)> {
        let is_missing = |(node, incarnation): &(NodeId, u64)| {
            self.known.get(node).is_none_or(|statement| statement.session < *incarnation)
        };
        incarnations.filter(is_missing).collect()
    }

    /// Returns up to `limit` randomly chosen nodes whose statement (signed WireGuard key) is
    /// stored.
    pub(crate) fn random_nodes(&self, limit: usize) -> Vec<NodeId> {
        self.known.keys().copied().sample(&mut machine::rng(), limit)
    }

    /// Returns the stored statements (signed WireGuard keys) of the requested nodes.
    pub(crate) fn lookup(&self, request: &TunnelKeyQuery) -> TunnelKeys {
        let nodes: BTreeSet<NodeId> =
            request.nodes.iter().take(TunnelKeys::MAX_KEYS).copied().collect();
        TunnelKeys { keys: nodes.iter().filter_map(|node| self.get(*node)).cloned().collect() }
    }

    /// Returns true if any node, including this one, has a key.
    pub(crate) fn has_keys(&self) -> bool {
        let own = self.own.iter().map(|(_, statement)| statement);
        self.known.values().chain(own).any(|statement| statement.key.is_some())
    }

    /// Removes the signed WireGuard keys of nodes that are not cluster members.
    pub(crate) fn retain_members(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.known.retain(|node, _| is_member(*node));
    }

    /// Sets this node's own statement (its signed WireGuard key).
    pub(crate) fn set_own(&mut self, statement: TunnelKey) {
        self.own = Some((node_id(&statement.identity), statement));
    }
}

#[cfg(test)]
mod tests {
    use weft_mesh::Identity;
    use weft_proto::frame::Frame;
    use weft_testkit::TempDir;

    use super::*;

    fn identities<const N: usize>() -> [Identity; N] {
        [(); N].map(|()| Identity::generate().unwrap())
    }

    fn signed(identity: &Identity, session: u64, version: u32) -> TunnelKey {
        statement::sign(identity, session, version, Some([version as u8; 32]), 6786)
    }

    #[test]
    fn the_newest_statement_of_a_member_wins() {
        let [node, outsider] = identities();
        let mut store = KeyStore::default();
        let is_allowed = |id: NodeId| id == node.node();
        assert!(!store.try_insert(signed(&outsider, 5, 1), is_allowed), "not a member");
        assert!(store.try_insert(signed(&node, 5, 2), is_allowed));
        assert!(!store.try_insert(signed(&node, 5, 2), is_allowed), "known");
        assert!(
            !store.try_insert(signed(&node, 5, 1), is_allowed)
                && !store.try_insert(signed(&node, 4, 9), is_allowed)
        );
        let forged = TunnelKey { session: 6, ..signed(&node, 5, 3) };
        assert!(!store.try_insert(forged, is_allowed));
        let swapped = TunnelKey { identity: *node.public(), ..signed(&outsider, 6, 1) };
        assert!(!store.try_insert(swapped, is_allowed));
        assert_eq!(store.get(node.node()), Some(&signed(&node, 5, 2)));
        assert!(
            store.try_insert(signed(&node, 5, 3), is_allowed)
                && store.try_insert(signed(&node, 6, 1), is_allowed)
        );
        assert_eq!(store.get(node.node()), Some(&signed(&node, 6, 1)));
        store.retain_members(|_| false);
        assert_eq!(store.get(node.node()), None);
    }

    #[test]
    fn a_new_incarnation_needs_a_new_statement() {
        let [a, b, c] = identities();
        let mut store = KeyStore::default();
        assert!(
            store.try_insert(signed(&a, 5, 1), |_| true)
                && store.try_insert(signed(&b, 5, 1), |_| true)
        );
        let incarnations = [(a.node(), 5), (b.node(), 6), (c.node(), 1)];
        assert_eq!(store.missing(incarnations.into_iter()), incarnations[1..]);
    }

    #[test]
    fn lookups_are_deduplicated_and_fit_in_a_frame() {
        let [me, other, unknown] = identities();
        let mut store = KeyStore::default();
        assert!(!store.has_keys());
        store.set_own(signed(&me, 5, 1));
        assert!(store.try_insert(signed(&other, 5, 1), |_| true) && store.has_keys());
        let requested = [&me, &other, &unknown].map(Identity::node).repeat(100);
        let mut response = store.lookup(&TunnelKeyQuery { nodes: requested }).keys;
        response.sort_by_key(|statement| statement.identity != *me.public());
        assert_eq!(response, [signed(&me, 5, 1), signed(&other, 5, 1)]);

        let longest =
            TunnelKey { session: u64::MAX, version: u32::MAX, port: u16::MAX, ..signed(&me, 5, 1) };
        let keys = vec![longest; TunnelKeys::MAX_KEYS];
        Frame::new(&TunnelKeys { keys }).unwrap();
        Frame::new(&TunnelKeyQuery { nodes: vec![me.node(); TunnelKeys::MAX_KEYS] }).unwrap();
    }

    #[test]
    fn statements_from_the_file_are_verified_too() {
        let dir = TempDir::new();
        let [a, b] = identities();
        let mut store = KeyStore::open(&dir);
        assert!(
            store.try_insert(signed(&a, 5, 1), |_| true)
                && store.try_insert(signed(&b, 5, 1), |_| true)
        );
        store.save().unwrap();
        assert_eq!(KeyStore::open(&dir).known, store.known);
        let forged = TunnelKey { key: None, ..signed(&b, 5, 1) };
        files::replace_json(&dir.join(KEYS_FILE), &[signed(&a, 5, 1), forged]).unwrap();
        assert_eq!(KeyStore::open(&dir).known.into_keys().collect::<Vec<_>>(), [a.node()]);
        std::fs::write(dir.join(KEYS_FILE), "[{").unwrap();
        assert!(KeyStore::open(&dir).known.is_empty());
    }
}
