//! The thread that owns the world and the table.
//!
//! It sleeps until changes, a notification or the next look is due. Changes are
//! applied at once, as one transaction, against what it knows to be in the
//! kernel; if that fails, and when others touch the table, it looks.

mod inbox;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::poll::{PollFd, PollFlags};
use weft_host::collections::CollectTree;
use weft_proto::api::{PolicyPod, PolicyTable};

use super::handle::{Command, Shared};
use super::{PolicyConfig, PolicyError};
use crate::conntrack::{self, Job};
use crate::engine::drop_counters::DropCounters;
use crate::nflog::{Drop, Reader};
use crate::nft::elements::holder;
use crate::nft::hold::Held;
use crate::nft::layout::{Families, layout};
use crate::nft::model::{Edit, Observed, diff};
use crate::nft::track::Tracker;
use crate::nft::{TABLE, kernel};
use crate::objects::{LocalPod, Problem, Text};
use crate::world::World;
use weft_host::lock;
use weft_host::rate_limit::{LogDedup, LogSampler};
use weft_netlink::bypass::Bypass;
use weft_netlink::events::{Events, Source};
use weft_netlink::nft::batch::is_of_table;
use weft_netlink::socket::{Refused, Requests};
use weft_netlink::thread;

/// Whether anybody changed any table.
const GLANCE: Duration = Duration::from_secs(30);
/// A full look catches what no event told, if somebody changed something.
const LOOK: Duration = Duration::from_secs(300);
/// What failed is tried again after this.
const RETRY: Duration = Duration::from_secs(2);

/// How far the kernel is.
pub(super) enum Stage {
    /// No lease is known yet: nothing is touched.
    Waiting,
    /// The API server has not told everything: pods come and go. See
    /// [`Driver::remembered`].
    Holding(Held),
    /// The kernel follows the world.
    Following(Tracker),
}

/// The ways to and from the kernel, and from whoever wakes this thread.
pub(super) struct Sockets {
    pub(crate) woken: UnixStream,
    pub(crate) nft: Requests,
    pub(crate) events: Events,
    pub(crate) log: Option<Reader>,
    pub(crate) log_trouble: Option<String>,
}

/// What is known of pods and policies.
pub(super) struct Knowledge {
    pub(crate) world: World,
    /// What the report says of it; `None` once it has changed.
    pub(crate) seen_world: Option<(Vec<PolicyPod>, Vec<Problem>)>,
    pub(crate) local: BTreeMap<Text, LocalPod>,
    /// Leases that came in this life, while holding.
    pub(crate) new: BTreeSet<Text>,
    pub(crate) synced: bool,
    /// The world is what an earlier life remembered of it.
    pub(crate) remembered: bool,
    pub(crate) generation: u64,
}

/// The table in the kernel.
pub(super) struct Rules {
    /// There are rules for these: those of the pod network, and of every address that a pod here
    /// has had in this life. One from before the node came into this cluster may be of another.
    pub(crate) families: Families,
    pub(crate) stage: Stage,
    /// The last picture of the table, while holding.
    pub(crate) observed: Observed,
    pub(crate) table: PolicyTable,
    /// Generation of the kernel's rules when they were last known to be right.
    pub(crate) seen: Option<u32>,
    /// What is found to differ from now on is somebody else's doing.
    pub(crate) settled: bool,
}

/// Connections that a change may end.
pub(super) struct Connections {
    pub(crate) established: Option<Sender<Job>>,
    pub(crate) outcome: Arc<std::sync::Mutex<super::report::Established>>,
}

/// What is told of it.
#[derive(Default)]
pub(super) struct Findings {
    pub(crate) drop_counters: DropCounters,
    pub(crate) error: Option<PolicyError>,
    /// What the log has said of failures, and of repairs.
    pub(crate) said: LogDedup,
    pub(crate) told_repairs: LogSampler,
    pub(crate) repairs_in_a_row: u32,
}

/// When the next look is due.
pub(super) struct Schedule {
    pub(crate) look_at: Instant,
    pub(crate) sysctl_check_at: Instant,
    pub(crate) reconciled_at: Instant,
    pub(crate) report_at: Option<Instant>,
}

pub(super) struct Driver {
    pub(super) config: PolicyConfig,
    pub(super) shared: Arc<Shared>,
    stop: bool,
    pub(crate) sockets: Sockets,
    pub(crate) knowledge: Knowledge,
    pub(crate) rules: Rules,
    pub(crate) connections: Connections,
    pub(crate) findings: Findings,
    pub(crate) schedule: Schedule,
}

impl Driver {
    pub(super) fn new(
        config: PolicyConfig,
        shared: Arc<Shared>,
        bypass: Arc<dyn Bypass>,
        woken: UnixStream,
    ) -> Result<Self, PolicyError> {
        let open = |what: &'static str| {
            move |e: std::io::Error| PolicyError::Netlink {
                what: what.to_owned(),
                why: e.to_string(),
            }
        };
        // Subscribe first, then look: nothing falls between.
        let events = Events::open(Source::Nftables).map_err(open("listen to nftables"))?;
        let mut nft = Requests::open(NETLINK_NETFILTER).map_err(open("open a netfilter socket"))?;
        let observed = kernel::read(&mut nft).map_err(|e| refused("read the table", &e))?;
        let outcome = Arc::new(std::sync::Mutex::default());
        let now = Instant::now();
        let mut driver = Self {
            config,
            shared,
            stop: false,
            sockets: Sockets { woken, nft, events, log: None, log_trouble: None },
            knowledge: Knowledge {
                world: World::new(config.settings),
                seen_world: None,
                local: BTreeMap::new(),
                new: BTreeSet::new(),
                synced: false,
                remembered: false,
                generation: 0,
            },
            rules: Rules {
                families: Families { v4: config.settings.ipv4, v6: config.settings.ipv6 },
                stage: Stage::Waiting,
                observed,
                table: PolicyTable::default(),
                seen: None,
                settled: false,
            },
            connections: Connections { established: None, outcome },
            findings: Findings::default(),
            schedule: Schedule {
                look_at: now + LOOK,
                sysctl_check_at: now + GLANCE,
                reconciled_at: now,
                report_at: Some(now),
            },
        };
        driver.rules.table.in_sync = true;
        // What is counted from here on is of this life. One that fails is made up for by the next.
        let _ = driver.findings.drop_counters.read(&mut driver.sockets.nft);
        driver.open_log();
        driver.connections.established =
            Some(driver.watch_established(bypass).map_err(open("start a thread"))?);
        Ok(driver)
    }

    fn open_log(&mut self) {
        match Reader::open() {
            Ok(reader) => (self.sockets.log, self.sockets.log_trouble) = (Some(reader), None),
            Err(error) => self.sockets.log_trouble = Some(error.to_string()),
        }
    }

    /// The thread that ends connections asks this one which.
    fn watch_established(&self, bypass: Arc<dyn Bypass>) -> std::io::Result<Sender<Job>> {
        let (shared, outcome) =
            (Arc::downgrade(&self.shared), Arc::clone(&self.connections.outcome));
        let judge = move |entries| {
            let (tell, told) = std::sync::mpsc::channel();
            if let Some(shared) = shared.upgrade() {
                lock(&shared.inbox).commands.push(Command::Judge(entries, tell));
                shared.wake();
            }
            told.recv().unwrap_or_default()
        };
        conntrack::start(bypass, Box::new(judge), move |one| {
            let mut all = lock(&outcome);
            all.looked_at += one.looked_at;
            all.dropped += one.dropped;
            all.failed += one.failed;
        })
    }

    pub(super) fn run(mut self) {
        while !self.stop {
            if let Err(error) = self.turn() {
                self.failed(error);
            }
        }
    }

    fn failed(&mut self, error: PolicyError) {
        if self.findings.said.is_news("policy", &error.to_string(), Instant::now()) {
            tracing::error!(%error, "policy not applied");
        }
        self.rules.table.in_sync = false;
        self.rules.table.errors = vec![error.to_string()];
        self.findings.error = Some(error);
        self.schedule.look_at = self.schedule.look_at.min(Instant::now() + RETRY);
        self.report_soon();
    }

    fn turn(&mut self) -> Result<(), PolicyError> {
        let [woken, events, log] = self.wait()?;
        if woken {
            self.inbox();
        }
        let now = Instant::now();
        if events
            && self
                .sockets
                .events
                .drain(&[self.sockets.nft.port()], |_, payload| is_of_table(payload, TABLE))
        {
            self.schedule.look_at =
                self.schedule.look_at.min(now + thread::gather(self.findings.repairs_in_a_row));
        }
        if log {
            self.log_drops(now);
        }
        if now >= self.schedule.sysctl_check_at {
            self.schedule.sysctl_check_at = now + GLANCE;
            self.shared.wanted.add(self.knowledge.world.reported());
            if self.sockets.log.is_none() {
                self.open_log();
            }
            let unchanged = self.rules.seen.is_some()
                && kernel::generation(&mut self.sockets.nft).ok() == self.rules.seen;
            if !unchanged && now.duration_since(self.schedule.reconciled_at) >= LOOK {
                self.schedule.look_at = now;
            }
        }
        if now >= self.schedule.look_at {
            self.schedule.look_at = now + LOOK * 2;
            self.reconcile_full()?;
        }
        if self.schedule.report_at.is_some_and(|at| now >= at) {
            self.report();
        }
        Ok(())
    }

    fn wait(&self) -> Result<[bool; 3], PolicyError> {
        let due = self.schedule.look_at.min(self.schedule.sysctl_check_at);
        let due = self.schedule.report_at.map_or(due, |at| at.min(due));
        let log = self.sockets.log.as_ref().map_or(self.sockets.events.fd(), Reader::fd);
        let fds = [self.sockets.woken.as_fd(), self.sockets.events.fd(), log];
        let mut fds = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        thread::poll(&mut fds, due).map_err(|e| PolicyError::Netlink {
            what: "wait for events".to_owned(),
            why: e.to_string(),
        })?;
        let [woken, events, log] = fds.map(|fd| fd.any().unwrap_or(false));
        Ok([woken, events, log && self.sockets.log.is_some()])
    }

    /// The kernel holds what it should.
    fn recovered(&mut self) {
        self.rules.table.errors.clear();
        if self.findings.error.take().is_some() {
            self.publish_applied();
        }
        if self.findings.said.all_over() {
            tracing::info!("policy is applied again");
        }
    }

    fn hold(&mut self) -> Result<(), PolicyError> {
        let Stage::Holding(held) = &self.rules.stage else { return Ok(()) };
        let edit = self.held_edit(held, &self.rules.observed);
        self.write(&edit)?;
        self.rules.observed.apply(&edit);
        self.rules.settled = true;
        Ok(())
    }

    fn held_edit(&self, held: &Held, observed: &Observed) -> Edit {
        if self.knowledge.remembered {
            held.edit_with(&layout(self.knowledge.world.state(), self.rules.families), observed)
        } else {
            held.edit(observed)
        }
    }

    /// One transaction. What failed is found out by a look.
    fn write(&mut self, edit: &Edit) -> Result<(), PolicyError> {
        if edit.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.transact(edit) {
            tracing::debug!(%error, "the table is not as it was left");
            return self.reconcile_full();
        }
        Ok(())
    }

    fn transact(&mut self, edit: &Edit) -> Result<(), Refused> {
        let began = Instant::now();
        kernel::write(&mut self.sockets.nft, edit)?;
        let took = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
        self.rules.table.transactions += 1;
        self.rules.table.last_us = took;
        self.rules.table.longest_us = self.rules.table.longest_us.max(took);
        self.rules.seen = None;
        tracing::debug!(elements = edit.elements(), us = took, "transaction");
        Ok(())
    }

    /// Full reconciliation: what is there, what should be, the difference.
    fn reconcile_full(&mut self) -> Result<(), PolicyError> {
        self.schedule.reconciled_at = Instant::now();
        if matches!(self.rules.stage, Stage::Waiting) {
            self.rules.observed = self.read()?;
            return Ok(());
        }
        // A transaction that others' changes overtook is made again.
        for last in [false, false, true] {
            let observed = self.read()?;
            let seen = kernel::generation(&mut self.sockets.nft).ok();
            let edit = match &self.rules.stage {
                Stage::Holding(held) => self.held_edit(held, &observed),
                _ => diff(&layout(self.knowledge.world.state(), self.rules.families), &observed),
            };
            let quiet = edit.is_empty();
            let holding = matches!(self.rules.stage, Stage::Holding(_));
            let result = if quiet { Ok(()) } else { self.transact(&edit) };
            match result {
                Ok(()) => {
                    if holding {
                        self.rules.observed = observed;
                        self.rules.observed.apply(&edit);
                    }
                    if quiet {
                        self.rules.seen = seen;
                        self.findings.repairs_in_a_row = 0;
                    } else {
                        self.findings.repairs_in_a_row += 1;
                        self.rules.table.repairs += u64::from(self.rules.settled);
                        if self.rules.settled {
                            self.doubt_established();
                        }
                        if let Some(times) = self.findings.told_repairs.add(1, Instant::now()) {
                            let (reset, elements) = (edit.reset, edit.elements());
                            tracing::info!(times, reset, elements, "table brought up to date");
                        }
                    }
                    self.rules.settled = true;
                    self.rules.table.in_sync = true;
                    self.recovered();
                    self.report_soon();
                    return Ok(());
                }
                Err(error) if last => return Err(refused("bring the table up to date", &error)),
                Err(error) => tracing::debug!(%error, "once more"),
            }
        }
        Ok(())
    }

    /// Others had changed the table: connections that began meanwhile may be forbidden.
    fn doubt_established(&self) {
        let known = matches!(self.rules.stage, Stage::Following(_));
        let changed = self.knowledge.world.state().subjects.keys().copied().collect_tree();
        let job = Job { changed, ..Job::default() };
        if known
            && self.config.drop_established
            && !job.is_empty()
            && let Some(established) = &self.connections.established
        {
            let _ = established.send(job);
        }
    }

    fn read(&mut self) -> Result<Observed, PolicyError> {
        kernel::read(&mut self.sockets.nft).map_err(|e| refused("read the table", &e))
    }

    /// Addresses that an earlier life took for pods', and that the API server has not told: their
    /// nodes say whose they are, before it is looked for connections that are forbidden now.
    fn ask_for_strangers(&self) {
        let sets = self.rules.observed.sets.values().filter(|set| !set.shape.intervals());
        let known: BTreeSet<IpAddr> =
            sets.flat_map(|set| set.elements.keys().filter_map(holder)).collect_tree();
        self.shared.wanted.add(known.into_iter().filter(|ip| self.is_stranger(*ip)));
    }

    fn is_stranger(&self, ip: IpAddr) -> bool {
        self.knowledge.world.pod_at(ip).is_none() && self.knowledge.world.node_at(ip).is_none()
    }

    fn log_drops(&mut self, now: Instant) {
        let drops = self.sockets.log.as_mut().map(Reader::read).unwrap_or_default();
        let peers = drops.iter().filter_map(Drop::peer);
        self.shared.wanted.add(peers.filter(|ip| self.is_stranger(*ip)));
        for drop in drops {
            self.findings.drop_counters.log(&self.knowledge.world, drop, now);
        }
    }
}

fn refused(what: &str, why: &Refused) -> PolicyError {
    PolicyError::Nftables { what: format!("table {TABLE}: {what}"), why: why.to_string() }
}
