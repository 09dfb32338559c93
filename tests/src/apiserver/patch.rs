//! The four PATCH types.

use serde_json::{Map, Value};

use super::error::ApiError;

/// Lists that are merged by key, and their merge keys. The real API defines merge keys per type.
/// Here they depend only on the list's field name.
const MERGE_KEYS: [(&str, &str); 9] = [
    ("addresses", "type"),
    ("conditions", "type"),
    ("containers", "name"),
    ("containerStatuses", "name"),
    ("env", "name"),
    ("initContainers", "name"),
    ("ownerReferences", "uid"),
    ("taints", "key"),
    ("volumes", "name"),
];

/// The patch type, which the content type selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PatchType {
    /// JSON merge patch (RFC 7386).
    Merge,
    /// Strategic merge patch: like a merge patch, but known lists are merged by key.
    Strategic,
    /// JSON patch (RFC 6902).
    Json,
    /// Server-side apply without field ownership: a strategic merge patch that can create the
    /// object.
    Apply,
}

impl PatchType {
    /// Parses a `Content-Type` header.
    pub fn from_content_type(content_type: &str) -> Result<Self, ApiError> {
        match content_type.split(';').next().unwrap_or_default().trim() {
            "application/merge-patch+json" => Ok(Self::Merge),
            "application/strategic-merge-patch+json" => Ok(Self::Strategic),
            "application/json-patch+json" => Ok(Self::Json),
            "application/apply-patch+yaml" => Ok(Self::Apply),
            other => Err(ApiError::unsupported(other)),
        }
    }
}

/// Returns `object` with `patch` applied.
pub fn apply_patch(
    object: &Value,
    patch: &Value,
    patch_type: PatchType,
) -> Result<Value, ApiError> {
    let mut object = object.clone();
    match patch_type {
        PatchType::Json => json_patch(&mut object, patch)?,
        _ if !patch.is_object() => {
            return Err(ApiError::bad_request("a patch of this kind must be a JSON object"));
        }
        PatchType::Merge => merge(&mut object, patch, false),
        PatchType::Strategic | PatchType::Apply => merge(&mut object, patch, true),
    }
    Ok(object)
}

fn merge(target: &mut Value, patch: &Value, strategic: bool) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(target) = target else { return };
    for (name, value) in patch {
        // Ignore `$setElementOrder` and `$retainKeys`, because ordering and unions are not modeled.
        if strategic && name.starts_with('$') {
            continue;
        }
        let key = MERGE_KEYS.iter().find(|(list, _)| strategic && list == name).map(|row| row.1);
        match (value, key) {
            (Value::Null, _) => {
                target.remove(name);
            }
            (Value::Array(changes), Some(key)) => {
                let list = target.entry(name).or_insert_with(|| Value::Array(Vec::new()));
                merge_list(list, changes, key);
            }
            _ => merge(target.entry(name).or_insert(Value::Null), value, strategic),
        }
    }
}

fn merge_list(list: &mut Value, changes: &[Value], key: &str) {
    if !list.is_array() {
        *list = Value::Array(Vec::new());
    }
    let Value::Array(list) = list else { return };
    for change in changes {
        let id = &change[key];
        match change["$patch"].as_str() {
            Some("delete") => list.retain(|element| element[key] != *id),
            Some("replace") => list.clear(),
            _ => match list.iter_mut().find(|element| !id.is_null() && element[key] == *id) {
                Some(element) => merge(element, change, true),
                None => {
                    let mut element = Value::Null;
                    merge(&mut element, change, true);
                    list.push(element);
                }
            },
        }
    }
}

fn json_patch(object: &mut Value, patch: &Value) -> Result<(), ApiError> {
    let operations =
        patch.as_array().ok_or_else(|| ApiError::bad_request("a JSON patch must be a list"))?;
    for operation in operations {
        apply_operation(object, operation)?;
    }
    Ok(())
}

fn apply_operation(object: &mut Value, operation: &Value) -> Result<(), ApiError> {
    let text = |field: &str| {
        let missing = || ApiError::bad_request(format!("JSON patch: no `{field}` in {operation}"));
        operation[field].as_str().ok_or_else(missing)
    };
    let absent = |path: &str| {
        let why = format!("the server rejected our request: JSON patch: nothing at {path}");
        ApiError::invalid("", "", &why)
    };
    let value_at = |object: &Value, path: &str| object.pointer(path).cloned();
    let path = text("path")?;
    match text("op")? {
        "add" => add(object, path, operation["value"].clone()).ok_or_else(|| absent(path)),
        "replace" => {
            let target = object.pointer_mut(path).ok_or_else(|| absent(path))?;
            *target = operation["value"].clone();
            Ok(())
        }
        "remove" => remove(object, path).map(drop).ok_or_else(|| absent(path)),
        "test" if value_at(object, path).unwrap_or_default() == operation["value"] => Ok(()),
        "test" => {
            let why = format!("JSON patch: testing value {path} failed");
            Err(ApiError::invalid("", "", &why))
        }
        "copy" => {
            let from = text("from")?;
            let value = value_at(object, from).ok_or_else(|| absent(from))?;
            add(object, path, value).ok_or_else(|| absent(path))
        }
        "move" => {
            let from = text("from")?;
            let value = remove(object, from).ok_or_else(|| absent(from))?;
            add(object, path, value).ok_or_else(|| absent(path))
        }
        other => Err(ApiError::bad_request(format!("JSON patch: unknown op {other}"))),
    }
}

/// Splits a JSON pointer into the parent value and the unescaped last token.
fn parent<'a>(object: &'a mut Value, path: &str) -> Option<(&'a mut Value, String)> {
    let (parent, last) = path.rsplit_once('/')?;
    Some((object.pointer_mut(parent)?, last.replace("~1", "/").replace("~0", "~")))
}

fn add(object: &mut Value, path: &str, value: Value) -> Option<()> {
    if path.is_empty() {
        *object = value;
        return Some(());
    }
    let (parent, token) = parent(object, path)?;
    match parent {
        Value::Object(map) => {
            map.insert(token, value);
        }
        Value::Array(list) if token == "-" => list.push(value),
        Value::Array(list) => {
            let at = token.parse().ok().filter(|at| *at <= list.len())?;
            list.insert(at, value);
        }
        _ => return None,
    }
    Some(())
}

fn remove(object: &mut Value, path: &str) -> Option<Value> {
    let (parent, token) = parent(object, path)?;
    match parent {
        Value::Object(map) => map.remove(&token),
        Value::Array(list) => {
            let at = token.parse().ok().filter(|at| *at < list.len())?;
            Some(list.remove(at))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn merges() {
        let node = json!({
            "metadata": {"labels": {"a": "1", "b": "2"}},
            "status": {"conditions": [
                {"type": "Ready", "status": "True", "reason": "KubeletReady"},
                {"type": "NetworkUnavailable", "status": "True"},
            ]},
        });
        let labels = json!({"metadata": {"labels": {"a": null, "c": "3"}}});
        let condition = json!({"status": {"conditions": [
            {"type": "NetworkUnavailable", "status": "False", "reason": "WeftIsUp"},
        ]}});
        for patch_type in [PatchType::Merge, PatchType::Strategic, PatchType::Apply] {
            let after = apply_patch(&node, &labels, patch_type).unwrap();
            assert_eq!(after["metadata"]["labels"], json!({"b": "2", "c": "3"}), "{patch_type:?}");
            assert_eq!(after["status"], node["status"], "{patch_type:?}");
        }
        // A merge patch replaces the list. The other types merge it by key.
        let after = apply_patch(&node, &condition, PatchType::Merge).unwrap();
        assert_eq!(after["status"]["conditions"].as_array().unwrap().len(), 1);
        for patch_type in [PatchType::Strategic, PatchType::Apply] {
            let after = apply_patch(&node, &condition, patch_type).unwrap();
            assert_eq!(
                after["status"]["conditions"],
                json!([
                    {"type": "Ready", "status": "True", "reason": "KubeletReady"},
                    {"type": "NetworkUnavailable", "status": "False", "reason": "WeftIsUp"},
                ])
            );
        }
        let gone = json!({"status": {"conditions": [{"type": "Ready", "$patch": "delete"}]}});
        let after = apply_patch(&node, &gone, PatchType::Strategic).unwrap();
        assert_eq!(after["status"]["conditions"].as_array().unwrap().len(), 1);
        assert_eq!(apply_patch(&node, &json!([]), PatchType::Merge).unwrap_err().code, 400);
    }

    #[test]
    fn json_patches() {
        let object = json!({"a": {"b": [1, 2]}, "x/y": "slash"});
        let table = [
            (
                json!([{"op": "add", "path": "/a/c", "value": 3}]),
                json!({"a": {"b": [1, 2], "c": 3}, "x/y": "slash"}),
            ),
            (
                json!([{"op": "add", "path": "/a/b/0", "value": 0}]),
                json!({"a": {"b": [0, 1, 2]}, "x/y": "slash"}),
            ),
            (
                json!([{"op": "add", "path": "/a/b/-", "value": 3}]),
                json!({"a": {"b": [1, 2, 3]}, "x/y": "slash"}),
            ),
            (
                json!([{"op": "replace", "path": "/a/b/1", "value": 9}]),
                json!({"a": {"b": [1, 9]}, "x/y": "slash"}),
            ),
            (json!([{"op": "remove", "path": "/x~1y"}]), json!({"a": {"b": [1, 2]}})),
            (
                json!([{"op": "move", "from": "/x~1y", "path": "/z"}]),
                json!({"a": {"b": [1, 2]}, "z": "slash"}),
            ),
            (
                json!([{"op": "test", "path": "/a/b/0", "value": 1}, {"op": "copy", "from": "/a/b/0", "path": "/q"}]),
                json!({"a": {"b": [1, 2]}, "q": 1, "x/y": "slash"}),
            ),
        ];
        for (patch, expected) in table {
            assert_eq!(apply_patch(&object, &patch, PatchType::Json).unwrap(), expected, "{patch}");
        }
        let invalid = [
            (json!([{"op": "remove", "path": "/nothing"}]), 422),
            (json!([{"op": "replace", "path": "/nothing", "value": 1}]), 422),
            (json!([{"op": "test", "path": "/a/b/0", "value": 7}]), 422),
            (json!([{"op": "add", "path": "/a/b/7", "value": 7}]), 422),
            (json!([{"op": "jump", "path": "/a"}]), 400),
            (json!({"op": "add"}), 400),
        ];
        for (patch, code) in invalid {
            assert_eq!(
                apply_patch(&object, &patch, PatchType::Json).unwrap_err().code,
                code,
                "{patch}"
            );
        }
    }

    #[test]
    fn patch_type_is_parsed_from_the_content_type() {
        assert_eq!(
            PatchType::from_content_type("application/merge-patch+json; charset=utf-8"),
            Ok(PatchType::Merge)
        );
        assert_eq!(PatchType::from_content_type("application/json").unwrap_err().code, 415);
    }
}
