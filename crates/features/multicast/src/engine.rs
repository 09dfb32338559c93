//! The thread that runs the core, and keeps the kernel's rules up to date.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use weft_host::{debug_log, files, lock};
use weft_mesh::net::PeerNet;
use weft_netlink::thread;
use weft_proto::Family;
use weft_proto::api::LeaseInfo;
use weft_proto::id::NodeId;
use weft_proto::wire::multicast::MulticastUpdate;

use crate::core::Core;
use crate::domain;
use crate::kernel::Tables;
use crate::plan::{LocalPod, Memberships, Peer, Plan, Planner};
use crate::shared::Shared;
use crate::snooper::Snooper;
use crate::traffic::TrafficMeter;

/// The name of the file in `RUN_DIR`.
pub(crate) const STATE_FILE: &str = "multicast.json";
/// Interval of repairs and traffic samples.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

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
    core: Core,
    needs_save: bool,
}

impl<'a> Engine<'a> {
    fn open(shared: &'a Shared) -> Result<Self> {
        let (tables, snooper) = (Tables::open(shared.config.direct_routing)?, Snooper::open()?);
        let saved = files::read_json_or_none(
            &shared.config.run_dir.join(STATE_FILE),
            "multicast memberships are learned again",
        );
        let SavedState { memberships, updates } = saved.unwrap_or_default();
        let addresses = updates.iter().filter_map(|(node, update)| {
            Some((*node, update.announcement.as_ref()?.overlay.clone()))
        });
        shared.liveness.set_fallback_addresses(addresses.collect());
        shared.update_peers(|known| {
            for (node, update) in updates {
                known.updates.entry(node).or_insert(update);
            }
        });
        let core = Core::new(local_pods(shared), memberships, Instant::now());
        Ok(Self {
            shared,
            tables,
            snooper,
            meter: TrafficMeter::default(),
            core,
            needs_save: false,
        })
    }

    fn run(mut self, wakeup: &UnixStream) -> Result<!> {
        let mut maintain_at = Instant::now();
        loop {
            let sources = [wakeup.as_fd(), self.snooper.fd()].map(Some);
            let [is_woken, _] =
                thread::poll_readable(sources, maintain_at.min(self.core.next_deadline()))?;
            if is_woken {
                thread::drain(wakeup);
                for pod in self.core.set_pods(local_pods(self.shared)) {
                    self.snooper.send_queries(&pod);
                }
            }
            let now = Instant::now();
            for (veth, records) in self.snooper.read_reports() {
                self.core.apply_report(&veth, records, now);
            }
            for pod in self.core.take_due_queries(now) {
                self.snooper.send_queries(pod);
            }
            if self.core.is_update_due(now) {
                self.update_rules();
            }
            if now >= maintain_at {
                self.check_tables_and_limits();
                self.save_state();
                maintain_at = Instant::now() + MAINTENANCE_INTERVAL;
            }
        }
    }

    /// Writes the file, then the rules, and only then announces this node's state.
    fn update_rules(&mut self) {
        let (shared, cpu_time) = (self.shared, thread::cpu_time());
        let (ledger, known) = (shared.consensus.ledger(), lock(&shared.peers).clone());
        self.needs_save = true;
        self.save_state();
        let peers = BTreeMap::from_iter(known.updates.iter().filter_map(|(&node, update)| {
            let peer = Peer {
                announcement: update.announcement.as_ref()?,
                blocks: ledger.blocks_of(node).map(|block| block.prefix).collect(),
                has_failed: known.failed.contains(&node),
            };
            Some((node, peer))
        }));
        let planner = Planner {
            me: shared.mesh.me(),
            domains: &shared.config.multicast,
            pods: &self.core.pods,
            memberships: &self.core.memberships,
            peers,
            detours: &known.detours,
        };
        let (plan, announcement) =
            (planner.plan(), planner.announcement(shared.ipam.own_addresses()));
        let families = Vec::from_iter(ledger.ranges().iter().map(Family::of_net));
        // The first attempt fails if another program has just changed the table.
        let mut write = || self.tables.write(&families, &plan, &self.core.pods);
        let result = write().or_else(|_| write());
        let mut outputs = lock(&shared.outputs);
        outputs.error =
            result.err().map(|error| format!("cannot install the nftables rules: {error}"));
        if outputs.error.is_some() {
            return self.core.record_failed_update(Instant::now());
        }
        if tracing::enabled!(tracing::Level::DEBUG) {
            self.log_plan(outputs.plan.as_ref().unwrap_or(&Plan::default()), &plan);
        }
        outputs.plan = Some(plan);
        if shared.announcement.borrow().as_ref() != Some(&announcement) {
            shared.announcement.send_replace(Some(announcement));
        }
        self.core.record_update(thread::cpu_time().saturating_sub(cpu_time), Instant::now());
    }

    fn log_plan(&self, old: &Plan, new: &Plan) {
        let ledger = self.shared.consensus.ledger();
        for (key, hops) in debug_log::changes("multicast groups", &old.forwarding, &new.forwarding)
        {
            let (group, domain) = *key;
            let Some(hops) = hops else {
                tracing::debug!(%group, domain, "no longer forwarding a multicast group");
                continue;
            };
            let nodes = new.member_nodes.get(key).into_iter().flatten();
            tracing::debug!(
                %group,
                domain,
                local_members = %debug_log::list(&hops.always),
                member_nodes = %debug_log::list(nodes.map(|(node, _)| ledger.name_of(*node))),
                next_hops = %debug_log::list(&hops.if_local_sender),
                "multicast forwarding changed"
            );
        }
        if old.relayed != new.relayed {
            tracing::debug!(
                sources = %debug_log::list(new.relayed.iter().flat_map(|(blocks, _)| blocks)),
                "multicast relaying for detours changed"
            );
        }
    }

    fn check_tables_and_limits(&mut self) {
        if self.tables.detect_damage() {
            self.core.record_damage();
        }
        let flows = self.meter.sample_flows(self.tables.read_sent_bytes(), Instant::now());
        let mut outputs = lock(&self.shared.outputs);
        outputs.limited_pods = self.core.limited_pods(outputs.plan.as_ref());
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
            let state = SavedState { memberships: self.core.memberships.clone(), updates };
            self.needs_save =
                files::replace_volatile_json(&self.shared.config.run_dir.join(STATE_FILE), &state)
                    .is_err();
        }
    }
}

fn local_pods(shared: &Shared) -> Vec<LocalPod> {
    let ledger = shared.consensus.ledger();
    let to_pod = |lease: &LeaseInfo| {
        let (namespace, name) = lease
            .pod
            .as_deref()
            .and_then(|it| it.split_once('/'))
            .unwrap_or(("", &lease.key.container_id));
        let network = lease.addresses.iter().find_map(|it| ledger.isolated_network_of(*it));
        let namespace =
            network.map_or(namespace.to_owned(), |(name, _)| domain::namespace_of_network(name));
        domain::index_of(&shared.config.multicast, &namespace)
            .filter(|_| !lease.host_ifname.is_empty())?;
        Some(LocalPod {
            veth: lease.host_ifname.clone(),
            namespace,
            name: lease.names.first().map_or(name, String::as_str).to_owned(),
            uid: lease.uid.clone(),
            addresses: lease.addresses.clone(),
        })
    };
    shared.ipam.with_leases(|leases| leases.values().filter_map(to_pod).collect())
}
