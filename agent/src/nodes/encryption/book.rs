//! What the members say of the keys of their tunnels. Kept on disk, so that an agent that starts
//! while nobody answers still encrypts. Pure, but for the file.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use rand::seq::IteratorRandom;
use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{TunnelKey, TunnelKeyAsk, TunnelKeys};

use super::statement;
use weft_host::{files, machine};
use weft_mesh::identity::node_id;

/// Name of the file in STATE_DIR.
pub(crate) const FILE: &str = "tunnel-keys.json";

/// The book of statements.
#[derive(Debug, Clone, Default)]
pub(crate) struct Book {
    path: PathBuf,
    known: BTreeMap<NodeId, TunnelKey>,
    own: Option<(NodeId, TunnelKey)>,
}

/// The greatest counts.
fn stamp(said: &TunnelKey) -> (u64, u32) {
    (said.session, said.version)
}

impl Book {
    /// Reads the book of a state directory; a damaged one is as good as none, since the others are
    /// asked again.
    pub(crate) fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let known: Option<Vec<TunnelKey>> =
            files::read_json_or_none(&path, "the other nodes are asked for their keys");
        let mut book = Self { path, ..Self::default() };
        for said in known.unwrap_or_default() {
            book.offer(said, |_| true);
        }
        book
    }

    /// Writes the book; how many bytes it has.
    pub(crate) fn store(&self) -> io::Result<usize> {
        let known: Vec<&TunnelKey> = self.known.values().collect();
        // In one line: with one for each number it would be four times as long.
        let text = files::seal(&serde_json::to_vec(&known)?);
        files::replace(&self.path, &text, files::PRIVATE)?;
        Ok(text.len())
    }

    /// True for a statement that is newer than what is known; for the first one of a node only if it
    /// `may` have one.
    pub(crate) fn wants(&self, said: &TunnelKey, may: impl Fn(NodeId) -> bool) -> bool {
        let node = node_id(&said.identity);
        self.known.get(&node).map_or_else(|| may(node), |known| stamp(known) < stamp(said))
    }

    /// Takes a statement that is wanted and signed. True: it is news. The signature comes last, since
    /// checking it takes by far the longest.
    pub(crate) fn offer(&mut self, said: TunnelKey, may: impl Fn(NodeId) -> bool) -> bool {
        let signer = if self.wants(&said, may) { statement::check(&said) } else { None };
        let Some(node) = signer else { return false };
        self.known.insert(node, said);
        true
    }

    /// What a node says, this one included.
    pub(crate) fn of(&self, node: NodeId) -> Option<&TunnelKey> {
        match &self.own {
            Some((me, said)) if *me == node => Some(said),
            _ => self.known.get(&node),
        }
    }

    /// Of these lives, by node and incarnation, those in which the node has said nothing that is
    /// known here.
    pub(crate) fn lacking(&self, lives: impl Iterator<Item = (NodeId, u64)>) -> Vec<(NodeId, u64)> {
        let is_silent = |(node, life): &(NodeId, u64)| {
            self.known.get(node).is_none_or(|said| said.session < *life)
        };
        lives.filter(is_silent).collect()
    }

    /// Some of the nodes that have said something, by chance.
    pub(crate) fn some(&self, most: usize) -> Vec<NodeId> {
        self.known.keys().copied().choose_multiple(&mut machine::rng(), most)
    }

    /// What is known of those that are asked about.
    pub(crate) fn answer(&self, asked: &TunnelKeyAsk) -> TunnelKeys {
        let nodes: BTreeSet<NodeId> =
            asked.nodes.iter().take(TunnelKeys::MOST).copied().collect_tree();
        TunnelKeys { keys: nodes.iter().filter_map(|node| self.of(*node)).cloned().collect() }
    }

    /// True if some node has a key, this one included.
    pub(crate) fn has_keys(&self) -> bool {
        let own = self.own.iter().map(|(_, said)| said);
        self.known.values().chain(own).any(|said| said.key.is_some())
    }

    /// Forgets who is no longer a member of the cluster.
    pub(crate) fn keep(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.known.retain(|node, _| is_member(*node));
    }

    /// Sets what this node says.
    pub(crate) fn set_own(&mut self, said: TunnelKey) {
        self.own = Some((node_id(&said.identity), said));
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::frame::Frame;

    use super::*;
    use weft_mesh::Identity;
    use weft_testkit::TempDir;

    fn identities<const N: usize>() -> [Identity; N] {
        [(); N].map(|()| Identity::generate().unwrap())
    }

    fn said(identity: &Identity, session: u64, version: u32) -> TunnelKey {
        statement::sign(identity, session, version, Some([version as u8; 32]), 6786)
    }

    #[test]
    fn the_newest_word_of_a_member_counts() {
        let [node, stranger] = identities();
        let mut book = Book::default();
        let may = |id: NodeId| id == node.node();
        assert!(!book.offer(said(&stranger, 5, 1), may), "no member");
        assert!(book.offer(said(&node, 5, 2), may));
        assert!(!book.offer(said(&node, 5, 2), may), "known");
        assert!(!book.offer(said(&node, 5, 1), may) && !book.offer(said(&node, 4, 9), may));
        let forged = TunnelKey { session: 6, ..said(&node, 5, 3) };
        assert!(!book.offer(forged, may));
        let swapped = TunnelKey { identity: *node.public(), ..said(&stranger, 6, 1) };
        assert!(!book.offer(swapped, may));
        assert_eq!(book.of(node.node()), Some(&said(&node, 5, 2)));
        assert!(book.offer(said(&node, 5, 3), may) && book.offer(said(&node, 6, 1), may));
        assert_eq!(book.of(node.node()), Some(&said(&node, 6, 1)));
        book.keep(|_| false);
        assert_eq!(book.of(node.node()), None);
    }

    #[test]
    fn who_has_begun_a_new_life_is_asked_again() {
        let [a, b, c] = identities();
        let mut book = Book::default();
        assert!(book.offer(said(&a, 5, 1), |_| true) && book.offer(said(&b, 5, 1), |_| true));
        let lives = [(a.node(), 5), (b.node(), 6), (c.node(), 1)];
        assert_eq!(book.lacking(lives.into_iter()), lives[1..]);
    }

    #[test]
    fn questions_are_answered_once_and_within_limits() {
        let [me, other, unknown] = identities();
        let mut book = Book::default();
        assert!(!book.has_keys());
        book.set_own(said(&me, 5, 1));
        assert!(book.offer(said(&other, 5, 1), |_| true) && book.has_keys());
        let asked = [&me, &other, &unknown].map(Identity::node).repeat(100);
        let mut answer = book.answer(&TunnelKeyAsk { nodes: asked }).keys;
        answer.sort_by_key(|said| said.identity != *me.public());
        assert_eq!(answer, [said(&me, 5, 1), said(&other, 5, 1)]);

        let longest =
            TunnelKey { session: u64::MAX, version: u32::MAX, port: u16::MAX, ..said(&me, 5, 1) };
        let keys = vec![longest; TunnelKeys::MOST];
        Frame::new(&TunnelKeys { keys }).unwrap();
        Frame::new(&TunnelKeyAsk { nodes: vec![me.node(); TunnelKeys::MOST] }).unwrap();
    }

    #[test]
    fn the_file_is_believed_as_little_as_anybody() {
        let dir = TempDir::new();
        let [a, b] = identities();
        let mut book = Book::open(&dir);
        assert!(book.offer(said(&a, 5, 1), |_| true) && book.offer(said(&b, 5, 1), |_| true));
        book.store().unwrap();
        assert_eq!(Book::open(&dir).known, book.known);
        let forged = TunnelKey { key: None, ..said(&b, 5, 1) };
        files::replace_json(&dir.join(FILE), &[said(&a, 5, 1), forged]).unwrap();
        assert_eq!(Book::open(&dir).known.into_keys().collect::<Vec<_>>(), [a.node()]);
        std::fs::write(dir.join(FILE), "[{").unwrap();
        assert!(Book::open(&dir).known.is_empty());
    }
}
