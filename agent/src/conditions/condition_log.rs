//! Conditions go into the log, in the words of `agent status`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use weft_host::collections::CollectTree;
use weft_proto::api::reason::Property;
use weft_proto::api::{Condition, Health, Reason};

use crate::daemon::App;
use weft_host::rate_limit::LogDedup;
use weft_host::{aligned_timer, lock};
use weft_mesh::net::PeerNet;

/// Between two looks at the conditions. What a start goes through is mostly over by the first.
const LOOK: Duration = Duration::from_secs(10);
/// Or so long for each member: to find them, a node goes through all of these.
const EACH: Duration = Duration::from_millis(20);

/// For ever. What the daemon's own loops find, [`App::condition`] has logged already. The next life
/// of the agent learns from here since when conditions hold.
pub(crate) async fn run(app: Arc<App>) {
    let mut log = Log::default();
    loop {
        let members = u32::try_from(app.mesh.view().members.len()).unwrap_or(u32::MAX);
        aligned_timer::wait(LOOK.max(EACH.saturating_mul(members))).await;
        let mut found = app.build_status().conditions;
        app.health.findings.keep();
        {
            let own = lock(&app.health.conditions);
            let own: BTreeSet<&Reason> = own.values().map(|c| &c.reason).collect_tree();
            let logged =
                |reason: &Reason| reason.has(Property::LoggedWhenFound) || own.contains(reason);
            found.retain(|c| c.health != Health::Ok && !logged(&c.reason));
        }
        for (reason, text) in log.news(&found, Instant::now()) {
            match text {
                Some(text) => tracing::warn!(reason = reason.as_str(), "{text}"),
                None => tracing::info!(reason = reason.as_str(), "resolved"),
            }
        }
    }
}

#[derive(Default)]
struct Log {
    said: LogDedup,
    /// Reasons that held at the last look.
    held: BTreeSet<Reason>,
}

impl Log {
    /// What is to be logged now: reasons with their text, or without one if they are over. Of
    /// several conditions with one reason the first counts.
    fn news(&mut self, found: &[Condition], now: Instant) -> Vec<(Reason, Option<String>)> {
        let mut first = BTreeMap::new();
        for condition in found {
            first.entry(condition.reason.clone()).or_insert(condition);
        }
        let held = std::mem::replace(&mut self.held, first.keys().cloned().collect_tree());
        let over = held.into_iter().filter(|reason| !first.contains_key(reason));
        let mut news: Vec<_> = over
            .filter(|reason| self.said.over(reason.as_str()))
            .map(|reason| (reason, None))
            .collect();
        for (reason, condition) in first {
            let text = format!("{}; {}", condition.message, condition.hint);
            if self.said.is_news(reason.as_str(), &text, now) {
                news.push((reason, Some(text)));
            }
        }
        news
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
        let mut log = Log::default();
        let both = [
            found(Reason::PeerDead, "n3"),
            found(Reason::DataPath, "n2 (for 9s)"),
            found(Reason::DataPath, "n4"),
        ];
        let begun = [
            line(Reason::DataPath, Some("n2 (for 9s); look there")),
            line(Reason::PeerDead, Some("n3; look there")),
        ];
        assert_eq!(log.news(&both, at(0)), begun);
        let older = [found(Reason::PeerDead, "n3"), found(Reason::DataPath, "n2 (for 19s)")];
        assert!(log.news(&older, at(10)).is_empty(), "it only gets older");
        assert_eq!(log.news(&older[..1], at(20)), [line(Reason::DataPath, None)]);
        assert_eq!(log.news(&[], at(30)), [line(Reason::PeerDead, None)]);
        assert!(log.news(&[], at(40)).is_empty());
    }
}
