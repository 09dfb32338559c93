//! The fast path: packets of busy connections between pods skip the host's network stack.
//!
//! The ordinary way of a packet is routing, rules and connection tracking. A program learns what comes
//! of that where the packet leaves; another one does the same to the next packets of the flow where
//! they come in, and sends them straight to the other pod or into the tunnel ([`program`]). Missing,
//! full or void, the table of flows makes packets slower, never wrong.

mod asm;
mod attach;
mod flows;
mod kernel;
mod layout;
mod loading;
mod program;
#[cfg(test)]
mod tests;
mod tracking;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_host::collections::CollectTree;
use weft_host::rate_limit::LogDedup;
use weft_netlink::socket::{Refused, Requests};
use weft_proto::names::VXLAN;

pub(crate) use self::attach::make_place;
use self::attach::{Change, Queues};
pub use self::flows::{FlowBytes, Flows};
use self::loading::{Loading, Programs, Variant};
use self::program::Side;
use self::tracking::Upkeep;
use self::watchers::{Watched, Watchers};
use crate::DataplaneConfig;
use crate::firewall::fast_path::is_supported;
use crate::model::Observed;

/// A pod without a place for programs gets one at this age. Before, the plugins that follow ours may be
/// at work, and `bandwidth` fails where there is one.
const RUNNING: Duration = Duration::from_secs(10);
/// Most places that are made at once: pods wait for this thread meanwhile.
const PLACES_AT_ONCE: usize = 8;

/// The programs, and the devices they are on.
pub(crate) struct FastPath {
    flows: Arc<Flows>,
    loading: Loading,
    /// There are to be programs,
    possible: bool,
    /// and what `loading` is for.
    variant: Option<Variant>,
    run_dir: Option<PathBuf>,
    watchers: Watchers,
    /// What `watchers` has found last.
    watched: Watched,
    upkeep: Upkeep,
    placement: Placement,
}

/// What is known of the programs on the devices.
#[derive(Default)]
struct Placement {
    /// Nothing has changed since they were put in order.
    settled: bool,
    /// When each device that can have them was first seen.
    seen: BTreeMap<u32, Instant>,
    /// Pods that have none, and why, where that lasts.
    without: usize,
    reasons: BTreeSet<&'static str>,
    /// The device between the nodes has filters of others.
    underlay_filtered: bool,
    trouble: Option<String>,
    said: LogDedup,
}

impl Placement {
    /// How it went; what the log is to say of it. What the kernel refuses lasts.
    fn note(&mut self, trouble: Option<String>, now: Instant) -> Option<&str> {
        self.trouble = trouble;
        let Some(error) = &self.trouble else {
            self.said.all_over();
            return None;
        };
        self.said.is_news("fast path", error, now).then_some(error.as_str())
    }
}

impl FastPath {
    /// Off until [`Self::load`]. `run_dir`: where the plugin can be asked to load the programs.
    pub(crate) fn new(
        wanted: bool,
        run_dir: Option<PathBuf>,
        flows: Arc<Flows>,
        nft: &mut Requests,
    ) -> Self {
        let possible = wanted && is_supported(nft);
        let why =
            if wanted { "this kernel has no conntrack marks or labels" } else { "by FAST_PATH" };
        Self {
            flows,
            loading: Loading::Off(why.to_owned()),
            possible,
            variant: None,
            run_dir,
            watchers: Watchers::default(),
            watched: Watched::new(),
            upkeep: Upkeep::default(),
            placement: Placement::default(),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        matches!(self.loading, Loading::Done(_))
    }

    /// Returns whether the nftables rules are needed. They are while the plugin has yet to load the
    /// programs, because a connection that begins without them can never take a conntrack label.
    pub(crate) fn needs_rules(&self) -> bool {
        !matches!(self.loading, Loading::Off(_))
    }

    /// Loads the programs, unless those that are there will do. `ipv6`: pods have it.
    pub(crate) fn load(&mut self, config: &DataplaneConfig, observed: &Observed, ipv6: bool) {
        // Nothing is given up: new programs may have to wait for the plugin.
        let wanted = Variant {
            ipv6: ipv6 || self.variant.is_some_and(|variant| variant.ipv6),
            vxlan_port: config.vxlan_port,
            underlay: attach::underlay(config, observed).or_else(|| self.variant?.underlay),
        };
        if self.possible && self.variant.replace(wanted) != Some(wanted) {
            self.flows.replace(None, Vec::new());
            self.loading = Loading::start(wanted, self.run_dir.as_deref(), &self.flows);
            self.placement.settled = false;
        }
    }

    /// Something has changed that packets go by.
    pub(crate) fn forget(&self) {
        self.flows.forget();
    }

    /// Somebody has changed a table of nftables.
    pub(crate) fn rules_changed(&mut self) {
        self.forget();
        self.watchers.rules_changed = true;
    }

    /// The kernel's state was read anew. The programs follow at the next [`Self::tick`]: most readings
    /// are for a pod that starts, and others wait behind it.
    pub(crate) fn devices_changed(&mut self, observed: &Observed) {
        self.placement.settled &= !self.is_on();
        self.renew(observed);
    }

    fn renew(&self, observed: &Observed) {
        let pod_mtu = attach::smallest_pod_mtu(&observed.links);
        self.flows.renew(observed.links.get(VXLAN).map_or(0, |tunnel| tunnel.mtu), pod_mtu);
        // The program that decapsulates small packets does not check the MTU.
        let small_fits = pod_mtu >= layout::SMALL.cast_unsigned();
        let is_ready = matches!(&self.loading, Loading::Done(all) if all.are_on_underlay());
        let is_watched = self.watchers.at_tunnel || self.placement.underlay_filtered;
        let tunnel = observed.links.get(VXLAN).filter(|_| is_ready && small_fits && !is_watched);
        self.flows.let_skip(tunnel.map(|tunnel| tunnel.index));
    }

    /// All that is due, every few seconds. True if what [`Self::describe`] says may have changed.
    /// `no_places`: pods without a place for programs get none now.
    pub(crate) fn tick(
        &mut self,
        route: &mut Requests,
        nft: &mut Requests,
        observed: &Observed,
        no_places: bool,
    ) -> bool {
        let now = Instant::now();
        if self.loading.poll(&self.flows) {
            self.placement.settled = false;
        }
        self.upkeep.tick(&self.flows, now);
        // While no connection is busy, nobody misses a packet.
        let is_watched = !self.watched.is_empty() || self.watchers.at_tunnel;
        if is_watched || self.flows.learned_within(2 * layout::FRESH) {
            let watched = self.watchers.read(nft, &observed.links, now);
            self.placement.settled &= watched == self.watched;
            self.watched = watched;
        }
        let due = !self.placement.settled;
        if due {
            self.reconcile(route, observed, no_places);
        }
        self.renew(observed);
        due
    }

    /// Brings the programs to where they belong, whoever took them away, and removes all others of ours.
    pub(crate) fn reconcile(&mut self, route: &mut Requests, observed: &Observed, no_places: bool) {
        let done = self.settle(route, observed, no_places);
        // With programs of our own, the next reading of the kernel is soon enough to try again.
        self.placement.settled = *done.as_ref().unwrap_or(&self.is_on());
        let trouble = done.err().map(|error| error.to_string());
        if let Some(error) = self.placement.note(trouble, Instant::now()) {
            tracing::warn!(%error, "fast path");
        }
    }

    /// False if something is left for later.
    fn settle(
        &mut self,
        route: &mut Requests,
        observed: &Observed,
        no_places: bool,
    ) -> Result<bool, Refused> {
        let (now, devices) = (Instant::now(), attach::devices(route)?);
        let programs =
            if let Loading::Done(programs) = &self.loading { Some(programs) } else { None };
        let candidates = programs.map(|_| attach::candidates(&observed.links)).unwrap_or_default();
        let mut watched = self.watched.clone();
        watched
            .extend(devices.iter().filter_map(|(index, queues)| Some((*index, queues.watcher()?))));
        watched.retain(|index, _| candidates.contains_key(index));
        let placement = &mut self.placement;
        let underlay = self.variant.and_then(|variant| devices.get(&variant.underlay?));
        placement.underlay_filtered = underlay.is_some_and(Queues::has_filters);
        placement.seen.retain(|index, _| candidates.contains_key(index));
        for index in candidates.keys() {
            placement.seen.entry(*index).or_insert(now);
        }
        placement.reasons = watched.values().map(|watcher| watcher.text()).collect_tree();
        let is_pod = |index: &u32| candidates.get(index) == Some(&Side::Pod);
        placement.without = watched.keys().filter(|index| is_pod(index)).count();
        let wanted = |side| programs.map_or([None; 4], |all| all.of(side).map(|one| Some(one?.id)));
        let (mut result, mut made) = (Ok(true), 0);
        for (index, change) in attach::changes(&candidates, &watched, &devices, wanted) {
            if change == Change::MakePlace(Side::Pod) {
                if no_places || made == PLACES_AT_ONCE || now - placement.seen[&index] < RUNNING {
                    placement.without += 1;
                    result = result.map(|_| no_places);
                    continue;
                }
                made += 1;
            }
            match apply(route, programs, observed, index, change) {
                // What was learned may lead to this device.
                Ok(()) if change == Change::Detach => self.flows.forget(),
                Ok(()) => {}
                // A pod that has gone meanwhile.
                Err(error) if error.errno == nix::libc::ENODEV => {}
                Err(error) => {
                    // An earlier agent's would go by entries that nobody voids.
                    let _ = attach::detach(route, index);
                    result = result.and(Err(error));
                }
            }
        }
        result
    }

    /// For `agent status`.
    pub(crate) fn describe(&self) -> String {
        let Placement { without, reasons, trouble, .. } = &self.placement;
        let reasons = reasons.iter().flat_map(|reason| [", for ", reason]).collect::<String>();
        match (&self.loading, trouble) {
            (Loading::Off(why), _) => format!("off: {why}"),
            (Loading::Asked(_), _) => "off until the runtime next calls the plugin".to_owned(),
            (_, Some(trouble)) => format!("on, but {trouble}"),
            _ if *without > 0 => format!("on (pods without it: {without}{reasons})"),
            _ if !reasons.is_empty() => format!("on (not between nodes{reasons})"),
            _ => "on".to_owned(),
        }
    }
}

fn apply(
    route: &mut Requests,
    programs: Option<&Programs>,
    observed: &Observed,
    index: u32,
    change: Change,
) -> Result<(), Refused> {
    let (Some(programs), Change::Attach(side) | Change::MakePlace(side)) = (programs, change)
    else {
        return attach::detach(route, index);
    };
    if matches!(change, Change::MakePlace(_)) {
        let is_here =
            |device: &String| observed.links.get(device).is_some_and(|link| link.index == index);
        let here = observed.neighs.iter().filter(|((device, _), _)| is_here(device));
        make_place(
            route,
            index,
            &here.map(|((_, address), mac)| (*address, *mac)).collect::<Vec<_>>(),
        )?;
    }
    attach::attach(route, index, programs.of(side).map(|program| Some(program?.fd.as_raw_fd())))
}
