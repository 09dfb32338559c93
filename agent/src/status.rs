//! Builds the response for `agent status`: the state of all components, and the conditions
//! that follow from it.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use weft_api::backend::StatusBackend;
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::{IpamService, LeaseStats};
use weft_config::Config;
use weft_controller::KubeContext;
use weft_dataplane::{DataplaneHandle, conntrack_usage_condition};
use weft_health::ledgers::ledger_condition;
use weft_health::restart::RestartRequests;
use weft_health::tracker::ConditionTracker;
use weft_health::{
    Conditions, LostMembers, NodeContext, PEER_GRACE_PERIOD, UnresponsiveMembers, escalate_cut_off,
    evaluate, open_mesh, unresponsive_members,
};
use weft_host::{aligned_timer, lock};
use weft_ipam::ledger::Ledger;
use weft_kube::Kube;
use weft_mesh::net::PeerNet;
use weft_mesh::{MeshHandle, PeerRejection};
use weft_overlay::addresses::OverlayAddresses;
use weft_overlay::cluster_status::cluster_status;
use weft_overlay::monitor::OverlayMonitor;
use weft_overlay::peer_diagnostics;
use weft_overlay::probe::driver::ProbeDriver;
use weft_overlay::query::MeshAgent;
use weft_overlay::wireguard::Encryption;
use weft_pods::addresses::ipam_status;
use weft_pods::policy_feed::NetworkPolicy;
use weft_proto::api::{
    ClusterStatus, Condition, ConsensusStatus, Health, IpamStatus, MemberStatus, MeshStatus,
    NodeStatus, Readiness, Reason, Status,
};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::Failure;

use crate::features::Features;
use crate::readiness::ReadinessSources;
use crate::rollout::RolloutGate;
use crate::{auto_values, table_repairs};

/// Assembles this node's status from the reports of all components.
pub(crate) struct StatusReporter {
    pub(crate) config: Arc<Config>,
    pub(crate) me: NodeId,
    pub(crate) started: Instant,
    pub(crate) underlay: Vec<IpAddr>,
    pub(crate) mesh: MeshHandle,
    pub(crate) consensus: ConsensusHandle,
    pub(crate) ipam: Arc<IpamService>,
    pub(crate) dataplane: DataplaneHandle,
    pub(crate) encryption: Arc<Encryption>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) tracker: Arc<ConditionTracker>,
    pub(crate) restart: RestartRequests,
    pub(crate) kubernetes: Option<Arc<KubeContext>>,
    pub(crate) addresses: Arc<OverlayAddresses>,
    pub(crate) probes: Arc<ProbeDriver>,
    pub(crate) monitor: Arc<OverlayMonitor>,
    pub(crate) policy: Arc<NetworkPolicy>,
    pub(crate) features: Features,
    pub(crate) readiness: ReadinessSources,
    pub(crate) rollout: RolloutGate,
    /// When consensus stopped committing entries, if it is stalled.
    pub(crate) stalled_since: Mutex<Option<Instant>>,
}

impl StatusReporter {
    /// Records when consensus stalled. Runs forever.
    pub(crate) async fn watch_quorum(self: Arc<Self>) {
        loop {
            let is_stalled = self.consensus.status().waiting.is_some();
            {
                let mut stalled_since = lock(&self.stalled_since);
                *stalled_since = is_stalled.then(|| stalled_since.unwrap_or_else(Instant::now));
            }
            aligned_timer::wait(Duration::from_secs(2)).await;
        }
    }

    /// Returns the status without the sections of the optional features.
    fn core_status(&self) -> Status {
        let view = self.mesh.view();
        let ledger = self.consensus.ledger();
        let mut mesh = self.mesh.status();
        mesh.members.extend(self.addresses.missing_from_mesh(&ledger, &view));
        for member in &mut mesh.members {
            if let Ok(node) = member.id.parse() {
                member.blocks = ledger.blocks_of(node).count();
            }
        }
        let overlay = self.monitor.overlay_status(&mut mesh.members);
        let encryption = self.monitor.encryption_status(&mut mesh.members);
        let consensus = self.consensus.status();
        let stats = self.ipam.stats();
        let mut dataplane = self.dataplane.status();
        dataplane.repairs += self.encryption.repairs();
        let ipam = ipam_status(self.me, &self.config.ranges, &ledger, &view, &stats, &consensus);
        let mut conditions = self.all_conditions(&consensus, &mesh, &stats, &ipam);
        self.tracker.set_start_times(&mut conditions);
        Status {
            health: conditions.iter().map(|c| c.health).max().unwrap_or_default(),
            conditions,
            node: NodeStatus {
                id: self.me.to_string(),
                name: self.config.node_name.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                commit: weft_host::build::commit().map(str::to_owned),
                cluster: ledger.cluster().map_or_default(|c| c.to_string()),
                uptime_s: self.started.elapsed().as_secs(),
                underlay: self.underlay.clone(),
                overlay: self.ipam.own_addresses(),
            },
            mesh,
            consensus,
            ipam,
            dataplane,
            overlay,
            encryption,
            policy: self.policy.policy_status(),
            canary: None,
            awaited_checks: self.rollout.awaited(),
            services: None,
            load_balancer: None,
            multicast: None,
            firewall: None,
            table_repairs: table_repairs::counts(),
            kubernetes: self.kubernetes.as_deref().map(KubeContext::status),
        }
    }

    /// Returns all conditions, worst first.
    fn all_conditions(
        &self,
        consensus: &ConsensusStatus,
        mesh: &MeshStatus,
        stats: &LeaseStats,
        ipam: &IpamStatus,
    ) -> Vec<Condition> {
        let mut all = self.dataplane.conditions();
        weft_pods::sweep::name_conflicting_pods(&self.ipam, &mut all);
        if all.iter().all(|condition| condition.reason != Reason::KernelFight) {
            all.extend(table_repairs::condition());
        }
        all.extend(conntrack_usage_condition());
        all.extend(self.encryption.conditions());
        all.extend(self.policy.engine_conditions());
        all.extend(self.conditions.all());
        let view = self.mesh.view();
        all.extend(self.monitor.path_conditions(&view));
        all.extend(self.monitor.public_tunnel_condition(&view));
        let own = (self.dataplane.mtu(), self.config.encryption);
        all.extend(peer_diagnostics::mtu_mismatch_condition(&view, self.me, own));
        all.extend(self.policy.feed_conditions());
        all.extend(self.kubernetes.iter().flat_map(|context| context.kube.watch_conditions()));
        all.extend(self.features.iter().flat_map(|feature| feature.conditions()));
        all.extend(self.rollout.condition());
        let ledger = self.consensus.ledger();
        all.extend(self.monitor.unknown_address_condition(
            &ledger,
            &self.mesh.view(),
            self.kubernetes.is_some(),
        ));
        all.extend(weft_health::settings::unknown_variables(&self.config));
        all.extend(open_mesh(mesh.keyed, self.config.mesh_port));
        let name_of = |node| view.name_of(node);
        all.extend(ledger_condition(
            &Vec::from_iter(self.consensus.diverged_peers().into_iter().map(name_of)),
            &Vec::from_iter(self.consensus.refused_offers().into_keys().map(name_of)),
            self.config.mesh_port,
        ));
        let rejections = self.mesh.rejections();
        let is_standalone = self.kubernetes.is_none();
        let context = NodeContext {
            joined: ledger.member(self.me).is_some(),
            members: ledger.members().count(),
            isolated: !mesh.members.is_empty() && mesh.members.iter().all(MemberStatus::is_dead),
            has_live_peer: mesh.members.iter().any(MemberStatus::is_alive),
            port: self.config.mesh_port,
            has_key: mesh.keyed,
            fingerprint: self.fingerprint(&rejections),
            kubernetes: self.kubernetes.is_some(),
            member_name: &|node| ledger.member(node).map(|member| member.name.clone()),
            lost: if is_standalone {
                LostMembers::new(&ledger, &view)
            } else {
                LostMembers::default()
            },
            configured_peers: if is_standalone { self.mesh.target_addresses() } else { [].into() },
        };
        let has_quorum = consensus.quorum && consensus.waiting.is_none();
        all.extend(self.unresponsive_conditions(mesh, &ledger, &context, &rejections, has_quorum));
        escalate_cut_off(&mut all, &mesh.members, self.monitor.reaches_no_live_peer(&view));
        let mut all = evaluate(all, &context, &rejections, consensus, stats, ipam);
        let stalled_since = *lock(&self.stalled_since);
        if stalled_since.is_none_or(|since| since.elapsed() < PEER_GRACE_PERIOD) {
            all.retain(|c| c.reason != Reason::NoQuorum);
        }
        explain_unready(&mut all, &self.readiness());
        all
    }

    /// Returns the conditions about members that do not respond.
    fn unresponsive_conditions(
        &self,
        mesh: &MeshStatus,
        ledger: &Ledger,
        context: &NodeContext<'_>,
        rejections: &[PeerRejection],
        has_quorum: bool,
    ) -> Vec<Condition> {
        let missing =
            |id: &str| id.parse().is_ok_and(|node| self.addresses.is_member_missing(node));
        let unresponsive = unresponsive_members(&mesh.members, ledger, &self.config.node_name);
        let (missing, recent): (Vec<_>, Vec<_>) =
            unresponsive.into_iter().partition(|member| missing(&member.id));
        let rejected = rejections.iter().filter(|r| r.code != Failure::CLONE);
        let name = |r: &PeerRejection| match r.code {
            // A reinstalled host has its former name, but a new identity.
            Failure::CLUSTER if context.lost.silent.contains(&r.name) => Some(r.name.clone()),
            _ => (context.member_name)(r.node?),
        };
        let rejected = rejected.filter_map(name).collect();
        let silent = UnresponsiveMembers { missing, recent, rejected, has_quorum };
        let mut all = Vec::new();
        if let Some(mut dead) = silent.dead_condition(context) {
            if let Some(why) = peer_diagnostics::reused_address_hint(&silent.missing, &mesh.members)
            {
                dead.hint = format!("{why}; otherwise {}", dead.hint);
            }
            if context.isolated {
                dead.hint = peer_diagnostics::add_firewall_hint(&self.dataplane, dead.hint);
            }
            all.push(dead);
        }
        // An agent that has just started has not reached the other nodes yet.
        all.extend(
            silent.silent_condition().filter(|_| self.started.elapsed() >= PEER_GRACE_PERIOD),
        );
        if context.isolated {
            all.extend(self.monitor.uplink_condition());
        }
        all
    }

    /// Returns the fingerprint of the cluster key if there was a rejection for a wrong key, so that
    /// the operator can compare keys.
    fn fingerprint(&self, rejections: &[PeerRejection]) -> Option<String> {
        let key_mismatch = rejections.iter().any(|r| r.code == Failure::WRONG_KEY);
        self.tracker.fingerprint(&key_mismatch.then(|| self.mesh.key())??)
    }
}

impl StatusBackend for StatusReporter {
    fn status(&self) -> Status {
        let mut status = self.core_status();
        for feature in &self.features {
            feature.fill_status(&mut status);
        }
        status
    }

    fn conditions(&self) -> Vec<Condition> {
        self.core_status().conditions
    }

    fn cluster(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(cluster_status(self))
    }

    fn readiness(&self) -> Readiness {
        self.readiness.check()
    }

    fn config(&self) -> serde_json::Value {
        let key = self.mesh.key();
        let mut report = self.config.report(key.and_then(|key| self.tracker.fingerprint(&key)));
        let cluster = self.consensus.ledger().cluster();
        auto_values::add_meanings(&mut report, &self.config, &self.status(), cluster);
        report
    }
}

impl MeshAgent for StatusReporter {
    fn settings(&self) -> &Config {
        &self.config
    }

    fn mesh(&self) -> Option<&MeshHandle> {
        Some(&self.mesh)
    }

    fn ledger(&self) -> Arc<Ledger> {
        self.consensus.ledger()
    }

    fn kube(&self) -> Option<&Kube> {
        self.kubernetes.as_ref().map(|context| &context.kube)
    }

    fn request_restart(&self, why: String) {
        self.restart.request(why);
    }

    fn tunnel_verified(&self, peer: NodeId) -> bool {
        self.probes.verify_tunnel(peer)
    }
}

/// Adds a `NotReady` condition if the node cannot serve pods and no other condition says why. Such
/// a node must never be reported as healthy.
pub(crate) fn explain_unready(all: &mut Vec<Condition>, readiness: &Readiness) {
    let is_explained = |why: &&String| {
        all.iter()
            .any(|c| c.health == Health::Broken || c.health != Health::Ok && c.message == **why)
    };
    if let Some(why) = readiness.reasons.first().filter(|why| !is_explained(why)) {
        let hint = "wait a few seconds; if this persists, check the agent's log";
        all.insert(0, Condition::new(Health::Broken, Reason::NotReady, why.clone(), hint));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unready_node_is_never_shown_as_healthy() {
        let degraded = || vec![Condition::new(Health::Degraded, Reason::PeerDead, "n2", "")];
        let explained = |mut all: Vec<Condition>, why: &[&str]| {
            let reasons = why.iter().map(ToString::to_string).collect();
            let ready = why.is_empty();
            let readiness = Readiness { ready, connectivity: true, transient: !ready, reasons };
            explain_unready(&mut all, &readiness);
            all
        };
        assert_eq!(explained(degraded(), &[]), degraded());
        let unready = explained(degraded(), &["not set up yet", "and more"]);
        let reasons: Vec<_> = unready.iter().map(|c| (c.health, &c.reason)).collect();
        assert_eq!(
            reasons,
            [(Health::Broken, &Reason::NotReady), (Health::Degraded, &Reason::PeerDead)]
        );
        assert_eq!(unready[0].message, "not set up yet");
        // An existing condition already gives the reason, more precisely.
        let broken = || vec![Condition::new(Health::Broken, Reason::NotJoined, "no peer", "")];
        assert_eq!(explained(broken(), &["no peer"]), broken());
        assert_eq!(explained(degraded(), &["n2"]), degraded());
    }
}
