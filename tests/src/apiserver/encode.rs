//! Serializes objects in the representation that the client requested.

use serde_json::{Value, json};

use super::catalog::Resource;
use super::request::Representation;
use super::verbs::Outcome;

/// Returns the full object or only its metadata, depending on `form`.
pub(super) fn object(object: &Value, form: Representation) -> Value {
    match form {
        Representation::Full => object.clone(),
        Representation::Metadata => json!({
            "kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1",
            "metadata": object["metadata"],
        }),
    }
}

/// Returns the status code and body of a response.
pub(super) fn response(
    outcome: &Outcome,
    resource: &Resource,
    form: Representation,
) -> (u16, Vec<u8>) {
    let (code, value) = match outcome {
        Outcome::Object(one) => (200, object(one, form)),
        Outcome::Created(one) => (201, object(one, form)),
        Outcome::Status(status) => (200, status.clone()),
        Outcome::List { metadata, items } => {
            let items: Vec<_> = items.iter().map(|item| list_item(item, resource, form)).collect();
            let (kind, version) = match form {
                Representation::Full => (format!("{}List", resource.kind), resource.api_version()),
                Representation::Metadata => {
                    ("PartialObjectMetadataList".to_owned(), "meta.k8s.io/v1".to_owned())
                }
            };
            let list =
                json!({"kind": kind, "apiVersion": version, "metadata": metadata, "items": items});
            (200, list)
        }
    };
    (code, value.to_string().into_bytes())
}

/// Encodes a list item. Items of built-in types omit `kind` and `apiVersion`.
fn list_item(item: &Value, resource: &Resource, form: Representation) -> Value {
    let mut item = object(item, form);
    if let Value::Object(map) = &mut item
        && form == Representation::Full
        && !resource.custom
    {
        map.remove("kind");
        map.remove("apiVersion");
    }
    item
}

/// Encodes a watch event as one line.
pub(super) fn watch_event(kind: &str, object: &Value) -> Vec<u8> {
    let mut line = json!({"type": kind, "object": object}).to_string().into_bytes();
    line.push(b'\n');
    line
}

/// Encodes a bookmark at `revision`. If `initial_end` is set, it marks the end of the initial
/// events.
pub(super) fn bookmark(
    resource: &Resource,
    form: Representation,
    revision: u64,
    initial_end: bool,
) -> Vec<u8> {
    let mut mark = json!({
        "kind": resource.kind, "apiVersion": resource.api_version(),
        "metadata": {"resourceVersion": revision.to_string(), "creationTimestamp": null},
    });
    if initial_end {
        mark["metadata"]["annotations"] = json!({"k8s.io/initial-events-end": "true"});
    }
    watch_event("BOOKMARK", &object(&mark, form))
}
