//! Since when each condition holds: pure.
//!
//! Whoever finds a condition says only that it holds now. Its beginning is kept here, by reason and
//! by what the condition is about, and outlives a restart of the agent.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_proto::api::{Condition, Reason};

use weft_host::rate_limit::alike;
use weft_host::text::stamp;

/// What comes back sooner was not over: links flap, and some conditions are looked for anew.
const PAUSE: Duration = Duration::from_secs(15);
/// After so long without an agent, nobody knows whether a condition has held all the time.
const AWAY: Duration = Duration::from_secs(300);
/// An agent that has just started finds again what was there within this time.
const SETTLE: Duration = Duration::from_secs(120);

/// One matter: a reason, with one of the things that it is about.
#[derive(Debug, Clone, PartialEq)]
struct Matter {
    reason: Reason,
    /// One of [`Condition::about`], or the whole message where there is none.
    subject: String,
    since: Instant,
    /// It holds no longer, and is forgotten at this time unless it holds again.
    over_at: Option<Instant>,
}

/// A condition that only becomes another one as it lasts is the same matter.
fn name(reason: &Reason) -> &Reason {
    if *reason == Reason::PeerSilent { &Reason::PeerDead } else { reason }
}

/// All matters that hold, or did a moment ago.
#[derive(Debug, Default)]
pub(crate) struct History(Vec<Matter>);

/// How [`History`] is kept on disk. Times are seconds since the machine was booted: the wall clock
/// may be set in between.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Kept {
    /// Id of that boot.
    boot: String,
    at_s: u64,
    matters: Vec<KeptMatter>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct KeptMatter {
    reason: Reason,
    subject: String,
    since_s: u64,
}

impl Kept {
    /// True if there is nothing to keep.
    pub(crate) fn is_empty(&self) -> bool {
        self.matters.is_empty()
    }
}

impl History {
    /// Writes into each condition when it began. `clock` is the time of day in milliseconds.
    pub(crate) fn date(&mut self, found: &mut [Condition], now: Instant, clock: u64) {
        self.0.retain(|matter| matter.over_at.is_none_or(|at| at > now));
        let mut held = BTreeSet::new();
        for at in 0..found.len() {
            let condition = &found[at];
            let alone = found.iter().filter(|other| other.reason == condition.reason).count() == 1;
            let since = if condition.about.is_empty() {
                let at = self.find(condition, alone, &held);
                self.hold(at, &condition.reason, &condition.message, now, &mut held)
            } else {
                let each = condition.about.iter().map(|subject| {
                    let matter = name(&condition.reason);
                    let same =
                        |known: &Matter| (&known.reason, &known.subject) == (matter, subject);
                    let at = self.0.iter().position(same);
                    self.hold(at, matter, subject, now, &mut held)
                });
                each.min().unwrap_or(now)
            };
            let age = now.saturating_duration_since(since).as_secs();
            found[at].since = Some(stamp(clock.saturating_sub(age.saturating_mul(1000))));
            found[at].since_s = Some(age);
        }
        for (at, matter) in self.0.iter_mut().enumerate() {
            if !held.contains(&at) {
                matter.over_at.get_or_insert(now + PAUSE);
            }
        }
    }

    /// The matter of a condition that does not say what it is about: the one with the same text, but
    /// for numbers. If it is `alone` with its reason, and was before, its text may have changed.
    fn find(&self, condition: &Condition, alone: bool, held: &BTreeSet<usize>) -> Option<usize> {
        let known = self.0.iter().enumerate();
        let free =
            known.filter(|(at, known)| known.reason == condition.reason && !held.contains(at));
        let free: Vec<_> = free.collect();
        let same = free.iter().find(|(_, known)| alike(&known.subject, &condition.message));
        let only = free.first().filter(|_| alone && free.len() == 1);
        same.or(only).map(|(at, _)| *at)
    }

    /// It holds now. Since when?
    fn hold(
        &mut self,
        known: Option<usize>,
        reason: &Reason,
        subject: &str,
        now: Instant,
        held: &mut BTreeSet<usize>,
    ) -> Instant {
        let at = known.unwrap_or_else(|| {
            self.0.push(Matter {
                reason: reason.clone(),
                subject: String::new(),
                since: now,
                over_at: None,
            });
            self.0.len() - 1
        });
        held.insert(at);
        let matter = &mut self.0[at];
        matter.over_at = None;
        if matter.subject != subject {
            subject.clone_into(&mut matter.subject);
        }
        matter.since
    }

    /// For the next life of the agent. `up`: how long this `boot` of the machine has lasted.
    pub(crate) fn keep(&self, now: Instant, boot: &str, up: Duration) -> Kept {
        let age = |matter: &Matter| now.saturating_duration_since(matter.since);
        let holds = self.0.iter().filter(|matter| matter.over_at.is_none());
        Kept {
            boot: boot.to_owned(),
            at_s: up.as_secs(),
            matters: holds
                .map(|matter| KeptMatter {
                    reason: matter.reason.clone(),
                    subject: matter.subject.clone(),
                    since_s: up.saturating_sub(age(matter)).as_secs(),
                })
                .collect(),
        }
    }

    /// What an earlier life has kept, if it ended not long ago. Each matter counts if it is found to
    /// hold again soon.
    pub(crate) fn recall(kept: Kept, now: Instant, boot: &str, up: Duration) -> Self {
        let gone = up.as_secs().checked_sub(kept.at_s).map(Duration::from_secs);
        if kept.boot != boot || gone.is_none_or(|gone| gone > AWAY) {
            return Self::default();
        }
        let matter = |kept: KeptMatter| {
            let age = up.saturating_sub(Duration::from_secs(kept.since_s));
            Some(Matter {
                reason: kept.reason,
                subject: kept.subject,
                since: now.checked_sub(age)?,
                over_at: Some(now + SETTLE),
            })
        };
        Self(kept.matters.into_iter().filter_map(matter).collect())
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::api::Health;

    use super::*;

    /// 2026-02-24 11:55:03 UTC.
    const CLOCK: u64 = 1_771_934_103_000;

    fn found(reason: Reason, message: &str) -> Condition {
        Condition::new(Health::Degraded, reason, message, "")
    }

    fn about(names: &[&str]) -> Condition {
        let message = format!("no answer from {}", names.join(", "));
        found(Reason::PeerDead, &message).about(names.iter().copied())
    }

    struct Watch {
        history: History,
        start: Instant,
    }

    impl Watch {
        fn new() -> Self {
            // Far enough from the boot of this machine for what an earlier life has kept.
            Self { history: History::default(), start: Instant::now() }
        }

        fn at(&self, seconds: u64) -> Instant {
            self.start + Duration::from_secs(seconds)
        }

        fn ages(&mut self, seconds: u64, found: &[Condition]) -> Vec<u64> {
            let mut found = found.to_vec();
            let now = self.at(seconds);
            self.history.date(&mut found, now, CLOCK + seconds * 1000);
            found.iter().map(|condition| condition.since_s.unwrap()).collect()
        }
    }

    #[test]
    fn a_condition_says_when_it_began() {
        let mut watch = Watch::new();
        let mut all = [found(Reason::NoQuorum, "no voter answers")];
        let (begin, later) = (watch.at(0), watch.at(720));
        watch.history.date(&mut all, begin, CLOCK);
        assert_eq!(all[0].since.as_deref(), Some("2026-02-24T11:55:03Z"));
        // Looked at seldom, as in a large cluster.
        watch.history.date(&mut all, later, CLOCK + 720_000);
        assert_eq!(all[0].since.as_deref(), Some("2026-02-24T11:55:03Z"));
        assert_eq!(all[0].since_s, Some(720));
    }

    #[test]
    fn what_is_over_begins_anew_but_not_what_flaps() {
        let mut watch = Watch::new();
        let dead = [about(&["n3"])];
        assert_eq!(watch.ages(0, &dead), [0]);
        assert_eq!(watch.ages(100, &[]), [0; 0]);
        assert_eq!(watch.ages(110, &dead), [110], "it was only lost from sight");
        watch.ages(200, &[]);
        watch.ages(216, &[]);
        assert_eq!(watch.ages(217, &dead), [0]);
    }

    #[test]
    fn each_node_has_its_own_time() {
        let mut watch = Watch::new();
        watch.ages(0, &[about(&["n3"])]);
        assert_eq!(watch.ages(60, &[about(&["n3", "n4"])]), [60], "since the first of them");
        // The first is back: what is left began later.
        assert_eq!(watch.ages(90, &[about(&["n4"])]), [30]);
        assert_eq!(watch.ages(100, &[about(&["n5"])]), [0]);
        // A node is noted first, and missed later.
        let noted = Condition { reason: Reason::PeerSilent, ..about(&["n6"]) };
        watch.ages(200, &[noted]);
        assert_eq!(watch.ages(215, &[about(&["n6"])]), [15]);
    }

    #[test]
    fn a_text_may_change() {
        let mut watch = Watch::new();
        watch.ages(0, &[found(Reason::KubernetesAway, "connection refused")]);
        assert_eq!(watch.ages(30, &[found(Reason::KubernetesAway, "timed out")]), [30]);
        // Several with one reason are told apart by their text.
        let route =
            |net: &str| found(Reason::RouteOverlap, &format!("route {net} is in the way, 3 times"));
        let (first, second) = (route("10.32.0.0/26"), route("10.32.9.0/26"));
        watch.ages(40, std::slice::from_ref(&first));
        assert_eq!(watch.ages(50, &[second.clone(), first]), [0, 10]);
        assert_eq!(watch.ages(60, &[second]), [10]);
    }

    #[test]
    fn it_outlives_a_restart_of_the_agent_but_not_a_long_one() {
        let boot = |seconds| Duration::from_secs(5000 + seconds);
        let mut watch = Watch::new();
        let dead = [about(&["n3"])];
        watch.ages(0, &dead);
        watch.ages(3, &[]);
        let gone = watch.history.keep(watch.at(3), "a", boot(3));
        assert!(gone.is_empty(), "it did not hold at the end");
        watch.ages(4, &dead);
        let kept = || {
            let kept = watch.history.keep(watch.at(4), "a", boot(4));
            serde_json::from_slice::<Kept>(&serde_json::to_vec(&kept).unwrap()).unwrap()
        };
        let next = |id: &str, up: u64, after: u64| {
            let history = History::recall(kept(), watch.at(up), id, boot(up));
            Watch { history, start: watch.start }.ages(up + after, &dead)
        };
        assert_eq!(next("a", 34, 35), [69], "the mesh takes its time to miss a node");
        assert_eq!(next("a", 34, 121), [0], "it was well meanwhile");
        assert_eq!(next("a", 4 + 301, 1), [0], "who knows what was in between?");
        assert_eq!(next("b", 34, 1), [0], "the machine has started anew");
        let clock_of_another = History::recall(kept(), watch.at(0), "a", Duration::ZERO);
        assert!(clock_of_another.0.is_empty());
    }
}
