//! Tests key exchanges that are wired directly to each other, with simulated message loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rand::seq::IteratorRandom;
use weft_mesh::net::{CallError, Liveness, Member, MeshView};
use weft_proto::wire::v1::NodeRecord;
use weft_testkit::TempDir;

use super::*;

const PORT: u16 = 6786;

struct Cluster {
    view: watch::Sender<Arc<MeshView>>,
    links: BTreeMap<NodeId, Vec<NodeId>>,
    /// A node without an entry is still starting.
    exchanges: Mutex<BTreeMap<NodeId, Arc<KeyExchange>>>,
    /// Whether all nodes are still disconnected.
    disconnected: AtomicBool,
    loss_percent: AtomicU32,
    /// Number of messages sent to each node.
    sent: Mutex<BTreeMap<NodeId, u32>>,
}

struct Net {
    me: NodeId,
    cluster: Arc<Cluster>,
}

impl Net {
    /// Counts a message to `to`. Returns false if it is lost.
    fn send(&self, to: NodeId) -> bool {
        *lock(&self.cluster.sent).entry(to).or_default() += 1;
        machine::rng().random_range(0..100) >= self.cluster.loss_percent.load(Ordering::Relaxed)
    }
}

impl PeerNet for Net {
    fn me(&self) -> NodeId {
        self.me
    }

    fn view(&self) -> Arc<MeshView> {
        Arc::clone(&self.cluster.view.borrow())
    }

    fn watch(&self) -> watch::Receiver<Arc<MeshView>> {
        self.cluster.view.subscribe()
    }

    fn neighbors(&self) -> Vec<NodeId> {
        let disconnected = self.cluster.disconnected.load(Ordering::Relaxed);
        if disconnected { Vec::new() } else { self.cluster.links[&self.me].clone() }
    }

    fn call(
        &self,
        to: NodeId,
        request: Frame,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Frame, CallError>> {
        Box::pin(async move {
            if !self.send(to) {
                sleep(timeout).await;
                return Err(CallError::Timeout { node: to, after: timeout });
            }
            sleep(Duration::from_millis(1)).await;
            let Some(exchange) = self.cluster.exchange(to) else {
                let failure = Failure { code: Failure::UNKNOWN_KIND, message: "later".into() };
                return Err(CallError::Rejected(failure));
            };
            let response = exchange.handle(self.me, request).await.map_err(CallError::Rejected)?;
            Ok(response.unwrap())
        })
    }

    fn notify(&self, to: NodeId, frame: Frame) {
        if self.send(to)
            && let Some(exchange) = self.cluster.exchange(to)
        {
            let me = self.me;
            tokio::spawn(async move { exchange.handle(me, frame).await });
        }
    }

    fn update_record(&self, _: Box<dyn FnOnce(&mut NodeRecord) + Send>) {}
}

impl Cluster {
    /// Creates a ring of `count` nodes, each with `more` additional links.
    fn new(count: usize, more: usize) -> (Arc<Self>, Vec<Identity>) {
        let identities: Vec<_> = (0..count).map(|_| Identity::generate().unwrap()).collect();
        let mut links: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for at in 0..count {
            let others = (0..count).filter(|other| *other != at);
            let others = others.sample(&mut machine::rng(), more);
            for other in others.into_iter().chain([(at + 1) % count]) {
                let (a, b) = (identities[at].node(), identities[other].node());
                for (from, to) in [(a, b), (b, a)] {
                    let known = links.entry(from).or_default();
                    if !known.contains(&to) {
                        known.push(to);
                    }
                }
            }
        }
        let cluster = Arc::new(Self {
            view: watch::Sender::new(Arc::default()),
            links,
            exchanges: Mutex::default(),
            disconnected: AtomicBool::new(false),
            loss_percent: AtomicU32::new(0),
            sent: Mutex::default(),
        });
        identities.iter().for_each(|identity| cluster.publish_record(identity.node(), 1));
        (cluster, identities)
    }

    /// Publishes a gossip record for an incarnation of a node.
    fn publish_record(&self, node: NodeId, incarnation: u64) {
        let record = Arc::new(NodeRecord::new(node, "n", incarnation));
        self.view.send_modify(|view| {
            let member = Member { record, liveness: Liveness::Alive };
            Arc::make_mut(view).members.insert(node, member);
        });
    }

    fn exchange(&self, node: NodeId) -> Option<Arc<KeyExchange>> {
        lock(&self.exchanges).get(&node).cloned()
    }

    fn start(
        self: &Arc<Self>,
        identity: &Identity,
        is_member: impl Fn(NodeId) -> bool + Send + Sync + 'static,
    ) -> Arc<KeyExchange> {
        let net = Arc::new(Net { me: identity.node(), cluster: Arc::clone(self) });
        let exchange = KeyExchange::new(net, identity.clone(), 1, Path::new("/nonexistent"));
        lock(&self.exchanges).insert(identity.node(), Arc::clone(&exchange));
        // Run everything except the disk writer.
        let local = Arc::clone(&exchange);
        tokio::spawn(async move { tokio::join!(local.forward(), local.fetch(is_member)) });
        exchange
    }
}

async fn until(limit: Duration, what: impl Fn() -> bool) {
    let start = Instant::now();
    while !what() {
        assert!(start.elapsed() < limit, "not within {limit:?}");
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
async fn keys_reach_hundreds_of_nodes_quickly() {
    let (cluster, identities) = Cluster::new(300, 3);
    // Every node verifies every signature, so the test would be slow if all nodes announced keys.
    let announcers: Vec<NodeId> = identities.iter().take(12).map(Identity::node).collect();
    let mut exchanges = Vec::new();
    for identity in &identities {
        let (me, members) = (identity.node(), announcers.clone());
        let is_member = move |node| node == me || members.contains(&node);
        let exchange = cluster.start(identity, is_member);
        // A node without a key sends no requests.
        lock(&exchange.store).set_own(statement::sign(identity, 1, 1, Some([1; 32]), PORT));
        exchanges.push(exchange);
    }
    let (announcing, listening) = exchanges.split_at(announcers.len());
    let all_know = |key: Option<([u8; 32], u16)>| {
        listening.iter().all(|local| announcers.iter().all(|node| local.key_of(*node) == key))
    };
    announcing.iter().for_each(|announcer| announcer.announce(Some([2; 32]), PORT));
    until(Duration::from_secs(30), || all_know(Some(([2; 32], PORT)))).await;

    // The announcers withdraw their keys, with 40% message loss.
    cluster.loss_percent.store(40, Ordering::Relaxed);
    announcing.iter().for_each(|announcer| announcer.announce(None, PORT));
    until(Duration::from_secs(3600), || all_know(None)).await;

    // A new incarnation, at first visible only in the gossip record.
    cluster.loss_percent.store(100, Ordering::Relaxed);
    cluster.publish_record(announcers[0], 2);
    announcing[0].announce(Some([3; 32]), PORT);
    sleep(Duration::from_secs(1)).await;
    cluster.loss_percent.store(0, Ordering::Relaxed);
    let key = Some(([3; 32], PORT));
    let all_know = || listening.iter().all(|local| local.key_of(announcers[0]) == key);
    until(Duration::from_secs(120), all_know).await;
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_if_no_node_encrypts() {
    let (cluster, identities) = Cluster::new(3, 0);
    let [one, two] = [0, 1].map(|at| cluster.start(&identities[at], |_| true));
    let [a, b, third] = [0, 1, 2].map(|at: usize| identities[at].node());
    one.announce(None, PORT);
    two.announce(None, PORT);
    sleep(Duration::from_secs(600)).await;
    assert!(lock(&cluster.sent).is_empty());

    let updates = one.watch();
    two.announce(Some([2; 32]), PORT);
    until(Duration::from_secs(1), || one.key_of(b) == Some(([2; 32], PORT))).await;
    assert!(updates.has_changed().unwrap());
    until(Duration::from_secs(10), || lock(&two.store).get(a).is_some()).await;
    assert_eq!(two.key_of(a), None, "it announced that it has no key");
    // Requests to the third node went unanswered. Once it starts, its statement arrives.
    assert!(lock(&cluster.sent)[&third] > 0);
    cluster.start(&identities[2], |_| true).announce(Some([3; 32]), PORT);
    until(Duration::from_secs(1), || two.key_of(third).is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn a_key_announced_while_disconnected_is_sent_later() {
    let (cluster, identities) = Cluster::new(2, 0);
    let [one, two] = [0, 1].map(|at| cluster.start(&identities[at], |_| true));
    cluster.disconnected.store(true, Ordering::Relaxed);
    one.announce(Some([1; 32]), PORT);
    sleep(Duration::from_secs(10)).await;
    cluster.disconnected.store(false, Ordering::Relaxed);
    // The other node has no key of its own, so it sends no requests.
    until(Duration::from_secs(2), || two.key_of(identities[0].node()).is_some()).await;
}

/// Delivers statements as gossip from a neighbor.
async fn deliver(
    local: &KeyExchange,
    from: NodeId,
    keys: Vec<TunnelKey>,
) -> Result<Option<Frame>, u16> {
    let frame = Frame::new(&TunnelKeys { keys }).unwrap();
    local.handle(from, frame).await.map_err(|failure| failure.code)
}

#[tokio::test(start_paused = true)]
async fn forged_and_unauthorized_statements_are_rejected() {
    let (cluster, identities) = Cluster::new(3, 0);
    let local = cluster.start(&identities[0], |_| true);
    let [member, attacker] = [1, 2].map(|at| identities[at].node());
    let outsider = Identity::generate().unwrap();
    let statement = statement::sign(&identities[1], 1, 1, Some([1; 32]), PORT);
    let of_outsider = statement::sign(&outsider, 1, 1, Some([2; 32]), PORT);
    let of_this = statement::sign(&identities[0], 9, 9, None, PORT);
    let forged = TunnelKey { key: None, ..statement.clone() };
    // Statements after a forged one are skipped.
    let invalid = vec![of_outsider.clone(), of_this, forged, statement.clone()];
    assert_eq!(deliver(&local, attacker, invalid).await, Ok(None));
    assert_eq!(*local.watch().borrow(), 0);
    // Any peer may relay a statement, and a node's own may arrive before its gossip record.
    assert_eq!(deliver(&local, attacker, vec![statement.clone()]).await, Ok(None));
    assert_eq!(deliver(&local, outsider.node(), vec![of_outsider]).await, Ok(None));
    assert!(local.key_of(member).is_some() && local.key_of(outsider.node()).is_some());

    let many = vec![statement; TunnelKeys::MAX_KEYS + 1];
    assert_eq!(deliver(&local, attacker, many).await, Err(Failure::BAD_REQUEST));
}

#[test]
fn a_full_gossip_message_fits_in_64_kib() {
    let longest = TunnelKey {
        identity: [0; 32],
        session: u64::MAX,
        version: u32::MAX,
        key: Some([0; 32]),
        port: u16::MAX,
        signature: [[0; 32]; 2],
    };
    let frame =
        Frame::new(&TunnelKeys { keys: vec![longest; MAX_STATEMENTS_PER_MESSAGE] }).unwrap();
    assert!(frame.payload.len() <= 64 << 10);
}

#[tokio::test(start_paused = true)]
#[cfg_attr(debug_assertions, ignore = "slow without optimization")]
async fn disk_writes_of_a_large_key_store_are_rate_limited() {
    const HOUR: u64 = 3600;
    let (cluster, identities) = Cluster::new(1, 0);
    let dir = TempDir::new();
    let me = identities[0].clone();
    let net = Arc::new(Net { me: me.node(), cluster });
    let exchange = KeyExchange::new(net, me, 1, &dir);
    for _ in 0..1000 {
        let statement =
            statement::sign(&Identity::generate().unwrap(), 1, 1, Some([200; 32]), PORT);
        assert!(lock(&exchange.store).try_insert(statement, |_| true));
    }
    let local = Arc::clone(&exchange);
    tokio::spawn(async move { local.write().await });
    let (mut times, mut bytes) = (0, 0);
    // Nodes join and leave constantly.
    for _ in 0..HOUR {
        exchange.generation.send_modify(|count| *count += 1);
        sleep(Duration::from_secs(1)).await;
        if let Ok(text) = std::fs::read(dir.join(KEYS_FILE)) {
            std::fs::remove_file(dir.join(KEYS_FILE)).unwrap();
            (times, bytes) = (times + 1, bytes + text.len() as u64);
        }
    }
    assert!(times > 10 && bytes / HOUR <= 11_000, "{times} times, {bytes} bytes");
}
