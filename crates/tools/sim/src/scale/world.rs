//! The event queue and the handlers of each event, which mirror the tasks of the real mesh.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, IteratorRandom};
use rand::{RngExt, SeedableRng};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{LedgerHead, MemberState, NodeRecord};

use super::host::{Conn, Host, record_of};
use super::sync_interval;
use super::wire::{self, Msg};
use weft_mesh::dialling::backoff::retry_delay;
use weft_mesh::dialling::density::{self, MAX_FULL_MESH_SIZE, MIN_NEIGHBORS};
use weft_mesh::membership::swim::{ANNOUNCE_INTERVAL, Input};
use weft_mesh::membership::timer::TimerEntry;
use weft_mesh::records::table::Records;
use weft_mesh::tasks::dialer::MAINTENANCE_INTERVAL;
use weft_mesh::tasks::sync::{COALESCE_DELAY, MAX_RUMOR_RECORDS, RUMOR_FANOUT};
use weft_mesh::transport::pool::SILENCE_TIMEOUT;
use weft_mesh::transport::tls::{HANDSHAKE_TIMEOUT, QUIC_IDLE_TIMEOUT};

/// How far ahead SWIM timers are kept; later ones are dropped. It is longer than any scenario.
const TIMER_HORIZON: Duration = Duration::from_secs(3600);

enum Event {
    Deliver(NodeId, Msg),
    SwimTimer,
    Announce,
    Maintain,
    Rumor,
    AntiEntropy,
    DialTarget(usize, u32),
    /// A dial to this node has finished, successfully or not.
    DialFinished(NodeId, bool),
}

/// An event for one session (agent run) of a simulated node.
struct HostEvent {
    host: usize,
    session: u64,
    event: Event,
}

/// The simulated nodes, their network and the virtual clock.
pub struct World {
    start: Instant,
    pub(super) now: Duration,
    queue: BinaryHeap<Reverse<TimerEntry<Duration, HostEvent>>>,
    seq: u64,
    pub(super) hosts: Vec<Host>,
    index: HashMap<NodeId, usize>,
    rng: SmallRng,
    pub(super) partitioned: bool,
}

impl World {
    /// Creates `count` nodes that have not started yet.
    pub(super) fn new(count: usize, seed: u64) -> Self {
        let hosts: Vec<_> = (0..count).map(|index| Host::new(index, 1_000_000)).collect();
        Self {
            start: Instant::now(),
            now: Duration::ZERO,
            queue: BinaryHeap::new(),
            seq: 0,
            index: hosts.iter().enumerate().map(|(index, host)| (host.me, index)).collect(),
            hosts,
            rng: SmallRng::seed_from_u64(seed),
            partitioned: false,
        }
    }

    /// Creates a converged cluster: all nodes know each other and have their target number of
    /// connections.
    pub(super) fn converged(count: usize, seed: u64) -> Self {
        let mut world = Self::new(count, seed);
        let mut records = Records::new(record_of(0, 1_000_000));
        (1..count).for_each(|index| {
            records.offer(record_of(index, 1_000_000));
        });
        for host in &mut world.hosts {
            host.records = records.clone_for(host.me);
        }
        let member_states: Vec<_> = records
            .iter()
            .map(|r| MemberState {
                node: r.node,
                session: r.incarnation,
                rejoins: 0,
                incarnation: 0,
                down: false,
            })
            .collect();
        let now = world.instant();
        let fill = |hosts: &mut [Host]| {
            for host in hosts {
                let alive = u32::try_from(count).unwrap_or(u32::MAX);
                let others = member_states.iter().filter(|s| s.node != host.me).copied().collect();
                let input = Input::MemberTable { from: host.me, alive, member_states: others };
                let _ = host.swim.handle(now, input);
                host.swim.announce(now, &[]);
            }
        };
        let half = count / 2;
        let (one, two) = world.hosts.split_at_mut(half);
        std::thread::scope(|scope| {
            scope.spawn(|| fill(one));
            fill(two);
        });
        for a in 0..count {
            while world.hosts[a].conns.len() < MIN_NEIGHBORS.min(count - 1)
                || (count <= MAX_FULL_MESH_SIZE && world.hosts[a].conns.len() < count - 1)
            {
                let b = world.rng.random_range(0..count);
                if a != b && !world.hosts[a].conns.contains_key(&world.hosts[b].me) {
                    world.connect(a, b);
                }
            }
        }
        for host in &mut world.hosts {
            while host.swim.poll().is_some() {}
        }
        (0..count).for_each(|host| world.start_tasks(host));
        world
    }

    fn connect(&mut self, a: usize, b: usize) {
        let now = self.instant();
        for (here, peer_index) in [(a, b), (b, a)] {
            let (peer, session) = (self.hosts[peer_index].me, self.hosts[peer_index].session);
            let used = self.now;
            let host = &mut self.hosts[here];
            host.conns.insert(peer, Conn { last_used: used, silent_since: None });
            host.dials.remove(&peer);
            host.records.on_connected(peer);
            let _ = host.swim.handle(now, Input::Connected(peer, session));
        }
    }

    /// Starts a node's tasks.
    pub(super) fn start_tasks(&mut self, host: usize) {
        self.hosts[host].up = true;
        let random = Duration::from_secs_f64(self.rng.random());
        self.schedule_after(host, random.mul_f64(ANNOUNCE_INTERVAL.as_secs_f64()), Event::Announce);
        let random = Duration::from_secs_f64(self.rng.random());
        self.schedule_after(
            host,
            random.mul_f64(MAINTENANCE_INTERVAL.as_secs_f64()),
            Event::Maintain,
        );
        let delay = sync_interval(self.rng.random());
        self.schedule_after(host, delay, Event::AntiEntropy);
        self.dial_targets(host);
        self.flush_swim(host);
    }

    /// Adds a node, or resets one to a new session. It only knows `targets`.
    pub(super) fn reset_host(&mut self, host: usize, session: u64, targets: Vec<usize>) {
        if host == self.hosts.len() {
            self.hosts.push(Host::new(host, session));
            self.index.insert(self.hosts[host].me, host);
        }
        let traffic = (self.hosts[host].load.sent, self.hosts[host].load.received);
        let side = self.hosts[host].side;
        self.hosts[host] = Host::new(host, session);
        (self.hosts[host].load.sent, self.hosts[host].load.received) = traffic;
        self.hosts[host].side = side;
        self.hosts[host].targets = targets;
    }

    fn instant(&self) -> Instant {
        self.start + self.now
    }

    fn schedule_after(&mut self, host: usize, after: Duration, event: Event) {
        self.schedule_at(host, self.now + after, event);
    }

    fn schedule_at(&mut self, host: usize, at: Duration, event: Event) {
        self.seq += 1;
        let session = self.hosts[host].session;
        let what = HostEvent { host, session, event };
        self.queue.push(Reverse(TimerEntry { at, seq: self.seq, event: what }));
    }

    /// Advances the simulation by `time`.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some(Reverse(due)) = self.queue.peek() {
            if due.at > end {
                break;
            }
            let Some(Reverse(due)) = self.queue.pop() else { break };
            self.now = due.at;
            let host_event = due.event;
            let host = &self.hosts[host_event.host];
            if host.up && host.session == host_event.session {
                self.handle(host_event.host, host_event.event);
            }
        }
        self.now = end;
    }

    /// Runs until `done` returns true, checking every `step`. Returns the time that took, or `None`
    /// if it exceeded `limit`.
    pub(super) fn run_until(
        &mut self,
        step: Duration,
        limit: Duration,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        while self.now - start < limit {
            self.run(step);
            if done(self) {
                return Some(self.now - start);
            }
        }
        None
    }

    fn can_reach(&self, a: usize, b: usize) -> bool {
        self.hosts[b].up && !(self.partitioned && self.hosts[a].side != self.hosts[b].side)
    }

    fn handle(&mut self, host: usize, event: Event) {
        let now = self.instant();
        match event {
            Event::Deliver(from, msg) => self.deliver(host, from, msg),
            Event::SwimTimer => {
                self.hosts[host].wake = Duration::MAX;
                self.hosts[host].swim.tick(now);
            }
            Event::Announce => {
                let node = &mut self.hosts[host];
                let generation = Some((node.records.generation(), node.swim.fingerprint()));
                let mut unknown_to_swim = Vec::new();
                if node.exchange.complete != generation {
                    let swim_members = node.swim.known_members();
                    let known = node.records.iter().filter(|r| !swim_members.contains(&r.node));
                    unknown_to_swim = known.map(|r| (r.node, r.incarnation)).collect();
                    node.exchange.complete = generation.filter(|_| unknown_to_swim.is_empty());
                }
                node.swim.announce(now, &unknown_to_swim);
                node.swim.timers.retain(|Reverse(due)| due.at < now + TIMER_HORIZON);
                node.swim.timers.shrink_to_fit();
                self.schedule_after(host, ANNOUNCE_INTERVAL, Event::Announce);
            }
            Event::Maintain => self.maintain(host),
            Event::Rumor => self.send_rumors(host),
            Event::AntiEntropy => {
                let delay = sync_interval(self.rng.random());
                self.schedule_after(host, delay, Event::AntiEntropy);
                let peer = self.hosts[host].conns.keys().copied().choose(&mut self.rng);
                if let Some(peer) = peer {
                    self.start_exchange(host, peer);
                }
            }
            Event::DialTarget(target_index, failures) => {
                self.maintain_target(host, target_index, failures);
            }
            Event::DialFinished(node, ok) => self.on_dial_finished(host, node, ok),
        }
        self.flush_swim(host);
    }

    /// Sends SWIM's pending packets and schedules its next timer.
    fn flush_swim(&mut self, host: usize) {
        while let Some((to, packet)) = self.hosts[host].swim.poll() {
            self.notify(host, to, Msg::Swim(packet));
        }
        if let Some(due) = self.hosts[host].deadline(self.start)
            && due < self.hosts[host].wake
        {
            let due = due.max(self.now);
            self.hosts[host].wake = due;
            self.schedule_at(host, due, Event::SwimTimer);
        }
    }

    /// Sends a message, dialing first if there is no connection.
    fn notify(&mut self, host: usize, to: NodeId, msg: Msg) {
        if self.hosts[host].conns.contains_key(&to) {
            return self.send(host, to, msg);
        }
        self.dial(host, to);
        if let Some(dial) = self.hosts[host].dials.get_mut(&to).filter(|d| d.running) {
            dial.waiting.push(msg);
        }
    }

    fn send(&mut self, host: usize, to: NodeId, msg: Msg) {
        let Some(peer) = self.index.get(&to).copied() else { return };
        let (bytes, acks) = msg.cost();
        let at = self.transmit(host, bytes);
        if self.can_reach(host, peer) {
            self.hosts[peer].load.received += bytes;
            self.hosts[peer].load.sent += acks;
            self.hosts[host].load.received += acks;
            let from = self.hosts[host].me;
            self.schedule_at(peer, at + wire::ONE_WAY_LATENCY, Event::Deliver(from, msg));
        }
        let now = self.now;
        if let Some(conn) = self.hosts[host].conns.get_mut(&to) {
            conn.last_used = now;
        }
    }

    /// Queues `bytes` on the host's uplink. Returns when the last byte is sent.
    fn transmit(&mut self, host: usize, bytes: u64) -> Duration {
        let node = &mut self.hosts[host];
        node.load.sent += bytes;
        let at = self.now.max(node.load.uplink_free)
            + Duration::from_micros(bytes / wire::UPLINK_BYTES_PER_US);
        node.load.uplink_free = at;
        at
    }

    /// Dials a known node unless a dial is in progress or backing off, like `dialer::get_or_dial`.
    fn dial(&mut self, host: usize, to: NodeId) {
        let now = self.now;
        let known = self.hosts[host].records.get(to).is_some() || self.is_target(host, to);
        let dial = self.hosts[host].dials.entry(to).or_default();
        if dial.running || dial.not_before > now || !known {
            return;
        }
        dial.running = true;
        let Some(peer) = self.index.get(&to).copied() else { return };
        let sent_at = self.transmit(host, wire::DIAL_BYTES);
        if !self.can_reach(host, peer) {
            return self.schedule_after(host, HANDSHAKE_TIMEOUT, Event::DialFinished(to, false));
        }
        self.hosts[peer].load.received += wire::DIAL_BYTES;
        self.hosts[peer].load.sent += wire::ACCEPT_BYTES;
        self.hosts[host].load.received += wire::ACCEPT_BYTES;
        self.hosts[peer].load.handshakes += 1;
        // The peer's single thread handles handshakes one at a time.
        let handshake_done = (sent_at + wire::ONE_WAY_LATENCY).max(self.hosts[peer].load.cpu_free)
            + wire::HANDSHAKE_CPU_TIME;
        self.hosts[peer].load.cpu_free = handshake_done;
        let done = handshake_done + wire::ONE_WAY_LATENCY * 3;
        let ok = done - now < HANDSHAKE_TIMEOUT;
        self.schedule_at(host, done.min(now + HANDSHAKE_TIMEOUT), Event::DialFinished(to, ok));
    }

    fn is_target(&self, host: usize, node: NodeId) -> bool {
        self.hosts[host].targets.iter().any(|t| self.hosts[*t].me == node)
    }

    fn on_dial_finished(&mut self, host: usize, node: NodeId, ok: bool) {
        let peer = self.index.get(&node).copied().filter(|peer| ok && self.can_reach(host, *peer));
        let waiting = self.hosts[host].dials.get_mut(&node).map(|d| std::mem::take(&mut d.waiting));
        let Some(peer) = peer else {
            let (now, random) = (self.now, self.rng.random());
            let dial = self.hosts[host].dials.entry(node).or_default();
            dial.running = false;
            dial.failures += 1;
            dial.not_before = now + retry_delay(dial.failures, random);
            return;
        };
        if self.hosts[host].conns.contains_key(&node) {
            self.hosts[host].dials.remove(&node);
        } else {
            self.connect(host, peer);
            self.start_exchange(host, node);
            self.flush_swim(peer);
        }
        waiting.into_iter().flatten().for_each(|msg| self.send(host, node, msg));
    }

    /// Starts dialing all of a node's configured targets.
    pub(super) fn dial_targets(&mut self, host: usize) {
        for target_index in 0..self.hosts[host].targets.len() {
            self.schedule_after(host, Duration::ZERO, Event::DialTarget(target_index, 0));
        }
    }

    fn maintain_target(&mut self, host: usize, target_index: usize, failures: u32) {
        let target = self.hosts[host].targets[target_index];
        let node = self.hosts[target].me;
        let here = &self.hosts[host];
        let is_sparse =
            here.conns.len() >= MIN_NEIGHBORS && here.swim.live_count() > MAX_FULL_MESH_SIZE;
        let is_satisfied =
            here.conns.contains_key(&node) || (is_sparse && here.considers_alive(node));
        if is_satisfied || target == host {
            return self.schedule_after(
                host,
                MAINTENANCE_INTERVAL,
                Event::DialTarget(target_index, 0),
            );
        }
        self.dial(host, node);
        let wait = retry_delay(failures + 1, self.rng.random());
        self.schedule_after(host, wait, Event::DialTarget(target_index, failures + 1));
    }

    /// Runs a node's periodic upkeep of its connections, like `dialer::maintain_loop`.
    fn maintain(&mut self, host: usize) {
        self.schedule_after(host, MAINTENANCE_INTERVAL, Event::Maintain);
        let instant = self.instant();
        let peers: Vec<NodeId> = self.hosts[host].conns.keys().copied().collect();
        let is_sparse = self.hosts[host].swim.live_count() >= MAX_FULL_MESH_SIZE;
        for peer in peers {
            self.hosts[host].load.sent += wire::KEEP_ALIVE_BYTES_PER_SEC;
            self.hosts[host].load.received += wire::KEEP_ALIVE_BYTES_PER_SEC;
            let peer_index = self.index[&peer];
            // A connection is silent if the peer has dropped it, or if it belongs to the peer's
            // previous session.
            let is_usable = self.can_reach(host, peer_index)
                && self.hosts[peer_index].conns.contains_key(&self.hosts[host].me);
            let now = self.now;
            let Some(conn) = self.hosts[host].conns.get_mut(&peer) else { continue };
            if is_usable {
                conn.silent_since = None;
                continue;
            }
            let silent = now - *conn.silent_since.get_or_insert(now);
            if silent > SILENCE_TIMEOUT {
                self.finish_exchange(host, peer);
            }
            if silent > QUIC_IDLE_TIMEOUT {
                self.hosts[host].conns.remove(&peer);
                let _ = self.hosts[host].swim.handle(instant, Input::Lost(peer));
            } else if silent > SILENCE_TIMEOUT && is_sparse {
                let _ = self.hosts[host].swim.handle(instant, Input::Silent(peer));
            }
        }
        let node = &self.hosts[host];
        let have = node.conns.len();
        let missing: Vec<NodeId> = if !is_sparse || have < MIN_NEIGHBORS {
            node.routed().filter(|n| !node.conns.contains_key(n)).collect()
        } else {
            Vec::new()
        };
        let me = node.me;
        for to in density::select_dials(me, &missing, have, !is_sparse, usize::MAX, &mut self.rng) {
            self.dial(host, to);
        }
        if is_sparse {
            let conns: Vec<_> =
                self.hosts[host].conns.iter().map(|(n, c)| (*n, self.now - c.last_used)).collect();
            for peer in density::select_closes(&conns, &[]) {
                let peer_index = self.index[&peer];
                for (a, b) in [(host, peer), (peer_index, me)] {
                    self.hosts[a].conns.remove(&b);
                    let _ = self.hosts[a].swim.handle(instant, Input::Closed(b));
                }
            }
        }
    }

    /// Gossips a node's changed records to its peers, like `sync::rumor_loop`.
    fn send_rumors(&mut self, host: usize) {
        let node = &mut self.hosts[host];
        node.rumor_due = false;
        let me = node.me;
        let mut groups: BTreeMap<Option<NodeId>, Vec<Arc<NodeRecord>>> = BTreeMap::new();
        for (fresh, from) in std::mem::take(&mut node.to_push) {
            if let Some(record) = node.records.get_shared(fresh) {
                groups.entry(from).or_default().push(Arc::clone(record));
            }
        }
        for (from, records) in groups {
            let own = records.iter().any(|r| r.node == me);
            let count = if own { usize::MAX } else { RUMOR_FANOUT };
            let peers: Vec<_> =
                self.hosts[host].conns.keys().filter(|n| Some(**n) != from).copied().collect();
            for chunk in records.chunks(MAX_RUMOR_RECORDS) {
                let rumor = Msg::rumor(chunk);
                for peer in peers.sample(&mut self.rng, count) {
                    self.send(host, *peer, rumor.clone());
                }
            }
        }
    }

    /// Starts an anti-entropy exchange, or queues it if two are already running.
    fn start_exchange(&mut self, host: usize, peer: NodeId) {
        if self.hosts[host].exchange.exchanging.len() >= 2 {
            let queued = &mut self.hosts[host].exchange.queued;
            if !queued.contains(&peer) {
                queued.push(peer);
            }
            return;
        }
        let peer_index = self.index.get(&peer).copied();
        if peer_index.is_some_and(|peer_index| self.can_reach(host, peer_index)) {
            self.hosts[host].exchange.exchanging.insert(peer);
        }
        let msg = self.hosts[host].summary();
        self.send(host, peer, msg);
    }

    fn finish_exchange(&mut self, host: usize, peer: NodeId) {
        self.hosts[host].exchange.exchanging.remove(&peer);
        if let Some(next) = self.hosts[host].exchange.queued.pop()
            && self.hosts[host].conns.contains_key(&next)
        {
            self.start_exchange(host, next);
        }
    }

    fn deliver(&mut self, host: usize, from: NodeId, msg: Msg) {
        let now = self.instant();
        if !self.hosts[host].conns.contains_key(&from) {
            return;
        }
        let head = LedgerHead::default();
        match msg {
            Msg::Swim(packet) => {
                let _ = self.hosts[host].swim.handle(now, Input::Packet(from, packet));
            }
            Msg::Rumor { records, .. } => self.merge_records(host, from, records.iter().cloned()),
            Msg::Summary(summary) => {
                let leaves = self.hosts[host].synced_records().leaves(&summary, head);
                self.send(host, from, Msg::Leaves(leaves));
            }
            Msg::Leaves(leaves) => {
                let part = self.hosts[host].synced_records().part(&leaves, head);
                match part {
                    Some(part) => self.send(host, from, Msg::Part(part)),
                    None => self.finish_exchange(host, from),
                }
            }
            Msg::Part(part) => {
                let records = self.hosts[host].synced_records();
                let Some(diff) = records.diff_part(&part) else { return };
                let reply = Msg::reply(diff, records.alive);
                self.send(host, from, reply);
                self.merge_member_states(host, from, part.alive, part.member_states);
            }
            Msg::Reply { records, wanted, member_states, alive, .. } => {
                self.merge_records(host, from, records);
                let node = &self.hosts[host];
                let wanted: Vec<_> =
                    wanted.iter().filter_map(|n| node.records.get_shared(*n).cloned()).collect();
                for chunk in wanted.chunks(MAX_RUMOR_RECORDS) {
                    self.send(host, from, Msg::rumor(chunk));
                }
                self.merge_member_states(host, from, alive, member_states);
                self.finish_exchange(host, from);
            }
        }
    }

    fn merge_member_states(
        &mut self,
        host: usize,
        from: NodeId,
        alive: u32,
        member_states: Vec<MemberState>,
    ) {
        if !member_states.is_empty() {
            let now = self.instant();
            let input = Input::MemberTable { from, alive, member_states };
            let _ = self.hosts[host].swim.handle(now, input);
        }
    }

    /// Merges node records from a peer, like `sync::merge_records`, but assumes that all nodes are
    /// honest.
    fn merge_records(
        &mut self,
        host: usize,
        from: NodeId,
        records: impl IntoIterator<Item = Arc<NodeRecord>>,
    ) {
        let now = self.instant();
        let node = &mut self.hosts[host];
        // No record needs to be verified.
        let merged = node.records.merge(from, records, |_| false);
        node.to_push.extend(merged.to_push);
        if let Some(incarnation) = merged.new_incarnation {
            let _ = node.swim.handle(now, Input::NewSession(incarnation));
        }
        if !node.to_push.is_empty() && !node.rumor_due {
            node.rumor_due = true;
            self.schedule_after(host, COALESCE_DELAY, Event::Rumor);
        }
    }

    /// Returns the total bytes that all nodes have sent.
    pub(super) fn traffic(&self) -> u64 {
        self.hosts.iter().map(|host| host.load.sent).sum()
    }
}
