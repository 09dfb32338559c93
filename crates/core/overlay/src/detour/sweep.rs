//! Finds tunnels that lose packets of some source ports only. This module does no I/O.
//!
//! Switches and routers pick the link of a bond or an ECMP group by the tunnel's UDP source port.
//! If one link is dead, some connections always fail and all others work. A detour does not help
//! when the link is part of the node's own uplink, so the fault has to be reported.
//!
//! One small probe every [`SAMPLE_INTERVAL`] samples the next peer from a random port. A lost probe
//! starts a *sweep*: several passes over all ports. Ports that never answer beside ports that
//! always do are a dead link; random loss hits all ports alike.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::Rng;
use weft_proto::id::NodeId;

use crate::probe::SOURCE_PORTS;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of passes over all source ports in one sweep, which looks for ports that get no
/// answer. Each call of [`PortSweeps::tick`] sends one pass.
const MAX_SWEEP_PASSES: u32 = 6;
/// Number of passes over all source ports after which a port sweep without any answer ends.
const MAX_SILENT_PASSES: u32 = 3;
/// Maximum number of source ports that may lose only some of their probes. With more, a port sweep
/// is inconclusive.
const MAX_UNSTEADY_PORTS: usize = 4;
/// Minimum time between two sweeps over the source ports to one peer. It doubles with each
/// inconclusive sweep.
const MIN_SWEEP_BACKOFF: Duration = Duration::from_secs(10);
const MAX_SWEEP_BACKOFF: Duration = Duration::from_secs(320);
/// Minimum time from the end of a source port sweep to the next sweep of any peer.
const SWEEP_COOLDOWN: Duration = Duration::from_secs(3);
/// Maximum number of peers that are reported as unreachable from some source ports. A dead link in
/// this node's uplink affects every peer. Naming a few is enough.
const MAX_REPORTED_PEERS: usize = 8;
/// Mask for the low byte of a probe's nonce, which holds the pass and the port index. The other
/// bits identify the port sweep.
const INDEX_MASK: u64 = 0xff;
const _: () = assert!(MAX_SWEEP_PASSES as usize * SOURCE_PORTS <= 256 && 256 % SOURCE_PORTS == 0);

#[derive(Debug)]
struct Sweep {
    peer: NodeId,
    id: u64,
    passes_sent: u32,
    /// For each port, one bit for each pass that was answered.
    answers: [u8; SOURCE_PORTS],
}

#[derive(Debug, PartialEq, Eq)]
enum SweepResult {
    AllPortsWork,
    DeadPorts(usize),
    /// Random loss, a dead path, or an agent too old to answer.
    Inconclusive,
}

impl Sweep {
    /// Returns whether the sweep found dead source ports, or `None` while more passes are needed.
    fn result(&self) -> Option<SweepResult> {
        let dead = self.answers.iter().filter(|passes| **passes == 0).count();
        let steady = self
            .answers
            .iter()
            .filter(|passes| passes.count_ones() >= MAX_SWEEP_PASSES - 1)
            .count();
        if dead == 0 {
            Some(SweepResult::AllPortsWork)
        } else if self.passes_sent
            < if dead == SOURCE_PORTS { MAX_SILENT_PASSES } else { MAX_SWEEP_PASSES }
        {
            None
        } else if steady > 0 && SOURCE_PORTS - dead - steady <= MAX_UNSTEADY_PORTS {
            Some(SweepResult::DeadPorts(dead))
        } else {
            Some(SweepResult::Inconclusive)
        }
    }

    /// Returns the probe nonces of the next pass over all source ports. Each pass starts at another
    /// port, so that a policer that drops the end of a burst does not always hit the same ports.
    fn next_pass(&mut self) -> impl Iterator<Item = u64> + use<> {
        let (id, pass) = (self.id, self.passes_sent as usize);
        self.passes_sent += 1;
        let port =
            move |n: usize| (n + pass * SOURCE_PORTS / MAX_SWEEP_PASSES as usize) % SOURCE_PORTS;
        (0..SOURCE_PORTS).map(move |n| id | (pass * SOURCE_PORTS + port(n)) as u64)
    }
}

#[derive(Debug, Default)]
struct Backoff {
    until: Duration,
    inconclusive: u32,
}

/// Finds tunnel source ports that get no answer: schedules single sample probes and sweeps over all
/// ports, and keeps their findings.
#[derive(Debug, Default)]
pub(super) struct PortSweeps {
    /// The peer and nonce of the sample that awaits its answer.
    sample: Option<(NodeId, u64)>,
    last_sampled: Option<NodeId>,
    next_sample: Duration,
    suspects: BTreeSet<NodeId>,
    sweep: Option<Sweep>,
    next_sweep: Duration,
    backoffs: BTreeMap<NodeId, Backoff>,
    dead_ports: BTreeMap<NodeId, usize>,
}

impl PortSweeps {
    /// Returns, for each affected peer, how many of the [`SOURCE_PORTS`] get no answer.
    pub(super) fn dead_ports(&self) -> &BTreeMap<NodeId, usize> {
        &self.dead_ports
    }

    /// Makes `peer` a candidate for probing from all source ports, because a regular probe to it
    /// was lost.
    pub(super) fn suspect(&mut self, peer: NodeId) {
        self.suspects.insert(peer);
    }

    /// Returns the probes to send, as peer and nonce. Call it once or twice a second. `is_direct`
    /// says whether a peer is alive and not on a detour; `next_peer` returns the first such peer
    /// after the given one.
    pub(super) fn tick(
        &mut self,
        now: Duration,
        is_direct: impl Fn(NodeId) -> bool,
        next_peer: impl FnOnce(Option<NodeId>) -> Option<NodeId>,
        rng: &mut dyn Rng,
    ) -> Vec<(NodeId, u64)> {
        let mut probes = Vec::new();
        if now >= self.next_sample {
            self.suspects.extend(self.sample.map(|(peer, _)| peer));
            self.last_sampled = next_peer(self.last_sampled);
            self.sample = self.last_sampled.map(|peer| (peer, rng.next_u64()));
            // Ticks are not exact. Without the margin, one that is slightly early would be skipped.
            self.next_sample = now + SAMPLE_INTERVAL * 7 / 8;
            probes.extend(self.sample);
        }
        self.suspects.retain(|peer| is_direct(*peer));
        self.backoffs.retain(|peer, _| is_direct(*peer));
        self.dead_ports.retain(|peer, _| is_direct(*peer));
        self.sweep.take_if(|sweep| !is_direct(sweep.peer));
        self.finish_sweep(now);
        if self.sweep.is_none() && now >= self.next_sweep {
            self.sweep = self.pick_peer(now).map(|peer| Sweep {
                peer,
                id: rng.next_u64() & !INDEX_MASK,
                passes_sent: 0,
                answers: [0; SOURCE_PORTS],
            });
        }
        if let Some(sweep) = &mut self.sweep {
            let peer = sweep.peer;
            probes.extend(sweep.next_pass().map(|nonce| (peer, nonce)));
        }
        probes
    }

    /// Picks the peer whose source ports are swept next: the one that has waited longest among
    /// those that lost a probe or have dead ports to confirm.
    fn pick_peer(&self, now: Duration) -> Option<NodeId> {
        let due_at = |peer: &NodeId| self.backoffs.get(peer).map_or(Duration::ZERO, |it| it.until);
        let suspects = self.suspects.iter().filter(|_| self.dead_ports.len() < MAX_REPORTED_PEERS);
        let candidates = self.dead_ports.keys().chain(suspects).copied();
        candidates.filter(|peer| now >= due_at(peer)).min_by_key(due_at)
    }

    fn finish_sweep(&mut self, now: Duration) {
        let Some(sweep) = &self.sweep else { return };
        let (peer, Some(result)) = (sweep.peer, sweep.result()) else { return };
        (self.sweep, self.next_sweep) = (None, now + SWEEP_COOLDOWN);
        self.suspects.remove(&peer);
        let backoff = self.backoffs.entry(peer).or_default();
        if result == SweepResult::Inconclusive {
            backoff.until =
                now + MAX_SWEEP_BACKOFF.min(MIN_SWEEP_BACKOFF * (1 << backoff.inconclusive.min(8)));
            backoff.inconclusive = backoff.inconclusive.saturating_add(1);
        } else {
            *backoff = Backoff { until: now + MIN_SWEEP_BACKOFF, inconclusive: 0 };
        }
        match result {
            SweepResult::DeadPorts(count) => self.dead_ports.insert(peer, count),
            SweepResult::AllPortsWork | SweepResult::Inconclusive => self.dead_ports.remove(&peer),
        };
    }

    /// Records the answer to a probe that tests one UDP source port. Returns false if the nonce
    /// belongs neither to the pending spot check nor to the running sweep over all ports.
    pub(super) fn record_answer(&mut self, nonce: u64) -> bool {
        if self.sample.take_if(|(_, expected)| *expected == nonce).is_some() {
            return true;
        }
        let Some(sweep) = self.sweep.as_mut().filter(|it| it.id == nonce & !INDEX_MASK) else {
            return false;
        };
        let index = (nonce & INDEX_MASK) as usize;
        sweep.answers[index % SOURCE_PORTS] |= 1 << (index / SOURCE_PORTS);
        true
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::probe::port_index;

    const PEER: NodeId = NodeId([1; 16]);

    struct Network {
        sweeps: PortSweeps,
        now: Duration,
        rng: StdRng,
    }

    impl Network {
        fn new(seed: u64) -> Self {
            let rng = StdRng::seed_from_u64(seed);
            Self { sweeps: PortSweeps::default(), now: Duration::ZERO, rng }
        }

        /// Runs with `loss` as the loss probability of each port. Returns the number of probes
        /// sent, and the number of seconds with a finding.
        fn run(&mut self, seconds: u64, loss: impl Fn(usize) -> f64) -> (usize, usize) {
            let (mut sent, mut reported) = (0, 0);
            for _ in 0..seconds {
                self.now += Duration::from_secs(1);
                let probes = self.sweeps.tick(self.now, |_| true, |_| Some(PEER), &mut self.rng);
                sent += probes.len();
                for (_, nonce) in probes {
                    if !self.rng.random_bool(loss(port_index(nonce))) {
                        assert!(self.sweeps.record_answer(nonce));
                    }
                }
                reported += self.sweeps.dead_ports().len();
            }
            (sent, reported)
        }
    }

    #[test]
    fn a_healthy_tunnel_gets_one_probe_every_two_seconds() {
        assert_eq!(Network::new(1).run(100, |_| 0.0), (50, 0));
    }

    #[test]
    fn a_dead_link_is_found_while_idle_and_cleared_after_the_repair() {
        for (seed, links) in [2, 4, 8, 16].into_iter().enumerate() {
            let mut network = Network::new(seed as u64);
            let loss = |port: usize| if port % links == 1 { 1.0 } else { 0.01 };
            network.run(300, loss);
            assert_eq!(network.sweeps.dead_ports()[&PEER], SOURCE_PORTS / links);
            assert_eq!(network.run(100, loss).1, 100, "the finding must not flap");
            network.run(20, |_| 0.0);
            assert!(network.sweeps.dead_ports().is_empty());
        }
    }

    #[test]
    fn random_or_total_loss_is_not_a_dead_link_and_costs_few_probes() {
        for loss in [0.02, 0.2, 0.5, 0.9, 1.0] {
            let (sent, reported) = Network::new(7).run(3600, |_| loss);
            assert_eq!(reported, 0, "loss {loss}");
            assert!(sent < 3600 * 10, "{sent} probes in an hour at loss {loss}");
        }
    }

    #[test]
    fn a_finding_ends_when_the_peer_dies_or_takes_a_detour() {
        let mut network = Network::new(1);
        network.sweeps.suspect(PEER);
        network.run(8, |port| f64::from(u8::from(port == 5)));
        assert_eq!(network.sweeps.dead_ports()[&PEER], 1);
        let probes = network.sweeps.tick(network.now, |_| false, |_| None, &mut network.rng);
        assert!(probes.is_empty() && network.sweeps.dead_ports().is_empty());
    }
}
