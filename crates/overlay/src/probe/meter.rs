//! Measures packet loss and RTT to other nodes while a client is watching. Otherwise the agent
//! probes a peer at most every five seconds, which is too infrequent for either.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use weft_cluster::leases::IpamService;
use weft_host::demand::Demand;
use weft_host::lock;
use weft_mesh::MeshHandle;
use weft_mesh::net::{Liveness, PeerNet};

use crate::addresses::same_family_pair;

/// Interval between the web UI's probes of one peer. A peer replies to eight probes per second, and
/// the agent's regular probes may use six of those.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_PROBES_PER_TICK: usize = 16;
/// Maximum number of peers that are measured. In a larger cluster, they are the ones that follow
/// this node in the order of node IDs.
pub const MAX_METERED_PEERS: usize = 32;

/// Number of recent probes per peer over which loss is computed.
const WINDOW_SIZE: usize = 20;
/// A probe counts as lost after this time or four RTTs, whichever is longer. A late reply still
/// counts.
const MIN_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// Number of consecutive lost probes after which a path counts as failing.
const FAILURE_THRESHOLD: usize = 3;
/// How long the probing of peers continues after the last request of a web UI client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The probe results for one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathStats {
    pub rtt: Option<Duration>,
    pub loss_percent: u64,
    pub failing: bool,
}

#[derive(Debug)]
struct Probe {
    nonce: u64,
    sent: Instant,
    rtt: Option<Duration>,
}

/// The most recent probes of each peer, oldest first. Performs no I/O.
#[derive(Debug, Default)]
struct ProbeWindows {
    peers: BTreeMap<IpAddr, VecDeque<Probe>>,
    /// Round-robin index of the peer that was probed last.
    cursor: usize,
    last_tick: Option<Instant>,
}

impl ProbeWindows {
    fn tick(&mut self, now: Instant, peers: &[IpAddr]) -> Vec<(IpAddr, u64)> {
        // Discard old probes after a pause, because they are stale.
        let paused = self.last_tick.replace(now).is_some_and(|last| now - last > IDLE_TIMEOUT);
        self.peers.retain(|peer, _| !paused && peers.contains(peer));
        let mut probes = Vec::new();
        for _ in 0..peers.len().min(MAX_PROBES_PER_TICK) {
            self.cursor = (self.cursor + 1) % peers.len();
            let (peer, nonce) = (peers[self.cursor], rand::random());
            let window = self.peers.entry(peer).or_default();
            window.push_back(Probe { nonce, sent: now, rtt: None });
            // Keep one extra probe, because the latest may still be in flight.
            if window.len() > WINDOW_SIZE + 1 {
                window.pop_front();
            }
            probes.push((peer, nonce));
        }
        probes
    }

    fn record_reply(&mut self, now: Instant, from: IpAddr, nonce: u64) -> bool {
        let mut window = self.peers.get_mut(&from).into_iter().flatten();
        let Some(probe) = window.find(|probe| probe.nonce == nonce) else { return false };
        probe.rtt.get_or_insert(now - probe.sent);
        true
    }

    fn stats(&self, now: Instant, peer: IpAddr) -> Option<PathStats> {
        let window = self.peers.get(&peer).filter(|_| self.is_current(now))?;
        let rtt = window.iter().rev().find_map(|probe| probe.rtt);
        let timeout = MIN_PROBE_TIMEOUT.max(rtt.unwrap_or(MIN_PROBE_TIMEOUT) * 4);
        let completed =
            window.iter().rev().filter(|it| it.rtt.is_some() || now - it.sent >= timeout);
        let lost: Vec<bool> =
            completed.take(WINDOW_SIZE).map(|probe| probe.rtt.is_none()).collect();
        let percent = (100 * lost.iter().filter(|lost| **lost).count()).checked_div(lost.len())?;
        let failing = lost.starts_with(&[true; FAILURE_THRESHOLD]);
        Some(PathStats { rtt, loss_percent: percent as u64, failing })
    }

    fn is_current(&self, now: Instant) -> bool {
        self.last_tick.is_some_and(|last| now - last <= IDLE_TIMEOUT)
    }
}

/// Schedules the probes that measure packet loss and RTT for the web UI. The agent's regular prober
/// sends them, because peers reply only to its port.
#[derive(Default)]
pub struct Meter {
    demand: Demand,
    windows: Mutex<ProbeWindows>,
}

impl Meter {
    /// Starts or extends probing because a client is watching.
    pub fn activate(&self) {
        self.demand.activate(IDLE_TIMEOUT);
    }

    /// Waits until probes are due, and returns their destinations and nonces. Cancel-safe.
    pub(crate) async fn next_probes(
        &self,
        mesh: &MeshHandle,
        ipam: &IpamService,
    ) -> Vec<(IpAddr, u64)> {
        self.demand.wait().await;
        let last = lock(&self.windows).last_tick;
        if let Some(last) = last {
            tokio::time::sleep_until((last + PROBE_INTERVAL).into()).await;
        }
        let peers = select_peers(mesh, &ipam.own_addresses());
        lock(&self.windows).tick(Instant::now(), &peers)
    }

    /// Records a reply. Returns false if it does not match one of the meter's probes.
    pub(crate) fn record_reply(&self, from: IpAddr, nonce: u64) -> bool {
        lock(&self.windows).record_reply(Instant::now(), from, nonce)
    }

    /// Returns the probe results for the node with these overlay addresses.
    pub fn stats(&self, addresses: &[IpAddr]) -> Option<PathStats> {
        let (windows, now) = (lock(&self.windows), Instant::now());
        addresses.iter().find_map(|address| windows.stats(now, *address))
    }

    /// Drops stale probes. Returns true if none remain.
    pub fn expire(&self, now: Instant) -> bool {
        let mut windows = lock(&self.windows);
        if !windows.is_current(now) {
            *windows = ProbeWindows::default();
        }
        windows.peers.is_empty()
    }
}

/// Returns the peers to probe: all in a small cluster, otherwise those that follow this node in ID
/// order.
fn select_peers(mesh: &MeshHandle, own: &[IpAddr]) -> Vec<IpAddr> {
    let (view, me) = (mesh.view(), mesh.me());
    let members = view.members.range(me..).chain(view.members.range(..me));
    members
        .filter(|(node, member)| **node != me && member.liveness != Liveness::Dead)
        .filter_map(|(_, member)| Some(same_family_pair(own, &member.record.overlay)?.1))
        .take(MAX_METERED_PEERS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 32, 0, 1));

    /// Simulates probes that get a reply (`.`) or are lost (`x`), and evaluates them just before
    /// the next probe.
    fn simulate(pattern: &str, rtt: Duration) -> Option<(u64, bool)> {
        let (mut windows, mut now) = (ProbeWindows::default(), Instant::now());
        for outcome in pattern.chars() {
            let [(_, nonce)] = windows.tick(now, &[PEER])[..] else { panic!("one probe") };
            assert!(!windows.record_reply(now, PEER, !nonce));
            assert!(outcome == 'x' || windows.record_reply(now + rtt, PEER, nonce));
            now += PROBE_INTERVAL;
        }
        assert_eq!(windows.stats(now + IDLE_TIMEOUT, PEER), None);
        windows.stats(now, PEER).map(|it| (it.loss_percent, it.failing))
    }

    #[test]
    fn loss_covers_recent_probes_and_three_consecutive_losses_fail() {
        let near = Duration::from_millis(1);
        assert_eq!(simulate("....", near), Some((0, false)));
        assert_eq!(simulate("..xx", near), Some((50, false)));
        assert_eq!(simulate(".xxx", near), Some((75, true)));
        assert_eq!(simulate("xxx.", near), Some((75, false)));
        assert_eq!(simulate(&format!("xxx{}", ".".repeat(WINDOW_SIZE)), near), Some((0, false)));
    }

    #[test]
    fn a_high_rtt_extends_the_timeout() {
        assert_eq!(simulate("...x", Duration::from_millis(200)), Some((0, false)));
        assert_eq!(simulate("x", Duration::ZERO), None);
    }

    #[test]
    fn many_peers_are_probed_round_robin() {
        let peers: Vec<IpAddr> = (0..32).map(|n| [10, 32, n, 1].into()).collect();
        let (mut windows, now) = (ProbeWindows::default(), Instant::now());
        assert_eq!(windows.tick(now, &peers).len(), MAX_PROBES_PER_TICK);
        windows.tick(now + PROBE_INTERVAL, &peers);
        assert_eq!(windows.peers.len(), peers.len());
        assert!(windows.tick(now + PROBE_INTERVAL * 2, &[]).is_empty() && windows.peers.is_empty());
    }
}
