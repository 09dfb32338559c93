//! Which overlay address belongs to which node.
//!
//! Network policy needs this: packets from a node to the pods of other nodes come from its overlay
//! address, but policies name nodes by their other addresses.
//!
//! Nodes tell these addresses only by gossip, so they are kept on disk. Otherwise an agent that has
//! just started, and has heard of nobody yet, would refuse packets and end connections. The file
//! also tells where a member was that has fallen silent for good.
//!
//! `peers.rs` keeps another book of addresses, which forgets by other rules:
//!
//! - This one follows the ledger. It has all members, this node included, with the addresses that
//!   each had last.
//! - The book of peers follows the mesh, and is read before there is a ledger. It has everybody
//!   that was heard, member or not, but no address that another machine has now. Nodes in it are
//!   the first to be asked whether this node runs from a copy (`weft_mesh::membership::duplicate_identity`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_host::collections::CollectTree;
use weft_host::machine;
use weft_ipam::ledger::Ledger;
use weft_proto::api::MemberStatus;
use weft_proto::id::NodeId;

use crate::daemon::follow::write_pause;
use crate::daemon::{App, MEETING, SETTLE_AT_MOST};
use weft_host::active_since::ActiveSince;
use weft_host::merge_join::merge_join;
use weft_host::{aligned_timer, files, lock};
use weft_mesh::net::{MeshView, PeerNet};
use weft_policy::world::Change;

/// Name of the file in STATE_DIR.
const FILE: &str = "overlay.json";
/// Between two looks: in a large cluster some record changes all the time.
const LOOK: Duration = Duration::from_secs(1);

/// Addresses of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Known {
    underlay: Vec<IpAddr>,
    overlay: Vec<IpAddr>,
}

/// What is known of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Book {
    /// Position of the ledger that it agrees with.
    index: u64,
    nodes: BTreeMap<NodeId, Known>,
    /// The members' InternalIPs, which differ from their underlay addresses with `UPLINK`.
    #[serde(default)]
    internal_ips: BTreeMap<NodeId, Vec<IpAddr>>,
    /// `internal_ips` has changed since the last call of [`Self::learn`].
    #[serde(skip)]
    internal_ips_changed: bool,
    /// Members that do not answer. The mesh may have no record of some of them: it keeps records
    /// in memory only, so that of a dead node is lost once all others have restarted.
    #[serde(skip)]
    silent: ActiveSince<NodeId>,
}

impl Book {
    /// A damaged one is as good as none: gossip fills it again.
    fn open(path: &Path) -> Self {
        let follows = "nodes' overlay addresses are learned anew";
        files::read_json_or_none(path, follows).unwrap_or_default()
    }

    /// Learns from ledger and mesh; true if something is new. A member that is silent, or has just
    /// started and has no overlay address yet, keeps the addresses it had. Other nodes are
    /// forgotten.
    fn learn(&mut self, ledger: &Ledger, view: &MeshView) -> bool {
        self.index = ledger.head().index;
        let before = self.nodes.len();
        self.nodes.retain(|node, _| ledger.member(*node).is_some());
        let forgotten = self.nodes.len() != before;
        let moved = merge_join(&self.nodes, &view.members).filter_map(|(node, known, member)| {
            let (underlay, overlay) = member.map(|m| (&m.record.underlay, &m.record.overlay))?;
            let same = |known: &Known| (&known.underlay, &known.overlay) == (underlay, overlay);
            if known.is_some_and(same) || overlay.is_empty() || ledger.member(*node).is_none() {
                return None;
            }
            Some((*node, Known { underlay: underlay.clone(), overlay: overlay.clone() }))
        });
        let moved: Vec<_> = moved.collect();
        let news = std::mem::take(&mut self.internal_ips_changed) || forgotten || !moved.is_empty();
        self.nodes.extend(moved);
        news
    }

    /// Replaces the members' InternalIPs.
    pub(super) fn set_internal_ips(&mut self, internal_ips: &BTreeMap<NodeId, Vec<IpAddr>>) {
        self.internal_ips_changed |= self.internal_ips != *internal_ips;
        self.internal_ips.clone_from(internal_ips);
    }

    /// Notes which members do not answer.
    fn miss(&mut self, ledger: &Ledger, view: &MeshView, now: Instant) {
        let silent = ledger.members().filter(|(node, _)| !view.is_alive(*node));
        self.silent.note(silent.map(|(node, _)| node), now);
    }

    /// This member has not answered for long.
    fn is_missed(&self, node: NodeId, now: Instant) -> bool {
        self.silent.lasts(node, MEETING, now)
    }

    /// Members that have not answered for long and that the mesh does not know: for `agent status`
    /// they are as dead as the others.
    fn missed(&self, ledger: &Ledger, view: &MeshView, now: Instant) -> Vec<MemberStatus> {
        let missed = self.silent.lasting(MEETING, now);
        let member = |node: NodeId| {
            let known = self.nodes.get(&node).cloned().unwrap_or_default();
            Some(MemberStatus {
                id: node.to_string(),
                name: ledger.member(node)?.name.clone(),
                state: "dead".to_owned(),
                underlay: known.underlay,
                overlay: known.overlay,
                ..MemberStatus::default()
            })
        };
        missed.filter(|node| !view.members.contains_key(node)).filter_map(member).collect()
    }

    /// Every overlay address with the other addresses of its node, if `owns` says that it may be
    /// that node's.
    fn addresses(&self, owns: impl Fn(NodeId, IpAddr) -> bool) -> BTreeMap<IpAddr, Vec<IpAddr>> {
        let each = self.nodes.iter().flat_map(|(node, known)| {
            let own = known.overlay.iter().filter(|address| owns(*node, **address));
            let internal = self.internal_ips.get(node).into_iter().flatten();
            let internal = internal.filter(|address| !known.underlay.contains(address));
            let others: Vec<IpAddr> = internal.chain(&known.underlay).copied().collect();
            own.map(move |address| (*address, others.clone()))
        });
        each.collect_tree()
    }
}

/// One of this node's addresses and one of a peer's, of the same family: the peer's first that has one.
pub(crate) fn pair(own: &[IpAddr], theirs: &[IpAddr]) -> Option<(IpAddr, IpAddr)> {
    let like = |theirs: &IpAddr| own.iter().find(|own| own.is_ipv4() == theirs.is_ipv4());
    theirs.iter().find_map(|theirs| Some((*like(theirs)?, *theirs)))
}

impl App {
    /// Overlay addresses of a node: those that it tells, or else those that it had when it was last
    /// heard of, in whichever life of this agent.
    pub(crate) fn overlay_of(&self, node: NodeId) -> Vec<IpAddr> {
        match self.mesh.view().members.get(&node) {
            Some(member) if !member.record.overlay.is_empty() => member.record.overlay.clone(),
            _ => {
                let book = lock(&self.overlay.book);
                book.nodes.get(&node).map(|known| known.overlay.clone()).unwrap_or_default()
            }
        }
    }

    /// This member has not answered for longer than a start of its agent takes.
    pub(crate) fn is_missed(&self, node: NodeId) -> bool {
        lock(&self.overlay.book).is_missed(node, Instant::now())
    }

    /// Members that the mesh does not know.
    pub(crate) fn missed(&self, ledger: &Ledger, view: &MeshView) -> Vec<MemberStatus> {
        lock(&self.overlay.book).missed(ledger, view, Instant::now())
    }
}

/// Keeps the book, and tells the policy engine, if there is one, for ever.
pub(crate) async fn follow(app: Arc<App>) {
    let path: Arc<Path> = app.config.state_dir.join(FILE).into();
    let tell = |addresses| {
        if let Some(engine) = &app.policy {
            engine.changes(vec![Change::Overlay(addresses)]);
        }
    };
    // Before the API server can have told anything.
    let mut known = Book::open(&path);
    if app.config.uplink.is_empty() {
        known.internal_ips.clear();
    }
    let mut told = known.addresses(|_, _| true);
    *lock(&app.overlay.book) = known;
    tell(told.clone());
    let mut seen: Option<(Arc<Ledger>, Arc<MeshView>)> = None;
    let (mut unwritten, mut write_at) = (false, Instant::now());
    loop {
        aligned_timer::wait(LOOK).await;
        let (ledger, view) = (app.consensus.ledger(), app.mesh.view());
        let same_ledger = seen.as_ref().is_some_and(|(seen, _)| Arc::ptr_eq(seen, &ledger));
        let same_view = seen.as_ref().is_some_and(|(_, seen)| Arc::ptr_eq(seen, &view));
        let same_internal_ips = !lock(&app.overlay.book).internal_ips_changed;
        if ledger.cluster().is_some() && !(same_ledger && same_view && same_internal_ips) {
            let now = {
                let mut book = lock(&app.overlay.book);
                book.miss(&ledger, &view, Instant::now());
                // After a start the ledger may lack its last entries until somebody is heard.
                if ledger.head().index < book.index && app.life.started.elapsed() < SETTLE_AT_MOST {
                    continue;
                }
                let news = book.learn(&ledger, &view);
                unwritten |= news;
                // Any node can claim any address in its record. Only those count that lie in its
                // own blocks, so that no policy lets it in as somebody else.
                let owns = |node: NodeId, address: IpAddr| {
                    ledger.owner_of(address).is_some_and(|block| block.owner == node)
                };
                (news || !same_ledger).then(|| book.addresses(owns))
            };
            if let Some(now) = now.filter(|now| *now != told) {
                told.clone_from(&now);
                tell(now);
            }
            seen = Some((ledger, view));
        }
        if unwritten && Instant::now() >= write_at {
            let book = lock(&app.overlay.book).clone();
            write_at = Instant::now() + write_pause(book.nodes.len());
            unwritten = !store(&path, book).await;
        }
    }
}

/// Writes the file; its disk may be slow. Of one that is full the book of peers tells.
async fn store(path: &Arc<Path>, book: Book) -> bool {
    let path = Arc::clone(path);
    let stored = machine::blocking(move || files::replace_json(&path, &book)).await;
    stored.is_ok_and(|stored| stored.is_ok())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_proto::id::ClusterId;
    use weft_proto::ledger::Op;
    use weft_proto::wire::v1::NodeRecord;

    use super::*;
    use weft_mesh::net::{Liveness, Member};
    use weft_testkit::ledger::ledger_of;

    fn node(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn view(members: &[(u8, &[&str])]) -> MeshView {
        let member = |(n, overlay): &(u8, &[&str])| {
            let record = NodeRecord {
                underlay: vec![IpAddr::from([192, 0, 2, *n])],
                overlay: overlay.iter().map(|ip| ip.parse().unwrap()).collect(),
                ..NodeRecord::new(node(*n), format!("n{n}"), 1)
            };
            (node(*n), Member { record: record.into(), liveness: Liveness::Alive })
        };
        MeshView { members: members.iter().map(member).collect() }
    }

    /// A cluster of so many.
    fn cluster(members: u8) -> Vec<Op> {
        let (cluster, ranges) = (ClusterId([7; 16]), vec!["10.0.0.0/24".parse().unwrap()]);
        let join = |n: u8| Op::Join {
            node: node(n),
            name: format!("n{n}"),
            ranges: ranges.clone(),
            replace: false,
        };
        let found = Op::Found { cluster, ranges: ranges.clone(), quarantine_ms: 500 };
        std::iter::once(found).chain((1..=members).map(join)).collect()
    }

    #[test]
    fn a_member_that_nobody_tells_of_is_dead() {
        let ledger = ledger_of(cluster(3));
        let all = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"]), (3, &["10.0.0.17"])]);
        let two = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"])]);
        let (mut book, start) = (Book::default(), Instant::now());
        book.learn(&ledger, &all);
        book.miss(&ledger, &two, start);
        assert!(book.missed(&ledger, &two, start).is_empty(), "it may have just joined");
        book.miss(&ledger, &two, start + MEETING);
        let missed = book.missed(&ledger, &two, start + MEETING);
        let [third] = &missed[..] else { panic!("{missed:?}") };
        assert_eq!((third.name.as_str(), third.state.as_str()), ("n3", "dead"));
        assert_eq!(third.overlay, [IpAddr::from([10, 0, 0, 17])], "where it was");
        assert!(book.missed(&ledger, &all, start + MEETING).is_empty(), "somebody tells of it now");
    }

    #[test]
    fn an_agent_that_starts_anew_is_not_missed() {
        let ledger = ledger_of(cluster(2));
        let here = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"])]);
        let mut gone = here.clone();
        gone.members.get_mut(&node(2)).unwrap().liveness = Liveness::Dead;
        let (mut book, start) = (Book::default(), Instant::now());
        book.miss(&ledger, &gone, start);
        assert!(!book.is_missed(node(2), start + MEETING / 2));
        book.miss(&ledger, &here, start + MEETING / 2);
        book.miss(&ledger, &gone, start + MEETING);
        assert!(!book.is_missed(node(2), start + MEETING), "it was there meanwhile");
        let later = start + MEETING * 2;
        assert!(book.is_missed(node(2), later) && !book.is_missed(node(1), later));
        assert!(book.missed(&ledger, &gone, later).is_empty(), "the mesh has it");
    }

    proptest! {
        /// The book is walked side by side with the mesh, and nobody is looked up.
        #[test]
        fn it_says_what_each_member_told_last(
            views in prop::collection::vec(
                prop::collection::btree_map(0..7u8, 0..4usize, 0..7),
                1..6,
            ),
        ) {
            const TOLD: [&[&str]; 4] =
                [&[], &["10.0.0.1"], &["10.0.0.2"], &["10.0.0.2", "10.0.0.1"]];
            // Some of those in the mesh are no members.
            let ledger = ledger_of(cluster(4));
            let mut book = Book::default();
            for told in views {
                let told: Vec<_> = told.into_iter().map(|(n, words)| (n, TOLD[words])).collect();
                let view = view(&told);
                let mut expected = book.nodes.clone();
                for (node, Member { record, .. }) in &view.members {
                    if !record.overlay.is_empty() && ledger.member(*node).is_some() {
                        let (underlay, overlay) = (record.underlay.clone(), record.overlay.clone());
                        expected.insert(*node, Known { underlay, overlay });
                    }
                }
                let is_news = expected != book.nodes;
                prop_assert_eq!(book.learn(&ledger, &view), is_news);
                prop_assert_eq!(&book.nodes, &expected);
            }
        }
    }

    #[test]
    fn who_is_silent_keeps_its_address_until_it_is_removed() {
        let mut ops = cluster(2);
        let ledger = ledger_of(ops.clone());
        ops.push(Op::Evict { node: node(2) });
        let mut book = Book::default();
        // The third is no member.
        let all = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"]), (3, &["10.0.0.17"])]);
        assert!(book.learn(&ledger, &all) && !book.learn(&ledger, &all));
        // Just started, and not heard of.
        assert!(!book.learn(&ledger, &view(&[(1, &[])])));
        let own = |n| vec![IpAddr::from([192, 0, 2, n])];
        let ip = |n| IpAddr::from([10, 0, 0, n]);
        assert_eq!(book.addresses(|_, _| true), [(ip(1), own(1)), (ip(9), own(2))].into());
        assert_eq!(book.addresses(|who, _| who == node(1)), [(ip(1), own(1))].into());
        assert!(book.learn(&ledger, &view(&[(1, &["10.0.0.2"])])));
        assert!(book.learn(&ledger_of(ops), &all));
        assert_eq!(book.addresses(|_, _| true), [(ip(1), own(1))].into());
        let text = serde_json::to_string(&book).unwrap();
        assert_eq!(serde_json::from_str::<Book>(&text).unwrap(), book);
    }
}
