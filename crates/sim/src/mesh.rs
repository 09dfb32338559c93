//! The mesh over a simulated underlay (tests only): the real state machines of
//! membership, records and admission; connections are entries in a table.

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
use rand::Rng;
use rand::seq::{IndexedRandom, IteratorRandom};
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout};
use weft_proto::frame::{Frame, Header};
use weft_proto::id::{ClusterId, FoundingId, NodeId, RaftId};
use weft_proto::wire::v1::{
    Ack, Echo, Failure, Hello, LedgerHead, MemberState, NodeRecord, Rumor, Swim as SwimFrame,
    SyncLeaves, SyncPart, SyncPartReply, SyncSummary,
};

use crate::host::{Process, spawn};
use crate::network::Network;
use futures_util::future::BoxFuture;
use weft_cluster::consensus::inspect::{vote_asked, vote_given};
use weft_host::machine;
use weft_mesh::dialling::backoff::pause;
use weft_mesh::dialling::density::PER_ROUND;
use weft_mesh::dialling::dialer::{ACTIVE, FULL_MESH, ROUND};
use weft_mesh::membership::duplicate_identity::{DuplicateIdentity, Holds, Verdicts};
use weft_mesh::membership::recent_cluster::RecentClusterMember;
use weft_mesh::membership::swim::{GREET, Input, Swim};
use weft_mesh::membership::task::LAST_ASK;
use weft_mesh::net::{Liveness, Member, MeshView, PeerNet, Service};
use weft_mesh::records::ledger_heads::{HeadCallback, LedgerHeadListener};
use weft_mesh::records::sync::{COALESCE, DOUBTED, FAN_OUT, PATIENCE, interval, rumors};
use weft_mesh::records::table::Records;
use weft_mesh::state::{FEW, VIEW_PAUSE, lock, read};
use weft_mesh::transport::auth::{Facts, judge};
use weft_mesh::transport::handshake::DEADLINE;
use weft_mesh::transport::tls::IDLE;

/// As `mesh::start` has it.
const EXCHANGES: usize = 2;
const PORT: u16 = 6783;

/// What a node needs to know to take part.
pub(crate) struct SimMeshConfig {
    pub(crate) me: NodeId,
    pub(crate) name: String,
    pub(crate) session: u64,
    pub(crate) ranges: Vec<IpNet>,
    pub(crate) ip: IpAddr,
    /// Machines it is configured to know, by number: names, not addresses.
    pub(crate) targets: Vec<usize>,
    /// What an earlier life was told.
    pub(crate) duplicate: Option<DuplicateIdentity>,
    /// For so long may the pods of a silent node be well.
    pub(crate) quarantine: Duration,
    /// Where nodes were in an earlier life.
    pub(crate) places: BTreeMap<NodeId, Vec<IpAddr>>,
}

#[derive(Clone)]
struct Conn {
    session: u64,
    ip: IpAddr,
    /// Which process is at the other end.
    peer: std::sync::Weak<SimMesh>,
    heard: Instant,
    since: Instant,
    /// This side has called.
    outbound: bool,
    /// The other has used it.
    spoken: bool,
    /// It was found to hold when there had been so many [`Network::upsets`].
    held: Option<u64>,
}

#[derive(Default)]
struct Dial {
    failures: u32,
    not_before: Option<Instant>,
    running: Option<watch::Receiver<bool>>,
}

/// The cluster this node belongs to, or wants to.
struct Membership {
    ranges: RwLock<Vec<IpNet>>,
    former_ranges: RwLock<Vec<Vec<IpNet>>>,
    cluster: Mutex<Option<ClusterId>>,
    /// Why others would not have this node, last.
    refused: Mutex<Option<Failure>>,
    met: Mutex<RecentClusterMember>,
    let_in: AtomicBool,
    quarantine: Duration,
}

/// To whom it talks, and where they are.
struct Connections {
    targets: Vec<usize>,
    pool: Mutex<BTreeMap<NodeId, Conn>>,
    dials: Mutex<BTreeMap<NodeId, Dial>>,
    places: BTreeMap<NodeId, Vec<IpAddr>>,
}

/// What nodes say of themselves and of each other.
struct Gossip {
    records: Mutex<Records>,
    liveness: Mutex<BTreeMap<NodeId, Liveness>>,
    view: watch::Sender<Arc<MeshView>>,
    /// Nodes of which something has changed since the view was made.
    news: Mutex<BTreeSet<NodeId>>,
    /// The view of a large cluster is to be made anew.
    stale: Notify,
    swim: mpsc::Sender<Input>,
    fresh: Mutex<BTreeMap<NodeId, Option<NodeId>>>,
    fresh_wake: Notify,
    doubted: Mutex<BTreeSet<NodeId>>,
    exchanging: Semaphore,
    told: Mutex<Verdicts>,
    duplicate: watch::Sender<Option<DuplicateIdentity>>,
}

/// How far the ledger is.
struct Ledger {
    head: Mutex<LedgerHead>,
    on_head: LedgerHeadListener,
    holds: Mutex<Holds>,
}

/// See the module.
pub(crate) struct SimMesh {
    me: NodeId,
    name: String,
    session: u64,
    pub(crate) process: Arc<Process>,
    network: Arc<Network>,
    ip: Mutex<IpAddr>,
    services: RwLock<BTreeMap<u16, Arc<dyn Service>>>,
    started: Instant,
    member: Membership,
    connections: Connections,
    gossip: Gossip,
    ledger: Ledger,
}

/// A frame as it comes out at the other end; one that is too long does not.
fn carried(frame: Frame) -> Option<Frame> {
    Header::parse(&frame.header()).is_ok().then_some(frame)
}

impl SimMesh {
    /// Starts it within `process`.
    pub(crate) fn start(
        config: SimMeshConfig,
        process: &Arc<Process>,
        network: &Arc<Network>,
    ) -> Arc<Self> {
        let own = NodeRecord {
            underlay: vec![config.ip],
            mesh_port: PORT,
            ..NodeRecord::new(config.me, &config.name, config.session)
        };
        let (swim, inputs) = mpsc::channel(1024);
        let mut told = Verdicts::default();
        if let Some(duplicate) = config.duplicate.clone() {
            told.remember(duplicate, Instant::now().into_std());
        }
        let mesh = Arc::new(Self {
            member: Membership {
                ranges: RwLock::new(config.ranges),
                former_ranges: RwLock::default(),
                cluster: Mutex::default(),
                refused: Mutex::default(),
                met: Mutex::default(),
                let_in: AtomicBool::new(false),
                quarantine: config.quarantine,
            },
            connections: Connections {
                targets: config.targets,
                pool: Mutex::default(),
                dials: Mutex::default(),
                places: config.places,
            },
            gossip: Gossip {
                records: Mutex::new(Records::new(own)),
                liveness: Mutex::default(),
                view: watch::channel(Arc::default()).0,
                news: Mutex::new(BTreeSet::from([config.me])),
                stale: Notify::new(),
                swim,
                fresh: Mutex::default(),
                fresh_wake: Notify::new(),
                doubted: Mutex::default(),
                exchanging: Semaphore::new(EXCHANGES),
                told: Mutex::new(told),
                duplicate: watch::Sender::new(config.duplicate),
            },
            ledger: Ledger {
                head: Mutex::default(),
                on_head: LedgerHeadListener::default(),
                holds: Mutex::default(),
            },
            me: config.me,
            name: config.name,
            session: config.session,
            process: Arc::clone(process),
            network: Arc::clone(network),
            ip: Mutex::new(config.ip),
            services: RwLock::default(),
            started: Instant::now(),
        });
        mesh.refresh_view();
        network.attach(config.ip, &mesh);
        // What it calls knows it, too: nothing of a dead process may keep the other.
        let dead = Arc::downgrade(&mesh);
        process.at_end(move || {
            if let Some(mesh) = dead.upgrade() {
                mesh.services.write().unwrap().clear();
                mesh.ledger.on_head.listen(Box::new(|_, _| {}));
            }
        });
        process.spawn(tasks::membership(Arc::clone(&mesh), inputs));
        process.spawn(tasks::views(Arc::clone(&mesh)));
        process.spawn(sync::rumor_loop(Arc::clone(&mesh)));
        process.spawn(sync::anti_entropy(Arc::clone(&mesh)));
        process.spawn(tasks::maintain(Arc::clone(&mesh)));
        for target in mesh.connections.targets.clone() {
            process.spawn(tasks::pursue(Arc::clone(&mesh), target));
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
        *lock(&self.member.cluster) = cluster;
    }

    pub(crate) fn set_ranges(&self, ranges: Vec<IpNet>, former: Vec<Vec<IpNet>>) {
        *self.member.former_ranges.write().unwrap() = former;
        *self.member.ranges.write().unwrap() = ranges;
    }

    pub(crate) fn on_head(&self, callback: Box<HeadCallback>) {
        self.ledger.on_head.listen(callback);
    }

    pub(crate) fn set_ledger_head(&self, head: LedgerHead) {
        *lock(&self.ledger.head) = head;
    }

    /// Forgets an evicted member.
    pub(crate) fn remove(&self, node: NodeId) {
        lock(&self.gossip.records).remove(node, machine::now_ms());
        self.renew([node]);
    }

    /// Forgets dead nodes.
    pub(crate) fn expire(&self, nodes: &[NodeId]) {
        {
            let mut records = lock(&self.gossip.records);
            nodes.iter().for_each(|node| records.expire(*node));
        }
        self.renew(nodes.iter().copied());
    }

    pub(crate) fn unremove(&self, node: NodeId) {
        lock(&self.gossip.records).unremove(node);
    }

    pub(crate) fn removed(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<NodeId> {
        lock(&self.gossip.records).removed_of(nodes)
    }

    /// Why others would not have this node, last.
    pub(crate) fn refused(&self) -> Option<Failure> {
        lock(&self.member.refused).clone()
    }

    /// Whom it is connected to, and who would not have it, for people.
    pub(crate) fn describe(&self) -> String {
        let view = self.gossip.view.borrow();
        let pool = lock(&self.connections.pool);
        let connected = pool.keys().map(NodeId::short).collect::<Vec<_>>();
        let alive = view.members.iter().filter(|(_, m)| m.liveness != Liveness::Dead);
        let alive = alive.map(|(node, _)| node.short()).collect::<Vec<_>>();
        let refused = lock(&self.member.refused).as_ref().map(|failure| failure.message.clone());
        let duplicate = self.gossip.duplicate.borrow().is_some();
        format!(
            "connected {connected:?}, alive {alive:?}, refused {refused:?}, a copy: {duplicate}"
        )
    }

    /// With which life of a node it has a connection, and where that is.
    fn find(&self, node: NodeId) -> Option<(u64, IpAddr)> {
        lock(&self.connections.pool).get(&node).map(|conn| (conn.session, conn.ip))
    }

    fn session_of(&self, node: NodeId) -> Option<u64> {
        self.find(node).map(|(session, _)| session)
    }

    /// It has a connection with this life of the other.
    fn is_connected(&self, other: &Self) -> bool {
        self.session_of(other.me) == Some(other.session)
    }

    /// The same, and it knows where the other is now.
    pub(crate) fn has_found(&self, other: &Self) -> bool {
        self.find(other.me) == Some((other.session, other.ip()))
    }

    /// The machine has another address now.
    pub(crate) fn move_to(self: &Arc<Self>, ip: IpAddr) {
        let before = std::mem::replace(&mut *lock(&self.ip), ip);
        self.network.detach(before);
        self.network.attach(ip, self);
        self.update_own(|record| record.underlay = vec![ip]);
    }

    /// Where it is.
    pub(crate) fn ip(&self) -> IpAddr {
        *lock(&self.ip)
    }

    /// Where the others see it.
    fn seen_at(&self) -> IpAddr {
        self.network.seen(self.machine()).unwrap_or_else(|| self.ip())
    }

    fn update_own(&self, change: impl FnOnce(&mut NodeRecord)) {
        if lock(&self.gossip.records).update(change) {
            lock(&self.gossip.fresh).insert(self.me, None);
            self.gossip.fresh_wake.notify_one();
            self.renew([self.me]);
        }
    }

    /// Something has changed of these nodes.
    fn renew(&self, nodes: impl IntoIterator<Item = NodeId>) {
        lock(&self.gossip.news).extend(nodes);
        self.refresh_view();
    }

    /// The view follows now, or soon.
    fn refresh_view(&self) {
        if lock(&self.gossip.records).len() <= FEW {
            self.make_view();
        } else {
            self.gossip.stale.notify_one();
        }
    }

    /// What the view has to say of a node.
    fn member(&self, node: NodeId) -> Option<Member> {
        let record = lock(&self.gossip.records).shared(node).cloned()?;
        let known = lock(&self.gossip.liveness).get(&node).copied();
        let liveness = match known {
            // Membership may remember a former life of this node.
            _ if node == self.me => Liveness::Alive,
            Some(known) => known,
            None if lock(&self.connections.pool).contains_key(&node) => Liveness::Alive,
            None => Liveness::Dead,
        };
        Some(Member { record, liveness })
    }

    /// Only what has changed is looked at: every node has a view of all, and news all the time.
    fn make_view(&self) {
        let news = std::mem::take(&mut *lock(&self.gossip.news));
        let news: Vec<_> = news.into_iter().map(|node| (node, self.member(node))).collect();
        self.gossip.view.send_if_modified(|view| {
            let mut differs = false;
            for (node, member) in news {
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

    fn some_peers(&self, count: usize, not: Option<NodeId>) -> Vec<NodeId> {
        let all: Vec<_> =
            lock(&self.connections.pool).keys().copied().filter(|n| Some(*n) != not).collect();
        all.choose_multiple(&mut machine::rng(), count).copied().collect()
    }

    /// A frame that came over a connection.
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
            let asked = frame.decode()?;
            return Ok(Some(Frame::new(&self.leaves(from, &asked))?));
        }
        if frame.is::<SyncPart>() {
            let reply = self.part(from, frame.decode()?)?;
            return Ok(Some(Frame::new(&reply)?));
        }
        if frame.is::<Rumor>() {
            let rumor: Rumor = frame.decode()?;
            self.take_records(from, rumor.records);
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

    /// One request on the connection there is.
    async fn request(&self, node: NodeId, frame: Frame, patience: Duration) -> Option<Frame> {
        let (life, ip) = self.find(node)?;
        let (from, me, back) = (self.machine(), self.me, self.seen_at());
        let network = Arc::clone(&self.network);
        let work = async {
            let peer = network.stream(from, ip).await;
            // Another life sits there, or this one was not let in.
            if peer.session != life || !peer.hear(me, self.session, back) {
                return std::future::pending().await;
            }
            network.trace.note(&[1, from as u64, peer.machine() as u64, frame.kind.into()]);
            let serving = Arc::clone(&peer);
            let request = carried(frame)?;
            let answer = peer.process.spawn(async move {
                let asked = vote_asked(&request);
                let answer = serving.handle(me, request).await;
                if let (Some(seat), Ok(Some(answer))) = (asked, &answer) {
                    serving.answered(seat, answer);
                }
                answer
            });
            let answer = match answer.await {
                Ok(answer) => answer,
                Err(_) => return std::future::pending().await,
            };
            if network.mute() {
                return std::future::pending().await;
            }
            let reply = match answer {
                Ok(Some(frame)) => Ok(frame),
                Ok(None) => Frame::new(&Ack),
                Err(failure) => Frame::new(&failure),
            };
            network.stream(peer.machine(), back).await;
            network.trace.note(&[2, from as u64, peer.machine() as u64]);
            reply.ok()
        };
        let answer = timeout(patience, work).await.ok().flatten();
        if answer.is_some() {
            self.hear(node, life, ip);
        }
        answer
    }

    /// A vote that has left this node binds it, also after the power has failed.
    fn answered(&self, (founding, seat): (FoundingId, RaftId), answer: &Frame) {
        if let Some(vote) = vote_given(answer) {
            self.network.checker.voted((founding, seat, self.me, self.machine()), vote);
            self.process.machine.has_voted();
        }
    }

    /// Something came from a peer, perhaps from a new address; false if it came on no
    /// connection. (Of two machines with one identity one at most has one.)
    fn hear(&self, node: NodeId, session: u64, ip: IpAddr) -> bool {
        let mut pool = lock(&self.connections.pool);
        let conn = pool.get_mut(&node).filter(|conn| conn.session == session);
        let Some(conn) = conn else { return false };
        if conn.ip != ip {
            (conn.ip, conn.held) = (ip, None);
        }
        (conn.heard, conn.spoken) = (Instant::now(), true);
        true
    }

    /// One frame on the connection there is, or on one made for it.
    fn send(self: &Arc<Self>, node: NodeId, frame: Frame) {
        let mesh = Arc::clone(self);
        self.process.spawn(async move {
            if mesh.reach(node).await.is_err() {
                return;
            }
            let Some((life, ip)) = mesh.find(node) else { return };
            let (from, me, back) = (mesh.machine(), mesh.me, mesh.seen_at());
            let session = mesh.session;
            let copies = if mesh.network.twice() { 2 } else { 1 };
            let Some(frame) = carried(frame) else { return };
            for frame in std::iter::repeat_n(frame, copies) {
                let network = Arc::clone(&mesh.network);
                // On its way it belongs to nobody.
                tokio::spawn(async move {
                    let Some(peer) = network.leg(from, ip).await else { return };
                    if peer.session != life || !peer.hear(me, session, back) {
                        return;
                    }
                    network.trace.note(&[3, from as u64, peer.machine() as u64, frame.kind.into()]);
                    let serving = Arc::clone(&peer);
                    peer.process.spawn(async move { serving.handle(me, frame).await });
                });
            }
        });
    }

    /// The connection to a node ends on this side; false if there is none.
    fn disconnect(&self, node: NodeId) -> bool {
        let ends = lock(&self.connections.pool).remove(&node).is_some();
        if ends {
            self.network.upset();
            lock(&self.gossip.news).insert(node);
        }
        ends
    }

    fn drop_conn(&self, node: NodeId, input: Input) {
        if self.disconnect(node) {
            self.holds_lost(node);
            let _ = self.gossip.swim.try_send(input);
            self.refresh_view();
        }
    }

    /// Keep-alives; also notices connections that have died.
    fn keep_alive(&self) {
        let (upsets, now) = (self.network.upsets(), Instant::now());
        let mut lost = Vec::new();
        for (node, conn) in lock(&self.connections.pool).iter_mut() {
            // Mostly nothing has happened anywhere since the last time.
            if conn.held == Some(upsets) || self.keeps(conn) {
                (conn.heard, conn.spoken, conn.held) = (now, true, Some(upsets));
            } else if now - conn.heard > IDLE {
                lost.push(*node);
            }
        }
        for node in lost {
            self.drop_conn(node, Input::Lost(node));
        }
    }

    /// True if the two ends can still talk. Whatever may end that counts as an upset.
    fn keeps(&self, conn: &Conn) -> bool {
        let Some(peer) = conn.peer.upgrade() else { return false };
        let (a, b) = (self.machine(), peer.machine());
        let away = self.network.is_cut(a, b) || self.network.is_cut(b, a);
        let runs = !peer.process.is_stopped() && peer.process.is_live();
        let there = [peer.ip(), peer.seen_at()].contains(&conn.ip);
        !away && runs && there && peer.is_connected(self)
    }
}
