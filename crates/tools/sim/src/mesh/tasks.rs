//! The background tasks of the simulated mesh, which mirror those of the real one.

use super::*;
use weft_host::merge_join::merge_join;

impl SimMesh {
    /// Stores the liveness that SWIM now reports. Returns the nodes that have died since the last
    /// call.
    pub(super) fn update_liveness(&self, now: BTreeMap<NodeId, Liveness>) -> Vec<NodeId> {
        let mut liveness = lock(&self.gossip.liveness);
        let changed: Vec<(NodeId, Option<Liveness>)> = merge_join(&*liveness, &now)
            .filter(|(_, before, now)| before != now)
            .map(|(node, _, now)| (*node, now.copied()))
            .collect();
        *liveness = now;
        lock(&self.gossip.changed).extend(changed.iter().map(|(node, _)| *node));
        let dead = changed.into_iter().filter(|(_, now)| *now == Some(Liveness::Dead));
        dead.map(|(node, _)| node).collect()
    }
}

/// Runs the SWIM membership protocol, like `membership::task::run`.
pub(super) async fn membership_loop(mesh: Arc<SimMesh>, mut inputs: mpsc::Receiver<Input>) {
    let mut swim = Swim::new(mesh.me, mesh.session, machine::rng().random());
    let mut next_announce = Instant::now() + ANNOUNCE_INTERVAL;
    let (mut seen, mut complete) = (0, None);
    loop {
        let wake =
            swim.deadline().map_or(next_announce, |due| Instant::from_std(due).min(next_announce));
        let input = tokio::select! {
            input = inputs.recv() => match input {
                Some(input) => Some(input),
                None => return,
            },
            () = tokio::time::sleep_until(wake) => None,
        };
        let now = Instant::now();
        if let Some(input) = input {
            // A packet that arrives too late is an error, which is ignored.
            let _ = swim.handle(now.into_std(), input);
        }
        swim.tick(now.into_std());
        if now >= next_announce {
            next_announce = now + ANNOUNCE_INTERVAL;
            {
                let pool = lock(&mesh.connections.pool);
                swim.retain_connected(|node| pool.contains_key(&node));
            }
            let generation = (lock(&mesh.gossip.records).generation(), swim.fingerprint());
            let mut unknown_to_swim = Vec::new();
            if complete != Some(generation) {
                let swim_members = swim.known_members();
                let records = lock(&mesh.gossip.records);
                let known = records.iter().filter(|r| !swim_members.contains(&r.node));
                unknown_to_swim = known.map(|r| (r.node, r.incarnation)).collect();
                complete = unknown_to_swim.is_empty().then_some(generation);
            }
            swim.announce(now.into_std(), &unknown_to_swim);
        }
        while let Some((to, packet)) = swim.poll() {
            if let Ok(frame) = Frame::new(&SwimFrame(packet)) {
                mesh.send(to, frame);
            }
        }
        let fingerprint = swim.fingerprint();
        if fingerprint == seen {
            continue;
        }
        seen = fingerprint;
        lock(&mesh.gossip.records).set_member_states(swim.member_states());
        for node in mesh.update_liveness(swim.liveness()) {
            let mesh = Arc::clone(&mesh);
            spawn(async move {
                let Ok(echo) = Frame::new(&Echo(Vec::new())) else { return };
                let known = lock(&mesh.connections.pool).contains_key(&node);
                if known && mesh.request(node, echo, DEAD_CHECK_TIMEOUT).await.is_none() {
                    mesh.drop_conn(node, Input::Closed(node));
                }
            });
        }
        mesh.refresh_view();
    }
}

/// Updates the membership view whenever it is stale, at a limited rate, like `state::view_loop`.
pub(super) async fn view_loop(mesh: Arc<SimMesh>) {
    loop {
        mesh.gossip.view_stale.notified().await;
        mesh.update_view();
        let members = u32::try_from(mesh.gossip.view.borrow().members.len()).unwrap_or(u32::MAX);
        tokio::time::sleep(VIEW_DELAY_PER_MEMBER * members).await;
    }
}

/// Keeps a connection to one configured peer, like `dialer::maintain_target`.
pub(super) async fn maintain_target(mesh: Arc<SimMesh>, target: usize) {
    let mut failures = 0;
    loop {
        let seen = mesh.network.nat_address(target);
        let Some(target) = mesh.network.resolve(target) else { return };
        let is_to_target = |conn: &Conn| conn.ip == target || Some(conn.ip) == seen;
        let known = lock(&mesh.connections.pool).values().any(is_to_target);
        let (is_sparse, has_enough_neighbors) = {
            let view = mesh.gossip.view.borrow();
            let alive = view.members.values().filter(|m| m.liveness == Liveness::Alive).count();
            (alive > MAX_FULL_MESH_SIZE, lock(&mesh.connections.pool).len() >= MIN_NEIGHBORS)
        };
        if target == mesh.ip() || known || (is_sparse && has_enough_neighbors) {
            failures = 0;
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            continue;
        }
        match mesh.dial(target).await {
            Ok(_) => failures = 0,
            Err(_) => failures += 1,
        }
        tokio::time::sleep(retry_delay(failures.max(1), machine::rng().random())).await;
    }
}

/// Periodically drops timed-out connections and dials missing neighbors, like
/// `dialer::maintain_loop`.
pub(super) async fn maintain_loop(mesh: Arc<SimMesh>) {
    loop {
        tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        mesh.update_duplicate_status();
        mesh.keep_alive();
        let view = Arc::clone(&mesh.gossip.view.borrow());
        let (mut live, mut missing) = (0, Vec::new());
        let have = {
            let pool = lock(&mesh.connections.pool);
            let others = view.members.iter().filter(|(node, _)| **node != mesh.me);
            let others = others.filter(|(_, member)| member.liveness != Liveness::Dead);
            for (node, conn, member) in merge_join(pool.iter(), others) {
                live += usize::from(member.is_some());
                if member.is_some() && conn.is_none() {
                    missing.push(*node);
                }
            }
            pool.len()
        };
        let dense = live < MAX_FULL_MESH_SIZE;
        let dial_count = if dense { missing.len() } else { MIN_NEIGHBORS.saturating_sub(have) };
        let mut rng = machine::rng();
        for node in missing.into_iter().sample(&mut rng, dial_count.min(MAX_DIALS_PER_ROUND)) {
            if mesh.me < node || rng.random_ratio(1, 4) {
                let mesh = Arc::clone(&mesh);
                spawn(async move {
                    let _ = mesh.get_or_dial(node).await;
                });
            }
        }
    }
}
