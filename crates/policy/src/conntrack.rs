//! Established connections: entries of the kernel's connection table, and their end.
//!
//! A thread of its own: a table may hold a million entries, and no rule waits
//! for its reading.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use netlink_sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use weft_proto::Family;

use crate::state::Protocol;
use crate::tcp_reset::{PendingReset, reset_peers};
use crate::verdict::Flow;
use weft_host::linux;
use weft_host::rate_limit::LogSampler;
use weft_netlink::bypass::Bypass;
use weft_netlink::codec::{Writer, attr, be16, ip};
use weft_netlink::conntrack::attributes::{
    CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT, CTA_PROTO_SRC_PORT, CTA_PROTOINFO,
    CTA_PROTOINFO_TCP, CTA_PROTOINFO_TCP_STATE, CTA_TUPLE_IP, CTA_TUPLE_PROTO,
};
use weft_netlink::conntrack::{self, GET, Name, name, own_addresses, source};
use weft_netlink::nft::batch::header;
use weft_netlink::nft::expr::octets;
use weft_netlink::socket::{Refused, Requests};

/// Entries per question: in between the policy thread does its other work.
const PIECE: usize = 1000;
/// Entries to end in one look; another look finds the others.
const MOST: usize = 100_000;
/// So few addresses are asked for one by one. The kernel passes over all other entries, which
/// takes it a fraction of the time that writing them down does.
const FEW: usize = 4;
/// From a change to the look for what it forbids. Policies that belong together are made one after
/// the other, as by `kubectl apply`, and what the first forbids may be allowed by the next. Tests
/// are quicker.
const TOGETHER: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 2 });
/// Times that a look is tried.
const TRIES: u32 = 5;
/// Looks take at most a fifth of the time.
const PAUSE: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// `TCP_CONNTRACK_ESTABLISHED`, `TCP_CONNTRACK_FIN_WAIT` and `TCP_CONNTRACK_CLOSE_WAIT`.
const OPEN_TCP_STATES: [u8; 3] = [3, 4, 5];

/// The addresses and ports of one direction of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Tuple {
    pub source: SocketAddr,
    pub destination: SocketAddr,
}

impl Tuple {
    /// Parses `CTA_TUPLE_ORIG` or `CTA_TUPLE_REPLY`. Protocols without ports get port 0.
    fn parse(tuple: &[u8]) -> Option<Self> {
        let (addresses, ports) = (attr(tuple, CTA_TUPLE_IP)?, attr(tuple, CTA_TUPLE_PROTO)?);
        let to = attr(addresses, CTA_IP_V4_DST).or_else(|| attr(addresses, CTA_IP_V6_DST));
        let port = |kind| attr(ports, kind).and_then(be16).unwrap_or(0);
        Some(Self {
            source: SocketAddr::new(source(tuple)?, port(CTA_PROTO_SRC_PORT)),
            destination: SocketAddr::new(ip(to?)?, port(CTA_PROTO_DST_PORT)),
        })
    }

    pub(crate) fn family(&self) -> Family {
        Family::of(self.source.ip())
    }
}

/// A connection as it was opened, after destination NAT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub from: IpAddr,
    pub to: IpAddr,
    pub flow: Flow,
    /// A process of this node answers.
    pub to_node: bool,
    /// The server's ingress rules deny the connection, so the server is a pod of this node.
    pub(crate) denied_on_ingress: bool,
    original: Tuple,
    pub(crate) reply: Tuple,
    is_open_tcp: bool,
    name: Name,
}

impl Entry {
    /// Returns the tuple of the packets that the local pod of a denied connection sends.
    fn local_tuple(&self) -> Tuple {
        if self.denied_on_ingress { self.reply } else { self.original }
    }
}

/// What to look for.
#[derive(Debug, Default)]
pub(crate) struct Job {
    /// Addresses whose rules, or rights, changed: what is forbidden now ends.
    pub changed: BTreeSet<IpAddr>,
    /// Addresses that are no pod's any more: all their connections end.
    pub gone: BTreeSet<IpAddr>,
}

impl Job {
    pub(crate) fn is_empty(&self) -> bool {
        self.changed.is_empty() && self.gone.is_empty()
    }

    fn take(&mut self, later: Self) {
        self.changed.extend(later.changed);
        self.gone.extend(later.gone);
    }
}

/// What is still to be looked for. Pure.
#[derive(Debug, Default)]
struct Pending {
    job: Job,
    /// When what changed is looked for.
    at: Option<Instant>,
}

impl Pending {
    fn add(&mut self, job: Job, now: Instant) {
        if !job.changed.is_empty() {
            self.at = self.at.or(Some(now + TOGETHER));
        }
        self.job.take(job);
    }

    /// A look has not seen all of this.
    fn again(&mut self, job: Job, now: Instant) {
        if !job.changed.is_empty() {
            self.at = Some(now);
        }
        self.job.take(job);
    }

    /// How long the next look can wait; `None`: there is nothing to look for.
    fn wait(&self, now: Instant) -> Option<Duration> {
        if !self.job.gone.is_empty() {
            return Some(Duration::ZERO);
        }
        self.at.map(|at| at.saturating_duration_since(now))
    }

    /// What is to be looked for now. An address that is no pod's any more may soon be another's:
    /// it does not wait.
    fn due(&mut self, now: Instant) -> Job {
        let mut due = Job { gone: std::mem::take(&mut self.job.gone), ..Job::default() };
        if self.at.is_some_and(|at| now >= at) {
            self.at = None;
            due.changed = std::mem::take(&mut self.job.changed);
        }
        due
    }
}

/// What came of a look.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Outcome {
    pub looked_at: u64,
    pub dropped: u64,
    /// Of these so many are forbidden now; the others were of pods that have gone.
    forbidden: usize,
    pub failed: u64,
}

/// Asked of whoever knows the policy: which of these are forbidden.
pub(crate) type Judge = Box<dyn Fn(Vec<Entry>) -> Vec<Entry> + Send>;

/// Starts the thread in the network namespace of the caller. It ends when the
/// sender is dropped.
///
/// While it ends some, no packet goes by what was known of its connection before.
pub(crate) fn start(
    bypass: Arc<dyn Bypass>,
    judge: Judge,
    told: impl Fn(Outcome) + Send + 'static,
) -> std::io::Result<Sender<Job>> {
    let (jobs, work) = channel();
    std::thread::Builder::new()
        .name("policy-ct".to_owned())
        .spawn(move || run(&work, &*bypass, &judge, &told))?;
    Ok(jobs)
}

fn run(work: &Receiver<Job>, bypass: &dyn Bypass, judge: &Judge, told: &impl Fn(Outcome)) {
    let (mut pending, mut tries, mut said) = (Pending::default(), TRIES, LogSampler::default());
    loop {
        let more = match pending.wait(Instant::now()) {
            Some(wait) => work.recv_timeout(wait),
            None => work.recv().map_err(RecvTimeoutError::from),
        };
        if matches!(more, Err(RecvTimeoutError::Disconnected)) {
            return;
        }
        let began = Instant::now();
        more.into_iter().chain(work.try_iter()).for_each(|job| pending.add(job, began));
        let job = pending.due(began);
        if job.is_empty() {
            continue;
        }
        let pause = bypass.pause();
        let mut pending_reset = None;
        let ended = end(&job, judge, &mut pending_reset);
        drop(pause);
        let next_scan = Instant::now() + (began.elapsed() * PAUSE).min(PAUSE_MAX);
        if let Some(pending_reset) = pending_reset {
            pending_reset.reset_local_ends();
        }
        let again = match ended {
            Ok((outcome, whole)) => {
                tracing::debug!(?outcome, "connections looked at");
                if outcome.forbidden > 0
                    && let Some(count) = said.add(outcome.forbidden, began)
                {
                    tracing::info!(count, "connections ended: now forbidden");
                }
                told(outcome);
                !whole
            }
            Err(error) => {
                tracing::warn!(%error, "established connections not looked at");
                told(Outcome { failed: 1, ..Outcome::default() });
                tries -= 1;
                tries > 0
            }
        };
        if again {
            pending.again(job, began);
        } else {
            tries = TRIES;
        }
        // What comes meanwhile waits in the channel.
        std::thread::sleep(next_scan.saturating_duration_since(Instant::now()));
    }
}

/// True with what came of it if the whole table was seen.
fn end(
    job: &Job,
    judge: &Judge,
    pending_reset: &mut Option<PendingReset>,
) -> Result<(Outcome, bool), Refused> {
    let mut route = Requests::open(NETLINK_ROUTE)?;
    let mut netfilter = Requests::open(NETLINK_NETFILTER)?;
    let own = own_addresses(&mut route)?;
    let mut outcome = Outcome::default();
    let mut doomed = Vec::new();
    for family in Family::ALL {
        let of_family = |ip: &IpAddr| Family::of(*ip) == family;
        if job.changed.iter().chain(&job.gone).any(of_family) {
            find_entries(&mut netfilter, family, job, &own, judge, &mut doomed, &mut outcome)?;
        }
    }
    let whole = doomed.len() < MOST;
    let is_denied = |e: &&Entry| !job.gone.contains(&e.from) && !job.gone.contains(&e.to);
    let open_tcp = doomed.iter().filter(is_denied).filter(|entry| entry.is_open_tcp);
    *pending_reset = reset_peers(open_tcp.map(Entry::local_tuple).collect());
    let names = doomed.iter().map(|entry| (Family::of(entry.from), &entry.name));
    (outcome.dropped, outcome.failed) = conntrack::end(&mut netfilter, names)?;
    if outcome.dropped > 0 {
        outcome.forbidden = doomed.iter().filter(is_denied).count();
    }
    Ok((outcome, whole || outcome.dropped == 0))
}

/// Of the kernel that runs, which does not change.
static FINDS_ANSWERERS: LazyLock<bool> = LazyLock::new(|| finds_answerers(linux::version()));

/// The kernel finds connections by who answers them. Before Linux 5.15.6 it finds none; what a
/// distribution has mended in its "5.15.0", that number does not say.
fn finds_answerers(version: [u32; 3]) -> bool {
    version >= [5, 15, 6]
}

/// Asks for the entries of a family; with an address for those that it opened or, as `reply`, for
/// those that it answers.
fn ask(w: &mut Writer, family: Family, only: Option<(IpAddr, bool)>) {
    const FILTER: u16 = 25;
    const BY_SOURCE: u32 = 1;
    header(w, family.number(), 0);
    let Some((address, reply)) = only else { return };
    let way = if reply { 2 } else { 1 };
    let kind = match family {
        Family::V4 => 1,
        Family::V6 => 3,
    };
    w.nest(way, |w| w.nest(1, |w| w.attr(kind, &octets(address))));
    w.nest(FILTER, |w| w.attr(way, &BY_SOURCE.to_ne_bytes()));
}

/// Finds the entries of a family that are to end.
fn find_entries(
    netfilter: &mut Requests,
    family: Family,
    job: &Job,
    own: &BTreeSet<IpAddr>,
    judge: &Judge,
    doomed: &mut Vec<Entry>,
    outcome: &mut Outcome,
) -> Result<(), Refused> {
    let mut unsure = Vec::new();
    let both = job.changed.union(&job.gone).filter(|ip| Family::of(**ip) == family);
    let mut questions: Vec<_> =
        both.take(FEW + 1).flat_map(|ip| [Some((*ip, false)), Some((*ip, true))]).collect();
    if questions.len() > 2 * FEW || !*FINDS_ANSWERERS {
        questions = vec![None];
    }
    let mut each = |_, payload: &[u8]| {
        outcome.looked_at += 1;
        let Some(mut entry) = payload.get(4..).and_then(parse) else { return };
        let either = |set: &BTreeSet<IpAddr>| set.contains(&entry.from) || set.contains(&entry.to);
        if doomed.len() >= MOST {
            return;
        }
        if either(&job.gone) {
            doomed.push(entry);
        } else if either(&job.changed) && !own.contains(&entry.from) {
            // No policy judges what the node itself has opened.
            entry.to_node = own.contains(&entry.to);
            unsure.push(entry);
        }
        if unsure.len() >= PIECE {
            doomed.extend(judge(std::mem::take(&mut unsure)));
        }
    };
    for only in questions {
        netfilter.dump(GET, |w| ask(w, family, only), &mut each)?;
    }
    if !unsure.is_empty() {
        doomed.extend(judge(unsure));
    }
    Ok(())
}

/// An entry from a message's attributes; `None` for what is not understood.
pub fn parse(body: &[u8]) -> Option<Entry> {
    let (orig, reply) = (attr(body, 1)?, attr(body, 2)?);
    let name = name(body)?;
    let proto = attr(reply, 2)?;
    let number = *attr(proto, 1)?.first()?;
    let protocol = match number {
        6 => Some(Protocol::Tcp),
        17 => Some(Protocol::Udp),
        132 => Some(Protocol::Sctp),
        _ => None,
    };
    let (original, reply) = (Tuple::parse(orig)?, Tuple::parse(reply)?);
    let tcp = attr(body, CTA_PROTOINFO).and_then(|info| attr(info, CTA_PROTOINFO_TCP));
    let state = tcp.and_then(|tcp| attr(tcp, CTA_PROTOINFO_TCP_STATE)?.first());
    Some(Entry {
        from: original.source.ip(),
        // Replies come from the destination after DNAT.
        to: reply.source.ip(),
        flow: Flow { protocol, port: reply.source.port() },
        to_node: false,
        denied_on_ingress: false,
        original,
        reply,
        is_open_tcp: state.is_some_and(|state| OPEN_TCP_STATES.contains(state)),
        name,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tuple(w: &mut Writer, kind: u16, from: [u8; 4], to: [u8; 4], ports: (u16, u16)) {
        w.nest(kind, |w| {
            w.nest(1, |w| {
                w.attr(1, &from);
                w.attr(2, &to);
            });
            w.nest(2, |w| {
                w.attr_u8(1, 6);
                w.attr(2, &ports.0.to_be_bytes());
                w.attr(3, &ports.1.to_be_bytes());
            });
        });
    }

    #[test]
    fn judged_is_where_it_really_went() {
        // Through a host port: asked for 8080 of the node, went to 80 of the pod.
        let mut w = Writer::default();
        tuple(&mut w, 1, [192, 0, 2, 9], [192, 0, 2, 1], (4000, 8080));
        tuple(&mut w, 2, [10, 32, 0, 2], [192, 0, 2, 9], (80, 4000));
        w.attr_be32(12, 7);
        let entry = parse(w.bytes()).unwrap();
        assert_eq!(entry.from, IpAddr::from([192, 0, 2, 9]));
        assert_eq!(entry.to, IpAddr::from([10, 32, 0, 2]));
        assert_eq!(entry.flow, Flow { protocol: Some(Protocol::Tcp), port: 80 });
        assert_eq!(entry.name.len(), 2);
    }

    #[test]
    fn what_changed_is_looked_for_together_and_who_is_gone_at_once() {
        let start = Instant::now();
        let only = |n: u8| BTreeSet::from([IpAddr::from([10, 32, 0, n])]);
        let changed = |n| Job { changed: only(n), ..Job::default() };
        let mut pending = Pending::default();
        pending.add(Job { gone: only(2), ..changed(1) }, start);
        let due = pending.due(start);
        assert!(due.changed.is_empty() && due.gone == only(2), "{due:?}");
        // What comes later does not put it off.
        pending.add(changed(3), start + TOGETHER / 2);
        assert!(pending.due(start + TOGETHER / 2).is_empty());
        let due = pending.due(start + TOGETHER);
        assert_eq!(due.changed, &only(1) | &only(3));
        assert_eq!(pending.at, None);
        // What a look has not seen does not wait again.
        pending.again(due, start + TOGETHER);
        assert_eq!(pending.due(start + TOGETHER).changed.len(), 2);
        assert_eq!(pending.wait(start), None);
        // One for who is gone is made again at once, and the other still waits.
        pending.add(Job { gone: only(2), ..changed(1) }, start);
        let due = pending.due(start);
        assert_eq!(pending.wait(start), Some(TOGETHER));
        pending.again(due, start);
        assert_eq!(pending.wait(start), Some(Duration::ZERO));
        let due = pending.due(start);
        assert!(due.changed.is_empty() && due.gone == only(2), "{due:?}");
    }

    #[test]
    fn only_newer_kernels_are_asked_for_who_answers() {
        for new in ["5.15.6", "5.15.153.1-microsoft-standard-WSL2", "5.16.0", "6.12-rc1", "7.0\n"] {
            assert!(finds_answerers(linux::parse(new)), "{new}");
        }
        for old in ["5.15.0-91-generic", "5.15.5", "5.15", "5.14.0-427.el9", "", "?", "x-6.1"] {
            assert!(!finds_answerers(linux::parse(old)), "{old}");
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse(&bytes);
        }
    }
}
