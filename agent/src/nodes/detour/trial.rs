//! A comparison of the paths to one peer: the same probes at the same time on each.
//!
//! Whatever is wrong with the peer, its agent or this node's own link strikes all paths alike, and
//! changes nothing.

use std::time::Duration;

use weft_proto::id::NodeId;

/// A path to a peer: through this node, or direct.
pub type Via = Option<NodeId>;

/// Between two rounds of probes.
const PACE: Duration = Duration::from_millis(15);
/// Rounds after which a path that is dead, or dead for large packets, is left.
const SHORT: u32 = 14;
/// Rounds to judge a path that loses some packets, or to return to the direct one.
const LONG: u32 = 50;
/// Losses in a long trial for which a path is left. One that loses three in ten has them 99 times in
/// 100. Where all paths are equally bad, one of 500 trials at most ends with a change.
const LOSSY: u32 = 8;
/// The least that is waited for the last answers where round trips are known.
const GRACE: Duration = Duration::from_millis(60);
/// No answer is waited for longer than this.
pub(super) const PATIENCE: Duration = Duration::from_millis(1500);

/// What came back on one path.
#[derive(Debug, Clone, Copy, Default)]
struct Tally {
    via: Via,
    answers: u32,
    large_answers: u32,
    /// Sum of their round trips.
    time: Duration,
}

impl Tally {
    fn rtt(&self) -> Option<Duration> {
        self.time.checked_div(self.answers)
    }
}

/// How a trial has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// No path is known to be better.
    Stay,
    /// Packets are to take this one.
    Take(Via),
}

/// See the module.
#[derive(Debug)]
pub(super) struct Trial {
    /// The path in use comes first; in a trial of return there is only the direct one.
    paths: Vec<Tally>,
    returning: bool,
    sent: u32,
    last_sent: Duration,
    rounds: u32,
    /// When the next round is sent, or the answers are counted.
    pub(super) due: Duration,
    /// The least that is waited for the last answers where round trips are unknown.
    patience: Duration,
}

impl Trial {
    /// Is one of `others` better than the path in use, which has lost a probe?
    pub(super) fn of_others(now: Duration, used: Via, others: &[Via], patience: Duration) -> Self {
        let tally = |via: &Via| Tally { via: *via, ..Tally::default() };
        let paths = [used].iter().chain(others).map(tally).collect();
        Self { paths, returning: false, sent: 0, last_sent: now, rounds: SHORT, due: now, patience }
    }

    /// Is the direct path well again?
    pub(super) fn of_return(now: Duration, patience: Duration) -> Self {
        Self { returning: true, ..Self::of_others(now, None, &[], patience) }
    }

    /// It is [`Self::of_return`].
    pub(super) fn is_returning(&self) -> bool {
        self.returning
    }

    /// The direct path is in use, and has lost probes of this trial as well.
    pub(super) fn doubts_direct(&self) -> bool {
        !self.returning && self.rounds == LONG && self.paths[0].via.is_none()
    }

    /// Some round is still to be sent.
    pub(super) fn is_sending(&self) -> bool {
        self.sent < self.rounds
    }

    /// The paths of the next round, and whether its probes are large.
    pub(super) fn round(&mut self, now: Duration) -> (Vec<Via>, bool) {
        (self.sent, self.last_sent) = (self.sent + 1, now);
        let slowest = self.paths.iter().filter_map(Tally::rtt).max().unwrap_or_default();
        let has_answered = |paths: &[Tally]| paths.iter().any(|path| path.large_answers > 0);
        let (used, others) = self.paths.split_at(1);
        let least = if has_answered(used) && has_answered(others) { GRACE } else { self.patience };
        let last = least.max(2 * slowest).min(PATIENCE);
        self.due = now + if self.is_sending() { PACE } else { last };
        (self.paths.iter().map(|path| path.via).collect(), self.sent % 2 == 1)
    }

    pub(super) fn answer(&mut self, via: Via, large: bool, rtt: Duration) {
        if let Some(path) = self.paths.iter_mut().find(|path| path.via == via) {
            path.answers += 1;
            path.large_answers += u32::from(large);
            path.time += rtt;
        }
        if !self.is_sending() {
            // On a long path even the first answer comes after the last probe.
            self.due = self.due.max(self.last_sent + PATIENCE.min(2 * rtt));
        }
    }

    /// The mean round trip on a path.
    pub(super) fn rtt(&self, via: Via) -> Option<Duration> {
        self.paths.iter().find(|path| path.via == via)?.rtt()
    }

    /// Counts the answers; `None` if it takes more rounds to tell. `load` is how many detours of this
    /// node go through a relay already.
    pub(super) fn judge(&mut self, load: impl Fn(NodeId) -> u32) -> Option<Outcome> {
        let lost = |path: &Tally| self.sent.saturating_sub(path.answers);
        let Some((used, others)) = self.paths.split_first() else { return Some(Outcome::Stay) };
        // A relay that is busy answers later. And each detour through it weighs as a quarter of the
        // round trip, of a millisecond at least, so that equal relays share the work.
        let cost = |path: &&Tally| {
            let rtt = path.rtt().unwrap_or_default().max(Duration::from_millis(1));
            path.via.map(|relay| rtt * (4 + load(relay)))
        };
        let best = others.iter().filter(|path| lost(path) == 0).min_by_key(cost);
        let better = match best {
            _ if self.returning => (lost(used) == 0).then_some(None),
            Some(best) if used.large_answers == 0 => return Some(Outcome::Take(best.via)),
            Some(best) => {
                let enough = if self.rounds == SHORT { 1 } else { LOSSY };
                (lost(used) >= enough).then_some(best.via)
            }
            // A direct path that loses some packets is better than a detour that loses all.
            None => {
                let direct = others.iter().any(|path| path.via.is_none() && path.answers > 0);
                return Some(if direct && used.answers == 0 {
                    Outcome::Take(None)
                } else {
                    Outcome::Stay
                });
            }
        };
        match better {
            None => Some(Outcome::Stay),
            Some(via) if self.rounds == LONG => Some(Outcome::Take(via)),
            Some(via) => {
                let used = used.via;
                self.paths.retain(|path| [used, via].contains(&path.via));
                self.rounds = LONG;
                None
            }
        }
    }
}
