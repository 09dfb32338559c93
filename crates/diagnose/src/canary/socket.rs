//! The canary's packet socket: it sends probes, matches their replies, and answers other canaries.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use weft_dataplane::canary_link::CANARY_MAC;
use weft_dataplane::read_sink;
use weft_host::lock;
use weft_host::rate_limit::TokenBucket;
use weft_netlink::conntrack::{self, Tuple};
use weft_netlink::packet_socket::PacketSocket;
use weft_netlink::socket::NetlinkSocket;
use weft_proto::api::canary::Transport;
use weft_proto::names::{CANARY_PORTS, CANARY_RETRY_PORTS, PROBE_PORT};

use super::packet::{Kind, Packet, Probe};
use crate::tap::open_netfilter;

/// The socket reads one frame per this interval on average, because any pod can send to it.
const FRAME_INTERVAL: Duration = Duration::from_millis(1);
const MAX_FRAME_BURST: u32 = 256;
/// How long reading pauses when the rate limit is reached.
const FLOOD_PAUSE: Duration = Duration::from_millis(100);
/// For this time after the rate limit was reached, a lost probe proves nothing.
const FLOOD_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The part of a frame that holds the headers and the token.
pub(super) const SNAPSHOT_LEN: usize = 128;

pub(super) struct CanarySocket {
    pub link: u32,
    socket: AsyncFd<PacketSocket>,
    /// Selects the source ports in turn, so that no probe meets the conntrack entry of an earlier one.
    flow_count: AtomicU16,
    state: Mutex<State>,
}

struct State {
    netfilter: NetlinkSocket,
    /// The probes in progress, by token. The sender is taken by the first reply.
    pending: BTreeMap<u32, (Probe, Option<oneshot::Sender<()>>)>,
    rate_limit: TokenBucket,
    flooded_at: Option<Instant>,
}

impl CanarySocket {
    #[allow(unsafe_code, reason = "tokio has no safe way to register a descriptor")]
    pub(super) fn open(link: u32) -> io::Result<Self> {
        let socket = PacketSocket::open_unfiltered(link)?;
        // SAFETY: the socket owns its descriptor, and neither changes nor closes it before it is dropped.
        let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE)? };
        let (pending, rate_limit, flooded_at) = Default::default();
        let state =
            Mutex::new(State { netfilter: open_netfilter()?, pending, rate_limit, flooded_at });
        Ok(Self { link, socket, flow_count: rand::random::<u16>().into(), state })
    }

    /// Handles frames as they arrive.
    pub(super) async fn serve(&self) {
        while let Ok(mut ready) = self.socket.readable().await {
            if self.drain() {
                ready.clear_ready();
            } else {
                tokio::time::sleep(FLOOD_PAUSE).await;
            }
        }
    }

    /// Handles the queued frames. Returns false if a flood may have displaced some recently.
    pub(super) fn catch_up(&self) -> bool {
        self.drain()
            && lock(&self.state).flooded_at.is_none_or(|at| at.elapsed() > FLOOD_GRACE_PERIOD)
    }

    /// Handles the queued frames. Returns false if it stopped at the rate limit.
    fn drain(&self) -> bool {
        let (mut state, now, mut buffer) = (lock(&self.state), Instant::now(), [0; SNAPSHOT_LEN]);
        while let Some(frame) = self.socket.get_ref().receive(&mut buffer) {
            if let Some(response) = Packet::decode(frame).and_then(|packet| state.handle(packet)) {
                self.send(&response.encode());
            }
            if state.rate_limit.take(FRAME_INTERVAL, MAX_FRAME_BURST, now).is_err() {
                state.flooded_at = Some(now);
                return false;
            }
        }
        true
    }

    /// A packet that cannot be sent counts as lost.
    fn send(&self, frame: &[u8]) {
        let _ = self.socket.get_ref().send(frame);
    }

    /// Sends the first packet of a probe.
    pub(super) fn start(&self, probe: Probe, token: u32) -> Attempt<'_> {
        let (sender, reply) = oneshot::channel();
        lock(&self.state).pending.insert(token, (probe, Some(sender)));
        let mut attempt = Attempt { socket: self, probe, token, reply, ports: Vec::new() };
        attempt.open_flow(&CANARY_PORTS);
        attempt
    }
}

impl State {
    /// Returns the response to a packet, if it needs one.
    fn handle(&mut self, packet: Packet) -> Option<Packet> {
        if packet.kind == Kind::Request {
            return (packet.to.port() == PROBE_PORT).then(|| packet.response(Kind::Reply));
        }
        // A pod would not accept a reply from another address either.
        let (probe, waiter) =
            self.pending.get_mut(&packet.token).filter(|it| it.0.to == packet.from)?;
        let request = Tuple::new(probe.protocol_number(), packet.to, packet.from);
        let is_valid = !probe.needs_snat || has_snat(&mut self.netfilter, request);
        if let Some(waiter) = waiter.take_if(|_| is_valid) {
            let _ = waiter.send(());
        }
        (packet.protocol == Transport::Tcp).then(|| packet.response(Kind::Reset))
    }
}

/// Returns true unless conntrack shows that the flow has kept its source address.
fn has_snat(netfilter: &mut NetlinkSocket, request: Tuple) -> bool {
    let Ok(entry) = conntrack::get(netfilter, request) else { return true };
    entry.is_some_and(|it| {
        it.original == request && it.reply.destination.ip() != request.source.ip()
    })
}

/// A probe that waits for a reply to any of its flows.
pub(super) struct Attempt<'a> {
    socket: &'a CanarySocket,
    probe: Probe,
    token: u32,
    reply: oneshot::Receiver<()>,
    /// The source ports of its flows.
    ports: Vec<u16>,
}

impl Attempt<'_> {
    fn open_flow(&mut self, ports: &RangeInclusive<u16>) {
        let count = self.socket.flow_count.fetch_add(1, Ordering::Relaxed);
        let port = ports.start() + count % (ports.end() - ports.start() + 1);
        self.ports.push(port);
        let request = self.probe.request(port, self.token);
        self.socket.send(&request.encode_from(self.probe.backend.unwrap_or(CANARY_MAC)));
    }

    fn has_reached_sink(&self) -> bool {
        let Some(table) = self.probe.sink() else { return false };
        read_sink(&mut lock(&self.socket.state).netfilter, table)
            .is_ok_and(|ports| ports.iter().any(|port| self.ports.contains(port)))
    }

    /// Opens another flow, which may take another link of a bond or another endpoint of a Service.
    pub(super) fn retry(&mut self) {
        self.open_flow(&CANARY_RETRY_PORTS);
    }

    /// Returns true if a reply arrives in time, or if a flow reaches the sink. Do not call it again after it
    /// has returned true.
    pub(super) async fn wait(&mut self, timeout: Duration) -> bool {
        if self.has_reached_sink() || tokio::time::timeout(timeout, &mut self.reply).await.is_ok() {
            return true;
        }
        // After a stall of this process, the reply may still be in the socket's queue.
        self.socket.drain();
        self.reply.try_recv().is_ok() || self.has_reached_sink()
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        lock(&self.socket.state).pending.remove(&self.token);
    }
}
