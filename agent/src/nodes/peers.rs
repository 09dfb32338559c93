//! Where peers were last seen: kept on disk, so that an agent that starts
//! while nobody answers still knows where its routes must point. `overlay.rs` says why its
//! file is another.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use rand::seq::SliceRandom;
use weft_host::collections::CollectTree;
use weft_ipam::ledger::Ledger;
use weft_proto::id::NodeId;
use weft_proto::names::virtual_address;

use weft_host::files;
use weft_host::merge_join::merge_join;
use weft_kube::contacts::contact;
use weft_mesh::net::{Liveness, Member, MeshView};

/// Name of the file in STATE_DIR.
pub(crate) const FILE: &str = "peers.json";

/// Dead nodes that the ledger does not know: removed, or their name is another's now. What
/// a node had seen of the ledger must be known here, or it may have joined since. But where so many
/// are told of that no new node could be, none of this counts: a liar says what it likes.
pub fn departed(view: &MeshView, ledger: &Ledger) -> Vec<NodeId> {
    let (known, full) = (ledger.head().index, view.is_full());
    let members = view.members.iter();
    members
        .filter(|(_, m)| full || m.liveness == Liveness::Dead && m.record.ledger_index <= known)
        .map(|(node, _)| *node)
        .filter(|node| ledger.member(*node).is_none())
        .collect()
}

fn lives(member: &Member) -> bool {
    member.liveness != Liveness::Dead
}

/// Those of the addresses that living nodes have, this one included.
fn taken(view: &MeshView, addresses: impl Iterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
    let addresses: BTreeSet<IpAddr> = addresses.collect_tree();
    if addresses.is_empty() {
        return addresses;
    }
    let living = view.members.values().filter(|member| lives(member));
    let theirs = living.flat_map(|member| member.record.underlay.iter().copied());
    theirs.filter(|address| addresses.contains(address)).collect_tree()
}

/// The book of addresses.
#[derive(Debug, Clone)]
pub struct PeerBook {
    path: PathBuf,
    known: BTreeMap<NodeId, Vec<IpAddr>>,
    /// Nodes in the book that the mesh did not know when it was last asked.
    untold: Vec<NodeId>,
}

impl PeerBook {
    /// Reads the book of a state directory; a damaged one is as good as none, since gossip
    /// fills it again.
    pub fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let known = files::read_json_or_none(&path, "starting with an empty book of peers");
        Self { path, known: known.unwrap_or_default(), untold: Vec::new() }
    }

    /// Learns from the mesh; true if something is new.
    ///
    /// An address may have gone to another machine since its node fell silent: with a lease of
    /// DHCP, with new hardware. Who lives has it. Else packets for the living node would be
    /// addressed to the dead one.
    pub fn learn(&mut self, view: &MeshView, me: NodeId) -> bool {
        let (mut news, mut silent) = (Vec::new(), Vec::new());
        self.untold.clear();
        for (node, known, member) in merge_join(&self.known, &view.members) {
            if member.is_none() {
                self.untold.push(*node);
            }
            if *node == me {
                continue;
            }
            let told = member.map(|member| &member.record.underlay).filter(|all| !all.is_empty());
            if member.is_some_and(lives) {
                let moved = told.filter(|told| known != Some(*told));
                news.extend(moved.map(|told| (*node, Some(told.clone()))));
            } else {
                silent.extend(told.or(known).map(|underlay| (*node, known, underlay)));
            }
        }
        let taken = taken(view, silent.iter().flat_map(|(.., underlay)| underlay.iter().copied()));
        for (node, known, underlay) in silent {
            let left = underlay.iter().copied().filter(|address| !taken.contains(address));
            let left = Some(left.collect::<Vec<_>>()).filter(|left| !left.is_empty());
            if known != left.as_ref() {
                news.push((node, left));
            }
        }
        let is_news = !news.is_empty();
        for (node, underlay) in news {
            match underlay {
                Some(underlay) => drop(self.known.insert(node, underlay)),
                None => drop(self.known.remove(&node)),
            }
        }
        is_news
    }

    /// Forgets who is no longer a member of the cluster, of those whom the mesh did not know when
    /// this book last [learned](Self::learn) from it.
    pub fn keep(&mut self, is_member: impl Fn(NodeId) -> bool) {
        for node in self.untold.drain(..).filter(|node| !is_member(*node)) {
            self.known.remove(&node);
        }
    }

    /// Where to send packets for a node: its first address of a family that this node has too, by
    /// its `own` addresses, the preferred one first. If both nodes have both families, and do not
    /// prefer the same, it is IPv4: each encrypted tunnel lets in one address, so both ends have to
    /// use the same family.
    pub(crate) fn address(&self, node: NodeId, own: &[IpAddr]) -> Option<IpAddr> {
        let known = self.known.get(&node)?;
        if own.is_empty() {
            return known.first().copied();
        }
        // Only a node behind NAT has more than one address of a family.
        if known.iter().filter(|ip| ip.is_ipv4()).count() > 1
            && let Some(address) = known.iter().find(|ip| **ip == virtual_address(&node.0))
        {
            return own.iter().any(IpAddr::is_ipv4).then_some(*address);
        }
        let prefers_ipv6 = |these: &[IpAddr], those: &[IpAddr]| {
            let shared = |ip: &&IpAddr| those.iter().any(|other| other.is_ipv6() == ip.is_ipv6());
            these.iter().find(shared).map(IpAddr::is_ipv6)
        };
        let ipv6 = prefers_ipv6(own, known)? && prefers_ipv6(known, own)?;
        known.iter().find(|ip| ip.is_ipv6() == ipv6).copied()
    }

    /// Where everybody was seen.
    pub fn places(self) -> BTreeMap<NodeId, Vec<IpAddr>> {
        self.known
    }

    /// Some of the peers, by chance, as targets to dial.
    pub(crate) fn some(&self, most: usize, port: u16) -> Vec<String> {
        let mut known: Vec<_> = self.known.values().filter_map(|list| list.first()).collect();
        known.shuffle(&mut rand::rng());
        known.into_iter().take(most).map(|ip| contact(*ip, port)).collect()
    }

    /// Writes the book.
    pub fn store(&self) -> io::Result<()> {
        files::replace_json(&self.path, &self.known)
    }
}

#[cfg(test)]
impl PeerBook {
    /// A book in memory.
    pub(crate) fn of(known: impl IntoIterator<Item = (NodeId, Vec<IpAddr>)>) -> Self {
        Self { path: PathBuf::new(), known: known.into_iter().collect(), untold: Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use proptest::prelude::*;
    use weft_proto::id::ClusterId;
    use weft_proto::ledger::Op;
    use weft_proto::wire::v1::NodeRecord;

    use super::*;
    use weft_testkit::ledger::ledger_of;

    fn view(members: &[(u8, &str, Liveness)]) -> MeshView {
        let member = |(n, underlay, liveness): &(u8, &str, Liveness)| {
            let record = NodeRecord {
                underlay: vec![underlay.parse().unwrap()],
                ..NodeRecord::new(NodeId([*n; 16]), format!("n{n}"), 1)
            };
            (NodeId([*n; 16]), Member { record: Arc::new(record), liveness: *liveness })
        };
        MeshView { members: members.iter().map(member).collect() }
    }

    #[test]
    fn who_lives_has_the_address() {
        let [me, a, b] = [1, 2, 3].map(|n| NodeId([n; 16]));
        let [ip2, ip3] = ["192.0.2.2", "192.0.2.3"].map(|ip| Some(ip.parse().unwrap()));
        let own = ["192.0.2.1".parse().unwrap()];
        let mut book = PeerBook::of([]);
        use Liveness::{Alive, Dead};
        assert!(book.learn(&view(&[(2, "192.0.2.2", Alive), (3, "192.0.2.3", Alive)]), me));
        assert!(!book.learn(&view(&[(2, "192.0.2.2", Dead), (3, "192.0.2.3", Alive)]), me));
        assert_eq!(book.address(a, &own), ip2, "it may be cut off, and its pods run");
        // The other machine comes back with the address of the first.
        let moved = view(&[(2, "192.0.2.2", Dead), (3, "192.0.2.2", Alive)]);
        assert!(book.learn(&moved, me));
        assert_eq!((book.address(a, &own), book.address(b, &own)), (None, ip2));
        assert!(!book.learn(&moved, me));
        // Also if it is this node that has it now, and nobody but the book knows of the other.
        let mut book = PeerBook::of([(a, vec![ip2.unwrap()]), (b, vec![ip3.unwrap()])]);
        assert!(book.learn(&view(&[(1, "192.0.2.2", Alive)]), me));
        assert_eq!((book.address(a, &own), book.address(b, &own)), (None, ip3));
    }

    /// What the book should say, found out for each node by itself.
    fn learned(
        known: &BTreeMap<NodeId, Vec<IpAddr>>,
        view: &MeshView,
        me: NodeId,
    ) -> BTreeMap<NodeId, Vec<IpAddr>> {
        let living = view.members.iter().filter(|(node, _)| view.is_alive(**node));
        let living: Vec<_> = living.flat_map(|(_, m)| m.record.underlay.clone()).collect();
        let nodes: BTreeSet<_> = known.keys().chain(view.members.keys()).copied().collect();
        let address = |node: &NodeId| {
            let known = known.get(node).cloned().unwrap_or_default();
            let member = view.members.get(node).filter(|_| *node != me);
            let told = member.map(|m| m.record.underlay.clone()).filter(|all| !all.is_empty());
            let mut at = told.unwrap_or(known);
            at.retain(|ip| *node == me || view.is_alive(*node) || !living.contains(ip));
            at
        };
        let all = nodes.into_iter().map(|node| (node, address(&node)));
        all.filter(|(_, at)| !at.is_empty()).collect()
    }

    proptest! {
        /// The book is walked side by side with the mesh, and nobody is looked up.
        #[test]
        fn the_book_says_what_the_mesh_told_last(
            views in prop::collection::vec(
                (
                    prop::collection::btree_map(
                        0..6u8,
                        (prop::collection::vec(0..6u8, 0..3), 0..3u8),
                        0..6,
                    ),
                    prop::collection::btree_set(0..6u8, 0..6),
                ),
                1..6,
            ),
        ) {
            let node = |n: u8| NodeId([n; 16]);
            let mut book = PeerBook::of([]);
            for (members, joined) in views {
                let member = |(n, (underlay, liveness)): (u8, (Vec<u8>, u8))| {
                    let underlay = underlay.into_iter().map(|n| [192, 0, 2, n].into()).collect();
                    let record = NodeRecord { underlay, ..NodeRecord::new(node(n), "x", 1) };
                    let all = [Liveness::Alive, Liveness::Suspect, Liveness::Dead];
                    let liveness = all[usize::from(liveness)];
                    (node(n), Member { record: Arc::new(record), liveness })
                };
                let view = MeshView { members: members.into_iter().map(member).collect() };
                let mut expected = learned(&book.known, &view, node(0));
                let is_news = expected != book.known;
                prop_assert_eq!(book.learn(&view, node(0)), is_news);
                prop_assert_eq!(&book.known, &expected);
                let is_member = |n: NodeId| joined.iter().any(|joined| node(*joined) == n);
                book.keep(is_member);
                expected.retain(|n, _| is_member(*n) || view.members.contains_key(n));
                prop_assert_eq!(&book.known, &expected);
            }
        }
    }

    #[test]
    fn only_the_dead_that_the_ledger_does_not_know_have_departed() {
        let node = |n: u8| NodeId([n; 16]);
        let ranges = vec!["10.0.0.0/24".parse().unwrap()];
        let join = |n: u8, name: &str, replace| Op::Join {
            node: node(n),
            name: name.into(),
            ranges: ranges.clone(),
            replace,
        };
        let cluster = ClusterId([7; 16]);
        let ops = [
            Op::Found { cluster, ranges: ranges.clone(), quarantine_ms: 500 },
            join(1, "n1", false),
            join(2, "n2", false),
            join(3, "n3", false),
            // Reinstalled: the same name, another identity.
            join(4, "n3", true),
            Op::Evict { node: node(2) },
        ];
        let ledger = ledger_of(ops);
        let member = |n: u8, liveness, ledger_index| {
            let record = NodeRecord { ledger_index, ..NodeRecord::new(node(n), "x", 1) };
            (node(n), Member { record: record.into(), liveness })
        };
        let members = [
            member(1, Liveness::Dead, 6),
            member(2, Liveness::Dead, 5),
            member(3, Liveness::Dead, 4),
            member(4, Liveness::Alive, 6),
            // Not joined yet.
            member(5, Liveness::Alive, 0),
            member(6, Liveness::Suspect, 0),
            // It has seen more of the ledger than this node, perhaps that it joined.
            member(7, Liveness::Dead, 7),
        ];
        let mut view = MeshView { members: members.into() };
        assert_eq!(departed(&view, &ledger), [node(2), node(3)]);
        // A crowd that somebody has made up leaves no room for new nodes.
        let ghost = |n: u16| {
            let mut id = [0xee; 16];
            id[..2].copy_from_slice(&n.to_be_bytes());
            let record =
                NodeRecord { ledger_index: u64::MAX, ..NodeRecord::new(NodeId(id), "ghost", 1) };
            (NodeId(id), Member { record: record.into(), liveness: Liveness::Alive })
        };
        view.members.extend((0..10_000).map(ghost));
        assert_eq!(departed(&view, &ledger).len(), view.members.len() - 2, "all but the members");
    }
}
