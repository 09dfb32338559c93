//! Policies of kinds that are not enforced, as a cluster has them that had another network before.
//! Whoever relies on them must be told.
//!
//! Of the predecessors of ClusterNetworkPolicy the agent may ask whether there are any. Of other
//! networks' own kinds it only knows whether the API server has them.

use std::sync::Arc;
use std::time::Duration;

use kube::core::params::ListParams;
use kube::core::{ObjectList, PartialObjectMeta, Request};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use weft_proto::api::{Condition, Health, Reason};

use super::Shared;
use weft_kube::pace;
use weft_kube::watch::{Asked, Failure, failure};

/// For an answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// Predecessors of ClusterNetworkPolicy: kind, and resource.
const PREDECESSORS: [(&str, &str); 2] = [
    ("AdminNetworkPolicy", "adminnetworkpolicies"),
    ("BaselineAdminNetworkPolicy", "baselineadminnetworkpolicies"),
];

/// Kinds of other networks: whose, their group, and resources.
const FOREIGN: [(&str, &str, &[&str]); 3] = [
    ("Calico", "crd.projectcalico.org", &["globalnetworkpolicies", "networkpolicies"]),
    ("Cilium", "cilium.io", &["ciliumclusterwidenetworkpolicies", "ciliumnetworkpolicies"]),
    ("Antrea", "crd.antrea.io", &["clusternetworkpolicies", "networkpolicies"]),
];

/// What a look found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Found {
    /// Objects: their place in [`PREDECESSORS`], the name of one, and how many more there are.
    objects: Vec<(usize, String, u64)>,
    /// Resources, by their place in [`FOREIGN`].
    kinds: Vec<(usize, Vec<&'static str>)>,
}

/// For ever. Soon after a start, then seldom, and often while there is something to tell: it should
/// end with its cause.
pub(super) async fn run(api: Asked, shared: Arc<Shared>) {
    let mut failures = 0;
    sleep(pace::place(api.crowd(), rand::random())).await;
    loop {
        let pause = match discover(&api).await {
            Ok(found) => {
                failures = 0;
                let told = condition(&found);
                let pause = match told {
                    Some(_) => pace::round(api.crowd()),
                    None => pace::seldom(api.crowd(), 0),
                };
                shared.state().unsupported = told;
                pace::spread(pause, rand::random())
            }
            Err(why) => {
                failures += 1;
                tracing::debug!(?why, "kinds of policy not looked at");
                pace::after_failures(failures, rand::random())
            }
        };
        sleep(pause).await;
    }
}

async fn discover(api: &Asked) -> Result<Found, Failure> {
    let mut found = Found::default();
    for (at, (_, resource)) in PREDECESSORS.into_iter().enumerate() {
        let path = format!("/apis/policy.networking.k8s.io/v1alpha1/{resource}");
        let list: Option<ObjectList<PartialObjectMeta>> = ask(api, "list", resource, &path).await?;
        let Some(list) = list else { continue };
        let more = list.metadata.remaining_item_count.and_then(|n| u64::try_from(n).ok());
        if let Some(name) = list.items.into_iter().next().and_then(|one| one.metadata.name) {
            found.objects.push((at, name, more.unwrap_or(0)));
        }
    }
    let groups: Value = ask(api, "get", "apigroups", "/apis").await?.unwrap_or_default();
    for (at, (_, group, resources)) in FOREIGN.into_iter().enumerate() {
        let Some(version) = version(&groups, group) else { continue };
        let served = ask(api, "get", "apiresources", &format!("/apis/{version}")).await?;
        let served: Value = served.unwrap_or_default();
        let is_there = |resource: &&str| {
            let mut all = served["resources"].as_array().into_iter().flatten();
            all.any(|one| one["name"] == **resource)
        };
        let kinds: Vec<_> = resources.iter().copied().filter(|one| is_there(one)).collect();
        if !kinds.is_empty() {
            found.kinds.push((at, kinds));
        }
    }
    Ok(found)
}

/// `GROUP/VERSION`, if the group is served.
fn version<'a>(groups: &'a Value, name: &str) -> Option<&'a str> {
    let group = groups["groups"].as_array()?.iter().find(|group| group["name"] == name)?;
    group["preferredVersion"]["groupVersion"].as_str()
}

/// What the server has at a path; of a list the metadata of one object. `None` if it is not served,
/// or not to this agent: older manifests do not have the right.
async fn ask<T: DeserializeOwned>(
    api: &Asked,
    verb: &'static str,
    resource: &'static str,
    path: &str,
) -> Result<Option<T>, Failure> {
    let request = match verb {
        "list" => Request::new(path).list_metadata(&ListParams::default().limit(1)),
        _ => Request::new(path).list(&ListParams::default()),
    };
    let request = request.map_err(|e| Failure::Unavailable(e.to_string()))?;
    let answer = timeout(PATIENCE, api.client.request::<T>(request)).await;
    api.note(verb, resource, answer.as_ref().ok());
    match answer.map_err(|_| Failure::Unavailable("no answer in time".to_owned()))? {
        Ok(value) => Ok(Some(value)),
        Err(error) => match failure(&error) {
            Failure::Absent | Failure::Forbidden(_) => Ok(None),
            other => Err(other),
        },
    }
}

/// Pure.
fn condition(found: &Found) -> Option<Condition> {
    let (mut what, mut hints, mut health) = (Vec::new(), Vec::new(), Health::Ok);
    if !found.objects.is_empty() {
        health = Health::Degraded;
        let named = found.objects.iter().map(|(at, name, more)| {
            let others = if *more > 0 { format!(" and {more} more") } else { String::new() };
            format!("{} {name}{others}", PREDECESSORS[*at].0)
        });
        what.push(format!("{} not enforced", is_or_are(&named.collect::<Vec<_>>())));
        let resources: Vec<_> = found.objects.iter().map(|(at, ..)| PREDECESSORS[*at].1).collect();
        hints.push(format!(
            "write each as a ClusterNetworkPolicy, which has taken their place (tier Admin, or \
             Baseline for a BaselineAdminNetworkPolicy; Allow is called Accept, and `ports` \
             `protocols`), then delete it; `kubectl get {} -o yaml` shows them",
            resources.join(",")
        ));
    }
    for (at, kinds) in &found.kinds {
        let (network, group, _) = FOREIGN[*at];
        let names: Vec<String> = kinds.iter().map(|kind| format!("{kind}.{group}")).collect();
        what.push(format!(
            "this cluster has {network}'s own kinds of policy, which weft does not enforce"
        ));
        hints.push(format!(
            "`kubectl get {} --all-namespaces` shows whether there are any: write them as \
             NetworkPolicies or ClusterNetworkPolicies; once nothing of {network} runs any more: \
             `kubectl delete crd {}`",
            names.join(","),
            names.join(" ")
        ));
    }
    (!what.is_empty()).then(|| {
        Condition::new(health, Reason::PolicyUnsupported, what.join("; "), hints.join("; "))
    })
}

fn is_or_are(named: &[String]) -> String {
    let verb = if named.len() == 1 && !named[0].ends_with(" more") { "is" } else { "are" };
    format!("{} {verb}", named.join(", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_is_not_enforced_is_named_with_what_to_write_instead() {
        assert_eq!(condition(&Found::default()), None);
        let one = Found { objects: vec![(0, "deny-all".into(), 0)], kinds: Vec::new() };
        let told = condition(&one).unwrap();
        assert_eq!(told.health, Health::Degraded);
        assert_eq!(told.message, "AdminNetworkPolicy deny-all is not enforced");
        assert!(told.hint.contains("`kubectl get adminnetworkpolicies -o yaml`"), "{told:?}");
        let both = vec![(0, "deny-all".into(), 2), (1, "default".into(), 0)];
        let told = condition(&Found { objects: both, ..one }).unwrap();
        let named =
            "AdminNetworkPolicy deny-all and 2 more, BaselineAdminNetworkPolicy default are";
        assert!(told.message.starts_with(named), "{told:?}");
    }

    /// It is not known whether there are any: the definitions may just have been left behind.
    #[test]
    fn kinds_of_another_network_are_a_note() {
        let kinds = vec![(0, vec!["globalnetworkpolicies"])];
        let told = condition(&Found { objects: Vec::new(), kinds }).unwrap();
        assert!(told.health == Health::Ok && told.message.contains("Calico's"), "{told:?}");
        let command = "`kubectl delete crd globalnetworkpolicies.crd.projectcalico.org`";
        assert!(told.hint.contains(command), "{told:?}");
    }

    #[test]
    fn groups_are_found_by_name() {
        let preferred = json!({ "groupVersion": "cilium.io/v2", "version": "v2" });
        let groups = json!({ "groups": [{ "name": "apps" },
            { "name": "cilium.io", "preferredVersion": preferred }] });
        assert_eq!(version(&groups, "cilium.io"), Some("cilium.io/v2"));
        assert_eq!((version(&groups, "crd.antrea.io"), version(&json!({}), "apps")), (None, None));
    }
}
