//! The handshake on a connection's first stream. Both sides authenticate with the cluster key and
//! describe themselves, and a side that rejects the other gives the reason.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use quinn::VarInt;
use weft_proto::frame::Frame;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Echo, Failure, Hello, HelloAck};

use super::send::close;
use super::{conn, other_cluster, send};
use crate::net::Liveness;
use crate::state::{State, canonical, lock, read};
use crate::transport::auth::{EXPORTER_LABEL, KeyMismatch, LocalInfo, Role, check_peer, printable};
use crate::transport::pool::{AdmitResult, Conn};
use crate::transport::pre_auth::PreAuthDecision;
use crate::transport::rejections::Peer;
use crate::transport::stream::{StreamError, read_frame_limited, write_frame};
use crate::transport::tls::{HANDSHAKE_TIMEOUT, peer_node};
use futures_util::future::BoxFuture;
use weft_host::machine::spawn;
use weft_host::panics::contain_panic;

/// Maximum length of a handshake frame. Hellos and rejections are short, and their sender is not
/// authenticated yet.
const MAX_HANDSHAKE_FRAME_LEN: usize = 64 << 10;
/// How long a peer may take to show that its older connection is still alive, or to prove that it
/// has the cluster key after a handshake rejection.
pub const PEER_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for checking whether a node responds at its known addresses.
pub const CLONE_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The same timeout for the addresses that the previous run of the agent saved. It is shorter, because
/// this search may be part of the other one.
pub const FORMER_ADDRESS_TIMEOUT: Duration = Duration::from_millis(1500);
/// Error message for a connection to an unknown node, which must wait until a previously known peer
/// confirms that this node is not a duplicate; see
/// [`crate::membership::duplicate_identity::CloneRejections::may_connect`].
const NOT_YET_ADMITTED: &str = "waiting for previously known peers to admit this node first";
const NAME_IN_USE: &str = "a running member has this node's name";
/// Time for in-flight requests to finish on the redundant one of two connections to a peer.
const DRAIN_PERIOD: Duration = Duration::from_secs(3);

/// The reason why a connection could not be established.
#[derive(Debug, Clone)]
pub(crate) enum DialError {
    /// A network, TLS or protocol error.
    Failed(String),
    /// Either side rejected the handshake.
    Rejected(Failure),
    /// This node dialed itself.
    SelfConnection,
}

impl DialError {
    pub(crate) fn message(&self) -> String {
        match self {
            Self::Failed(why) => why.clone(),
            Self::Rejected(failure) => failure.message.clone(),
            Self::SelfConnection => "the address is this node's own".to_owned(),
        }
    }
}

fn exporter(quic: &quinn::Connection) -> Result<[u8; 32], DialError> {
    let mut out = [0; 32];
    quic.export_keying_material(&mut out, EXPORTER_LABEL, b"")
        .map_err(|_| DialError::Failed("cannot export TLS keying material".to_owned()))?;
    Ok(out)
}

fn hello(
    state: &State,
    key_index: usize,
    role: Role,
    exporter: &[u8; 32],
    observed: SocketAddr,
) -> Hello {
    let keys = state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
    Hello {
        node: state.own.me,
        name: state.own.name.clone(),
        cluster: *lock(&state.cluster.id),
        ranges: read(&state.cluster.ranges),
        session: state.own.session,
        software: state.own.software.clone(),
        observed: canonical(observed),
        proof: keys.prove(key_index, role, exporter, state.own.me),
    }
}

/// Verifies the peer's HMAC proof that it has the cluster key, before anything else in its hello is
/// used. Returns the index of the matching key.
fn authenticate(
    state: &State,
    role: Role,
    exporter: &[u8; 32],
    key: NodeId,
    peer: &Hello,
) -> Result<usize, Failure> {
    let is_member = lock(&state.cluster.members).contains(&key);
    let verified = {
        let keys = state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
        let key_index = keys.verify(role, exporter, key, &peer.proof);
        key_index.filter(|key_index| is_member || !keys.is_member_only(*key_index))
    };
    let Some(key_index) = verified.filter(|_| peer.node == key) else {
        let why = mismatch(state, role, exporter, key, peer);
        let message = why.message(&printable(&peer.name, 253));
        return Err(Failure { code: Failure::WRONG_KEY, message });
    };
    lock(&state.cluster.recent_member).record(peer, Instant::now());
    Ok(key_index)
}

/// Returns the reason why a peer's proof matches none of this node's keys.
fn mismatch(
    state: &State,
    role: Role,
    exporter: &[u8; 32],
    key: NodeId,
    peer: &Hello,
) -> KeyMismatch {
    let keys = state.transport.keys.read().unwrap_or_else(PoisonError::into_inner);
    keys.mismatch(role, exporter, key, &peer.proof)
}

/// Records a rejection for the status. The remote side holds the private key of `node`. `peer` is
/// its hello, if it sent one, with its role and the TLS exporter value.
fn record_rejection(
    state: &State,
    (address, node): (SocketAddr, NodeId),
    by_us: bool,
    failure: &Failure,
    peer: Option<(&Hello, Role, &[u8; 32])>,
) {
    let name = peer.map_or_default(|(hello, ..)| printable(&hello.name, 253));
    let keyless = by_us
        && failure.code == Failure::WRONG_KEY
        && peer.is_some_and(|(hello, role, exporter)| {
            mismatch(state, role, exporter, node, hello) == KeyMismatch::PeerHasNone
        });
    let peer = Peer { address, node, name: &name, keyless };
    other_cluster::record_rejection(state, peer, by_us, failure);
}

/// Returns why this node must not start a handshake with `node` now.
fn why_not_connect(state: &State, node: NodeId) -> Option<&'static str> {
    if lock(&state.diagnostics.name_dispute).is_lost() {
        return Some(NAME_IN_USE);
    }
    (!state.may_connect(node)).then_some(NOT_YET_ADMITTED)
}

/// Validates the hello of an authenticated peer, and checks it against this node's settings.
fn check_hello(state: &State, peer: &Hello) -> Result<(), Failure> {
    if peer.name.is_empty() || peer.name.len() > 253 || peer.ranges.len() > 16 {
        return Err(Failure {
            code: Failure::BAD_REQUEST,
            message: "hello has an invalid name or too many ranges".to_owned(),
        });
    }
    // The ledger decides who has a name, so a node that has not joined keeps no member out.
    let is_member = lock(&state.cluster.members).contains(&peer.node);
    let ranges = read(&state.cluster.ranges);
    check_peer(
        &LocalInfo {
            node: state.own.me,
            name: &state.own.name,
            session: state.own.session,
            cluster: *lock(&state.cluster.id),
            ranges: &ranges,
            former: &read(&state.cluster.former_ranges),
            name_conflict: state.name_conflict(&peer.name, peer.node).filter(|_| !is_member),
        },
        peer,
    )
}

/// Rejects a peer if another machine responds under its identity, or did so recently; see
/// [`crate::membership::duplicate_identity`].
pub(crate) async fn check_clone(
    state: &Arc<State>,
    peer: &Hello,
    from: SocketAddr,
) -> Result<(), Failure> {
    let reject = |message| Err(Failure { code: Failure::CLONE, message });
    let known = lock(&state.transport.pool).get(peer.node);
    let known_session = known.as_ref().map(|conn| conn.session);
    let holder = match known {
        Some(old) if old.session == peer.session => return Ok(()),
        Some(old) if is_responsive(&old).await => Some(old),
        old => {
            if let Some(old) = old {
                old.quic.close(VarInt::from_u32(0), b"replaced by a newer life");
            }
            // The known machine may have restarted and not yet be connected to this node.
            find_other_holder(state, peer, from).await
        }
    };
    // The same session responded at the known address, so this is the same machine behind a
    // translated address. If it were rejected, it would consider itself a clone for as long as that
    // connection lasts.
    let current = lock(&state.transport.pool).get(peer.node);
    if current.as_ref().is_some_and(|conn| conn.session == peer.session) {
        return Ok(());
    }
    let admitted_during_search = current.filter(|conn| Some(conn.session) != known_session);
    if let Some(holder) = holder.or(admitted_during_search) {
        lock(&state.duplicates.holders).record_rejection(
            peer.node,
            from,
            holder.remote,
            Instant::now(),
        );
        return reject(format!(
            "another machine answers as this node ({}) at {}: a state directory was copied; \
             stop one of the two, or empty its STATE_DIR and give it its own NODE_NAME",
            peer.node.short(),
            holder.remote
        ));
    }
    let quarantine = *lock(&state.membership.quarantine);
    match lock(&state.duplicates.holders).quarantine_wait(
        peer.node,
        from,
        Instant::now(),
        quarantine,
    ) {
        None => Ok(()),
        Some(wait) => reject(format!(
            "another machine had this node's identity ({}) at {} until {}s ago: a state \
             directory was copied; if that machine stays down, this one is admitted in {}s",
            peer.node.short(),
            wait.holder,
            wait.silent.as_secs(),
            wait.remaining.as_secs() + 1
        )),
    }
}

async fn is_responsive(conn: &Conn) -> bool {
    match Frame::new(&Echo(Vec::new())) {
        Ok(echo) => send::request(conn, &echo, PEER_CHECK_TIMEOUT).await.is_ok(),
        Err(_) => false,
    }
}

/// Returns true if a member has the peer's name, and responds now.
async fn is_name_holder_running(state: &State, peer: &Hello) -> bool {
    let is_member = |node: &NodeId| lock(&state.cluster.members).contains(node);
    if peer.name == state.own.name {
        return is_member(&state.own.me);
    }
    let holder = state.name_conflict(&peer.name, peer.node).filter(is_member);
    match holder.and_then(|holder| lock(&state.transport.pool).get(holder)) {
        Some(conn) => is_responsive(&conn).await,
        None => false,
    }
}

/// Looks for another, unconnected machine with the peer's identity. Dials the addresses in the
/// peer's record, or those saved by the previous run of the agent.
async fn find_other_holder(
    state: &Arc<State>,
    peer: &Hello,
    from: SocketAddr,
) -> Option<Arc<Conn>> {
    let mut known = lock(&state.gossip.records).get(peer.node).map(|record| record.incarnation);
    let mut addresses = state.addresses_of(peer.node);
    let recorded = || addresses.iter().map(SocketAddr::ip);
    let matches_record = known == Some(peer.session) || recorded().any(|ip| ip == from.ip());
    let former = lock(&state.duplicates.holders).former_addresses(peer.node, recorded());
    let mut timeout = CLONE_SEARCH_TIMEOUT;
    if let Some(former) = former.filter(|former| matches_record || former.contains(&from.ip())) {
        (known, timeout) = (None, FORMER_ADDRESS_TIMEOUT);
        addresses = former.into_iter().map(|ip| SocketAddr::new(ip, state.own.port)).collect();
    }
    let dead = known.is_some() && state.liveness_of(peer.node) == Liveness::Dead;
    let same_address = addresses.iter().any(|address| address.ip() == from.ip());
    // The relay has already admitted the peer.
    let relayed = from.ip() == weft_proto::names::virtual_address(&peer.node.0);
    if dead || same_address || relayed || known == Some(peer.session) {
        return None;
    }
    let search = async {
        for address in addresses {
            // Bypass the dial backoff, because the machine may have started since the last failure.
            if dial(state, address).await.is_ok_and(|node| node == peer.node) {
                return lock(&state.transport.pool).get(peer.node);
            }
        }
        None
    };
    let found = tokio::time::timeout(timeout, search).await.ok()??;
    Some(found).filter(|conn| conn.session != peer.session)
}

/// Handles a handshake with another machine that has this node's identity. The one that started
/// later yields; if they started at the same time, both do.
fn on_own_clone(state: &State, other: &Hello, address: SocketAddr) {
    state.count("copies_met");
    if state.own.session >= other.session {
        state.record_clone_rejection(
            state.own.me,
            format!(
                "`{}` at {address}, which started earlier, has the same identity {} as this \
                 node; stop one of the two, or empty its STATE_DIR and give it its own NODE_NAME",
                printable(&other.name, 253),
                state.own.me.short()
            ),
        );
    }
}

/// Identifies this node to a rejected peer and proves that it knows the cluster key. Otherwise
/// anyone could stop a node by rejecting it as a clone, or by claiming that a cluster already
/// exists. The proof is sent on a separate stream.
async fn send_proof(quic: &quinn::Connection, ack: &HelloAck) {
    let Ok(frame) = Frame::new(ack) else { return };
    let Ok(mut stream) = quic.open_uni().await else { return };
    if write_frame(&mut stream, &frame).await.is_ok() {
        let _ = stream.stopped().await;
    }
}

/// Returns the hello of a peer that rejected this node, if the peer proves in time that it has the
/// cluster key (see [`send_proof`]).
async fn receive_proof(
    state: &State,
    quic: &quinn::Connection,
    exporter: &[u8; 32],
    key: NodeId,
) -> Option<Hello> {
    let received = async {
        let mut stream = quic.accept_uni().await.ok()?;
        read_frame_limited(&mut stream, MAX_HANDSHAKE_FRAME_LEN).await.ok()
    };
    let frame = tokio::time::timeout(PEER_CHECK_TIMEOUT, received).await.ok()??;
    let HelloAck(peer) = frame.decode().ok()?;
    authenticate(state, Role::Server, exporter, key, &peer).ok()?;
    Some(peer)
}

/// Adds an authenticated connection to the pool and starts serving it.
fn admit(state: &Arc<State>, conn: &Arc<Conn>) -> Result<(), Failure> {
    let admitted =
        lock(&state.transport.pool).admit(state.own.me, conn, state.transport.conn_limit);
    match admitted {
        AdmitResult::Busy => {
            return Err(Failure {
                code: Failure::BUSY,
                message: format!(
                    "`{}` has reached its CONN_LIMIT of {}; raise it, or leave the connection to other nodes",
                    state.own.name, state.transport.conn_limit
                ),
            });
        }
        AdmitResult::Duplicate => drain_and_close(Arc::clone(conn)),
        AdmitResult::Added { replaced, evicted } => {
            if let Some(old) = replaced {
                drain_and_close(old);
            }
            if let Some(idle) = evicted {
                state.count("connections_evicted");
                idle.quic.close(VarInt::from_u32(u32::from(Failure::BUSY)), b"idle");
            }
        }
    }
    conn::on_established(state, conn);
    // This node may have joined a cluster since it checked the hello.
    let _closed = other_cluster::close_if_foreign(state, conn);
    Ok(())
}

/// Closes a redundant connection to a node, after giving in-flight requests time to finish.
fn drain_and_close(conn: Arc<Conn>) {
    spawn(async move {
        tokio::time::sleep(DRAIN_PERIOD).await;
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

/// Dials an address. On success, the pool has a connection to whichever node is there. The future
/// is boxed because the clone check may dial recursively.
pub(crate) fn dial(
    state: &Arc<State>,
    address: SocketAddr,
) -> BoxFuture<'_, Result<NodeId, DialError>> {
    Box::pin(dial_unboxed(state, address))
}

async fn dial_unboxed(state: &Arc<State>, address: SocketAddr) -> Result<NodeId, DialError> {
    state.wait_for_stored_ledger().await;
    let connecting = state
        .transport
        .endpoint
        .connect_with(state.transport.client.clone(), address, "weft")
        .map_err(|e| DialError::Failed(e.to_string()))?;
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, async {
        let quic = connecting.await.map_err(|e| DialError::Failed(e.to_string()))?;
        let result = client_handshake(state, &quic, address).await;
        match &result {
            Err(DialError::Rejected(failure)) => close(&quic, failure),
            Err(_) => quic.close(VarInt::from_u32(0), b""),
            Ok(_) => {}
        }
        result
    })
    .await
    {
        Ok(result) => result,
        Err(_) => Err(DialError::Failed(format!("no answer in {} s", HANDSHAKE_TIMEOUT.as_secs()))),
    }
}

/// Keeps the TLS exporter value of an outgoing handshake registered until it is dropped. The
/// accepting side of this agent removes the value if the node has dialed itself.
struct SelfDialGuard<'a>(&'a State, [u8; 32]);

impl<'a> SelfDialGuard<'a> {
    fn new(state: &'a State, exporter: [u8; 32]) -> Self {
        lock(&state.dialer.own_exporters).insert(exporter);
        Self(state, exporter)
    }

    fn is_self_dial(&self) -> bool {
        !lock(&self.0.dialer.own_exporters).contains(&self.1)
    }
}

impl Drop for SelfDialGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.dialer.own_exporters).remove(&self.1);
    }
}

async fn client_handshake(
    state: &Arc<State>,
    quic: &quinn::Connection,
    address: SocketAddr,
) -> Result<NodeId, DialError> {
    let failed = |e: StreamError| DialError::Failed(e.to_string());
    let key = peer_node(quic).ok_or_else(|| DialError::Failed("peer without a key".to_owned()))?;
    if let Some(why) = why_not_connect(state, key) {
        return Err(DialError::Failed(why.to_owned()));
    }
    let exporter = exporter(quic)?;
    let guard = SelfDialGuard::new(state, exporter);
    let response = async {
        let (mut send, mut receive) =
            quic.open_bi().await.map_err(|e| DialError::Failed(e.to_string()))?;
        let hello = Frame::new(&hello(state, 0, Role::Client, &exporter, address))
            .map_err(|e| DialError::Failed(e.to_string()))?;
        write_frame(&mut send, &hello).await.map_err(failed)?;
        read_frame_limited(&mut receive, MAX_HANDSHAKE_FRAME_LEN).await.map_err(failed)
    }
    .await;
    if guard.is_self_dial() {
        return Err(DialError::SelfConnection);
    }
    let response = response?;
    let reject = |by_us: bool, mut failure: Failure, peer: Option<&Hello>| {
        failure.message = printable(&failure.message, 600);
        let peer = peer.map(|peer| (peer, Role::Server, &exporter));
        record_rejection(state, (canonical(address), key), by_us, &failure, peer);
        DialError::Rejected(failure)
    };
    if response.is::<Failure>() {
        let mut failure: Failure =
            response.decode().map_err(|e| DialError::Failed(e.to_string()))?;
        let verified = receive_proof(state, quic, &exporter, key).await;
        if let Some(peer) = verified.as_ref().filter(|_| failure.code == Failure::CLONE) {
            if peer.node == state.own.me {
                on_own_clone(state, peer, canonical(address));
            } else {
                let name = printable(&peer.name, 253);
                let message = printable(&failure.message, 600);
                state
                    .record_clone_rejection(peer.node, format!("`{name}` at {address}: {message}"));
            }
        }
        if matches!(failure.code, Failure::NAME | Failure::NAME_CONFIRMED) {
            if let Some(peer) = &verified {
                state.record_name_refusal(&peer.name, failure.code == Failure::NAME_CONFIRMED);
            }
            failure.code = Failure::NAME;
        }
        return Err(reject(false, failure, verified.as_ref()));
    }
    let HelloAck(peer) = response.decode().map_err(|e| {
        state.count("frame_bad");
        DialError::Failed(e.to_string())
    })?;
    let reject = |failure| reject(true, failure, Some(&peer));
    authenticate(state, Role::Server, &exporter, key, &peer).map_err(reject)?;
    check_hello(state, &peer).map_err(reject)?;
    state.duplicates.admitted.store(true, Ordering::Relaxed);
    check_clone(state, &peer, canonical(address)).await.map_err(reject)?;
    let conn = make_conn(state, quic, exporter, &peer, true);
    admit(state, &conn).map_err(reject)?;
    if !conn.is_relayed() {
        state.learn_own_address(peer.observed);
    }
    Ok(peer.node)
}

/// Accepts connections until the endpoint is closed.
pub(crate) async fn accept_loop(state: Arc<State>) {
    state.wait_for_stored_ledger().await;
    while let Some(incoming) = state.transport.endpoint.accept().await {
        let address = canonical(incoming.remote_address());
        let validated = incoming.remote_address_validated();
        let permit = match state.transport.pre_auth.admit(address.ip(), validated) {
            PreAuthDecision::Accept(permit) => permit,
            PreAuthDecision::Retry => {
                state.count("handshake_retry");
                if incoming.retry().is_err() {
                    state.count("handshake_overflow");
                }
                continue;
            }
            PreAuthDecision::Full => {
                state.count("handshake_overflow");
                incoming.refuse();
                continue;
            }
        };
        let state = Arc::clone(&state);
        spawn(contain_panic(async move {
            match tokio::time::timeout(
                HANDSHAKE_TIMEOUT,
                server_handshake(&state, incoming, address),
            )
            .await
            {
                Ok(Ok(())) => {}
                Ok(Err(why)) => {
                    if let Some(missed) = state.may_log("handshake") {
                        tracing::info!(%address, missed, "handshake failed: {why}");
                    }
                }
                Err(_) => state.count("handshake_timeout"),
            }
            drop(permit);
        }));
    }
    state.transport.socket_closed.send_replace(true);
}

/// Closes a connection if its handshake is abandoned for any reason.
struct CloseOnDrop(Option<quinn::Connection>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        if let Some(quic) = self.0.take() {
            quic.close(VarInt::from_u32(0), b"handshake");
        }
    }
}

async fn server_handshake(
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
    if let Some(why) = why_not_connect(state, key) {
        quic.close(VarInt::from_u32(u32::from(Failure::BUSY)), why.as_bytes());
        return Err(why.to_owned());
    }
    let exporter = exporter(&quic).map_err(|e| e.message())?;
    let (mut send, mut receive) = quic.accept_bi().await.map_err(|e| e.to_string())?;
    let frame = read_frame_limited(&mut receive, MAX_HANDSHAKE_FRAME_LEN)
        .await
        .map_err(|e| bad_frame(state, &e))?;
    let peer: Hello = frame.decode().map_err(|e| bad_frame(state, &e.into()))?;
    let verified = authenticate(state, Role::Client, &exporter, key, &peer);
    let ack = |key_index| HelloAck(hello(state, key_index, Role::Server, &exporter, address));
    let checked =
        verified.clone().and_then(|key_index| check_hello(state, &peer).map(|()| key_index));
    let verdict = match checked {
        Err(f)
            if f.code == Failure::CLONE && lock(&state.dialer.own_exporters).remove(&exporter) =>
        {
            // This node dialed itself. The dialing side notices that its exporter value is gone.
            return Ok(());
        }
        Err(failure) => {
            if failure.code == Failure::CLONE {
                on_own_clone(state, &peer, address);
            }
            Err(failure)
        }
        Ok(key_index) => check_clone(state, &peer, address).await.map(|()| key_index),
    };
    let verdict = verdict.and_then(|key_index| {
        let conn = make_conn(state, &quic, exporter, &peer, false);
        admit(state, &conn).map(|()| key_index)
    });
    match verdict {
        Ok(key_index) => {
            let ack = Frame::new(&ack(key_index)).map_err(|e| e.to_string())?;
            write_frame(&mut send, &ack).await.map_err(|e| e.to_string())?;
            guard.0 = None;
        }
        Err(mut failure) => {
            let peer_info = Some((&peer, Role::Client, &exporter));
            record_rejection(state, (address, key), true, &failure, peer_info);
            if failure.code == Failure::NAME && is_name_holder_running(state, &peer).await {
                failure.code = Failure::NAME_CONFIRMED;
            }
            let response = Frame::new(&failure).map_err(|e| e.to_string())?;
            write_frame(&mut send, &response).await.map_err(|e| e.to_string())?;
            // Wait until the peer has received the rejection, or until the timeout.
            let _ = tokio::time::timeout(Duration::from_secs(2), async {
                if let Ok(key_index) = verified {
                    send_proof(&quic, &ack(key_index)).await;
                }
                send.stopped().await
            })
            .await;
            close(&quic, &failure);
        }
    }
    Ok(())
}

/// Counts an invalid frame that an unauthenticated peer sent instead of a hello.
fn bad_frame(state: &State, error: &StreamError) -> String {
    conn::count_bad_frame(state, error);
    error.to_string()
}
