//! The data plane of a node: the real plan against a kernel that is a value.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::time::Instant;
use weft_ipam::ledger::Ledger;
use weft_proto::id::NodeId;
use weft_proto::names::VXLAN;

use super::agent::Agent;
use super::world::World;
use weft_agent::daemon::follow::{GATHER, SETTLING, WRITE};
use weft_agent::daemon::{SETTLE_AT_MOST, intent};
use weft_agent::nodes::peers::{PeerBook, departed};
use weft_dataplane::desired::{NodeFacts, desired, desired_pods};
use weft_dataplane::intent::Intent;
use weft_dataplane::model::{Observed, Target, Via};
use weft_dataplane::plan::plan;
use weft_host::machine;
use weft_mesh::net::PeerNet;

/// See the module.
pub(crate) struct Kernel {
    world: Arc<World>,
    number: usize,
    agent: Arc<Agent>,
    book: PeerBook,
    /// By what the kernel was made last, and where the machine was.
    made: Option<(Intent, IpAddr)>,
    /// What that came from: ledger, generation of the leases, place, whether the agent is young.
    seen: Option<(Arc<Ledger>, (u64, IpAddr, bool))>,
    /// The book of peers has changed since.
    learnt: bool,
}

impl Kernel {
    pub(crate) async fn new(world: &Arc<World>, number: usize, agent: &Arc<Agent>) -> Self {
        let book = PeerBook::open(&agent.process.machine.state_dir());
        let (world, agent) = (Arc::clone(world), Arc::clone(agent));
        Self { world, number, agent, book, made: None, seen: None, learnt: false }
    }

    /// As `daemon::follow::run`.
    pub(crate) async fn follow(mut self) {
        let agent = Arc::clone(&self.agent);
        let mut ledgers = agent.consensus.subscribe();
        let mut views = agent.mesh.watch();
        let mut leases = agent.ipam.watch();
        let (mut look_at, mut write_at) = (Instant::now(), Instant::now());
        let mut unwritten = false;
        let mut ranges = Vec::new();
        loop {
            let ledger = ledgers.borrow_and_update().clone();
            leases.borrow_and_update();
            if ledger.cluster().is_some() {
                agent.ipam.follow(&ledger);
                if ranges != ledger.ranges() {
                    ranges = ledger.ranges().to_vec();
                    agent.mesh.set_ranges(ranges.clone(), ledger.former_ranges().to_vec());
                }
                if Instant::now() >= look_at {
                    look_at = Instant::now() + GATHER;
                    self.welcome_back();
                    let view = views.borrow_and_update().clone();
                    let gone = departed(&view, &ledger);
                    if !gone.is_empty() {
                        agent.mesh.expire(&gone);
                    }
                    let news = self.book.learn(&view, agent.me);
                    unwritten |= news;
                    self.learnt |= news;
                    self.book.keep(|node| ledger.member(node).is_some());
                }
                if self.has_news(&ledger) {
                    self.publish(&ledger);
                }
                if unwritten && Instant::now() >= write_at {
                    write_at = Instant::now() + WRITE;
                    let book = self.book.clone();
                    unwritten =
                        !matches!(machine::blocking(move || book.store()).await, Ok(Ok(())));
                }
            }
            tokio::select! {
                changed = ledgers.changed() => if changed.is_err() { return },
                changed = async {
                    tokio::time::sleep_until(look_at).await;
                    views.changed().await
                } => if changed.is_err() { return },
                changed = leases.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(SETTLING) => {}
            }
        }
    }

    fn welcome_back(&self) {
        let agent = &self.agent;
        let removed = agent.mesh.removed(agent.consensus.ledger().members().map(|(node, _)| node));
        let ledger = agent.consensus.ledger();
        for node in removed.into_iter().filter(|node| ledger.member(*node).is_some()) {
            agent.mesh.unremove(node);
        }
    }

    /// False if all that an intent is made from is what it was the last time.
    fn has_news(&mut self, ledger: &Arc<Ledger>) -> bool {
        let young = self.agent.started.elapsed() < SETTLE_AT_MOST;
        let now = (self.agent.ipam.generation(), self.agent.mesh.ip(), young);
        let seen = self.seen.replace((Arc::clone(ledger), now));
        let same = seen.is_some_and(|(old, seen)| Arc::ptr_eq(&old, ledger) && seen == now);
        std::mem::take(&mut self.learnt) || !same
    }

    fn publish(&mut self, ledger: &Ledger) {
        let (agent, book) = (&self.agent, &self.book);
        let (peers, unknown) = intent::peers(ledger, book, agent.me, &[]);
        let settling = !unknown.is_empty() && agent.started.elapsed() < SETTLE_AT_MOST;
        let own = agent.own_addresses();
        let intent = agent.ipam.with_leases(|leases| {
            intent::intent(ledger, agent.me, peers, own, leases.values(), settling)
        });
        let now = (intent, agent.mesh.ip());
        // Nobody else changes this kernel, and one plan is enough.
        if self.made.as_ref() == Some(&now) {
            return;
        }
        let (intent, facts) = (&now.0, facts(agent));
        let (wanted, pods) = (desired(intent, &facts), desired_pods(intent));
        {
            let mut node = self.world.node(self.number);
            let plan = plan(&wanted, &pods, &node.kernel, intent.settling);
            for op in &plan.ops {
                node.kernel.apply(op);
            }
        }
        self.made = Some(now);
    }
}

fn facts(agent: &Agent) -> NodeFacts {
    NodeFacts {
        name: format!("n{}", agent.mesh.machine()),
        id: agent.me,
        device: Some("eth0".to_owned()),
        underlay: vec![ipnet::IpNet::new(agent.mesh.ip(), 8).unwrap()],
        mtu: 1450,
        vxlan_port: 6784,
        direct_routing: false,
        rp_filter_all: 1,
        accepts_ra: Vec::new(),
        lightweight: true,
        fast_path: false,
        avoids_anycast: false,
    }
}

/// Compares a kernel with the ledger: every block of another leads to where
/// its owner is, own blocks are unreachable but for pods, and nothing else leads anywhere. The
/// difference, if any.
pub(crate) fn difference(
    kernel: &Observed,
    ledger: &Ledger,
    agent: &Agent,
    places: &BTreeMap<NodeId, IpAddr>,
) -> Option<String> {
    let mut found: BTreeMap<_, _> = kernel
        .routes
        .iter()
        .filter_map(|((net, _), route)| match &route.to {
            Target::Nexthop(id) => Some((*net, kernel.nexthops.get(id).map(|n| n.via.clone()))),
            Target::Blackhole | Target::Unreachable | Target::Unknown => None,
        })
        .collect();
    for block in ledger.blocks().filter(|b| b.owner != agent.me) {
        let Some(&ip) = places.get(&block.owner) else {
            return Some(format!("{} belongs to {}, who is nowhere", block.prefix, block.owner));
        };
        match found.remove(&block.prefix) {
            Some(Some(Via::Tunnel { dst })) if dst == ip => {}
            other => return Some(format!("{} leads to {other:?}, not to {ip}", block.prefix)),
        }
    }
    if let Some((net, _)) = found.first_key_value() {
        return Some(format!("a route for {net}, which no other node owns"));
    }
    let unreachable = kernel.routes.iter().filter(|(_, route)| route.to == Target::Unreachable);
    let unreachable: BTreeSet<_> = unreachable.map(|((net, _), _)| *net).collect();
    let blocks: BTreeSet<_> = ledger.blocks_of(agent.me).map(|block| block.prefix).collect();
    if unreachable != blocks {
        return Some(format!("own blocks {blocks:?}, unreachable without a pod {unreachable:?}"));
    }
    let own: Vec<_> = agent.own_addresses();
    let bridge = kernel.addrs.keys().filter(|(dev, _)| dev != VXLAN);
    let bridge: Vec<_> = bridge.map(|(_, net)| net.addr()).collect();
    (own != bridge).then(|| format!("own addresses {own:?}, on the bridge {bridge:?}"))
}
