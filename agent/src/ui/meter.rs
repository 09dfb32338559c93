//! Loss and round trip to other nodes, while somebody looks. At rest the agent probes a peer every
//! five seconds at best, which is too seldom for either.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use weft_host::lock;
use weft_mesh::net::{Liveness, PeerNet};

use super::demand::Demand;
use super::rounds::SMALL;
use crate::daemon::App;
use crate::nodes::overlay::pair;

/// A peer answers eight probes a second, and the agent's own may take six of them.
const PERIOD: Duration = Duration::from_millis(500);
const PER_TICK: usize = 16;
/// Probes of a peer that are remembered.
const WINDOW: usize = 20;
/// A probe is lost after this time or four round trips, unless its answer still comes.
const OVERDUE: Duration = Duration::from_millis(300);
/// So many losses in a row, and the path fails.
const FAILING: usize = 3;
/// Probes go on for so long after a question.
const LINGER: Duration = Duration::from_secs(5);

/// What the probes of one peer show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Measured {
    pub(super) rtt: Option<Duration>,
    pub(super) loss_percent: u64,
    pub(super) failing: bool,
}

#[derive(Debug)]
struct Probe {
    nonce: u64,
    sent: Instant,
    rtt: Option<Duration>,
}

/// The last probes of each peer, the oldest first. Pure.
#[derive(Debug, Default)]
struct Windows {
    peers: BTreeMap<IpAddr, VecDeque<Probe>>,
    /// Whose turn it is.
    turn: usize,
    last_tick: Option<Instant>,
}

impl Windows {
    fn tick(&mut self, now: Instant, peers: &[IpAddr]) -> Vec<(IpAddr, u64)> {
        // After a pause, old probes say nothing of the present.
        let paused = self.last_tick.replace(now).is_some_and(|last| now - last > LINGER);
        self.peers.retain(|peer, _| !paused && peers.contains(peer));
        let mut probes = Vec::new();
        for _ in 0..peers.len().min(PER_TICK) {
            self.turn = (self.turn + 1) % peers.len();
            let (peer, nonce) = (peers[self.turn], rand::random());
            let window = self.peers.entry(peer).or_default();
            window.push_back(Probe { nonce, sent: now, rtt: None });
            // One more than are judged: the last may be on its way.
            if window.len() > WINDOW + 1 {
                window.pop_front();
            }
            probes.push((peer, nonce));
        }
        probes
    }

    fn answer(&mut self, now: Instant, from: IpAddr, nonce: u64) -> bool {
        let mut window = self.peers.get_mut(&from).into_iter().flatten();
        let Some(probe) = window.find(|probe| probe.nonce == nonce) else { return false };
        probe.rtt.get_or_insert(now - probe.sent);
        true
    }

    fn measured(&self, now: Instant, peer: IpAddr) -> Option<Measured> {
        let window = self.peers.get(&peer).filter(|_| self.is_current(now))?;
        let rtt = window.iter().rev().find_map(|probe| probe.rtt);
        let overdue = OVERDUE.max(rtt.unwrap_or(OVERDUE) * 4);
        let judged = window.iter().rev().filter(|it| it.rtt.is_some() || now - it.sent >= overdue);
        let lost: Vec<bool> = judged.take(WINDOW).map(|probe| probe.rtt.is_none()).collect();
        let percent = (100 * lost.iter().filter(|lost| **lost).count()).checked_div(lost.len())?;
        let failing = lost.starts_with(&[true; FAILING]);
        Some(Measured { rtt, loss_percent: percent as u64, failing })
    }

    fn is_current(&self, now: Instant) -> bool {
        self.last_tick.is_some_and(|last| now - last <= LINGER)
    }
}

/// Decides on probes. The agent's own probing sends them, because only its port is answered.
#[derive(Default)]
pub(crate) struct Meter {
    demand: Demand,
    windows: Mutex<Windows>,
}

impl Meter {
    /// Somebody looks.
    pub(super) fn want(&self) {
        self.demand.raise(LINGER);
    }

    /// Waits until probes are due: to whom, with which nonce. Safe to cancel.
    pub(crate) async fn due(&self, app: &App) -> Vec<(IpAddr, u64)> {
        self.demand.wait().await;
        let last = lock(&self.windows).last_tick;
        if let Some(last) = last {
            tokio::time::sleep_until((last + PERIOD).into()).await;
        }
        let peers = peers(app);
        lock(&self.windows).tick(Instant::now(), &peers)
    }

    /// False if the answer is to somebody else's probe.
    pub(crate) fn answer(&self, from: IpAddr, nonce: u64) -> bool {
        lock(&self.windows).answer(Instant::now(), from, nonce)
    }

    /// Of the node with these overlay addresses.
    pub(super) fn measured(&self, addresses: &[IpAddr]) -> Option<Measured> {
        let (windows, now) = (lock(&self.windows), Instant::now());
        addresses.iter().find_map(|address| windows.measured(now, *address))
    }

    /// True if nothing is kept any more.
    pub(super) fn expire(&self, now: Instant) -> bool {
        let mut windows = lock(&self.windows);
        if !windows.is_current(now) {
            *windows = Windows::default();
        }
        windows.peers.is_empty()
    }
}

/// All peers of a small cluster; else those that follow this node by their ids.
fn peers(app: &App) -> Vec<IpAddr> {
    let (view, own) = (app.mesh.view(), app.own_addresses());
    let members = view.members.range(app.me..).chain(view.members.range(..app.me));
    members
        .filter(|(node, member)| **node != app.me && member.liveness != Liveness::Dead)
        .filter_map(|(_, member)| Some(pair(&own, &member.record.overlay)?.1))
        .take(SMALL)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 32, 0, 1));

    /// Probes that are answered (`.`) or not (`x`), judged just before the next one.
    fn after(pattern: &str, rtt: Duration) -> Option<(u64, bool)> {
        let (mut windows, mut now) = (Windows::default(), Instant::now());
        for fate in pattern.chars() {
            let [(_, nonce)] = windows.tick(now, &[PEER])[..] else { panic!("one probe") };
            assert!(!windows.answer(now, PEER, !nonce));
            assert!(fate == 'x' || windows.answer(now + rtt, PEER, nonce));
            now += PERIOD;
        }
        assert_eq!(windows.measured(now + LINGER, PEER), None);
        windows.measured(now, PEER).map(|it| (it.loss_percent, it.failing))
    }

    #[test]
    fn loss_is_of_the_last_probes_and_three_in_a_row_are_a_failure() {
        let near = Duration::from_millis(1);
        assert_eq!(after("....", near), Some((0, false)));
        assert_eq!(after("..xx", near), Some((50, false)));
        assert_eq!(after(".xxx", near), Some((75, true)));
        assert_eq!(after("xxx.", near), Some((75, false)));
        assert_eq!(after(&format!("xxx{}", ".".repeat(WINDOW)), near), Some((0, false)));
    }

    #[test]
    fn a_far_node_gets_more_time() {
        assert_eq!(after("...x", Duration::from_millis(200)), Some((0, false)));
        assert_eq!(after("x", Duration::ZERO), None);
    }

    #[test]
    fn many_peers_take_turns() {
        let peers: Vec<IpAddr> = (0..32).map(|n| [10, 32, n, 1].into()).collect();
        let (mut windows, now) = (Windows::default(), Instant::now());
        assert_eq!(windows.tick(now, &peers).len(), PER_TICK);
        windows.tick(now + PERIOD, &peers);
        assert_eq!(windows.peers.len(), peers.len());
        assert!(windows.tick(now + PERIOD * 2, &[]).is_empty() && windows.peers.is_empty());
    }
}
