//! The connections that were refused lately, for whoever asks. Pure.

use std::time::{Duration, Instant};

use weft_proto::api::flows::{End, Flow, Refusal};

use crate::nflog::{Cause, Drop, protocol_name};
use crate::state::Direction;

const MOST: usize = 256;
/// A pod that scans must not push out what is refused to others.
const MOST_OF_ONE_SOURCE: usize = 32;
const KEPT: Duration = Duration::from_secs(600);
/// A packet after so long may have been refused by another rule.
const RULE_KEPT: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct Entry {
    /// Without its source port.
    drop: Drop,
    direction: Direction,
    packets: u64,
    last: Instant,
    /// Looked up only when somebody asks: that takes a walk through the policies.
    rule: Option<(Instant, String)>,
}

/// The oldest first.
#[derive(Debug, Default)]
pub(super) struct RecentRefusals(Vec<Entry>);

impl RecentRefusals {
    pub(super) fn add(&mut self, mut drop: Drop, now: Instant) {
        let Cause::Policy(direction) = drop.cause else { return };
        drop.ports = drop.ports.map(|(_, to)| (0, to));
        let mut entry = match self.0.iter().position(|entry| entry.drop == drop) {
            Some(at) => self.0.remove(at),
            None => Entry { drop, direction, packets: 0, last: now, rule: None },
        };
        (entry.packets, entry.last) = (entry.packets + 1, now);
        entry.rule.take_if(|(at, _)| now.duration_since(*at) >= RULE_KEPT);
        let same_source = |entry: &Entry| entry.drop.from == drop.from;
        if self.0.iter().filter(|entry| same_source(entry)).count() >= MOST_OF_ONE_SOURCE {
            self.0.remove(self.0.iter().position(same_source).unwrap_or_default());
        } else if self.0.len() >= MOST {
            self.0.remove(0);
        }
        self.0.push(entry);
    }

    /// The latest first, without names.
    pub(super) fn list(
        &mut self,
        now: Instant,
        rule_for: impl Fn(&Drop, Direction) -> String,
    ) -> Vec<Flow> {
        self.0.retain(|entry| now.duration_since(entry.last) < KEPT);
        let flow = |entry: &mut Entry| {
            let Entry { drop, direction, packets, last, .. } = *entry;
            let (_, rule) = entry.rule.get_or_insert_with(|| (now, rule_for(&drop, direction)));
            let direction = if direction == Direction::Ingress { "ingress" } else { "egress" };
            let port = drop.ports.map(|(_, to)| to);
            Flow {
                from: End { address: Some(drop.from), ..End::default() },
                to: End { address: Some(drop.to), port, name: None },
                protocol: protocol_name(drop.protocol),
                refused: Some(Refusal {
                    direction: direction.to_owned(),
                    rule: rule.clone(),
                    packets,
                    ago_s: now.duration_since(last).as_secs(),
                }),
                ..Flow::default()
            }
        };
        self.0.iter_mut().rev().map(flow).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(from: u8, ports: (u16, u16)) -> Drop {
        let (from, to) = ([10, 32, 0, from].into(), [10, 32, 1, 1].into());
        Drop { cause: Cause::Policy(Direction::Ingress), from, to, protocol: 6, ports: Some(ports) }
    }

    #[test]
    fn attempts_are_counted_together_and_forgotten() {
        let (mut recent, start) = (RecentRefusals::default(), Instant::now());
        recent.add(refused(1, (40_000, 80)), start);
        recent.add(refused(1, (40_001, 80)), start);
        recent.add(Drop { cause: Cause::Stray, ..refused(2, (1, 2)) }, start);
        let mut list = |after, rule: &str, again: bool| {
            let now = start + Duration::from_secs(after);
            if again {
                recent.add(refused(1, (40_002, 80)), now);
            }
            let flows = recent.list(now, |_, _| rule.to_owned()).into_iter();
            flows
                .filter_map(|f| f.refused)
                .map(|r| (r.rule, r.packets, r.ago_s))
                .collect::<Vec<_>>()
        };
        assert_eq!(list(1, "old", false), [("old".to_owned(), 2, 1)]);
        assert_eq!(list(60, "new", false), [("old".to_owned(), 2, 60)]);
        assert_eq!(list(61, "new", true), [("new".to_owned(), 3, 0)]);
        assert_eq!(list(661, "new", false), []);
    }

    #[test]
    fn a_scan_hides_nobody_else_and_the_list_is_bounded() {
        let (mut recent, now) = (RecentRefusals::default(), Instant::now());
        recent.add(refused(1, (0, 80)), now);
        (1..1000).for_each(|port| recent.add(refused(2, (0, port)), now));
        let flows = recent.list(now, |_, _| String::new());
        assert_eq!(flows.len(), MOST_OF_ONE_SOURCE + 1);
        assert_eq!((flows[0].to.port, flows[MOST_OF_ONE_SOURCE].to.port), (Some(999), Some(80)));
        (0..=255).for_each(|from| recent.add(refused(from, (0, 1)), now));
        assert_eq!(recent.0.len(), MOST);
    }
}
