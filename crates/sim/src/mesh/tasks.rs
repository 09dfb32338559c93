//! What runs all the time in a simulated mesh, as in `mesh`.

use super::*;
use weft_host::merge_join::merge_join;

impl SimMesh {
    /// What membership says now. Returns who has died since.
    pub(super) fn take_liveness(&self, now: BTreeMap<NodeId, Liveness>) -> Vec<NodeId> {
        let mut liveness = lock(&self.gossip.liveness);
        let changed: Vec<(NodeId, Option<Liveness>)> = merge_join(&*liveness, &now)
            .filter(|(_, before, now)| before != now)
            .map(|(node, _, now)| (*node, now.copied()))
            .collect();
        *liveness = now;
        lock(&self.gossip.news).extend(changed.iter().map(|(node, _)| *node));
        let dead = changed.into_iter().filter(|(_, now)| *now == Some(Liveness::Dead));
        dead.map(|(node, _)| node).collect()
    }
}

/// As `swim_task::run`.
pub(super) async fn membership(mesh: Arc<SimMesh>, mut inputs: mpsc::Receiver<Input>) {
    let mut swim = Swim::new(mesh.me, mesh.session, machine::rng().random());
    let mut greet = Instant::now() + GREET;
    let (mut seen, mut complete) = (0, None);
    loop {
        let wake = swim.deadline().map_or(greet, |due| Instant::from_std(due).min(greet));
        let input = tokio::select! {
            input = inputs.recv() => match input {
                Some(input) => Some(input),
                None => return,
            },
            () = tokio::time::sleep_until(wake) => None,
        };
        let now = Instant::now();
        if let Some(input) = input {
            // A packet that came too late.
            let _ = swim.handle(now.into_std(), input);
        }
        swim.tick(now.into_std());
        if now >= greet {
            greet = now + GREET;
            {
                let pool = lock(&mesh.connections.pool);
                swim.keep_connected(|node| pool.contains_key(&node));
            }
            let state_of_things = (lock(&mesh.gossip.records).generation(), swim.fingerprint());
            let mut unheard = Vec::new();
            if complete != Some(state_of_things) {
                let heard = swim.known_members();
                let records = lock(&mesh.gossip.records);
                let known = records.iter().filter(|r| !heard.contains(&r.node));
                unheard = known.map(|r| (r.node, r.incarnation)).collect();
                complete = unheard.is_empty().then_some(state_of_things);
            }
            swim.greet(now.into_std(), &unheard);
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
        lock(&mesh.gossip.records).stand(swim.member_states());
        for node in mesh.take_liveness(swim.liveness()) {
            let mesh = Arc::clone(&mesh);
            spawn(async move {
                let Ok(echo) = Frame::new(&Echo(Vec::new())) else { return };
                let known = lock(&mesh.connections.pool).contains_key(&node);
                if known && mesh.request(node, echo, LAST_ASK).await.is_none() {
                    mesh.drop_conn(node, Input::Closed(node));
                }
            });
        }
        mesh.refresh_view();
    }
}

/// As `state::view_loop`.
pub(super) async fn views(mesh: Arc<SimMesh>) {
    loop {
        mesh.gossip.stale.notified().await;
        mesh.make_view();
        let members = u32::try_from(mesh.gossip.view.borrow().members.len()).unwrap_or(u32::MAX);
        tokio::time::sleep(VIEW_PAUSE * members).await;
    }
}

/// As `dialer::pursue`: one configured peer.
pub(super) async fn pursue(mesh: Arc<SimMesh>, target: usize) {
    let mut failures = 0;
    loop {
        let seen = mesh.network.seen(target);
        let Some(target) = mesh.network.resolve(target) else { return };
        let is_there = |conn: &Conn| conn.ip == target || Some(conn.ip) == seen;
        let known = lock(&mesh.connections.pool).values().any(is_there);
        let (many, all) = {
            let view = mesh.gossip.view.borrow();
            let alive = view.members.values().filter(|m| m.liveness == Liveness::Alive).count();
            (alive > FULL_MESH, lock(&mesh.connections.pool).len() >= ACTIVE)
        };
        if target == mesh.ip() || known || (many && all) {
            failures = 0;
            tokio::time::sleep(ROUND).await;
            continue;
        }
        match mesh.dial(target).await {
            Ok(_) => failures = 0,
            Err(_) => failures += 1,
        }
        tokio::time::sleep(pause(failures.max(1), machine::rng().random())).await;
    }
}

/// As `dialer::maintain_loop`.
pub(super) async fn maintain(mesh: Arc<SimMesh>) {
    loop {
        tokio::time::sleep(ROUND).await;
        mesh.judge_copied();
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
        let dense = live < FULL_MESH;
        let wanted = if dense { missing.len() } else { ACTIVE.saturating_sub(have) };
        let mut rng = machine::rng();
        for node in missing.into_iter().choose_multiple(&mut rng, wanted.min(PER_ROUND)) {
            if mesh.me < node || rng.random_ratio(1, 4) {
                let mesh = Arc::clone(&mesh);
                spawn(async move {
                    let _ = mesh.reach(node).await;
                });
            }
        }
    }
}
