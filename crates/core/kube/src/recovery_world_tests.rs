//! Simulates survivors that race to recover. Machines die, are partitioned and come back. Nodes are
//! deleted late, or while their machines are alive. The API server is slow, loses responses, or is
//! down.
//!
//! Two ledger histories must never have a quorum at the same time. Once the faults stop, the
//! cluster must regain a quorum, provided that the Node of every unresponsive machine has been
//! deleted.

use proptest::prelude::*;

use super::*;

const MACHINES: usize = 7;
const POSITION_GAP: u64 = 1 << 20;
/// Seconds that the mesh takes to detect an unresponsive node.
const DETECTION_DELAY_S: u64 = 13;
/// Seconds between a node's polls, as in the agent's `kubernetes::recovery`.
const POLL_INTERVAL_S: u64 = 5;

/// One branch of the simulated Raft log, with its voters.
#[derive(Debug, Clone)]
struct History {
    voters: BTreeSet<usize>,
}

#[derive(Debug)]
struct Machine {
    running: bool,
    has_node: bool,
    /// Whether the machine can reach the API server.
    api: bool,
    /// Network partition. Machines can reach each other only if they have the same number.
    partition: u8,
    /// The machine's ledger, as history index and position.
    ledger: (usize, u64),
    /// The voters according to this machine's ledger.
    voters: BTreeSet<usize>,
    /// When this machine last had contact with each machine.
    last_contact: [u64; MACHINES],
    survivor: Survivor,
}

#[derive(Debug, Clone)]
enum Event {
    /// The machine is removed permanently.
    Remove(usize),
    /// The machine's Node is deleted. For a live machine, this happens only while it can reach the
    /// API server.
    Delete(usize),
    /// The agent is killed and restarts.
    Restart(usize),
    Partition(usize, u8),
    Api(usize, bool),
    /// Sets the write latency, in seconds.
    WriteLatency(u64),
    Wait(u64),
}

fn event() -> impl Strategy<Value = Event> {
    let one = 0..MACHINES;
    prop_oneof![
        3 => one.clone().prop_map(Event::Remove),
        4 => one.clone().prop_map(Event::Delete),
        1 => one.clone().prop_map(Event::Restart),
        2 => (one.clone(), 0..2u8).prop_map(|(n, partition)| Event::Partition(n, partition)),
        1 => (one, any::<bool>()).prop_map(|(n, api)| Event::Api(n, api)),
        1 => (0..40u64).prop_map(Event::WriteLatency),
        4 => (1..60u64).prop_map(Event::Wait),
    ]
}

struct World {
    now: u64,
    start: Instant,
    machines: Vec<Machine>,
    histories: Vec<History>,
    record: (RecoveryRecord, u64),
    write_latency: u64,
    /// Writes in flight, each with its arrival time and the version that it is based on.
    writes: Vec<(u64, u64, RecoveryRecord)>,
}

fn id(n: usize) -> NodeId {
    NodeId([u8::try_from(n).unwrap(); 16])
}

impl World {
    fn new() -> Self {
        let machine = |_| Machine {
            running: true,
            has_node: true,
            api: true,
            partition: 0,
            ledger: (0, 10),
            voters: (0..5).collect(),
            last_contact: [100; MACHINES],
            survivor: Survivor::default(),
        };
        let voters: BTreeSet<usize> = (0..5).collect();
        let record = RecoveryRecord {
            voters: voters.iter().copied().map(id).collect(),
            ..RecoveryRecord::default()
        };
        Self {
            now: 100,
            start: Instant::now(),
            machines: (0..MACHINES).map(machine).collect(),
            histories: vec![History { voters }],
            record: (record, 0),
            write_latency: 0,
            writes: Vec::new(),
        }
    }

    fn can_reach(&self, a: usize, b: usize) -> bool {
        let (a, b) = (&self.machines[a], &self.machines[b]);
        a.running && b.running && a.partition == b.partition
    }

    /// Returns the voters that form a quorum with machine `n`, if there is one.
    fn quorum(&self, n: usize) -> Option<Vec<usize>> {
        let history = self.machines[n].ledger.0;
        let voters = &self.histories[history].voters;
        let with = |v: &usize| self.can_reach(n, *v) && self.machines[*v].ledger.0 == history;
        let reachable: Vec<usize> = voters.iter().copied().filter(with).collect();
        (voters.contains(&n) && reachable.len() * 2 > voters.len()).then_some(reachable)
    }

    /// Queues a write to the simulated API server. A slow server is equally slow for all clients,
    /// so writes are never reordered.
    fn write(&mut self, based_on: u64, votes: RecoveryRecord) {
        let before = self.writes.last().map_or(0, |(at, ..)| *at);
        self.writes.push((before.max(self.now + self.write_latency), based_on, votes));
    }

    /// Advances the simulation by one second.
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
        // Every machine adopts the longest ledger among its reachable peers.
        for n in 0..MACHINES {
            for other in (0..MACHINES).filter(|other| self.can_reach(n, *other)).collect::<Vec<_>>()
            {
                self.machines[n].last_contact[other] = self.now;
                let theirs = self.machines[other].ledger;
                if theirs.1 > self.machines[n].ledger.1 {
                    self.machines[n].ledger = theirs;
                    self.machines[n].voters = self.machines[other].voters.clone();
                }
            }
        }
        for n in 0..MACHINES {
            if (self.now + n as u64).is_multiple_of(POLL_INTERVAL_S) {
                self.poll(n);
            }
        }
        self.check();
    }

    fn poll(&mut self, n: usize) {
        if !self.machines[n].running {
            return;
        }
        if let Some(quorum) = self.quorum(n) {
            self.machines[n].survivor = Survivor::default();
            if quorum.first() != Some(&n) {
                return;
            }
            // This machine is the leader. It moves the votes to reachable machines that have a
            // Node, if there are any.
            let stay: BTreeSet<usize> = {
                let stays = |m: &usize| self.can_reach(n, *m) && self.machines[*m].has_node;
                (0..MACHINES).filter(stays).take(5).collect()
            };
            let (history, position) = self.machines[n].ledger;
            if stay.len() % 2 == 1 && stay != self.histories[history].voters {
                // The change takes effect only once the old and the new majority have it.
                for voter in quorum.iter().chain(&stay) {
                    self.machines[*voter].ledger = (history, position + 1);
                    self.machines[*voter].voters = stay.clone();
                }
                self.histories[history].voters = stay;
            }
            let voters = self.histories[history].voters.iter().copied().map(id).collect();
            let (seen, version) = self.record.clone();
            if let Some(desired) =
                reconcile_as_leader(&seen, &voters).filter(|_| self.machines[n].api)
            {
                self.write(version, desired);
            }
            return;
        }
        let machine = &self.machines[n];
        if !machine.api {
            return;
        }
        let is_alive =
            |other: usize| other == n || self.now - machine.last_contact[other] < DETECTION_DELAY_S;
        let name = |other: usize| format!("n{other}");
        let members = (0..MACHINES).map(|m| (id(m), Member::new(name(m), is_alive(m))));
        let members: BTreeMap<_, _> = members.collect();
        let nodes = (0..MACHINES).filter(|m| self.machines[*m].has_node);
        let nodes = nodes.map(|m| (name(m), NodeAgent::with_id(id(m))));
        let (seen, version) = self.record.clone();
        let found = SurvivorView {
            own: &name(n),
            has_quorum: machine.voters.iter().filter(|v| is_alive(**v)).count() * 2
                > machine.voters.len(),
            members: &members,
            alive: &(0..MACHINES).filter(|m| is_alive(*m)).map(id).collect(),
            nodes: &nodes.collect(),
        };
        if assess_quorum(&seen, found) != QuorumAssessment::Lost {
            self.machines[n].survivor = Survivor::default();
            return;
        }
        let me =
            RecoveryCandidate { id: id(n), head: machine.ledger.1, position_gap: POSITION_GAP };
        let now = self.start + Duration::from_secs(self.now);
        let is_alive = |node: NodeId| members.get(&node).is_some_and(|member| member.alive);
        match self.machines[n].survivor.next_step(&seen, me, is_alive, now) {
            RecoveryStep::Wait => {}
            RecoveryStep::Write(votes) => self.write(version, votes),
            RecoveryStep::Recover(at) => {
                let used = self.machines.iter().map(|m| m.ledger.1).max().unwrap();
                assert!(
                    at > used + POSITION_GAP / 2,
                    "recovered at {at}, which could be mistaken for a continuation"
                );
                self.histories.push(History { voters: BTreeSet::from([n]) });
                self.machines[n].ledger = (self.histories.len() - 1, at);
                self.machines[n].voters = BTreeSet::from([n]);
            }
        }
    }

    /// Asserts that all machines with a quorum are in the same history.
    fn check(&self) {
        let deciding = (0..MACHINES).filter(|n| self.quorum(*n).is_some());
        let histories: BTreeSet<usize> = deciding.map(|n| self.machines[n].ledger.0).collect();
        assert!(histories.len() <= 1, "at {}: {:?} of {:?}", self.now, histories, self.machines);
    }

    fn play(&mut self, event: &Event) {
        match *event {
            Event::Remove(n) => self.machines[n].running = false,
            Event::Delete(n) => {
                let machine = &mut self.machines[n];
                machine.has_node &= machine.running && !machine.api;
            }
            Event::Restart(n) => self.machines[n].survivor = Survivor::default(),
            Event::Partition(n, partition) => self.machines[n].partition = partition,
            // A live machine whose Node is deleted must stay able to object through the API server.
            Event::Api(n, api) => self.machines[n].api = api || !self.machines[n].has_node,
            Event::WriteLatency(seconds) => self.write_latency = seconds,
            Event::Wait(seconds) => (0..seconds).for_each(|_| self.tick()),
        }
    }
}

/// Imitates an autoscaler, which removes the machines of three out of five voters at once, and
/// their Nodes a while later.
#[test]
fn the_cluster_recovers_after_a_scale_down_removes_most_voters() {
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
    #[cfg_attr(debug_assertions, ignore = "slow without optimization")]
    fn at_most_one_history_has_a_quorum(events in prop::collection::vec(event(), 0..40)) {
        let mut world = World::new();
        events.iter().for_each(|event| world.play(event));
        // Heal all faults, and delete the Nodes of the removed machines.
        world.write_latency = 0;
        for machine in &mut world.machines {
            (machine.partition, machine.api) = (0, true);
            machine.has_node = machine.running;
        }
        world.play(&Event::Wait(300));
        let decides = (0..MACHINES).any(|n| world.quorum(n).is_some());
        prop_assert!(decides || !world.machines.iter().any(|m| m.running), "{:?}", world.record);
    }
}
