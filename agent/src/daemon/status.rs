//! `agent status`, as the daemon builds it: what all parts say, and the conditions that follow from it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_ipam::ledger::Ledger;
use weft_proto::api::{
    Condition, ConsensusStatus, Health, IpamStatus, MemberStatus, MeshStatus, NodeStatus,
    Readiness, Reason, Status,
};
use weft_proto::wire::v1::Failure;

use super::{App, MEETING};
use crate::conditions::{
    HEARD, Here, Silent, escalate_cut_off, judge, open_mesh, refused, removal, silent,
};
use crate::nodes::peer_diagnostics;
use crate::pods::addresses::ipam_status;
use weft_cluster::leases::LeaseStats;
use weft_host::{aligned_timer, lock};
use weft_mesh::Refusal;
use weft_mesh::net::PeerNet;
use weft_policy::engine::EngineHandle;

pub(crate) use crate::conditions::NAMED;

impl App {
    pub(crate) fn build_status(&self) -> Status {
        let view = self.mesh.view();
        let ledger = self.consensus.ledger();
        let mut mesh = self.mesh.status();
        mesh.members.extend(self.missed(&ledger, &view));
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
        dataplane.repairs += self.encrypting.repairs();
        let ipam = ipam_status(self.me, &self.config.ranges, &ledger, &view, &stats, &consensus);
        let mut conditions = self.all_conditions(&consensus, &mesh, &stats, &ipam);
        self.health.findings.date(&mut conditions);
        Status {
            health: conditions.iter().map(|c| c.health).max().unwrap_or_default(),
            conditions,
            node: NodeStatus {
                id: self.me.to_string(),
                name: self.config.node_name.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                cluster: ledger.cluster().map(|c| c.to_string()).unwrap_or_default(),
                uptime_s: self.life.started.elapsed().as_secs(),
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
            kubernetes: self.kubernetes.as_ref().map(crate::kubernetes::Wired::status),
        }
    }

    /// Why this node must not found consensus again from its ledger.
    pub(crate) fn why_no_recovery(&self) -> Option<String> {
        let refusals = self.mesh.refusals();
        let refusal = refused(&refusals)?;
        Some(format!(
            "somebody lives and refuses this node: {}: {}. If that is a node of this cluster, make \
             the settings agree and restart this agent; or, if it is not to count any more, stop its \
             agent. If it is of another cluster, keep its address from this one (KUBE_PEERS, a \
             firewall). Then ask again after {} minutes",
            refusal.address,
            refusal.message,
            HEARD.as_secs() / 60
        ))
    }

    /// Owners of blocks that no route can be made for.
    fn unknown_addresses(&self, ledger: &Ledger) -> Option<Condition> {
        let names: Vec<String> = {
            let routes = lock(&self.overlay.routes);
            let unknown = routes.unknown.lasting(MEETING, Instant::now());
            unknown.map(|node| ledger.name_of(node)).collect()
        };
        let gone = match &names[..] {
            [] => return None,
            [one] => one,
            _ => "NAME",
        };
        let hint = format!(
            "check that its agent runs and has an address of the same family as this node's; if it is \
             gone for good: {}",
            removal(gone, self.kubernetes.is_some())
        );
        let message = format!(
            "no route to the pods of {}: the node's address is not known here",
            names.join(", ")
        );
        Some(
            Condition::new(Health::Degraded, Reason::PeerAddressUnknown, message, hint)
                .about(names),
        )
    }

    /// Everything an operator should know, worst first.
    fn all_conditions(
        &self,
        consensus: &ConsensusStatus,
        mesh: &MeshStatus,
        stats: &LeaseStats,
        ipam: &IpamStatus,
    ) -> Vec<Condition> {
        let mut all = self.dataplane.conditions();
        crate::pods::sweep::name_conflicting_pods(self, &mut all);
        all.extend(self.encrypting.conditions());
        all.extend(self.policy.iter().flat_map(EngineHandle::conditions));
        all.extend(lock(&self.health.conditions).values().cloned());
        let view = self.mesh.view();
        all.extend(self.path_conditions(&view));
        let own = (self.dataplane.mtu(), self.config.encryption);
        all.extend(peer_diagnostics::smaller_mtu(&view, self.me, own));
        all.extend(self.feed_conditions());
        let ledger = self.consensus.ledger();
        all.extend(self.unknown_addresses(&ledger));
        all.extend(crate::conditions::settings::unknown_variables(&self.config));
        all.extend(open_mesh(mesh.keyed, self.config.mesh_port));
        let refusals = self.mesh.refusals();
        let here = Here {
            joined: ledger.member(self.me).is_some(),
            members: ledger.members().count(),
            alone: !mesh.members.is_empty() && mesh.members.iter().all(MemberStatus::is_dead),
            met: mesh.members.iter().any(MemberStatus::is_alive),
            port: self.config.mesh_port,
            keyed: mesh.keyed,
            fingerprint: self.fingerprint(&refusals),
            kubernetes: self.kubernetes.is_some(),
            member: &|node| ledger.member(node).map(|member| member.name.clone()),
        };
        let decides = consensus.quorum && consensus.waiting.is_none();
        all.extend(self.silence(mesh, &ledger, &here, &refusals, decides));
        escalate_cut_off(&mut all, &mesh.members, self.reaches_no_live_peer(&view));
        let mut all = judge(all, &here, &refusals, consensus, stats, ipam);
        let undecided = *lock(&self.health.undecided);
        if undecided.is_none_or(|since| since.elapsed() < MEETING) {
            all.retain(|c| c.reason != Reason::NoQuorum);
        }
        explain_unready(&mut all, &self.build_readiness());
        all
    }

    /// What there is to say of members that do not answer.
    fn silence(
        &self,
        mesh: &MeshStatus,
        ledger: &Ledger,
        here: &Here<'_>,
        refusals: &[Refusal],
        decides: bool,
    ) -> Vec<Condition> {
        let missed = |id: &str| id.parse().is_ok_and(|node| self.is_missed(node));
        let (missed, just_now): (Vec<_>, Vec<_>) =
            silent(&mesh.members, ledger).into_iter().partition(|member| missed(&member.id));
        let refused = refusals.iter().filter(|r| r.code != Failure::CLONE);
        let refused = refused.filter_map(|r| (here.member)(r.node?)).collect();
        let silent = Silent { missed, just_now, refused, decides };
        let mut all = Vec::new();
        if let Some(mut told) = silent.dead(here) {
            if let Some(why) = peer_diagnostics::readdressed(&silent.missed, &mesh.members) {
                told.hint = format!("{why}; else {}", told.hint);
            }
            if here.alone {
                told.hint = self.with_firewall(told.hint);
            }
            all.push(told);
        }
        // An agent that has just started has yet to meet the others.
        all.extend(silent.gone().filter(|_| self.life.started.elapsed() >= MEETING));
        if here.alone {
            all.extend(self.cut_off());
        }
        all
    }

    /// That of the cluster key, where somebody may have to compare it.
    fn fingerprint(&self, refusals: &[Refusal]) -> Option<String> {
        let wanted = refusals.iter().any(|r| r.code == Failure::WRONG_KEY);
        self.health.findings.fingerprint(&wanted.then(|| self.mesh.key())??)
    }
}

/// Notes since when the voters decide nothing, for ever.
pub(crate) async fn watch_quorum(app: Arc<App>) {
    loop {
        let waits = app.consensus.status().waiting.is_some();
        {
            let mut undecided = lock(&app.health.undecided);
            *undecided = waits.then(|| undecided.unwrap_or_else(Instant::now));
        }
        aligned_timer::wait(Duration::from_secs(2)).await;
    }
}

/// A node that cannot serve pods is never called well, also where no part of it says why.
pub(crate) fn explain_unready(all: &mut Vec<Condition>, readiness: &Readiness) {
    let tells = |why: &&String| {
        all.iter()
            .any(|c| c.health == Health::Broken || c.health != Health::Ok && c.message == **why)
    };
    if let Some(why) = readiness.reasons.first().filter(|why| !tells(why)) {
        let hint = "wait a few seconds; if it stays so, look at the agent's log";
        all.insert(0, Condition::new(Health::Broken, Reason::NotReady, why.clone(), hint));
    }
}

pub(crate) fn unwritable(why: &str) -> String {
    format!("RUN_DIR cannot be written, so no pod can start or end: {why}")
}

/// Leases, or what the plugin needs, cannot be written to RUN_DIR.
pub(crate) fn run_dir_unwritable(why: &str) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::RunDirUnwritable,
        unwritable(why),
        "free space on RUN_DIR, or make it writable: the agent goes on by itself",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unready_node_is_never_shown_as_healthy() {
        let degraded = || vec![Condition::new(Health::Degraded, Reason::PeerDead, "n2", "")];
        let told = |mut all: Vec<Condition>, why: &[&str]| {
            let reasons = why.iter().map(ToString::to_string).collect();
            let ready = why.is_empty();
            let readiness = Readiness { ready, connectivity: true, passing: !ready, reasons };
            explain_unready(&mut all, &readiness);
            all
        };
        assert_eq!(told(degraded(), &[]), degraded());
        let unready = told(degraded(), &["not set up yet", "and more"]);
        let reasons: Vec<_> = unready.iter().map(|c| (c.health, &c.reason)).collect();
        assert_eq!(
            reasons,
            [(Health::Broken, &Reason::NotReady), (Health::Degraded, &Reason::PeerDead)]
        );
        assert_eq!(unready[0].message, "not set up yet");
        // Said already, and better.
        let broken = || vec![Condition::new(Health::Broken, Reason::NotJoined, "no peer", "")];
        assert_eq!(told(broken(), &["no peer"]), broken());
        assert_eq!(told(degraded(), &["n2"]), degraded());
    }
}
