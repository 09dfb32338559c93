//! State shared by the mesh tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use weft_proto::id::{ClusterId, NodeId};
use weft_proto::wire::v1::NodeRecord;
use weft_proto::wire::v1::{Failure, LedgerHead};

use super::net::{Liveness, Member, MeshView};
use crate::dialling::targets::Targets;
use crate::membership::duplicate_identity::{CloneRejections, DuplicateIdentity, IdentityHolders};
use crate::membership::recent_cluster::RecentClusterMember;
use crate::membership::swim::Input;
use crate::records::ledger_heads::LedgerHeadListener;
use crate::records::table::Records;
use crate::transport::auth::ClusterKeys;
use crate::transport::disconnect_log::DisconnectLog;
use crate::transport::name_dispute::NameDispute;
use crate::transport::pool::Pool;
use crate::transport::pre_auth::PreAuthLimiter;
use crate::transport::rejections::{Peer, RejectionLog};
use crate::transport::services::Services;
use crate::transport::side_path::SidePath;
pub use weft_host::lock;
use weft_host::rate_limit::LogSampler;

/// Largest number of live members for which every change rebuilds the published membership view
/// immediately.
pub const MAX_EAGER_VIEW_MEMBERS: usize = 128;
/// Delay per member after each rebuild of the membership view in larger clusters. Both the cost of
/// a rebuild and the rate of changes grow with the number of members.
pub const VIEW_DELAY_PER_MEMBER: Duration = Duration::from_micros(100);
/// Result of a dial attempt, published to all waiters. `None` while the attempt is in progress.
pub(crate) type DialResult = Option<Result<(), String>>;

/// Dial progress and backoff for a node that is not connected.
#[derive(Default)]
pub(crate) struct DialState {
    pub(crate) running: Option<watch::Receiver<DialResult>>,
    pub(crate) failures: u32,
    pub(crate) not_before: Option<Instant>,
    pub(crate) error: String,
}

/// This node's identity and mesh port.
pub(crate) struct OwnNode {
    pub(crate) me: NodeId,
    pub(crate) name: String,
    pub(crate) session: u64,
    pub(crate) software: String,
    pub(crate) port: u16,
}

/// Connections and admission control.
pub(crate) struct Transport {
    pub(crate) conn_limit: usize,
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) side_path: Arc<SidePath>,
    pub(crate) client: quinn::ClientConfig,
    pub(crate) keys: RwLock<ClusterKeys>,
    pub(crate) pool: Mutex<Pool>,
    pub(crate) next_conn: AtomicU64,
    /// Incremented on every change of the pool.
    pub(crate) pool_changed: watch::Sender<u64>,
    pub(crate) services: Mutex<Services>,
    /// Limits connections that have not yet authenticated with the cluster key.
    pub(crate) pre_auth: Arc<PreAuthLimiter>,
    /// Limits the number of notifications in flight.
    pub(crate) notify_permits: Arc<Semaphore>,
    /// True once the socket has been closed or has failed, so that nothing can be received.
    pub(crate) socket_closed: watch::Sender<bool>,
}

/// Dial targets and the state of outgoing connection attempts.
pub(crate) struct DialerState {
    pub(crate) targets: Mutex<Targets>,
    pub(crate) targets_changed: Notify,
    pub(crate) dials: Mutex<BTreeMap<NodeId, DialState>>,
    /// Peer addresses saved by the previous run of the agent. They are dialed on the mesh port,
    /// like targets without a port.
    pub(crate) saved_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
    /// TLS exporter values of this node's outgoing handshakes. An incoming handshake with one of
    /// these values means that the node has dialed itself.
    pub(crate) own_exporters: Mutex<BTreeSet<[u8; 32]>>,
    /// True while this node's underlay address is unknown and must be learned from a peer.
    pub(crate) learn_address: AtomicBool,
}

/// Member liveness and the published view.
pub(crate) struct Membership {
    pub(crate) liveness: Mutex<BTreeMap<NodeId, Liveness>>,
    /// Generations of the records and of the pool from which the view was built.
    pub(crate) view_inputs: Mutex<Option<(u64, u64)>>,
    /// Wakes [`view_loop`] to rebuild the view in a large cluster.
    pub(crate) view_stale: Notify,
    /// Number of members considered alive, including this node.
    pub(crate) alive: AtomicUsize,
    pub(crate) view: watch::Sender<Arc<MeshView>>,
    pub(crate) swim: mpsc::Sender<Input>,
    /// The cluster's quarantine: how long the pods of an unresponsive node may still be running.
    pub(crate) quarantine: Mutex<Duration>,
}

/// Node records and ledger positions, which spread by gossip.
pub(crate) struct Gossip {
    pub(crate) records: Mutex<Records>,
    /// Limits the concurrent anti-entropy exchanges that this node initiates.
    pub(crate) sync_permits: Arc<Semaphore>,
    /// Nodes whose records must be pushed to peers, each with the peer that the record came from.
    pub(crate) to_push: Mutex<BTreeMap<NodeId, Option<NodeId>>>,
    pub(crate) push_wake: Notify,
    /// Connected nodes for which other peers have a newer record than the node itself has sent.
    pub(crate) to_verify: Mutex<BTreeSet<NodeId>>,
    pub(crate) head: Mutex<LedgerHead>,
    pub(crate) on_head: LedgerHeadListener,
}

/// What this node knows about the cluster that it belongs to.
pub(crate) struct ClusterInfo {
    /// The ledger's members; until the ledger is read, the peers of the agent's previous run.
    pub(crate) members: Mutex<BTreeSet<NodeId>>,
    pub(crate) ranges: RwLock<Vec<IpNet>>,
    pub(crate) former_ranges: RwLock<Vec<Vec<IpNet>>>,
    pub(crate) id: Mutex<Option<ClusterId>>,
    /// When handshakes began. `None` while the stored ledger, which has the ID, is being read.
    pub(crate) handshakes_since: watch::Sender<Option<Instant>>,
    /// The last cluster member seen in a handshake, even if either side rejected the other.
    pub(crate) recent_member: Mutex<RecentClusterMember>,
}

/// State for detecting several machines with the same identity.
pub(crate) struct Duplicates {
    /// Identities of other nodes that more than one machine has claimed.
    pub(crate) holders: Mutex<IdentityHolders>,
    /// Peers that have rejected this node as a clone.
    pub(crate) rejections: Mutex<CloneRejections>,
    /// The outcome: `Some` while this node must yield.
    pub(crate) duplicate: watch::Sender<Option<DuplicateIdentity>>,
    /// True once a peer has admitted this node in this run.
    pub(crate) admitted: AtomicBool,
}

/// Counters, recent rejections and log rate limits.
#[derive(Default)]
pub(crate) struct Diagnostics {
    pub(crate) counters: Mutex<BTreeMap<&'static str, u64>>,
    pub(crate) rejections: Mutex<RejectionLog>,
    pub(crate) name_dispute: Mutex<NameDispute>,
    pub(crate) log_samplers: Mutex<BTreeMap<&'static str, LogSampler>>,
    /// Rate limit for logging lost connections.
    pub(crate) disconnects: Mutex<DisconnectLog>,
}

pub(crate) struct State {
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) own: OwnNode,
    pub(crate) transport: Transport,
    pub(crate) dialer: DialerState,
    pub(crate) membership: Membership,
    pub(crate) gossip: Gossip,
    pub(crate) cluster: ClusterInfo,
    pub(crate) duplicates: Duplicates,
    pub(crate) diagnostics: Diagnostics,
}

/// Returns a clone of the value in an `RwLock`, ignoring poisoning.
pub fn read<T: Clone>(cell: &RwLock<T>) -> T {
    cell.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// Converts an IPv4-mapped address (`::ffff:…`) from a dual-stack socket to plain IPv4.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl State {
    pub(crate) fn count(&self, name: &'static str) {
        *lock(&self.diagnostics.counters).entry(name).or_insert(0) += 1;
    }

    /// If a message of this kind may be logged now, returns the number of suppressed messages. A
    /// rejected machine may keep retrying for as long as it runs.
    pub(crate) fn may_log(&self, kind: &'static str) -> Option<usize> {
        let mut samplers = lock(&self.diagnostics.log_samplers);
        let count = samplers.entry(kind).or_default().add(1, Instant::now())?;
        Some(count.saturating_sub(1))
    }

    /// Waits until this node may start handshakes; see [`crate::MeshConfig::has_stored_ledger`].
    pub(crate) async fn wait_for_stored_ledger(&self) {
        // The sender is part of `self`, so the channel stays open.
        let _ = self.cluster.handshakes_since.subscribe().wait_for(Option::is_some).await;
    }

    /// Counts and logs a handshake rejection, and records it for the status.
    pub(crate) fn record_rejection(&self, peer: Peer<'_>, by_us: bool, failure: &Failure) {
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
                "handshake rejected: {}", failure.message
            );
        }
        // A rejected node waits up to a second for the peer's proof, and another attempt may have
        // succeeded meanwhile.
        let is_connected = lock(&self.transport.pool).get(peer.node).is_some();
        if !is_connected || failure.code == Failure::CLONE {
            lock(&self.diagnostics.rejections).record(peer, by_us, failure, Instant::now());
        }
    }

    /// Records that an authenticated peer has refused this node's name. A member ignores that.
    pub(crate) fn record_name_refusal(&self, peer_name: &str, is_confirmed: bool) {
        if lock(&self.cluster.id).is_some() {
            return;
        }
        let mut dispute = lock(&self.diagnostics.name_dispute);
        let was_lost = dispute.is_lost();
        if is_confirmed {
            dispute.record_confirmation();
        } else if peer_name != self.own.name {
            dispute.record_refusal(Instant::now());
        }
        if dispute.is_lost() && !was_lost {
            tracing::warn!("a running member has this node's name: the agent stops connecting");
        }
    }

    /// Records that a peer, authenticated with the cluster key, rejected this node as a clone.
    pub(crate) fn record_clone_rejection(&self, by: NodeId, message: String) {
        lock(&self.duplicates.rejections).record(by, message, Instant::now());
        self.update_duplicate_status();
    }

    /// Returns the peers that have definitely admitted this node, with the start time of each
    /// connection.
    pub(crate) fn accepting_peers(&self) -> Vec<(NodeId, Instant)> {
        let conns = lock(&self.transport.pool).all();
        let confirmed = conns.iter().filter(|c| c.is_confirmed());
        confirmed.map(|c| (c.node, c.since)).collect()
    }

    /// Reevaluates whether this node must yield to another machine with its identity, and publishes
    /// the result.
    pub(crate) fn update_duplicate_status(&self) {
        let (accepting, quarantine) = (self.accepting_peers(), *lock(&self.membership.quarantine));
        let mut rejections = lock(&self.duplicates.rejections);
        let now = rejections.evaluate(self.own.me, &accepting, Instant::now(), quarantine);
        self.duplicates.duplicate.send_if_modified(|before| {
            let differs = *before != now;
            if differs {
                *before = now;
            }
            differs
        });
    }

    /// Returns true if at least one peer has definitely admitted this node.
    pub(crate) fn is_admitted(&self) -> bool {
        self.duplicates.admitted.load(Ordering::Relaxed) || !self.accepting_peers().is_empty()
    }

    /// Returns true if this node may already connect to `node`. After a restart, known peers come
    /// first, because an unknown one cannot tell whether this node is a duplicate; see
    /// [`CloneRejections::may_connect`].
    pub(crate) fn may_connect(&self, node: NodeId) -> bool {
        if self.dialer.saved_addresses.contains_key(&node)
            || lock(&self.gossip.records).get(node).is_some()
        {
            return true;
        }
        let (has_previous_run, admitted, age) = (
            !self.dialer.saved_addresses.is_empty(),
            self.is_admitted(),
            self.cluster.handshakes_since.borrow().map_or(Duration::ZERO, |since| since.elapsed()),
        );
        lock(&self.duplicates.rejections).may_connect(
            node,
            has_previous_run,
            admitted,
            age,
            Instant::now(),
        )
    }

    /// Returns another live member that has the name under which `peer` wants to join.
    ///
    /// The names of unconnected nodes are only known secondhand. That is enough to reject a new
    /// node, but not one that is already known under this name.
    pub(crate) fn name_conflict(&self, name: &str, peer: NodeId) -> Option<NodeId> {
        let connected = lock(&self.transport.pool).all();
        let is_live = |node| node != peer && self.liveness_of(node) != Liveness::Dead;
        if let Some(holder) = connected.iter().find(|c| c.name == name && is_live(c.node)) {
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

    /// Rebuilds the membership view if the node records or the connection pool have changed since
    /// it was built.
    pub(crate) fn refresh_stale_view(&self) {
        let inputs =
            (lock(&self.gossip.records).generation(), *self.transport.pool_changed.borrow());
        if *lock(&self.membership.view_inputs) != Some(inputs) {
            self.refresh_view();
        }
    }

    /// Rebuilds the membership view after a change: immediately, or after a delay in a large
    /// cluster.
    pub(crate) fn view_changed(&self) {
        if self.membership.alive.load(Ordering::Relaxed) <= MAX_EAGER_VIEW_MEMBERS {
            self.refresh_view();
        } else {
            self.membership.view_stale.notify_one();
        }
    }

    /// Rebuilds the membership view, and notifies watchers if it changed.
    pub(crate) fn refresh_view(&self) {
        // Serialize rebuilds. Otherwise an older view could be published last and remain until the
        // next change.
        let mut inputs = lock(&self.membership.view_inputs);
        let pool = *self.transport.pool_changed.borrow();
        let (generation, records) = {
            let records = lock(&self.gossip.records);
            (records.generation(), records.iter().cloned().collect::<Vec<_>>())
        };
        *inputs = Some((generation, pool));
        let connected: BTreeSet<NodeId> =
            lock(&self.transport.pool).all().iter().map(|c| c.node).collect();
        let known = lock(&self.membership.liveness);
        let liveness_of = |node: NodeId| {
            let reachable = node == self.own.me || connected.contains(&node);
            let fallback = if reachable { Liveness::Alive } else { Liveness::Dead };
            if node == self.own.me {
                Liveness::Alive
            } else {
                *known.get(&node).unwrap_or(&fallback)
            }
        };
        // Dead nodes stay in the view until a caller that knows the ledger removes those that are
        // not members.
        let members: BTreeMap<NodeId, Member> = records
            .into_iter()
            .map(|record| (record.node, Member { liveness: liveness_of(record.node), record }))
            .collect();
        drop(known);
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

    /// Returns the addresses at which `node` may be reachable, in order of preference.
    pub(crate) fn addresses_of(&self, node: NodeId) -> Vec<SocketAddr> {
        let records = lock(&self.gossip.records);
        let mut all: Vec<SocketAddr> = if let Some(record) = records.get(node) {
            record.real_addresses().map(|ip| SocketAddr::new(ip, record.mesh_port)).collect()
        } else {
            // The node's record has not arrived yet, so use the addresses saved by the previous
            // run.
            let saved = self.dialer.saved_addresses.get(&node).into_iter().flatten();
            let saved = saved.filter(|ip| **ip != weft_proto::names::virtual_address(&node.0));
            saved.map(|ip| SocketAddr::new(*ip, self.own.port)).collect()
        };
        // Prefer address families that this node has. Dialing another family fails only by timeout,
        // and most callers do not wait for a second attempt.
        let own = records.own().map_or_default(|own| own.underlay.clone());
        all.sort_by_key(|address| !own.iter().any(|ip| ip.is_ipv6() == address.is_ipv6()));
        all
    }

    /// Returns true if this node or `node` is behind NAT.
    pub(crate) fn has_nat_towards(&self, node: NodeId) -> bool {
        let records = lock(&self.gossip.records);
        [node, self.own.me].iter().any(|it| records.get(*it).is_some_and(NodeRecord::is_behind_nat))
    }

    /// Adopts the address at which a peer sees this node, if the node does not know its own address
    /// yet.
    pub(crate) fn learn_own_address(&self, address: SocketAddr) {
        let address = canonical(address);
        let ip: IpAddr = address.ip();
        if ip.is_unspecified() || ip.is_multicast() || address.port() == 0 {
            return;
        }
        if self.dialer.learn_address.swap(false, Ordering::Relaxed) {
            tracing::info!(%address, "learned this node's address from a peer");
            self.update_own(|r| {
                r.underlay = vec![ip];
                r.mesh_port = address.port();
            });
        }
    }

    pub(crate) fn update_own(&self, change: impl FnOnce(&mut NodeRecord)) {
        if lock(&self.gossip.records).update(change) {
            lock(&self.gossip.to_push).insert(self.own.me, None);
            self.gossip.push_wake.notify_one();
            self.refresh_view();
        }
    }
}

/// Rebuilds the membership view in a large cluster, coalescing many changes into one rebuild.
pub(crate) async fn view_loop(state: Arc<State>) {
    loop {
        state.membership.view_stale.notified().await;
        state.refresh_view();
        let members =
            u32::try_from(state.membership.alive.load(Ordering::Relaxed)).unwrap_or(u32::MAX);
        tokio::time::sleep(VIEW_DELAY_PER_MEMBER * members).await;
    }
}
