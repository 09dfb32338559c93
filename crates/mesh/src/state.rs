//! What the tasks of the mesh share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use weft_host::collections::CollectTree;
use weft_proto::id::{ClusterId, NodeId};
use weft_proto::wire::v1::NodeRecord;
use weft_proto::wire::v1::{Failure, LedgerHead};

use super::net::{Liveness, Member, MeshView, Service};
use crate::dialling::targets::Targets;
use crate::membership::duplicate_identity::{DuplicateIdentity, Holds, Verdicts};
use crate::membership::recent_cluster::RecentClusterMember;
use crate::membership::swim::Input;
use crate::records::ledger_heads::LedgerHeadListener;
use crate::records::table::Records;
use crate::transport::auth::ClusterKeys;
use crate::transport::disconnect_log::DisconnectLog;
use crate::transport::pool::Pool;
use crate::transport::pre_auth::PreAuthLimiter;
use crate::transport::refusals::{Peer, Refusals};
use crate::transport::side_path::SidePath;
pub use weft_host::lock;
use weft_host::rate_limit::LogSampler;

/// Up to this many members, the view is renewed at once with every piece of news.
pub const FEW: usize = 128;
/// In larger clusters there is a pause after each renewal, this long for every member: both the
/// cost of a view and the amount of news grow with their number.
pub const VIEW_PAUSE: Duration = Duration::from_micros(100);
/// An attempt to reach a node that is under way: its end is told to all who wait.
pub(crate) type DialResult = Option<Result<(), String>>;

/// How a node without connection is doing.
#[derive(Default)]
pub(crate) struct DialState {
    pub(crate) running: Option<watch::Receiver<DialResult>>,
    pub(crate) failures: u32,
    pub(crate) not_before: Option<Instant>,
    pub(crate) error: String,
}

/// What this node is, and how it is called.
pub(crate) struct OwnNode {
    pub(crate) me: NodeId,
    pub(crate) name: String,
    pub(crate) session: u64,
    pub(crate) software: String,
    pub(crate) port: u16,
    /// When this life began.
    pub(crate) started: Instant,
}

/// Connections, and who may have one.
pub(crate) struct Transport {
    pub(crate) conn_limit: usize,
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) side_path: Arc<SidePath>,
    pub(crate) client: quinn::ClientConfig,
    pub(crate) keys: RwLock<ClusterKeys>,
    pub(crate) pool: Mutex<Pool>,
    pub(crate) next_conn: AtomicU64,
    /// Counts changes of the pool.
    pub(crate) pool_changed: watch::Sender<u64>,
    pub(crate) services: RwLock<BTreeMap<u16, Arc<dyn Service>>>,
    /// Connections that have not proved the key.
    pub(crate) pre_auth: Arc<PreAuthLimiter>,
    /// Bounds notifications under way.
    pub(crate) notifying: Arc<Semaphore>,
    /// Nobody can be heard any more: the socket has been closed, or has failed.
    pub(crate) socket_closed: watch::Sender<bool>,
}

/// Whom this node calls, and how that goes.
pub(crate) struct Calls {
    pub(crate) targets: Mutex<Targets>,
    pub(crate) targets_changed: Notify,
    pub(crate) dials: Mutex<BTreeMap<NodeId, DialState>>,
    /// Where nodes were in an earlier life of this agent, and the port of the mesh, which is
    /// also that of targets without one.
    pub(crate) places: BTreeMap<NodeId, Vec<IpAddr>>,
    /// TLS exporters of the handshakes that this node has begun. If one comes back to it, it has
    /// dialled itself.
    pub(crate) dialling: Mutex<BTreeSet<[u8; 32]>>,
    /// The own underlay address is unknown until a peer tells it.
    pub(crate) learn_address: AtomicBool,
}

/// Who is there.
pub(crate) struct Membership {
    pub(crate) liveness: Mutex<BTreeMap<NodeId, Liveness>>,
    /// What the view was made from: generations of the records and of the pool.
    pub(crate) viewed: Mutex<Option<(u64, u64)>>,
    /// Asks [`view_loop`] to renew the view of a large cluster.
    pub(crate) stale: Notify,
    /// Members taken for alive, this node included.
    pub(crate) alive: AtomicUsize,
    pub(crate) view: watch::Sender<Arc<MeshView>>,
    pub(crate) swim: mpsc::Sender<Input>,
    /// The cluster's quarantine: pods of a silent node may live on for so long.
    pub(crate) quarantine: Mutex<Duration>,
}

/// What nodes say of themselves and of their ledgers.
pub(crate) struct Gossip {
    pub(crate) records: Mutex<Records>,
    /// Bounds exchanges of records that this node began.
    pub(crate) exchanging: Arc<Semaphore>,
    /// Nodes whose records are to be passed on, and from whom each record came.
    pub(crate) fresh: Mutex<BTreeMap<NodeId, Option<NodeId>>>,
    pub(crate) fresh_wake: Notify,
    /// Connected nodes of which others have newer records than they have sent themselves.
    pub(crate) doubted: Mutex<BTreeSet<NodeId>>,
    pub(crate) head: Mutex<LedgerHead>,
    pub(crate) on_head: LedgerHeadListener,
}

/// To which cluster this node belongs, as far as it knows.
pub(crate) struct ClusterBounds {
    /// The ledger's members; until the ledger is read, the peers of the agent's previous run.
    pub(crate) members: Mutex<BTreeSet<NodeId>>,
    pub(crate) ranges: RwLock<Vec<IpNet>>,
    pub(crate) former_ranges: RwLock<Vec<Vec<IpNet>>>,
    pub(crate) cluster: Mutex<Option<ClusterId>>,
    /// The last member of a cluster that was met, even if one has refused the other.
    pub(crate) met: Mutex<RecentClusterMember>,
}

/// Machines with one identity.
pub(crate) struct Duplicates {
    /// Other machines that came under the identity of a known node.
    pub(crate) holds: Mutex<Holds>,
    /// Nodes that take this one for such a machine.
    pub(crate) told: Mutex<Verdicts>,
    /// What follows: whether this node has to give way.
    pub(crate) duplicate: watch::Sender<Option<DuplicateIdentity>>,
    /// Some peer has let this node in, in this life.
    pub(crate) let_in: AtomicBool,
}

/// What was counted, refused and logged.
#[derive(Default)]
pub(crate) struct Journal {
    pub(crate) counters: Mutex<BTreeMap<&'static str, u64>>,
    pub(crate) refusals: Mutex<Refusals>,
    pub(crate) log_gate: Mutex<BTreeMap<&'static str, LogSampler>>,
    /// What the log has told of lost connections.
    pub(crate) losses: Mutex<DisconnectLog>,
}

pub(crate) struct State {
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) own: OwnNode,
    pub(crate) transport: Transport,
    pub(crate) calls: Calls,
    pub(crate) membership: Membership,
    pub(crate) gossip: Gossip,
    pub(crate) bounds: ClusterBounds,
    pub(crate) duplicates: Duplicates,
    pub(crate) journal: Journal,
}

/// The value of a cell.
pub fn read<T: Clone>(cell: &RwLock<T>) -> T {
    cell.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// IPv4 as IPv4, also where a dual-stack socket says `::ffff:…`.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl State {
    pub(crate) fn count(&self, name: &'static str) {
        *lock(&self.journal.counters).entry(name).or_insert(0) += 1;
    }

    /// Whether something of this kind may be logged now, with the number that was not: a machine
    /// that is refused may come again for as long as it runs.
    pub(crate) fn may_log(&self, kind: &'static str) -> Option<usize> {
        let mut gate = lock(&self.journal.log_gate);
        let count = gate.entry(kind).or_default().add(1, Instant::now())?;
        Some(count.saturating_sub(1))
    }

    /// Keeps a refusal for status, counts it, logs it.
    pub(crate) fn refusal(&self, peer: Peer<'_>, by_us: bool, failure: &Failure) {
        let reason = crate::transport::auth::reason(failure.code);
        let counter = match reason {
            "wrong_key" => "handshake_wrong_key",
            "range" => "handshake_range",
            "name" => "handshake_name",
            "cluster" => "handshake_cluster",
            "busy" => "handshake_busy",
            "clone" => "handshake_clone",
            _ => "handshake_refused",
        };
        self.count(counter);
        if let Some(missed) = self.may_log(counter) {
            tracing::warn!(
                address = %peer.address, by_us, reason, missed,
                "connection refused: {}", failure.message
            );
        }
        // Who is refused is heard out for a second, and another call may have got through meanwhile.
        let is_in = lock(&self.transport.pool).get(peer.node).is_some();
        if !is_in || failure.code == Failure::CLONE {
            lock(&self.journal.refusals).note(peer, by_us, failure, Instant::now());
        }
    }

    /// A peer that has proved the cluster key refused this node as a copy.
    pub(crate) fn refused_as_copy(&self, by: NodeId, said: String) {
        lock(&self.duplicates.told).refused(by, said, Instant::now());
        self.judge_copied();
    }

    /// Who has let this node in for sure, and since when.
    pub(crate) fn vouching(&self) -> Vec<(NodeId, Instant)> {
        let conns = lock(&self.transport.pool).all();
        let sure = conns.iter().filter(|c| c.is_confirmed());
        sure.map(|c| (c.node, c.since)).collect()
    }

    /// Whether this node has to give way to another with its identity.
    pub(crate) fn judge_copied(&self) {
        let (vouching, quarantine) = (self.vouching(), *lock(&self.membership.quarantine));
        let mut told = lock(&self.duplicates.told);
        let now = told.verdict(self.own.me, &vouching, Instant::now(), quarantine);
        self.duplicates.duplicate.send_if_modified(|before| {
            let differs = *before != now;
            if differs {
                *before = now;
            }
            differs
        });
    }

    /// Some peer has let this node in for sure.
    pub(crate) fn is_admitted(&self) -> bool {
        self.duplicates.let_in.load(Ordering::Relaxed) || !self.vouching().is_empty()
    }

    /// Whether this node may talk to that one yet: see [`Told::may_meet`].
    pub(crate) fn meets(&self, node: NodeId) -> bool {
        if self.calls.places.contains_key(&node) || lock(&self.gossip.records).get(node).is_some() {
            return true;
        }
        let (past, let_in, age) =
            (!self.calls.places.is_empty(), self.is_admitted(), self.own.started.elapsed());
        lock(&self.duplicates.told).may_meet(node, past, let_in, age, Instant::now())
    }

    /// Another member that is alive and has the name of `peer`, which wants to be let in.
    ///
    /// The names of nodes without a connection are known only from others. That is enough to keep a
    /// newcomer out, but not a node that was here before under this name.
    pub(crate) fn namesake(&self, name: &str, peer: NodeId) -> Option<NodeId> {
        let connected = lock(&self.transport.pool).all();
        let living = |node| node != peer && self.liveness_of(node) != Liveness::Dead;
        if let Some(holder) = connected.iter().find(|c| c.name == name && living(c.node)) {
            return Some(holder.node);
        }
        if lock(&self.gossip.records).get(peer).is_some_and(|r| r.name == name) {
            return None;
        }
        let view = self.membership.view.borrow();
        view.members
            .values()
            .find(|m| {
                m.record.name == name
                    && m.record.node != peer
                    && m.record.node != self.own.me
                    && m.liveness != Liveness::Dead
            })
            .map(|m| m.record.node)
    }

    pub(crate) fn liveness_of(&self, node: NodeId) -> Liveness {
        if node == self.own.me {
            return Liveness::Alive;
        }
        if let Some(known) = lock(&self.membership.liveness).get(&node) {
            return *known;
        }
        let connected = lock(&self.transport.pool).get(node).is_some();
        if connected { Liveness::Alive } else { Liveness::Dead }
    }

    /// Recomputes the view if anything has changed since.
    pub(crate) fn refresh_stale_view(&self) {
        let of = (lock(&self.gossip.records).generation(), *self.transport.pool_changed.borrow());
        if *lock(&self.membership.viewed) != Some(of) {
            self.refresh_view();
        }
    }

    /// Renews the view after news: now, or soon in a large cluster.
    pub(crate) fn view_changed(&self) {
        if self.membership.alive.load(Ordering::Relaxed) <= FEW {
            self.refresh_view();
        } else {
            self.membership.stale.notify_one();
        }
    }

    /// Recomputes the view; tells watchers if it differs.
    pub(crate) fn refresh_view(&self) {
        // One at a time: an older view that came last would stay until the next news.
        let mut viewed = lock(&self.membership.viewed);
        let pool = *self.transport.pool_changed.borrow();
        let (generation, records) = {
            let records = lock(&self.gossip.records);
            (records.generation(), records.iter().cloned().collect::<Vec<_>>())
        };
        *viewed = Some((generation, pool));
        let connected: BTreeSet<NodeId> =
            lock(&self.transport.pool).all().iter().map(|c| c.node).collect_tree();
        let heard = lock(&self.membership.liveness);
        let liveness_of = |node: NodeId| {
            let here = node == self.own.me || connected.contains(&node);
            let unheard = if here { Liveness::Alive } else { Liveness::Dead };
            if node == self.own.me {
                Liveness::Alive
            } else {
                *heard.get(&node).unwrap_or(&unheard)
            }
        };
        // Dead nodes stay until somebody who knows the ledger removes those that are no members.
        let members: BTreeMap<NodeId, Member> = records
            .into_iter()
            .map(|record| (record.node, Member { liveness: liveness_of(record.node), record }))
            .collect();
        drop(heard);
        let alive = members.values().filter(|m| m.liveness == Liveness::Alive).count();
        self.membership.alive.store(alive, Ordering::Relaxed);
        let fresh = MeshView { members };
        self.membership.view.send_if_modified(|current| {
            let differs = **current != fresh;
            if differs {
                *current = Arc::new(fresh);
            }
            differs
        });
    }

    /// Addresses where a node may be reached, best first.
    pub(crate) fn addresses_of(&self, node: NodeId) -> Vec<SocketAddr> {
        let records = lock(&self.gossip.records);
        let mut all: Vec<SocketAddr> = if let Some(record) = records.get(node) {
            record.real_addresses().map(|ip| SocketAddr::new(ip, record.mesh_port)).collect()
        } else {
            // Its record has not come yet: try where it was in an earlier life of this agent.
            let places = self.calls.places.get(&node).into_iter().flatten();
            let places = places.filter(|ip| **ip != weft_proto::names::virtual_address(&node.0));
            places.map(|ip| SocketAddr::new(*ip, self.own.port)).collect()
        };
        // A call to an address of a family that this node does not have fails only when its time is
        // up, and most callers do not wait for a second one.
        let own = records.own().map(|own| own.underlay.clone()).unwrap_or_default();
        all.sort_by_key(|address| !own.iter().any(|ip| ip.is_ipv6() == address.is_ipv6()));
        all
    }

    /// This node or the other one is behind NAT.
    pub(crate) fn has_nat_towards(&self, node: NodeId) -> bool {
        let records = lock(&self.gossip.records);
        [node, self.own.me].iter().any(|it| records.get(*it).is_some_and(NodeRecord::is_behind_nat))
    }

    /// A peer says where it sees us.
    pub(crate) fn observed(&self, address: SocketAddr) {
        let address = canonical(address);
        let ip: IpAddr = address.ip();
        if ip.is_unspecified() || ip.is_multicast() || address.port() == 0 {
            return;
        }
        if self.calls.learn_address.swap(false, Ordering::Relaxed) {
            tracing::info!(%address, "a peer told this node its address");
            self.update_own(|r| {
                r.underlay = vec![ip];
                r.mesh_port = address.port();
            });
        }
    }

    pub(crate) fn update_own(&self, change: impl FnOnce(&mut NodeRecord)) {
        if lock(&self.gossip.records).update(change) {
            lock(&self.gossip.fresh).insert(self.own.me, None);
            self.gossip.fresh_wake.notify_one();
            self.refresh_view();
        }
    }
}

/// Makes the view of a large cluster, once for many news.
pub(crate) async fn view_loop(state: Arc<State>) {
    loop {
        state.membership.stale.notified().await;
        state.refresh_view();
        let members =
            u32::try_from(state.membership.alive.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        tokio::time::sleep(VIEW_PAUSE * members).await;
    }
}
