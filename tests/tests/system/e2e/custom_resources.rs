//! Stand-ins for the CRDs of other projects.

use serde_json::json;
use weft_tests::Result;
use weft_tests::kubernetes::Kubectl;

/// Creates CRDs that validate nothing, and waits until they are served. Each of `kinds` has a kind,
/// its plural and its scope.
pub(super) fn define(kubectl: &Kubectl, group: &str, version: &str, kinds: &[[&str; 3]]) -> Result {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let definitions = kinds.iter().map(|[kind, plural, scope]| {
        json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {
                "name": format!("{plural}.{group}"),
                "annotations": {"api-approved.kubernetes.io": "unapproved, for tests"},
            },
            "spec": {
                "group": group, "scope": scope, "names": {"kind": kind, "plural": plural},
                "versions": [{
                    "name": version, "served": true, "storage": true,
                    "subresources": {"status": {}}, "schema": {"openAPIV3Schema": schema},
                }],
            },
        })
    });
    kubectl.apply(&Vec::from_iter(definitions))?;
    kubectl.run(&["wait", "--for=condition=Established", "crd", "--all"]).map(drop)
}
