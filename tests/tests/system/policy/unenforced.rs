//! The policies of other CNI plugins never stop applying silently.

use anyhow::ensure;
use serde_json::json;
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::{Effect, Verb};
use weft_tests::conditions::{wait_condition, wait_healthy, wait_no_condition};
use weft_tests::{Cluster, Result};

/// The API version, resource and kind of each policy CRD, and the namespace of the test's object.
const CRDS: [(&str, &str, &str, &str); 6] = [
    ("cilium.io/v2", "ciliumnetworkpolicies", "CiliumNetworkPolicy", "default"),
    ("cilium.io/v2", "ciliumclusterwidenetworkpolicies", "CiliumClusterwideNetworkPolicy", ""),
    ("crd.projectcalico.org/v1", "networkpolicies", "NetworkPolicy", "default"),
    ("crd.projectcalico.org/v1", "globalnetworkpolicies", "GlobalNetworkPolicy", ""),
    ("crd.antrea.io/v1beta1", "networkpolicies", "NetworkPolicy", "default"),
    ("crd.antrea.io/v1beta1", "clusternetworkpolicies", "ClusterNetworkPolicy", ""),
];

/// Returns a stopped cluster with the CRDs, and an object `old-INDEX` of each.
pub(crate) fn cluster_with_policies() -> Result<Cluster> {
    let cluster = Cluster::builder().nodes(1).kubernetes().stopped().start()?;
    for (index, (api_version, plural, kind, namespace)) in CRDS.into_iter().enumerate() {
        cluster.api()?.add_custom_resource(api_version, plural, kind, !namespace.is_empty());
        let mut metadata = json!({ "name": format!("old-{index}") });
        if !namespace.is_empty() {
            metadata["namespace"] = json!(namespace);
        }
        cluster
            .api()?
            .put(&json!({"apiVersion": api_version, "kind": kind, "metadata": metadata}))?;
    }
    Ok(cluster)
}

#[test]
fn a_node_is_degraded_until_each_policy_is_deleted_or_acknowledged() -> Result {
    let mut cluster = cluster_with_policies()?;
    cluster.node_mut(1).start()?;
    let (node, api) = (cluster.node(1), cluster.api()?);
    let reported = wait_condition(node, &Reason::PolicyUnsupported)?;
    ensure!(reported.health == Health::Degraded, "{reported:?}");
    ensure!(reported.message.contains("CiliumNetworkPolicy default/old-0"), "{reported:?}");
    for (index, (api_version, plural, _, namespace)) in CRDS.into_iter().enumerate() {
        let group = api_version.split('/').next().unwrap_or_default();
        let (resource, name) = (format!("{plural}.{group}"), format!("old-{index}"));
        ensure!(
            reported.message.contains(&name) && reported.hint.contains(&resource),
            "{reported:?}"
        );
        if index % 2 == 0 {
            api.delete(&resource, namespace, &name)?;
        } else {
            api.edit(&resource, namespace, &name, |policy| {
                policy["metadata"]["labels"] = json!({ "weft.io/unenforced": "acknowledged" });
            })?;
        }
    }
    wait_no_condition(node, &Reason::PolicyUnsupported)?;
    wait_healthy([node])
}

#[test]
fn neither_forbidden_discovery_nor_a_failing_kind_hides_the_other_policies() -> Result {
    let mut cluster = cluster_with_policies()?;
    let failing = "ciliumnetworkpolicies.cilium.io";
    cluster.api()?.deny(Verb::Get, "/apis");
    cluster.api()?.inject(Some(Verb::List), failing, Effect::Fail(500, None), None);
    cluster.node_mut(1).start()?;
    let reported = wait_condition(cluster.node(1), &Reason::PolicyUnsupported)?;
    ensure!(reported.message.contains("old-5") && reported.hint.contains(failing), "{reported:?}");
    Ok(())
}

/// Only the image was upgraded, so the ClusterRole lacks the permission.
#[test]
fn policies_that_the_agent_may_not_list_get_a_note() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().stopped().start()?;
    let (api_version, plural, kind, _) = CRDS[0];
    cluster.api()?.add_custom_resource(api_version, plural, kind, true);
    cluster.api()?.deny(Verb::List, "ciliumnetworkpolicies.cilium.io");
    cluster.node_mut(1).start()?;
    let note = wait_condition(cluster.node(1), &Reason::PolicyUnsupported)?;
    ensure!(note.health == Health::Ok && note.message.contains(kind), "{note:?}");
    wait_healthy([cluster.node(1)])
}
