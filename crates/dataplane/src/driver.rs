//! The thread that owns the kernel side.
//!
//! It sleeps until an intent, a kernel event or the next full look is due.
//! An intent is applied at once against the last picture of the kernel; events
//! are gathered for a moment, then the kernel is looked at as a whole.

mod executing;
mod incremental;
mod peering;
mod reaping;
mod reconcile;
mod reporting;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::poll::{PollFd, PollFlags};
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};
use weft_proto::names::{MIN_MTU, MIN_MTU4};

use super::cleanup::failed;
use super::desired::{
    Desired, DesiredPods, NodeFacts, condition, desired, desired_pods, has_ports, has_v6,
};
use super::events::{nft_matters, route_matters};
use super::facts::{Mtu, is_ours, node_facts, own_addresses, underlay};
use super::fastpath::FastPath;
use super::handle::{Applied, Command, Inbox, Shared, WiredPod};
use super::intent::Intent;
use super::model::Observed;
use super::netlink::Kernel;
use super::plan::{Plan, plan, plan_pods};
use super::{DataplaneConfig, DataplaneError, conntrack, observe, refusal, tunnels};
use crate::firewall::ruleset::{Elements, Ruleset, Wanted, elements, has_host_port, ruleset};
use crate::firewall::transaction::{self, ObservedRules};
use crate::repair_conflicts::RepairConflicts;
use crate::rp_filter_check;
use reaping::{Reaping, Unfinished};
use weft_host::lock;
use weft_host::rate_limit::{LogDedup, LogSampler};
use weft_netlink::events::{Events, Source};
use weft_netlink::socket::{Refused, Requests};
use weft_netlink::thread::GATHER_MAX;
use weft_netlink::{sysctl, thread};

/// A full look catches what no event told.
const RECONCILE_EVERY: Duration = Duration::from_secs(30);
/// No event tells of most parameters: whoever changes one must not cut pods off for longer.
const GLANCE: Duration = Duration::from_secs(2);
/// A change that the kernel refused is tried again after this.
const RETRY: Duration = Duration::from_secs(2);
/// Pods with host ports are often replaced: their chains outlive them by this.
const PORTS_STAY: Duration = Duration::from_secs(60);

/// The ways to and from the kernel, and from whoever wakes this thread.
pub(crate) struct Sockets {
    pub(crate) woken: UnixStream,
    pub(crate) kernel: Kernel,
    pub(crate) nft: Requests,
    pub(crate) route_events: Events,
    pub(crate) nft_events: Events,
}

/// What the kernel should hold.
#[derive(Default)]
pub(crate) struct Goal {
    pub(crate) intent: Option<Arc<Intent>>,
    /// The intent before the last one. It is freed only once the last one is in the kernel, since
    /// that takes time where there are many peers.
    pub(crate) former: Option<Arc<Intent>>,
    pub(crate) generation: u64,
    pub(crate) facts: Option<NodeFacts>,
    pub(crate) desired: Desired,
    pub(crate) pods: DesiredPods,
    pub(crate) ruleset: Ruleset,
    pub(crate) elements: Elements,
    pub(crate) mtu: Mtu,
}

/// What the kernel holds, as far as is known.
#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) observed: Observed,
    /// As far as is known, the kernel holds exactly what is desired of peers: it took the last plan
    /// for all of them, and nothing foreign was in the way.
    pub(crate) clean: bool,
    pub(crate) rules: ObservedRules,
    /// The kernel refused elements: only the whole rule set will do.
    pub(crate) rules_behind: bool,
    /// The rule set has the chains for host ports.
    pub(crate) port_chains: bool,
    /// Those chains stay until then, even if no pod has a host port any more.
    pub(crate) ports_until: Option<Instant>,
}

/// What is told of it.
#[derive(Default)]
pub(crate) struct Findings {
    /// Conditions by where they come from.
    pub(crate) conditions: BTreeMap<&'static str, Vec<Condition>>,
    /// Chains of others that let in, or out, only what a rule names.
    pub(crate) firewall: BTreeSet<String>,
    pub(crate) errors: Vec<String>,
    /// The last change touched something that the report shows.
    pub(crate) news: bool,
    pub(crate) repairs: u64,
    pub(crate) last_repair: Option<String>,
    /// What the log has said of failures, and of repairs.
    pub(crate) said: LogDedup,
    pub(crate) told_repairs: LogSampler,
    pub(crate) conflicts: RepairConflicts,
}

/// When the kernel is looked at next.
pub(crate) struct Schedule {
    pub(crate) reconcile_at: Instant,
    pub(crate) sysctl_check_at: Instant,
    /// Events said that a look is due: until then no more need be read.
    pub(crate) gathering: bool,
    /// Looks in a row that had to repair something.
    pub(crate) busy: u32,
    /// The generation at the last look.
    pub(crate) looked_for: u64,
    /// How long the last look took.
    pub(crate) cost: Duration,
    /// Looks in a row that were broken off.
    pub(crate) broken_off: u32,
}

/// Devices of pods that are gone.
#[derive(Default)]
pub(crate) struct Removal {
    pub(crate) reap_at: Option<Instant>,
    pub(crate) reaping: Option<Reaping>,
    pub(crate) unfinished: Unfinished,
}

pub(crate) struct Driver {
    config: DataplaneConfig,
    shared: Arc<Shared>,
    fast: FastPath,
    stop: bool,
    pub(crate) sockets: Sockets,
    pub(crate) goal: Goal,
    pub(crate) seen: Seen,
    pub(crate) findings: Findings,
    pub(crate) schedule: Schedule,
    pub(crate) removal: Removal,
}

impl Driver {
    pub(crate) fn new(
        config: DataplaneConfig,
        shared: Arc<Shared>,
        woken: UnixStream,
    ) -> Result<Self, DataplaneError> {
        let open = |what: &'static str| move |e: std::io::Error| failed(what, &e.into());
        let mut nft = Requests::open(NETLINK_NETFILTER).map_err(open("open a netfilter socket"))?;
        let flows = Arc::clone(&shared.flows);
        let fast = FastPath::new(config.fast_path, config.run_dir.clone(), flows, &mut nft);
        // Subscribe first, then look: nothing falls between.
        let mut driver = Self {
            config,
            shared,
            fast,
            stop: false,
            sockets: Sockets {
                route_events: Events::open(Source::Route)
                    .map_err(open("listen to links and routes"))?,
                nft_events: Events::open(Source::Nftables).map_err(open("listen to nftables"))?,
                kernel: Kernel::open().map_err(open("open a route socket"))?,
                nft,
                woken,
            },
            goal: Goal::default(),
            seen: Seen::default(),
            findings: Findings::default(),
            schedule: Schedule {
                reconcile_at: Instant::now() + RECONCILE_EVERY,
                sysctl_check_at: Instant::now() + GLANCE,
                gathering: false,
                busy: 0,
                looked_for: 0,
                cost: Duration::ZERO,
                broken_off: 0,
            },
            removal: Removal::default(),
        };
        driver.observe(true)?;
        if driver.config.lightweight && !tunnels::are_lightweight(&mut driver.sockets.kernel.raw) {
            driver.do_without_lightweight();
        }
        // By what an earlier agent has left: else they would be loaded again in a moment.
        let mut own = driver.seen.observed.addrs.keys().map(|(_, net)| net.addr());
        let ipv6 = own.any(|own| matches!(own, IpAddr::V6(own) if !own.is_unicast_link_local()));
        driver.fast.load(&driver.config, &driver.seen.observed, ipv6);
        // An earlier agent's programs go by entries that this one cannot void: before
        // anything changes.
        driver.fast.reconcile(&mut driver.sockets.kernel.raw, &driver.seen.observed, true);
        driver.want();
        driver.report(false);
        Ok(driver)
    }

    pub(crate) fn run(mut self) {
        while !self.stop {
            if let Err(error) = self.turn() {
                self.note_failure("data plane", &error);
                self.report(false);
                self.schedule.reconcile_at = Instant::now() + RETRY;
            }
        }
    }

    /// Logs a failure, and shows it until a look finds nothing wrong any more.
    fn note_failure(&mut self, what: &str, error: &DataplaneError) {
        if self.findings.said.is_news(what, &error.to_string(), Instant::now()) {
            tracing::error!(%error, "{what}");
        }
        self.findings.errors = vec![error.to_string()];
        self.findings.conditions.insert("apply", vec![refusal::condition_of(error)]);
    }

    fn turn(&mut self) -> Result<(), DataplaneError> {
        let [woken, route, nft] = self.wait()?;
        if woken {
            self.inbox();
        }
        if !self.schedule.gathering && (route || nft) && self.read_notifications([route, nft]) {
            self.gather();
        }
        let now = Instant::now();
        if now >= self.schedule.sysctl_check_at {
            self.schedule.sysctl_check_at = now + GLANCE;
            if self.parameters_changed() {
                self.schedule.reconcile_at = now;
            }
            self.tend_fast_path()?;
        }
        if now >= self.schedule.reconcile_at {
            self.schedule.reconcile_at = now + RECONCILE_EVERY;
            // What was said before the look, it sees.
            if std::mem::take(&mut self.schedule.gathering) {
                self.read_notifications([true, true]);
            }
            if self.reconcile_full()? {
                self.schedule.cost = now.elapsed();
            } else {
                self.schedule.reconcile_at = now;
            }
        }
        if self.removal.reap_at.is_some_and(|at| now >= at) {
            self.reap();
        }
        Ok(())
    }

    /// Makes a look due in a moment. Until then no event is read.
    fn gather(&mut self) {
        self.schedule.gathering = true;
        // Looking takes at most a tenth of the time, however busy others are.
        let gather = thread::gather(self.schedule.busy).max(self.schedule.cost * 9).min(GATHER_MAX);
        self.schedule.reconcile_at = self.schedule.reconcile_at.min(Instant::now() + gather);
    }

    /// Reads the events that wait; true if one is a reason to look.
    fn read_notifications(&mut self, [route, nft]: [bool; 2]) -> bool {
        let own = [
            self.sockets.kernel.raw.port(),
            self.sockets.kernel.rtnl.port(),
            self.sockets.nft.port(),
        ];
        let devices = self.devices();
        let ranges = &self.goal.desired.ranges;
        let concerns = |kind, payload: &[u8]| route_matters(kind, payload, &devices, ranges);
        let route = route && self.sockets.route_events.drain(&own, concerns);
        let mut any_rules = false;
        let concerns = |kind, payload: &[u8]| {
            any_rules = true;
            nft_matters(kind, payload)
        };
        let nft = nft && self.sockets.nft_events.drain(&own, concerns);
        if any_rules || nft {
            self.fast.rules_changed();
        }
        route || nft
    }

    /// Which have something to say: the inbox, and the events unless a look is due anyway.
    /// An attach is some thirty events; waking for each would slow it down.
    fn wait(&self) -> Result<[bool; 3], DataplaneError> {
        let due = self.schedule.reconcile_at.min(self.schedule.sysctl_check_at);
        let due = self.removal.reap_at.map_or(due, |at| at.min(due));
        let fds = [
            self.sockets.woken.as_fd(),
            self.sockets.route_events.fd(),
            self.sockets.nft_events.fd(),
        ];
        let mut fds = fds.map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        let some = if self.schedule.gathering { &mut fds[..1] } else { &mut fds[..] };
        thread::poll(some, due).map_err(|e| failed("wait for events", &e.into()))?;
        Ok(fds.map(|fd| fd.any().unwrap_or(false)))
    }

    fn inbox(&mut self) {
        thread::drain(&self.sockets.woken);
        let (intent, changes, generation, commands) = {
            let mut inbox = lock(&self.shared.inbox);
            let Inbox { intent, changes, generation, commands } = &mut *inbox;
            (intent.take(), std::mem::take(changes), *generation, std::mem::take(commands))
        };
        if let Some(mut intent) = intent {
            incremental::change(Arc::make_mut(&mut intent), &changes);
            self.settle(generation, false, |driver| driver.take_intent(&intent));
            self.goal.former = None;
        } else if !changes.is_empty() {
            self.settle(generation, true, |driver| driver.take_changes(&changes));
            // The plugin is at work, or a device about to go: a look has to follow, and
            // whoever waits for the answer needs the processor more than their events.
            self.gather();
        }
        for command in commands {
            match command {
                Command::Wired(tell) => {
                    let _ = tell.send(self.wired());
                }
                Command::Stop => self.stop = true,
            }
        }
    }

    /// Applies something, and tells those who wait for it how that went. To renew the report takes
    /// time where there are many pods. So after a `incremental` change, which touched nothing else that
    /// the report shows, that is left to the look that follows every attach and release.
    fn settle(
        &mut self,
        generation: u64,
        incremental: bool,
        apply: impl FnOnce(&mut Self) -> Result<(), DataplaneError>,
    ) {
        self.findings.news = false;
        let result = apply(self).err();
        self.goal.generation = generation;
        self.seen.rules_behind = result.is_some();
        if let Some(error) = &result {
            self.note_failure("rules not applied", error);
            self.schedule.reconcile_at = self.schedule.reconcile_at.min(Instant::now() + RETRY);
        }
        if !incremental || self.findings.news || result.is_some() {
            self.report(false);
        }
        self.shared.applied.send_replace(Applied { generation, result });
    }

    /// The quick way: no look at the kernel.
    fn take_intent(&mut self, intent: &Arc<Intent>) -> Result<(), DataplaneError> {
        let alike = self.goal.intent.as_ref().filter(|old| {
            old.ranges == intent.ranges
                && old.own == intent.own
                && old.blocks == intent.blocks
                && old.settling == intent.settling
                && has_ports(old) == has_ports(intent)
        });
        let alike = alike.map(Arc::clone);
        if self.goal.intent.as_ref().is_none_or(|old| old.ranges != intent.ranges) {
            // What others' rules do to the range is not known yet.
            self.schedule.reconcile_at = Instant::now();
        }
        self.goal.former = self.goal.intent.replace(Arc::clone(intent));
        self.wait_for_reaper();
        let result = match alike {
            Some(old) => self.take_peers(&old, intent),
            None => self.renew_all(),
        };
        if self.goal.former.is_none() {
            // Not before the last pod has left the bridge.
            transaction::remove_for_bridge(&mut self.sockets.nft);
        }
        result
    }

    /// True as long as it is not known yet what all should be there. Then nothing is removed unless
    /// something replaces it.
    fn is_settling(&self) -> bool {
        self.goal.intent.as_ref().is_none_or(|intent| intent.settling)
    }

    /// Brings the kernel from the last picture of it to what the intent says.
    fn renew_all(&mut self) -> Result<(), DataplaneError> {
        let plan = self.plan_all();
        let result = self.carry_out(&plan);
        self.seen.clean = self.took(&plan);
        result
    }

    /// The same for all pods, and nothing else.
    fn renew_pods(&mut self) -> Result<(), DataplaneError> {
        self.want_pods();
        let plan =
            plan_pods(&self.goal.desired, &self.goal.pods, &self.seen.observed, self.is_settling());
        self.carry_out(&plan)
    }

    fn carry_out(&mut self, plan: &Plan) -> Result<(), DataplaneError> {
        // Rules first: no pod is reachable before its isolation.
        let result = self.apply_rules().map(drop);
        self.execute(plan);
        self.schedule_reap();
        result
    }

    /// Computes everything that should be there, and what is to be done for it.
    fn plan_all(&mut self) -> Plan {
        self.want();
        let plan =
            plan(&self.goal.desired, &self.goal.pods, &self.seen.observed, self.is_settling());
        self.findings.conditions.insert("plan", plan.conditions.clone());
        plan
    }

    /// Computes everything that should be there.
    fn want(&mut self) {
        let intent = self.goal.intent.clone().unwrap_or_default();
        self.fast.load(&self.config, &self.seen.observed, has_v6(&intent));
        self.config.fast_path = self.fast.needs_rules();
        let ipv6 = intent.peers.values().any(|peer| peer.underlay.is_ipv6());
        let (mut facts, mut mtu) = node_facts(&self.config, &self.seen.observed, ipv6);
        // A VPN recreates its interface when it restarts. Pods that start meanwhile keep their MTU
        // for life, so the last known one is better than a guess.
        if facts.device.is_none() && self.goal.facts.is_some() {
            mtu = self.goal.mtu.clone();
            facts.mtu = mtu.value;
        }
        let too_large = super::mtu::too_large(&self.config, &facts, &self.seen.observed, ipv6);
        let ipv6 = ipv6 || has_v6(&intent);
        let mut conditions = underlay_conditions(&facts, &mtu, ipv6, self.config.underlay.first());
        conditions.extend(too_large);
        if !intent.peers.is_empty() {
            conditions.extend(rp_filter_check::strict_uplink(&self.config, &self.seen.observed));
        }
        self.goal.mtu = mtu;
        self.goal.desired = desired(&intent, &facts);
        conditions.append(&mut self.goal.desired.conditions);
        self.findings.conditions.insert("intent", conditions);
        let missing: Vec<String> = self
            .goal
            .desired
            .sysctls
            .keys()
            .filter(|path| !self.seen.observed.sysctls.contains_key(*path))
            .cloned()
            .collect();
        self.seen.observed.sysctls.extend(sysctl::read(missing));
        let underlay: Vec<_> = facts.underlay.iter().map(IpNet::addr).collect();
        self.goal.facts = Some(facts);
        if !intent.ranges.is_empty() {
            let now = Instant::now();
            if has_ports(&intent) {
                self.seen.ports_until = Some(now + PORTS_STAY);
            }
            // While settling, nothing of an earlier life goes.
            let earlier = || has_host_port(&self.seen.rules.elements);
            let stay = self.seen.ports_until.is_some_and(|until| now < until);
            self.seen.port_chains = stay || intent.settling && earlier();
            let own = own_addresses(&self.seen.observed, &intent.own);
            self.goal.ruleset = ruleset(Wanted {
                ranges: &intent.ranges,
                host_ports: self.seen.port_chains,
                own: own.as_deref(),
                overlay: overlay4(&self.goal.desired),
                underlay: &underlay,
                config: &self.config,
            });
        }
        self.want_pods();
    }

    fn want_pods(&mut self) {
        self.findings.news = true;
        let intent = self.goal.intent.clone().unwrap_or_default();
        self.goal.pods = desired_pods(&intent);
        let (elements, conflicts) = elements(&intent);
        self.goal.elements = elements;
        self.findings.conditions.insert("ports", conflicts);
    }

    /// Brings the rule set up to date; tells what was repaired, if anything.
    fn apply_rules(&mut self) -> Result<Option<&'static str>, DataplaneError> {
        let Some(intent) = self.goal.intent.as_ref().filter(|intent| !intent.ranges.is_empty())
        else {
            return Ok(None);
        };
        let mut wanted = self.goal.elements.clone();
        if intent.settling {
            for (key, value) in &self.seen.rules.elements {
                wanted.entry(key.clone()).or_insert_with(|| value.clone());
            }
        }
        if self.seen.rules.table == self.goal.ruleset.table {
            if self.seen.rules.elements == wanted {
                return Ok(None);
            }
            if transaction::edit(&mut self.sockets.nft, &self.seen.rules.elements, &wanted).is_ok()
            {
                conntrack::follow(&self.seen.rules.elements, &wanted);
                self.seen.rules.elements = wanted;
                return Ok(Some("elements of the rule set"));
            }
            // The picture was old; the next line does not depend on it.
        }
        transaction::replace(&mut self.sockets.nft, &self.goal.ruleset, &wanted)
            .map_err(|e| rules_failed("replace table weft", e))?;
        conntrack::anew(intent);
        conntrack::follow(&self.seen.rules.elements, &wanted);
        self.seen.rules =
            ObservedRules { table: self.goal.ruleset.table.clone(), elements: wanted };
        Ok(Some("rule set"))
    }

    fn devices(&self) -> Vec<u32> {
        let own = underlay(&self.seen.observed, &self.config.underlay);
        self.seen
            .observed
            .links
            .iter()
            .filter(|(name, _)| is_ours(name) || own.iter().any(|(dev, _)| dev == *name))
            .map(|(_, link)| link.index)
            .collect()
    }

    fn wired(&mut self) -> Result<Vec<WiredPod>, DataplaneError> {
        let links = observe::all_links(&mut self.sockets.kernel.raw);
        let links = links.map_err(|e| failed("read links", &e))?;
        let pod = |(host_ifname, link): (String, super::model::Link)| {
            Some(WiredPod { host_ifname, ifindex: link.index, alias: link.alias? })
        };
        Ok(links.into_iter().filter_map(pod).collect())
    }
}

/// The node's own address in the pod network.
fn overlay4(desired: &Desired) -> Option<Ipv4Addr> {
    match desired.source(Family::V4)? {
        IpAddr::V4(own) => Some(own),
        IpAddr::V6(_) => None,
    }
}

/// What is wrong with the network between the nodes, as far as this node can tell. `ipv6`: pods or
/// tunnels use it. `configured` is the underlay address that was given to this node.
fn underlay_conditions(
    facts: &NodeFacts,
    mtu: &Mtu,
    ipv6: bool,
    configured: Option<&IpAddr>,
) -> Vec<Condition> {
    let mut found = Vec::new();
    // On a device that takes less than that, the kernel has no IPv6. IPv4 does with what some VPNs
    // leave, as Tailscale with 1280 bytes.
    let least = if ipv6 { MIN_MTU } else { MIN_MTU4 };
    if mtu.value < least {
        found.push(condition(
            Reason::MtuTooSmall,
            format!("overlay MTU {} ({}) is below {least}", mtu.value, mtu.source),
            "raise the MTU of the underlay device; if the variable MTU is set, unset it",
        ));
    }
    if facts.underlay.is_empty() {
        let (message, hint) = match configured {
            Some(address) => (
                format!("the underlay address {address} is not on this node"),
                "give it back to the node; without NODE_IP the agent follows a new one by itself. \
                 If NODE_IP names it: correct that and restart the agent, or take it out of a \
                 DaemonSet, where it counts for every node. With UPLINK, give that interface an \
                 address",
            ),
            None => (
                "no underlay address found on this node".to_owned(),
                "give the node an address and a default route",
            ),
        };
        found.push(condition(Reason::NoUnderlay, message, hint));
    }
    found
}

fn rules_failed(what: &str, why: Refused) -> DataplaneError {
    DataplaneError::Nftables { what: what.to_owned(), why }
}
