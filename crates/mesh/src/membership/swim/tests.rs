use rand10::RngExt;

use super::*;

const STEP: Duration = Duration::from_millis(20);

/// Nodes, a clock and a network that loses what goes to or from the dead.
struct World {
    now: Instant,
    nodes: BTreeMap<NodeId, Swim>,
    /// Nodes up to this one cannot talk to those after it.
    cut_after: u8,
    /// So many of a hundred packets are lost.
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
        let mut world = Self { now: Instant::now(), nodes, cut_after: 0, loss: 0, rng };
        for n in 2..=count {
            world.connect(1, n, 1);
        }
        world
    }

    fn connect(&mut self, a: u8, b: u8, session: u64) {
        let now = self.now;
        self.nodes.get_mut(&id(a)).unwrap().handle(now, Input::Connected(id(b), session)).unwrap();
    }

    fn step(&mut self) {
        self.now += STEP;
        let mut mail = Vec::new();
        for (from, node) in &mut self.nodes {
            node.tick(self.now);
            while let Some((to, data)) = node.poll() {
                mail.push((*from, to, data));
            }
        }
        for (from, to, data) in mail {
            let cut = |n: NodeId| n.0[0] <= self.cut_after;
            if cut(from) != cut(to) || self.rng.random_ratio(self.loss, 100) {
                continue;
            }
            if let Some(node) = self.nodes.get_mut(&to) {
                let _ = node.handle(self.now, Input::Packet(from, data));
            }
        }
    }

    fn until(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> Duration {
        let start = self.now;
        while !done(self) {
            assert!(self.now - start < limit, "not within {limit:?}");
            self.step();
        }
        self.now - start
    }

    fn sees(&self, who: u8, whom: u8) -> Option<Liveness> {
        self.nodes[&id(who)].liveness().get(&id(whom)).copied()
    }
}

#[test]
fn members_meet_die_and_return() {
    let mut world = World::new(8);
    world.until(Duration::from_secs(10), |w| w.nodes.values().all(|n| n.liveness().len() == 7));
    world.nodes.remove(&id(8));
    let took = world
        .until(Duration::from_secs(20), |w| (1..8).all(|n| w.sees(n, 8) == Some(Liveness::Dead)));
    assert!(took < Duration::from_secs(8), "virtual time {took:?}");
    world.nodes.insert(id(8), Swim::new(id(8), 2, 88));
    world.connect(8, 1, 1);
    world.until(Duration::from_secs(5), |w| (1..8).all(|n| w.sees(n, 8) == Some(Liveness::Alive)));
}

#[test]
fn a_healed_partition_is_one_cluster_again() {
    let mut world = World::new(6);
    let everywhere = |w: &World, liveness| {
        (1..=6).all(|a| {
            (1..=6).filter(|b| a != *b).all(|b| {
                let apart = (a <= w.cut_after) != (b <= w.cut_after);
                w.sees(a, b) == Some(if apart { liveness } else { Liveness::Alive })
            })
        })
    };
    world.until(Duration::from_secs(20), |w| everywhere(w, Liveness::Alive));
    world.cut_after = 3;
    world.until(Duration::from_secs(60), |w| everywhere(w, Liveness::Dead));
    world.cut_after = 0;
    world.connect(2, 5, 1);
    world.connect(5, 2, 1);
    let healed = world.now;
    while !everywhere(&world, Liveness::Alive) {
        assert!(world.now - healed < Duration::from_secs(30), "still apart");
        for _ in 0..50 {
            world.step();
        }
        let now = world.now;
        world.nodes.values_mut().for_each(|n| n.greet(now, &[]));
    }
}

#[test]
fn who_is_known_by_record_only_is_greeted() {
    let mut world = World::new(1);
    for n in 2..=7 {
        world.nodes.insert(id(n), Swim::new(id(n), 5, u64::from(n)));
    }
    let known: Vec<_> = (1..=9).map(|n| (id(n), 5)).collect();
    for _ in 0..4 {
        let now = world.now;
        world.nodes.get_mut(&id(1)).unwrap().greet(now, &known);
        (0..5).for_each(|_| world.step());
    }
    assert!((2..=7).all(|n| world.sees(1, n) == Some(Liveness::Alive)));
    assert_eq!(world.sees(1, 9), None);
}

#[test]
fn a_connection_of_whose_end_nothing_was_heard_is_forgotten() {
    let now = Instant::now();
    let mut swim = Swim::new(id(1), 1, 1);
    for n in [2, 3] {
        swim.handle(now, Input::Connected(id(n), 1)).unwrap();
    }
    while swim.poll().is_some() {}
    swim.keep_connected(|node| node == id(3));
    swim.greet(now, &[]);
    let greeted: Vec<_> = std::iter::from_fn(|| swim.poll()).map(|(to, _)| to).collect();
    assert_eq!(greeted, [id(3)]);
}

#[test]
fn the_dead_are_no_strangers_a_day_later() {
    let mut now = Instant::now();
    let mut swim = Swim::new(id(1), 1, 1);
    let dead = SwimId { node: id(2), session: 5, rejoins: 0 };
    swim.learn(&[Member::down(dead)], false).unwrap();
    swim.collect(now);
    let mut greeted_after_a_day = |known: &[(NodeId, u64)]| {
        now += config(8).remove_down_after.unwrap();
        swim.tick(now);
        assert!(swim.liveness().is_empty(), "the library has forgotten it");
        swim.greet(now, known);
        let greeted: Vec<_> = std::iter::from_fn(|| swim.poll()).map(|(to, _)| to).collect();
        (greeted, swim.liveness().get(&id(2)).copied())
    };
    let same = greeted_after_a_day(&[(id(2), 5), (id(3), 5)]);
    assert_eq!(same, (vec![id(3)], Some(Liveness::Dead)));
    assert_eq!(greeted_after_a_day(&[(id(2), 6)]), (vec![id(2)], None), "a new life");
}

#[test]
fn a_lost_connection_makes_a_suspect_that_refutes() {
    let mut world = World::new(3);
    world.until(Duration::from_secs(10), |w| w.sees(1, 3) == Some(Liveness::Alive));
    let now = world.now;
    world.nodes.get_mut(&id(1)).unwrap().handle(now, Input::Lost(id(3))).unwrap();
    assert_eq!(world.sees(1, 3), Some(Liveness::Suspect));
    world.until(Duration::from_secs(10), |w| w.sees(1, 3) == Some(Liveness::Alive));
}

#[test]
fn in_another_life_it_goes_on_probing_though_nobody_speaks() {
    let mut world = World::new(2);
    world.until(Duration::from_secs(10), |w| w.sees(1, 2) == Some(Liveness::Alive));
    world.nodes.remove(&id(2));
    let now = world.now;
    world.nodes.get_mut(&id(1)).unwrap().handle(now, Input::NewLife(2)).unwrap();
    world.until(Duration::from_secs(20), |w| w.sees(1, 2) == Some(Liveness::Dead));
}

/// How often somebody living was taken for dead in an hour. All are connected.
fn false_deaths(nodes: u8, loss: u32) -> usize {
    let mut world = World::new(nodes);
    for (a, b) in (1..=nodes).flat_map(|a| (1..=nodes).map(move |b| (a, b))) {
        if a != b {
            world.connect(a, b, 1);
        }
    }
    let all = usize::from(nodes) - 1;
    let met = |w: &World| w.nodes.values().all(|n| n.liveness().len() == all);
    world.until(Duration::from_secs(20), met);
    world.loss = loss;
    let mut dead = BTreeSet::new();
    let mut deaths = 0;
    for step in 0..Duration::from_secs(3600).as_millis() / STEP.as_millis() {
        world.step();
        if step % (GREET.as_millis() / STEP.as_millis()) == 0 {
            let now = world.now;
            world.nodes.values_mut().for_each(|n| n.greet(now, &[]));
        }
        let mut now = BTreeSet::new();
        for (who, swim) in &world.nodes {
            let gone = swim.liveness().into_iter().filter(|(_, l)| *l == Liveness::Dead);
            now.extend(gone.map(|(whom, _)| (*who, whom)));
        }
        deaths += now.difference(&dead).count();
        dead = now;
    }
    deaths
}

#[test]
fn packets_lost_by_chance_kill_nobody() {
    for nodes in [3, 8] {
        let deaths = [5, 10, 30].map(|loss| false_deaths(nodes, loss));
        assert_eq!(deaths, [0, 0, 0], "{nodes} nodes, an hour at 5, 10, 30 % loss");
    }
}

#[test]
fn a_packet_cannot_speak_for_another() {
    let mut world = World::new(3);
    let now = world.now;
    let (_, packet) = world.nodes.get_mut(&id(1)).unwrap().poll().unwrap();
    let three = world.nodes.get_mut(&id(3)).unwrap();
    assert!(three.handle(now, Input::Packet(id(2), packet)).is_err());
    assert!(three.handle(now, Input::Packet(id(2), vec![0; 5])).is_err());
    assert!(three.liveness().is_empty());
}
