//! From conditions to Events: pure. A condition that holds for a while is told, and told again
//! when it is over; a changed text at most every [`REPEAT`], the same one every [`AGAIN`], or sooner
//! where Events vanish sooner.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, Health};

use weft_host::rate_limit::alike;

/// What passes sooner is not told: a start goes through some.
pub const HOLD: Duration = Duration::from_secs(5);
/// Between two tellings of one reason whose text changes.
const REPEAT: Duration = Duration::from_secs(600);
/// Between two tellings of what does not change: most API servers keep Events for an hour.
pub const AGAIN: Duration = Duration::from_secs(3000);
/// Between the first two. It shows whether the Event of before is still there.
const CHECK: Duration = Duration::from_secs(300);

/// Something to tell.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueuedEvent {
    /// The condition's reason, or one that only the Node has.
    pub reason: String,
    /// A warning, or that it is over.
    pub warning: bool,
    /// Message and hint.
    pub note: String,
}

#[derive(Debug, Clone)]
struct Seen {
    since: Instant,
    last: Instant,
    note: String,
    /// What was told, and when.
    told: Option<(Instant, String)>,
    /// How often.
    times: u32,
}

/// What was told so far.
#[derive(Debug)]
pub struct EventQueue {
    seen: BTreeMap<String, Seen>,
    again: Duration,
}

impl Default for EventQueue {
    fn default() -> Self {
        Self { seen: BTreeMap::new(), again: AGAIN }
    }
}

impl EventQueue {
    /// From now on, what does not change is told every `again`.
    pub fn repeat(&mut self, again: Duration) {
        self.again = again;
    }

    /// What is to be told now: what has held, or been over, for `hold`. It is
    /// asked for again until [`Self::delivered`].
    pub fn due(
        &mut self,
        conditions: &[Condition],
        hold: Duration,
        now: Instant,
    ) -> Vec<QueuedEvent> {
        let mut notes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for condition in conditions.iter().filter(|c| c.health != Health::Ok) {
            let mut note = condition.message.clone();
            if !condition.hint.is_empty() {
                note = format!("{note}. Do: {}", condition.hint);
            }
            notes.entry(condition.reason.as_str()).or_default().push(note);
        }
        for (reason, notes) in &notes {
            let note = notes.join("\n");
            let seen = self.seen.entry((*reason).to_owned()).or_insert_with(|| Seen {
                since: now,
                last: now,
                note: note.clone(),
                told: None,
                times: 0,
            });
            seen.last = now;
            seen.note = note;
        }
        // What has become a note is told no more, but it is not over either.
        for condition in conditions.iter().filter(|c| c.health == Health::Ok) {
            if let Some(seen) =
                self.seen.get_mut(condition.reason.as_str()).filter(|s| s.told.is_some())
            {
                seen.last = now;
            }
        }
        let over = |seen: &Seen| now.saturating_duration_since(seen.last) >= hold;
        // What came and went untold is forgotten.
        self.seen.retain(|reason, seen| {
            notes.contains_key(reason.as_str()) || seen.told.is_some() || !over(seen)
        });
        let mut due = Vec::new();
        for (reason, seen) in &self.seen {
            let holds = notes.contains_key(reason.as_str());
            let warning = match &seen.told {
                None => holds && now.saturating_duration_since(seen.since) >= hold,
                Some((at, note)) => {
                    let pause = match (alike(note, &seen.note), seen.times) {
                        (false, _) => REPEAT,
                        (true, 1) => self.again.min(CHECK),
                        (true, _) => self.again,
                    };
                    holds && now.saturating_duration_since(*at) >= pause
                }
            };
            if warning {
                due.push(QueuedEvent {
                    reason: reason.clone(),
                    warning: true,
                    note: seen.note.clone(),
                });
            } else if !holds && seen.told.is_some() && over(seen) {
                let note = format!("resolved: {}", seen.note);
                due.push(QueuedEvent { reason: reason.clone(), warning: false, note });
            }
        }
        due
    }

    /// This one was delivered.
    pub fn delivered(&mut self, event: &QueuedEvent, now: Instant) {
        if !event.warning {
            self.seen.remove(&event.reason);
        } else if let Some(seen) = self.seen.get_mut(&event.reason) {
            seen.told = Some((now, event.note.clone()));
            seen.times = seen.times.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::api::Reason;

    use super::*;

    fn condition(reason: Reason, message: &str) -> Condition {
        Condition::new(Health::Degraded, reason, message, "do x")
    }

    #[test]
    fn told_once_and_once_more_at_the_end() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let mut queue = EventQueue::default();
        let lasting = [condition(Reason::NoQuorum, "m")];
        assert_eq!(queue.due(&lasting, HOLD, at(0)), []);
        let due = queue.due(&lasting, HOLD, at(5));
        assert_eq!(due[0].note, "m. Do: do x");
        // Not delivered: due again.
        assert_eq!(queue.due(&lasting, HOLD, at(6)), due);
        queue.delivered(&due[0], at(6));
        assert_eq!(queue.due(&lasting, HOLD, at(7)), []);
        assert_eq!(queue.due(&[], HOLD, at(8)), []);
        let due = queue.due(&[], HOLD, at(12));
        assert!(!due[0].warning && due[0].note.starts_with("resolved: m"));
        queue.delivered(&due[0], at(12));
        assert_eq!(queue.due(&[], HOLD, at(60)), []);
    }

    #[test]
    fn what_passes_is_not_told_and_flapping_is_one_tale() {
        let start = Instant::now();
        let mut queue = EventQueue::default();
        for s in 0..4 {
            queue.due(&[condition(Reason::NotJoined, "m")], HOLD, start + Duration::from_secs(s));
        }
        for s in 4..20 {
            assert_eq!(queue.due(&[], HOLD, start + Duration::from_secs(s)), []);
        }
        let flapping = [condition(Reason::PeerDead, "m")];
        let mut told = 0;
        for s in 20..600 {
            let now = start + Duration::from_secs(s);
            let conditions: &[Condition] = if s % 3 == 0 { &[] } else { &flapping };
            for event in queue.due(conditions, HOLD, now) {
                queue.delivered(&event, now);
                told += 1;
            }
        }
        assert_eq!(told, 2, "once more, to see whether it is kept");
    }

    #[test]
    fn what_has_become_a_note_is_not_over() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let mut queue = EventQueue::default();
        let lasting = [condition(Reason::PeerDead, "m")];
        queue.due(&lasting, HOLD, at(0));
        let due = queue.due(&lasting, HOLD, at(5));
        queue.delivered(&due[0], at(5));
        let note = [Condition { health: Health::Ok, ..condition(Reason::PeerDead, "m") }];
        for s in 6..60 {
            assert_eq!(queue.due(&note, HOLD, at(s)), []);
        }
        assert_eq!(queue.due(&[], HOLD, at(60)), []);
        assert!(!queue.due(&[], HOLD, at(64))[0].warning);
    }

    #[test]
    fn what_lasts_is_told_before_its_event_vanishes() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let texts: [fn(u64) -> String; 2] = [|_| "m".into(), |s| format!("silent for {s}s")];
        for text in texts {
            let mut queue = EventQueue::default();
            let mut told = vec![0];
            for s in (0..86_400).step_by(2) {
                for event in queue.due(&[condition(Reason::PeerDead, &text(s))], HOLD, at(s)) {
                    queue.delivered(&event, at(s));
                    told.push(s);
                }
            }
            assert_eq!(told.len() - 1, 30);
            assert!(told.windows(2).all(|pair| pair[1] - pair[0] < 3600), "{told:?}");
        }
    }

    /// As on MicroK8s, whose API server keeps Events for five minutes.
    #[test]
    fn what_vanishes_soon_is_told_sooner() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let mut queue = EventQueue::default();
        let mut told = Vec::new();
        for s in 0..3600 {
            for event in queue.due(&[condition(Reason::PeerDead, "m")], HOLD, at(s)) {
                queue.delivered(&event, at(s));
                told.push(s);
                if told.len() == 2 {
                    queue.repeat(Duration::from_secs(270));
                }
            }
        }
        assert_eq!(told[..4], [5, 305, 575, 845]);
    }
}
