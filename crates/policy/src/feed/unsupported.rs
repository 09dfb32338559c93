//! Detects kinds of policy that weft does not enforce, typically left by a previous CNI plugin, and
//! warns operators who may rely on them.
//!
//! The agent may list the predecessors of ClusterNetworkPolicy. For the policy kinds of other CNI
//! plugins, it can only discover whether their CRDs are installed.

use std::sync::Arc;
use std::time::Duration;

use kube::core::params::ListParams;
use kube::core::{ObjectList, PartialObjectMeta, Request};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{sleep, timeout};
use weft_proto::api::{Condition, Health, Reason};

use super::Shared;
use weft_kube::timing;
use weft_kube::watch::{Failure, ObservedClient, classify_error};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Kind and resource name of the predecessors of ClusterNetworkPolicy.
const PREDECESSORS: [(&str, &str); 2] = [
    ("AdminNetworkPolicy", "adminnetworkpolicies"),
    ("BaselineAdminNetworkPolicy", "baselineadminnetworkpolicies"),
];

/// Policy CRDs of other CNI plugins: plugin name, API group and resource names.
const OTHER_CNI_RESOURCES: [(&str, &str, &[&str]); 3] = [
    ("Calico", "crd.projectcalico.org", &["globalnetworkpolicies", "networkpolicies"]),
    ("Cilium", "cilium.io", &["ciliumclusterwidenetworkpolicies", "ciliumnetworkpolicies"]),
    ("Antrea", "crd.antrea.io", &["clusternetworkpolicies", "networkpolicies"]),
];

/// The kinds of policy in the cluster that weft does not enforce, as found by one check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct UnsupportedPolicies {
    /// Existing objects: index into [`PREDECESSORS`], the name of one object, and the number of
    /// further objects.
    objects: Vec<(usize, String, u64)>,
    /// Installed resources, by index into [`OTHER_CNI_RESOURCES`].
    kinds: Vec<(usize, Vec<&'static str>)>,
}

/// Checks forever for kinds of policy that weft does not enforce: soon after startup, and then
/// rarely. While any are reported, it checks often, so that the health condition clears promptly.
pub(super) async fn run(api: ObservedClient, shared: Arc<Shared>) {
    let mut failures = 0;
    sleep(timing::write_delay(api.agent_count(), rand::random())).await;
    loop {
        let delay = match discover(&api).await {
            Ok(found) => {
                failures = 0;
                let raised = condition(&found);
                let delay = match raised {
                    Some(_) => timing::poll_interval(api.agent_count()),
                    None => timing::slow_poll_interval(api.agent_count(), 0),
                };
                shared.state().unsupported = raised;
                timing::jitter(delay, rand::random())
            }
            Err(why) => {
                failures += 1;
                tracing::debug!(?why, "cannot check for unsupported policy kinds");
                timing::backoff(failures, rand::random())
            }
        };
        sleep(delay).await;
    }
}

async fn discover(api: &ObservedClient) -> Result<UnsupportedPolicies, Failure> {
    let mut found = UnsupportedPolicies::default();
    for (at, (_, resource)) in PREDECESSORS.into_iter().enumerate() {
        let path = format!("/apis/policy.networking.k8s.io/v1alpha1/{resource}");
        let list: Option<ObjectList<PartialObjectMeta>> =
            fetch(api, "list", resource, &path).await?;
        let Some(list) = list else { continue };
        let more = list.metadata.remaining_item_count.and_then(|n| u64::try_from(n).ok());
        if let Some(name) = list.items.into_iter().next().and_then(|one| one.metadata.name) {
            found.objects.push((at, name, more.unwrap_or(0)));
        }
    }
    let groups: Value = fetch(api, "get", "apigroups", "/apis").await?.unwrap_or_default();
    for (at, (_, group, resources)) in OTHER_CNI_RESOURCES.into_iter().enumerate() {
        let Some(version) = preferred_version(&groups, group) else { continue };
        let served = fetch(api, "get", "apiresources", &format!("/apis/{version}")).await?;
        let served: Value = served.unwrap_or_default();
        let is_served = |resource: &&str| {
            let mut all = served["resources"].as_array().into_iter().flatten();
            all.any(|one| one["name"] == **resource)
        };
        let kinds: Vec<_> = resources.iter().copied().filter(|one| is_served(one)).collect();
        if !kinds.is_empty() {
            found.kinds.push((at, kinds));
        }
    }
    Ok(found)
}

/// Returns the preferred `GROUP/VERSION` of an API group, if it is served.
fn preferred_version<'a>(groups: &'a Value, name: &str) -> Option<&'a str> {
    let group = groups["groups"].as_array()?.iter().find(|group| group["name"] == name)?;
    group["preferredVersion"]["groupVersion"].as_str()
}

/// Requests `path`, and for a list only the metadata of one object. Returns `None` if the path is
/// not served or is forbidden, because older manifests lack the RBAC permission.
async fn fetch<T: DeserializeOwned>(
    api: &ObservedClient,
    verb: &'static str,
    resource: &'static str,
    path: &str,
) -> Result<Option<T>, Failure> {
    let request = match verb {
        "list" => Request::new(path).list_metadata(&ListParams::default().limit(1)),
        _ => Request::new(path).list(&ListParams::default()),
    };
    let request = request.map_err(|e| Failure::Unavailable(e.to_string()))?;
    let response = timeout(REQUEST_TIMEOUT, api.client.request::<T>(request)).await;
    api.record(verb, resource, response.as_ref().ok());
    match response.map_err(|_| Failure::Unavailable("request timed out".to_owned()))? {
        Ok(value) => Ok(Some(value)),
        Err(error) => match classify_error(&error) {
            Failure::Absent | Failure::Forbidden(_) => Ok(None),
            other => Err(other),
        },
    }
}

/// Returns the health condition that reports the unenforced kinds of policy in `found`, if there
/// are any.
fn condition(found: &UnsupportedPolicies) -> Option<Condition> {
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
            "rewrite each as a ClusterNetworkPolicy, which replaces them (use tier Admin, or \
             Baseline for a BaselineAdminNetworkPolicy; Allow becomes Accept, and `ports` \
             becomes `protocols`), then delete it; list them with `kubectl get {} -o yaml`",
            resources.join(",")
        ));
    }
    for (at, kinds) in &found.kinds {
        let (network, group, _) = OTHER_CNI_RESOURCES[*at];
        let names: Vec<String> = kinds.iter().map(|kind| format!("{kind}.{group}")).collect();
        what.push(format!("this cluster has {network}'s policy CRDs, which weft does not enforce"));
        hints.push(format!(
            "check for such policies with `kubectl get {} --all-namespaces` and rewrite them as \
             NetworkPolicies or ClusterNetworkPolicies; once no {network} component is running, \
             run `kubectl delete crd {}`",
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
    fn unenforced_policies_are_reported_with_their_replacement() {
        assert_eq!(condition(&UnsupportedPolicies::default()), None);
        let one =
            UnsupportedPolicies { objects: vec![(0, "deny-all".into(), 0)], kinds: Vec::new() };
        let raised = condition(&one).unwrap();
        assert_eq!(raised.health, Health::Degraded);
        assert_eq!(raised.message, "AdminNetworkPolicy deny-all is not enforced");
        assert!(raised.hint.contains("`kubectl get adminnetworkpolicies -o yaml`"), "{raised:?}");
        let both = vec![(0, "deny-all".into(), 2), (1, "default".into(), 0)];
        let raised = condition(&UnsupportedPolicies { objects: both, ..one }).unwrap();
        let named =
            "AdminNetworkPolicy deny-all and 2 more, BaselineAdminNetworkPolicy default are";
        assert!(raised.message.starts_with(named), "{raised:?}");
    }

    /// The agent cannot tell whether such policies exist: the CRDs may just be leftovers.
    #[test]
    fn crds_of_another_cni_plugin_do_not_degrade_health() {
        let kinds = vec![(0, vec!["globalnetworkpolicies"])];
        let raised = condition(&UnsupportedPolicies { objects: Vec::new(), kinds }).unwrap();
        assert!(raised.health == Health::Ok && raised.message.contains("Calico's"), "{raised:?}");
        let command = "`kubectl delete crd globalnetworkpolicies.crd.projectcalico.org`";
        assert!(raised.hint.contains(command), "{raised:?}");
    }

    #[test]
    fn groups_are_found_by_name() {
        let preferred = json!({ "groupVersion": "cilium.io/v2", "version": "v2" });
        let groups = json!({ "groups": [{ "name": "apps" },
            { "name": "cilium.io", "preferredVersion": preferred }] });
        assert_eq!(preferred_version(&groups, "cilium.io"), Some("cilium.io/v2"));
        assert_eq!(
            (preferred_version(&groups, "crd.antrea.io"), preferred_version(&json!({}), "apps")),
            (None, None)
        );
    }
}
