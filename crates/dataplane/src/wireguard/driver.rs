//! The thread that keeps WireGuard as it should be, and how the agent talks to it.
//!
//! No event tells of handshakes, nor of changes to peers. So it looks now and then, and at once
//! when told something new, or when somebody changes routing rules ([`events`](super::events)). The
//! tunnels need neither it nor the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, Instant};

use nix::libc::{EADDRINUSE, EAFNOSUPPORT, ENOENT, EOPNOTSUPP};
use nix::poll::{PollFd, PollFlags};
use tokio::sync::watch;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::id::NodeId;
use weft_proto::names::WIREGUARD;

use super::events::{Events, Schedule};
use super::handshakes::Handshakes;
use super::kernel::{Kernel, OpError};
use super::model::{Key, Observed, Op};
use super::plan::{Config, Endpoint, Wanted, live, plan, removal, repairs};
use super::quiet::Traffic;
use crate::{AGAIN, DataplaneError, failed};
use weft_host::active_since::ActiveSince;
use weft_host::collections::CollectTree;
use weft_host::machine;
use weft_host::rate_limit::{LogDedup, LogSampler};
use weft_netlink::socket::Refused;
use weft_netlink::thread;
use weft_proto::settings::EncryptionMode;

/// Between two looks.
const LOOK: Duration = Duration::from_secs(1);
/// The same where a look takes long, as with thousands of peers.
const LOOK_MAX: Duration = Duration::from_secs(10);
/// One part in so many of the time goes into looks.
const SHARE: u32 = 300;
/// To ask for a device that the kernel has no module for costs it a search each time.
const RETRY: Duration = Duration::from_secs(30);
/// Where encryption was turned off, others may not have heard yet, or have no agent that runs. What
/// they send encrypted is understood until nothing has come for so long. Tunnels in use are never
/// silent for that long, unless there are more than a thousand nodes.
const STAYS: Duration = Duration::from_secs(60);

/// What the thread has to say.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireGuardReport {
    /// Public key of this node, once it can encrypt.
    pub key: Option<Key>,
    /// Nodes to which packets go through a tunnel that works.
    pub live: BTreeSet<NodeId>,
    /// Nodes to which they go in the clear, although there is one.
    pub unused: BTreeSet<NodeId>,
    /// Of those with packets in the tunnel, the ones from whom nothing comes.
    pub quiet: BTreeSet<NodeId>,
    /// The tunnels of nodes behind NAT.
    pub roaming: BTreeMap<NodeId, Tunnel>,
    /// Why not all is as it should be.
    pub conditions: Vec<Condition>,
    /// How much was put right that somebody had undone.
    pub repairs: u64,
}

/// The tunnel of a node behind NAT.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tunnel {
    /// Where its packets go.
    pub endpoint: Option<SocketAddr>,
    /// Bytes that have come from it.
    pub received: u64,
}

/// Encryption of what goes to other nodes.
pub struct WireGuardDriver;

/// Handle of the thread. When the last one is dropped the thread ends, and leaves everything in the
/// kernel as it is.
#[derive(Clone)]
pub struct WireGuardHandle {
    wanted: mpsc::Sender<Wanted>,
    /// Goes after the sender: the thread wakes, and finds that nobody wants anything any more.
    waker: Arc<UnixStream>,
    told: watch::Receiver<Arc<WireGuardReport>>,
}

impl WireGuardDriver {
    /// Starts the thread, in the network namespace of the caller. Unless encryption is off, nothing
    /// is changed before it is told what is wanted.
    pub fn start(config: Config) -> Result<WireGuardHandle, DataplaneError> {
        let (wanted, inbox) = mpsc::channel();
        let (tell, told) = watch::channel(Arc::default());
        let (waker, woken) = thread::pipe()
            .map_err(|e| failed("make a pipe to the encryption thread", &e.into()))?;
        let make = move || Driver::new(config, (inbox, woken), tell);
        let started = thread::start("encryption", make, Driver::run);
        let started = started.map_err(|e| failed("start the encryption thread", &e.into()))?;
        started.ok_or(DataplaneError::Stopped)??;
        Ok(WireGuardHandle { wanted, waker: Arc::new(waker), told })
    }
}

impl WireGuardHandle {
    /// What should be there from now on.
    pub fn want(&self, wanted: Wanted) {
        let _ = self.wanted.send(wanted);
        thread::wake(&self.waker);
    }

    /// What is.
    pub fn report(&self) -> Arc<WireGuardReport> {
        Arc::clone(&self.told.borrow())
    }
}

/// Removes everything of ours; true if there was anything.
pub fn remove() -> Result<bool, DataplaneError> {
    let mut kernel = open([0; 32])?;
    let observed = kernel.observe().map_err(|e| failed(&format!("read {WIREGUARD}"), &e))?;
    let ops = removal(&observed);
    match kernel.apply(&ops).first() {
        Some(error) => Err(failed(&error.op.to_string(), &error.why)),
        None => Ok(!ops.is_empty()),
    }
}

fn open(secret: [u8; 32]) -> Result<Kernel, DataplaneError> {
    Kernel::open(secret).map_err(|e| failed("open sockets for WireGuard", &e.into()))
}

struct Driver {
    config: Config,
    kernel: Kernel,
    events: Events,
    inbox: mpsc::Receiver<Wanted>,
    woken: UnixStream,
    tell: watch::Sender<Arc<WireGuardReport>>,
    wanted: Option<Wanted>,
    /// What there was after the last look.
    observed: Option<Observed>,
    handshakes: Handshakes,
    /// Where encryption is off: how many bytes have come by the tunnels, and since when no more.
    received: ActiveSince<u64>,
    started: Instant,
    traffic: Traffic,
    repairs: u64,
    /// What the log has said of failures, and of repairs.
    said: LogDedup,
    told_repairs: LogSampler,
}

impl Driver {
    fn new(
        config: Config,
        (inbox, woken): (mpsc::Receiver<Wanted>, UnixStream),
        tell: watch::Sender<Arc<WireGuardReport>>,
    ) -> Result<Self, DataplaneError> {
        let events = Events::open();
        Ok(Self {
            // Before the first look: nothing falls between.
            events: events.map_err(|e| failed("listen to routing rules", &e.into()))?,
            kernel: open(config.secret)?,
            inbox,
            woken,
            tell,
            wanted: (config.mode == EncryptionMode::Off).then(Wanted::default),
            observed: None,
            handshakes: Handshakes::default(),
            received: ActiveSince::default(),
            started: Instant::now(),
            traffic: Traffic::default(),
            repairs: 0,
            said: LogDedup::default(),
            told_repairs: LogSampler::default(),
            config,
        })
    }

    fn run(mut self) {
        let mut schedule = Schedule::new(Instant::now());
        loop {
            let Ok(told) = self.inbox() else { return };
            let start = Instant::now();
            if told || start >= schedule.due {
                // What was said before the look, it sees.
                self.events.drain(self.kernel.port());
                let (now, repairs) = (machine::now_ms() / 1000, self.repairs);
                let result = self.reconcile(now);
                self.report(&result, now);
                let (took, lacking) = (start.elapsed(), lacks_module(&result));
                let pause = if lacking { RETRY } else { pause_after(took) };
                let repaired = self.repairs > repairs;
                schedule.finished(Instant::now(), (took, repaired), (pause, lacking));
            }
            if self.wait(&schedule) && self.events.drain(self.kernel.port()) {
                schedule.changed(Instant::now());
            }
        }
    }

    /// Takes what is wanted last; true if there is something new. An error: nobody is there any more
    /// who could want something.
    fn inbox(&mut self) -> Result<bool, ()> {
        thread::drain(&self.woken);
        let mut told = false;
        loop {
            match self.inbox.try_recv() {
                Ok(wanted) => (self.wanted, told) = (Some(wanted), true),
                Err(TryRecvError::Empty) => return Ok(told),
                Err(TryRecvError::Disconnected) => return Err(()),
            }
        }
    }

    /// Sleeps until there is something to do; true if that is to read what was changed.
    fn wait(&self, schedule: &Schedule) -> bool {
        let fds = [self.woken.as_fd(), self.events.fd()];
        let mut fds = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let some = if schedule.ignores_events { &mut fds[..1] } else { &mut fds[..] };
        if thread::poll(some, schedule.due).is_err() {
            // Whatever that was, it does not go on without a pause.
            std::thread::sleep(LOOK);
        }
        !schedule.ignores_events && fds[1].any().unwrap_or(false)
    }

    /// What is there, what should be, the difference; tells what the kernel refused of it.
    fn reconcile(&mut self, now: u64) -> Result<Vec<OpError>, Refused> {
        let before = self.observed.take();
        let observed = self.observe(now)?;
        let is_off = self.config.mode == EncryptionMode::Off;
        let ops = match &self.wanted {
            None => Vec::new(),
            Some(_) if is_off && is_idle(&mut self.received, &observed, Instant::now()) => {
                removal(&observed)
            }
            Some(wanted) => plan(&self.config, wanted, &observed, now),
        };
        if ops.is_empty() {
            self.observed = Some(observed);
            return Ok(Vec::new());
        }
        if let Some(before) = before {
            self.note_repairs(before, &observed, &ops, now);
        }
        let errors = self.kernel.apply(&ops);
        self.observed = Some(self.observe(now)?);
        Ok(errors)
    }

    fn observe(&mut self, now: u64) -> Result<Observed, Refused> {
        let mut observed = self.kernel.observe()?;
        if let Some(device) = &mut observed.device {
            self.handshakes.correct(&mut device.peers, now, Instant::now());
        }
        Ok(observed)
    }

    fn note_repairs(&mut self, before: Observed, observed: &Observed, ops: &[Op], now: u64) {
        let Some(wanted) = self.wanted.as_ref().filter(|_| self.config.mode != EncryptionMode::Off)
        else {
            return;
        };
        let undone = repairs(&self.config, wanted, before, observed, ops, now);
        let Some(what) = undone.last() else { return };
        if let Some(count) = self.told_repairs.add(undone.len(), Instant::now()) {
            tracing::info!(count, %what, "repaired");
        }
        self.repairs += undone.len() as u64;
    }

    fn report(&mut self, result: &Result<Vec<OpError>, Refused>, now: u64) {
        let encrypts = self.config.mode != EncryptionMode::Off;
        let mut told = WireGuardReport::clone(&self.tell.borrow());
        let observed = self.observed.as_ref().filter(|_| encrypts);
        if let Some(observed) = observed {
            told.key = observed.key();
            let none = Wanted::default();
            let wanted = self.wanted.as_ref().unwrap_or(&none);
            told.live = live(wanted, observed, now, true);
            told.unused = live(wanted, observed, now, false);
            let seen = |node: &NodeId| {
                let key = &wanted.peers.get(node)?.key;
                Some((*node, observed.device.as_ref()?.peers.get(key)?))
            };
            let behind_nat =
                wanted.peers.iter().filter(|(_, it)| it.endpoint != Endpoint::Underlay);
            told.roaming = behind_nat
                .filter_map(|(node, _)| seen(node))
                .map(|(node, it)| (node, Tunnel { endpoint: it.endpoint, received: it.received }))
                .collect_tree();
            let used = told.live.iter().filter_map(seen);
            told.quiet = self.traffic.unanswered(self.started.elapsed(), used);
        }
        let foreign = observed.and_then(|observed| observed.foreign.as_deref());
        let trouble = trouble(&self.config, foreign, result);
        if let Some(Condition { message, hint, .. }) = &trouble {
            if self.said.is_news("encryption", message, Instant::now()) {
                tracing::warn!(%hint, "encryption: {message}");
            }
        } else if self.said.over("encryption") {
            tracing::info!("nothing hinders encryption now");
        }
        told.conditions = trouble.into_iter().filter(|_| encrypts).collect();
        told.repairs = self.repairs;
        self.tell.send_if_modified(|last| {
            let news = **last != told;
            if news {
                *last = Arc::new(told);
            }
            news
        });
    }
}

fn pause_after(took: Duration) -> Duration {
    took.saturating_mul(SHARE).clamp(LOOK, LOOK_MAX)
}

/// Nothing comes by the tunnels any more.
fn is_idle(received: &mut ActiveSince<u64>, observed: &Observed, now: Instant) -> bool {
    let peers = observed.device.iter().flat_map(|device| device.peers.values());
    let sum = peers.map(|peer| peer.received).fold(0, u64::wrapping_add);
    received.note([sum], now);
    received.lasts(sum, STAYS, now)
}

fn lacks_module(result: &Result<Vec<OpError>, Refused>) -> bool {
    result.as_ref().is_ok_and(|errors| errors.iter().any(|error| error.op == Op::AddDevice))
}

/// Why packets are not encrypted, or not all. `foreign` is a device that has the name of ours.
fn trouble(
    config: &Config,
    foreign: Option<&str>,
    result: &Result<Vec<OpError>, Refused>,
) -> Option<Condition> {
    let (message, hint) = match (result.as_ref().map(|errors| errors.first()), foreign) {
        (Err(why), _) => (format!("cannot read {WIREGUARD}: {why}"), AGAIN.to_owned()),
        (Ok(Some(first)), _) => (format!("cannot encrypt: {first}"), hint(first, config.port)),
        (Ok(None), Some(kind)) => (
            format!("device {WIREGUARD} exists and is not ours ({kind})"),
            format!("rename or delete it: `ip link del {WIREGUARD}`"),
        ),
        (Ok(None), None) => return None,
    };
    let health =
        if config.mode == EncryptionMode::Require { Health::Broken } else { Health::Degraded };
    Some(Condition::new(health, Reason::NoEncryption, message, hint))
}

fn hint(error: &OpError, port: u16) -> String {
    match (&error.op, error.why.errno) {
        (Op::AddDevice, EOPNOTSUPP | ENOENT) => {
            "this kernel has no WireGuard, which is part of Linux since 5.6: `modprobe wireguard` \
             on the host. If there is no such module for the kernel that runs: after an update of the \
             kernel, reboot; else install its package of extra modules"
                .to_owned()
        }
        (Op::SetLink(_) | Op::SetIdentity(_), EADDRINUSE) => format!(
            "another program has UDP port {port}: find it with `ss -ulnp`, or set another \
             ENCRYPTION_PORT on this node"
        ),
        (Op::AddRule(_), EOPNOTSUPP | EAFNOSUPPORT) => {
            "this kernel has no routing rules: use one with CONFIG_IP_MULTIPLE_TABLES, and with \
             CONFIG_IPV6_MULTIPLE_TABLES if nodes reach each other by IPv6"
                .to_owned()
        }
        _ => AGAIN.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::Family;

    use weft_proto::names::{ENCRYPTION_PORT, VXLAN_PORT};

    use super::*;
    use crate::wireguard::model::{Device, Rule, Seen};
    use weft_testkit::{Ns, block, eventually};

    fn config(mode: EncryptionMode) -> Config {
        Config { mode, secret: [64; 32], port: ENCRYPTION_PORT, vxlan_port: VXLAN_PORT }
    }

    #[test]
    fn looks_take_little_of_the_time() {
        let millis = Duration::from_millis;
        assert_eq!(pause_after(millis(1)), LOOK);
        assert_eq!(pause_after(millis(10)), millis(3000));
        assert_eq!(pause_after(millis(500)), LOOK_MAX);
    }

    #[test]
    fn where_encryption_is_off_the_device_stays_while_others_use_it() {
        let (mut received, start) = (ActiveSince::default(), Instant::now());
        let mut idle = |after: u64, received_now| {
            let peer = Seen { received: received_now, ..Seen::default() };
            let device = Device { peers: [([7; 32], peer)].into(), ..Device::default() };
            let observed = Observed { device: Some(device), ..Observed::default() };
            is_idle(&mut received, &observed, start + Duration::from_secs(after))
        };
        assert!(!idle(0, 1000) && !idle(59, 1032), "an agent that is down leaves its tunnels");
        assert!(!idle(118, 1032) && idle(119, 1032));
    }

    #[test]
    fn a_refusal_says_what_to_do() {
        let told = |mode, op, errno| {
            let why = Refused { seq: 0, errno, text: String::new() };
            trouble(&config(mode), None, &Ok(vec![OpError { op, why }])).unwrap()
        };
        let none = told(EncryptionMode::Prefer, Op::AddDevice, EOPNOTSUPP);
        assert!(none.hint.contains("modprobe wireguard"), "{}", none.hint);
        assert!(none.hint.contains("after an update of the kernel, reboot"), "{}", none.hint);
        assert_eq!(none.health, Health::Degraded);
        let taken = told(EncryptionMode::Require, Op::SetLink(1440), EADDRINUSE);
        assert!(taken.hint.contains("UDP port 6786"), "{}", taken.hint);
        assert_eq!(taken.health, Health::Broken);
        let rule = Rule { family: Family::V4, priority: 117, table: 6784, port: VXLAN_PORT };
        let unruled = told(EncryptionMode::Require, Op::AddRule(rule), EOPNOTSUPP);
        assert!(unruled.hint.contains("CONFIG_IP_MULTIPLE_TABLES"), "{}", unruled.hint);
        let foreign =
            trouble(&config(EncryptionMode::Prefer), Some("veth"), &Ok(Vec::new())).unwrap();
        assert!(foreign.hint.contains("ip link del wg-weft"), "{}", foreign.hint);
        assert_eq!(trouble(&config(EncryptionMode::Require), None, &Ok(Vec::new())), None);
    }

    /// With the one kernel it gets a key, with the other a reason.
    #[test]
    fn the_thread_tells_how_it_went_and_ends_with_its_handle() {
        let node = Ns::new("enc");
        let handle = node.run(|| WireGuardDriver::start(config(EncryptionMode::Prefer)).unwrap());
        assert_eq!(handle.report().key, None);
        handle.want(Wanted { mtu: 1440, ..Wanted::default() });
        eventually("a key, or a reason", || {
            let told = handle.report();
            told.key.is_some() != told.conditions.iter().any(|c| c.reason == Reason::NoEncryption)
        });
        let mut told = handle.told.clone();
        drop(handle);
        block(async { while told.changed().await.is_ok() {} });
        assert_eq!(node.run(|| remove().unwrap()), told.borrow().key.is_some());
        assert!(!node.run(|| remove().unwrap()));
    }
}
