//! The mesh on a simulated underlay, for tests only. It runs the real state machines for
//! membership, records and admission. Connections are entries in a table.

mod dials;
mod duplicates;
pub(crate) mod net;
mod sync;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use ipnet::IpNet;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use weft_proto::frame::{Frame, Header};
use weft_proto::id::{BootstrapId, ClusterId, NodeId, RaftId};
use weft_proto::wire::v1::{
    Ack, Echo, Failure, Hello, LedgerHead, MemberState, NodeRecord, Rumor, Swim as SwimFrame,
    SyncLeaves, SyncPart, SyncPartReply, SyncSummary,
};

use crate::host::{Process, spawn};
use crate::network::Network;
use crate::scale::sync_interval;
use futures_util::future::BoxFuture;
use weft_cluster::consensus::inspect::{parse_vote_request, parse_vote_response};
use weft_host::machine;
use weft_mesh::dialling::backoff::retry_delay;
use weft_mesh::dialling::density::MAX_DIALS_PER_ROUND;
use weft_mesh::membership::duplicate_identity::{
    CloneRejections, DuplicateIdentity, IdentityHolders,
};
use weft_mesh::membership::recent_cluster::RecentClusterMember;
use weft_mesh::membership::swim::{ANNOUNCE_INTERVAL, Input, Swim};
use weft_mesh::net::{Liveness, Member, MeshView, PeerNet, Service};
use weft_mesh::records::ledger_heads::{HeadCallback, LedgerHeadListener};
use weft_mesh::records::table::Records;
use weft_mesh::state::{MAX_EAGER_VIEW_MEMBERS, VIEW_DELAY_PER_MEMBER, lock, read};
use weft_mesh::tasks::dialer::{MAINTENANCE_INTERVAL, MAX_FULL_MESH_SIZE, MIN_NEIGHBORS};
use weft_mesh::tasks::membership::DEAD_CHECK_TIMEOUT;
use weft_mesh::tasks::sync::{
    COALESCE_DELAY, MAX_VERIFIES_PER_ROUND, RUMOR_FANOUT, SYNC_TIMEOUT, rumors,
};
use weft_mesh::transport::auth::{LocalInfo, check_peer};
use weft_mesh::transport::tls::{HANDSHAKE_TIMEOUT, QUIC_IDLE_TIMEOUT};

/// Maximum number of concurrent anti-entropy exchanges, as in `mesh::start`.
const MAX_CONCURRENT_SYNCS: usize = 2;
const MESH_PORT: u16 = 6783;

/// The configuration of a node's mesh.
pub(crate) struct SimMeshConfig {
    pub(crate) me: NodeId,
    pub(crate) name: String,
    pub(crate) session: u64,
    pub(crate) ranges: Vec<IpNet>,
    /// If true, handshakes wait for [`SimMesh::start_handshakes`].
    pub(crate) has_stored_ledger: bool,
    pub(crate) ip: IpAddr,
    /// The configured peers, by machine number. They are resolved like host names.
    pub(crate) targets: Vec<usize>,
    /// The duplicate identity verdict that an earlier run has stored.
    pub(crate) duplicate: Option<DuplicateIdentity>,
    /// How long the pods of an unreachable node may keep their addresses.
    pub(crate) quarantine: Duration,
    /// The peer addresses that an earlier run has stored.
    pub(crate) saved_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
}

#[derive(Clone)]
struct Conn {
    session: u64,
    ip: IpAddr,
    /// The mesh of the process at the other end.
    peer: std::sync::Weak<SimMesh>,
    last_seen: Instant,
    opened_at: Instant,
    /// This side dialed.
    outbound: bool,
    /// The peer has sent something on the connection.
    peer_sent: bool,
    /// The [`Network::disruption_count`] at which the connection was last found usable.
    verified_at: Option<u64>,
}

#[derive(Default)]
struct Dial {
    failures: u32,
    not_before: Option<Instant>,
    running: Option<watch::Receiver<bool>>,
}

/// The cluster that this node belongs to or wants to join.
struct ClusterInfo {
    ranges: RwLock<Vec<IpNet>>,
    former_ranges: RwLock<Vec<Vec<IpNet>>>,
    cluster: Mutex<Option<ClusterId>>,
    /// The last handshake rejection.
    last_rejection: Mutex<Option<Failure>>,
    recent_member: Mutex<RecentClusterMember>,
    admitted: AtomicBool,
    quarantine: Duration,
}

/// The node's connections and the addresses of its peers.
struct Connections {
    targets: Vec<usize>,
    pool: Mutex<BTreeMap<NodeId, Conn>>,
    dials: Mutex<BTreeMap<NodeId, Dial>>,
    saved_addresses: BTreeMap<NodeId, Vec<IpAddr>>,
}

/// Node records and liveness, as spread by gossip.
struct Gossip {
    records: Mutex<Records>,
    liveness: Mutex<BTreeMap<NodeId, Liveness>>,
    view: watch::Sender<Arc<MeshView>>,
    /// Nodes that have changed since the view was last updated.
    changed: Mutex<BTreeSet<NodeId>>,
    /// Signals that the view of a large cluster needs an update.
    view_stale: Notify,
    swim: mpsc::Sender<Input>,
    to_push: Mutex<BTreeMap<NodeId, Option<NodeId>>>,
    push_wake: Notify,
    to_verify: Mutex<BTreeSet<NodeId>>,
    sync_permits: Semaphore,
    rejections: Mutex<CloneRejections>,
    duplicate: watch::Sender<Option<DuplicateIdentity>>,
}

/// The position of this node's ledger replica, and which machine holds each node identity.
struct LedgerInfo {
    head: Mutex<LedgerHead>,
    on_head: LedgerHeadListener,
    holders: Mutex<IdentityHolders>,
}

/// The mesh of one simulated agent.
pub(crate) struct SimMesh {
    me: NodeId,
    name: String,
    session: u64,
    pub(crate) process: Arc<Process>,
    network: Arc<Network>,
    ip: Mutex<IpAddr>,
    services: RwLock<BTreeMap<u16, Arc<dyn Service>>>,
    /// When handshakes began. `None` while the stored ledger is being read.
    handshakes_since: watch::Sender<Option<Instant>>,
    cluster_info: ClusterInfo,
    connections: Connections,
    gossip: Gossip,
    ledger: LedgerInfo,
}

/// Returns the frame as the peer receives it, or `None` if it is too long.
fn transmit(frame: Frame) -> Option<Frame> {
    Header::parse(&frame.header()).is_ok().then_some(frame)
}

impl SimMesh {
    /// Starts the mesh in `process`.
    pub(crate) fn start(
        config: SimMeshConfig,
        process: &Arc<Process>,
        network: &Arc<Network>,
    ) -> Arc<Self> {
        let own = NodeRecord {
            underlay: vec![config.ip],
            mesh_port: MESH_PORT,
            ..NodeRecord::new(config.me, &config.name, config.session)
        };
        let (swim, inputs) = mpsc::channel(1024);
        let mut rejections = CloneRejections::default();
        if let Some(duplicate) = config.duplicate.clone() {
            rejections.restore(duplicate, Instant::now().into_std());
        }
        let mesh = Arc::new(Self {
            cluster_info: ClusterInfo {
                ranges: RwLock::new(config.ranges),
                former_ranges: RwLock::default(),
                cluster: Mutex::default(),
                last_rejection: Mutex::default(),
                recent_member: Mutex::default(),
                admitted: AtomicBool::new(false),
                quarantine: config.quarantine,
            },
            connections: Connections {
                targets: config.targets,
                pool: Mutex::default(),
                dials: Mutex::default(),
                saved_addresses: config.saved_addresses.clone(),
            },
            gossip: Gossip {
                records: Mutex::new(Records::new(own)),
                liveness: Mutex::default(),
                view: watch::channel(Arc::default()).0,
                changed: Mutex::new(BTreeSet::from([config.me])),
                view_stale: Notify::new(),
                swim,
                to_push: Mutex::default(),
                push_wake: Notify::new(),
                to_verify: Mutex::default(),
                sync_permits: Semaphore::new(MAX_CONCURRENT_SYNCS),
                rejections: Mutex::new(rejections),
                duplicate: watch::Sender::new(config.duplicate),
            },
            ledger: LedgerInfo {
                head: Mutex::default(),
                on_head: LedgerHeadListener::default(),
                holders: Mutex::new(IdentityHolders::new(config.saved_addresses)),
            },
            me: config.me,
            name: config.name,
            session: config.session,
            process: Arc::clone(process),
            network: Arc::clone(network),
            ip: Mutex::new(config.ip),
            services: RwLock::default(),
            handshakes_since: watch::Sender::new((!config.has_stored_ledger).then(Instant::now)),
        });
        mesh.refresh_view();
        network.attach(config.ip, &mesh);
        // The services and the listener also refer to the mesh. Break these reference cycles when
        // the process dies.
        let weak = Arc::downgrade(&mesh);
        process.on_exit(move || {
            if let Some(mesh) = weak.upgrade() {
                mesh.services.write().unwrap().clear();
                mesh.ledger.on_head.listen(Box::new(|_, _| {}));
            }
        });
        process.spawn(tasks::membership_loop(Arc::clone(&mesh), inputs));
        process.spawn(tasks::view_loop(Arc::clone(&mesh)));
        process.spawn(sync::rumor_loop(Arc::clone(&mesh)));
        process.spawn(sync::anti_entropy(Arc::clone(&mesh)));
        process.spawn(tasks::maintain_loop(Arc::clone(&mesh)));
        for target in mesh.connections.targets.clone() {
            process.spawn(tasks::maintain_target(Arc::clone(&mesh), target));
        }
        mesh
    }

    pub(crate) fn machine(&self) -> usize {
        self.process.machine.number
    }

    pub(crate) fn register(&self, kinds: &[u16], service: &Arc<dyn Service>) {
        let mut services = self.services.write().unwrap();
        services.extend(kinds.iter().map(|kind| (*kind, Arc::clone(service))));
    }

    pub(crate) fn set_cluster(&self, cluster: Option<ClusterId>) {
        *lock(&self.cluster_info.cluster) = cluster;
    }

    pub(crate) fn start_handshakes(&self) {
        self.handshakes_since.send_modify(|since| {
            since.get_or_insert_with(Instant::now);
        });
    }

    pub(crate) fn set_ranges(&self, ranges: Vec<IpNet>, former: Vec<Vec<IpNet>>) {
        *self.cluster_info.former_ranges.write().unwrap() = former;
        *self.cluster_info.ranges.write().unwrap() = ranges;
    }

    pub(crate) fn on_head(&self, callback: Box<HeadCallback>) {
        self.ledger.on_head.listen(callback);
    }

    pub(crate) fn set_ledger_head(&self, head: LedgerHead) {
        *lock(&self.ledger.head) = head;
    }

    /// Removes an evicted member.
    pub(crate) fn remove(&self, node: NodeId) {
        lock(&self.gossip.records).remove(node, machine::now_ms());
        self.mark_changed([node]);
    }

    /// Removes the records of dead nodes.
    pub(crate) fn expire(&self, nodes: &[NodeId]) {
        {
            let mut records = lock(&self.gossip.records);
            nodes.iter().for_each(|node| records.expire(*node));
        }
        self.mark_changed(nodes.iter().copied());
    }

    pub(crate) fn readmit(&self, node: NodeId) {
        lock(&self.gossip.records).readmit(node);
    }

    pub(crate) fn filter_removed(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        lock(&self.gossip.records).filter_removed(nodes)
    }

    /// Returns the last handshake rejection.
    pub(crate) fn last_rejection(&self) -> Option<Failure> {
        lock(&self.cluster_info.last_rejection).clone()
    }

    /// Describes the node's connections and rejections for the trace.
    pub(crate) fn describe(&self) -> String {
        let view = self.gossip.view.borrow();
        let pool = lock(&self.connections.pool);
        let connected = pool.keys().map(NodeId::short).collect::<Vec<_>>();
        let alive = view.members.iter().filter(|(_, m)| m.liveness != Liveness::Dead);
        let alive = alive.map(|(node, _)| node.short()).collect::<Vec<_>>();
        let rejection =
            lock(&self.cluster_info.last_rejection).as_ref().map(|failure| failure.message.clone());
        let duplicate = self.gossip.duplicate.borrow().is_some();
        format!(
            "connected {connected:?}, alive {alive:?}, rejected {rejection:?}, duplicate: \
             {duplicate}"
        )
    }

    /// Returns the session and address of the connection to `node`, if there is one.
    fn connection_to(&self, node: NodeId) -> Option<(u64, IpAddr)> {
        lock(&self.connections.pool).get(&node).map(|conn| (conn.session, conn.ip))
    }

    fn session_of(&self, node: NodeId) -> Option<u64> {
        self.connection_to(node).map(|(session, _)| session)
    }

    /// Returns true if this node is connected to the current session of `other`.
    fn is_connected(&self, other: &Self) -> bool {
        self.session_of(other.me) == Some(other.session)
    }

    /// Like [`Self::is_connected`], but the connection must also use the current address of
    /// `other`.
    pub(crate) fn knows_address_of(&self, other: &Self) -> bool {
        self.connection_to(other.me) == Some((other.session, other.ip()))
    }

    /// Changes the machine's address.
    pub(crate) fn move_to(self: &Arc<Self>, ip: IpAddr) {
        let before = std::mem::replace(&mut *lock(&self.ip), ip);
        self.network.detach(before);
        self.network.attach(ip, self);
        self.update_own_record(|record| record.underlay = vec![ip]);
    }

    /// Returns the machine's own address.
    pub(crate) fn ip(&self) -> IpAddr {
        *lock(&self.ip)
    }

    /// Returns the address that peers see, which differs behind NAT.
    fn public_ip(&self) -> IpAddr {
        self.network.nat_address(self.machine()).unwrap_or_else(|| self.ip())
    }

    fn update_own_record(&self, change: impl FnOnce(&mut NodeRecord)) {
        if lock(&self.gossip.records).update(change) {
            lock(&self.gossip.to_push).insert(self.me, None);
            self.gossip.push_wake.notify_one();
            self.mark_changed([self.me]);
        }
    }

    /// Marks `nodes` as changed and refreshes the membership view.
    fn mark_changed(&self, nodes: impl IntoIterator<Item = NodeId>) {
        lock(&self.gossip.changed).extend(nodes);
        self.refresh_view();
    }

    /// Updates the membership view: immediately in a small cluster, and after a short delay in a
    /// large one.
    fn refresh_view(&self) {
        if lock(&self.gossip.records).len() <= MAX_EAGER_VIEW_MEMBERS {
            self.update_view();
        } else {
            self.gossip.view_stale.notify_one();
        }
    }

    /// Builds the membership view's entry for `node`.
    fn member(&self, node: NodeId) -> Option<Member> {
        let record = lock(&self.gossip.records).get_shared(node).cloned()?;
        let known = lock(&self.gossip.liveness).get(&node).copied();
        let liveness = match known {
            // SWIM may remember an earlier session of this node.
            _ if node == self.me => Liveness::Alive,
            Some(known) => known,
            None if lock(&self.connections.pool).contains_key(&node) => Liveness::Alive,
            None => Liveness::Dead,
        };
        Some(Member { record, liveness })
    }

    /// Updates only the changed entries of the membership view, because every node has a view of
    /// all nodes and changes are frequent.
    fn update_view(&self) {
        let changed = std::mem::take(&mut *lock(&self.gossip.changed));
        let changed: Vec<_> = changed.into_iter().map(|node| (node, self.member(node))).collect();
        self.gossip.view.send_if_modified(|view| {
            let mut differs = false;
            for (node, member) in changed {
                if view.members.get(&node) == member.as_ref() {
                    continue;
                }
                differs = true;
                let members = &mut Arc::make_mut(view).members;
                match member {
                    Some(member) => drop(members.insert(node, member)),
                    None => drop(members.remove(&node)),
                }
            }
            differs
        });
    }

    fn random_peers(&self, count: usize, except: Option<NodeId>) -> Vec<NodeId> {
        let all: Vec<_> =
            lock(&self.connections.pool).keys().copied().filter(|n| Some(*n) != except).collect();
        all.sample(&mut machine::rng(), count).copied().collect()
    }

    /// Handles a frame that was received on a connection.
    async fn handle(
        self: &Arc<Self>,
        from: NodeId,
        frame: Frame,
    ) -> Result<Option<Frame>, Failure> {
        if frame.is::<SwimFrame>() {
            let SwimFrame(packet) = frame.decode()?;
            let _ = self.gossip.swim.try_send(Input::Packet(from, packet));
            return Ok(None);
        }
        if frame.is::<SyncSummary>() {
            let summary = frame.decode()?;
            return Ok(Some(Frame::new(&self.handle_summary(from, &summary))?));
        }
        if frame.is::<SyncPart>() {
            let reply = self.handle_part(from, frame.decode()?)?;
            return Ok(Some(Frame::new(&reply)?));
        }
        if frame.is::<Rumor>() {
            let rumor: Rumor = frame.decode()?;
            self.merge_records(from, rumor.records);
            return Ok(None);
        }
        let service = read(&self.services).get(&frame.kind).cloned();
        if let Some(service) = service {
            return service.handle(from, frame).await;
        }
        if frame.is::<LedgerHead>() {
            self.ledger.on_head.notify(from, frame.decode()?);
            return Ok(None);
        }
        if frame.is::<Echo>() {
            return Ok(Some(frame));
        }
        Err(Failure {
            code: Failure::UNKNOWN_KIND,
            message: format!("frame kind {} has no service here", frame.kind),
        })
    }

    /// Sends one request on the existing connection.
    async fn request(&self, node: NodeId, frame: Frame, time_limit: Duration) -> Option<Frame> {
        let (peer_session, ip) = self.connection_to(node)?;
        let (from, me, own_ip) = (self.machine(), self.me, self.public_ip());
        let network = Arc::clone(&self.network);
        let work = async {
            let peer = network.send_reliably(from, ip).await;
            // Another session is at that address, or the peer has not admitted this one.
            if peer.session != peer_session || !peer.record_activity(me, self.session, own_ip) {
                return std::future::pending().await;
            }
            network.trace.hash_event(&[1, from as u64, peer.machine() as u64, frame.kind.into()]);
            let serving = Arc::clone(&peer);
            let request = transmit(frame)?;
            let response = peer.process.spawn(async move {
                let vote_request = parse_vote_request(&request);
                let response = serving.handle(me, request).await;
                if let (Some(seat), Ok(Some(response))) = (vote_request, &response) {
                    serving.record_vote(seat, response);
                }
                response
            });
            let response = match response.await {
                Ok(response) => response,
                Err(_) => return std::future::pending().await,
            };
            if network.should_drop_response() {
                return std::future::pending().await;
            }
            let reply = match response {
                Ok(Some(frame)) => Ok(frame),
                Ok(None) => Frame::new(&Ack),
                Err(failure) => Frame::new(&failure),
            };
            network.send_reliably(peer.machine(), own_ip).await;
            network.trace.hash_event(&[2, from as u64, peer.machine() as u64]);
            reply.ok()
        };
        let response = timeout(time_limit, work).await.ok().flatten();
        if response.is_some() {
            self.record_activity(node, peer_session, ip);
        }
        response
    }

    /// Reports a granted vote to the checker. Once sent, a vote binds this node, even after a power
    /// loss.
    fn record_vote(&self, (bootstrap_id, seat): (BootstrapId, RaftId), response: &Frame) {
        if let Some(vote) = parse_vote_response(response) {
            self.network.checker.on_vote((bootstrap_id, seat, self.me, self.machine()), vote);
            self.process.machine.on_vote();
        }
    }

    /// Records traffic from a peer, possibly from a new address. Returns false if there is no
    /// connection to that session. Of two machines with one identity, at most one has a connection.
    fn record_activity(&self, node: NodeId, session: u64, ip: IpAddr) -> bool {
        let mut pool = lock(&self.connections.pool);
        let conn = pool.get_mut(&node).filter(|conn| conn.session == session);
        let Some(conn) = conn else { return false };
        if conn.ip != ip {
            (conn.ip, conn.verified_at) = (ip, None);
        }
        (conn.last_seen, conn.peer_sent) = (Instant::now(), true);
        true
    }

    /// Sends one frame, dialing first if there is no connection.
    fn send(self: &Arc<Self>, node: NodeId, frame: Frame) {
        let mesh = Arc::clone(self);
        self.process.spawn(async move {
            if mesh.get_or_dial(node).await.is_err() {
                return;
            }
            let Some((peer_session, ip)) = mesh.connection_to(node) else { return };
            let (from, me, own_ip) = (mesh.machine(), mesh.me, mesh.public_ip());
            let session = mesh.session;
            let copies = if mesh.network.should_duplicate() { 2 } else { 1 };
            let Some(frame) = transmit(frame) else { return };
            for frame in std::iter::repeat_n(frame, copies) {
                let network = Arc::clone(&mesh.network);
                // A frame in flight belongs to no process.
                tokio::spawn(async move {
                    let Some(peer) = network.send_packet(from, ip).await else { return };
                    if peer.session != peer_session || !peer.record_activity(me, session, own_ip) {
                        return;
                    }
                    network.trace.hash_event(&[
                        3,
                        from as u64,
                        peer.machine() as u64,
                        frame.kind.into(),
                    ]);
                    let serving = Arc::clone(&peer);
                    peer.process.spawn(async move { serving.handle(me, frame).await });
                });
            }
        });
    }

    /// Closes this side of the connection to `node`. Returns false if there is none.
    fn disconnect(&self, node: NodeId) -> bool {
        let was_connected = lock(&self.connections.pool).remove(&node).is_some();
        if was_connected {
            self.network.record_disruption();
            lock(&self.gossip.changed).insert(node);
        }
        was_connected
    }

    fn drop_conn(&self, node: NodeId, input: Input) {
        if self.disconnect(node) {
            self.record_disconnect(node);
            let _ = self.gossip.swim.try_send(input);
            self.refresh_view();
        }
    }

    /// Simulates keep-alives, and drops the connections that have timed out.
    fn keep_alive(&self) {
        let (disruptions, now) = (self.network.disruption_count(), Instant::now());
        let mut lost = Vec::new();
        for (node, conn) in lock(&self.connections.pool).iter_mut() {
            // Usually nothing has disrupted the network since the last check.
            if conn.verified_at == Some(disruptions) || self.is_conn_usable(conn) {
                (conn.last_seen, conn.peer_sent, conn.verified_at) = (now, true, Some(disruptions));
            } else if now - conn.last_seen > QUIC_IDLE_TIMEOUT {
                lost.push(*node);
            }
        }
        for node in lost {
            self.drop_conn(node, Input::Lost(node));
        }
    }

    /// Returns true if both ends can still communicate. Anything that may change this must call
    /// [`Network::record_disruption`].
    fn is_conn_usable(&self, conn: &Conn) -> bool {
        let Some(peer) = conn.peer.upgrade() else { return false };
        let (a, b) = (self.machine(), peer.machine());
        let is_cut = self.network.is_cut(a, b) || self.network.is_cut(b, a);
        let is_running = !peer.process.is_stopped() && peer.process.is_live();
        let at_same_address = [peer.ip(), peer.public_ip()].contains(&conn.ip);
        !is_cut && is_running && at_same_address && peer.is_connected(self)
    }
}
