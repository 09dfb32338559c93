use rand::RngExt;

use super::*;

const STEP_INTERVAL: Duration = Duration::from_millis(20);

/// Simulated nodes, a clock, and a network that drops packets to and from dead nodes.
struct World {
    now: Instant,
    nodes: BTreeMap<NodeId, Swim>,
    /// Nodes up to this number are partitioned from the nodes above it.
    partition_after: u8,
    /// Packet loss in percent.
    loss: u32,
    rng: SmallRng,
}

fn id(n: u8) -> NodeId {
    NodeId([n; 16])
}

impl World {
    fn new(count: u8) -> Self {
        let nodes = (1..=count).map(|n| (id(n), Swim::new(id(n), 1, u64::from(n)))).collect();
        let rng = SmallRng::seed_from_u64(1);
        let mut world = Self { now: Instant::now(), nodes, partition_after: 0, loss: 0, rng };
        for n in 2..=count {
            world.connect(1, n, 1);
        }
        world
    }

    /// Returns a full mesh in which every node knows all others.
    fn full_mesh(count: u8) -> Self {
        let mut world = Self::new(count);
        for (a, b) in (1..=count).flat_map(|a| (1..=count).map(move |b| (a, b))) {
            if a != b {
                world.connect(a, b, 1);
            }
        }
        let all = usize::from(count) - 1;
        let joined = |w: &Self| w.nodes.values().all(|n| n.liveness().len() == all);
        world.run_until(Duration::from_secs(20), joined);
        world
    }

    fn connect(&mut self, a: u8, b: u8, session: u64) {
        let now = self.now;
        self.nodes.get_mut(&id(a)).unwrap().handle(now, Input::Connected(id(b), session)).unwrap();
    }

    fn step(&mut self) {
        self.now += STEP_INTERVAL;
        let mut packets = Vec::new();
        for (from, node) in &mut self.nodes {
            node.tick(self.now);
            while let Some((to, data)) = node.poll() {
                packets.push((*from, to, data));
            }
        }
        for (from, to, data) in packets {
            let side = |n: NodeId| n.0[0] <= self.partition_after;
            if side(from) != side(to) || self.rng.random_ratio(self.loss, 100) {
                continue;
            }
            if let Some(node) = self.nodes.get_mut(&to) {
                let _ = node.handle(self.now, Input::Packet(from, data));
            }
        }
    }

    /// Runs for `duration`, and calls [`Swim::announce`] on every node once per second and at the end.
    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            let pause = end.min(self.now + ANNOUNCE_INTERVAL);
            self.run_until(ANNOUNCE_INTERVAL, |w| w.now >= pause);
            self.nodes.values_mut().for_each(|n| n.announce(self.now, &[]));
        }
    }

    fn run_until(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(self.now - start < limit, "not within {limit:?}");
            self.step();
        }
        self.now - start
    }

    fn liveness(&self, observer: u8, member: u8) -> Option<Liveness> {
        self.nodes[&id(observer)].liveness().get(&id(member)).copied()
    }
}

#[test]
fn members_join_die_and_return() {
    let mut world = World::new(8);
    world.run_until(Duration::from_secs(10), |w| w.nodes.values().all(|n| n.liveness().len() == 7));
    world.nodes.remove(&id(8));
    let took = world.run_until(Duration::from_secs(20), |w| {
        (1..8).all(|n| w.liveness(n, 8) == Some(Liveness::Dead))
    });
    assert!(took < Duration::from_secs(8), "virtual time {took:?}");
    world.nodes.insert(id(8), Swim::new(id(8), 2, 88));
    world.connect(8, 1, 1);
    world.run_until(Duration::from_secs(5), |w| {
        (1..8).all(|n| w.liveness(n, 8) == Some(Liveness::Alive))
    });
}

#[test]
fn a_healed_partition_is_one_cluster_again() {
    let mut world = World::new(6);
    let everywhere = |w: &World, liveness| {
        (1..=6).all(|a| {
            (1..=6).filter(|b| a != *b).all(|b| {
                let apart = (a <= w.partition_after) != (b <= w.partition_after);
                w.liveness(a, b) == Some(if apart { liveness } else { Liveness::Alive })
            })
        })
    };
    world.run_until(Duration::from_secs(20), |w| everywhere(w, Liveness::Alive));
    world.partition_after = 3;
    world.run_until(Duration::from_secs(60), |w| everywhere(w, Liveness::Dead));
    world.partition_after = 0;
    world.connect(2, 5, 1);
    world.connect(5, 2, 1);
    let healed = world.now;
    while !everywhere(&world, Liveness::Alive) {
        assert!(world.now - healed < Duration::from_secs(30), "still apart");
        world.run_for(ANNOUNCE_INTERVAL);
    }
}

#[test]
fn node_known_only_from_its_record_gets_an_announcement() {
    let mut world = World::new(1);
    for n in 2..=7 {
        world.nodes.insert(id(n), Swim::new(id(n), 5, u64::from(n)));
    }
    let known: Vec<_> = (1..=9).map(|n| (id(n), 5)).collect();
    for _ in 0..4 {
        let now = world.now;
        world.nodes.get_mut(&id(1)).unwrap().announce(now, &known);
        (0..5).for_each(|_| world.step());
    }
    assert!((2..=7).all(|n| world.liveness(1, n) == Some(Liveness::Alive)));
    assert_eq!(world.liveness(1, 9), None);
}

#[test]
fn connection_is_dropped_even_if_its_disconnect_event_was_lost() {
    let now = Instant::now();
    let mut swim = Swim::new(id(1), 1, 1);
    for n in [2, 3] {
        swim.handle(now, Input::Connected(id(n), 1)).unwrap();
    }
    while swim.poll().is_some() {}
    swim.retain_connected(|node| node == id(3));
    swim.announce(now, &[]);
    let recipients: Vec<_> = std::iter::from_fn(|| swim.poll()).map(|(to, _)| to).collect();
    assert_eq!(recipients, [id(3)]);
}

#[test]
fn dead_member_with_a_record_stays_dead_after_a_day() {
    let mut now = Instant::now();
    let mut swim = Swim::new(id(1), 1, 1);
    let dead = SwimId { node: id(2), session: 5, rejoins: 0 };
    swim.apply_updates(&[Member::down(dead)], false).unwrap();
    swim.drain_output(now);
    let mut announce_after_a_day = |known: &[(NodeId, u64)]| {
        now += config(8).remove_down_after.unwrap();
        swim.tick(now);
        assert!(swim.liveness().is_empty(), "foca has removed the member");
        swim.announce(now, known);
        let recipients: Vec<_> = std::iter::from_fn(|| swim.poll()).map(|(to, _)| to).collect();
        (recipients, swim.liveness().get(&id(2)).copied())
    };
    let same = announce_after_a_day(&[(id(2), 5), (id(3), 5)]);
    assert_eq!(same, (vec![id(3)], Some(Liveness::Dead)));
    let earlier = announce_after_a_day(&[(id(2), 4)]);
    assert_eq!(earlier, (vec![], Some(Liveness::Dead)), "the member had superseded a clone");
    assert_eq!(announce_after_a_day(&[(id(2), 6)]), (vec![id(2)], None), "a new session");
}

#[test]
fn a_lost_connection_makes_a_suspect_that_refutes() {
    let mut world = World::new(3);
    world.run_until(Duration::from_secs(10), |w| w.liveness(1, 3) == Some(Liveness::Alive));
    let now = world.now;
    world.nodes.get_mut(&id(1)).unwrap().handle(now, Input::Lost(id(3))).unwrap();
    assert_eq!(world.liveness(1, 3), Some(Liveness::Suspect));
    world.run_until(Duration::from_secs(10), |w| w.liveness(1, 3) == Some(Liveness::Alive));
}

/// After some of these interruptions, the others have declared node 1 dead, while it only suspects them.
#[test]
fn no_member_stays_a_suspect_after_an_interruption() {
    let mut stuck = Vec::new();
    for nodes in [2, 3, 8] {
        for interruption in (0..8000).step_by(100).map(Duration::from_millis) {
            let mut world = World::full_mesh(nodes);
            // Varies the phase of the probes at which the interruption starts.
            world.run_for(Duration::from_secs(3) + interruption / 7);
            world.partition_after = 1;
            world.run_for(interruption);
            world.partition_after = 0;
            world.run_for(Duration::from_secs(30));
            let mut states = world.nodes.values().flat_map(|n| n.liveness().into_values());
            if states.any(|state| state != Liveness::Alive) {
                stuck.push((nodes, interruption));
            }
        }
    }
    assert_eq!(stuck, []);
}

#[test]
fn a_suspect_refutes_even_if_all_gossip_about_it_was_lost() {
    let mut world = World::full_mesh(3);
    let suspicion = Member::new(world.nodes[&id(3)].me(), 0, State::Suspect);
    world.nodes.get_mut(&id(1)).unwrap().apply_updates(&[suspicion], false).unwrap();
    assert_eq!(world.liveness(1, 3), Some(Liveness::Suspect));
    world.run_until(Duration::from_secs(10), |w| w.liveness(1, 3) != Some(Liveness::Suspect));
    assert_eq!(world.liveness(1, 3), Some(Liveness::Alive));
}

#[test]
fn a_full_probe_of_a_suspect_keeps_the_updates_that_fit() {
    let member = |n, state| Member::new(SwimId { node: id(n), session: 1, rejoins: 0 }, 0, state);
    let suspicion = member(2, State::Suspect);
    let mut swim = Swim::new(id(1), 1, 1);
    swim.apply_updates(std::slice::from_ref(&suspicion), false).unwrap();
    swim.apply_updates(&Vec::from_iter((3..50).map(|n| member(n, State::Down))), true).unwrap();
    let now = Instant::now();
    swim.drain_output(now);
    swim.tick(now + config(8).probe_period);
    let is_ping = |data: &Vec<u8>| {
        matches!(SwimCodec.decode_header(&data[..]).unwrap().message, Message::Ping(_))
    };
    let packet = std::iter::from_fn(|| swim.poll()).map(|(_, data)| data).find(is_ping).unwrap();
    assert!((MAX_PACKET_LEN - MEMBER_LEN..=MAX_PACKET_LEN).contains(&packet.len()));
    let mut body = &packet[..];
    SwimCodec.decode_header(&mut body).unwrap();
    let (_, updates) = strip_known_updates(&packet, body, |_| true);
    assert_eq!(updates.first(), Some(&suspicion));
    assert!(updates[1..].iter().all(|update| update.state() == State::Down));
}

#[test]
fn probing_continues_in_a_new_session_without_incoming_packets() {
    let mut world = World::new(2);
    world.run_until(Duration::from_secs(10), |w| w.liveness(1, 2) == Some(Liveness::Alive));
    world.nodes.remove(&id(2));
    let now = world.now;
    world.nodes.get_mut(&id(1)).unwrap().handle(now, Input::NewSession(2)).unwrap();
    world.run_until(Duration::from_secs(20), |w| w.liveness(1, 2) == Some(Liveness::Dead));
}

#[test]
fn node_supersedes_a_dead_later_session_of_itself() {
    let mut world = World::new(3);
    let seen_as = |w: &World, liveness| [1, 3].iter().all(|n| w.liveness(*n, 2) == Some(liveness));
    world.run_until(Duration::from_secs(10), |w| seen_as(w, Liveness::Alive));
    let clone = Member::down(SwimId { node: id(2), session: 9, rejoins: 3 });
    world.nodes.get_mut(&id(1)).unwrap().apply_updates(&[clone], true).unwrap();
    world.run_until(Duration::from_secs(10), |w| seen_as(w, Liveness::Dead));
    let member_states = world.nodes[&id(1)].member_states().to_vec();
    let original = world.nodes.get_mut(&id(2)).unwrap();
    let view = Input::MemberTable { from: id(1), alive: 2, member_states };
    for input in [view.clone(), view, Input::NewSession(5)] {
        original.handle(world.now, input).unwrap();
        assert_eq!(original.me(), SwimId { node: id(2), session: 9, rejoins: 4 });
    }
    world.run_until(Duration::from_secs(10), |w| seen_as(w, Liveness::Alive));
}

#[test]
fn live_earlier_or_maximal_identity_is_not_superseded() {
    for (session, rejoins, down) in [(9, 0, false), (4, 7, true), (9, u32::MAX, true)] {
        let mut swim = Swim::new(id(1), 5, 1);
        let before = swim.me();
        let state = MemberState { node: id(1), session, rejoins, incarnation: 0, down };
        let view = Input::MemberTable { from: id(2), alive: 2, member_states: vec![state] };
        swim.handle(Instant::now(), view).unwrap();
        assert_eq!(swim.me(), before);
    }
}

/// Returns how often a live member was declared dead during one hour in a full mesh.
fn false_deaths(nodes: u8, loss: u32) -> usize {
    let mut world = World::full_mesh(nodes);
    world.loss = loss;
    let mut dead = BTreeSet::new();
    let mut deaths = 0;
    for step in 0..Duration::from_secs(3600).as_millis() / STEP_INTERVAL.as_millis() {
        world.step();
        if step % (ANNOUNCE_INTERVAL.as_millis() / STEP_INTERVAL.as_millis()) == 0 {
            let now = world.now;
            world.nodes.values_mut().for_each(|n| n.announce(now, &[]));
        }
        let mut now = BTreeSet::new();
        for (observer, swim) in &world.nodes {
            let gone = swim.liveness().into_iter().filter(|(_, l)| *l == Liveness::Dead);
            now.extend(gone.map(|(member, _)| (*observer, member)));
        }
        deaths += now.difference(&dead).count();
        dead = now;
    }
    deaths
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
fn random_packet_loss_causes_no_false_deaths() {
    for nodes in [3, 8] {
        let deaths = [5, 10, 30].map(|loss| false_deaths(nodes, loss));
        assert_eq!(deaths, [0, 0, 0], "{nodes} nodes, an hour at 5, 10, 30 % loss");
    }
}

#[test]
fn packet_with_a_forged_sender_is_rejected() {
    let mut world = World::new(3);
    let now = world.now;
    let (_, packet) = world.nodes.get_mut(&id(1)).unwrap().poll().unwrap();
    let three = world.nodes.get_mut(&id(3)).unwrap();
    assert!(three.handle(now, Input::Packet(id(2), packet)).is_err());
    assert!(three.handle(now, Input::Packet(id(2), vec![0; 5])).is_err());
    assert!(three.liveness().is_empty());
}

#[test]
fn probes_drift_to_the_shared_tick_and_are_never_late() {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    fn time_since_tick(at: Instant) -> Duration {
        Duration::from_millis(u64::try_from((at - *START).as_millis() % 500).unwrap())
    }
    let mut world = World::new(1);
    world.now = *START + Duration::from_millis(380);
    for n in [1, 2] {
        world.nodes.insert(id(n), Swim::new(id(n), 1, 1).with_aligned_probes(time_since_tick));
    }
    world.connect(1, 2, 1);
    let mut deadlines = BTreeSet::new();
    for _ in 0..2000 {
        world.step();
        let timers = world.nodes[&id(1)].timers.iter().map(|Reverse(timer)| timer);
        let probes = timers.filter(|timer| matches!(timer.event, Timer::ProbeRandomMember(_)));
        deadlines.extend(probes.map(|timer| timer.at));
        assert!(world.nodes[&id(1)].liveness().values().all(|it| *it == Liveness::Alive));
    }
    let deadlines = Vec::from_iter(deadlines);
    let period = config(8).probe_period;
    for pair in deadlines.windows(2) {
        let gap = pair[1] - pair[0];
        assert!(gap + MAX_PROBE_ADVANCE >= period && gap <= period, "{gap:?} between probes");
    }
    assert_ne!(time_since_tick(deadlines[0]), Duration::ZERO);
    assert!(deadlines.iter().rev().take(5).all(|at| time_since_tick(*at).is_zero()));
}
