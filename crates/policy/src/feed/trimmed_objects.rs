//! Trims objects for the cache to the fields that policy reads. They keep the API server's JSON
//! format, so that the same code can parse them again.

use serde_json::{Map, Value};

use crate::objects::{
    ClusterPolicy, MIRROR_ANNOTATION, Namespace, NetworkPolicy, Node, Owner, Pod,
};

/// An object type whose JSON can be trimmed.
pub(super) trait Trim {
    /// Whether the objects are policies.
    const IS_POLICY: bool = false;

    /// Returns the JSON without irrelevant fields. It parses to the same value as the original.
    fn trim(object: &Value) -> Value;
}

/// Returns the named members of an object that are present and not `null`.
fn pick(object: &Map<String, Value>, names: &[&str]) -> Map<String, Value> {
    let found = names.iter().filter_map(|name| Some((*name, object.get(*name)?)));
    found.filter(|(_, v)| !v.is_null()).map(|(name, v)| (name.to_owned(), v.clone())).collect()
}

/// Returns the member `name`, reduced to `members`. A value that is not an object is returned
/// unchanged.
fn trim_member(object: &Value, name: &'static str, members: &[&str]) -> Option<(String, Value)> {
    let trimmed = match object.get(name)? {
        Value::Null => return None,
        Value::Object(part) => Value::Object(pick(part, members)),
        other => other.clone(),
    };
    Some((name.to_owned(), trimmed))
}

fn meta(object: &Value, more: &[&str]) -> Option<(String, Value)> {
    trim_member(object, "metadata", &[&["namespace", "name", "uid"], more].concat())
}

fn object<const N: usize>(parts: [Option<(String, Value)>; N]) -> Value {
    let parts = parts.into_iter().flatten();
    parts.filter(|(_, part)| part.as_object().is_none_or(|part| !part.is_empty())).collect()
}

impl Trim for Pod {
    fn trim(pod: &Value) -> Value {
        let lists = ["containers", "initContainers"];
        let mut spec = trim_member(pod, "spec", &["nodeName", "hostNetwork", lists[0], lists[1]]);
        if let Some((_, Value::Object(spec))) = &mut spec
            && let Some(ports) = named_ports(lists.map(|list| spec.get(list)))
        {
            lists.iter().for_each(|list| drop(spec.remove(*list)));
            if !ports.is_empty() {
                spec.insert("containers".to_owned(), serde_json::json!([{ "ports": ports }]));
            }
        }
        let mut meta = meta(pod, &["labels", "creationTimestamp", "deletionTimestamp"]);
        // Annotations can be large, and only one of them is needed.
        if let Some((_, Value::Object(meta))) = &mut meta
            && let Value::Object(one) =
                object([trim_member(&pod["metadata"], "annotations", &[MIRROR_ANNOTATION])])
        {
            meta.extend(one);
        }
        let restart_policy = &pod["spec"]["restartPolicy"];
        if let Some(owner) = Owner::find(&pod["metadata"]["ownerReferences"], restart_policy) {
            if let Some((_, Value::Object(meta))) = &mut meta {
                let references = serde_json::json!([{ "kind": owner.kind, "name": owner.name }]);
                meta.insert("ownerReferences".to_owned(), references);
            }
            if let Some((_, Value::Object(spec))) = &mut spec
                && owner.is_run
            {
                spec.insert("restartPolicy".to_owned(), restart_policy.clone());
            }
        }
        object([meta, spec, trim_member(pod, "status", &["phase", "podIP", "podIPs"])])
    }
}

/// Returns all named ports, or `None` if the container lists are malformed.
fn named_ports(lists: [Option<&Value>; 2]) -> Option<Vec<Value>> {
    let mut named = Vec::new();
    for container in lists.into_iter().flatten().map(Value::as_array) {
        for container in container? {
            let Some(ports) = container.as_object()?.get("ports").filter(|p| !p.is_null()) else {
                continue;
            };
            for port in ports.as_array()? {
                let port = pick(port.as_object()?, &["name", "protocol", "containerPort"]);
                if port.contains_key("name") {
                    named.push(Value::Object(port));
                }
            }
        }
    }
    Some(named)
}

impl Trim for Namespace {
    fn trim(namespace: &Value) -> Value {
        object([meta(namespace, &["labels"])])
    }
}

impl Trim for Node {
    fn trim(node: &Value) -> Value {
        object([meta(node, &["labels"]), trim_member(node, "status", &["addresses"])])
    }
}

impl Trim for NetworkPolicy {
    const IS_POLICY: bool = true;

    fn trim(policy: &Value) -> Value {
        trim_policy(policy, &[])
    }
}

impl Trim for ClusterPolicy {
    const IS_POLICY: bool = true;

    fn trim(policy: &Value) -> Value {
        trim_policy(policy, &["generation"])
    }
}

/// Trims a policy. The whole spec is kept, because unknown fields must be reported as problems.
fn trim_policy(policy: &Value, more: &[&str]) -> Value {
    let mut out = object([meta(policy, more)]);
    if let (Some(spec), Value::Object(out)) = (policy.get("spec"), &mut out) {
        out.insert("spec".to_owned(), spec.clone());
    }
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::de::DeserializeOwned;
    use serde_json::json;

    use super::*;

    fn assert_trim_is_lossless<T: DeserializeOwned + Trim + PartialEq + std::fmt::Debug>(
        object: &Value,
    ) {
        let Ok(whole) = serde_json::from_value::<T>(object.clone()) else { return };
        let trimmed = T::trim(object);
        assert_eq!(
            serde_json::from_value::<T>(trimmed.clone()).unwrap(),
            whole,
            "{trimmed} of {object}"
        );
        assert_eq!(T::trim(&trimmed), trimmed);
    }

    #[test]
    fn a_pod_is_a_few_hundred_bytes() {
        let pod = json!({
            "metadata": {
                "namespace": "shop", "name": "web-0", "uid": "7ab2f63e-7fd2-4bd8-8e69-0f8d7b2b8d2b",
                "labels": { "app": "web" }, "annotations": { "a": "x".repeat(5000) },
                "creationTimestamp": "2026-02-03T04:05:06Z", "managedFields": [{ "f": "x" }],
            },
            "spec": {
                "nodeName": "n1", "volumes": [{ "name": "v" }],
                "containers": [
                    { "image": "i", "ports": [{ "containerPort": 9 },
                        { "name": "web", "containerPort": 80, "protocol": "TCP" }] },
                    { "image": "sidecar" },
                ],
            },
            "status": { "phase": "Running", "podIP": "10.32.0.2", "podIPs": [{ "ip": "10.32.0.2" }],
                "conditions": [] },
        });
        assert_trim_is_lossless::<Pod>(&pod);
        let text = Pod::trim(&pod).to_string();
        assert!(text.len() < 400 && !text.contains("annotations"), "{} bytes: {text}", text.len());
        let mut owned = pod.clone();
        owned["metadata"]["ownerReferences"] = json!([
            { "kind": "ConfigMap", "name": "settings" },
            { "kind": "Workflow", "name": "etl", "uid": "5f2c", "controller": true },
        ]);
        owned["spec"]["restartPolicy"] = json!("Never");
        assert_trim_is_lossless::<Pod>(&owned);
        assert_eq!(
            Pod::trim(&owned)["metadata"]["ownerReferences"],
            json!([{ "kind": "Workflow", "name": "etl" }])
        );
        let mut mirror = pod;
        mirror["metadata"]["annotations"][MIRROR_ANNOTATION] = json!("5f2c");
        assert_trim_is_lossless::<Pod>(&mirror);
        assert_eq!(
            Pod::trim(&mirror)["metadata"]["annotations"],
            json!({ MIRROR_ANNOTATION: "5f2c" })
        );
    }

    fn scalar() -> impl Strategy<Value = Value> {
        prop_oneof![
            Just(Value::Null),
            Just(json!("")),
            Just(json!("10.32.0.7")),
            Just(json!("Failed")),
            Just(json!("TCP")),
            Just(json!("web")),
            Just(json!(80)),
            Just(json!(true)),
            Just(json!("2026-02-03T04:05:06Z")),
        ]
    }

    /// Generates arbitrary JSON with the field names of real objects, often with the wrong types.
    fn arbitrary_json() -> impl Strategy<Value = Value> {
        const NAMES: [&str; 24] = [
            "metadata",
            "spec",
            "status",
            "namespace",
            "name",
            "uid",
            "labels",
            "phase",
            "podIP",
            "podIPs",
            "ip",
            "containers",
            "initContainers",
            "ports",
            "protocol",
            "containerPort",
            "nodeName",
            "hostNetwork",
            "addresses",
            "address",
            "deletionTimestamp",
            "annotations",
            MIRROR_ANNOTATION,
            "other",
        ];
        scalar().prop_recursive(5, 60, 6, |inner| {
            let member = (prop::sample::select(&NAMES[..]), inner.clone());
            prop_oneof![
                prop::collection::vec(inner, 0..4).prop_map(Value::Array),
                prop::collection::vec(member, 0..8).prop_map(|members| members
                    .into_iter()
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect()),
            ]
        })
    }

    proptest! {
        #[test]
        fn trimmed_objects_parse_to_the_same_value(meta in arbitrary_json(), spec in arbitrary_json(), status in arbitrary_json()) {
            let mut object = json!({ "metadata": meta, "spec": spec, "status": status });
            assert_trim_is_lossless::<Pod>(&object);
            assert_trim_is_lossless::<Node>(&object);
            assert_trim_is_lossless::<Namespace>(&object);
            // An object with a name parses, whatever else it contains.
            object["metadata"] = json!({ "name": "x", "namespace": "n", "labels": { "a": "b" } });
            assert_trim_is_lossless::<Pod>(&object);
            assert_trim_is_lossless::<Node>(&object);
            assert_trim_is_lossless::<NetworkPolicy>(&object);
            assert_trim_is_lossless::<ClusterPolicy>(&object);
        }
    }
}
