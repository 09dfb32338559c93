//! Two machines with one key in a simulated mesh, as in `mesh::handshake` and `mesh::state`.

use super::*;
use weft_cluster::identity::duplicate::IdentitySource;
use weft_mesh::membership::duplicate_identity::{DuplicateIdentity, is_confirmed};
use weft_mesh::transport::handshake::{ASK, PROBE};

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

fn at(ip: IpAddr) -> SocketAddr {
    SocketAddr::new(ip, PORT)
}

impl SimMesh {
    /// As `handshake::check_clone`.
    pub(super) async fn check_clone(
        self: &Arc<Self>,
        peer: &Hello,
        from: IpAddr,
    ) -> Result<(), Failure> {
        let refuse = |message: String| Err(Failure { code: Failure::CLONE, message });
        let known = lock(&self.connections.pool).get(&peer.node).cloned();
        let holder = match known {
            Some(old) if old.session == peer.session => return Ok(()),
            Some(old) if self.answers(peer.node).await => Some(old),
            old => {
                // Not a newer one that has taken its place meanwhile.
                let old = old.map(|conn| conn.session);
                if old.is_some() && self.session_of(peer.node) == old {
                    self.disconnect(peer.node);
                    self.holds_lost(peer.node);
                }
                self.elsewhere(peer, from).await
            }
        };
        if self.session_of(peer.node) == Some(peer.session) {
            return Ok(());
        }
        if let Some(holder) = holder {
            lock(&self.ledger.holds).refused(peer.node, at(from), at(holder.ip), now());
            return refuse(format!("another machine answers at {}", holder.ip));
        }
        match lock(&self.ledger.holds).held(peer.node, at(from), now(), self.member.quarantine) {
            None => Ok(()),
            Some(held) => refuse(format!("another machine was at {}", held.holder)),
        }
    }

    async fn answers(&self, node: NodeId) -> bool {
        match Frame::new(&Echo(Vec::new())) {
            Ok(echo) => self.request(node, echo, PROBE).await.is_some(),
            Err(_) => false,
        }
    }

    /// As `handshake::elsewhere`.
    async fn elsewhere(self: &Arc<Self>, peer: &Hello, from: IpAddr) -> Option<Conn> {
        let known = lock(&self.gossip.records).get(peer.node).map(|record| record.incarnation);
        let dead =
            known.is_some() && lock(&self.gossip.liveness).get(&peer.node) == Some(&Liveness::Dead);
        let places = self.addresses_of(peer.node);
        if dead || places.contains(&from) || known == Some(peer.session) {
            return None;
        }
        let call = async {
            for place in places {
                if self.dial(place).await.is_ok_and(|node| node == peer.node) {
                    return lock(&self.connections.pool).get(&peer.node).cloned();
                }
            }
            None
        };
        let found = timeout(ASK, call).await.ok()??;
        Some(found).filter(|conn| conn.session != peer.session)
    }

    /// As `handshake::met_copy`.
    pub(super) fn met_copy(&self, other: &Hello) {
        if self.session >= other.session {
            self.told_copied(self.me, "the other machine itself".to_owned());
        }
    }

    /// As `State::told_copied`.
    pub(super) fn told_copied(&self, by: NodeId, said: String) {
        lock(&self.gossip.told).refused(by, said, now());
        self.judge_copied();
    }

    fn vouching(&self) -> Vec<(NodeId, std::time::Instant)> {
        let (pool, now) = (lock(&self.connections.pool), Instant::now());
        let sure = pool.iter().filter(|(_, c)| is_confirmed(c.outbound, c.spoken, now - c.since));
        sure.map(|(node, c)| (*node, c.since.into_std())).collect()
    }

    /// As `State::judge_copied`.
    pub(super) fn judge_copied(&self) {
        // Who was told nothing need not know who vouches for it.
        let refused = !lock(&self.gossip.told).refusers().is_empty();
        let verdict = refused.then(|| self.vouching()).and_then(|vouching| {
            lock(&self.gossip.told).verdict(self.me, &vouching, now(), self.member.quarantine)
        });
        self.gossip.duplicate.send_if_modified(|before| {
            let differs = *before != verdict;
            if before.is_some() != verdict.is_some() {
                let (number, is) = (self.machine(), verdict.is_some());
                self.network.trace.say(|| format!("n{number} takes itself for a copy: {is}"));
            }
            *before = verdict;
            differs
        });
    }

    /// As `State::meets`.
    pub(super) fn meets(&self, node: NodeId) -> bool {
        if self.connections.places.contains_key(&node)
            || lock(&self.gossip.records).get(node).is_some()
        {
            return true;
        }
        let (past, let_in, age) =
            (!self.connections.places.is_empty(), self.is_admitted(), self.started.elapsed());
        lock(&self.gossip.told).may_meet(node, past, let_in, age, now())
    }

    /// As `conn::started` and `conn::ended`.
    pub(super) fn holds_admitted(&self, node: NodeId, ip: IpAddr) {
        lock(&self.ledger.holds).admitted(node, at(ip), now());
    }

    pub(super) fn holds_lost(&self, node: NodeId) {
        lock(&self.ledger.holds).lost(node, now());
    }
}

impl IdentitySource for SimMesh {
    fn duplicate_identity(&self) -> watch::Receiver<Option<DuplicateIdentity>> {
        self.gossip.duplicate.subscribe()
    }

    fn is_admitted(&self) -> bool {
        self.member.let_in.load(Ordering::Relaxed) || !self.vouching().is_empty()
    }

    fn peers_with_verdict(&self) -> BTreeSet<NodeId> {
        let vouching = self.vouching().into_iter().map(|(node, _)| node);
        vouching.chain(lock(&self.gossip.told).refusers()).collect()
    }
}
