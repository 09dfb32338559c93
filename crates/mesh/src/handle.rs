//! What the rest of the agent holds of the mesh.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use ipnet::IpNet;
use quinn::VarInt;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use weft_host::collections::CollectTree;
use weft_proto::api::{ConnectionStatus, MemberStatus, MeshStatus};
use weft_proto::frame::Frame;
use weft_proto::id::{ClusterId, NodeId};
use weft_proto::wire::v1::{Ack, Failure, LedgerHead, NodeRecord};

use super::net::{CallError, Liveness, MeshView, PeerNet, Service};
use super::state::{State, lock, read};
use crate::dialling::dialer::reach;
use crate::dialling::targets::{self, Phase, Target};
use crate::membership::duplicate_identity::DuplicateIdentity;
use crate::membership::swim::Input;
use crate::membership::task;
use crate::records::ledger_heads::HeadCallback;
use crate::transport::auth::ClusterKeys;
use crate::transport::conn::{self, RequestError};
use crate::transport::refusals::Refusal;
use crate::transport::side_path::SidePath;
use futures_util::future::BoxFuture;
use weft_host::machine::now_ms;

/// A running mesh. Clones are the same mesh; [`MeshHandle::shutdown`] ends it.
#[derive(Clone)]
pub struct MeshHandle {
    pub(crate) state: Arc<State>,
    tasks: Arc<Mutex<Vec<JoinHandle<()>>>>,
    local: SocketAddr,
}

impl MeshHandle {
    pub(crate) fn new(state: Arc<State>, tasks: Vec<JoinHandle<()>>, local: SocketAddr) -> Self {
        Self { state, tasks: Arc::new(Mutex::new(tasks)), local }
    }

    /// Address of the socket.
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// From now on, these kinds of frames are this service's.
    pub fn register(&self, kinds: &[u16], service: &Arc<dyn Service>) {
        let mut services =
            self.state.transport.services.write().unwrap_or_else(PoisonError::into_inner);
        for kind in kinds {
            services.insert(*kind, Arc::clone(service));
        }
    }

    /// Adds targets, or replaces them all. Malformed ones are named; nothing
    /// is changed then. Connections stay.
    pub fn connect(&self, list: &[String], replace: bool) -> Result<(), String> {
        let port = self.state.own.port;
        let bad: Vec<String> = list.iter().filter_map(|t| targets::parse(t, port).err()).collect();
        if !bad.is_empty() {
            return Err(bad.join("; "));
        }
        {
            let mut targets = lock(&self.state.calls.targets);
            if replace {
                for gone in targets.names().iter().filter(|t| !list.contains(t)) {
                    targets.remove(gone);
                }
            }
            list.iter().for_each(|t| targets.add(t));
        }
        self.state.calls.targets_changed.notify_one();
        Ok(())
    }

    /// Takes targets off the list. Connections stay.
    pub fn forget(&self, list: &[String]) {
        {
            let mut targets = lock(&self.state.calls.targets);
            list.iter().for_each(|target| targets.forget(target, self.state.own.port));
        }
        self.state.calls.targets_changed.notify_one();
    }

    /// The targets.
    pub fn targets(&self) -> Vec<String> {
        lock(&self.state.calls.targets).names()
    }

    /// The cluster this node belongs to; members of another one are refused.
    pub fn set_cluster(&self, cluster: Option<ClusterId>) {
        *lock(&self.state.bounds.cluster) = cluster;
    }

    /// The cluster's ranges, and what they were before they grew, which a newcomer's
    /// `IPALLOC_RANGE` may still say.
    pub fn set_ranges(&self, ranges: Vec<IpNet>, former: Vec<Vec<IpNet>>) {
        let state = &self.state;
        // First, so that what was right does not become wrong in between.
        *state.bounds.former_ranges.write().unwrap_or_else(PoisonError::into_inner) = former;
        *state.bounds.ranges.write().unwrap_or_else(PoisonError::into_inner) = ranges;
    }

    /// Sets the cluster's quarantine: the pods of a silent node may live on for so long.
    pub fn set_quarantine(&self, quarantine: Duration) {
        *lock(&self.state.membership.quarantine) = quarantine;
    }

    /// Told whenever this node has to give way to another machine with its identity, or
    /// need not any more.
    pub fn duplicate_identity(&self) -> watch::Receiver<Option<DuplicateIdentity>> {
        self.state.duplicates.duplicate.subscribe()
    }

    /// True once some peer has let this node in for sure.
    pub fn is_admitted(&self) -> bool {
        self.state.is_admitted()
    }

    /// Who has let this node in for sure, or refused it as a copy of another machine.
    pub fn peers_with_verdict(&self) -> BTreeSet<NodeId> {
        let vouching = self.state.vouching().into_iter().map(|(node, _)| node);
        vouching.chain(lock(&self.state.duplicates.told).refusers()).collect_tree()
    }

    /// Other cluster keys: the first signs, all verify. Connections of one that is not among
    /// them end within a minute.
    /// Only members of the cluster may use the key `member_only`.
    pub fn set_keys(&self, keys: &[String], member_only: Option<&str>) {
        *self.state.transport.keys.write().unwrap_or_else(PoisonError::into_inner) =
            ClusterKeys::restricted(keys, member_only);
    }

    /// Sets the nodes that may use the member-only key.
    pub fn set_members(&self, members: BTreeSet<NodeId>) {
        *lock(&self.state.bounds.members) = members;
    }

    /// This replica's position, which goes with every comparison.
    pub fn set_ledger_head(&self, head: LedgerHead) {
        *lock(&self.state.gossip.head) = head;
    }

    /// Called whenever a peer tells its ledger position, and at once with what was told so far.
    /// Must not block.
    pub fn on_head(&self, callback: Box<HeadCallback>) {
        self.state.gossip.on_head.listen(callback);
    }

    /// Forgets an evicted member: its record is refused until a clearly later life of it.
    pub fn remove(&self, node: NodeId) {
        lock(&self.state.gossip.records).remove(node, now_ms());
        self.state.refresh_view();
    }

    /// Forgets dead nodes: others cannot bring them back, they themselves can.
    pub fn expire(&self, nodes: &[NodeId]) {
        {
            let mut records = lock(&self.state.gossip.records);
            nodes.iter().for_each(|node| records.expire(*node));
        }
        self.state.refresh_view();
    }

    /// Lets a removed member back in.
    pub fn unremove(&self, node: NodeId) {
        lock(&self.state.gossip.records).unremove(node);
    }

    /// Those of `nodes` that were removed or forgotten, and have not come back.
    pub fn removed(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        lock(&self.state.gossip.records).removed_of(nodes)
    }

    /// Smoothed round-trip time, if connected.
    pub fn rtt(&self, node: NodeId) -> Option<Duration> {
        lock(&self.state.transport.pool).get(node).map(|c| c.quic.rtt())
    }

    /// Bytes sent on the connection to a node, with the headers around them.
    #[cfg(test)]
    pub(crate) fn sent(&self, node: NodeId) -> Option<u64> {
        let sent = lock(&self.state.transport.pool).get(node)?.quic.stats().udp_tx;
        Some(sent.bytes + 28 * sent.datagrams)
    }

    /// True if there is a connection right now.
    pub fn is_connected(&self, node: NodeId) -> bool {
        lock(&self.state.transport.pool).get(node).is_some()
    }

    /// The second way for packets, to nodes that are not reached directly.
    pub fn side_path(&self) -> &SidePath {
        &self.state.transport.side_path
    }

    /// From where a node's packets come, if it is connected.
    pub fn seen_at(&self, node: NodeId) -> Option<IpAddr> {
        lock(&self.state.transport.pool).get(node).map(|c| c.remote.ip())
    }

    /// Connections refused lately, by either side, of nodes that are not in.
    pub fn refusals(&self) -> Vec<Refusal> {
        let view = self.view();
        lock(&self.state.journal.refusals).lasting(Instant::now(), |node| view.is_alive(node))
    }

    /// The cluster key that this node proves; `None`: it has none, and lets everybody in.
    pub fn key(&self) -> Option<String> {
        let keys = self.state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
        keys.first().map(str::to_owned)
    }

    /// For `agent status`. What the ledger knows of members is left empty.
    pub fn status(&self) -> MeshStatus {
        MeshStatus {
            keyed: self.state.transport.keys.read().unwrap_or_else(PoisonError::into_inner).keyed(),
            targets: self.targets(),
            connections: self.connections(),
            members: self.members(),
            counters: lock(&self.state.journal.counters)
                .iter()
                .map(|(name, n)| ((*name).to_owned(), *n))
                .collect_tree(),
        }
    }

    fn members(&self) -> Vec<MemberStatus> {
        let view = self.view();
        let others = view.members.values().filter(|m| m.record.node != self.state.own.me);
        others
            .map(|m| MemberStatus {
                via: None,
                kernel_answers: None,
                id: m.record.node.to_string(),
                name: m.record.name.clone(),
                state: match m.liveness {
                    Liveness::Alive => "alive",
                    Liveness::Suspect => "suspect",
                    Liveness::Dead => "dead",
                }
                .to_owned(),
                underlay: m.record.underlay.clone(),
                overlay: m.record.overlay.clone(),
                blocks: 0,
                leases: m.record.leases,
                version: m.record.software.clone(),
                ledger_index: m.record.ledger_index,
                overlay_rtt_us: None,
                overlay_ok: None,
                encrypted: None,
            })
            .collect()
    }

    fn connections(&self) -> Vec<ConnectionStatus> {
        let mut list: Vec<_> = lock(&self.state.transport.pool)
            .all()
            .iter()
            .map(|c| ConnectionStatus {
                address: c.remote,
                outbound: c.outbound,
                state: "established".to_owned(),
                node: Some(c.node.to_string()),
                name: Some(c.name.clone()),
                info: format!("{} encrypted", c.name),
                rtt_us: u64::try_from(c.quic.rtt().as_micros()).ok(),
            })
            .collect();
        let now = Instant::now();
        for (name, target) in lock(&self.state.calls.targets).iter() {
            let (state, info) = match &target.phase {
                Phase::Connecting => ("connecting", format!("target {name}")),
                Phase::Connected(_) | Phase::Own => continue,
                Phase::Waiting { error, refused, next } => {
                    let wait = next.map_or(0, |t| t.saturating_duration_since(now).as_millis());
                    let state = if *refused { "failed" } else { "retrying" };
                    (state, format!("target {name}: {error}, retry in {wait} ms"))
                }
            };
            list.push(ConnectionStatus {
                address: target.address.unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0))),
                outbound: true,
                state: state.to_owned(),
                node: None,
                name: None,
                info,
                rtt_us: None,
            });
        }
        for refusal in self.refusals() {
            let recent = now.duration_since(refusal.last) < Duration::from_secs(60);
            if recent
                && !list
                    .iter()
                    .any(|c| c.address.ip() == refusal.address.ip() && !c.is_established())
            {
                list.push(ConnectionStatus {
                    address: refusal.address,
                    outbound: !refusal.by_us,
                    state: "failed".to_owned(),
                    node: None,
                    name: None,
                    info: format!("refused ({}): {}", refusal.reason, refusal.message),
                    rtt_us: None,
                });
            }
        }
        list
    }

    /// A call to this node itself goes straight to the service.
    async fn call_self(&self, request: Frame, patience: Duration) -> Result<Frame, CallError> {
        let node = self.state.own.me;
        let service = read(&self.state.transport.services).get(&request.kind).cloned();
        let Some(service) = service else {
            let message = format!("frame kind {} has no service here", request.kind);
            return Err(CallError::Refused(Failure { code: Failure::UNKNOWN_KIND, message }));
        };
        match tokio::time::timeout(patience, service.handle(node, request)).await {
            Ok(Ok(Some(answer))) => Ok(answer),
            Ok(Ok(None)) => Ok(Frame::new(&Ack)?),
            Ok(Err(failure)) => Err(CallError::Refused(failure)),
            Err(_) => Err(CallError::Timeout { node, after: patience }),
        }
    }

    /// Completes when nobody is heard any more, and says so in the log: somebody else can close the
    /// socket (`ss --kill`).
    pub async fn ended(&self) {
        let mut socket_closed = self.state.transport.socket_closed.subscribe();
        if socket_closed.wait_for(|socket_closed| *socket_closed).await.is_err() {
            return std::future::pending().await;
        }
        tracing::error!(
            "the mesh has ended: its socket was closed by another program, or has failed"
        );
    }

    /// Tells the others that this node goes, closes all connections, frees the port.
    pub async fn shutdown(&self) {
        let tasks = std::mem::take(&mut *lock(&self.tasks));
        if tasks.is_empty() {
            return;
        }
        lock(&self.state.calls.targets).clear();
        let _ = self.state.membership.swim.send(Input::Leave).await;
        // The farewell goes out in datagrams: it needs a moment, not a promise.
        tokio::time::sleep(Duration::from_millis(50)).await;
        tasks.iter().for_each(JoinHandle::abort);
        self.state.transport.endpoint.close(VarInt::from_u32(0), b"leaving");
        let _ =
            tokio::time::timeout(Duration::from_secs(1), self.state.transport.endpoint.wait_idle())
                .await;
    }
}

impl PeerNet for MeshHandle {
    fn me(&self) -> NodeId {
        self.state.own.me
    }

    fn view(&self) -> Arc<MeshView> {
        Arc::clone(&self.state.membership.view.borrow())
    }

    fn watch(&self) -> watch::Receiver<Arc<MeshView>> {
        self.state.membership.view.subscribe()
    }

    fn member_met(&self) -> Option<String> {
        lock(&self.state.bounds.met).member(Instant::now())
    }

    fn peers_found(&self) -> Vec<(String, Result<NodeId, String>)> {
        let found = |target: &Target| match &target.phase {
            Phase::Connecting => None,
            Phase::Connected(node) => Some(Ok(*node)),
            Phase::Own => Some(Ok(self.state.own.me)),
            Phase::Waiting { error, .. } => Some(Err(error.clone())),
        };
        let targets = lock(&self.state.calls.targets);
        targets.iter().filter_map(|(name, target)| Some((name.clone(), found(target)?))).collect()
    }

    fn neighbours(&self) -> Vec<NodeId> {
        lock(&self.state.transport.pool).all().iter().map(|conn| conn.node).collect()
    }

    fn call(
        &self,
        to: NodeId,
        request: Frame,
        patience: Duration,
    ) -> BoxFuture<'_, Result<Frame, CallError>> {
        Box::pin(async move {
            if to == self.state.own.me {
                return self.call_self(request, patience).await;
            }
            let start = Instant::now();
            let unreachable = |why: String| CallError::Unreachable { node: to, why };
            let mut last = String::new();
            // A connection may turn out dead when the stream is opened; nothing
            // was sent then, and a new one is worth one more try.
            for _ in 0..2 {
                let left = patience.saturating_sub(start.elapsed());
                let conn = match tokio::time::timeout(left, reach(&self.state, to)).await {
                    Ok(conn) => conn.map_err(unreachable)?,
                    Err(_) => {
                        return Err(unreachable(format!("no connection within {patience:?}")));
                    }
                };
                conn.note(request.kind);
                let left = patience.saturating_sub(start.elapsed());
                match conn::request(&conn, &request, left).await {
                    Ok(answer) if answer.is::<Failure>() => {
                        return Err(CallError::Refused(answer.decode()?));
                    }
                    Ok(answer) => return Ok(answer),
                    Err(RequestError::NotSent(why)) => last = why,
                    Err(RequestError::Frame(e)) => return Err(e.into()),
                    Err(RequestError::Timeout) => {
                        return Err(CallError::Timeout { node: to, after: patience });
                    }
                    Err(RequestError::Lost) => {
                        return Err(CallError::Timeout { node: to, after: start.elapsed() });
                    }
                }
            }
            Err(unreachable(last))
        })
    }

    fn notify(&self, to: NodeId, frame: Frame) {
        task::notify(&self.state, to, frame);
    }

    fn update_record(&self, change: Box<dyn FnOnce(&mut NodeRecord) + Send>) {
        self.state.update_own(change);
    }
}
