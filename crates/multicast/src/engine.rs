//! The thread that tracks the local memberships and keeps the kernel's rules up to date.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use nix::poll::{PollFd, PollFlags};
use serde::{Deserialize, Serialize};
use weft_host::{files, lock};
use weft_mesh::net::PeerNet;
use weft_netlink::thread;
use weft_proto::Family;
use weft_proto::api::LeaseInfo;
use weft_proto::id::NodeId;
use weft_proto::wire::multicast::MulticastUpdate;

use crate::kernel::Tables;
use crate::membership::QUERY_INTERVAL;
use crate::plan::{LocalPod, MAX_GROUPS_PER_NAMESPACE, Memberships, Peer, Planner};
use crate::shared::Shared;
use crate::snooper::Snooper;
use crate::traffic::TrafficMeter;

/// The name of the file in `RUN_DIR`.
pub(crate) const STATE_FILE: &str = "multicast.json";
/// Interval of repairs, retries and traffic samples.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a restarted agent collects reports and announcements before it replaces the rules. The
/// file lacks the changes from while the agent was down.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The pause after an update is this, or a multiple of the update's CPU time if that is longer.
const MIN_UPDATE_COOLDOWN: Duration = Duration::from_millis(10);
const UPDATE_COOLDOWN_FACTOR: u32 = 4;

/// What a restarted agent needs to keep the datagrams flowing, even if other agents are down.
#[derive(Default, Serialize, Deserialize)]
struct SavedState {
    memberships: Memberships,
    updates: Vec<(NodeId, Arc<MulticastUpdate>)>,
}

/// Runs the engine, and starts it again after an error. Never returns.
pub(crate) fn run(shared: &Shared, wakeup: &UnixStream) {
    loop {
        let Err(error) = Engine::open(shared).and_then(|it| it.run(wakeup));
        lock(&shared.outputs).error = Some(format!("{error:#}"));
        std::thread::sleep(MAINTENANCE_INTERVAL);
    }
}

struct Engine<'a> {
    shared: &'a Shared,
    tables: Tables,
    snooper: Snooper,
    meter: TrafficMeter,
    pods: Vec<LocalPod>,
    memberships: Memberships,
    are_rules_stale: bool,
    needs_save: bool,
    /// Whether the rules that capture reports may have been missing since the last query.
    may_have_missed_reports: bool,
    update_not_before: Instant,
    query_at: Instant,
}

impl<'a> Engine<'a> {
    fn open(shared: &'a Shared) -> Result<Self> {
        let (tables, snooper) = (Tables::open(shared.config.direct_routing)?, Snooper::open()?);
        let saved = files::read_json_or_none(
            &shared.config.run_dir.join(STATE_FILE),
            "multicast memberships are learned again",
        );
        let SavedState { memberships, updates } = saved.unwrap_or_default();
        shared.update_peers(|known| {
            for (node, update) in updates {
                known.updates.entry(node).or_insert(update);
            }
        });
        let (now, pods) = (Instant::now(), local_pods(shared));
        Ok(Self {
            update_not_before: if pods.is_empty() { now } else { now + RESTART_DELAY },
            shared,
            tables,
            snooper,
            meter: TrafficMeter::default(),
            pods,
            memberships,
            are_rules_stale: true,
            needs_save: false,
            may_have_missed_reports: true,
            query_at: now,
        })
    }

    fn run(mut self, wakeup: &UnixStream) -> Result<Infallible> {
        let mut maintain_at = Instant::now();
        loop {
            let update_at = if self.are_rules_stale { self.update_not_before } else { maintain_at };
            let mut fds =
                [wakeup.as_fd(), self.snooper.fd()].map(|it| PollFd::new(it, PollFlags::POLLIN));
            thread::poll(&mut fds, update_at.min(maintain_at).min(self.query_at))?;
            if fds[0].any() == Some(true) {
                thread::drain(wakeup);
                self.refresh_pods();
                self.are_rules_stale = true;
            }
            self.read_reports();
            let now = Instant::now();
            if now >= self.query_at {
                self.memberships
                    .values_mut()
                    .for_each(|it| self.are_rules_stale |= it.record_query());
                self.pods.iter().for_each(|it| self.snooper.send_queries(it));
                self.query_at = now + QUERY_INTERVAL;
            }
            if self.are_rules_stale && now >= self.update_not_before {
                self.update_rules();
            }
            if now >= maintain_at {
                self.check_tables_and_limits();
                self.save_state();
                maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
            }
        }
    }

    fn refresh_pods(&mut self) {
        let mut old = std::mem::take(&mut self.memberships);
        self.pods = local_pods(self.shared);
        for pod in &self.pods {
            let groups = old.remove(&pod.veth);
            if groups.is_none() {
                self.snooper.send_queries(pod);
            }
            self.memberships.insert(pod.veth.clone(), groups.unwrap_or_default());
        }
    }

    fn read_reports(&mut self) {
        for (veth, records) in self.snooper.read_reports() {
            let Some(groups) = self.memberships.get_mut(&veth) else { continue };
            records.into_iter().for_each(|it| self.are_rules_stale |= groups.apply_record(it));
        }
    }

    /// Writes the file, then the rules, and only then announces this node's state.
    fn update_rules(&mut self) {
        let (shared, ledger, cpu_time) =
            (self.shared, self.shared.consensus.ledger(), thread::cpu_time());
        let known = lock(&shared.peers).clone();
        self.needs_save = true;
        self.save_state();
        let peers = BTreeMap::from_iter(known.updates.iter().filter_map(|(&node, update)| {
            let blocks = ledger.blocks_of(node).map(|it| it.prefix).collect();
            Some((
                node,
                Peer {
                    announcement: update.announcement.as_ref()?,
                    blocks,
                    has_failed: known.failed.contains(&node),
                },
            ))
        }));
        let planner = Planner {
            me: shared.mesh.me(),
            domains: &shared.config.multicast,
            pods: &self.pods,
            memberships: &self.memberships,
            peers,
            detours: &known.detours,
        };
        let (plan, families) =
            (planner.plan(), Vec::from_iter(ledger.ranges().iter().map(Family::of_net)));
        // The first attempt fails if another program has just changed the table.
        let mut write = || self.tables.write(&families, &plan, &self.pods);
        let result = write().or_else(|_| write());
        self.are_rules_stale = result.is_err();
        let mut outputs = lock(&shared.outputs);
        outputs.error = result.err().map(|it| format!("cannot install the nftables rules: {it}"));
        if outputs.error.is_some() {
            self.update_not_before = Instant::now() + MAINTENANCE_INTERVAL;
            return;
        }
        outputs.plan = Some(plan);
        let announcement = Some(planner.announcement(shared.ipam.own_addresses()));
        shared.announcement.send_if_modified(|it| std::mem::replace(it, announcement) != *it);
        if std::mem::take(&mut self.may_have_missed_reports) {
            self.query_at = Instant::now();
        }
        let cooldown = thread::cpu_time().saturating_sub(cpu_time) * UPDATE_COOLDOWN_FACTOR;
        self.update_not_before = Instant::now() + cooldown.max(MIN_UPDATE_COOLDOWN);
    }

    fn check_tables_and_limits(&mut self) {
        if self.tables.detect_damage() {
            (self.are_rules_stale, self.may_have_missed_reports) = (true, true);
        }
        let flows = self.meter.sample_flows(self.tables.read_sent_bytes(), Instant::now());
        let mut outputs = lock(&self.shared.outputs);
        let limit_of = |pod: &LocalPod| {
            let of_namespace = || {
                outputs.plan.as_ref()?.limited_veths.contains(&pod.veth).then(|| {
                    format!("is in a namespace with more than {MAX_GROUPS_PER_NAMESPACE} multicast groups")
                })
            };
            let own = self.memberships.get(&pod.veth)?.exceeded_limit().cloned();
            Some((pod.clone(), own.or_else(of_namespace)?))
        };
        outputs.limited_pods = self.pods.iter().filter_map(limit_of).collect();
        outputs.flows = flows;
    }

    /// Writes the file if it is outdated. A full `RUN_DIR` has its own condition.
    fn save_state(&mut self) {
        if self.needs_save {
            let ledger = self.shared.consensus.ledger();
            let updates = lock(&self.shared.peers)
                .updates
                .clone()
                .into_iter()
                .filter(|(node, _)| ledger.member(*node).is_some())
                .collect();
            let state = SavedState { memberships: self.memberships.clone(), updates };
            self.needs_save =
                files::replace_volatile_json(&self.shared.config.run_dir.join(STATE_FILE), &state)
                    .is_err();
        }
    }
}

fn local_pods(shared: &Shared) -> Vec<LocalPod> {
    let to_pod = |lease: &LeaseInfo| {
        let (namespace, name) = lease
            .pod
            .as_deref()
            .and_then(|it| it.split_once('/'))
            .unwrap_or(("", &lease.key.container_id));
        shared.config.multicast.index_of(namespace).filter(|_| !lease.host_ifname.is_empty())?;
        Some(LocalPod {
            veth: lease.host_ifname.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            uid: lease.uid.clone(),
            addresses: lease.addresses.clone(),
        })
    };
    shared.ipam.with_leases(|leases| leases.values().filter_map(to_pod).collect())
}
