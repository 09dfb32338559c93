//! Builds the daemon's response for `agent status`: the state of all components, and the conditions
//! that follow from it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_ipam::ledger::Ledger;
use weft_proto::api::{
    Condition, ConsensusStatus, Health, IpamStatus, MemberStatus, MeshStatus, NodeStatus,
    Readiness, Reason, Status,
};
use weft_proto::wire::v1::Failure;

use super::{App, PEER_GRACE_PERIOD};
use crate::conditions::{
    NodeContext, REJECTION_TTL, UnresponsiveMembers, escalate_cut_off, evaluate, open_mesh,
    recent_rejection, removal_command, unresponsive_members,
};
use crate::nodes::peer_diagnostics;
use crate::pods::addresses::ipam_status;
use weft_cluster::leases::LeaseStats;
use weft_host::{aligned_timer, lock};
use weft_mesh::PeerRejection;
use weft_mesh::net::PeerNet;
use weft_policy::engine::EngineHandle;

pub(crate) use crate::conditions::MAX_LISTED_NODES;

impl App {
    pub(crate) fn build_status(&self) -> Status {
        let view = self.mesh.view();
        let ledger = self.consensus.ledger();
        let mut mesh = self.mesh.status();
        mesh.members.extend(self.missing_from_mesh(&ledger, &view));
        for member in &mut mesh.members {
            if let Ok(node) = member.id.parse() {
                member.blocks = ledger.blocks_of(node).count();
            }
        }
        let overlay = self.overlay_status(&mut mesh.members);
        self.add_kernel_checks(&mut mesh.members);
        let encryption = self.encryption_status(&mut mesh.members);
        let consensus = self.consensus.status();
        let stats = self.ipam.stats();
        let mut dataplane = self.dataplane.status();
        dataplane.repairs += self.encryption.repairs();
        let ipam = ipam_status(self.me, &self.config.ranges, &ledger, &view, &stats, &consensus);
        let mut conditions = self.all_conditions(&consensus, &mesh, &stats, &ipam);
        self.health.tracker.set_start_times(&mut conditions);
        Status {
            health: conditions.iter().map(|c| c.health).max().unwrap_or_default(),
            conditions,
            node: NodeStatus {
                id: self.me.to_string(),
                name: self.config.node_name.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                cluster: ledger.cluster().map(|c| c.to_string()).unwrap_or_default(),
                uptime_s: self.lifecycle.started.elapsed().as_secs(),
                underlay: self.overlay.underlay.clone(),
                overlay: self.own_addresses(),
            },
            mesh,
            consensus,
            ipam,
            dataplane,
            overlay,
            encryption,
            policy: self.policy_status(),
            kubernetes: self.kubernetes.as_ref().map(crate::kubernetes::KubeContext::status),
        }
    }

    /// Returns why this node must not rebuild the quorum from its ledger: a live peer has recently
    /// rejected it.
    pub(crate) fn why_recovery_is_unsafe(&self) -> Option<String> {
        let rejections = self.mesh.rejections();
        let rejection = recent_rejection(&rejections)?;
        Some(format!(
            "a live peer rejects this node: {}: {}. If that peer is a node of this cluster, make \
             the settings match and restart this agent, or stop its agent if it should no longer \
             take part. If it belongs to another cluster, keep this cluster from connecting to \
             it (KUBE_PEERS, a firewall). Then try again after {} minutes",
            rejection.address,
            rejection.message,
            REJECTION_TTL.as_secs() / 60
        ))
    }

    /// Returns a condition for the block owners that have no route because their address is
    /// unknown.
    fn unknown_address_condition(&self, ledger: &Ledger) -> Option<Condition> {
        let names: Vec<String> = {
            let routes = lock(&self.overlay.routes);
            let unknown = routes.unknown.active_for(PEER_GRACE_PERIOD, Instant::now());
            unknown.map(|node| ledger.name_of(node)).collect()
        };
        let node_to_remove = match &names[..] {
            [] => return None,
            [one] => one,
            _ => "NAME",
        };
        let hint = format!(
            "check that its agent is running and has an address of the same family as this node; \
             if it is permanently gone: {}",
            removal_command(node_to_remove, self.kubernetes.is_some())
        );
        let message = format!(
            "no route to the pods of {}: this node does not know the node's address",
            names.join(", ")
        );
        Some(
            Condition::new(Health::Degraded, Reason::PeerAddressUnknown, message, hint)
                .about(names),
        )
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
        crate::pods::sweep::name_conflicting_pods(self, &mut all);
        all.extend(self.encryption.conditions());
        all.extend(self.policy.iter().flat_map(EngineHandle::conditions));
        all.extend(lock(&self.health.conditions).values().cloned());
        let view = self.mesh.view();
        all.extend(self.path_conditions(&view));
        let own = (self.dataplane.mtu(), self.config.encryption);
        all.extend(peer_diagnostics::mtu_mismatch_condition(&view, self.me, own));
        all.extend(self.feed_conditions());
        let ledger = self.consensus.ledger();
        all.extend(self.unknown_address_condition(&ledger));
        all.extend(crate::conditions::settings::unknown_variables(&self.config));
        all.extend(open_mesh(mesh.keyed, self.config.mesh_port));
        let rejections = self.mesh.rejections();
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
        };
        let has_quorum = consensus.quorum && consensus.waiting.is_none();
        all.extend(self.unresponsive_conditions(mesh, &ledger, &context, &rejections, has_quorum));
        escalate_cut_off(&mut all, &mesh.members, self.reaches_no_live_peer(&view));
        let mut all = evaluate(all, &context, &rejections, consensus, stats, ipam);
        let stalled_since = *lock(&self.health.stalled_since);
        if stalled_since.is_none_or(|since| since.elapsed() < PEER_GRACE_PERIOD) {
            all.retain(|c| c.reason != Reason::NoQuorum);
        }
        explain_unready(&mut all, &self.build_readiness());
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
        let missing = |id: &str| id.parse().is_ok_and(|node| self.is_member_missing(node));
        let (missing, recent): (Vec<_>, Vec<_>) = unresponsive_members(&mesh.members, ledger)
            .into_iter()
            .partition(|member| missing(&member.id));
        let rejected = rejections.iter().filter(|r| r.code != Failure::CLONE);
        let rejected = rejected.filter_map(|r| (context.member_name)(r.node?)).collect();
        let silent = UnresponsiveMembers { missing, recent, rejected, has_quorum };
        let mut all = Vec::new();
        if let Some(mut dead) = silent.dead_condition(context) {
            if let Some(why) = peer_diagnostics::reused_address_hint(&silent.missing, &mesh.members)
            {
                dead.hint = format!("{why}; otherwise {}", dead.hint);
            }
            if context.isolated {
                dead.hint = self.with_firewall(dead.hint);
            }
            all.push(dead);
        }
        // An agent that has just started has not reached the other nodes yet.
        all.extend(
            silent
                .silent_condition()
                .filter(|_| self.lifecycle.started.elapsed() >= PEER_GRACE_PERIOD),
        );
        if context.isolated {
            all.extend(self.uplink_condition());
        }
        all
    }

    /// Returns the fingerprint of the cluster key if there was a rejection for a wrong key, so that
    /// the operator can compare keys.
    fn fingerprint(&self, rejections: &[PeerRejection]) -> Option<String> {
        let key_mismatch = rejections.iter().any(|r| r.code == Failure::WRONG_KEY);
        self.health.tracker.fingerprint(&key_mismatch.then(|| self.mesh.key())??)
    }
}

/// Records when consensus stalled. Runs forever.
pub(crate) async fn watch_quorum(app: Arc<App>) {
    loop {
        let is_stalled = app.consensus.status().waiting.is_some();
        {
            let mut stalled_since = lock(&app.health.stalled_since);
            *stalled_since = is_stalled.then(|| stalled_since.unwrap_or_else(Instant::now));
        }
        aligned_timer::wait(Duration::from_secs(2)).await;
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

pub(crate) fn run_dir_unwritable_message(why: &str) -> String {
    format!("RUN_DIR cannot be written, so no pod can start or stop: {why}")
}

/// Builds the condition for a failure to write the leases, or the files that the plugin needs, to
/// `RUN_DIR`.
pub(crate) fn run_dir_unwritable(why: &str) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::RunDirUnwritable,
        run_dir_unwritable_message(why),
        "free up space in RUN_DIR, or make it writable: the agent recovers automatically",
    )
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
