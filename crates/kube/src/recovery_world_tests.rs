//! Survivors race to recover: machines die, are cut off, come back; Nodes go late, or of machines
//! that live; the API server is slow, loses answers, or is away.
//!
//! Whatever happens, no two histories are decided at the same time; and once nothing happens any
//! more, the cluster decides again, if every machine that is silent has no Node.

use proptest::prelude::*;

use super::*;

const MACHINES: usize = 7;
const JUMP: u64 = 1 << 20;
/// How long a mesh takes to notice that somebody is silent.
const NOTICED: u64 = 13;
/// Between two looks of a node, as in the agent's `kubernetes::recovery`.
const LOOK: u64 = 5;

/// A history of the ledger: who may decide in it.
#[derive(Debug, Clone)]
struct History {
    voters: BTreeSet<usize>,
}

#[derive(Debug)]
struct Machine {
    runs: bool,
    has_node: bool,
    /// It reaches the API server.
    api: bool,
    /// It reaches those of the same number.
    side: u8,
    /// Its ledger: the history, and the position.
    ledger: (usize, u64),
    /// Who votes, as far as its ledger says.
    voters: BTreeSet<usize>,
    /// When it last heard of each.
    heard: [u64; MACHINES],
    survivor: Survivor,
}

#[derive(Debug, Clone)]
enum Event {
    /// The machine is gone for good.
    Remove(usize),
    /// Its Node is deleted. A machine that lives has it deleted only while it can learn so.
    Delete(usize),
    /// The agent is killed, and starts again.
    Restart(usize),
    Side(usize, u8),
    Api(usize, bool),
    /// Writes take so long from now on.
    Slow(u64),
    Wait(u64),
}

fn event() -> impl Strategy<Value = Event> {
    let one = 0..MACHINES;
    prop_oneof![
        3 => one.clone().prop_map(Event::Remove),
        4 => one.clone().prop_map(Event::Delete),
        1 => one.clone().prop_map(Event::Restart),
        2 => (one.clone(), 0..2u8).prop_map(|(n, side)| Event::Side(n, side)),
        1 => (one, any::<bool>()).prop_map(|(n, api)| Event::Api(n, api)),
        1 => (0..40u64).prop_map(Event::Slow),
        4 => (1..60u64).prop_map(Event::Wait),
    ]
}

struct World {
    now: u64,
    start: Instant,
    machines: Vec<Machine>,
    histories: Vec<History>,
    record: (Votes, u64),
    slow: u64,
    /// Writes on their way: when they arrive, and what they are based on.
    writes: Vec<(u64, u64, Votes)>,
}

fn id(n: usize) -> NodeId {
    NodeId([u8::try_from(n).unwrap(); 16])
}

impl World {
    fn new() -> Self {
        let machine = |_| Machine {
            runs: true,
            has_node: true,
            api: true,
            side: 0,
            ledger: (0, 10),
            voters: (0..5).collect(),
            heard: [100; MACHINES],
            survivor: Survivor::default(),
        };
        let voters: BTreeSet<usize> = (0..5).collect();
        let record = Votes { voters: voters.iter().copied().map(id).collect(), ..Votes::default() };
        Self {
            now: 100,
            start: Instant::now(),
            machines: (0..MACHINES).map(machine).collect(),
            histories: vec![History { voters }],
            record: (record, 0),
            slow: 0,
            writes: Vec::new(),
        }
    }

    fn reach(&self, a: usize, b: usize) -> bool {
        let (a, b) = (&self.machines[a], &self.machines[b]);
        a.runs && b.runs && a.side == b.side
    }

    /// The voters with whom this one decides, if they do.
    fn quorum(&self, n: usize) -> Option<Vec<usize>> {
        let history = self.machines[n].ledger.0;
        let voters = &self.histories[history].voters;
        let with = |v: &usize| self.reach(n, *v) && self.machines[*v].ledger.0 == history;
        let there: Vec<usize> = voters.iter().copied().filter(with).collect();
        (voters.contains(&n) && there.len() * 2 > voters.len()).then_some(there)
    }

    /// A server that is slow is so for everybody: no write overtakes another.
    fn write(&mut self, based_on: u64, votes: Votes) {
        let before = self.writes.last().map_or(0, |(at, ..)| *at);
        self.writes.push((before.max(self.now + self.slow), based_on, votes));
    }

    /// One second passes.
    fn tick(&mut self) {
        self.now += 1;
        let due: Vec<_> = {
            let now = self.now;
            self.writes.extract_if(.., |(at, ..)| *at <= now).collect()
        };
        for (_, based_on, votes) in due {
            if based_on == self.record.1 {
                self.record = (votes, self.record.1 + 1);
            }
        }
        // Everybody follows the longest ledger that is told.
        for n in 0..MACHINES {
            for other in (0..MACHINES).filter(|other| self.reach(n, *other)).collect::<Vec<_>>() {
                self.machines[n].heard[other] = self.now;
                let theirs = self.machines[other].ledger;
                if theirs.1 > self.machines[n].ledger.1 {
                    self.machines[n].ledger = theirs;
                    self.machines[n].voters = self.machines[other].voters.clone();
                }
            }
        }
        for n in 0..MACHINES {
            if (self.now + n as u64).is_multiple_of(LOOK) {
                self.look(n);
            }
        }
        self.check();
    }

    fn look(&mut self, n: usize) {
        if !self.machines[n].runs {
            return;
        }
        if let Some(there) = self.quorum(n) {
            self.machines[n].survivor = Survivor::default();
            if there.first() != Some(&n) {
                return;
            }
            // The leader. Votes go to those who answer and have a Node, if there are some.
            let stay: BTreeSet<usize> = {
                let stays = |m: &usize| self.reach(n, *m) && self.machines[*m].has_node;
                (0..MACHINES).filter(stays).take(5).collect()
            };
            let (history, position) = self.machines[n].ledger;
            if stay.len() % 2 == 1 && stay != self.histories[history].voters {
                // Both majorities have it before it counts.
                for voter in there.iter().chain(&stay) {
                    self.machines[*voter].ledger = (history, position + 1);
                    self.machines[*voter].voters = stay.clone();
                }
                self.histories[history].voters = stay;
            }
            let voters = self.histories[history].voters.iter().copied().map(id).collect();
            let (seen, version) = self.record.clone();
            if let Some(right) = object(&seen, &voters).filter(|_| self.machines[n].api) {
                self.write(version, right);
            }
            return;
        }
        let machine = &self.machines[n];
        if !machine.api {
            return;
        }
        let lives = |other: usize| other == n || self.now - machine.heard[other] < NOTICED;
        let name = |other: usize| format!("n{other}");
        let members = (0..MACHINES).map(|m| (id(m), Member { name: name(m), alive: lives(m) }));
        let members: BTreeMap<_, _> = members.collect();
        let names: Vec<String> = (0..MACHINES).filter(|m| lives(*m)).map(name).collect();
        let nodes = (0..MACHINES).filter(|m| self.machines[*m].has_node).map(|m| (name(m), true));
        let (seen, version) = self.record.clone();
        let found = Seen {
            own: &name(n),
            enough: machine.voters.iter().filter(|v| lives(**v)).count() * 2 > machine.voters.len(),
            members: &members,
            living: &names.iter().map(String::as_str).collect(),
            nodes: &nodes.collect(),
        };
        if assess(&seen, found) != Outlook::Lost {
            self.machines[n].survivor = Survivor::default();
            return;
        }
        let me = Me { id: id(n), head: machine.ledger.1, jump: JUMP };
        let now = self.start + Duration::from_secs(self.now);
        let lives = |node: NodeId| members.get(&node).is_some_and(|member| member.alive);
        match self.machines[n].survivor.next(&seen, me, lives, now) {
            Step::Wait => {}
            Step::Write(votes) => self.write(version, votes),
            Step::Recover(at) => {
                let used = self.machines.iter().map(|m| m.ledger.1).max().unwrap();
                assert!(
                    at > used + JUMP / 2,
                    "at {at}, which somebody may take for a continuation"
                );
                self.histories.push(History { voters: BTreeSet::from([n]) });
                self.machines[n].ledger = (self.histories.len() - 1, at);
                self.machines[n].voters = BTreeSet::from([n]);
            }
        }
    }

    /// Who decides, decides in one history.
    fn check(&self) {
        let deciding = (0..MACHINES).filter(|n| self.quorum(*n).is_some());
        let histories: BTreeSet<usize> = deciding.map(|n| self.machines[n].ledger.0).collect();
        assert!(histories.len() <= 1, "at {}: {:?} of {:?}", self.now, histories, self.machines);
    }

    fn play(&mut self, event: &Event) {
        match *event {
            Event::Remove(n) => self.machines[n].runs = false,
            Event::Delete(n) => {
                let machine = &mut self.machines[n];
                machine.has_node &= machine.runs && !machine.api;
            }
            Event::Restart(n) => self.machines[n].survivor = Survivor::default(),
            Event::Side(n, side) => self.machines[n].side = side,
            // Whose Node is gone while it lives must be able to say so.
            Event::Api(n, api) => self.machines[n].api = api || !self.machines[n].has_node,
            Event::Slow(seconds) => self.slow = seconds,
            Event::Wait(seconds) => (0..seconds).for_each(|_| self.tick()),
        }
    }
}

/// As an autoscaler does it: three of five voters' machines at once, their Nodes a while later.
#[test]
fn a_scale_down_takes_most_voters_and_the_rest_goes_on() {
    for silent in [0, 300] {
        let mut world = World::new();
        world.play(&Event::Wait(10));
        for n in [0, 2, 4] {
            world.play(&Event::Remove(n));
        }
        world.play(&Event::Wait(silent));
        assert!(silent == 0 || !(0..MACHINES).any(|n| world.quorum(n).is_some()));
        for n in [0, 2, 4] {
            world.play(&Event::Delete(n));
        }
        world.play(&Event::Wait(45));
        assert!((0..MACHINES).any(|n| world.quorum(n).is_some()), "{:?}", world.record);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]

    #[test]
    fn there_is_one_history(events in prop::collection::vec(event(), 0..40)) {
        let mut world = World::new();
        events.iter().for_each(|event| world.play(event));
        // All that can be mended is, and the Nodes of all that cannot be are deleted.
        world.slow = 0;
        for n in 0..MACHINES {
            let machine = &mut world.machines[n];
            (machine.side, machine.api) = (0, true);
            machine.has_node = machine.runs;
        }
        world.play(&Event::Wait(300));
        let decides = (0..MACHINES).any(|n| world.quorum(n).is_some());
        prop_assert!(decides || !world.machines.iter().any(|m| m.runs), "{:?}", world.record);
    }
}
