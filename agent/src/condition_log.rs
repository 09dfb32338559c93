//! Logs conditions, with the same wording as `agent status`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_api::backend::StatusBackend;
use weft_host::rate_limit::LogDedup;
use weft_mesh::net::PeerNet;
use weft_proto::api::reason::Property;
use weft_proto::api::{Condition, Health, Reason};

use crate::status::StatusReporter;

/// Minimum interval between two checks for changed conditions to log. Most startup conditions have
/// cleared by the first check.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Time per cluster member between two checks for changed conditions. The interval grows with the
/// cluster, because each check iterates over all members.
const CHECK_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(20);

/// Periodically logs condition changes and persists the conditions' start times for the next agent
/// run. Skips the conditions that tasks raise, which [`weft_health::Conditions::set`] has already
/// logged. Never returns.
pub(crate) async fn run(reporter: Arc<StatusReporter>) {
    let mut log = ConditionLog::default();
    loop {
        let members = u32::try_from(reporter.mesh.view().members.len()).unwrap_or(u32::MAX);
        let interval = MIN_CHECK_INTERVAL.max(CHECK_INTERVAL_PER_MEMBER.saturating_mul(members));
        let mut found = reporter.rollout.follow(interval, || reporter.status()).await.conditions;
        reporter.tracker.persist();
        {
            let own = reporter.conditions.all();
            let own: BTreeSet<&Reason> = own.iter().map(|c| &c.reason).collect();
            let logged =
                |reason: &Reason| reason.has(Property::LoggedWhenFound) || own.contains(reason);
            found.retain(|c| c.health != Health::Ok && !logged(&c.reason));
        }
        for (reason, text) in log.changes(&found, Instant::now()) {
            match text {
                Some(text) => tracing::warn!(reason = reason.as_str(), "{text}"),
                None => tracing::info!(reason = reason.as_str(), "resolved"),
            }
        }
    }
}

#[derive(Default)]
struct ConditionLog {
    dedup: LogDedup,
    /// Reasons that were active at the last check.
    active: BTreeSet<Reason>,
}

impl ConditionLog {
    /// Returns the entries to log now: each reason with its text, or with `None` if it is resolved.
    /// If several conditions share a reason, the first is used.
    fn changes(&mut self, found: &[Condition], now: Instant) -> Vec<(Reason, Option<String>)> {
        let mut first = BTreeMap::new();
        for condition in found {
            first.entry(condition.reason.clone()).or_insert(condition);
        }
        let previous = std::mem::replace(&mut self.active, first.keys().cloned().collect());
        let resolved = previous.into_iter().filter(|reason| !first.contains_key(reason));
        let mut changes: Vec<_> = resolved
            .filter(|reason| self.dedup.resolve(reason.as_str()))
            .map(|reason| (reason, None))
            .collect();
        for (reason, condition) in first {
            let text = format!("{}; {}", condition.message, condition.hint);
            if self.dedup.should_log(reason.as_str(), &text, now) {
                changes.push((reason, Some(text)));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_condition_is_logged_when_it_begins_and_when_it_ends() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let found = |reason: Reason, message: &str| {
            Condition::new(Health::Degraded, reason, message, "look there")
        };
        let line = |reason: Reason, text: Option<&str>| (reason, text.map(str::to_owned));
        let mut log = ConditionLog::default();
        let both = [
            found(Reason::PeerDead, "n3"),
            found(Reason::DataPath, "n2 (for 9s)"),
            found(Reason::DataPath, "n4"),
        ];
        let raised = [
            line(Reason::DataPath, Some("n2 (for 9s); look there")),
            line(Reason::PeerDead, Some("n3; look there")),
        ];
        assert_eq!(log.changes(&both, at(0)), raised);
        let older = [found(Reason::PeerDead, "n3"), found(Reason::DataPath, "n2 (for 19s)")];
        assert!(log.changes(&older, at(10)).is_empty(), "only its age has changed");
        assert_eq!(log.changes(&older[..1], at(20)), [line(Reason::DataPath, None)]);
        assert_eq!(log.changes(&[], at(30)), [line(Reason::PeerDead, None)]);
        assert!(log.changes(&[], at(40)).is_empty());
    }
}
