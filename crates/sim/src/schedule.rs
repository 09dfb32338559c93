//! A schedule: a cluster and what befalls it, as a list of moments and actions.
//! Generated from a seed, printed and read as one line, shrunk by leaving out.

use std::fmt;
use std::str::FromStr;

use super::action::{Action, WORDS};
use super::host::mix;

/// See the module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Schedule {
    /// Chance of everything that is not written here.
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    /// The founders are a list; else the first machine founds alone.
    pub(crate) listed: bool,
    /// Length of the range's prefix.
    pub(crate) prefix: u8,
    pub(crate) quarantine_ms: u64,
    pub(crate) cooldown_ms: u64,
    /// Milliseconds since the start.
    pub(crate) actions: Vec<(u64, Action)>,
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { seed, nodes, listed, prefix, quarantine_ms, cooldown_ms, actions } = self;
        write!(
            f,
            "seed={seed} nodes={nodes} listed={listed} prefix={prefix} \
             quarantine={quarantine_ms} cooldown={cooldown_ms}"
        )?;
        actions.iter().try_for_each(|(at, action)| write!(f, "; {at} {action}"))
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(';').map(str::trim).filter(|part| !part.is_empty());
        let mut out = Self {
            seed: 0,
            nodes: 5,
            listed: true,
            prefix: 24,
            quarantine_ms: 20_000,
            cooldown_ms: 5_000,
            actions: Vec::new(),
        };
        for word in parts.next().unwrap_or_default().split_whitespace() {
            let bad = || format!("`{word}` is not NAME=NUMBER of a schedule");
            let (name, value) = word.split_once('=').ok_or_else(bad)?;
            match name {
                "seed" => out.seed = value.parse().map_err(|_| bad())?,
                "nodes" => out.nodes = value.parse().map_err(|_| bad())?,
                "listed" => out.listed = value.parse().map_err(|_| bad())?,
                "prefix" => out.prefix = value.parse().map_err(|_| bad())?,
                "quarantine" => out.quarantine_ms = value.parse().map_err(|_| bad())?,
                "cooldown" => out.cooldown_ms = value.parse().map_err(|_| bad())?,
                _ => return Err(bad()),
            }
        }
        for part in parts {
            let bad = || format!("`{part}` is not MILLISECONDS ACTION NUMBERS");
            let mut words = part.split_whitespace();
            let at = words.next().and_then(|w| w.parse().ok()).ok_or_else(bad)?;
            let word = words.next().ok_or_else(bad)?;
            let numbers: Vec<i64> =
                words.map(str::parse).collect::<Result<_, _>>().map_err(|_| bad())?;
            let known = WORDS.iter().any(|(w, count)| *w == word && *count == numbers.len());
            let action = Action::of(word, &numbers).filter(|_| known).ok_or_else(bad)?;
            out.actions.push((at, action));
        }
        Ok(out)
    }
}

/// The bit of a machine in the mask of a `split`. The last one would be a sign in the text.
pub(crate) fn side_of(number: usize) -> u64 {
    1 << ((number - 1) % 63)
}

/// Numbers from a seed, apart from those of the run.
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, limit: u64) -> u64 {
        mix(&mut self.0) % limit.max(1)
    }

    fn range(&mut self, from: u64, to: u64) -> u64 {
        from + self.below(to - from + 1)
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }

    fn of<T: Copy>(&mut self, list: &[T]) -> T {
        list[self.below(list.len() as u64) as usize]
    }
}

/// Time the founding is left alone, mostly.
const QUIET: u64 = 8_000;
/// Up to so many machines are replaced one by one.
const SMALL: usize = 20;
/// More of them in so many turns.
const TURNS: usize = 10;

impl Schedule {
    /// What a seed stands for.
    pub(crate) fn generate(seed: u64, nodes: usize) -> Self {
        let mut rng = SeededRng(seed ^ 0x7765_6674_2073_696d);
        // In a large cluster a block for each of them, and some more.
        let prefix = match nodes {
            0..=20 => rng.of(&[28, 26, 24, 24, 22]),
            21..=500 => 16,
            _ => 12,
        };
        let mut out = Self {
            seed,
            nodes,
            listed: rng.chance(60),
            prefix,
            quarantine_ms: rng.of(&[5_000, 15_000, 60_000]),
            cooldown_ms: rng.of(&[0, 3_000, 30_000]),
            actions: Vec::new(),
        };
        // Each seed has its own few kinds of faults: all at once hide each other.
        let share = rng.of(&[15, 30, 60]);
        let kinds: Vec<u64> = (0..KINDS).filter(|_| rng.chance(share)).collect();
        let calm = rng.chance(5);
        let start = if rng.chance(20) { 0 } else { QUIET };
        let pace = rng.of(&[300, 1_000, 3_000, 10_000]);
        let mut at = start;
        for _ in 0..rng.of(&[3, 6, 10, 20]) {
            at += rng.range(1, pace);
            if !kinds.is_empty() && !calm {
                let kind = rng.of(&kinds);
                out.fault(kind, at, &mut rng);
            }
            out.pods(at, &mut rng);
            let soon = at + rng.of(&[0, 50, 400, 2_000]);
            out.actions.push((soon, Action::Chance(rng.below(1 << 32))));
        }
        out.actions.sort_by_key(|(at, _)| *at);
        out
    }

    /// A schedule that is this one until its action `place`, a `chance`. Then it has that
    /// number, and a few faults of its own within seconds.
    pub(crate) fn branch(&self, place: usize, number: u64) -> Self {
        let mut rng = SeededRng(number);
        let mut out = self.clone();
        let now = out.actions[place].0;
        out.actions.truncate(place);
        out.actions.push((now, Action::Chance(number)));
        let length = rng.of(&[300, 1_500, 4_000, 10_000]);
        let kinds = [rng.below(KINDS), rng.below(KINDS)];
        let mut at = now;
        for _ in 0..rng.below(4) {
            let kind = rng.of(&kinds);
            out.fault(kind, at, &mut rng);
            out.pods(at, &mut rng);
            at += rng.range(1, length / 2);
        }
        let own = &mut out.actions[place + 1..];
        own.iter_mut().for_each(|(at, _)| *at = (*at).max(now));
        own.sort_by_key(|(at, _)| *at);
        out.actions.retain(|(at, _)| *at <= now + length);
        out
    }

    /// Pods mostly come and go meanwhile.
    fn pods(&mut self, at: u64, rng: &mut SeededRng) {
        if rng.chance(70) {
            let (node, count) = (self.some(rng), rng.range(1, 4));
            let action = if rng.chance(60) { Action::Add } else { Action::Del };
            self.actions.push((at, action(node, count)));
        }
    }

    fn some(&self, rng: &mut SeededRng) -> usize {
        rng.range(1, self.nodes as u64) as usize
    }

    fn fault(&mut self, kind: u64, at: u64, rng: &mut SeededRng) {
        let node = self.some(rng);
        let other = self.some(rng);
        let soon = at + rng.of(&[100, 1_000, 4_000, 12_000, 25_000]);
        let mut push = |at: u64, action: Action| self.actions.push((at, action));
        match kind {
            0 => {
                push(at, if rng.chance(80) { Action::Crash(node) } else { Action::Stop(node) });
                push(soon, Action::Start(node));
            }
            1 => {
                push(at, Action::Power(node));
                push(soon, Action::Start(node));
            }
            2 => {
                push(at, Action::Fuse(node, rng.range(1, 40)));
                push(soon + 3_000, Action::Start(node));
            }
            3 => {
                push(at, Action::Pause(node));
                push(rng.of(&[soon, at + 60_000]), Action::Resume(node));
            }
            4 if node != other => {
                push(at, Action::Cut(node, other));
                push(soon, Action::Mend(node, other));
            }
            5 => {
                push(at, Action::Split(rng.range(1, (1 << self.nodes.min(40)) - 1)));
                push(soon, Action::Heal);
            }
            6 => {
                push(at, Action::Loss(rng.of(&[10, 100, 300])));
                push(at, Action::Twice(rng.of(&[0, 100, 500])));
                push(at, Action::Lag(rng.of(&[5, 50, 400, 2_000])));
                push(soon, Action::Heal);
            }
            7 => {
                let by = rng.of(&[-3_600_000, -30_000, -1_000, 1_000, 30_000, 3_600_000]);
                push(at, Action::Jump(node, by));
            }
            8 => {
                push(at, Action::Slow(node, rng.of(&[5, 50, 500])));
                push(soon, Action::Slow(node, 0));
            }
            9 => {
                push(at, Action::Full(node));
                push(soon, Action::Room(node));
            }
            10 => {
                push(at, Action::Wipe(node));
                push(soon, Action::Start(node));
            }
            11 if node != other => {
                if rng.chance(50) {
                    push(at, Action::Crash(other));
                    push(at + 8_000, Action::Evict(node, other));
                    push(soon + 9_000, Action::Start(other));
                } else {
                    push(at, Action::Force(node, other));
                }
            }
            // By the time, not by the dice: all that is drawn after it stays what it was.
            12 if at.is_multiple_of(3) => push(at, Action::Nat(node)),
            12 => push(at, Action::Move(node)),
            13 => push(at, Action::Grow(node)),
            14 => push(at, Action::Forget(node)),
            // By the time, as above.
            15 if !self.listed && at.is_multiple_of(2) => {
                push(at, Action::Scale(node, at % 30_000));
            }
            15 => push(at, Action::Recover(node)),
            // Voters that are about to vote: some other machine falls silent.
            16 if node != other => {
                push(at, Action::Ballot(node));
                push(at, Action::Pause(other));
                push(at + 4_000, Action::Resume(other));
                push(at + rng.of(&[3_000, 3_500, 5_000]), Action::Start(node));
            }
            17 => {
                push(at, Action::Mute(rng.of(&[10, 100, 400])));
                push(soon, Action::Heal);
            }
            // A donor dies with its promise, and comes back where it hears nothing of it.
            18 => {
                // Nobody gives anything while there are free blocks.
                if self.nodes <= 8 && self.actions.is_empty() {
                    self.prefix = self.prefix.max(rng.of(&[26, 28, 28]));
                }
                let mut push = |at: u64, action: Action| self.actions.push((at, action));
                push(at, Action::Donor(node));
                let others = (1..=self.nodes.min(8)).filter(|n| *n != node);
                others.for_each(|n| push(at + n as u64, Action::Add(n, rng.range(3, 8))));
                let back = at + rng.of(&[1_500, 3_000, 6_000]);
                push(back - 100, Action::Split(side_of(node)));
                push(back, Action::Start(node));
                (1..6).for_each(|n| push(back + n * 200, Action::Add(node, 3)));
                push(back + 5_000, Action::Heal);
            }
            // Pods start all the time while their node learns that it was removed.
            19 if node != other => {
                push(at, Action::Force(node, other));
                (1..12).for_each(|_| push(at + rng.range(0, 60), Action::Add(other, 1)));
            }
            20 if node != other => {
                push(at, Action::Copy(node, other));
                let later = |rng: &mut SeededRng| at + rng.range(0, 20_000);
                (1..6).for_each(|_| push(later(rng), Action::Add(other, 2)));
                (1..4).for_each(|_| push(later(rng), Action::Add(node, 2)));
            }
            21 => {
                push(at, Action::Range(node));
                push(soon, Action::Start(node));
            }
            // A machine is taken out of the cluster, alive or dead, and comes back.
            22 => {
                if rng.chance(70) {
                    push(at, Action::Crash(node));
                }
                push(at, Action::Delete(node));
                push(at + 40_000, Action::Create(node));
                push(at + 40_000, Action::Start(node));
            }
            23 => {
                push(at, Action::Api(0));
                push(at + rng.of(&[1_000, 25_000, 60_000]), Action::Api(1));
            }
            // One after another is replaced, as by an upgrade. In a large cluster it is several at a
            // time, but not of the first ones, who mostly are voters.
            24 => {
                let turns = if self.nodes > SMALL { TURNS } else { self.nodes };
                for (place, n) in (1..=self.nodes).enumerate() {
                    let turn = at + (place % turns) as u64 * rng.of(&[300, 2_000, 5_000]);
                    push(turn, Action::Stop(n));
                    push(turn + 200, Action::Start(n));
                }
            }
            _ => {}
        }
    }
}

/// Kinds of faults that are drawn from.
const KINDS: u64 = 25;

#[cfg(test)]
mod tests {
    use super::*;

    /// When each machine is replaced, in milliseconds after the first turn.
    fn replaced(nodes: usize) -> Vec<u64> {
        let mut schedule = Schedule { nodes, ..Schedule::from_str("seed=1").unwrap() };
        schedule.fault(24, 1, &mut SeededRng(1));
        let stops = schedule.actions.iter().filter(|(_, action)| action.word() == "stop");
        stops.map(|(at, _)| at - 1).collect()
    }

    #[test]
    fn a_large_cluster_is_replaced_as_fast_as_a_small_one() {
        let (ten, small, large) = (replaced(10), replaced(20), replaced(200));
        assert_eq!((small.len(), large.len()), (20, 200));
        // By the same dice. The first of all has its turn at once, whatever they say.
        assert_eq!((&small[..10], &large[..10]), (&ten[..], &ten[..]));
        let together = |all: &[u64]| all.iter().filter(|at| **at == 0).count();
        assert_eq!((together(&small), together(&large)), (1, 20));
        assert!(large.iter().all(|at| *at <= 9 * 5_000));
    }

    #[test]
    fn a_schedule_is_its_text() {
        for (seed, nodes) in (0..200).flat_map(|seed| [(seed, 5), (seed, 200)]) {
            let schedule = Schedule::generate(seed, nodes);
            assert_eq!(schedule.to_string().parse(), Ok(schedule));
        }
        for bad in ["seed", "seed=1; x", "seed=1; 5 crash", "seed=1; 5 fly 1", "foo=1"] {
            assert!(bad.parse::<Schedule>().is_err(), "{bad}");
        }
    }
}
