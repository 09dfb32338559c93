//! Nodes that hear each other's exchange directly, but for messages that are lost.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rand::seq::IteratorRandom;
use weft_proto::wire::v1::NodeRecord;

use super::*;
use weft_mesh::net::{CallError, Liveness, Member, MeshView};
use weft_testkit::TempDir;

const PORT: u16 = 6786;

struct Cluster {
    view: watch::Sender<Arc<MeshView>>,
    links: BTreeMap<NodeId, Vec<NodeId>>,
    /// Who is not here is just starting.
    exchanges: Mutex<BTreeMap<NodeId, Arc<Exchange>>>,
    /// Nobody is connected yet.
    apart: AtomicBool,
    /// Of a hundred messages.
    lost: AtomicU32,
    /// To each node.
    sent: Mutex<BTreeMap<NodeId, u32>>,
}

struct Net {
    me: NodeId,
    cluster: Arc<Cluster>,
}

impl Net {
    /// A message goes to that node; false: it is lost.
    fn send(&self, to: NodeId) -> bool {
        *lock(&self.cluster.sent).entry(to).or_default() += 1;
        machine::rng().random_range(0..100) >= self.cluster.lost.load(Ordering::Relaxed)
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

    fn neighbours(&self) -> Vec<NodeId> {
        let apart = self.cluster.apart.load(Ordering::Relaxed);
        if apart { Vec::new() } else { self.cluster.links[&self.me].clone() }
    }

    fn call(
        &self,
        to: NodeId,
        request: Frame,
        patience: Duration,
    ) -> BoxFuture<'_, Result<Frame, CallError>> {
        Box::pin(async move {
            if !self.send(to) {
                sleep(patience).await;
                return Err(CallError::Timeout { node: to, after: patience });
            }
            sleep(Duration::from_millis(1)).await;
            let Some(exchange) = self.cluster.exchange(to) else {
                let failure = Failure { code: Failure::UNKNOWN_KIND, message: "later".into() };
                return Err(CallError::Refused(failure));
            };
            let answer = exchange.handle(self.me, request).await.map_err(CallError::Refused)?;
            Ok(answer.unwrap())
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
    /// So many nodes in a ring, each with some more links.
    fn new(count: usize, more: usize) -> (Arc<Self>, Vec<Identity>) {
        let identities: Vec<_> = (0..count).map(|_| Identity::generate().unwrap()).collect();
        let mut links: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for at in 0..count {
            let others = (0..count).filter(|other| *other != at);
            let others = others.choose_multiple(&mut machine::rng(), more);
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
            apart: AtomicBool::new(false),
            lost: AtomicU32::new(0),
            sent: Mutex::default(),
        });
        identities.iter().for_each(|identity| cluster.begin(identity.node(), 1));
        (cluster, identities)
    }

    /// A life of a node, as its record tells.
    fn begin(&self, node: NodeId, life: u64) {
        let record = Arc::new(NodeRecord::new(node, "n", life));
        self.view.send_modify(|view| {
            let member = Member { record, liveness: Liveness::Alive };
            Arc::make_mut(view).members.insert(node, member);
        });
    }

    fn exchange(&self, node: NodeId) -> Option<Arc<Exchange>> {
        lock(&self.exchanges).get(&node).cloned()
    }

    fn start(
        self: &Arc<Self>,
        identity: &Identity,
        is_member: impl Fn(NodeId) -> bool + Send + Sync + 'static,
    ) -> Arc<Exchange> {
        let net = Arc::new(Net { me: identity.node(), cluster: Arc::clone(self) });
        let exchange = Exchange::new(net, identity.clone(), 1, Path::new("/nonexistent"));
        lock(&self.exchanges).insert(identity.node(), Arc::clone(&exchange));
        // All of it but the disk.
        let here = Arc::clone(&exchange);
        tokio::spawn(async move { tokio::join!(here.pass_on(), here.fetch(is_member)) });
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
async fn hundreds_of_nodes_know_all_soon() {
    let (cluster, identities) = Cluster::new(300, 3);
    // Each signature is checked on each node: if all spoke, the test would take long.
    let speakers: Vec<NodeId> = identities.iter().take(12).map(Identity::node).collect();
    let mut exchanges = Vec::new();
    for identity in &identities {
        let (me, members) = (identity.node(), speakers.clone());
        let is_member = move |node| node == me || members.contains(&node);
        let exchange = cluster.start(identity, is_member);
        // Who has no key does not ask.
        lock(&exchange.book).set_own(statement::sign(identity, 1, 1, Some([1; 32]), PORT));
        exchanges.push(exchange);
    }
    let (speaking, hearing) = exchanges.split_at(speakers.len());
    let all_know = |key: Option<([u8; 32], u16)>| {
        hearing.iter().all(|here| speakers.iter().all(|node| here.key_of(*node) == key))
    };
    speaking.iter().for_each(|speaker| speaker.announce(Some([2; 32]), PORT));
    until(Duration::from_secs(30), || all_know(Some(([2; 32], PORT)))).await;

    // They change their minds, and of that two messages of five are lost.
    cluster.lost.store(40, Ordering::Relaxed);
    speaking.iter().for_each(|speaker| speaker.announce(None, PORT));
    until(Duration::from_secs(3600), || all_know(None)).await;

    // A new life, of which at first only the record tells.
    cluster.lost.store(100, Ordering::Relaxed);
    cluster.begin(speakers[0], 2);
    speaking[0].announce(Some([3; 32]), PORT);
    sleep(Duration::from_secs(1)).await;
    cluster.lost.store(0, Ordering::Relaxed);
    let key = Some(([3; 32], PORT));
    let all_know = || hearing.iter().all(|here| here.key_of(speakers[0]) == key);
    until(Duration::from_secs(120), all_know).await;
}

#[tokio::test(start_paused = true)]
async fn where_nobody_encrypts_nothing_is_sent() {
    let (cluster, identities) = Cluster::new(3, 0);
    let [one, two] = [0, 1].map(|at| cluster.start(&identities[at], |_| true));
    let [a, b, third] = [0, 1, 2].map(|at: usize| identities[at].node());
    one.announce(None, PORT);
    two.announce(None, PORT);
    sleep(Duration::from_secs(600)).await;
    assert!(lock(&cluster.sent).is_empty());

    let news = one.watch();
    two.announce(Some([2; 32]), PORT);
    until(Duration::from_secs(1), || one.key_of(b) == Some(([2; 32], PORT))).await;
    assert!(news.has_changed().unwrap());
    until(Duration::from_secs(10), || lock(&two.book).of(a).is_some()).await;
    assert_eq!(two.key_of(a), None, "it says that it has none");
    // The third was asked in vain. Once it is there, it is heard.
    assert!(lock(&cluster.sent)[&third] > 0);
    cluster.start(&identities[2], |_| true).announce(Some([3; 32]), PORT);
    until(Duration::from_secs(1), || two.key_of(third).is_some()).await;
}

#[tokio::test(start_paused = true)]
async fn what_is_said_before_anybody_is_connected_is_told_later() {
    let (cluster, identities) = Cluster::new(2, 0);
    let [one, two] = [0, 1].map(|at| cluster.start(&identities[at], |_| true));
    cluster.apart.store(true, Ordering::Relaxed);
    one.announce(Some([1; 32]), PORT);
    sleep(Duration::from_secs(10)).await;
    cluster.apart.store(false, Ordering::Relaxed);
    // The other has no key of its own, so it does not ask.
    until(Duration::from_secs(2), || two.key_of(identities[0].node()).is_some()).await;
}

/// News as they come from a neighbour.
async fn tell(here: &Exchange, from: NodeId, keys: Vec<TunnelKey>) -> Result<Option<Frame>, u16> {
    let frame = Frame::new(&TunnelKeys { keys }).unwrap();
    here.handle(from, frame).await.map_err(|failure| failure.code)
}

#[tokio::test(start_paused = true)]
async fn a_member_that_lies_is_not_believed() {
    let (cluster, identities) = Cluster::new(3, 0);
    let here = cluster.start(&identities[0], |_| true);
    let [member, liar] = [1, 2].map(|at| identities[at].node());
    let stranger = Identity::generate().unwrap();
    let said = statement::sign(&identities[1], 1, 1, Some([1; 32]), PORT);
    let of_stranger = statement::sign(&stranger, 1, 1, Some([2; 32]), PORT);
    let of_this = statement::sign(&identities[0], 9, 9, None, PORT);
    let forged = TunnelKey { key: None, ..said.clone() };
    // What comes after a forged one is not even looked at.
    let lies = vec![of_stranger.clone(), of_this, forged, said.clone()];
    assert_eq!(tell(&here, liar, lies).await, Ok(None));
    assert_eq!(*here.watch().borrow(), 0);
    // Another's statement may come from anybody, and a node's own before its record.
    assert_eq!(tell(&here, liar, vec![said.clone()]).await, Ok(None));
    assert_eq!(tell(&here, stranger.node(), vec![of_stranger]).await, Ok(None));
    assert!(here.key_of(member).is_some() && here.key_of(stranger.node()).is_some());

    let many = vec![said; TunnelKeys::MOST + 1];
    assert_eq!(tell(&here, liar, many).await, Err(Failure::BAD_REQUEST));
}

#[test]
fn there_is_always_room_for_news() {
    let longest = TunnelKey {
        identity: [0; 32],
        session: u64::MAX,
        version: u32::MAX,
        key: Some([0; 32]),
        port: u16::MAX,
        signature: [[0; 32]; 2],
    };
    let news = Frame::new(&TunnelKeys { keys: vec![longest; NEWS] }).unwrap();
    assert!(news.payload.len() <= 64 << 10);
}

#[tokio::test(start_paused = true)]
async fn the_keys_of_many_wear_out_no_disk() {
    const HOUR: u64 = 3600;
    let (cluster, identities) = Cluster::new(1, 0);
    let dir = TempDir::new();
    let me = identities[0].clone();
    let net = Arc::new(Net { me: me.node(), cluster });
    let exchange = Exchange::new(net, me, 1, &dir);
    for _ in 0..1000 {
        let said = statement::sign(&Identity::generate().unwrap(), 1, 1, Some([200; 32]), PORT);
        assert!(lock(&exchange.book).offer(said, |_| true));
    }
    let here = Arc::clone(&exchange);
    tokio::spawn(async move { here.write().await });
    let (mut times, mut bytes) = (0, 0);
    // Somebody comes or goes all the time.
    for _ in 0..HOUR {
        exchange.news.send_modify(|count| *count += 1);
        sleep(Duration::from_secs(1)).await;
        if let Ok(text) = std::fs::read(dir.join(FILE)) {
            std::fs::remove_file(dir.join(FILE)).unwrap();
            (times, bytes) = (times + 1, bytes + text.len() as u64);
        }
    }
    assert!(times > 10 && bytes / HOUR <= 11_000, "{times} times, {bytes} bytes");
}
