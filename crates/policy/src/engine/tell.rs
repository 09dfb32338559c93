//! What the driver tells the rest of the agent: report and conditions.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, Health, PolicyProblem, PolicyStatus, Reason};

use super::driver::{Driver, Stage};
use super::report::PolicyReport;
use crate::nft::LOG_GROUP;
use crate::objects::Problem;
use crate::state::Direction;
use weft_host::lock;

/// Counters are read, and the report is made, this often at most.
const REPORT: Duration = Duration::from_secs(2);
/// After a change the report follows soon.
const SOON: Duration = Duration::from_millis(50);

impl Driver {
    pub(super) fn report_soon(&mut self) {
        let soon = Instant::now() + SOON;
        self.schedule.report_at = Some(self.schedule.report_at.map_or(soon, |at| at.min(soon)));
    }

    pub(super) fn report(&mut self) {
        self.schedule.report_at = Some(Instant::now() + REPORT);
        if let Err(error) = self.findings.drop_counters.read(&mut self.sockets.nft) {
            tracing::debug!(%error, "counters not read");
        }
        let state = self.knowledge.world.state();
        if let Stage::Following(tracker) = &self.rules.stage {
            (self.rules.table.sets, self.rules.table.chains) = tracker.counts();
            self.rules.table.subjects = tracker.subjects().len();
            self.rules.table.elements = state.sets.values().map(|(_, members)| members.len()).sum();
        }
        if self.knowledge.remembered && !matches!(self.rules.stage, Stage::Following(_)) {
            (self.rules.table.sets, self.rules.table.chains) =
                (state.sets.len(), state.chains.len());
            self.rules.table.subjects = state.subjects.len();
            self.rules.table.elements = state.sets.values().map(|(_, members)| members.len()).sum();
        }
        let following = matches!(self.rules.stage, Stage::Following(_));
        let look = || (self.knowledge.world.locals(), self.knowledge.world.problems());
        let (pods, problems) = self.knowledge.seen_world.get_or_insert_with(look);
        let drop_counters = &self.findings.drop_counters;
        for pod in &mut *pods {
            let restricted = |direction: Direction| {
                let is_subject = |ip: &IpAddr| match &self.rules.stage {
                    Stage::Holding(held) if !self.knowledge.remembered || held.keeps(*ip) => {
                        held.contains(*ip)
                    }
                    _ => state.subjects.get(ip).is_some_and(|subject| match direction {
                        Direction::Ingress => subject.ingress.is_some(),
                        Direction::Egress => subject.egress.is_some(),
                    }),
                };
                pod.addresses.iter().any(is_subject)
            };
            (pod.ingress.restricted, pod.egress.restricted) =
                (restricted(Direction::Ingress), restricted(Direction::Egress));
            pod.ingress.refused = drop_counters.of(&pod.addresses, Direction::Ingress);
            pod.egress.refused = drop_counters.of(&pod.addresses, Direction::Egress);
        }
        let established = *lock(&self.connections.outcome);
        let problem = |found: &Problem| PolicyProblem {
            policy: found.policy.to_string(),
            field: found.field.clone(),
            what: found.what.clone(),
            hint: found.hint.clone(),
        };
        let report = PolicyReport {
            status: PolicyStatus {
                synced: self.knowledge.synced,
                enforced: following,
                pods: pods.clone(),
                table: self.rules.table.clone(),
                established_dropped: established.dropped,
                problems: problems.iter().map(problem).collect(),
                ..drop_counters.refused()
            },
            problems: problems.clone(),
            established,
            logged: drop_counters.logged,
        };
        let conditions = self.conditions();
        let mut told = lock(&self.shared.told);
        told.report = report;
        told.conditions = conditions;
    }

    fn conditions(&self) -> Vec<Condition> {
        let mut out = Vec::new();
        if let Some(error) = &self.findings.error {
            out.push(Condition::new(
                Health::Broken,
                Reason::PolicyRefused,
                format!("the kernel does not hold the policy: {error}"),
                "what was enforced before stays; weft tries again by itself; new pods wait",
            ));
        }
        if let Some(why) = &self.sockets.log_trouble {
            out.push(Condition::new(
                Health::Ok,
                Reason::PolicyLog,
                format!("refused packets are not logged: netlink log group {LOG_GROUP}: {why}"),
                "policy is enforced and counted; for the log: `modprobe nfnetlink_log`, and let no \
                 other program use that group",
            ));
        }
        out
    }
}
