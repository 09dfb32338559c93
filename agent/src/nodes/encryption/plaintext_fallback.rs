//! Tunnels that are not used for a while, because packets are lost in them. Whoever finds that tells
//! the node at the other end: both turn to the clear at once, and to the tunnel at the same time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::Rng;
use tokio::sync::Notify;
use tokio::time::Instant;
use weft_proto::frame::{Frame, FrameError, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, TunnelPause};

use super::fallback::{Fallback, LONGEST};
use futures_util::future::BoxFuture;
use weft_host::{lock, machine};
use weft_mesh::net::{PeerNet, Service};
use weft_proto::settings::EncryptionMode;

/// How long an answer may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// See the module.
pub(crate) struct PlaintextFallback {
    net: Arc<dyn PeerNet>,
    mode: EncryptionMode,
    started: Instant,
    fallback: Mutex<Fallback>,
    changed: Notify,
}

impl PlaintextFallback {
    /// What it serves.
    pub(crate) const KINDS: &'static [u16] = &[TunnelPause::KIND];

    /// There are none yet.
    pub(crate) fn new(net: Arc<dyn PeerNet>, mode: EncryptionMode) -> Arc<Self> {
        let (started, fallback, changed) = (Instant::now(), Mutex::default(), Notify::new());
        Arc::new(Self { net, mode, started, fallback, changed })
    }

    /// To whom packets go in the clear for now.
    pub(crate) fn peers(&self) -> BTreeSet<NodeId> {
        lock(&self.fallback).peers()
    }

    /// Completes when these may be others. For one listener.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Peers to see to now: see [`Fallback::due_peers`].
    pub(crate) fn due_peers(
        &self,
        live: &BTreeSet<NodeId>,
        lost: &BTreeMap<NodeId, Duration>,
    ) -> BTreeSet<NodeId> {
        let (now, life_of) = (self.started.elapsed(), |node| self.life_of(node));
        let due = lock(&self.fallback).due_peers(now, live, lost, life_of);
        if !due.is_empty() {
            // Some may be due for the tunnel again, and have to use it when they are tested.
            self.changed.notify_one();
        }
        due
    }

    /// Agrees with a peer that neither uses the tunnel between them for a while. If there is no
    /// answer, nothing changes.
    pub(crate) async fn agree(&self, node: NodeId) {
        let left = lock(&self.fallback).left(self.started.elapsed(), node);
        let left = if left.is_zero() { length() } else { left };
        let Ok(frame) = Frame::new(&pause(left)) else { return };
        let Ok(answer) = self.net.call(node, frame, PATIENCE).await else { return };
        let Ok(TunnelPause { seconds }) = answer.decode() else { return };
        self.begin(node, Duration::from_secs(seconds.into()));
    }

    fn begin(&self, node: NodeId, left: Duration) -> Duration {
        let (now, life) = (self.started.elapsed(), self.life_of(node).unwrap_or_default());
        let left = lock(&self.fallback).agree(now, node, life, left);
        self.changed.notify_one();
        left
    }

    fn life_of(&self, node: NodeId) -> Option<u64> {
        self.net.view().members.get(&node).map(|member| member.record.incarnation)
    }

    fn answer(&self, from: NodeId, frame: &Frame) -> Result<Frame, FrameError> {
        let TunnelPause { seconds } = frame.decode()?;
        let left = Duration::from_secs(seconds.into());
        let left = match self.mode {
            EncryptionMode::Off => left,
            EncryptionMode::Prefer => self.begin(from, left),
            EncryptionMode::Require => Duration::ZERO,
        };
        Frame::new(&pause(left))
    }
}

/// Of a new pause. If many begin at once, they do not end so: each costs some packets, and a test.
fn length() -> Duration {
    LONGEST.mul_f64(machine::rng().random_range(0.5..1.0))
}

/// In whole seconds, and not less: none at all means something else.
fn pause(left: Duration) -> TunnelPause {
    let seconds = left.as_secs() + u64::from(left.subsec_nanos() > 0);
    TunnelPause { seconds: u32::try_from(seconds).unwrap_or(u32::MAX) }
}

impl Service for PlaintextFallback {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        let answer = self.answer(from, &frame).map(Some).map_err(Failure::from);
        Box::pin(std::future::ready(answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::mesh::MemoryMesh;

    const NODES: [NodeId; 2] = [NodeId([1; 16]), NodeId([2; 16])];

    /// A life of one of the nodes.
    fn begin(
        world: &MemoryMesh,
        node: NodeId,
        life: u64,
        mode: EncryptionMode,
    ) -> Arc<PlaintextFallback> {
        let pauses = PlaintextFallback::new(world.enter(node, "n", life), mode);
        world.serve(node, pauses.clone());
        pauses
    }

    fn look(pauses: &PlaintextFallback) -> BTreeSet<NodeId> {
        pauses.due_peers(&BTreeSet::new(), &BTreeMap::new())
    }

    #[tokio::test(start_paused = true)]
    async fn both_nodes_leave_the_tunnel_and_return_to_it() {
        let world = MemoryMesh::default();
        let [first, second] = NODES.map(|node| begin(&world, node, 1, EncryptionMode::Prefer));
        first.agree(NODES[1]).await;
        assert_eq!(first.peers(), BTreeSet::from([NODES[1]]));
        assert_eq!(second.peers(), BTreeSet::from([NODES[0]]));
        // The agent of the first is replaced. The second sees that, and tells the new one.
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert!(look(&first).is_empty() && look(&second).is_empty());
        let new = begin(&world, NODES[0], 2, EncryptionMode::Prefer);
        assert_eq!(look(&second), BTreeSet::from([NODES[0]]));
        second.agree(NODES[0]).await;
        assert_eq!(new.peers(), BTreeSet::from([NODES[1]]));
        assert!(look(&second).is_empty() && look(&new).is_empty());
        tokio::time::sleep(LONGEST).await;
        for (pauses, other) in [(&new, NODES[1]), (&second, NODES[0])] {
            assert_eq!(look(pauses), BTreeSet::from([other]));
            assert!(pauses.peers().is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_goes_in_the_clear_to_who_requires_encryption() {
        let world = MemoryMesh::default();
        let first = begin(&world, NODES[0], 1, EncryptionMode::Prefer);
        let second = begin(&world, NODES[1], 1, EncryptionMode::Require);
        first.agree(NODES[1]).await;
        assert!(first.peers().is_empty() && second.peers().is_empty());
    }
}
