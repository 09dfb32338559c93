//! The eBPF fast path: packets of busy pod-to-pod connections bypass the host's network stack.
//!
//! The slow path consists of routing, nftables rules and conntrack. An egress program learns their
//! outcome for a flow. An ingress program applies that outcome to the flow's next packets, and
//! redirects them to the destination pod or into the tunnel (see [`weft_bpf`]). A flow table that is
//! missing, full or invalidated slows packets down, but never misroutes them.

mod attach;
mod conntrack_timeouts;
mod first_packet;
mod flows;
mod handover;
mod loading;
mod port_reuse;
mod queue_thread;
mod slow_path;
#[cfg(test)]
mod tests;
mod tunnel_bypass;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_bpf::layout;
use weft_host::debug_log;
use weft_host::linux;
use weft_host::rate_limit::LogDedup;
use weft_netlink::route::get_link;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_nftables::expr::queue::QueueExpression;
use weft_proto::api::FAST_PATH_LOADING;
use weft_proto::names::VXLAN;

use self::attach::{Change, Side, TcState};
use self::conntrack_timeouts::TimeoutCorrector;
use self::first_packet::FirstPacket;
pub use self::flows::{FlowBytes, Flows};
pub use self::handover::{FlowHistory, FlowKey};
use self::loading::{LoadState, Loader, Programs};
use self::slow_path::{ObserverDetector, SlowPathDevices};
use self::tunnel_bypass::TunnelBypass;
use crate::DataplaneConfig;
use crate::firewall::fast_path::{FastPathScope, check_support, detect_queue};
use crate::model::Observed;
use crate::netlink::add_clsact_qdisc;
use crate::tunnels::TUNNEL_TTL;
use weft_nftables::layout::signals::{HANDOVER_QUEUE, LEARN_PRIORITY};

/// Minimum age of a pod's veth before the agent adds a missing `clsact` qdisc. Until then, chained
/// CNI plugins may still be running, and `bandwidth` fails if the qdisc exists.
const CLSACT_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Maximum number of qdiscs added to pods in one pass, because starting pods wait for this thread.
const MAX_QDISCS_PER_PASS: usize = 8;

/// Loads the fast path programs and keeps them attached to the right devices.
pub(crate) struct FastPath {
    flows: Arc<Flows>,
    loader: Loader,
    load_state: LoadState,
    /// Whether the fast path is enabled and the kernel supports its nftables rules.
    enabled: bool,
    /// The configuration of the programs in `load_state`.
    program_config: Option<weft_bpf::Config>,
    /// Whether the programs use `bpf_redirect_peer`. Before Linux 6.7, a pod's interface does not
    /// count such packets, so the kubelet's metrics would show no traffic.
    redirect_peer: bool,
    observers: ObserverDetector,
    /// The latest result of `observers`.
    observed_devices: SlowPathDevices,
    /// Present while the programs are on the uplink, and nothing captures the tunnel's packets.
    tunnel_bypass: Option<TunnelBypass>,
    corrector: TimeoutCorrector,
    filters: FilterStatus,
    /// How the rules pass packets to the agent's queue, or why they cannot.
    queue: Result<QueueExpression, String>,
    first_packet: FirstPacket,
}

/// The status of the tc filters that attach the programs to devices.
#[derive(Default)]
struct FilterStatus {
    /// Whether nothing has changed since the filters were last reconciled.
    in_sync: bool,
    /// When each candidate device was first seen, by ifindex.
    first_seen: BTreeMap<u32, Instant>,
    /// Number of pods without the fast path. `reasons` has the causes that are not temporary.
    slow_pods: usize,
    reasons: BTreeSet<&'static str>,
    /// Whether the uplink has tc filters of other software.
    uplink_filtered: bool,
    error: Option<String>,
    log_dedup: LogDedup,
    /// The devices that were last logged as excluded. Only debug logging fills it.
    logged_exclusions: SlowPathDevices,
}

impl FilterStatus {
    /// Records the outcome of one update of the tc filters, and returns the error if it should be
    /// logged. Errors are deduplicated, because the kernel keeps rejecting the same request.
    fn record_outcome(&mut self, failure: Option<String>, now: Instant) -> Option<&str> {
        self.error = failure;
        let Some(error) = &self.error else {
            self.log_dedup.resolve_all();
            return None;
        };
        self.log_dedup.should_log("fast path", error, now).then_some(error.as_str())
    }
}

impl FastPath {
    /// Creates a fast path that is off until [`Self::load`]. `run_dir` is where the agent can ask
    /// the CNI plugin to load the programs. `request_tick` must make the caller run [`Self::tick`] soon.
    pub(crate) fn new(
        requested: bool,
        run_dir: Option<PathBuf>,
        flows: Arc<Flows>,
        request_tick: Arc<dyn Fn() + Send + Sync>,
        nft: &mut NetlinkSocket,
    ) -> Self {
        let support = if requested { check_support(nft) } else { Err("by FAST_PATH") };
        Self {
            loader: Loader { run_dir, on_finished: request_tick, flows: Arc::clone(&flows) },
            flows,
            load_state: LoadState::Off(support.err().unwrap_or_default().to_owned()),
            enabled: support.is_ok(),
            program_config: None,
            redirect_peer: linux::version() >= [6, 7, 0],
            observers: ObserverDetector::default(),
            observed_devices: SlowPathDevices::new(),
            tunnel_bypass: None,
            corrector: TimeoutCorrector::default(),
            filters: FilterStatus::default(),
            queue: Err(String::new()),
            first_packet: FirstPacket::default(),
        }
    }

    /// Recovers the previous agent's connections, and starts the threads that the fast path needs.
    /// Call this once, before [`Self::load`].
    pub(crate) fn prepare(
        &mut self,
        config: &DataplaneConfig,
        observed: &Observed,
        route: &mut NetlinkSocket,
        nft: &mut NetlinkSocket,
    ) {
        first_packet::recover(observed, route);
        // Conntrack ignores the RSTs of the previous agent's busy connections until this is done.
        self.corrector.tick(&self.flows, Instant::now());
        if !self.enabled {
            return;
        }
        self.queue = detect_queue(nft).map_err(str::to_owned).and_then(|expression| {
            queue_thread::spawn(Arc::downgrade(&self.flows), config.first_packet)
                .map(|()| expression)
                .map_err(|error| format!("cannot start reading the netfilter queue: {error}"))
        });
        self.observers.own_queue = self.queue.is_ok().then_some(HANDOVER_QUEUE);
        if config.first_packet {
            self.first_packet = FirstPacket::start(config, &self.flows, &self.queue);
        }
    }

    /// Returns which connections the nftables rules must select.
    pub(crate) fn scope(&self, observed: &Observed) -> FastPathScope {
        if !self.needs_rules() {
            return FastPathScope::default();
        }
        // Programs are attached to the uplink with tcx, which Linux 6.6 added.
        let has_uplink_flows = |config: &weft_bpf::Config| {
            (config.first_packet || config.direct_routing) && linux::version() >= [6, 6, 0]
        };
        let uplink = self.program_config.filter(has_uplink_flows).and_then(|config| config.uplink);
        let uplink = observed.links.iter().find(|(_, link)| Some(link.index) == uplink);
        FastPathScope {
            queue: self.queue.clone().ok(),
            first_packet: self.first_packet.is_on,
            uplink: uplink.map(|(name, _)| name.clone()),
        }
    }

    pub(crate) fn is_on(&self) -> bool {
        matches!(self.load_state, LoadState::Loaded(_))
    }

    /// Returns whether the nftables rules that select connections for the fast path are needed.
    /// They are already needed while the programs have yet to be loaded, because a connection
    /// that starts without them can never get a conntrack label.
    pub(crate) fn needs_rules(&self) -> bool {
        !matches!(self.load_state, LoadState::Off(_))
    }

    /// Starts to load the fast path's eBPF programs, unless the current ones suffice. `ipv6` says whether
    /// pods have IPv6.
    pub(crate) fn load(&mut self, config: &DataplaneConfig, observed: &Observed, ipv6: bool) {
        // Keep IPv6 and the last known uplink, because a reload may have to wait for the plugin.
        let desired = weft_bpf::Config {
            ipv6: ipv6 || self.program_config.is_some_and(|current| current.ipv6),
            vxlan_port: config.vxlan_port,
            uplink: attach::eligible_uplink(config, observed)
                .or_else(|| self.program_config?.uplink),
            tunnel_ttl: TUNNEL_TTL,
            learn_priority: LEARN_PRIORITY,
            redirect_peer: self.redirect_peer,
            first_packet: self.first_packet.is_on,
            direct_routing: config.direct_routing,
        };
        if self.enabled && self.program_config.replace(desired) != Some(desired) {
            self.flows.replace(None, Vec::new(), None);
            tracing::debug!(
                ipv6 = desired.ipv6,
                has_uplink = desired.uplink.is_some(),
                first_packet = desired.first_packet,
                "fast path: loading the programs for new settings"
            );
            self.loader.start(&mut self.load_state, desired);
            self.filters.in_sync = false;
        }
    }

    /// Invalidates all learned flows. Call this after any change that affects forwarding.
    pub(crate) fn invalidate_flows(&self) {
        self.flows.invalidate();
    }

    /// Invalidates the learned flows and schedules a scan of other software's rules, after a change
    /// to any nftables table.
    pub(crate) fn rules_changed(&mut self) {
        self.invalidate_flows();
        self.observers.rules_changed = true;
    }

    /// Marks the tc filters as outdated after the kernel's devices were read again. The filters are
    /// only updated at the next [`Self::tick`], because most reads are for a starting pod, and
    /// other pods are queued behind it.
    pub(crate) fn devices_changed(&mut self, observed: &Observed) {
        self.filters.in_sync &= !self.is_on();
        self.refresh_shared_state(observed);
    }

    fn refresh_shared_state(&self, observed: &Observed) {
        let pod_mtu = attach::smallest_pod_mtu(&observed.links);
        self.flows.heartbeat(observed.links.get(VXLAN).map_or(0, |tunnel| tunnel.mtu), pod_mtu);
        let tunnel = self.bypassable_tunnel(observed);
        let bypass = self.tunnel_bypass.as_ref().filter(|it| Some(it.ifindex) == tunnel);
        self.flows.set_tunnel_bypass(bypass);
    }

    /// Returns the VXLAN device's ifindex, if the uplink has weft's programs and no other filters.
    fn bypassable_tunnel(&self, observed: &Observed) -> Option<u32> {
        let is_ready = matches!(&self.load_state, LoadState::Loaded(all) if all.are_on_uplink());
        let tunnel = observed.links.get(VXLAN)?;
        (is_ready && !self.filters.uplink_filtered).then_some(tunnel.index)
    }

    /// Does the fast path's periodic maintenance; call it every few seconds. Returns whether the
    /// result of [`Self::describe`] may have changed. With `skip_qdiscs`, pods that lack a `clsact`
    /// qdisc do not get one.
    pub(crate) fn tick(
        &mut self,
        route: &mut NetlinkSocket,
        nft: &mut NetlinkSocket,
        observed: &Observed,
        skip_qdiscs: bool,
    ) -> bool {
        let now = Instant::now();
        if let Some(config) = self.program_config
            && self.loader.poll(&mut self.load_state, config)
        {
            self.filters.in_sync = false;
        }
        self.corrector.tick(&self.flows, now);
        // While no flow uses the fast path, no observer can miss a packet. With first packets on it,
        // one that is detected only then would miss whole connections.
        if !self.observed_devices.is_empty()
            || self.first_packet.is_on && self.needs_rules()
            || self.flows.learned_within(2 * layout::FLOW_TTL)
        {
            let devices = self.observers.detect(nft, &observed.links, now);
            self.filters.in_sync &= devices == self.observed_devices;
            self.observed_devices = devices;
        }
        let due = !self.filters.in_sync;
        if due {
            self.reconcile(route, observed, skip_qdiscs);
        }
        self.tunnel_bypass = self
            .bypassable_tunnel(observed)
            .and_then(|ifindex| TunnelBypass::detect(ifindex, self.observers.own_queue));
        self.refresh_shared_state(observed);
        self.first_packet.refresh(&self.flows) || due
    }

    /// Attaches the eBPF programs wherever they are missing, and removes weft's stale tc filters.
    pub(crate) fn reconcile(
        &mut self,
        route: &mut NetlinkSocket,
        observed: &Observed,
        skip_qdiscs: bool,
    ) {
        let result = self.sync_tc_filters(route, observed, skip_qdiscs);
        if let (Some(connections), LoadState::Loaded(programs)) =
            (self.flows.connections(), &self.load_state)
        {
            self.first_packet.finish_attaching(&connections, &programs.exporters, observed, route);
        }
        // After an error with programs loaded, wait for the next read of the kernel before
        // retrying.
        self.filters.in_sync = *result.as_ref().unwrap_or(&self.is_on());
        let failure = result.err().map(|error| error.to_string());
        if let Some(error) = self.filters.record_outcome(failure, Instant::now()) {
            tracing::warn!(%error, "fast path: failed to update tc filters");
        }
    }

    /// Attaches and detaches tc filters. Returns false if some were deferred.
    fn sync_tc_filters(
        &mut self,
        route: &mut NetlinkSocket,
        observed: &Observed,
        skip_qdiscs: bool,
    ) -> Result<bool, NetlinkError> {
        let (now, devices) = (Instant::now(), attach::read_tc_states(route)?);
        let programs =
            if let LoadState::Loaded(programs) = &self.load_state { Some(programs) } else { None };
        let candidates = programs.map_or_default(|_| attach::candidates(&observed.links));
        let mut excluded = self.observed_devices.clone();
        excluded.extend(
            devices.iter().filter_map(|(index, tc)| Some((*index, tc.slow_path_reason()?))),
        );
        excluded.retain(|index, _| candidates.contains_key(index));
        let status = &mut self.filters;
        if tracing::enabled!(tracing::Level::DEBUG) {
            for (index, reason) in
                debug_log::changes("devices", &status.logged_exclusions, &excluded)
            {
                let Some(reason) = reason else { continue };
                tracing::debug!(
                    device = describe_device(observed, *index),
                    cause = reason.text(),
                    "fast path: off for a device"
                );
            }
            status.logged_exclusions.clone_from(&excluded);
        } else {
            status.logged_exclusions.clear();
        }
        let uplink = self.program_config.and_then(|config| devices.get(&config.uplink?));
        status.uplink_filtered = uplink.is_some_and(TcState::has_foreign_filters);
        status.first_seen.retain(|index, _| candidates.contains_key(index));
        for index in candidates.keys() {
            status.first_seen.entry(*index).or_insert(now);
        }
        status.reasons = excluded.values().map(|reason| reason.text()).collect();
        let is_pod = |index: &u32| candidates.get(index) == Some(&Side::Pod);
        status.slow_pods = excluded.keys().filter(|index| is_pod(index)).count();
        let desired =
            |side| programs.map_or([None; 4], |all| all.for_side(side).map(|one| Some(one?.id)));
        let (mut result, mut added) = (Ok(true), 0);
        for (index, change) in attach::plan_changes(&candidates, &excluded, &devices, desired) {
            if change == Change::AddQdisc(Side::Pod) {
                if skip_qdiscs
                    || added == MAX_QDISCS_PER_PASS
                    || now - status.first_seen[&index] < CLSACT_GRACE_PERIOD
                {
                    status.slow_pods += 1;
                    result = result.map(|_| skip_qdiscs);
                    continue;
                }
                added += 1;
            }
            tracing::debug!(
                device = describe_device(observed, index),
                ?change,
                "fast path: updating tc filters"
            );
            let _pause = self.flows.prepare_filter_change(change);
            match apply_change(route, programs, observed, index, change) {
                // Learned flows may still redirect to this device.
                Ok(()) if change == Change::Detach => self.flows.invalidate(),
                Ok(()) => {}
                // The pod was deleted in the meantime. The error code depends on the request.
                Err(_)
                    if route
                        .run(&get_link(index))
                        .is_err_and(|it| it.errno == nix::libc::ENODEV) => {}
                Err(error) => {
                    let had_programs = devices.get(&index).is_some_and(TcState::has_programs);
                    let _pause =
                        had_programs.then(|| self.flows.prepare_filter_change(Change::Detach));
                    // A previous agent's programs would keep using flows that nothing invalidates.
                    let _ = attach::detach(route, index);
                    result = result.and(Err(error));
                }
            }
        }
        result
    }

    /// Returns the state of the fast path as `agent status` shows it.
    pub(crate) fn describe(&self) -> String {
        let FilterStatus { slow_pods, reasons, error, .. } = &self.filters;
        let reasons = reasons.iter().flat_map(|reason| [", due to ", reason]).collect::<String>();
        let on = match &self.queue {
            Ok(_) => self.first_packet.describe(),
            Err(why) => format!("on for busy connections without NAT only ({why})"),
        };
        match (&self.load_state, error) {
            (LoadState::Off(why), _) => format!("off: {why}"),
            (LoadState::Loading(..), _) => FAST_PATH_LOADING.to_owned(),
            (LoadState::Requested(_), _) => {
                "off until the runtime next calls the plugin (harmless: pods work without it, and \
                 the next new pod turns it on)"
                    .to_owned()
            }
            (_, Some(error)) => format!("{on}, but {error}"),
            _ if *slow_pods > 0 => format!("{on} (pods without it: {slow_pods}{reasons})"),
            _ if !reasons.is_empty() => format!("{on} (not between nodes{reasons})"),
            _ => on,
        }
    }
}

fn apply_change(
    route: &mut NetlinkSocket,
    programs: Option<&Programs>,
    observed: &Observed,
    index: u32,
    change: Change,
) -> Result<(), NetlinkError> {
    let (Some(programs), Change::Attach(side) | Change::AddQdisc(side)) = (programs, change) else {
        return attach::detach(route, index);
    };
    if matches!(change, Change::AddQdisc(_)) {
        let is_on_device =
            |device: &String| observed.links.get(device).is_some_and(|link| link.index == index);
        let neighbors = observed.neighs.iter().filter(|((device, _), _)| is_on_device(device));
        add_clsact_qdisc(
            route,
            index,
            &neighbors.map(|((_, address), mac)| (*address, *mac)).collect::<Vec<_>>(),
        )?;
    }
    attach::attach(
        route,
        index,
        programs.for_side(side).map(|program| Some(program?.fd.as_raw_fd())),
    )
}

/// Returns a device's name, followed by its pod's addresses if it is a host-side veth.
fn describe_device(observed: &Observed, index: u32) -> String {
    let Some((name, link)) = observed.links.iter().find(|(_, link)| link.index == index) else {
        return format!("ifindex {index}");
    };
    match &link.alias {
        Some(alias) => format!("{name} {}", debug_log::list(&alias.addresses)),
        None => name.clone(),
    }
}
