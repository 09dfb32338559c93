//! Records between simulated nodes, as in `mesh::sync`.

use super::*;

impl SimMesh {
    /// As `sync::leaves`.
    pub(super) fn leaves(&self, from: NodeId, asked: &SyncSummary) -> SyncLeaves {
        self.ledger.on_head.notify(from, asked.ledger);
        let head = *lock(&self.ledger.head);
        lock(&self.gossip.records).leaves(asked, head)
    }

    /// As `sync::part`.
    pub(super) fn part(&self, from: NodeId, part: SyncPart) -> Result<SyncPartReply, Failure> {
        self.ledger.on_head.notify(from, part.ledger);
        let (alive, head) = (part.alive, *lock(&self.ledger.head));
        let (reply, member_states) = lock(&self.gossip.records).compare_part(part, head)?;
        self.told_standings(from, alive, member_states);
        Ok(reply)
    }

    fn told_standings(&self, from: NodeId, alive: u32, member_states: Vec<MemberState>) {
        if !member_states.is_empty() {
            let _ = self.gossip.swim.try_send(Input::MemberTable { from, alive, member_states });
        }
    }

    /// As `sync::exchange`: compares with one peer.
    pub(super) async fn exchange(self: &Arc<Self>, node: NodeId) {
        let Ok(_turn) = self.gossip.exchanging.acquire().await else { return };
        let head = *lock(&self.ledger.head);
        let summary = lock(&self.gossip.records).summary(head);
        let Ok(frame) = Frame::new(&summary) else { return };
        let Some(reply) = self.request(node, frame, PATIENCE).await else { return };
        let Ok(leaves) = reply.decode::<SyncLeaves>() else { return };
        self.ledger.on_head.notify(node, leaves.ledger);
        if leaves.leaves.is_empty() {
            return;
        }
        let Some(part) = lock(&self.gossip.records).part(&leaves, head) else { return };
        let Ok(frame) = Frame::new(&part) else { return };
        let Some(reply) = self.request(node, frame, PATIENCE).await else { return };
        let Ok(reply) = reply.decode::<SyncPartReply>() else { return };
        let SyncPartReply { records, wanted, member_states, alive, ledger } = reply;
        let doubts = records.iter().any(|record| record.node == self.me);
        self.take_records(node, records);
        self.ledger.on_head.notify(node, ledger);
        let owed = lock(&self.gossip.records).owed(&wanted, doubts);
        rumors(&owed).into_iter().for_each(|rumor| self.send(node, rumor));
        let member_states = lock(&self.gossip.records).of_known(member_states, &[]);
        self.told_standings(node, alive, member_states);
    }

    /// As `sync::take_records`.
    pub(super) fn take_records(&self, from: NodeId, records: Vec<NodeRecord>) {
        let records = records.into_iter().map(|record| self.network.share(record));
        let taken = {
            let pool = lock(&self.connections.pool);
            lock(&self.gossip.records).take(from, records, |node| pool.contains_key(&node))
        };
        lock(&self.gossip.doubted).extend(taken.doubted);
        if let Some(incarnation) = taken.overtaken {
            let _ = self.gossip.swim.try_send(Input::NewLife(incarnation));
        }
        if taken.fresh.is_empty() {
            return;
        }
        lock(&self.gossip.fresh).extend(&taken.fresh);
        self.gossip.fresh_wake.notify_one();
        self.renew(taken.fresh.into_keys());
    }
}

/// As `sync::rumor_loop`.
pub(super) async fn rumor_loop(mesh: Arc<SimMesh>) {
    loop {
        mesh.gossip.fresh_wake.notified().await;
        tokio::time::sleep(COALESCE).await;
        let fresh = std::mem::take(&mut *lock(&mesh.gossip.fresh));
        let mut groups: BTreeMap<Option<NodeId>, Vec<NodeRecord>> = BTreeMap::new();
        {
            let records = lock(&mesh.gossip.records);
            for (node, from) in fresh {
                if let Some(record) = records.get(node) {
                    groups.entry(from).or_default().push(record.clone());
                }
            }
        }
        for (from, records) in groups {
            let own = records.iter().any(|r| r.node == mesh.me);
            let count = if own { usize::MAX } else { FAN_OUT };
            for rumor in rumors(&records) {
                for node in mesh.some_peers(count, from) {
                    mesh.send(node, rumor.clone());
                }
            }
        }
    }
}

/// As `sync::anti_entropy_loop`.
pub(super) async fn anti_entropy(mesh: Arc<SimMesh>) {
    loop {
        tokio::time::sleep(interval(machine::rng().random())).await;
        if let Some(node) = mesh.some_peers(1, None).pop() {
            mesh.exchange(node).await;
        }
        let doubted = std::mem::take(&mut *lock(&mesh.gossip.doubted));
        for node in doubted.into_iter().take(DOUBTED) {
            let known = lock(&mesh.connections.pool).contains_key(&node);
            if known {
                mesh.exchange(node).await;
            }
        }
    }
}
