//! Traffic on an authenticated connection: requests, notifications and dispatch to services.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quinn::VarInt;
use tokio::sync::SemaphorePermit;
use weft_proto::frame::{Frame, FrameError, MAX_PAYLOAD};
use weft_proto::wire::v1::{
    DialBack, DialBackReply, Echo, Failure, LedgerHead, Relayed, Rumor, Swim, SyncPart, SyncSummary,
};

use super::send::{BusyGuard, NOTIFY_TIMEOUT, RESPONSE_TIMEOUT, send_to_swim};
use super::{other_cluster, relay, sync};
use crate::dialling::density::MAX_FULL_MESH_SIZE;
use crate::membership::swim::Input;
use crate::state::{State, lock};
use crate::transport::auth::printable;
use crate::transport::pool::{Conn, QUERY_KINDS};
use crate::transport::rejections::Peer;
use crate::transport::stream::{StreamError, read_body, read_header, write_frame};
use crate::transport::tls::PEER_RECEIVE_WINDOW;
use weft_host::machine::spawn;
use weft_host::panics::contain_panic;

/// Timeout for receiving a frame once its stream is open.
const FRAME_READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a service to handle a request. The caller's timeout is usually shorter.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(120);

/// Increments the counter for this type of invalid frame.
pub(crate) fn count_bad_frame(state: &State, error: &StreamError) {
    match error {
        StreamError::Frame(FrameError::TooLong { .. }) => state.count("frame_too_long"),
        StreamError::Frame(FrameError::Magic(_)) => state.count("frame_garbage"),
        StreamError::Frame(_) => state.count("frame_bad"),
        StreamError::Lost(_) => {}
    }
}

/// Closes the connection to a peer that sends an invalid frame.
fn close_on_protocol_error(state: &State, conn: &Conn, error: &StreamError) {
    count_bad_frame(state, error);
    if let StreamError::Frame(why) = error {
        if let Some(missed) = state.may_log("bad frame") {
            tracing::warn!(peer = %conn.name, address = %conn.remote, missed, "connection closed: {why}");
        }
        conn.quic.close(VarInt::from_u32(u32::from(Failure::BAD_REQUEST)), b"bad frame");
    }
}

/// Logs a connection event at info level if `$at_info_level` is true, and at debug level otherwise.
macro_rules! log_event {
    ($at_info_level:expr, $($line:tt)+) => {
        if $at_info_level {
            tracing::info!($($line)+);
        } else {
            tracing::debug!($($line)+);
        }
    };
}

/// Returns true if the cluster is small enough for every node to connect to every other. In a
/// sparse mesh, connections open and close every minute, which is not worth logging.
fn is_full_mesh(state: &State) -> bool {
    state.membership.alive.load(Ordering::Relaxed) <= MAX_FULL_MESH_SIZE
}

/// Starts serving a newly admitted connection.
pub(crate) fn on_established(state: &Arc<State>, conn: &Arc<Conn>) {
    state.count("connections_established");
    // Earlier rejections and dial failures for this peer no longer apply.
    lock(&state.diagnostics.rejections).on_connected(conn.node, conn.remote);
    if let Some(dial) = lock(&state.dialer.dials).get_mut(&conn.node) {
        (dial.failures, dial.not_before) = (0, None);
    }
    log_event!(
        is_full_mesh(state) && lock(&state.diagnostics.disconnects).should_log_connect(conn.node),
        peer = %conn.name, node = %conn.node.short(), address = %conn.remote,
        outbound = conn.outbound, "connection established"
    );
    conn.quic.set_receive_window(VarInt::from_u32(PEER_RECEIVE_WINDOW));
    lock(&state.gossip.records).on_connected(conn.node);
    lock(&state.duplicates.holders).record_admission(conn.node, conn.remote, Instant::now());
    // Notify SWIM before the first SWIM packet can arrive on the connection.
    send_to_swim(state, Input::Connected(conn.node, conn.session));
    spawn(serve(Arc::clone(state), Arc::clone(conn)));
    if conn.outbound {
        let (state, conn) = (Arc::clone(state), Arc::clone(conn));
        spawn(async move { sync::exchange(&state, &conn).await });
    }
    state.transport.pool_changed.send_modify(|n| *n += 1);
    state.view_changed();
}

async fn serve(state: Arc<State>, conn: Arc<Conn>) {
    loop {
        tokio::select! {
            stream = conn.quic.accept_bi() => match stream {
                Ok((send, receive)) => {
                    let (state, conn) = (Arc::clone(&state), Arc::clone(&conn));
                    spawn(contain_panic(async move {
                        serve_request(&state, &conn, send, receive).await;
                    }));
                }
                Err(_) => break,
            },
            stream = conn.quic.accept_uni() => match stream {
                Ok(mut receive) => {
                    let (state, conn) = (Arc::clone(&state), Arc::clone(&conn));
                    spawn(contain_panic(async move {
                        if let Some((frame, _permit)) = read_frame(&state, &conn, &mut receive).await {
                            handle_notification(&state, &conn, frame).await;
                        }
                    }));
                }
                Err(_) => break,
            },
            datagram = conn.quic.read_datagram() => match datagram {
                Ok(bytes) => match Frame::from_bytes(&bytes) {
                    // Membership is the bulk of it and needs no task of its own.
                    Ok(frame) if frame.is::<Swim>() => handle_notification(&state, &conn, frame).await,
                    Ok(frame) => {
                        if let Ok(permit) = Arc::clone(&state.transport.notify_permits).try_acquire_owned() {
                            let (state, conn) = (Arc::clone(&state), Arc::clone(&conn));
                            spawn(contain_panic(async move {
                                handle_notification(&state, &conn, frame).await;
                                drop(permit);
                            }));
                        } else {
                            state.count("notify_dropped");
                        }
                    }
                    Err(e) => close_on_protocol_error(&state, &conn, &e.into()),
                },
                Err(_) => break,
            },
        }
    }
    on_closed(&state, &conn);
}

fn on_closed(state: &State, conn: &Conn) {
    let reason = conn.quic.close_reason();
    if let Some(quinn::ConnectionError::ApplicationClosed(close)) = &reason {
        // The dialing side may still reject this node after it has received the hello response.
        let code = u16::try_from(close.error_code.into_inner()).unwrap_or(0);
        if matches!(
            code,
            Failure::WRONG_KEY | Failure::RANGE | Failure::NAME | Failure::CLUSTER | Failure::CLONE
        ) {
            let message = printable(&String::from_utf8_lossy(&close.reason), 600);
            if code == Failure::CLONE {
                state.record_clone_rejection(
                    conn.node,
                    format!("`{}` at {}: {message}", conn.name, conn.remote),
                );
            }
            let peer =
                Peer { address: conn.remote, node: conn.node, name: &conn.name, keyless: false };
            other_cluster::record_rejection(state, peer, false, &Failure { code, message });
        }
    }
    let current = lock(&state.transport.pool).remove(conn);
    if !current && lock(&state.transport.pool).get(conn.node).is_some() {
        return;
    }
    state.count("connections_lost");
    lock(&state.duplicates.holders).record_disconnect(conn.node, Instant::now());
    let why = reason.as_ref().map_or_default(ToString::to_string);
    let on_purpose = matches!(
        reason,
        Some(quinn::ConnectionError::LocallyClosed | quinn::ConnectionError::ApplicationClosed(_))
    );
    let (what, input) = match on_purpose {
        true => ("ended", Input::Closed(conn.node)),
        false => ("lost", Input::Lost(conn.node)),
    };
    let matters = !on_purpose || is_full_mesh(state);
    let suppressed = matters
        .then(|| lock(&state.diagnostics.disconnects).add(conn.node, Instant::now()))
        .flatten();
    let missed = suppressed.filter(|missed| *missed > 0);
    log_event!(
        suppressed.is_some(),
        peer = %conn.name, address = %conn.remote, missed, "connection {what}: {why}"
    );
    send_to_swim(state, input);
    state.transport.pool_changed.send_modify(|n| *n += 1);
    state.view_changed();
}

/// Reads the single frame of a stream. Also returns its frame budget permit, to be held until the
/// frame has been handled.
async fn read_frame<'a>(
    state: &State,
    conn: &'a Conn,
    stream: &mut quinn::RecvStream,
) -> Option<(Frame, SemaphorePermit<'a>)> {
    let received = async {
        let header = read_header(stream, MAX_PAYLOAD).await?;
        let Some(permit) = conn.rx_budget.try_reserve(header.length) else { return Ok(None) };
        Ok::<_, StreamError>(Some((read_body(stream, header).await?, permit)))
    };
    match tokio::time::timeout(FRAME_READ_TIMEOUT, received).await {
        Ok(Ok(Some(received))) => return Some(received),
        Ok(Ok(None)) => state.count("frame_no_room"),
        Ok(Err(e)) => close_on_protocol_error(state, conn, &e),
        Err(_) => state.count("frame_slow"),
    }
    None
}

/// Serves one request from the peer.
async fn serve_request(
    state: &Arc<State>,
    conn: &Arc<Conn>,
    mut send: quinn::SendStream,
    mut receive: quinn::RecvStream,
) {
    let _busy = BusyGuard::new(conn);
    let Some((frame, request_permit)) = read_frame(state, conn, &mut receive).await else { return };
    let is_query = QUERY_KINDS.contains(&frame.kind);
    let reply = {
        let work = handle(state, conn, frame);
        tokio::select! {
            reply = tokio::time::timeout(SERVICE_TIMEOUT, work) => reply.unwrap_or_else(|_| {
                Err(Failure { code: Failure::INTERNAL, message: format!("request not completed within {} s", SERVICE_TIMEOUT.as_secs()) })
            }),
            // The caller has stopped waiting.
            _ = send.stopped() => return state.count("request_abandoned"),
        }
    };
    drop(request_permit);
    let reply = match reply {
        Ok(Some(frame)) => Ok(frame),
        Ok(None) => Frame::new(&weft_proto::wire::v1::Ack),
        Err(failure) => Frame::new(&Failure {
            message: failure.message.chars().take(1000).collect(),
            ..failure
        }),
    };
    let Ok(mut reply) = reply else { return state.count("reply_too_long") };
    let reply_permit = conn.tx_budget.try_reserve(reply.payload.len());
    if reply_permit.is_none() {
        state.count("reply_no_room");
        let Ok(busy) = Frame::new(&unread_responses_failure(state)) else { return };
        reply = busy;
    }
    if !send_response(&mut send, &reply, RESPONSE_TIMEOUT).await {
        state.count("reply_lost");
    } else if is_query {
        // Stay busy until the response has arrived, because the connection may be evicted after
        // that.
        let _ = tokio::time::timeout(NOTIFY_TIMEOUT, send.stopped()).await;
    }
}

fn unread_responses_failure(state: &State) -> Failure {
    Failure {
        code: Failure::BUSY,
        message: format!(
            "`{}` is still buffering large responses that this node has not read, and has no \
             room for another; retry once they are read",
            state.own.name
        ),
    }
}

/// Sends a response, and resets the stream if the peer does not read it in time. Returns true on
/// success.
pub(crate) async fn send_response(
    send: &mut quinn::SendStream,
    reply: &Frame,
    timeout: Duration,
) -> bool {
    matches!(tokio::time::timeout(timeout, write_frame(send, reply)).await, Ok(Ok(())))
}

/// Handles one notification from the peer. Unknown kinds are skipped.
async fn handle_notification(state: &Arc<State>, conn: &Arc<Conn>, frame: Frame) {
    conn.touch();
    match handle(state, conn, frame).await {
        Err(failure) if failure.code == Failure::UNKNOWN_KIND => state.count("frame_unknown_kind"),
        Err(failure) if failure.code == Failure::BAD_REQUEST => state.count("frame_bad"),
        _ => {}
    }
}

/// Dispatches a frame to the mesh's own handlers first, then to the registered services.
async fn handle(
    state: &Arc<State>,
    conn: &Arc<Conn>,
    frame: Frame,
) -> Result<Option<Frame>, Failure> {
    conn.usage.peer_sent.store(true, Ordering::Relaxed);
    if frame.is::<Swim>() {
        let Swim(packet) = frame.decode()?;
        send_to_swim(state, Input::Packet(conn.node, packet));
        return Ok(None);
    }
    if frame.is::<Relayed>() {
        relay::receive(state, conn, &frame.decode()?, frame);
        return Ok(None);
    }
    if frame.is::<DialBack>() {
        let reached = relay::dial_back(state, conn.node).await.ok_or_else(|| Failure {
            code: Failure::BUSY,
            message: "the caller's node record has not arrived yet".to_owned(),
        })?;
        return Ok(Some(Frame::new(&DialBackReply { reached })?));
    }
    if frame.is::<SyncSummary>() {
        let summary = frame.decode()?;
        return Ok(Some(Frame::new(&sync::handle_summary(state, conn, &summary)?)?));
    }
    if frame.is::<SyncPart>() {
        let part = frame.decode()?;
        let reply = sync::handle_part(state, conn, part)?;
        return Ok(Some(Frame::new(&reply)?));
    }
    if frame.is::<Rumor>() {
        let rumor: Rumor = frame.decode()?;
        sync::merge_records(state, conn, rumor.records);
        return Ok(None);
    }
    let service = lock(&state.transport.services).find(&frame, &state.own.software);
    match service {
        Ok(service) => {
            conn.record_use(frame.kind);
            sync::confirm_cluster(state, conn, &frame).await?;
            service.handle(conn.node, frame).await
        }
        Err(_) if frame.is::<LedgerHead>() => {
            other_cluster::receive_head(state, conn, frame.decode()?)?;
            Ok(None)
        }
        Err(_) if frame.is::<Echo>() => Ok(Some(frame)),
        Err(failure) => Err(failure),
    }
}
