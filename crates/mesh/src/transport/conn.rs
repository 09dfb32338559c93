//! An authenticated connection at work: requests, notifications, services.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quinn::VarInt;
use tokio::sync::SemaphorePermit;
use weft_proto::frame::{Frame, FrameError, MAX_PAYLOAD};
use weft_proto::wire::v1::{
    DialBack, DialBackReply, Echo, Failure, LedgerHead, Relayed, Rumor, Swim, SyncPart, SyncSummary,
};

use super::auth::printable;
use super::pool::{Conn, QUESTIONS};
use super::refusals::Peer;
use super::relay;
use super::stream::{StreamError, read_header, read_rest, write_frame};
use super::tls::PEER_WINDOW;
use crate::dialling::density::FULL_MESH;
use crate::membership::swim::Input;
use crate::records::sync;
use crate::state::{State, lock, read};
use weft_host::machine::spawn;
use weft_host::panics::contained;

/// How long one frame may take to arrive once its stream is open.
const FRAME_TIME: Duration = Duration::from_secs(30);
/// How long an answer may take once it has begun, for who sends it and for who waits for it.
const ANSWER_TIME: Duration = Duration::from_secs(60);
/// How long a service may take; the caller's patience is usually shorter.
const SERVICE_TIME: Duration = Duration::from_secs(120);
/// How long a notification may take to leave.
const NOTIFY_TIME: Duration = Duration::from_secs(5);

/// Why a request on a connection failed.
pub(crate) enum RequestError {
    /// Nothing left this node.
    NotSent(String),
    /// It may have been done.
    Lost,
    /// No answer in time.
    Timeout,
    /// The answer is no frame.
    Frame(FrameError),
}

/// Counts as "in use" while it lives.
struct Busy<'a>(&'a Conn);

impl<'a> Busy<'a> {
    fn new(conn: &'a Conn) -> Self {
        conn.usage.busy.fetch_add(1, Ordering::Relaxed);
        Self(conn)
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.touch();
        // Whoever sees that this is over also sees when: see `Conn::is_busy`.
        self.0.usage.busy.fetch_sub(1, Ordering::Release);
    }
}

impl From<StreamError> for RequestError {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::Frame(e) => Self::Frame(e),
            StreamError::Lost(_) => Self::Lost,
        }
    }
}

/// One request, one answer, which must begin while there is patience. Who answers is there: over
/// a slow link all records, or the whole ledger, take their time.
pub(crate) async fn request(
    conn: &Conn,
    frame: &Frame,
    patience: Duration,
) -> Result<Frame, RequestError> {
    let _busy = Busy::new(conn);
    let begun = async {
        let (mut send, mut receive) =
            conn.quic.open_bi().await.map_err(|e| RequestError::NotSent(e.to_string()))?;
        write_frame(&mut send, frame).await.map_err(|_| RequestError::Lost)?;
        let header = read_header(&mut receive, MAX_PAYLOAD).await?;
        Ok::<_, RequestError>((receive, header))
    };
    let begun = tokio::time::timeout(patience, begun).await;
    let (mut receive, header) = begun.unwrap_or(Err(RequestError::Timeout))?;
    let rest = tokio::time::timeout(ANSWER_TIME, read_rest(&mut receive, header)).await;
    Ok(rest.map_err(|_| RequestError::Timeout)??)
}

/// Sends without waiting for anything; small frames as datagrams.
pub(crate) async fn notify(state: &State, conn: &Conn, frame: &Frame) {
    conn.touch();
    let bytes = frame.to_bytes();
    if conn.quic.max_datagram_size().is_some_and(|most| bytes.len() <= most)
        && conn.quic.send_datagram(Bytes::from(bytes)).is_ok()
    {
        return;
    }
    let work = async {
        let mut send = conn.quic.open_uni().await.map_err(|_| ())?;
        write_frame(&mut send, frame).await.map_err(|_| ())
    };
    if !matches!(tokio::time::timeout(NOTIFY_TIME, work).await, Ok(Ok(()))) {
        state.count("notify_failed");
    }
}

/// Counts a bad frame by what is wrong with it.
pub(crate) fn count_bad(state: &State, error: &StreamError) {
    match error {
        StreamError::Frame(FrameError::TooLong { .. }) => state.count("frame_too_long"),
        StreamError::Frame(FrameError::Magic(_)) => state.count("frame_garbage"),
        StreamError::Frame(_) => state.count("frame_bad"),
        StreamError::Lost(_) => {}
    }
}

/// A peer that sends what is no frame is not listened to any longer.
fn close_on_protocol_error(state: &State, conn: &Conn, error: &StreamError) {
    count_bad(state, error);
    if let StreamError::Frame(why) = error {
        if let Some(missed) = state.may_log("bad frame") {
            tracing::warn!(peer = %conn.name, address = %conn.remote, missed, "connection closed: {why}");
        }
        conn.quic.close(VarInt::from_u32(u32::from(Failure::BAD_REQUEST)), b"bad frame");
    }
}

/// A line about a connection, which few want to read unless `$told`.
macro_rules! tell {
    ($told:expr, $($line:tt)+) => {
        if $told {
            tracing::info!($($line)+);
        } else {
            tracing::debug!($($line)+);
        }
    };
}

/// Where not all are connected to all, connections come and go by the minute, and nobody wants to
/// read of it.
fn is_full_mesh(state: &State) -> bool {
    state.membership.alive.load(Ordering::Relaxed) <= FULL_MESH
}

/// A connection is in use from now on.
pub(crate) fn started(state: &Arc<State>, conn: &Arc<Conn>) {
    state.count("connections_established");
    // What was wrong between us no longer is.
    lock(&state.journal.refusals).connected(conn.node, conn.remote);
    if let Some(dial) = lock(&state.calls.dials).get_mut(&conn.node) {
        (dial.failures, dial.not_before) = (0, None);
    }
    tell!(
        is_full_mesh(state) && lock(&state.journal.losses).logs_return(conn.node),
        peer = %conn.name, node = %conn.node.short(), address = %conn.remote,
        outbound = conn.outbound, "connection established"
    );
    conn.quic.set_receive_window(VarInt::from_u32(PEER_WINDOW));
    lock(&state.gossip.records).connected(conn.node);
    lock(&state.duplicates.holds).admitted(conn.node, conn.remote, Instant::now());
    // Swim is told before its first packet can come in on the connection.
    send_to_swim(state, Input::Connected(conn.node, conn.session));
    spawn(serve(Arc::clone(state), Arc::clone(conn)));
    if conn.outbound {
        let (state, conn) = (Arc::clone(state), Arc::clone(conn));
        spawn(async move { sync::exchange(&state, &conn).await });
    }
    state.transport.pool_changed.send_modify(|n| *n += 1);
    state.view_changed();
}

pub(crate) fn send_to_swim(state: &State, input: Input) {
    if state.membership.swim.try_send(input).is_err() {
        state.count("swim_dropped");
    }
}

async fn serve(state: Arc<State>, conn: Arc<Conn>) {
    loop {
        tokio::select! {
            stream = conn.quic.accept_bi() => match stream {
                Ok((send, receive)) => {
                    let (state, conn) = (Arc::clone(&state), Arc::clone(&conn));
                    spawn(contained(async move {
                        answer(&state, &conn, send, receive).await;
                    }));
                }
                Err(_) => break,
            },
            stream = conn.quic.accept_uni() => match stream {
                Ok(mut receive) => {
                    let (state, conn) = (Arc::clone(&state), Arc::clone(&conn));
                    spawn(contained(async move {
                        if let Some((frame, _room)) = read_frame(&state, &conn, &mut receive).await {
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
                        if let Ok(permit) = Arc::clone(&state.transport.notifying).try_acquire_owned() {
                            let (state, conn) = (Arc::clone(&state), Arc::clone(&conn));
                            spawn(contained(async move {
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
    ended(&state, &conn);
}

fn ended(state: &State, conn: &Conn) {
    let reason = conn.quic.close_reason();
    if let Some(quinn::ConnectionError::ApplicationClosed(close)) = &reason {
        // The side that dialled may object to our facts once it has them.
        let code = u16::try_from(close.error_code.into_inner()).unwrap_or(0);
        if matches!(
            code,
            Failure::WRONG_KEY | Failure::RANGE | Failure::NAME | Failure::CLUSTER | Failure::CLONE
        ) {
            let message = printable(&String::from_utf8_lossy(&close.reason), 600);
            if code == Failure::CLONE {
                state.refused_as_copy(
                    conn.node,
                    format!("`{}` at {}: {message}", conn.name, conn.remote),
                );
            }
            let peer =
                Peer { address: conn.remote, node: conn.node, name: &conn.name, keyless: false };
            state.refusal(peer, false, &Failure { code, message });
        }
    }
    let current = lock(&state.transport.pool).remove(conn);
    if !current && lock(&state.transport.pool).get(conn.node).is_some() {
        return;
    }
    state.count("connections_lost");
    lock(&state.duplicates.holds).lost(conn.node, Instant::now());
    let why = reason.as_ref().map(ToString::to_string).unwrap_or_default();
    let on_purpose = matches!(
        reason,
        Some(quinn::ConnectionError::LocallyClosed | quinn::ConnectionError::ApplicationClosed(_))
    );
    let (what, input) = match on_purpose {
        true => ("ended", Input::Closed(conn.node)),
        false => ("lost", Input::Lost(conn.node)),
    };
    let matters = !on_purpose || is_full_mesh(state);
    let told =
        matters.then(|| lock(&state.journal.losses).add(conn.node, Instant::now())).flatten();
    let missed = told.filter(|missed| *missed > 0);
    tell!(
        told.is_some(),
        peer = %conn.name, address = %conn.remote, missed, "connection {what}: {why}"
    );
    send_to_swim(state, input);
    state.transport.pool_changed.send_modify(|n| *n += 1);
    state.view_changed();
}

/// The one frame of a stream, with the room it has until it is dealt with.
async fn read_frame<'a>(
    state: &State,
    conn: &'a Conn,
    stream: &mut quinn::RecvStream,
) -> Option<(Frame, SemaphorePermit<'a>)> {
    let heard = async {
        let header = read_header(stream, MAX_PAYLOAD).await?;
        let Some(room) = conn.coming.take(header.length) else { return Ok(None) };
        Ok::<_, StreamError>(Some((read_rest(stream, header).await?, room)))
    };
    match tokio::time::timeout(FRAME_TIME, heard).await {
        Ok(Ok(Some(heard))) => return Some(heard),
        Ok(Ok(None)) => state.count("frame_no_room"),
        Ok(Err(e)) => close_on_protocol_error(state, conn, &e),
        Err(_) => state.count("frame_slow"),
    }
    None
}

/// One request of the peer.
async fn answer(
    state: &Arc<State>,
    conn: &Arc<Conn>,
    mut send: quinn::SendStream,
    mut receive: quinn::RecvStream,
) {
    let _busy = Busy::new(conn);
    let Some((frame, heard)) = read_frame(state, conn, &mut receive).await else { return };
    let is_question = QUESTIONS.contains(&frame.kind);
    let reply = {
        let work = handle(state, conn, frame);
        tokio::select! {
            reply = tokio::time::timeout(SERVICE_TIME, work) => reply.unwrap_or_else(|_| {
                Err(Failure { code: Failure::INTERNAL, message: format!("not done within {} s", SERVICE_TIME.as_secs()) })
            }),
            // Nobody waits any more.
            _ = send.stopped() => return state.count("request_abandoned"),
        }
    };
    drop(heard);
    let reply = match reply {
        Ok(Some(frame)) => Ok(frame),
        Ok(None) => Frame::new(&weft_proto::wire::v1::Ack),
        Err(failure) => Frame::new(&Failure {
            message: failure.message.chars().take(1000).collect(),
            ..failure
        }),
    };
    let Ok(mut reply) = reply else { return state.count("reply_too_long") };
    let room = conn.going.take(reply.payload.len());
    if room.is_none() {
        state.count("reply_no_room");
        let Ok(busy) = Frame::new(&unread(state)) else { return };
        reply = busy;
    }
    if !deliver(&mut send, &reply, ANSWER_TIME).await {
        state.count("reply_lost");
    } else if is_question {
        // Once it has arrived, the connection may end for another one.
        let _ = tokio::time::timeout(NOTIFY_TIME, send.stopped()).await;
    }
}

fn unread(state: &State) -> Failure {
    Failure {
        code: Failure::BUSY,
        message: format!(
            "`{}` keeps long answers to this node that are not read yet, and has no room for one \
             more; ask again once they are",
            state.own.name
        ),
    }
}

/// Sends an answer; one that is not read in time is taken back.
pub(crate) async fn deliver(
    send: &mut quinn::SendStream,
    reply: &Frame,
    patience: Duration,
) -> bool {
    matches!(tokio::time::timeout(patience, write_frame(send, reply)).await, Ok(Ok(())))
}

/// One notification of the peer; unknown kinds are skipped.
async fn handle_notification(state: &Arc<State>, conn: &Arc<Conn>, frame: Frame) {
    conn.touch();
    match handle(state, conn, frame).await {
        Err(failure) if failure.code == Failure::UNKNOWN_KIND => state.count("frame_unknown_kind"),
        Err(failure) if failure.code == Failure::BAD_REQUEST => state.count("frame_bad"),
        _ => {}
    }
}

/// The mesh's own kinds, then the registered services.
async fn handle(
    state: &Arc<State>,
    conn: &Arc<Conn>,
    frame: Frame,
) -> Result<Option<Frame>, Failure> {
    conn.usage.spoken.store(true, Ordering::Relaxed);
    let service = read(&state.transport.services).get(&frame.kind).cloned();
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
            message: "its record has not come yet".to_owned(),
        })?;
        return Ok(Some(Frame::new(&DialBackReply { reached })?));
    }
    if frame.is::<SyncSummary>() {
        let asked = frame.decode()?;
        return Ok(Some(Frame::new(&sync::leaves(state, conn, &asked))?));
    }
    if frame.is::<SyncPart>() {
        let part = frame.decode()?;
        let reply = sync::part(state, conn, part)?;
        return Ok(Some(Frame::new(&reply)?));
    }
    if frame.is::<Rumor>() {
        let rumor: Rumor = frame.decode()?;
        sync::take_records(state, conn, rumor.records);
        return Ok(None);
    }
    if let Some(service) = service {
        conn.note(frame.kind);
        return service.handle(conn.node, frame).await;
    }
    if frame.is::<LedgerHead>() {
        let head = frame.decode()?;
        state.gossip.on_head.notify(conn.node, head);
        return Ok(None);
    }
    if frame.is::<Echo>() {
        return Ok(Some(frame));
    }
    Err(Failure {
        code: Failure::UNKNOWN_KIND,
        message: format!(
            "frame kind {} version {} is not known to this build ({}); upgrade this node",
            frame.kind, frame.version, state.own.software
        ),
    })
}
