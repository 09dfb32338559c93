//! First stream of a connection: both sides prove the cluster key, tell their
//! facts, and say plainly why not.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use quinn::VarInt;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Echo, Failure, Hello, HelloAck};

use super::auth::{Facts, LABEL, Mismatch, Role, judge, printable};
use super::conn;
use super::pool::{Admit, Conn};
use super::refusals::Peer;
use super::stream::{StreamError, read_frame_within, write_frame};
use super::tls::peer_node;
use crate::net::Liveness;
use crate::state::{State, canonical, lock, read};
use crate::transport::pre_auth::Entry;
use futures_util::future::BoxFuture;
use weft_host::machine::spawn;
use weft_host::panics::contained;

/// Deadline of every handshake.
pub const DEADLINE: Duration = Duration::from_secs(5);
/// Longest frame of a handshake: greetings and refusals are short, and who
/// sends one is still a stranger.
const FIRST_FRAME: usize = 64 << 10;
/// How long a peer may take to prove that its older connection lives.
pub const PROBE: Duration = Duration::from_secs(1);
/// How long it may take to find out whether a node is where it is known to be.
pub const ASK: Duration = Duration::from_secs(2);
/// Why a connection to an unknown node has to wait: see [`crate::membership::duplicate_identity::Told::may_meet`].
const TOO_EARLY: &str = "first the nodes that were there before must have let this one in";
/// Two connections to one peer: the loser may finish what is under way.
const DRAIN: Duration = Duration::from_secs(3);

/// Why a connection did not come about.
#[derive(Debug, Clone)]
pub(crate) enum Rejected {
    /// Network, TLS, or a peer that speaks nonsense.
    Broken(String),
    /// Either side said no.
    Refused(Failure),
    /// We talked to ourselves.
    Own,
}

impl Rejected {
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Broken(why) => why.clone(),
            Self::Refused(failure) => failure.message.clone(),
            Self::Own => "the address is this node's own".to_owned(),
        }
    }
}

fn exporter(quic: &quinn::Connection) -> Result<[u8; 32], Rejected> {
    let mut out = [0; 32];
    quic.export_keying_material(&mut out, LABEL, b"")
        .map_err(|_| Rejected::Broken("TLS gives no exporter".to_owned()))?;
    Ok(out)
}

fn hello(
    state: &State,
    which: usize,
    role: Role,
    exporter: &[u8; 32],
    observed: SocketAddr,
) -> Hello {
    let keys = state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
    Hello {
        node: state.own.me,
        name: state.own.name.clone(),
        cluster: *lock(&state.bounds.cluster),
        ranges: read(&state.bounds.ranges),
        session: state.own.session,
        software: state.own.software.clone(),
        observed: canonical(observed),
        proof: keys.prove(which, role, exporter, state.own.me),
    }
}

/// Proof first; nothing else is looked at before. Returns which key it was.
fn prove(
    state: &State,
    role: Role,
    exporter: &[u8; 32],
    key: NodeId,
    peer: &Hello,
) -> Result<usize, Failure> {
    let is_member = lock(&state.bounds.members).contains(&key);
    let proved = {
        let keys = state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
        let which = keys.verify(role, exporter, key, &peer.proof);
        which.filter(|which| is_member || !keys.is_member_only(*which))
    };
    let Some(which) = proved.filter(|_| peer.node == key) else {
        let why = mismatch(state, role, exporter, key, peer);
        let message = why.message(&printable(&peer.name, 253));
        return Err(Failure { code: Failure::WRONG_KEY, message });
    };
    lock(&state.bounds.met).note(peer, Instant::now());
    Ok(which)
}

/// Why the proof of a peer fits none of this node's keys.
fn mismatch(state: &State, role: Role, exporter: &[u8; 32], key: NodeId, peer: &Hello) -> Mismatch {
    let keys = state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
    keys.mismatch(role, exporter, key, &peer.proof)
}

/// Keeps a refusal for status. `peer` is what the other end, which holds the key of `node`, has told
/// of itself, if anything; `role` is its part.
fn note_refusal(
    state: &State,
    (address, node): (SocketAddr, NodeId),
    by_us: bool,
    failure: &Failure,
    peer: Option<(&Hello, Role, &[u8; 32])>,
) {
    let name = peer.map(|(hello, ..)| printable(&hello.name, 253)).unwrap_or_default();
    let keyless = by_us
        && failure.code == Failure::WRONG_KEY
        && peer.is_some_and(|(hello, role, exporter)| {
            mismatch(state, role, exporter, node, hello) == Mismatch::NoneThere
        });
    state.refusal(Peer { address, node, name: &name, keyless }, by_us, failure);
}

/// The facts of a peer that has proved the key.
fn facts(state: &State, peer: &Hello) -> Result<(), Failure> {
    if peer.name.is_empty() || peer.name.len() > 253 || peer.ranges.len() > 16 {
        return Err(Failure {
            code: Failure::BAD_REQUEST,
            message: "hello with an impossible name or too many ranges".to_owned(),
        });
    }
    let ranges = read(&state.bounds.ranges);
    judge(
        &Facts {
            node: state.own.me,
            name: &state.own.name,
            session: state.own.session,
            cluster: *lock(&state.bounds.cluster),
            ranges: &ranges,
            former: &read(&state.bounds.former_ranges),
            namesake: state.namesake(&peer.name, peer.node),
        },
        peer,
    )
}

fn close(quic: &quinn::Connection, failure: &Failure) {
    let reason: String = failure.message.chars().take(200).collect();
    quic.close(VarInt::from_u32(u32::from(failure.code)), reason.as_bytes());
}

/// Refuses a peer if another machine answers under its identity, or did so until lately: see
/// [`crate::membership::duplicate_identity`].
pub(crate) async fn check_clone(
    state: &Arc<State>,
    peer: &Hello,
    from: SocketAddr,
) -> Result<(), Failure> {
    let refuse = |message| Err(Failure { code: Failure::CLONE, message });
    let known = lock(&state.transport.pool).get(peer.node);
    let holder = match known {
        Some(old) if old.session == peer.session => return Ok(()),
        Some(old) if answers(&old).await => Some(old),
        old => {
            if let Some(old) = old {
                old.quic.close(VarInt::from_u32(0), b"replaced by a newer life");
            }
            // The known machine may have restarted, and be without a connection to this node.
            elsewhere(state, peer, from).await
        }
    };
    // It was met where it is known to be: this is the same machine, and a router has translated its
    // address. Refused, it would take itself for a copy for as long as that connection lasts.
    let met = lock(&state.transport.pool).get(peer.node);
    if met.is_some_and(|conn| conn.session == peer.session) {
        return Ok(());
    }
    if let Some(holder) = holder {
        lock(&state.duplicates.holds).refused(peer.node, from, holder.remote, Instant::now());
        return refuse(format!(
            "another machine answers as this node ({}) at {}: a state directory was copied; \
             stop one of the two, or empty its STATE_DIR and give it its own NODE_NAME",
            peer.node.short(),
            holder.remote
        ));
    }
    let quarantine = *lock(&state.membership.quarantine);
    match lock(&state.duplicates.holds).held(peer.node, from, Instant::now(), quarantine) {
        None => Ok(()),
        Some(held) => refuse(format!(
            "another machine was this node ({}) at {} until {}s ago: a state directory was copied; \
             if that one stays away, this one is let in after {}s",
            peer.node.short(),
            held.holder,
            held.silent.as_secs(),
            held.left.as_secs() + 1
        )),
    }
}

async fn answers(conn: &Conn) -> bool {
    match Frame::new(&Echo(Vec::new())) {
        Ok(echo) => conn::request(conn, &echo, PROBE).await.is_ok(),
        Err(_) => false,
    }
}

/// Looks for another machine with the peer's identity to which this node has no connection: it
/// dials the addresses where the peer is known to be, or was in an earlier life of this agent.
async fn elsewhere(state: &Arc<State>, peer: &Hello, from: SocketAddr) -> Option<Arc<Conn>> {
    let known = lock(&state.gossip.records).get(peer.node).map(|record| record.incarnation);
    let dead = known.is_some() && state.liveness_of(peer.node) == Liveness::Dead;
    let places = state.addresses_of(peer.node);
    let same_place = places.iter().any(|place| place.ip() == from.ip());
    // Its relay has let it in.
    let relayed = from.ip() == weft_proto::names::virtual_address(&peer.node.0);
    if dead || same_place || relayed || known == Some(peer.session) {
        return None;
    }
    let call = async {
        for place in places {
            // Without the pause that follows a failure: it may have started since.
            if dial(state, place).await.is_ok_and(|node| node == peer.node) {
                return lock(&state.transport.pool).get(peer.node);
            }
        }
        None
    };
    let found = tokio::time::timeout(ASK, call).await.ok()??;
    Some(found).filter(|conn| conn.session != peer.session)
}

/// This node has met another machine with its own identity. The one that started later gives way;
/// if both started at once, both do.
fn met_copy(state: &State, other: &Hello, address: SocketAddr) {
    state.count("copies_met");
    if state.own.session >= other.session {
        state.refused_as_copy(
            state.own.me,
            format!(
                "`{}` at {address}, which started earlier: we have the same identity {}; stop one \
                 of the two, or empty its STATE_DIR and give it its own NODE_NAME",
                printable(&other.name, 253),
                state.own.me.short()
            ),
        );
    }
}

/// Shows a node that is refused who does so, and that this one knows the cluster key: otherwise
/// anybody could stop a node by refusing it as a copy, or by saying that there is a cluster already.
/// The proof goes over a stream of its own.
async fn send_proof(quic: &quinn::Connection, ack: &HelloAck) {
    let Ok(frame) = Frame::new(ack) else { return };
    let Ok(mut stream) = quic.open_uni().await else { return };
    if write_frame(&mut stream, &frame).await.is_ok() {
        let _ = stream.stopped().await;
    }
}

/// The other end of [`send_proof`].
async fn receive_proof(
    state: &State,
    quic: &quinn::Connection,
    exporter: &[u8; 32],
    key: NodeId,
) -> Option<Hello> {
    let heard = async {
        let mut stream = quic.accept_uni().await.ok()?;
        read_frame_within(&mut stream, FIRST_FRAME).await.ok()
    };
    let frame = tokio::time::timeout(PROBE, heard).await.ok()??;
    let HelloAck(peer) = frame.decode().ok()?;
    prove(state, Role::Server, exporter, key, &peer).ok()?;
    Some(peer)
}

/// Puts an authenticated connection to use.
fn admit(state: &Arc<State>, conn: &Arc<Conn>) -> Result<(), Failure> {
    let admitted =
        lock(&state.transport.pool).admit(state.own.me, conn, state.transport.conn_limit);
    match admitted {
        Admit::Busy => {
            return Err(Failure {
                code: Failure::BUSY,
                message: format!(
                    "`{}` has reached its CONN_LIMIT of {}; raise it, or leave the connection to other nodes",
                    state.own.name, state.transport.conn_limit
                ),
            });
        }
        Admit::Duplicate => retire(Arc::clone(conn)),
        Admit::In { replaced, evicted } => {
            if let Some(old) = replaced {
                retire(old);
            }
            if let Some(idle) = evicted {
                state.count("connections_evicted");
                idle.quic.close(VarInt::from_u32(u32::from(Failure::BUSY)), b"idle");
            }
        }
    }
    conn::started(state, conn);
    Ok(())
}

/// Ends a connection beside which the same node has another, once what is under way is through.
fn retire(conn: Arc<Conn>) {
    spawn(async move {
        tokio::time::sleep(DRAIN).await;
        conn.quic.close(VarInt::from_u32(0), b"duplicate");
    });
}

fn make_conn(
    state: &State,
    quic: &quinn::Connection,
    exporter: [u8; 32],
    peer: &Hello,
    outbound: bool,
) -> Arc<Conn> {
    let id = state.transport.next_conn.fetch_add(1, Ordering::Relaxed);
    let remote = canonical(quic.remote_address());
    Arc::new(Conn::new(id, peer, remote, outbound, exporter, quic.clone()))
}

/// Dials an address. Ends with a connection in the pool, to whoever is there.
/// Boxed, for whom it finds there may make it dial elsewhere.
pub(crate) fn dial(
    state: &Arc<State>,
    address: SocketAddr,
) -> BoxFuture<'_, Result<NodeId, Rejected>> {
    Box::pin(call(state, address))
}

async fn call(state: &Arc<State>, address: SocketAddr) -> Result<NodeId, Rejected> {
    let connecting = state
        .transport
        .endpoint
        .connect_with(state.transport.client.clone(), address, "weft")
        .map_err(|e| Rejected::Broken(e.to_string()))?;
    match tokio::time::timeout(DEADLINE, async {
        let quic = connecting.await.map_err(|e| Rejected::Broken(e.to_string()))?;
        let result = greet(state, &quic, address).await;
        match &result {
            Err(Rejected::Refused(failure)) => close(&quic, failure),
            Err(_) => quic.close(VarInt::from_u32(0), b""),
            Ok(_) => {}
        }
        result
    })
    .await
    {
        Ok(result) => result,
        Err(_) => Err(Rejected::Broken(format!("no answer in {} s", DEADLINE.as_secs()))),
    }
}

/// While a handshake from here is under way, its exporter is on a list; the
/// accepting half of this agent takes it off if the call comes back to us.
struct OwnCall<'a>(&'a State, [u8; 32]);

impl<'a> OwnCall<'a> {
    fn new(state: &'a State, exporter: [u8; 32]) -> Self {
        lock(&state.calls.dialling).insert(exporter);
        Self(state, exporter)
    }

    fn seen(&self) -> bool {
        !lock(&self.0.calls.dialling).contains(&self.1)
    }
}

impl Drop for OwnCall<'_> {
    fn drop(&mut self) {
        lock(&self.0.calls.dialling).remove(&self.1);
    }
}

async fn greet(
    state: &Arc<State>,
    quic: &quinn::Connection,
    address: SocketAddr,
) -> Result<NodeId, Rejected> {
    let broken = |e: StreamError| Rejected::Broken(e.to_string());
    let key = peer_node(quic).ok_or_else(|| Rejected::Broken("peer without a key".to_owned()))?;
    if !state.meets(key) {
        return Err(Rejected::Broken(TOO_EARLY.to_owned()));
    }
    let exporter = exporter(quic)?;
    let own = OwnCall::new(state, exporter);
    let answer = async {
        let (mut send, mut receive) =
            quic.open_bi().await.map_err(|e| Rejected::Broken(e.to_string()))?;
        let hello = Frame::new(&hello(state, 0, Role::Client, &exporter, address))
            .map_err(|e| Rejected::Broken(e.to_string()))?;
        write_frame(&mut send, &hello).await.map_err(broken)?;
        read_frame_within(&mut receive, FIRST_FRAME).await.map_err(broken)
    }
    .await;
    if own.seen() {
        return Err(Rejected::Own);
    }
    let answer = answer?;
    let refuse = |by_us: bool, mut failure: Failure, peer: Option<&Hello>| {
        failure.message = printable(&failure.message, 600);
        let peer = peer.map(|peer| (peer, Role::Server, &exporter));
        note_refusal(state, (canonical(address), key), by_us, &failure, peer);
        Rejected::Refused(failure)
    };
    if answer.is::<Failure>() {
        let failure: Failure = answer.decode().map_err(|e| Rejected::Broken(e.to_string()))?;
        let proved = receive_proof(state, quic, &exporter, key).await;
        if let Some(peer) = proved.as_ref().filter(|_| failure.code == Failure::CLONE) {
            if peer.node == state.own.me {
                met_copy(state, peer, canonical(address));
            } else {
                let name = printable(&peer.name, 253);
                let said = printable(&failure.message, 600);
                state.refused_as_copy(peer.node, format!("`{name}` at {address}: {said}"));
            }
        }
        return Err(refuse(false, failure, proved.as_ref()));
    }
    let HelloAck(peer) = answer.decode().map_err(|e| {
        state.count("frame_bad");
        Rejected::Broken(e.to_string())
    })?;
    let refuse = |failure| refuse(true, failure, Some(&peer));
    prove(state, Role::Server, &exporter, key, &peer).map_err(refuse)?;
    facts(state, &peer).map_err(refuse)?;
    state.duplicates.let_in.store(true, Ordering::Relaxed);
    check_clone(state, &peer, canonical(address)).await.map_err(refuse)?;
    let conn = make_conn(state, quic, exporter, &peer, true);
    admit(state, &conn).map_err(refuse)?;
    if !conn.is_relayed() {
        state.observed(peer.observed);
    }
    Ok(peer.node)
}

/// Accepts connections until the endpoint is closed.
pub(crate) async fn accept_loop(state: Arc<State>) {
    while let Some(incoming) = state.transport.endpoint.accept().await {
        let address = canonical(incoming.remote_address());
        let proved = incoming.remote_address_validated();
        let stranger = match state.transport.pre_auth.admit(address.ip(), proved) {
            Entry::In(stranger) => stranger,
            Entry::Prove => {
                state.count("handshake_retry");
                if incoming.retry().is_err() {
                    state.count("handshake_overflow");
                }
                continue;
            }
            Entry::Full => {
                state.count("handshake_overflow");
                incoming.refuse();
                continue;
            }
        };
        let state = Arc::clone(&state);
        spawn(contained(async move {
            match tokio::time::timeout(DEADLINE, accept(&state, incoming, address)).await {
                Ok(Ok(())) => {}
                Ok(Err(why)) => {
                    if let Some(missed) = state.may_log("handshake") {
                        tracing::info!(%address, missed, "handshake failed: {why}");
                    }
                }
                Err(_) => state.count("handshake_timeout"),
            }
            drop(stranger);
        }));
    }
    state.transport.socket_closed.send_replace(true);
}

/// Closes a connection whose handshake is abandoned, for whatever reason.
struct CloseOnDrop(Option<quinn::Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(quic) = self.0.take() {
            quic.close(VarInt::from_u32(0), b"handshake");
        }
    }
}

async fn accept(
    state: &Arc<State>,
    incoming: quinn::Incoming,
    address: SocketAddr,
) -> Result<(), String> {
    let tls = |e: quinn::ConnectionError| {
        state.count("handshake_tls");
        e.to_string()
    };
    let quic = incoming.accept().map_err(tls)?.await.map_err(tls)?;
    let mut guard = CloseOnDrop(Some(quic.clone()));
    let key = peer_node(&quic).ok_or("peer without a key")?;
    if !state.meets(key) {
        quic.close(VarInt::from_u32(u32::from(Failure::BUSY)), TOO_EARLY.as_bytes());
        return Err(TOO_EARLY.to_owned());
    }
    let exporter = exporter(&quic).map_err(|e| e.text())?;
    let (mut send, mut receive) = quic.accept_bi().await.map_err(|e| e.to_string())?;
    let frame =
        read_frame_within(&mut receive, FIRST_FRAME).await.map_err(|e| bad_frame(state, &e))?;
    let peer: Hello = frame.decode().map_err(|e| bad_frame(state, &e.into()))?;
    let proved = prove(state, Role::Client, &exporter, key, &peer);
    let ack = |which| HelloAck(hello(state, which, Role::Server, &exporter, address));
    let judged = proved.clone().and_then(|which| facts(state, &peer).map(|()| which));
    let verdict = match judged {
        Err(f) if f.code == Failure::CLONE && lock(&state.calls.dialling).remove(&exporter) => {
            // Our own call: the dialling side sees its exporter gone.
            return Ok(());
        }
        Err(failure) => {
            if failure.code == Failure::CLONE {
                met_copy(state, &peer, address);
            }
            Err(failure)
        }
        Ok(which) => check_clone(state, &peer, address).await.map(|()| which),
    };
    let verdict = verdict.and_then(|which| {
        let conn = make_conn(state, &quic, exporter, &peer, false);
        admit(state, &conn).map(|()| which)
    });
    match verdict {
        Ok(which) => {
            let ack = Frame::new(&ack(which)).map_err(|e| e.to_string())?;
            write_frame(&mut send, &ack).await.map_err(|e| e.to_string())?;
            guard.0 = None;
        }
        Err(failure) => {
            let told = Some((&peer, Role::Client, &exporter));
            note_refusal(state, (address, key), true, &failure, told);
            let answer = Frame::new(&failure).map_err(|e| e.to_string())?;
            write_frame(&mut send, &answer).await.map_err(|e| e.to_string())?;
            // Until the peer has it (or the deadline of all this).
            let _ = tokio::time::timeout(Duration::from_secs(2), async {
                if let Ok(which) = proved {
                    send_proof(&quic, &ack(which)).await;
                }
                send.stopped().await
            })
            .await;
            close(&quic, &failure);
        }
    }
    Ok(())
}

/// Counts what a stranger sent instead of a hello.
fn bad_frame(state: &State, error: &StreamError) -> String {
    conn::count_bad(state, error);
    error.to_string()
}
