//! Fault injection rules and request statistics.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::error::ApiError;
use super::verbs::Verb;

/// Maximum number of entries in the request log.
const MAX_LOGGED_REQUESTS: usize = 100_000;

/// A fault that replaces or delays the normal response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// Responds with 403, as if an RBAC rule were missing. Only this effect applies to the resource `/apis`.
    Deny,
    /// Responds normally after a delay.
    Delay(Duration),
    /// Responds with this status code, and with `Retry-After` if given.
    Fail(u16, Option<u64>),
    /// Responds with 429 like API Priority and Fairness: a plain-text body, with the delay in
    /// seconds only in `Retry-After`.
    Throttle(u64),
    /// Executes the request but responds with 504, so the client cannot know the outcome.
    LoseResponse,
}

/// Identifies a rule, so that it can be removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RuleId(u64);

#[derive(Debug)]
struct Rule {
    id: RuleId,
    verb: Option<Verb>,
    resource: String,
    effect: Effect,
    remaining: Option<usize>,
}

/// The active rules. The first match wins.
#[derive(Debug, Default)]
pub(super) struct Rules {
    rules: Vec<Rule>,
    last_id: u64,
}

impl Rules {
    pub(super) fn add(
        &mut self,
        verb: Option<Verb>,
        resource: &str,
        effect: Effect,
        times: Option<usize>,
    ) -> RuleId {
        self.last_id += 1;
        let id = RuleId(self.last_id);
        self.rules.push(Rule { id, verb, resource: resource.to_owned(), effect, remaining: times });
        id
    }

    pub(super) fn remove(&mut self, id: RuleId) {
        self.rules.retain(|rule| rule.id != id);
    }

    pub(super) fn clear(&mut self) {
        self.rules.clear();
    }

    /// Returns the effect of the first matching rule and consumes one of its uses.
    pub(super) fn effect(&mut self, verb: Verb, resource: &str) -> Option<Effect> {
        let is_match = |rule: &&mut Rule| {
            rule.verb.is_none_or(|rule_verb| rule_verb == verb)
                && (rule.resource == "*" || rule.resource == resource)
                && rule.remaining != Some(0)
        };
        let rule = self.rules.iter_mut().find(is_match)?;
        rule.remaining = rule.remaining.map(|remaining| remaining - 1);
        Some(rule.effect)
    }

    /// Returns true if a rule denies the list of API groups.
    pub(super) fn denies_discovery(&self) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.resource == "/apis" && matches!(rule.effect, Effect::Deny))
    }
}

/// Counters for one verb and resource.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Count {
    /// Number of requests started.
    pub requests: u64,
    /// Response body bytes sent, including those of open watches.
    pub bytes: u64,
    /// Number of responses with status 400 or higher.
    pub rejected: u64,
}

/// An entry in the request log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedRequest {
    /// Client address.
    pub from: IpAddr,
    /// API verb.
    pub verb: Verb,
    /// `PLURAL.GROUP`, followed by `/SUBRESOURCE` if there is one.
    pub resource: String,
    /// Namespace, if the request has one.
    pub namespace: Option<String>,
    /// Object name, if the request is for a single object.
    pub name: Option<String>,
    /// Raw query string.
    pub query: String,
    /// Raw `Accept` header.
    pub accept: String,
    /// Raw `User-Agent` header.
    pub user_agent: String,
    /// Response status code.
    pub code: u16,
}

/// Counters by verb and resource (`PLURAL.GROUP/SUBRESOURCE`).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Counts {
    counts: BTreeMap<(Verb, String), Count>,
}

impl Counts {
    /// Returns the counters for one verb and resource.
    pub fn of(&self, verb: Verb, resource: &str) -> Count {
        self.counts.get(&(verb, resource.to_owned())).copied().unwrap_or_default()
    }

    /// Returns the sum of all counters.
    pub fn total(&self) -> Count {
        self.counts.values().fold(Count::default(), |sum, count| Count {
            requests: sum.requests + count.requests,
            bytes: sum.bytes + count.bytes,
            rejected: sum.rejected + count.rejected,
        })
    }

    /// Returns the increase since `earlier`.
    pub fn since(&self, earlier: &Self) -> Self {
        let subtract = |((verb, resource), now): (&(Verb, String), &Count)| {
            let before = earlier.of(*verb, resource);
            let count = Count {
                requests: now.requests - before.requests,
                bytes: now.bytes - before.bytes,
                rejected: now.rejected - before.rejected,
            };
            (count != Count::default()).then(|| ((*verb, resource.clone()), count))
        };
        Self { counts: self.counts.iter().filter_map(subtract).collect() }
    }
}

impl std::fmt::Display for Counts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for ((verb, resource), count) in &self.counts {
            let Count { requests, bytes, rejected } = count;
            let verb = verb.as_str();
            writeln!(f, "{verb:>16} {resource}: {requests} ({rejected} rejected), {bytes} bytes")?;
        }
        Ok(())
    }
}

/// Request counters and request log of a running server.
#[derive(Debug, Default)]
pub(super) struct RequestStats {
    pub(super) counts: Counts,
    pub(super) log: std::collections::VecDeque<LoggedRequest>,
    /// Number of open watches per resource.
    pub(super) watches: BTreeMap<String, usize>,
}

impl RequestStats {
    fn count(&mut self, verb: Verb, resource: &str) -> &mut Count {
        self.counts.counts.entry((verb, resource.to_owned())).or_default()
    }

    pub(super) fn record_request(&mut self, request: LoggedRequest) {
        let count = self.count(request.verb, &request.resource);
        count.requests += 1;
        count.rejected += u64::from(request.code >= 400);
        self.log.push_back(request);
        if self.log.len() > MAX_LOGGED_REQUESTS {
            self.log.pop_front();
        }
    }

    pub(super) fn record_bytes(&mut self, verb: Verb, resource: &str, bytes: usize) {
        self.count(verb, resource).bytes += bytes as u64;
    }
}

impl Effect {
    /// Returns the `Status` error that replaces the response, if this effect has one.
    pub(super) fn error(
        self,
        verb: Verb,
        resource: &str,
        namespace: Option<&str>,
        name: &str,
    ) -> Option<ApiError> {
        match self {
            Self::Deny => Some(ApiError::forbidden(verb.as_str(), resource, namespace, name)),
            Self::Fail(code, retry_after) => Some(ApiError::other(code, retry_after)),
            Self::Throttle(_) | Self::Delay(_) | Self::LoseResponse => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_match_in_order_and_expire_after_their_uses() {
        let mut rules = Rules::default();
        rules.add(Some(Verb::List), "nodes", Effect::Fail(500, None), Some(1));
        let all = rules.add(None, "nodes", Effect::Deny, None);
        rules.add(Some(Verb::Get), "*", Effect::Delay(Duration::ZERO), None);
        assert_eq!(rules.effect(Verb::List, "nodes"), Some(Effect::Fail(500, None)));
        assert_eq!(rules.effect(Verb::List, "nodes"), Some(Effect::Deny));
        assert_eq!(rules.effect(Verb::List, "pods"), None);
        assert_eq!(rules.effect(Verb::Get, "pods"), Some(Effect::Delay(Duration::ZERO)));
        assert_eq!(rules.effect(Verb::Update, "nodes/status"), None);
        rules.remove(all);
        assert_eq!(rules.effect(Verb::List, "nodes"), None);
    }

    #[test]
    fn counts_can_be_subtracted() {
        let mut stats = RequestStats::default();
        stats.record_bytes(Verb::List, "nodes", 10);
        let before = stats.counts.clone();
        stats.record_bytes(Verb::List, "nodes", 5);
        stats.record_bytes(Verb::Watch, "pods", 7);
        let delta = stats.counts.since(&before);
        assert_eq!(delta.of(Verb::List, "nodes").bytes, 5);
        assert_eq!(delta.total().bytes, 12);
        assert!(stats.counts.since(&stats.counts).to_string().is_empty());
    }
}
