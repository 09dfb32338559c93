//! Negotiates pauses of tunnels that lose packets. The node that detects the loss notifies its
//! peer, so both switch to plaintext at once and return to the tunnel at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rand::RngExt;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_host::{lock, machine};
use weft_mesh::net::{PeerNet, Service};
use weft_proto::frame::{Frame, FrameError, Message};
use weft_proto::id::NodeId;
use weft_proto::settings::EncryptionMode;
use weft_proto::wire::v1::{Failure, TunnelPause};

use super::fallback::{MAX_PAUSE_DURATION, PauseTable};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The mesh service through which two nodes agree to pause a broken WireGuard tunnel and send
/// plaintext for a while.
pub(crate) struct PlaintextFallback {
    net: Arc<dyn PeerNet>,
    mode: EncryptionMode,
    started: Instant,
    fallback: Mutex<PauseTable>,
    changed: Notify,
}

impl PlaintextFallback {
    /// The message kinds that this service handles.
    pub(crate) const KINDS: &'static [u16] = &[TunnelPause::KIND];

    /// Creates the service with no peer in plaintext fallback.
    pub(crate) fn new(net: Arc<dyn PeerNet>, mode: EncryptionMode) -> Arc<Self> {
        let (started, fallback, changed) = (Instant::now(), Mutex::default(), Notify::new());
        Arc::new(Self { net, mode, started, fallback, changed })
    }

    /// Returns the peers whose traffic is currently sent in plaintext.
    pub(crate) fn peers(&self) -> BTreeSet<NodeId> {
        lock(&self.fallback).peers()
    }

    /// Completes when the set of peers whose traffic is sent in plaintext may have changed.
    /// Supports only one listener.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Returns the peers whose WireGuard tunnels must be tested now, or whose restarted agent must
    /// be told that its tunnel is paused. See [`PauseTable::due_peers`].
    pub(crate) fn due_peers(
        &self,
        live: &BTreeSet<NodeId>,
        lost: &BTreeMap<NodeId, Duration>,
    ) -> BTreeSet<NodeId> {
        let (now, incarnation_of) = (self.started.elapsed(), |node| self.incarnation_of(node));
        let due = lock(&self.fallback).due_peers(now, live, lost, incarnation_of);
        if !due.is_empty() {
            // Some pauses may have expired, and those peers must use the tunnel when it is tested.
            self.changed.notify_one();
        }
        due
    }

    /// Agrees with a peer to send plaintext instead of using WireGuard for a while. Nothing changes
    /// if the peer does not respond.
    pub(crate) async fn negotiate_pause(&self, node: NodeId) {
        let remaining = lock(&self.fallback).remaining(self.started.elapsed(), node);
        let remaining = if remaining.is_zero() { random_pause_duration() } else { remaining };
        let Ok(frame) = Frame::new(&pause_message(remaining)) else { return };
        let Ok(response) = self.net.call(node, frame, REQUEST_TIMEOUT).await else { return };
        let Ok(TunnelPause { seconds }) = response.decode() else { return };
        self.start_pause(node, Duration::from_secs(seconds.into()));
    }

    fn start_pause(&self, node: NodeId, remaining: Duration) -> Duration {
        let (now, incarnation) =
            (self.started.elapsed(), self.incarnation_of(node).unwrap_or_default());
        let remaining = lock(&self.fallback).start_pause(now, node, incarnation, remaining);
        self.changed.notify_one();
        remaining
    }

    fn incarnation_of(&self, node: NodeId) -> Option<u64> {
        self.net.view().members.get(&node).map(|member| member.record.incarnation)
    }

    fn handle_request(&self, from: NodeId, frame: &Frame) -> Result<Frame, FrameError> {
        let TunnelPause { seconds } = frame.decode()?;
        let remaining = Duration::from_secs(seconds.into());
        let remaining = match self.mode {
            EncryptionMode::Off => remaining,
            EncryptionMode::Prefer => self.start_pause(from, remaining),
            EncryptionMode::Require => Duration::ZERO,
        };
        Frame::new(&pause_message(remaining))
    }
}

/// Returns the duration of a new pause of a WireGuard tunnel. It is randomized so that pauses that
/// start together do not end together: each end costs some packets and a test.
fn random_pause_duration() -> Duration {
    MAX_PAUSE_DURATION.mul_f64(machine::rng().random_range(0.5..1.0))
}

/// Builds the message that tells a peer how long its tunnel stays paused. Rounds up to whole
/// seconds, because zero means that a node neither sends nor accepts plaintext.
fn pause_message(remaining: Duration) -> TunnelPause {
    let seconds = remaining.as_secs() + u64::from(remaining.subsec_nanos() > 0);
    TunnelPause { seconds: u32::try_from(seconds).unwrap_or(u32::MAX) }
}

impl Service for PlaintextFallback {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let response = self.handle_request(from, &frame).map(Some).map_err(Failure::from);
        Box::pin(std::future::ready(response))
    }
}

#[cfg(test)]
mod tests {
    use weft_testkit::mesh::MemoryMesh;

    use super::*;

    const NODES: [NodeId; 2] = [NodeId([1; 16]), NodeId([2; 16])];

    /// Starts an incarnation of one of the nodes.
    fn start_node(
        world: &MemoryMesh,
        node: NodeId,
        incarnation: u64,
        mode: EncryptionMode,
    ) -> Arc<PlaintextFallback> {
        let pauses = PlaintextFallback::new(world.add_node(node, "n", incarnation), mode);
        world.serve(node, pauses.clone());
        pauses
    }

    fn poll(pauses: &PlaintextFallback) -> BTreeSet<NodeId> {
        pauses.due_peers(&BTreeSet::new(), &BTreeMap::new())
    }

    #[tokio::test(start_paused = true)]
    async fn both_nodes_leave_the_tunnel_and_return_to_it() {
        let world = MemoryMesh::default();
        let [first, second] = NODES.map(|node| start_node(&world, node, 1, EncryptionMode::Prefer));
        first.negotiate_pause(NODES[1]).await;
        assert_eq!(first.peers(), BTreeSet::from([NODES[1]]));
        assert_eq!(second.peers(), BTreeSet::from([NODES[0]]));
        // The first node's agent restarts. The second node notices and notifies the new agent.
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert!(poll(&first).is_empty() && poll(&second).is_empty());
        let new = start_node(&world, NODES[0], 2, EncryptionMode::Prefer);
        assert_eq!(poll(&second), BTreeSet::from([NODES[0]]));
        second.negotiate_pause(NODES[0]).await;
        assert_eq!(new.peers(), BTreeSet::from([NODES[1]]));
        assert!(poll(&second).is_empty() && poll(&new).is_empty());
        tokio::time::sleep(MAX_PAUSE_DURATION).await;
        for (pauses, other) in [(&new, NODES[1]), (&second, NODES[0])] {
            assert_eq!(poll(pauses), BTreeSet::from([other]));
            assert!(pauses.peers().is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn no_plaintext_is_sent_to_a_peer_that_requires_encryption() {
        let world = MemoryMesh::default();
        let first = start_node(&world, NODES[0], 1, EncryptionMode::Prefer);
        let second = start_node(&world, NODES[1], 1, EncryptionMode::Require);
        first.negotiate_pause(NODES[1]).await;
        assert!(first.peers().is_empty() && second.peers().is_empty());
    }
}
