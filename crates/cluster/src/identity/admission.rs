//! What a node may do before, and after, others have said what they think of it. Pure.

use std::time::Duration;

use weft_ipam::ledger::Ledger;

/// After a start, a node with peers waits to hear from one of them before it gives out addresses,
/// and from all voters before it votes. But not for longer than this: perhaps nobody is there.
const ASK: Duration = Duration::from_secs(3);
/// The same before it gives out addresses that others may have by now: a switch port or a VPN may
/// come up later than this node.
pub(super) const ASK_LONGER: Duration = Duration::from_secs(60);
/// How long a node that was let in may take to learn from the others' ledger what it still owns.
const CATCH_UP: Duration = Duration::from_secs(10);
/// Between two looks whether somebody was heard.
const LOOK: Duration = Duration::from_millis(10);
/// The same once nobody waits for it any more.
const LOOK_ALONE: Duration = Duration::from_secs(1);

/// How long to wait for a word of others before addresses are given out. `was_off`: see
/// [`Guard`](super::duplicate::Guard). Else the machine's network is up, and who can be heard is heard soon.
pub(super) fn patience(was_off: bool, ledger: &Ledger, now_ms: u64) -> Duration {
    // If it was removed after the last entry that it has, its blocks still rest. A clock that is
    // far behind proves nothing. (Who is the majority alone soon has a new entry.)
    let still_rest = ledger.clock_ms().abs_diff(now_ms) <= ledger.quarantine_ms();
    if was_off && !still_rest { ASK_LONGER } else { ASK }
}

/// What is known at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    /// The time since the start.
    pub(super) age: Duration,
    /// See [`patience`].
    pub(super) patience: Duration,
    /// Another machine runs as this node, and this one has to give way.
    pub(super) duplicate: bool,
    /// Some peer has let this node in for sure.
    pub(super) let_in: bool,
    /// Every other voter has said what it thinks of this node.
    pub(super) voters_heard: bool,
    /// Somebody has said how far the ledger is, and this node's is there.
    pub(super) caught_up: bool,
}

/// Whether addresses may be given out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// Not yet: nobody has said anything of this node since its start.
    Asking,
    /// Not yet: nobody answers, and what it owns may be others' by now.
    Waiting,
    /// Not yet: another node has let it in, and it learns from the others' ledger what it still
    /// owns.
    Learning,
    /// They may.
    Open,
    /// They may not: another machine runs as this node.
    KeptOut,
}

/// What became of this node so far.
#[derive(Debug, Clone, Copy)]
pub(super) struct AdmissionState {
    pub(super) stage: Stage,
    /// There are others, and none has let it in yet.
    alone: bool,
    /// There are others, and some voter has not said yet what it thinks of this node.
    unheard: bool,
    /// Since when somebody can say how far the ledger is, as time after the start.
    met: Duration,
}

impl AdmissionState {
    /// At the start. `asks`: there are others to ask.
    pub(super) fn new(asks: bool) -> Self {
        let stage = if asks { Stage::Asking } else { Stage::Open };
        Self { stage, alone: asks, unheard: asks, met: Duration::ZERO }
    }

    /// How it goes on.
    pub(super) fn after(self, facts: &Facts) -> Self {
        let is_back = self.stage == Stage::KeptOut && !facts.duplicate;
        // Meanwhile its blocks may have been taken from it.
        let doubts = is_back || (self.alone && facts.let_in);
        let met = if doubts { facts.age } else { self.met };
        // What was said before it was kept out is old.
        let knows = facts.caught_up && !is_back;
        let learns = !knows && facts.age.saturating_sub(met) < CATCH_UP;
        let stage = match self.stage {
            _ if facts.duplicate => Stage::KeptOut,
            Stage::Open if !doubts => Stage::Open,
            _ if facts.let_in && learns => Stage::Learning,
            _ if facts.let_in => Stage::Open,
            Stage::Asking if facts.age < ASK => Stage::Asking,
            _ if facts.age < facts.patience => Stage::Waiting,
            _ => Stage::Open,
        };
        Self {
            stage,
            alone: self.alone && !facts.let_in,
            unheard: self.unheard && !facts.voters_heard && facts.age < ASK,
            met,
        }
    }

    /// It must take no part in decisions.
    pub(super) fn is_silent(&self) -> bool {
        self.unheard || matches!(self.stage, Stage::Asking | Stage::KeptOut)
    }

    /// When to look again, although nothing tells of news.
    pub(super) fn pause(&self) -> Option<Duration> {
        let waits = matches!(self.stage, Stage::Asking | Stage::Waiting | Stage::Learning);
        if waits || self.unheard { Some(LOOK) } else { self.alone.then_some(LOOK_ALONE) }
    }
}

#[cfg(test)]
mod tests {
    use super::Stage::{Asking, KeptOut, Learning, Open, Waiting};
    use super::*;

    /// Seconds after the start, what holds then, and what follows: the stage, and whether the node
    /// keeps out of decisions.
    type Look = (u64, &'static str, Stage, bool);

    /// Takes these looks one after the other.
    fn check(what: &str, asks: bool, patience: Duration, looks: &[Look]) -> AdmissionState {
        let mut course = AdmissionState::new(asks);
        for (seconds, facts, stage, silent) in looks {
            course = course.after(&Facts {
                age: Duration::from_secs(*seconds),
                patience,
                duplicate: facts.contains("copied"),
                let_in: facts.contains("let in"),
                voters_heard: facts.contains("voters"),
                caught_up: facts.contains("ledger"),
            });
            let found = (course.stage, course.is_silent());
            assert_eq!(found, (*stage, *silent), "{what}, after {seconds} s");
        }
        course
    }

    #[test]
    fn others_are_asked_first_but_not_for_ever() {
        let nobody = [(0, "", Asking, true), (2, "", Asking, true), (3, "", Open, false)];
        let course = check("nobody is there", true, ASK, &nobody);
        assert_eq!(course.pause(), Some(LOOK_ALONE));
        let late = [
            (2, "", Asking, true),
            (3, "", Waiting, false),
            (59, "", Waiting, false),
            (60, "", Open, false),
            (100, "let in", Learning, false),
            (101, "let in, ledger", Open, false),
            (102, "", Open, false),
        ];
        let course = check("its blocks may be others'", true, ASK_LONGER, &late);
        assert_eq!(course.pause(), None);
        let heard = [
            (0, "", Asking, true),
            (1, "let in", Learning, true),
            (2, "let in, voters", Learning, false),
            (4, "let in, voters, ledger", Open, false),
        ];
        check("others answer", true, ASK, &heard);
        let untold = [
            (1, "let in, voters", Learning, false),
            (10, "let in", Learning, false),
            (11, "let in", Open, false),
        ];
        check("nobody tells how far the ledger is", true, ASK, &untold);
        let cut_off = [
            (1, "let in, voters", Learning, false),
            (2, "", Waiting, false),
            (5, "let in", Learning, false),
            (6, "let in, ledger", Open, false),
        ];
        check("it is cut off while it learns", true, ASK, &cut_off);
        check("it is the only node", false, ASK, &[(0, "", Open, false), (1, "", Open, false)]);
    }

    #[test]
    fn who_was_kept_out_learns_first_whatever_it_has_heard() {
        let looks = [
            (0, "copied, voters, ledger", KeptOut, true),
            (700, "copied", KeptOut, true),
            (701, "let in, ledger", Learning, false),
            (702, "let in, ledger", Open, false),
            (800, "copied, let in", KeptOut, true),
            (801, "", Open, false),
        ];
        for asks in [true, false] {
            check("another machine runs as this node", asks, ASK, &looks);
        }
    }
}
