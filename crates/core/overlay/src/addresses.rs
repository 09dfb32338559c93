//! Maps overlay addresses to nodes.
//!
//! Network policy needs this: packets from a node to the pods of other nodes come from its overlay
//! address, but policies name nodes by their other addresses.
//!
//! Nodes publish these addresses only by gossip, so the table is persisted. Otherwise an agent that
//! has just started and has received no gossip yet would deny packets and terminate connections.
//! The file also holds the last addresses of members that are permanently down.
//!
//! `peers.rs` keeps a second address table, with different retention rules:
//!
//! - This table follows the ledger. It has all members, including this node, with their last known
//!   addresses.
//! - The peer address cache follows the mesh, and is loaded before a ledger exists. It has every
//!   node that was seen, member or not, but no address that now belongs to another machine. Its
//!   nodes are the first to be queried on whether this node is a clone
//!   (`weft_mesh::membership::duplicate_identity`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_cluster::consensus::ConsensusHandle;
use weft_config::Config;
use weft_health::{MAX_SETTLING_PERIOD, PEER_GRACE_PERIOD};
use weft_host::active_since::ActiveSince;
use weft_host::merge_join::merge_join;
use weft_host::paced_file::PacedFile;
use weft_host::{aligned_timer, files, lock};
use weft_ipam::ledger::Ledger;
use weft_mesh::MeshHandle;
use weft_mesh::net::{MeshView, PeerNet};
use weft_policy::engine::EngineHandle;
use weft_policy::world::Change;
use weft_proto::api::MemberStatus;
use weft_proto::id::NodeId;
use weft_proto::names::virtual_address;

use crate::peers::MIN_SAVE_INTERVAL;

/// Name of the file in `STATE_DIR` that stores the last known addresses of all members.
const OVERLAY_FILE: &str = "overlay.json";
/// Interval between updates of the members' address table. It uses polling, because in a large
/// cluster some gossip record is always changing.
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Addresses of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeAddresses {
    underlay: Vec<IpAddr>,
    overlay: Vec<IpAddr>,
}

/// The last known addresses of all members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OverlayTable {
    /// Ledger position that the table reflects.
    index: u64,
    nodes: BTreeMap<NodeId, NodeAddresses>,
    /// The members' InternalIPs, which differ from their underlay addresses with `UPLINK`.
    #[serde(default)]
    internal_ips: BTreeMap<NodeId, Vec<IpAddr>>,
    /// Whether `internal_ips` has changed since the last call of [`Self::update`].
    #[serde(skip)]
    internal_ips_changed: bool,
    /// Members that do not respond. The mesh may have no record of some of them: records are kept
    /// only in memory, so a dead node's record is lost once all other agents have restarted.
    #[serde(skip)]
    silent: ActiveSince<NodeId>,
}

impl OverlayTable {
    /// Loads the table. A corrupt file is treated as empty, because gossip refills it.
    fn open(path: &Path) -> Self {
        let consequence = "nodes' overlay addresses are learned anew";
        files::read_json_or_none(path, consequence).unwrap_or_default()
    }

    /// Loads the table from `STATE_DIR`.
    pub(crate) fn stored(config: &Config) -> Self {
        let mut table = Self::open(&config.state_dir.join(OVERLAY_FILE));
        if config.uplink.is_empty() {
            table.internal_ips.clear();
        }
        table
    }

    /// Updates the table from the ledger and the mesh, and returns true if it changed. A member
    /// that is down, or has just started and has no overlay address yet, keeps its previous
    /// addresses. Non-members are removed.
    fn update(&mut self, ledger: &Ledger, view: &MeshView) -> bool {
        self.index = ledger.head().index;
        let before = self.nodes.len();
        self.nodes.retain(|node, _| ledger.member(*node).is_some());
        let removed = self.nodes.len() != before;
        let moved = merge_join(&self.nodes, &view.members).filter_map(|(node, known, member)| {
            let (underlay, overlay) = member.map(|m| (&m.record.underlay, &m.record.overlay))?;
            let same =
                |known: &NodeAddresses| (&known.underlay, &known.overlay) == (underlay, overlay);
            if known.is_some_and(same) || overlay.is_empty() || ledger.member(*node).is_none() {
                return None;
            }
            Some((*node, NodeAddresses { underlay: underlay.clone(), overlay: overlay.clone() }))
        });
        let moved: Vec<_> = moved.collect();
        let changed =
            std::mem::take(&mut self.internal_ips_changed) || removed || !moved.is_empty();
        self.nodes.extend(moved);
        changed
    }

    /// Replaces the members' InternalIPs.
    pub(crate) fn set_internal_ips(&mut self, internal_ips: &BTreeMap<NodeId, Vec<IpAddr>>) {
        self.internal_ips_changed |= self.internal_ips != *internal_ips;
        self.internal_ips.clone_from(internal_ips);
    }

    /// Records which members do not respond.
    fn record_unresponsive(&mut self, ledger: &Ledger, view: &MeshView, now: Instant) {
        let silent = ledger.members().filter(|(node, _)| !view.is_alive(*node));
        self.silent.update(silent.map(|(node, _)| node), now);
    }

    /// Returns true if the member has been unresponsive for longer than the grace period.
    fn is_missing(&self, node: NodeId, now: Instant) -> bool {
        self.silent.has_lasted(node, PEER_GRACE_PERIOD, now)
    }

    /// Returns the members that are unresponsive beyond the grace period and unknown to the mesh.
    /// `agent status` shows them as dead, like those that the mesh knows.
    fn missing_from_mesh(
        &self,
        ledger: &Ledger,
        view: &MeshView,
        now: Instant,
    ) -> Vec<MemberStatus> {
        let missing = self.silent.active_for(PEER_GRACE_PERIOD, now);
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
        missing.filter(|node| !view.members.contains_key(node)).filter_map(member).collect()
    }

    /// Maps each overlay address to its node's other addresses. Skips those for which `owns`
    /// returns false.
    fn addresses(&self, owns: impl Fn(NodeId, IpAddr) -> bool) -> BTreeMap<IpAddr, Vec<IpAddr>> {
        let each = self.nodes.iter().flat_map(|(node, known)| {
            let own = known.overlay.iter().filter(|address| owns(*node, **address));
            let internal = self.internal_ips.get(node).into_iter().flatten();
            let internal = internal.filter(|address| !known.underlay.contains(address));
            let others: Vec<IpAddr> = internal.chain(&known.underlay).copied().collect();
            own.map(move |address| (*address, others.clone()))
        });
        each.collect()
    }
}

/// The last known overlay addresses of all members.
pub struct OverlayAddresses {
    pub(crate) config: Arc<Config>,
    pub(crate) started: Instant,
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) table: Mutex<OverlayTable>,
}

impl OverlayAddresses {
    /// Returns the overlay addresses that `node` publishes, or else its last known ones, which may
    /// be from a previous agent run.
    pub fn overlay_of(&self, node: NodeId) -> Vec<IpAddr> {
        match self.mesh.view().members.get(&node) {
            Some(member) if !member.record.overlay.is_empty() => member.record.overlay.clone(),
            _ => {
                let table = lock(&self.table);
                table.nodes.get(&node).map_or_default(|known| known.overlay.clone())
            }
        }
    }

    /// Like [`Self::overlay_of`], for the underlay addresses.
    pub fn underlay_of(&self, node: NodeId) -> Vec<IpAddr> {
        let published = self.mesh.view().members.get(&node).map(|it| it.record.underlay.clone());
        published
            .or_else(|| Some(lock(&self.table).nodes.get(&node)?.underlay.clone()))
            .unwrap_or_default()
    }

    /// Returns the known addresses that the node's `hostNetwork` pods may have.
    pub(crate) fn host_addresses_of(&self, node: NodeId) -> Vec<IpAddr> {
        let mut addresses = self.underlay_of(node);
        addresses.extend(lock(&self.table).internal_ips.get(&node).into_iter().flatten());
        addresses
    }

    /// Returns true if the member has been unresponsive for longer than an agent takes to start.
    pub fn is_member_missing(&self, node: NodeId) -> bool {
        lock(&self.table).is_missing(node, Instant::now())
    }

    /// Returns the status of the cluster members that have been unresponsive beyond the grace
    /// period and have no gossip record.
    pub fn missing_from_mesh(&self, ledger: &Ledger, view: &MeshView) -> Vec<MemberStatus> {
        lock(&self.table).missing_from_mesh(ledger, view, Instant::now())
    }
}

/// Keeps the table of the members' addresses up to date and notifies the policy engine, if any, of
/// changes. Never returns.
pub(crate) async fn follow(addresses: Arc<OverlayAddresses>, policy: Option<EngineHandle>) {
    let file = PacedFile::new(MIN_SAVE_INTERVAL, Duration::MAX);
    tokio::join!(update_table(&addresses, policy, &file), file.clone().run());
}

async fn update_table(
    addresses: &Arc<OverlayAddresses>,
    policy: Option<EngineHandle>,
    file: &PacedFile,
) {
    let path: Arc<Path> = addresses.config.state_dir.join(OVERLAY_FILE).into();
    let notify = |overlay| {
        if let Some(engine) = &policy {
            engine.submit(vec![Change::Overlay(overlay)]);
        }
    };
    // Notify the engine before any update from the API server can arrive.
    let mut notified = lock(&addresses.table).addresses(|_, _| true);
    notify(notified.clone());
    let mut seen: Option<(Arc<Ledger>, Arc<MeshView>)> = None;
    let mut dirty = false;
    loop {
        aligned_timer::wait(ADDRESS_POLL_INTERVAL).await;
        let (ledger, view) = (addresses.consensus.ledger(), addresses.mesh.view());
        let same_ledger = seen.as_ref().is_some_and(|(seen, _)| Arc::ptr_eq(seen, &ledger));
        let same_view = seen.as_ref().is_some_and(|(_, seen)| Arc::ptr_eq(seen, &view));
        let same_internal_ips = !lock(&addresses.table).internal_ips_changed;
        if ledger.cluster().is_some() && !(same_ledger && same_view && same_internal_ips) {
            let now = {
                let mut table = lock(&addresses.table);
                table.record_unresponsive(&ledger, &view, Instant::now());
                // After a restart, the ledger may lack its latest entries until a peer is reached.
                if ledger.head().index < table.index
                    && addresses.started.elapsed() < MAX_SETTLING_PERIOD
                {
                    continue;
                }
                let changed = table.update(&ledger, &view);
                dirty |= changed;
                // A node can claim any address in its record. Accept only addresses in its own
                // blocks, so that it cannot impersonate another node or pod to network policy.
                let owns = |node: NodeId, address: IpAddr| {
                    ledger.owner_of(address).is_some_and(|block| block.owner == node)
                };
                (changed || !same_ledger).then(|| table.addresses(owns))
            };
            if let Some(now) = now.filter(|now| *now != notified) {
                notified.clone_from(&now);
                notify(now);
            }
            seen = Some((ledger, view));
        }
        if std::mem::take(&mut dirty) {
            let (addresses, path) = (addresses.clone(), path.clone());
            // The writer of the peer cache reports a full disk.
            file.schedule(move || {
                let table = lock(&addresses.table).clone();
                files::replace_with_checksum(&path, &serde_json::to_vec_pretty(&table)?)
            });
        }
    }
}

/// Returns the address that represents this node in the tunnels, if it is behind NAT.
pub(crate) fn own_virtual_address(mesh: &MeshHandle) -> Option<IpAddr> {
    mesh.view().is_behind_nat(mesh.me()).then(|| virtual_address(&mesh.me().0))
}

/// Returns a local and a peer address of the same family, using the peer's first address that has a
/// match.
pub fn same_family_pair(own: &[IpAddr], theirs: &[IpAddr]) -> Option<(IpAddr, IpAddr)> {
    let like = |theirs: &IpAddr| own.iter().find(|own| own.is_ipv4() == theirs.is_ipv4());
    theirs.iter().find_map(|theirs| Some((*like(theirs)?, *theirs)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use weft_mesh::net::{Liveness, Member};
    use weft_proto::id::ClusterId;
    use weft_proto::ledger::Op;
    use weft_proto::wire::v1::NodeRecord;
    use weft_testkit::ledger::ledger_of;

    use super::*;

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

    /// Returns the commands that create a cluster with `members` nodes.
    fn cluster(members: u8) -> Vec<Op> {
        let (cluster, ranges) = (ClusterId([7; 16]), vec!["10.0.0.0/24".parse().unwrap()]);
        let join = |n: u8| Op::Join {
            node: node(n),
            name: format!("n{n}"),
            ranges: ranges.clone(),
            replace: false,
        };
        let found = Op::Bootstrap { cluster, ranges: ranges.clone(), quarantine_ms: 500 };
        std::iter::once(found).chain((1..=members).map(join)).collect()
    }

    #[test]
    fn a_member_unknown_to_the_mesh_is_reported_dead() {
        let ledger = ledger_of(cluster(3));
        let all = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"]), (3, &["10.0.0.17"])]);
        let two = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"])]);
        let (mut table, start) = (OverlayTable::default(), Instant::now());
        table.update(&ledger, &all);
        table.record_unresponsive(&ledger, &two, start);
        assert!(
            table.missing_from_mesh(&ledger, &two, start).is_empty(),
            "it may have just joined"
        );
        table.record_unresponsive(&ledger, &two, start + PEER_GRACE_PERIOD);
        let missing = table.missing_from_mesh(&ledger, &two, start + PEER_GRACE_PERIOD);
        let [third] = &missing[..] else { panic!("{missing:?}") };
        assert_eq!((third.name.as_str(), third.state.as_str()), ("n3", "dead"));
        assert_eq!(third.overlay, [IpAddr::from([10, 0, 0, 17])], "its last known address");
        assert!(
            table.missing_from_mesh(&ledger, &all, start + PEER_GRACE_PERIOD).is_empty(),
            "the mesh has its record now"
        );
    }

    #[test]
    fn a_restarting_agent_is_not_reported_missing() {
        let ledger = ledger_of(cluster(2));
        let up = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"])]);
        let mut down = up.clone();
        down.members.get_mut(&node(2)).unwrap().liveness = Liveness::Dead;
        let (mut table, start) = (OverlayTable::default(), Instant::now());
        table.record_unresponsive(&ledger, &down, start);
        assert!(!table.is_missing(node(2), start + PEER_GRACE_PERIOD / 2));
        table.record_unresponsive(&ledger, &up, start + PEER_GRACE_PERIOD / 2);
        table.record_unresponsive(&ledger, &down, start + PEER_GRACE_PERIOD);
        assert!(!table.is_missing(node(2), start + PEER_GRACE_PERIOD), "it responded in between");
        let later = start + PEER_GRACE_PERIOD * 2;
        assert!(table.is_missing(node(2), later) && !table.is_missing(node(1), later));
        assert!(
            table.missing_from_mesh(&ledger, &down, later).is_empty(),
            "the mesh has its record"
        );
    }

    proptest! {
        /// `update` uses a merge join; this compares it with a lookup for each node.
        #[test]
        fn the_table_holds_each_members_latest_addresses(
            views in prop::collection::vec(
                prop::collection::btree_map(0..7u8, 0..4usize, 0..7),
                1..6,
            ),
        ) {
            const PUBLISHED: [&[&str]; 4] =
                [&[], &["10.0.0.1"], &["10.0.0.2"], &["10.0.0.2", "10.0.0.1"]];
            // Some nodes in the mesh are not members.
            let ledger = ledger_of(cluster(4));
            let mut table = OverlayTable::default();
            for published in views {
                let published: Vec<_> = published.into_iter().map(|(n, choice)| (n, PUBLISHED[choice])).collect();
                let view = view(&published);
                let mut expected = table.nodes.clone();
                for (node, Member { record, .. }) in &view.members {
                    if !record.overlay.is_empty() && ledger.member(*node).is_some() {
                        let (underlay, overlay) = (record.underlay.clone(), record.overlay.clone());
                        expected.insert(*node, NodeAddresses { underlay, overlay });
                    }
                }
                let changed = expected != table.nodes;
                prop_assert_eq!(table.update(&ledger, &view), changed);
                prop_assert_eq!(&table.nodes, &expected);
            }
        }
    }

    #[test]
    fn an_unresponsive_member_keeps_its_address_until_it_is_removed() {
        let mut ops = cluster(2);
        let ledger = ledger_of(ops.clone());
        ops.push(Op::Evict { node: node(2) });
        let mut table = OverlayTable::default();
        // Node 3 is not a member.
        let all = view(&[(1, &["10.0.0.1"]), (2, &["10.0.0.9"]), (3, &["10.0.0.17"])]);
        assert!(table.update(&ledger, &all) && !table.update(&ledger, &all));
        // Node 1 has just started, and there is no record of node 2.
        assert!(!table.update(&ledger, &view(&[(1, &[])])));
        let own = |n| vec![IpAddr::from([192, 0, 2, n])];
        let ip = |n| IpAddr::from([10, 0, 0, n]);
        assert_eq!(table.addresses(|_, _| true), [(ip(1), own(1)), (ip(9), own(2))].into());
        assert_eq!(table.addresses(|who, _| who == node(1)), [(ip(1), own(1))].into());
        assert!(table.update(&ledger, &view(&[(1, &["10.0.0.2"])])));
        assert!(table.update(&ledger_of(ops), &all));
        assert_eq!(table.addresses(|_, _| true), [(ip(1), own(1))].into());
        let text = serde_json::to_string(&table).unwrap();
        assert_eq!(serde_json::from_str::<OverlayTable>(&text).unwrap(), table);
    }
}
