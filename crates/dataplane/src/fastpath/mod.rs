//! The fast path: packets of flows that need nothing of the host's network stack.
//!
//! The ordinary way of a packet between pods is routing, rules and connection tracking.
//! What of it is established, and what nobody translates, is noted by a program where it
//! leaves ([`program`]); the next packets of the same flow, by the same device, are taken
//! by another program where they come in, and go straight to the other pod or into the
//! tunnel. Missing, full or void, the notes make packets slower, never wrong.
//!
//! What is noted counts for ten seconds, and only until something changes: see [`Flows`].
//! The programs stay when the agent goes; the next one puts its own in their place.

mod asm;
mod attach;
mod kernel;
mod program;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_proto::Family;
use weft_proto::names::VXLAN;

pub(crate) use self::attach::make_place;
use self::attach::{Change, Slots};
use self::kernel::Program;
use self::program::{Maps, Side};
use super::model::Link;
use weft_host::lock;
use weft_host::rate_limit::LogDedup;
use weft_netlink::socket::{Refused, Requests};

/// Flows that are known at once, one for each direction; 4 to 6 MB of the kernel's memory for each family. Most that end
/// leave a note behind, so the table is full as a rule. Then the kernel drops, many at a time, what
/// was not used for longest: that is mostly these.
const FLOWS: u32 = 32_768;
/// How long nothing is noted after a change: what is on its way in the kernel then was
/// judged before.
const SETTLES: Duration = Duration::from_millis(20);

/// Which notes count: those that were made since the last change.
#[derive(Debug, Default)]
pub struct Flows {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    numbers: Option<kernel::Numbers>,
    pauses: usize,
    /// Of the tunnel; before it is known, nothing fits.
    mtu: u32,
    /// What the programs should read.
    written: [u64; 2],
}

impl State {
    fn write(&mut self) {
        let settled = kernel::now() + u64::try_from(SETTLES.as_nanos()).unwrap_or(0);
        let since = if self.pauses > 0 { u64::MAX } else { settled };
        self.written = [since, self.mtu.into()];
        if let Some(Err(error)) = self.numbers.as_ref().map(|all| all.set(self.written)) {
            tracing::error!(%error, "fast path: flows are not forgotten for ten seconds");
        }
    }

    /// The programs read what was written last.
    fn is_kept(&self) -> bool {
        let kept = |numbers: &kernel::Numbers| {
            numbers.get().is_ok_and(|all| all.starts_with(&self.written))
        };
        self.numbers.as_ref().is_none_or(kept)
    }
}

impl Flows {
    /// Voids all notes: every flow takes the ordinary way again.
    pub fn forget(&self) {
        lock(&self.state).write();
    }

    /// Tells the programs what the tunnel takes now, and again what others changed.
    fn set_mtu(&self, mtu: u32) {
        let mut state = lock(&self.state);
        if std::mem::replace(&mut state.mtu, mtu) != mtu || !state.is_kept() {
            state.write();
        }
    }

    /// Why no flow to other nodes is noted, or none to some.
    fn limits(&self) -> Option<&'static str> {
        let numbers = lock(&self.state).numbers.as_ref().map(kernel::Numbers::get);
        let [.., told, untold] = numbers?.ok()?;
        limits(told != 0, untold.cast_signed())
    }

    /// No packet takes the short way, and none is noted, until this is dropped. If the
    /// agent ends before, it stays so until the next one.
    pub fn pause(&self) -> Pause<'_> {
        let mut state = lock(&self.state);
        state.pauses += 1;
        state.write();
        Pause(self)
    }
}

impl weft_netlink::bypass::Bypass for Flows {
    fn pause(&self) -> Box<dyn Send + '_> {
        Box::new(Self::pause(self))
    }
}

/// See [`Flows::pause`].
pub struct Pause<'a>(&'a Flows);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.pauses -= 1;
        state.write();
    }
}

/// Those of one family, with a table of their own.
struct FamilyPrograms {
    take: Program,
    learn: [Program; 2],
}

impl FamilyPrograms {
    fn load(family: Family, numbers: &kernel::Numbers) -> io::Result<Self> {
        let table = kernel::table(program::key_size(family), program::VALUE, FLOWS)?;
        let maps = Maps { flows: table.as_raw_fd(), state: numbers.as_raw_fd() };
        let learn =
            |side| kernel::load(&program::learn(maps, side, family, mark(family)), "weft_learn");
        Ok(Self {
            take: kernel::load(&program::take(maps, family), "weft_take")?,
            learn: [learn(Side::Pod)?, learn(Side::Tunnel)?],
        })
    }
}

/// For IPv4, and for IPv6 where pods have it.
struct Programs(FamilyPrograms, Option<FamilyPrograms>);

impl Programs {
    fn load(flows: &Flows) -> io::Result<Self> {
        let numbers = kernel::Numbers::new()?;
        let programs = Self(FamilyPrograms::load(Family::V4, &numbers)?, None);
        let mut state = lock(&flows.state);
        state.numbers = Some(numbers);
        state.write();
        Ok(programs)
    }

    fn of(&self, side: Side) -> Slots<&Program> {
        let (four, six, at) = (&self.0, self.1.as_ref(), usize::from(side == Side::Tunnel));
        [
            Some(&four.take),
            Some(&four.learn[at]),
            six.map(|it| &it.take),
            six.map(|it| &it.learn[at]),
        ]
    }
}

/// The mark of packets whose flow may be noted, from the rule to the program. No bit of it is one of
/// kube-proxy's. An agent from before the programs for IPv6 leaves them where they are, and would void
/// none of their notes: it sets only the other mark.
pub(crate) const fn mark(family: Family) -> u32 {
    match family {
        Family::V4 => 6784,
        Family::V6 => 6786,
    }
}

/// The programs, and the devices they are on.
pub(crate) struct FastPath {
    flows: Arc<Flows>,
    /// Or why there are none.
    programs: Result<Programs, String>,
    /// What an earlier life left is in order.
    settled: bool,
    /// Devices that have had programs in this life.
    had: BTreeSet<u32>,
    /// Host ends of pods that have none.
    without: usize,
    trouble: Option<String>,
    said: LogDedup,
}

impl FastPath {
    pub(crate) fn new(wanted: bool, flows: Arc<Flows>) -> Self {
        let programs = if wanted {
            Programs::load(&flows).map_err(|error| why(&error))
        } else {
            Err("not asked for".to_owned())
        };
        Self {
            flows,
            programs,
            settled: false,
            had: BTreeSet::new(),
            without: 0,
            trouble: None,
            said: LogDedup::default(),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.programs.is_ok()
    }

    /// Pods have IPv6: loads the programs for it, once.
    pub(crate) fn add_ipv6(&mut self) {
        let Ok(Programs(_, six @ None)) = &mut self.programs else { return };
        let state = lock(&self.flows.state);
        match state.numbers.as_ref().map(|numbers| FamilyPrograms::load(Family::V6, numbers)) {
            Some(Err(error)) if self.said.is_news("IPv6", &why(&error), Instant::now()) => {
                tracing::warn!(%error, "fast path: packets of IPv6 take the ordinary way");
            }
            loaded => *six = loaded.and_then(Result::ok),
        }
    }

    /// Something changed that packets go by.
    pub(crate) fn forget(&self) {
        self.flows.forget();
    }

    /// Brings the programs to where they belong, whoever took them away.
    pub(crate) fn reconcile(&mut self, route: &mut Requests, links: &BTreeMap<String, Link>) {
        if self.settled && !self.is_on() {
            return;
        }
        let trouble = self.settle(route, links).err().map(|error| error.to_string());
        if let Some(error) = self.note(trouble, Instant::now()) {
            tracing::warn!(%error, "fast path");
        }
    }

    /// How a look went; what the log is to say of it. What the kernel refuses lasts, and there
    /// is a look for every pod.
    fn note(&mut self, trouble: Option<String>, now: Instant) -> Option<&str> {
        self.trouble = trouble;
        self.settled = self.trouble.is_none();
        let Some(error) = &self.trouble else {
            self.said.all_over();
            return None;
        };
        self.said.is_news("fast path", error, now).then_some(error.as_str())
    }

    fn settle(
        &mut self,
        route: &mut Requests,
        links: &BTreeMap<String, Link>,
    ) -> Result<(), Refused> {
        self.flows.set_mtu(links.get(VXLAN).map_or(0, |tunnel| tunnel.mtu));
        let devices = attach::devices(route, links)?;
        let (places, changes) = if let Ok(programs) = &self.programs {
            let places = attach::places(links, &devices);
            let wanted = |side| programs.of(side).map(|program| Some(program?.id));
            let changes = attach::changes(&places, &devices, &self.had, wanted);
            (places, changes)
        } else {
            let none = BTreeMap::new();
            let changes = attach::changes(&none, &devices, &self.had, |_| [None; 4]);
            (none, changes)
        };
        self.had.retain(|index| places.contains_key(index));
        let with = places
            .keys()
            .filter(|index| devices.get(index).is_some_and(|queues| queues.programs != [None; 4]));
        self.had.extend(with);
        let mut result = Ok(());
        for (index, change) in changes {
            match self.change(route, index, change) {
                Ok(()) => {}
                // A pod that has gone meanwhile.
                Err(error) if error.errno == nix::libc::ENODEV => {}
                Err(error) => {
                    // An earlier life's would go by notes that nobody voids.
                    let _ = attach::detach(route, index);
                    result = result.and(Err(error));
                }
            }
        }
        let pods = places.iter().filter(|(_, side)| **side == Side::Pod);
        self.without = pods.filter(|(index, _)| !self.had.contains(index)).count();
        result
    }

    fn change(&mut self, route: &mut Requests, index: u32, change: Change) -> Result<(), Refused> {
        let (Change::Attach(side) | Change::MakePlace(side)) = change else {
            return attach::detach(route, index);
        };
        let Ok(programs) = &self.programs else { return Ok(()) };
        if matches!(change, Change::MakePlace(_)) {
            make_place(route, index)?;
        }
        attach::attach(
            route,
            index,
            programs.of(side).map(|program| Some(program?.fd.as_raw_fd())),
        )?;
        self.had.insert(index);
        Ok(())
    }

    /// For `agent status`.
    pub(crate) fn describe(&self) -> String {
        match (&self.programs, &self.trouble) {
            (Err(why), _) => format!("off: {why}"),
            (Ok(_), Some(trouble)) => format!("on, but {trouble}"),
            (Ok(_), None) if self.without > 0 => {
                format!("on (pods without it: {})", self.without)
            }
            (Ok(_), None) => match self.flows.limits() {
                Some(limits) => format!("on, {limits}"),
                None => "on".to_owned(),
            },
        }
    }
}

/// By what the programs have found: whether the kernel has `told` them where some tunnel leads, and
/// the last error instead of that.
fn limits(told: bool, error: i64) -> Option<&'static str> {
    // An error after that is of a packet that was on its way while its route changed.
    (!told && error != 0).then_some("within this node only: between nodes it needs Linux 5.19")
}

/// Why bpf(2) is forbidden, by `/proc/PID/status`.
fn forbidden(status: &str) -> &'static str {
    const SYS_ADMIN: u64 = 1 << 21;
    const BPF: u64 = 1 << 39;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let capabilities = field("CapEff:").and_then(|hex| u64::from_str_radix(hex, 16).ok());
    match (capabilities.unwrap_or(0) & (SYS_ADMIN | BPF), field("Seccomp:")) {
        (0, _) => "the agent has no CAP_BPF",
        (_, Some("2")) => {
            "the agent has CAP_BPF, but its seccomp profile forbids bpf(2), as CRI-O's does and that \
             of containerd before 1.6.9: set seccompProfile to Unconfined"
        }
        _ => "the agent has CAP_BPF, but a security module of this host forbids bpf(2)",
    }
}

fn why(error: &io::Error) -> String {
    match error.raw_os_error() {
        Some(nix::libc::EPERM) => {
            let status = std::fs::read_to_string("/proc/thread-self/status").unwrap_or_default();
            forbidden(&status).to_owned()
        }
        Some(nix::libc::ENOSYS) => "this kernel has no eBPF".to_owned(),
        Some(nix::libc::EINVAL) => "this kernel's eBPF is older than Linux 5.12".to_owned(),
        _ => format!("the kernel took no program: {error}"),
    }
}
