//! Spreads what nodes say of their keys, and asks for what is lacking.
//!
//! News are passed on to a few random neighbours, who do the same. That reaches almost all. Records
//! tell of each life of a node, so whoever has missed what it says in that life knows that something
//! is lacking, and asks for it.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use rand::Rng;
use rand::seq::IndexedRandom;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use weft_proto::frame::{Frame, FrameError, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, TunnelKey, TunnelKeyAsk, TunnelKeys};

use super::book::{Book, FILE};
use super::statement;
use weft_host::rate_limit::write_pause;
use weft_host::{lock, machine};
use weft_mesh::Identity;
use weft_mesh::identity::node_id;
use weft_mesh::net::{PeerNet, Service};

/// To how many neighbours news are passed on.
const FAN_OUT: usize = 4;
/// News are collected for this long before they are passed on.
const COALESCE: Duration = Duration::from_millis(50);
/// Statements in one message of news. It stays below 64 KiB, for which a node always has room.
const NEWS: usize = 200;

/// Pause between questions.
const ROUND: Duration = Duration::from_secs(5);
/// The same just after a start, when the most is lacking.
const SOON: Duration = Duration::from_secs(1);
/// How long that is.
const EARLY: Duration = Duration::from_secs(20);
/// Longest pause before a node that nobody knows anything of is asked about again.
const RARELY: Duration = Duration::from_secs(60);
/// Nodes that are asked about themselves in one round.
const THEMSELVES: usize = 8;
/// Nodes that are asked about in each round although nothing seems to be lacking: no record tells
/// that a node has changed its mind within a life.
const CHECKED: usize = 8;
/// How long an answer may take.
const PATIENCE: Duration = Duration::from_secs(5);

/// The book is written this often at most, if it has changed; a long one more rarely.
const WRITE: Duration = Duration::from_secs(30);

/// See the module.
pub(crate) struct Exchange {
    net: Arc<dyn PeerNet>,
    identity: Identity,
    session: u64,
    book: Mutex<Book>,
    /// Nodes whose statements are to be passed on, and from whom each came (this node's own: from
    /// nobody).
    fresh: Mutex<BTreeMap<NodeId, Option<NodeId>>>,
    fresh_wake: Notify,
    /// Counts news of others.
    news: watch::Sender<u64>,
}

impl Exchange {
    /// What it serves.
    pub(crate) const KINDS: &'static [u16] = &[TunnelKeyAsk::KIND, TunnelKeys::KIND];

    /// Knows what an earlier life has kept in the state directory. `session`: this life.
    pub(crate) fn new(
        net: Arc<dyn PeerNet>,
        identity: Identity,
        session: u64,
        state_dir: &Path,
    ) -> Arc<Self> {
        Arc::new(Self {
            net,
            identity,
            session,
            book: Mutex::new(Book::open(state_dir)),
            fresh: Mutex::default(),
            fresh_wake: Notify::new(),
            news: watch::Sender::new(0),
        })
    }

    /// Says from now on that this node has this key (`None`: that it does not encrypt), and tells the
    /// neighbours. No news if the same was said already.
    pub(crate) fn announce(&self, key: Option<[u8; 32]>, port: u16) {
        let me = self.net.me();
        // The mesh gives this life a later number if others know of a later one.
        let view = self.net.view();
        let life = view.members.get(&me).map_or(0, |own| own.record.incarnation).max(self.session);
        {
            let mut book = lock(&self.book);
            let before = book.of(me);
            if before.is_some_and(|own| (own.session, own.key, own.port) == (life, key, port)) {
                return;
            }
            let version = before.map_or(1, |own| own.version.saturating_add(1));
            // Where nobody encrypts, nobody needs to be told that this node does not either.
            let matters = key.is_some() || book.has_keys();
            book.set_own(statement::sign(&self.identity, life, version, key, port));
            if !matters {
                return;
            }
        }
        self.pass(me, None);
    }

    /// Key and port of a node that encrypts.
    pub(crate) fn key_of(&self, node: NodeId) -> Option<([u8; 32], u16)> {
        let book = lock(&self.book);
        let said = book.of(node)?;
        Some((said.key?, said.port))
    }

    /// True if it is known whether a node encrypts.
    pub(crate) fn has_heard(&self, node: NodeId) -> bool {
        lock(&self.book).of(node).is_some()
    }

    /// Changes whenever a statement of another node was taken.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.news.subscribe()
    }

    /// Asks for what is lacking, passes news on and writes the book, for ever.
    pub(crate) async fn run(self: Arc<Self>, is_member: impl Fn(NodeId) -> bool + Send + 'static) {
        tokio::join!(self.pass_on(), self.fetch(is_member), self.write());
    }

    /// What a node says is to be passed on soon.
    fn pass(&self, node: NodeId, from: Option<NodeId>) {
        lock(&self.fresh).insert(node, from);
        self.fresh_wake.notify_one();
    }

    /// Takes what is new. `asked`: it answers a question. Then others know it, too, unless it is what
    /// the answerer says itself.
    async fn take(&self, from: NodeId, keys: Vec<TunnelKey>, asked: bool) {
        let (me, view) = (self.net.me(), self.net.view());
        // The record of a neighbour may still be on its way.
        let may = |node: NodeId| node != me && (node == from || view.members.contains_key(&node));
        let (mut news, mut told) = (false, BTreeSet::new());
        for said in keys {
            let node = node_id(&said.identity);
            // Nobody who is honest tells two things of one node, or what is forged. The rest of such a
            // message is not looked at, since each signature takes time to check.
            if !told.insert(node) {
                break;
            }
            let taken = {
                let mut book = lock(&self.book);
                book.wants(&said, may).then(|| book.offer(said, may))
            };
            match taken {
                None => continue,
                Some(false) => break,
                Some(true) => news = true,
            }
            if !asked || node == from {
                self.pass(node, Some(from));
            }
            // There may be a thousand signatures to check.
            tokio::task::yield_now().await;
        }
        if news {
            self.news.send_modify(|count| *count += 1);
        }
    }

    async fn serve(&self, from: NodeId, frame: &Frame) -> Result<Option<Frame>, FrameError> {
        if frame.is::<TunnelKeyAsk>() {
            let asked = frame.decode()?;
            let answer = lock(&self.book).answer(&asked);
            return Frame::new(&answer).map(Some);
        }
        self.take(from, statements(frame)?, false).await;
        Ok(None)
    }

    async fn pass_on(&self) {
        loop {
            self.fresh_wake.notified().await;
            sleep(COALESCE).await;
            // Just after a start there is nobody to tell yet.
            while self.net.neighbours().is_empty() {
                sleep(SOON).await;
            }
            self.send_fresh();
        }
    }

    fn send_fresh(&self) {
        let fresh = std::mem::take(&mut *lock(&self.fresh));
        // Grouped by who must not get it back.
        let mut groups: BTreeMap<Option<NodeId>, Vec<TunnelKey>> = BTreeMap::new();
        {
            let book = lock(&self.book);
            for (node, from) in fresh {
                groups.entry(from).or_default().extend(book.of(node).cloned());
            }
        }
        for (from, keys) in groups {
            let mut others = self.net.neighbours();
            others.retain(|node| Some(*node) != from);
            // What this node says itself goes to all.
            let count = if from.is_some() { FAN_OUT } else { usize::MAX };
            for some in keys.chunks(NEWS) {
                let Ok(frame) = Frame::new(&TunnelKeys { keys: some.to_vec() }) else { continue };
                for node in others.choose_multiple(&mut machine::rng(), count) {
                    self.net.notify(*node, frame.clone());
                }
            }
        }
    }

    async fn fetch(&self, is_member: impl Fn(NodeId) -> bool) {
        let (started, mut unheard) = (Instant::now(), Unheard::default());
        loop {
            let pause = if started.elapsed() < EARLY { SOON } else { ROUND };
            let pause = pause.mul_f64(machine::rng().random_range(0.8..1.2));
            sleep(pause).await;
            let questions = self.questions(&mut unheard, &is_member);
            join_all(questions.into_iter().map(|(to, nodes)| self.ask(to, nodes))).await;
        }
    }

    /// Whom to ask now, and about which nodes.
    fn questions(
        &self,
        unheard: &mut Unheard,
        is_member: &impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, Vec<NodeId>)> {
        let (me, view) = (self.net.me(), self.net.view());
        if !is_member(me) {
            // The ledger is not known yet, and with it the members.
            return Vec::new();
        }
        lock(&self.book).keep(|node| is_member(node) || view.members.contains_key(&node));
        let own = lock(&self.book).of(me).map(|own| (own.key, own.port));
        let Some((key, port)) = own else { return Vec::new() };
        // This life may have got another number.
        self.announce(key, port);
        if key.is_none() {
            // Who does not encrypt needs no keys.
            return Vec::new();
        }
        let neighbours = self.net.neighbours();
        let Some(any) = neighbours.choose(&mut machine::rng()) else { return Vec::new() };
        let records = view.members.values().map(|member| &member.record);
        let others = records.filter(|record| record.node != me && is_member(record.node));
        let lives = others.map(|record| (record.node, record.incarnation));
        let (lacking, checked) = {
            let book = lock(&self.book);
            (book.lacking(lives), book.some(CHECKED))
        };
        let due = unheard.due(&lacking, Instant::now());
        // Nobody knows it better than the node itself.
        let near: Vec<NodeId> =
            due.iter().filter(|node| neighbours.contains(node)).copied().collect();
        let near = near.choose_multiple(&mut machine::rng(), THEMSELVES);
        let mut questions: Vec<_> = near.map(|node| (*node, vec![*node])).collect();
        let nodes = [due, checked].concat();
        if !nodes.is_empty() {
            questions.push((*any, nodes));
        }
        questions
    }

    async fn ask(&self, to: NodeId, nodes: Vec<NodeId>) {
        let Ok(frame) = Frame::new(&TunnelKeyAsk { nodes }) else { return };
        // Without an answer, another is asked in the next round.
        let Ok(answer) = self.net.call(to, frame, PATIENCE).await else { return };
        if let Ok(keys) = statements(&answer) {
            self.take(to, keys, true).await;
        }
    }

    async fn write(&self) {
        let (mut written, mut failed, mut pause) = (0, false, WRITE);
        loop {
            sleep(std::mem::replace(&mut pause, WRITE)).await;
            let latest = *self.news.borrow();
            if latest == written {
                continue;
            }
            let book = lock(&self.book).clone();
            let stored = machine::blocking(move || book.store()).await;
            match stored.unwrap_or_else(|e| Err(io::Error::other(e))) {
                Ok(bytes) => {
                    (written, failed) = (latest, false);
                    pause = write_pause(bytes).max(WRITE);
                }
                Err(e) => {
                    if !std::mem::replace(&mut failed, true) {
                        tracing::warn!(
                            "cannot write {FILE} to STATE_DIR: {e}; unless that is mended, this \
                             node encrypts after a restart only once others have told it their keys"
                        );
                    }
                }
            }
        }
    }
}

impl Service for Exchange {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(async move { self.serve(from, &frame).await.map_err(Failure::from) })
    }
}

/// The statements of a message, unless there are too many.
fn statements(frame: &Frame) -> Result<Vec<TunnelKey>, FrameError> {
    let TunnelKeys { keys } = frame.decode()?;
    if keys.len() > TunnelKeys::MOST {
        let why = format!("{} keys, more than {}", keys.len(), TunnelKeys::MOST);
        return Err(FrameError::Payload { name: TunnelKeys::NAME, why });
    }
    Ok(keys)
}

/// Lives of nodes in which they have said nothing that is known here: when each is asked about
/// again, and the pause after that. Pure.
#[derive(Debug, Default)]
struct Unheard(BTreeMap<(NodeId, u64), (Instant, Duration)>);

impl Unheard {
    /// Of all that are lacking, those to ask about now: each ever more rarely.
    fn due(&mut self, lacking: &[(NodeId, u64)], now: Instant) -> Vec<NodeId> {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for life in lacking {
            let (mut next, mut pause) = before.get(life).copied().unwrap_or((now, SOON));
            if next <= now && due.len() < TunnelKeys::MOST - CHECKED {
                due.push(life.0);
                (next, pause) = (now + pause, (2 * pause).min(RARELY));
            }
            self.0.insert(*life, (next, pause));
        }
        due
    }
}
