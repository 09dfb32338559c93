//! Calls and greetings of a simulated mesh, as in `mesh::dialer` and `mesh::handshake`.

use super::*;

impl SimMesh {
    fn hello(&self, peer: IpAddr) -> Hello {
        Hello {
            node: self.me,
            name: self.name.clone(),
            cluster: *lock(&self.member.cluster),
            ranges: read(&self.member.ranges),
            session: self.session,
            software: String::new(),
            observed: SocketAddr::new(peer, PORT),
            proof: [0; 32],
        }
    }

    fn judge(&self, peer: &Hello) -> Result<(), Failure> {
        let ranges = read(&self.member.ranges);
        let me = Facts {
            node: self.me,
            name: &self.name,
            session: self.session,
            cluster: *lock(&self.member.cluster),
            ranges: &ranges,
            former: &read(&self.member.former_ranges),
            namesake: self.namesake(peer),
        };
        judge(&me, peer)
    }

    /// As `handshake::prove`.
    fn has_met(&self, peer: &Hello) {
        lock(&self.member.met).note(peer, Instant::now().into_std());
    }

    /// As `State::namesake`: a node that is known by this name is not kept out by what is only said
    /// of another.
    fn namesake(&self, peer: &Hello) -> Option<NodeId> {
        let is_known = lock(&self.gossip.records)
            .get(peer.node)
            .is_some_and(|record| record.name == peer.name);
        let pool = lock(&self.connections.pool);
        self.gossip.view.borrow().members.values().find_map(|m| {
            let other = m.record.node != peer.node && m.record.node != self.me;
            let live = m.record.name == peer.name && m.liveness != Liveness::Dead;
            let counts = !is_known || pool.contains_key(&m.record.node);
            (other && live && counts).then_some(m.record.node)
        })
    }

    /// A connection is in use from now on.
    fn started(self: &Arc<Self>, peer: &Arc<Self>, ip: IpAddr, outbound: bool) {
        let (session, now) = (peer.session, Instant::now());
        let conn = Conn {
            session,
            ip,
            peer: Arc::downgrade(peer),
            heard: now,
            since: now,
            outbound,
            spoken: false,
            held: None,
        };
        let before = lock(&self.connections.pool).insert(peer.me, conn);
        if before.is_some_and(|before| before.session != session) {
            self.network.upset();
        }
        self.holds_admitted(peer.me, ip);
        self.network.trace.say(|| {
            format!("n{} lets in n{} as {}", self.machine(), peer.machine(), peer.me.short())
        });
        lock(&self.gossip.records).connected(peer.me);
        let _ = self.gossip.swim.try_send(Input::Connected(peer.me, peer.session));
        self.renew([peer.me]);
    }

    /// Boxed, for whom it finds there may make it dial elsewhere.
    pub(super) fn dial(self: &Arc<Self>, ip: IpAddr) -> BoxFuture<'_, Result<NodeId, String>> {
        Box::pin(self.call_at(ip))
    }

    async fn call_at(self: &Arc<Self>, ip: IpAddr) -> Result<NodeId, String> {
        let from = self.machine();
        let network = Arc::clone(&self.network);
        let work = async {
            let peer = network.stream(from, ip).await;
            if peer.machine() == from {
                return Err("this is this node itself".to_owned());
            }
            if !self.meets(peer.me) || !peer.meets(self.me) {
                return Err("one has not been let in yet, and the other never met it".to_owned());
            }
            let (serving, hello, back) = (Arc::clone(&peer), self.hello(ip), self.seen_at());
            let caller = Arc::clone(self);
            let judged = peer.process.spawn(async move {
                let own = serving.hello(back);
                serving.has_met(&hello);
                let judged = match serving.judge(&hello) {
                    Ok(()) => serving.check_clone(&hello, back).await,
                    Err(failure) => {
                        if failure.code == Failure::CLONE {
                            serving.met_copy(&hello);
                        }
                        Err(failure)
                    }
                };
                if judged.is_ok() {
                    serving.started(&caller, back, false);
                }
                (judged, own)
            });
            let Ok(judged) = judged.await else { return std::future::pending().await };
            network.stream(peer.machine(), back).await;
            let (judged, other) = judged;
            self.has_met(&other);
            let judged = match judged {
                Ok(()) => {
                    let mut judged = self.judge(&other);
                    if judged.is_ok() {
                        self.member.let_in.store(true, Ordering::Relaxed);
                        judged = self.check_clone(&other, ip).await;
                    }
                    judged.inspect_err(|failure| {
                        peer.disconnect(self.me);
                        if failure.code == Failure::CLONE {
                            peer.told_copied(self.me, failure.message.clone());
                        }
                    })
                }
                Err(failure) => {
                    if failure.code == Failure::CLONE && other.node == self.me {
                        self.met_copy(&other);
                    } else if failure.code == Failure::CLONE {
                        self.told_copied(other.node, failure.message.clone());
                    }
                    Err(failure)
                }
            };
            judged
                .inspect_err(|failure| *lock(&self.member.refused) = Some(failure.clone()))
                .map_err(|failure| failure.message)?;
            self.started(&peer, ip, true);
            Ok(peer.me)
        };
        let node = timeout(DEADLINE, work).await.map_err(|_| "no answer".to_owned())??;
        *lock(&self.member.refused) = None;
        let mesh = Arc::clone(self);
        self.process.spawn(async move { mesh.exchange(node).await });
        Ok(node)
    }

    /// As `dialer::dial_node`.
    async fn dial_node(self: &Arc<Self>, node: NodeId) -> bool {
        for ip in self.addresses_of(node) {
            let found = self.dial(ip).await.is_ok_and(|found| found == node);
            if found || lock(&self.connections.pool).contains_key(&node) {
                return true;
            }
        }
        false
    }

    /// As `State::addresses_of`.
    pub(super) fn addresses_of(&self, node: NodeId) -> Vec<IpAddr> {
        let known = lock(&self.gossip.records).get(node).map(|r| r.underlay.clone());
        known.or_else(|| self.connections.places.get(&node).cloned()).unwrap_or_default()
    }

    /// As `dialer::reach`: dials unless somebody does already, or the last failure is too fresh.
    pub(super) async fn reach(self: &Arc<Self>, node: NodeId) -> Result<(), String> {
        if lock(&self.connections.pool).contains_key(&node) {
            return Ok(());
        }
        if self.addresses_of(node).is_empty() {
            return Err("nobody knows where it is".to_owned());
        }
        let mut running = {
            let mut dials = lock(&self.connections.dials);
            let dial = dials.entry(node).or_default();
            if dial.not_before.is_some_and(|t| t > Instant::now()) {
                return Err("failed a moment ago".to_owned());
            }
            match &dial.running {
                Some(running) => running.clone(),
                None => {
                    let (tell, hear) = watch::channel(false);
                    dial.running = Some(hear.clone());
                    let mesh = Arc::clone(self);
                    self.process.spawn(async move {
                        let found = mesh.dial_node(node).await;
                        mesh.dialled(node, found);
                        tell.send_replace(true);
                    });
                    hear
                }
            }
        };
        let _ = running.wait_for(|done| *done).await;
        if lock(&self.connections.pool).contains_key(&node) {
            Ok(())
        } else {
            Err("not reached".to_owned())
        }
    }

    /// As `dialer::finish`.
    fn dialled(&self, node: NodeId, found: bool) {
        let mut dials = lock(&self.connections.dials);
        if found {
            dials.remove(&node);
            return;
        }
        let dial = dials.entry(node).or_default();
        dial.running = None;
        dial.failures += 1;
        let wait = pause(dial.failures, machine::rng().random());
        dial.not_before = Some(Instant::now() + wait);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::check::Checker;
    use crate::host::Installed;
    use crate::machine::Machine;
    use crate::mesh::net::SimNet;
    use crate::trace::Trace;

    fn network() -> Arc<Network> {
        let trace = Arc::new(Trace::new(false));
        Network::new(Arc::clone(&trace), Checker::new(trace))
    }

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn start(network: &Arc<Network>, number: u8, session: u64) -> Arc<SimMesh> {
        let config = SimMeshConfig {
            me: node(number),
            name: format!("n{number}"),
            session,
            ranges: Vec::new(),
            ip: IpAddr::from([192, 0, 2, number]),
            targets: Vec::new(),
            duplicate: None,
            quarantine: Duration::ZERO,
            places: BTreeMap::new(),
        };
        SimMesh::start(config, &Process::new(Machine::new(number.into())), network)
    }

    #[tokio::test(start_paused = true)]
    async fn the_view_follows_what_changes() {
        use Liveness::{Alive, Dead};
        let _installed = Installed::new(1);
        let mesh = start(&network(), 1, 1);
        let [me, a, b, other] = [1, 2, 3, 4].map(node);
        let seen = || {
            let view = SimNet(mesh.clone()).view();
            [me, a, b].map(|node| view.members.get(&node).map(|member| member.liveness))
        };
        assert_eq!(seen(), [Some(Alive), None, None]);
        mesh.take_records(other, vec![NodeRecord::new(a, "a", 1), NodeRecord::new(b, "b", 1)]);
        assert_eq!(seen(), [Some(Alive), Some(Dead), Some(Dead)]);
        assert_eq!(mesh.take_liveness(BTreeMap::from([(a, Alive), (b, Dead)])), [b]);
        mesh.refresh_view();
        assert_eq!(seen(), [Some(Alive), Some(Alive), Some(Dead)]);
        assert!(mesh.take_liveness(BTreeMap::new()).is_empty());
        mesh.expire(&[b]);
        assert_eq!(seen(), [Some(Alive), Some(Dead), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_holds_until_something_ends_it() {
        let _installed = Installed::new(1);
        let network = network();
        let (one, other) = (start(&network, 1, 1), start(&network, 2, 1));
        one.started(&other, other.ip(), true);
        other.started(&one, one.ip(), false);
        tokio::time::sleep(2 * IDLE).await;
        assert!(one.is_connected(&other) && other.is_connected(&one));
        network.cut(1, 2, true);
        network.cut(2, 1, true);
        tokio::time::sleep(2 * IDLE).await;
        assert!(!one.is_connected(&other) && !other.is_connected(&one));
    }

    /// Without one nobody would look whether the two ends can still talk.
    #[tokio::test(start_paused = true)]
    async fn whatever_ends_a_connection_is_an_upset() {
        const HOME: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
        const SEEN: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 2));
        const ELSEWHERE: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 51, 100, 2));
        type End = fn(&Network, &Arc<SimMesh>, &Arc<SimMesh>);
        let ends: [(&str, IpAddr, End); 6] = [
            ("one way is cut", HOME, |network, _, _| network.cut(2, 1, true)),
            ("it moves", HOME, |_, other, _| other.move_to(ELSEWHERE)),
            ("it is seen elsewhere", SEEN, |network, _, _| network.translate(2, ELSEWHERE)),
            ("it is seen where it is", SEEN, |network, _, _| network.heal()),
            ("it hangs up", HOME, |_, other, _| assert!(other.disconnect(node(1)))),
            ("it lets in a later life", HOME, |_, other, later| {
                other.started(later, later.ip(), false);
            }),
        ];
        let _installed = Installed::new(1);
        for (what, at, end) in ends {
            let network = network();
            network.translate(2, SEEN);
            let (one, later) = (start(&network, 1, 1), start(&network, 1, 2));
            let other = start(&network, 2, 1);
            one.started(&other, at, true);
            other.started(&one, one.ip(), false);
            let holds = || {
                one.keep_alive();
                lock(&one.connections.pool)[&other.me].held == Some(network.upsets())
            };
            assert!(holds(), "until {what}");
            end(&network, &other, &later);
            assert!(!holds(), "{what}");
        }
    }

    /// Hundreds of nodes know each other.
    #[tokio::test(start_paused = true)]
    async fn a_record_is_in_memory_once() {
        let _installed = Installed::new(1);
        let network = network();
        let meshes = [1, 2].map(|number| start(&network, number, 1));
        for version in [1, 2] {
            let record = NodeRecord { version, ..NodeRecord::new(node(3), "n3", 1) };
            let [a, b] = meshes.each_ref().map(|mesh| {
                mesh.take_records(node(4), vec![record.clone()]);
                Arc::clone(&SimNet(Arc::clone(mesh)).view().members[&node(3)].record)
            });
            assert!(Arc::ptr_eq(&a, &b) && *a == record);
        }
    }

    /// A machine was installed anew, and this node has not heard that its former identity is dead.
    #[tokio::test(start_paused = true)]
    async fn who_is_known_by_its_name_is_let_in_whatever_is_said_of_a_namesake() {
        let _installed = Installed::new(1);
        let mesh = start(&network(), 1, 1);
        let [former, node, other] = [2, 3, 4].map(node);
        let tell = |node| mesh.take_records(other, vec![NodeRecord::new(node, "n2", 1)]);
        let hello = Hello { node, name: "n2".to_owned(), ..mesh.hello(mesh.ip()) };
        let judged = || mesh.judge(&hello).map_err(|failure| failure.code);
        lock(&mesh.gossip.liveness).insert(former, Liveness::Alive);
        tell(former);
        assert_eq!(judged(), Err(Failure::NAME));
        tell(node);
        assert_eq!(judged(), Ok(()));
    }
}
