//! Tests clusters of [`Paths`] on an in-memory network whose nodes relay like the kernel's rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use weft_proto::id::NodeId;

use super::paths::{Members, Paths, Probe, ROUND_INTERVAL};
use super::trial::Via;

const TICK_INTERVAL: Duration = Duration::from_millis(25);

fn id(n: usize) -> NodeId {
    NodeId((n as u128).to_be_bytes())
}

fn index(node: NodeId) -> usize {
    u128::from_be_bytes(node.0) as usize
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A fault in one direction of a tunnel.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Cut,
    DropsLarge,
    Lossy(f64),
    Slow(Duration),
}

struct AllAlive(usize, usize);

impl Members for AllAlive {
    fn is_alive(&self, _: NodeId) -> bool {
        true
    }

    fn relays(&self) -> Vec<NodeId> {
        (0..self.0).filter(|n| *n != self.1).map(id).collect()
    }
}

struct World {
    now: Duration,
    tick: Duration,
    nodes: Vec<Paths>,
    /// The peers to which each node sends traffic.
    busy: Vec<BTreeSet<NodeId>>,
    faults: BTreeMap<(usize, usize), Fault>,
    /// Nodes whose agent does not reply.
    stopped: BTreeSet<usize>,
    replies: BTreeSet<(Duration, usize, u64)>,
    rng: StdRng,
    sent: usize,
    changes: usize,
}

impl World {
    /// Creates a cluster in which every node sends traffic to every other.
    fn new(nodes: usize, seed: u64) -> Self {
        let others = |me| (0..nodes).filter(|n| *n != me).map(id).collect();
        Self {
            now: Duration::ZERO,
            tick: TICK_INTERVAL,
            nodes: (0..nodes).map(|_| Paths::default()).collect(),
            busy: (0..nodes).map(others).collect(),
            faults: BTreeMap::new(),
            stopped: BTreeSet::new(),
            replies: BTreeSet::new(),
            rng: StdRng::seed_from_u64(seed),
            sent: 0,
            changes: 0,
        }
    }

    fn break_both(&mut self, a: usize, b: usize, fault: Fault) {
        self.faults.extend([((a, b), fault), ((b, a), fault)]);
    }

    /// Returns the tunnels of a path. A relay does not forward to another relay.
    fn hops(&self, from: usize, via: Via, to: usize) -> Option<Vec<(usize, usize)>> {
        match via.map(index) {
            None => Some(vec![(from, to)]),
            Some(relay) if self.nodes[relay].via(id(to)).is_some() => None,
            Some(relay) => Some(vec![(from, relay), (relay, to)]),
        }
    }

    /// Returns a packet's latency, or `None` if it is lost.
    fn transmit(&mut self, from: usize, via: Via, to: usize, large: bool) -> Option<Duration> {
        let mut time = Duration::ZERO;
        for hop in self.hops(from, via, to)? {
            match self.faults.get(&hop) {
                Some(Fault::Cut) => return None,
                Some(Fault::DropsLarge) if large => return None,
                Some(Fault::Lossy(share)) if self.rng.random_bool(*share) => return None,
                Some(Fault::Slow(more)) => time += *more,
                _ => {}
            }
        }
        Some(time)
    }

    /// Returns the number of node pairs whose traffic crosses a lossy tunnel.
    fn failing(&self) -> usize {
        let is_healthy =
            |hop: &(usize, usize)| matches!(self.faults.get(hop), None | Some(Fault::Slow(_)));
        let fails = |from: usize, to: &NodeId| {
            !self
                .hops(from, self.nodes[from].via(*to), index(*to))
                .is_some_and(|hops| hops.iter().all(is_healthy))
        };
        (0..self.nodes.len())
            .map(|from| self.busy[from].iter().filter(|to| fails(from, to)).count())
            .sum()
    }

    fn detours(&self) -> usize {
        self.nodes.iter().map(|node| node.detours().len()).sum()
    }

    fn tick(&mut self) {
        self.now += self.tick;
        while let Some((_, node, nonce)) =
            self.replies.first().copied().filter(|it| it.0 <= self.now)
        {
            self.replies.pop_first();
            self.nodes[node].record_reply(self.now, nonce);
        }
        let size = self.nodes.len();
        for me in 0..size {
            if self.stopped.contains(&me) {
                continue;
            }
            if (self.now + TICK_INTERVAL * me as u32)
                .as_millis()
                .is_multiple_of(ROUND_INTERVAL.as_millis())
            {
                self.round(me);
            }
            let before = self.nodes[me].detours().clone();
            let probes = self.nodes[me].step(self.now, &AllAlive(size, me), &mut self.rng);
            self.changes += usize::from(before != *self.nodes[me].detours());
            probes.into_iter().for_each(|probe| self.send(me, probe));
        }
    }

    fn round(&mut self, me: usize) {
        let all = AllAlive(self.nodes.len(), me);
        self.nodes[me].run_round(self.now, &self.busy[me], &all, &mut self.rng);
        for node in &self.busy[me] {
            let next = index(self.nodes[me].via(*node).unwrap_or(*node));
            if matches!(self.faults.get(&(next, me)), Some(Fault::Cut)) {
                self.nodes[me].suspect(*node, None);
            }
        }
    }

    fn send(&mut self, me: usize, probe: Probe) {
        self.sent += 1;
        let to = index(probe.to);
        let arrived = self.transmit(me, probe.via, to, probe.large);
        let Some(there) = arrived.filter(|_| !self.stopped.contains(&to)) else { return };
        if probe.via.is_none() {
            self.nodes[to].record_direct_request(self.now, id(me));
        }
        if probe.trial && probe.via.is_some() {
            self.nodes[to].suspect(id(me), probe.via);
            if probe.lossy {
                self.nodes[to].join_trial(self.now, id(me));
            }
        }
        if let Some(back) = self.transmit(to, probe.via, me, false) {
            self.replies.insert((self.now + there + back, me, probe.nonce));
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.tick();
        }
    }

    /// Runs for `time`, and returns the mean number of probes per node and second.
    fn rate(&mut self, time: Duration) -> f64 {
        self.sent = 0;
        self.run(time);
        self.sent as f64 / self.nodes.len() as f64 / time.as_secs_f64()
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
fn any_one_or_two_tunnels_of_five_nodes_may_fail() {
    let pairs: Vec<_> = (0..5).flat_map(|a| (0..a).map(move |b| (a, b))).collect();
    let choices = pairs
        .iter()
        .enumerate()
        .flat_map(|(at, one)| pairs[..=at].iter().map(move |other| [*one, *other]));
    for (seed, tunnels) in choices.enumerate() {
        for (fault, time) in [(Fault::Cut, 2), (Fault::DropsLarge, 2), (Fault::Lossy(0.3), 6)] {
            for both in [false, true] {
                let what = format!("{tunnels:?} {fault:?} both: {both}");
                let mut world = World::new(5, seed as u64);
                world.run(secs(2) + TICK_INTERVAL * seed as u32);
                for (a, b) in tunnels {
                    world.faults.insert((a, b), fault);
                    world.faults.extend(both.then_some(((b, a), fault)));
                }
                world.run(secs(time));
                assert_eq!(world.failing(), 0, "{what}");
                world.faults.clear();
                world.run(secs(30));
                assert_eq!(world.detours(), 0, "{what}");
            }
        }
    }
}

/// Loss is random, and so is the time to detect it.
#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
fn a_tunnel_with_30_percent_loss_is_bypassed_within_three_seconds() {
    let run = |seed: u32| {
        let mut world = World::new(5, seed.into());
        world.run(secs(1) + TICK_INTERVAL * (seed % 20));
        world.tick = Duration::from_millis(5);
        world.faults.insert((seed as usize % 4, 4), Fault::Lossy(0.3));
        let start = world.now;
        while world.failing() > 0 && world.now < start + secs(10) {
            world.tick();
        }
        world.now - start
    };
    let mut times: Vec<_> = (0..1000).map(run).collect();
    times.sort();
    println!("median {:?}, p99 {:?}, max {:?}", times[500], times[989], times[999]);
    assert!(times[989] <= secs(3) && times[999] < secs(6));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
fn two_hundred_nodes_survive_the_loss_of_20_percent_of_their_tunnels() {
    let mut world = World::new(200, 1);
    let before = world.rate(secs(2));
    assert!(before <= World::new(10, 1).rate(secs(2)), "{before}: more than with ten nodes");
    for (a, b) in (0..200).flat_map(|a| (0..a).map(move |b| (a, b))) {
        if world.rng.random_bool(0.2) {
            world.break_both(a, b, Fault::Cut);
        }
    }
    let start = world.now;
    while world.failing() > 0 {
        assert!(world.now < start + secs(20), "{} pairs have no path", world.failing());
        world.run(ROUND_INTERVAL);
    }
    println!("{} detours after {:?}", world.detours(), world.now - start);
    world.run(secs(2));
    world.changes = 0;
    let after = world.rate(secs(5));
    println!("probes per node and second: {before:.1} before, {after:.1} after");
    assert!(after <= before, "{after}");
    assert_eq!((world.changes, world.detours()), (0, world.faults.len()));
    let busiest = |node: &Paths| {
        let load = |relay| node.detours().values().filter(|it| *it == relay).count();
        node.detours().values().map(load).max()
    };
    assert!(world.nodes.iter().filter_map(busiest).all(|load| load <= 8), "relays share the work");
    world.faults.clear();
    world.run(secs(45));
    assert_eq!(world.detours(), 0);
}

#[test]
fn a_one_way_block_is_attributed_to_its_direction_only() {
    let blamed = |faults: &[((usize, usize), Fault)]| {
        let mut world = World::new(3, 1);
        world.faults.extend(faults.iter().copied());
        world.run(secs(20));
        [0, 1].map(|node| world.nodes[node].blocked_outbound(world.now).len())
    };
    assert_eq!(blamed(&[((0, 1), Fault::Cut)]), [1, 0]);
    assert_eq!(blamed(&[((0, 1), Fault::Cut), ((1, 0), Fault::Cut)]), [0, 0]);
    assert_eq!(blamed(&[((0, 1), Fault::Lossy(0.3))]), [0, 0]);
}

#[test]
fn without_traffic_nothing_is_sent() {
    let mut world = World::new(5, 1);
    world.busy.iter_mut().for_each(BTreeSet::clear);
    world.run(secs(10));
    assert_eq!(world.sent, 0);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
fn a_lossy_tunnel_causes_only_one_path_change() {
    for seed in 0..5 {
        let mut world = World::new(4, seed);
        world.faults.insert((0, 1), Fault::Lossy(0.3));
        world.run(secs(1800));
        assert_eq!((world.changes, world.detours()), (2, 2), "seed {seed}");
    }
}

#[test]
fn a_flapping_tunnel_does_not_make_the_path_flap() {
    let mut world = World::new(3, 1);
    for _ in 0..20 {
        world.break_both(0, 1, Fault::Cut);
        world.run(secs(5));
        world.faults.clear();
        world.run(secs(15));
    }
    assert_eq!(world.changes, 2);
    world.run(secs(15));
    assert_eq!(world.detours(), 0);
    // After a relapse, the hold time is longer.
    world.break_both(0, 1, Fault::Cut);
    world.run(secs(5));
    world.faults.clear();
    world.run(secs(35));
    assert_eq!(world.detours(), 2);
    world.run(secs(15));
    assert_eq!(world.detours(), 0);
}

#[test]
fn a_lossy_node_or_a_stopped_agent_causes_no_detour() {
    let mut world = World::new(5, 1);
    (1..5).for_each(|other| world.break_both(0, other, Fault::Lossy(0.3)));
    world.stopped.insert(4);
    world.run(secs(60));
    let rate = world.rate(secs(600));
    assert_eq!(world.changes, 0);
    assert!(rate < 30.0, "{rate} probes a second");
}

#[test]
fn the_nearest_relay_is_taken_and_replaced_when_it_fails() {
    let mut world = World::new(4, 1);
    world.break_both(0, 2, Fault::Slow(Duration::from_millis(150)));
    world.break_both(0, 1, Fault::Cut);
    world.run(secs(4));
    assert_eq!(world.nodes[0].via(id(1)), Some(id(3)));
    world.break_both(3, 1, Fault::Cut);
    world.run(secs(4));
    assert_eq!((world.nodes[0].via(id(1)), world.failing()), (Some(id(2)), 0));
    // With no working relay, failback skips the hold time.
    world.faults.remove(&(0, 1));
    world.faults.remove(&(1, 0));
    world.break_both(2, 1, Fault::Cut);
    world.run(secs(4));
    assert_eq!(world.nodes[0].via(id(1)), None);
}

#[test]
fn a_slow_tunnel_is_not_treated_as_broken() {
    let mut world = World::new(3, 1);
    world.break_both(0, 1, Fault::Slow(Duration::from_millis(200)));
    world.run(secs(10));
    assert!(world.rate(secs(60)) <= 8.0);
    assert_eq!(world.changes, 0);
}

/// This happens when many virtual machines share a host.
#[test]
fn intermittently_slow_nodes_get_few_extra_probes() {
    let mut world = World::new(20, 1);
    let baseline = world.rate(secs(4));
    let mut rate = 0.0;
    for second in 0..60 {
        let fault = Fault::Slow(Duration::from_millis(if second % 4 == 0 { 160 } else { 0 }));
        (0..20).for_each(|a| (0..a).for_each(|b| world.break_both(a, b, fault)));
        rate += world.rate(secs(1)) / 60.0;
    }
    assert!(
        rate < baseline * 1.5 && world.changes == 0,
        "{rate} probes a second, instead of {baseline}"
    );
}

#[test]
fn detours_end_with_the_membership_of_either_node() {
    let mut paths = Paths::new([(id(1), id(2)), (id(3), id(4)), (id(5), id(6))].into());
    paths.retain(|node| ![id(1), id(4)].contains(&node));
    assert_eq!(*paths.detours(), [(id(5), id(6))].into());
}
