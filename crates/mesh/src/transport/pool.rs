//! The open connections: one per peer, and never more than the limit.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_proto::frame::Message;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{
    DiagnoseAsk, Hello, HolderAsk, LedgerHead, LedgerPull, SummaryAsk, TakeoverAsk, TunnelKeyAsk,
    TunnelKeys,
};

use super::auth::{ClusterKeys, Role};
use crate::membership::duplicate_identity::is_confirmed;
use crate::state::lock;
use crate::transport::frame_budget::FrameBudget;

/// Two connections made within this time of each other are a simultaneous
/// open; after it, a peer that dials again has lost the older one.
const SIMULTANEOUS: Duration = Duration::from_secs(8);
/// A connection unused for so long may be closed for another one.
const EVICTABLE: Duration = Duration::from_secs(20);

/// Questions that anybody may ask any node now and then. A connection that was made for one may end
/// once it is answered.
pub(crate) const QUESTIONS: [u16; 4] =
    [HolderAsk::KIND, SummaryAsk::KIND, TakeoverAsk::KIND, DiagnoseAsk::KIND];

/// Both ends keep a connection alive with a packet every three seconds, and repeat one that
/// is not answered: after this long, with the round of one second, the other end is suspect.
pub const SILENT: Duration = Duration::from_millis(4500);
/// Most that the time between two looks at a connection counts, which is a second and little more.
const LOOK: Duration = Duration::from_millis(1250);

/// For how long nothing has come over a connection.
struct Silence {
    /// Packets received when last looked at.
    packets: u64,
    looked: Instant,
    lasts: Duration,
}

impl Silence {
    fn new(now: Instant) -> Self {
        Self { packets: 0, looked: now, lasts: Duration::ZERO }
    }

    /// How long it lasts. If this node itself stood still for a while (a machine that is paused or
    /// out of memory), it has not read yet what came meanwhile, and must not blame its neighbours.
    fn measure(&mut self, packets: u64, now: Instant) -> Duration {
        let since = now.saturating_duration_since(self.looked).min(LOOK);
        self.lasts = if packets == self.packets { self.lasts + since } else { Duration::ZERO };
        (self.packets, self.looked) = (packets, now);
        self.lasts
    }
}

/// What a connection is used for: one that nobody needs is closed.
pub(crate) struct Usage {
    /// The peer has used it.
    pub(crate) spoken: AtomicBool,
    pub(crate) busy: AtomicUsize,
    pub(crate) used_ms: AtomicU64,
    /// One end has asked the other whose an address is, and what only this peer can do was asked
    /// for: see [`Self::note`].
    pub(crate) asked: AtomicBool,
    pub(crate) needed: AtomicBool,
}

/// An authenticated connection.
pub(crate) struct Conn {
    pub(crate) id: u64,
    pub(crate) node: NodeId,
    pub(crate) name: String,
    pub(crate) session: u64,
    pub(crate) remote: SocketAddr,
    /// Where the peer sees this node.
    pub(crate) observed: SocketAddr,
    pub(crate) outbound: bool,
    pub(crate) since: Instant,
    pub(crate) quic: quinn::Connection,
    /// With what the peer has proved the cluster key, and on what.
    proof: [u8; 32],
    exporter: [u8; 32],
    /// For frames that are on their way here, and for answers that the peer has not read yet.
    pub(crate) coming: FrameBudget,
    pub(crate) going: FrameBudget,
    silence: Mutex<Silence>,
    pub(crate) usage: Usage,
}

impl Conn {
    pub(crate) fn new(
        id: u64,
        peer: &Hello,
        remote: SocketAddr,
        outbound: bool,
        exporter: [u8; 32],
        quic: quinn::Connection,
    ) -> Self {
        Self {
            usage: Usage {
                spoken: AtomicBool::new(false),
                busy: AtomicUsize::new(0),
                used_ms: AtomicU64::new(0),
                asked: AtomicBool::new(false),
                needed: AtomicBool::new(false),
            },
            id,
            node: peer.node,
            name: peer.name.clone(),
            session: peer.session,
            remote,
            observed: peer.observed,
            outbound,
            proof: peer.proof,
            exporter,
            since: Instant::now(),
            quic,
            coming: FrameBudget::default(),
            going: FrameBudget::default(),
            silence: Mutex::new(Silence::new(Instant::now())),
        }
    }

    /// Its packets go through another agent.
    pub(crate) fn is_relayed(&self) -> bool {
        self.remote.ip() == weft_proto::names::virtual_address(&self.node.0)
    }

    /// True if the peer has let this node in for sure.
    pub(crate) fn is_confirmed(&self) -> bool {
        is_confirmed(self.outbound, self.usage.spoken.load(Ordering::Relaxed), self.since.elapsed())
    }

    /// Notes that it was of use.
    pub(crate) fn touch(&self) {
        let ms = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.usage.used_ms.store(ms, Ordering::Relaxed);
    }

    /// Notes what the agent's other parts use it for, by the kind of a frame. Gossip, the ledger
    /// and keys of tunnels come from any peer.
    pub(crate) fn note(&self, kind: u16) {
        const ANY: [u16; 4] =
            [LedgerHead::KIND, LedgerPull::KIND, TunnelKeyAsk::KIND, TunnelKeys::KIND];
        if QUESTIONS.contains(&kind) {
            self.usage.asked.store(true, Ordering::Relaxed);
        } else if !ANY.contains(&kind) {
            self.usage.needed.store(true, Ordering::Relaxed);
        }
    }

    /// Something is under way. If not, all that was noted of it is seen here, on any processor.
    fn is_busy(&self) -> bool {
        self.usage.busy.load(Ordering::Acquire) > 0
    }

    /// It was there for questions whose an address is, and they are answered. A pod that calls
    /// restricted ones on all nodes makes all of them ask its node.
    fn is_done(&self) -> bool {
        !self.is_busy()
            && self.usage.asked.load(Ordering::Relaxed)
            && !self.usage.needed.load(Ordering::Relaxed)
    }

    /// How long it has been of no use; zero while something is under way.
    pub(crate) fn idle(&self) -> Duration {
        if self.is_busy() {
            return Duration::ZERO;
        }
        let used = Duration::from_millis(self.usage.used_ms.load(Ordering::Relaxed));
        self.since.elapsed().saturating_sub(used)
    }

    /// True if nothing has come for longer than keep-alives allow. Asked once a second.
    pub(crate) fn is_silent(&self) -> bool {
        let packets = self.quic.stats().udp_rx.datagrams;
        lock(&self.silence).measure(packets, Instant::now()) > SILENT
    }

    /// True if the key that let the peer in is still one of these.
    pub(crate) fn is_proved(&self, keys: &ClusterKeys) -> bool {
        let role = if self.outbound { Role::Server } else { Role::Client };
        keys.verify(role, &self.exporter, self.node, &self.proof).is_some()
    }

    pub(crate) fn alive(&self) -> bool {
        self.quic.close_reason().is_none()
    }
}

/// Which of two connections to one peer stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    Old,
    New,
}

/// Both sides decide alike: of a simultaneous open, the connection dialled by
/// the smaller id stays; otherwise the newer one, for who dials again has lost
/// the older.
pub(crate) fn tie_break(
    me: NodeId,
    peer: NodeId,
    old_outbound: bool,
    new_outbound: bool,
    simultaneous: bool,
) -> Keep {
    if old_outbound == new_outbound || !simultaneous {
        return Keep::New;
    }
    let mine_stays = me < peer;
    if old_outbound == mine_stays { Keep::Old } else { Keep::New }
}

/// What became of a new connection.
pub(crate) enum Admit {
    /// It is in use; these were pushed out by it.
    In { replaced: Option<Arc<Conn>>, evicted: Option<Arc<Conn>> },
    /// There is a better one to the same peer.
    Duplicate,
    /// The limit is reached and none is idle.
    Busy,
}

/// The connections in use, by peer.
#[derive(Default)]
pub(crate) struct Pool {
    conns: BTreeMap<NodeId, Arc<Conn>>,
}

impl Pool {
    pub(crate) fn get(&self, node: NodeId) -> Option<Arc<Conn>> {
        self.conns.get(&node).filter(|c| c.alive()).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Conn>> {
        self.conns.values().filter(|c| c.alive()).cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.conns.values().filter(|c| c.alive()).count()
    }

    /// The connection that may be closed to make room, if room must be made.
    fn victim(&self, limit: usize) -> Result<Option<Arc<Conn>>, ()> {
        if limit == 0 || self.len() < limit {
            return Ok(None);
        }
        self.conns
            .values()
            .filter(|c| c.alive() && (c.is_done() || c.idle() >= EVICTABLE))
            .max_by_key(|c| (c.is_done(), c.idle()))
            .map(|c| Some(Arc::clone(c)))
            .ok_or(())
    }

    /// True if a connection to a new peer would be let in.
    pub(crate) fn has_room(&self, limit: usize) -> bool {
        self.victim(limit).is_ok()
    }

    /// Puts a connection in use, unless another is better or there is no room.
    pub(crate) fn admit(&mut self, me: NodeId, conn: &Arc<Conn>, limit: usize) -> Admit {
        if let Some(old) = self.get(conn.node) {
            let simultaneous = old.session == conn.session && old.since.elapsed() < SIMULTANEOUS;
            let keep = match (old.is_relayed(), conn.is_relayed()) {
                // Only direct connections can relay, and the two would soon have none.
                (false, true) if old.session == conn.session => Keep::Old,
                (true, false) => Keep::New,
                _ => tie_break(me, conn.node, old.outbound, conn.outbound, simultaneous),
            };
            return match keep {
                Keep::Old => Admit::Duplicate,
                Keep::New => {
                    conn.touch();
                    self.conns.insert(conn.node, Arc::clone(conn));
                    Admit::In { replaced: Some(old), evicted: None }
                }
            };
        }
        match self.victim(limit) {
            Err(()) => Admit::Busy,
            Ok(evicted) => {
                if let Some(victim) = &evicted {
                    self.conns.remove(&victim.node);
                }
                conn.touch();
                self.conns.insert(conn.node, Arc::clone(conn));
                Admit::In { replaced: None, evicted }
            }
        }
    }

    /// Takes a closed connection out; true if it was the one in use.
    pub(crate) fn remove(&mut self, conn: &Conn) -> bool {
        let current = self.conns.get(&conn.node).is_some_and(|c| c.id == conn.id);
        if current {
            self.conns.remove(&conn.node);
        }
        current
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_sides_keep_the_same_connection() {
        let (a, b) = (NodeId([1; 16]), NodeId([2; 16]));
        // Connection 1 was dialled by a, connection 2 by b; either may come first.
        for one_first_at_a in [true, false] {
            for one_first_at_b in [true, false] {
                let kept = |me, peer, one_is_mine: bool, one_first: bool| {
                    let (old, new) = if one_first {
                        (one_is_mine, !one_is_mine)
                    } else {
                        (!one_is_mine, one_is_mine)
                    };
                    let keep = tie_break(me, peer, old, new, true);
                    (keep == Keep::Old) == one_first // true: connection 1 is kept
                };
                assert!(kept(a, b, true, one_first_at_a));
                assert!(kept(b, a, false, one_first_at_b));
            }
        }
    }

    #[test]
    fn who_stood_still_itself_takes_nobody_for_silent() {
        let start = Instant::now();
        let mut silence = Silence::new(start);
        let mut silent = |packets, second| {
            silence.measure(packets, start + Duration::from_secs(second)) > SILENT
        };
        // Keep-alives come every three seconds; then this node is paused for half a minute.
        assert!(![1, 2, 3, 33].into_iter().any(|second| silent(7, second)));
        // Now it has read what came.
        assert!(!silent(8, 34));
        // The other end is gone.
        assert_eq!((35..=40).find(|second| silent(8, *second)), Some(39));
    }

    #[test]
    fn who_dials_again_has_lost_the_older() {
        let (a, b) = (NodeId([1; 16]), NodeId([2; 16]));
        assert_eq!(tie_break(a, b, true, false, false), Keep::New);
        assert_eq!(tie_break(a, b, true, true, true), Keep::New);
    }
}
