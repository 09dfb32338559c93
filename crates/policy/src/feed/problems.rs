//! What the feed says of itself. Pure.

use std::time::Instant;

use weft_proto::api::{Condition, Health, PolicySource, Reason};

use super::core::{Source, SourceState};
use weft_kube::remedy;
use weft_kube::watch::Failure;

/// How long watches may fail before it is worth a word.
const PATIENCE_S: u64 = 60;
/// How long a server may deny: one that has just started has not read its roles.
pub(super) const DENIED_S: u64 = 20;

impl Source {
    /// As an operator knows it.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::LocalPods => "pods of this node",
            Self::OtherPods => "pods of other nodes",
            Self::Namespaces => "namespaces",
            Self::Nodes => "nodes",
            Self::Policies => "NetworkPolicies",
            Self::ClusterPolicies => "ClusterNetworkPolicies",
        }
    }

    /// Path of the collection, over all namespaces.
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::LocalPods | Self::OtherPods => "/api/v1/pods",
            Self::Namespaces => "/api/v1/namespaces",
            Self::Nodes => "/api/v1/nodes",
            Self::Policies => "/apis/networking.k8s.io/v1/networkpolicies",
            Self::ClusterPolicies => {
                "/apis/policy.networking.k8s.io/v1alpha2/clusternetworkpolicies"
            }
        }
    }

    /// The same in another version of its API, with the same fields, for servers that do not have
    /// the first.
    pub(super) fn other(self) -> Option<&'static str> {
        let path = "/apis/policy.networking.k8s.io/v1beta1/clusternetworkpolicies";
        (self == Self::ClusterPolicies).then_some(path)
    }

    /// As rules of RBAC name it.
    pub(super) fn resource(self) -> &'static str {
        self.path().rsplit('/').next().unwrap_or_default()
    }

    /// What the agent's ClusterRole must have.
    fn rule(self) -> &'static str {
        match self {
            Self::LocalPods | Self::OtherPods => {
                "{apiGroups: [\"\"], resources: [pods], verbs: [get, list, watch]}"
            }
            Self::Namespaces => {
                "{apiGroups: [\"\"], resources: [namespaces], verbs: [get, list, watch]}"
            }
            Self::Nodes => "{apiGroups: [\"\"], resources: [nodes], verbs: [list, watch]}",
            Self::Policies => {
                "{apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}"
            }
            Self::ClusterPolicies => {
                "{apiGroups: [policy.networking.k8s.io], resources: [clusternetworkpolicies], \
                 verbs: [list, watch]}"
            }
        }
    }
}

/// The feed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FeedStatus {
    /// All that the API server knows and that can matter was handed over.
    pub synced: bool,
    /// What an earlier life of the agent knew is used instead; when it was true,
    /// in milliseconds since 1970.
    pub remembered_ms: Option<u64>,
    /// Collections that are followed.
    pub sources: Vec<PolicySource>,
    /// What an operator should know.
    pub conditions: Vec<Condition>,
}

pub(super) fn status(
    synced: bool,
    remembered_ms: Option<u64>,
    sources: &[SourceState],
    now: Instant,
) -> FeedStatus {
    let seconds = |then: Instant| now.saturating_duration_since(then).as_secs();
    FeedStatus {
        synced,
        remembered_ms,
        sources: sources
            .iter()
            .map(|s| PolicySource {
                name: s.source.name().to_owned(),
                complete: s.complete,
                objects: s.objects,
                version: s.version,
                heard_s: s.heard.map(seconds),
                failing_s: s.trouble.as_ref().map(|(since, _)| seconds(*since)),
                why: s.trouble.as_ref().map(|(_, failure)| words(failure)),
            })
            .collect(),
        conditions: conditions(state(synced, remembered_ms), sources, now),
    }
}

fn words(failure: &Failure) -> String {
    match failure {
        Failure::Expired(why) | Failure::Unavailable(why) | Failure::Busy(why, _) => why.clone(),
        Failure::Forbidden(why) => format!("denied: {why}"),
        Failure::Absent => "not served by this API server".to_owned(),
    }
}

fn state(synced: bool, remembered_ms: Option<u64>) -> &'static str {
    match (synced, remembered_ms) {
        (true, _) => "policies are enforced as last seen",
        (_, Some(_)) => {
            "policies are enforced as known before the agent started, see `agent status policy`"
        }
        _ => "what was enforced before stays; new pods are isolated as POLICY_UNKNOWN says",
    }
}

fn conditions(state: &str, sources: &[SourceState], now: Instant) -> Vec<Condition> {
    let mut all = Vec::new();
    let lasts = |since: Instant, s: u64| now.saturating_duration_since(since).as_secs() >= s;
    let denied: Vec<&SourceState> = sources
        .iter()
        .filter(
            |s| matches!(s.trouble, Some((since, Failure::Forbidden(_))) if lasts(since, DENIED_S)),
        )
        .collect();
    if !denied.is_empty() {
        let names: Vec<_> = denied.iter().map(|s| s.source.name()).collect();
        let mut rules: Vec<_> = denied.iter().map(|s| s.source.rule()).collect();
        rules.dedup();
        all.push(Condition::new(
            Health::Degraded,
            Reason::PolicyDenied,
            format!("the API server lets this agent not read {}; {state}", names.join(", ")),
            format!("add to ClusterRole weft: {}", rules.join(", ")),
        ));
    }
    for lost in sources.iter().filter(|s| s.lost) {
        all.push(Condition::new(
            Health::Degraded,
            Reason::PolicyNotServed,
            format!(
                "the API server does not serve {} any more: those that were known are not enforced",
                lost.source.name()
            ),
            "install their definition (CRD) again; if it was removed on purpose, restart the agent",
        ));
    }
    let away = sources
        .iter()
        .filter(|s| !s.lost)
        .filter_map(|s| Some((s, s.trouble.as_ref()?)))
        .filter(|(_, (_, failure))| !matches!(failure, Failure::Forbidden(_)))
        .min_by_key(|(_, (since, _))| *since);
    if let Some((source, (since, failure))) = away
        && lasts(*since, PATIENCE_S)
    {
        let seconds = now.saturating_duration_since(*since).as_secs();
        let why = words(failure);
        all.push(Condition::new(
            Health::Degraded,
            Reason::PolicyStale,
            format!(
                "{} cannot be followed since {seconds} s ({why}); {state}",
                source.source.name(),
            ),
            remedy(&why)
                .unwrap_or("bring the API server back, or the way to it; nothing else is needed")
                .to_owned(),
        ));
    }
    all
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn state(source: Source, trouble: Option<(Instant, Failure)>) -> SourceState {
        SourceState {
            source,
            complete: true,
            objects: 3,
            version: 7,
            trouble,
            lost: false,
            heard: None,
        }
    }

    #[test]
    fn a_missing_right_is_named_with_its_rule_once_it_lasts() {
        let since = Instant::now();
        let denied = || Some((since, Failure::Forbidden("forbidden".into())));
        let at = |s| {
            let sources = [state(Source::Policies, denied())];
            status(false, None, &sources, since + Duration::from_secs(s))
        };
        assert!(at(19).conditions.is_empty());
        let told = at(20);
        assert_eq!(told.conditions.len(), 1);
        let condition = &told.conditions[0];
        assert_eq!(condition.reason, Reason::PolicyDenied);
        assert!(condition.message.contains("NetworkPolicies"), "{condition:?}");
        assert!(condition.hint.contains("networkpolicies"), "{condition:?}");
        assert_eq!(told.sources[0].why.as_deref(), Some("denied: forbidden"));
    }

    #[test]
    fn policies_that_are_not_served_any_more_are_told() {
        let absent = || Some((Instant::now(), Failure::Absent));
        let told = |lost| {
            let source = SourceState { lost, ..state(Source::ClusterPolicies, absent()) };
            let told = status(true, None, &[source], Instant::now() + Duration::from_secs(90));
            told.conditions.into_iter().map(|c| c.reason).collect::<Vec<_>>()
        };
        assert_eq!(told(true), [Reason::PolicyNotServed]);
        assert_eq!(told(false), [Reason::PolicyStale], "they are still enforced");
    }

    #[test]
    fn an_outage_is_told_after_a_while() {
        let since = Instant::now();
        let away = || Some((since, Failure::Unavailable("refused".into())));
        let sources = [state(Source::Policies, away()), state(Source::LocalPods, None)];
        let at = |s| status(true, None, &sources, since + Duration::from_secs(s));
        assert!(at(59).conditions.is_empty());
        let told = at(61);
        assert_eq!(told.conditions[0].reason, Reason::PolicyStale);
        assert_eq!(told.sources[0].failing_s, Some(61));
        assert!(told.sources[1].why.is_none());
        // The server is there, but this agent is a stranger to it.
        let status = kube::core::Status::failure("Unauthorized", "Unauthorized").with_code(401);
        let failure = weft_kube::watch::failure(&kube::Error::Api(status.boxed()));
        let sources = [state(Source::Policies, Some((since, failure)))];
        let told = super::status(true, None, &sources, since + Duration::from_secs(61));
        assert!(told.conditions[0].hint.contains("KUBECONFIG"), "{:?}", told.conditions);
    }
}
