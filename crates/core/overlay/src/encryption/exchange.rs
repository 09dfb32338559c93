//! Gossips the nodes' key statements, and requests missing ones.
//!
//! Each node forwards new statements to a few random neighbors, which reaches almost all nodes.
//! Gossip records carry each node's incarnation, so a node that missed the statement for an
//! incarnation notices that and requests it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use weft_host::paced_file::PacedFile;
use weft_host::{lock, machine};
use weft_mesh::Identity;
use weft_mesh::identity::node_id;
use weft_mesh::net::{PeerNet, Service};
use weft_proto::frame::{Frame, FrameError, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, TunnelKey, TunnelKeyQuery, TunnelKeys};

use super::key_store::{KEYS_FILE, KeyStore};
use super::statement;

/// Number of neighbors to which a new statement (a node's signed WireGuard key) is forwarded.
const KEY_GOSSIP_FANOUT: usize = 4;
/// How long new statements (signed WireGuard keys) are batched before they are forwarded.
const KEY_BATCH_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of signed WireGuard keys in one gossip message. It keeps the message below
/// 64 KiB, a size that a node can always accept.
const MAX_STATEMENTS_PER_MESSAGE: usize = 200;

/// Interval between rounds of requests for the WireGuard keys of other nodes.
const KEY_FETCH_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between requests for WireGuard keys right after startup, when most are missing.
const STARTUP_FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long after startup [`STARTUP_FETCH_INTERVAL`] applies.
const STARTUP_PERIOD: Duration = Duration::from_secs(20);
/// Maximum backoff between requests for a signed WireGuard key that no peer has.
const MAX_FETCH_BACKOFF: Duration = Duration::from_secs(60);
/// Maximum number of neighbors that are asked for their own signed WireGuard key in each round of
/// requests.
const MAX_DIRECT_REQUESTS: usize = 8;
/// Number of randomly chosen statements (signed WireGuard keys) that are refreshed in each fetch
/// round. Gossip records reveal that an agent restarted, but not that a running agent changed its
/// statement.
const RECHECKS_PER_ROUND: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Minimum interval between writes of a changed key store. A large store is written less often.
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(30);

/// The key exchange service.
pub(crate) struct KeyExchange {
    net: Arc<dyn PeerNet>,
    identity: Identity,
    session: u64,
    store: Mutex<KeyStore>,
    /// Nodes whose statements are waiting to be forwarded, each with the peer that sent it (`None`
    /// for this node's own).
    outbox: Mutex<BTreeMap<NodeId, Option<NodeId>>>,
    outbox_wake: Notify,
    /// Incremented whenever new statements of other nodes are stored.
    generation: watch::Sender<u64>,
}

impl KeyExchange {
    /// The message kinds that this service handles.
    pub(crate) const KINDS: &'static [u16] = &[TunnelKeyQuery::KIND, TunnelKeys::KIND];

    /// Creates the key exchange, and loads the signed WireGuard keys that a previous agent run
    /// saved in `state_dir`. `session` identifies this run.
    pub(crate) fn new(
        net: Arc<dyn PeerNet>,
        identity: Identity,
        session: u64,
        state_dir: &Path,
    ) -> Arc<Self> {
        Arc::new(Self {
            net,
            identity,
            session,
            store: Mutex::new(KeyStore::open(state_dir)),
            outbox: Mutex::default(),
            outbox_wake: Notify::new(),
            generation: watch::Sender::new(0),
        })
    }

    /// Sets this node's key (`None` if it does not encrypt) and notifies the neighbors. Does
    /// nothing if the statement is unchanged.
    pub(crate) fn announce(&self, key: Option<[u8; 32]>, port: u16) {
        let me = self.net.me();
        // The mesh raises this run's incarnation if peers know a higher one.
        let view = self.net.view();
        let incarnation =
            view.members.get(&me).map_or(0, |own| own.record.incarnation).max(self.session);
        {
            let mut store = lock(&self.store);
            let before = store.get(me);
            if before
                .is_some_and(|own| (own.session, own.key, own.port) == (incarnation, key, port))
            {
                return;
            }
            let version = before.map_or(1, |own| own.version.saturating_add(1));
            // If no node encrypts, there is no need to announce that this one does not either.
            let matters = key.is_some() || store.has_keys();
            store.set_own(statement::sign(&self.identity, incarnation, version, key, port));
            if !matters {
                return;
            }
        }
        self.enqueue(me, None);
    }

    /// Returns the key and port of `node`, if it encrypts.
    pub(crate) fn key_of(&self, node: NodeId) -> Option<([u8; 32], u16)> {
        let store = lock(&self.store);
        let statement = store.get(node)?;
        Some((statement.key?, statement.port))
    }

    /// Returns true if the key store has `node`'s statement: a signed message that either contains
    /// its WireGuard key or says that it does not encrypt.
    pub(crate) fn has_statement(&self, node: NodeId) -> bool {
        lock(&self.store).get(node).is_some()
    }

    /// Returns a receiver that changes whenever a signed WireGuard key of another node is stored.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.generation.subscribe()
    }

    /// Requests missing statements (signed WireGuard keys), forwards new ones, and persists the key
    /// store. Never returns.
    pub(crate) async fn run(self: Arc<Self>, is_member: impl Fn(NodeId) -> bool + Send + 'static) {
        tokio::join!(self.forward(), self.fetch(is_member), self.write());
    }

    /// Queues a node's signed WireGuard key for forwarding to neighbors.
    fn enqueue(&self, node: NodeId, from: Option<NodeId>) {
        lock(&self.outbox).insert(node, from);
        self.outbox_wake.notify_one();
    }

    /// Stores the new statements (signed WireGuard keys) among `keys`. If they were `solicited`,
    /// other nodes have them too, so only the sender's own statement is forwarded.
    async fn ingest(&self, from: NodeId, keys: Vec<TunnelKey>, solicited: bool) {
        let (me, view) = (self.net.me(), self.net.view());
        // A neighbor's gossip record may not have arrived yet.
        let is_allowed =
            |node: NodeId| node != me && (node == from || view.members.contains_key(&node));
        let (mut changed, mut seen) = (false, BTreeSet::new());
        for statement in keys {
            let node = node_id(&statement.identity);
            // An honest peer never sends two statements for one node, or a forged one. Skip the
            // rest of such a message, because verifying signatures is expensive.
            if !seen.insert(node) {
                break;
            }
            let accepted = {
                let mut store = lock(&self.store);
                store
                    .would_accept(&statement, is_allowed)
                    .then(|| store.try_insert(statement, is_allowed))
            };
            match accepted {
                None => continue,
                Some(false) => break,
                Some(true) => changed = true,
            }
            if !solicited || node == from {
                self.enqueue(node, Some(from));
            }
            // There may be a thousand signatures to check.
            tokio::task::yield_now().await;
        }
        if changed {
            self.generation.send_modify(|count| *count += 1);
        }
    }

    async fn serve(&self, from: NodeId, frame: &Frame) -> Result<Option<Frame>, FrameError> {
        if frame.is::<TunnelKeyQuery>() {
            let request = frame.decode()?;
            let response = lock(&self.store).lookup(&request);
            return Frame::new(&response).map(Some);
        }
        self.ingest(from, statements(frame)?, false).await;
        Ok(None)
    }

    async fn forward(&self) {
        loop {
            self.outbox_wake.notified().await;
            sleep(KEY_BATCH_DELAY).await;
            // Right after startup there are no neighbors yet.
            while self.net.neighbors().is_empty() {
                sleep(STARTUP_FETCH_INTERVAL).await;
            }
            self.flush_outbox();
        }
    }

    fn flush_outbox(&self) {
        let queued = std::mem::take(&mut *lock(&self.outbox));
        // Group by sender, so that no statement is sent back to where it came from.
        let mut groups: BTreeMap<Option<NodeId>, Vec<TunnelKey>> = BTreeMap::new();
        {
            let store = lock(&self.store);
            for (node, from) in queued {
                groups.entry(from).or_default().extend(store.get(node).cloned());
            }
        }
        for (from, keys) in groups {
            let mut others = self.net.neighbors();
            others.retain(|node| Some(*node) != from);
            // This node's own statement goes to all neighbors.
            let count = if from.is_some() { KEY_GOSSIP_FANOUT } else { usize::MAX };
            for chunk in keys.chunks(MAX_STATEMENTS_PER_MESSAGE) {
                let Ok(frame) = Frame::new(&TunnelKeys { keys: chunk.to_vec() }) else { continue };
                for node in others.sample(&mut machine::rng(), count) {
                    self.net.notify(*node, frame.clone());
                }
            }
        }
    }

    async fn fetch(&self, is_member: impl Fn(NodeId) -> bool) {
        let (started, mut backoffs) = (Instant::now(), FetchBackoffs::default());
        loop {
            let interval = if started.elapsed() < STARTUP_PERIOD {
                STARTUP_FETCH_INTERVAL
            } else {
                KEY_FETCH_INTERVAL
            };
            let interval = interval.mul_f64(machine::rng().random_range(0.8..1.2));
            sleep(interval).await;
            let requests = self.plan_requests(&mut backoffs, &is_member);
            join_all(requests.into_iter().map(|(to, nodes)| self.request_keys(to, nodes))).await;
        }
    }

    /// Returns the requests for WireGuard keys to send now: the peer to query, and the nodes to
    /// query it about.
    fn plan_requests(
        &self,
        backoffs: &mut FetchBackoffs,
        is_member: &impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, Vec<NodeId>)> {
        let (me, view) = (self.net.me(), self.net.view());
        if !is_member(me) {
            // The ledger, and so the member list, is not known yet.
            return Vec::new();
        }
        lock(&self.store)
            .retain_members(|node| is_member(node) || view.members.contains_key(&node));
        let own = lock(&self.store).get(me).map(|own| (own.key, own.port));
        let Some((key, port)) = own else { return Vec::new() };
        // This run's incarnation may have changed.
        self.announce(key, port);
        if key.is_none() {
            // A node that does not encrypt needs no keys.
            return Vec::new();
        }
        let neighbours = self.net.neighbors();
        let Some(any) = neighbours.choose(&mut machine::rng()) else { return Vec::new() };
        let records = view.members.values().map(|member| &member.record);
        let others = records.filter(|record| record.node != me && is_member(record.node));
        let incarnations = others.map(|record| (record.node, record.incarnation));
        let (missing, checked) = {
            let store = lock(&self.store);
            (store.missing(incarnations), store.random_nodes(RECHECKS_PER_ROUND))
        };
        let due = backoffs.due(&missing, Instant::now());
        // A node is the best source for its own statement.
        let near: Vec<NodeId> =
            due.iter().filter(|node| neighbours.contains(node)).copied().collect();
        let near = near.sample(&mut machine::rng(), MAX_DIRECT_REQUESTS);
        let mut requests: Vec<_> = near.map(|node| (*node, vec![*node])).collect();
        let nodes = [due, checked].concat();
        if !nodes.is_empty() {
            requests.push((*any, nodes));
        }
        requests
    }

    async fn request_keys(&self, to: NodeId, nodes: Vec<NodeId>) {
        let Ok(frame) = Frame::new(&TunnelKeyQuery { nodes }) else { return };
        // Without a response, the next round queries another neighbor.
        let Ok(response) = self.net.call(to, frame, REQUEST_TIMEOUT).await else { return };
        if let Ok(keys) = statements(&response) {
            self.ingest(to, keys, true).await;
        }
    }

    async fn write(self: &Arc<Self>) {
        let (file, mut generation) =
            (PacedFile::new(MIN_WRITE_INTERVAL, Duration::MAX), self.watch());
        if *generation.borrow() > 0 {
            generation.mark_changed();
        }
        let is_failing = Arc::new(AtomicBool::new(false));
        let schedule_writes = async {
            while generation.changed().await.is_ok() {
                let (this, is_failing) = (self.clone(), is_failing.clone());
                file.schedule(move || this.save_keys(&is_failing));
            }
        };
        tokio::join!(schedule_writes, file.clone().run());
    }

    /// Writes the key store, and logs the first of consecutive errors.
    fn save_keys(&self, is_failing: &AtomicBool) -> io::Result<usize> {
        let store = lock(&self.store).clone();
        let result = store.save();
        let was_failing = is_failing.swap(result.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (&result, was_failing) {
            tracing::warn!(
                "cannot write {KEYS_FILE} to STATE_DIR: {error}; until this is fixed, after a \
                 restart this node cannot encrypt before it has received the other nodes' keys"
            );
        }
        result
    }
}

impl Service for KeyExchange {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(async move { self.serve(from, &frame).await.map_err(Failure::from) })
    }
}

/// Decodes the statements (signed WireGuard keys) in a message. Fails if there are too many.
fn statements(frame: &Frame) -> Result<Vec<TunnelKey>, FrameError> {
    let TunnelKeys { keys } = frame.decode()?;
    if keys.len() > TunnelKeys::MAX_KEYS {
        let why = format!("{} keys, more than {}", keys.len(), TunnelKeys::MAX_KEYS);
        return Err(FrameError::Payload { name: TunnelKeys::NAME, why });
    }
    Ok(keys)
}

/// Backoff state for each node incarnation whose signed WireGuard key is missing: the time of the
/// next request, and the delay after it.
#[derive(Debug, Default)]
struct FetchBackoffs(BTreeMap<(NodeId, u64), (Instant, Duration)>);

impl FetchBackoffs {
    /// Returns the nodes in `missing` that are due for a request, with exponential backoff for
    /// each.
    fn due(&mut self, missing: &[(NodeId, u64)], now: Instant) -> Vec<NodeId> {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for incarnation in missing {
            let (mut next, mut delay) =
                before.get(incarnation).copied().unwrap_or((now, STARTUP_FETCH_INTERVAL));
            if next <= now && due.len() < TunnelKeys::MAX_KEYS - RECHECKS_PER_ROUND {
                due.push(incarnation.0);
                (next, delay) = (now + delay, (2 * delay).min(MAX_FETCH_BACKOFF));
            }
            self.0.insert(*incarnation, (next, delay));
        }
        due
    }
}
