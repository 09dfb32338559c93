//! Counts the first attempts of a check, and recognizes lasting partial loss. Performs no I/O.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use weft_proto::api::canary::Attempts;

use crate::dns_message::ResponseCode;

/// Number of recent rounds whose flows are counted.
const WINDOW_ROUNDS: usize = 12;
/// Number of rounds without loss after which a check is no longer suspect or lossy.
const MIN_CLEAN_ROUNDS: usize = 5;
/// How long losses must keep occurring. Kubernetes removes a dead endpoint within this time.
const MIN_LOSS_DURATION: Duration = Duration::from_secs(30);
/// The counts are forgotten after this time without any answer.
const MAX_WINDOW_AGE: Duration = Duration::from_secs(60);
/// A lost flow adds this to a check's score, and an answered one subtracts 1. So the score grows only while more
/// than 10% are lost (a CUSUM test).
const LOSS_SCORE: usize = 9;
/// The score at which a check is lossy. A loss of a third reaches it after about 65 flows, and a loss of 6%
/// less than once in 100 million flows.
const LOSSY_SCORE: usize = 150;
/// Number of flows from which a single round judges a loss rate.
pub(super) const RATED_FLOWS: usize = 24;
/// How many of them must be lost. With a loss of 6%, that happens in one round of 400.
pub(super) const MIN_RATED_LOSSES: usize = 6;
/// The fewest lost flows, and the fewest answered ones, from which a pattern is concluded.
const MIN_PATTERN_FLOWS: usize = 2;
/// The same for source ports, which chance would separate more often.
const MIN_PORT_PATTERN_FLOWS: usize = 4;

/// What has come back for one flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Response {
    /// Holds the RTT.
    Answered(Duration),
    /// Nothing, or a rejection.
    Missing,
    /// A DNS response without the expected address.
    Unresolved(ResponseCode),
    /// The flow could not be opened, for a reason that does not affect pods.
    Untestable,
}

impl Response {
    pub(super) fn rtt(self) -> Option<Duration> {
        if let Self::Answered(rtt) = self { Some(rtt) } else { None }
    }
}

/// The NAT that the host has applied to a flow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Translation {
    /// The destination after DNAT.
    pub endpoint: Option<SocketAddr>,
    /// The source port after SNAT.
    pub snat_port: Option<u16>,
}

/// One first attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Flow {
    pub response: Response,
    /// Empty unless a flow was lost recently, because reading it takes time.
    pub translation: Translation,
}

impl Flow {
    pub(super) fn is_lost(&self) -> bool {
        self.response.rtt().is_none()
    }
}

/// What the lost flows have in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Pattern {
    /// These endpoints have answered no flow, and the others have lost none.
    Endpoints(BTreeSet<SocketAddr>),
    /// After SNAT, the source ports of all lost flows are in this range, and those of all others are not.
    SourcePorts(u16, u16),
    Unknown,
}

/// The first attempts of the recent rounds in which a check got any answer. A total outage is not in it, so
/// that its end does not look like partial loss.
#[derive(Debug, Clone, Default)]
pub(super) struct LossWindow {
    rounds: VecDeque<Vec<Flow>>,
    updated_at: Option<Instant>,
    /// When the first flow was lost after a clean period.
    suspect_since: Option<Instant>,
    /// The evidence since then that more than 10% are lost.
    score: usize,
    is_lossy: bool,
}

impl LossWindow {
    /// Records the only round of `agent test`. The check is lossy if at least `min_losses` flows are lost.
    pub(super) fn record_single_round(
        &mut self,
        flows: Vec<Flow>,
        min_losses: usize,
        now: Instant,
    ) {
        self.record(flows, now);
        self.is_lossy = self.flows().filter(|flow| flow.is_lost()).count() >= min_losses;
    }

    /// Records a round. `flows` is empty if it has none that count.
    pub(super) fn record(&mut self, flows: Vec<Flow>, now: Instant) {
        if flows.is_empty() {
            if self.updated_at.is_some_and(|at| now >= at + MAX_WINDOW_AGE) {
                *self = Self::default();
            }
            return;
        }
        self.updated_at = Some(now);
        let lost = flows.iter().filter(|flow| flow.is_lost()).count();
        self.score =
            (self.score + lost * LOSS_SCORE).saturating_sub(flows.len() - lost).min(LOSSY_SCORE);
        self.rounds.push_front(flows);
        self.rounds.truncate(WINDOW_ROUNDS);
        if !self.rounds.iter().take(MIN_CLEAN_ROUNDS).flatten().any(Flow::is_lost) {
            (self.suspect_since, self.score, self.is_lossy) = (None, 0, false);
            return;
        }
        let is_lasting = now >= *self.suspect_since.get_or_insert(now) + MIN_LOSS_DURATION;
        self.is_lossy = match self.score {
            0 => false,
            LOSSY_SCORE if is_lasting => true,
            _ => self.is_lossy,
        };
    }

    fn flows(&self) -> impl Iterator<Item = &Flow> {
        self.rounds.iter().flatten()
    }

    /// Returns true if a flow was lost recently.
    pub(super) fn is_suspect(&self) -> bool {
        self.suspect_since.is_some()
    }

    pub(super) fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    pub(super) fn attempts(&self) -> Option<Attempts> {
        let mut rtts = Vec::from_iter(self.flows().filter_map(|flow| flow.response.rtt()));
        rtts.sort_unstable();
        let rtt_us = rtts.get(rtts.len() / 2).and_then(|rtt| rtt.as_micros().try_into().ok());
        let sent = self.flows().count() as u32;
        (sent > 0).then_some(Attempts { sent, lost: sent - rtts.len() as u32, rtt_us })
    }

    /// Compares the lost flows with the answered ones, since the losses began.
    pub(super) fn find_pattern(&self) -> Pattern {
        let oldest = self.rounds.iter().rposition(|round| round.iter().any(Flow::is_lost));
        let flows = self.rounds.iter().take(oldest.map_or(0, |index| index + 1)).flatten();
        let (lost, answered): (Vec<&Flow>, Vec<&Flow>) = flows.partition(|flow| flow.is_lost());
        let [dead, live] = [&lost, &answered]
            .map(|flows| Vec::from_iter(flows.iter().filter_map(|it| it.translation.endpoint)));
        if dead.len().min(live.len()) >= MIN_PATTERN_FLOWS
            && !dead.iter().any(|it| live.contains(it))
        {
            return Pattern::Endpoints(dead.into_iter().collect());
        }
        let [closed, open] = [&lost, &answered].map(|flows| {
            BTreeSet::from_iter(flows.iter().filter_map(|it| it.translation.snat_port))
        });
        let has_enough = closed.len().min(open.len()) >= MIN_PORT_PATTERN_FLOWS;
        match closed.first().zip(closed.last()) {
            Some((&first, &last)) if has_enough && open.range(first..=last).next().is_none() => {
                Pattern::SourcePorts(first, last)
            }
            _ => Pattern::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn flow(is_lost: bool, endpoint: u8, snat_port: u16) -> Flow {
        let response = if is_lost { Response::Missing } else { Response::Answered(Duration::ZERO) };
        let endpoint = Some(SocketAddr::from(([10, 32, 0, endpoint], 53)));
        Flow { response, translation: Translation { endpoint, snat_port: Some(snat_port) } }
    }

    /// Runs rounds at the canary's pace for this many seconds. Returns when the check first became lossy.
    fn run(
        window: &mut LossWindow,
        seconds: u64,
        mut next: impl FnMut(u64) -> Flow,
    ) -> Option<u64> {
        let (start, mut second, mut lossy_at) = (Instant::now(), 0, None);
        while second < seconds {
            let count = if window.is_suspect() { 6 } else { 2 };
            let flows = Vec::from_iter((0..count).map(|_| next(second)));
            window.record(flows, start + Duration::from_secs(second));
            lossy_at = lossy_at.or(window.is_lossy().then_some(second));
            second += if window.is_suspect() { 3 } else { 30 };
        }
        lossy_at
    }

    #[test]
    fn a_loss_of_a_third_is_found_within_five_minutes() {
        let is_found = |seed: &u64| {
            let mut rng = StdRng::seed_from_u64(*seed);
            run(&mut LossWindow::default(), 300, |_| flow(rng.random_ratio(1, 3), 1, 1)).is_some()
        };
        assert!((0..1000).filter(is_found).count() >= 995);
    }

    #[test]
    fn rare_and_brief_losses_are_no_verdict() {
        let mut rng = StdRng::seed_from_u64(1);
        let rare = |_| flow(rng.random_ratio(1, 100), 1, 1);
        assert_eq!(run(&mut LossWindow::default(), 86_400, rare), None);
        let brief = |second| flow(second < 28 && rng.random(), 1, 1);
        assert_eq!(run(&mut LossWindow::default(), 600, brief), None);
    }

    #[test]
    fn a_loss_of_6_percent_is_no_verdict_for_a_month_and_one_of_15_percent_is() {
        let mut rng = StdRng::seed_from_u64(1);
        let mut lossy_at = |percent, seconds| {
            run(&mut LossWindow::default(), seconds, |_| flow(rng.random_ratio(percent, 100), 1, 1))
        };
        assert_eq!(lossy_at(6, 30 * 86_400), None);
        assert!((0..100).all(|_| lossy_at(15, 1800).is_some()));
    }

    #[test]
    fn the_verdict_ends_with_the_losses() {
        let (window, mut rng) = (&mut LossWindow::default(), StdRng::seed_from_u64(1));
        assert!(run(window, 320, |second| flow(second < 300 && rng.random(), 1, 1)).is_some());
        assert!(!window.is_lossy() && !window.is_suspect());
    }

    #[test]
    fn a_dead_endpoint_and_closed_source_ports_are_told_from_random_loss() {
        let find = |is_lost: fn(u8, u16, bool) -> bool| {
            let (window, mut rng) = (&mut LossWindow::default(), StdRng::seed_from_u64(1));
            run(window, 300, |_| {
                let (endpoint, port) = (rng.random_range(1..4), rng.random_range(1024..=u16::MAX));
                flow(is_lost(endpoint, port, rng.random()), endpoint, port)
            });
            window.find_pattern()
        };
        let dead = Pattern::Endpoints(["10.32.0.2:53".parse().unwrap()].into());
        assert_eq!(find(|endpoint, _, _| endpoint == 2), dead);
        assert!(matches!(find(|_, port, _| port < 32_768), Pattern::SourcePorts(_, ..32_768)));
        assert_eq!(find(|_, _, chance| chance), Pattern::Unknown);
    }
}
