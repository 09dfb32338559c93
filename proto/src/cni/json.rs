//! Helpers for reading JSON from runtimes. As in Go, absent and `null` are equivalent.

use serde_json::{Map, Value};

use super::error::{CniError, code};

/// Returns the value of a key, or `None` if it is absent or `null`. Keys are case-insensitive as in
/// Go, which runtimes are written in. containerd relies on this: it writes `HostPort` for
/// `hostPort`.
pub(super) fn get<'a>(object: &'a Map<String, Value>, key: &str) -> Option<&'a Value> {
    let other = || object.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, v)| v);
    object.get(key).or_else(other).filter(|v| !v.is_null())
}

pub(super) fn decode_error(path: &str, expected: &str) -> CniError {
    CniError::new(code::DECODE, format!("{path} is not {expected}"))
}

/// Like [`decode_error`], but also points out a number or a boolean that is written in quotes.
fn type_error(path: &str, expected: &str, value: &Value) -> CniError {
    let is_literal = |text: &&str| text.parse::<u64>().is_ok() || text.parse::<bool>().is_ok();
    match value.as_str().filter(is_literal) {
        Some(text) => {
            decode_error(path, &format!("{expected} but the string \"{text}\": remove the quotes"))
        }
        None => decode_error(path, expected),
    }
}

/// Reads a string. Returns an empty string if the key is absent.
pub(super) fn string(
    object: &Map<String, Value>,
    key: &str,
    path: &str,
) -> Result<String, CniError> {
    match get(object, key) {
        None => Ok(String::new()),
        Some(Value::String(text)) => Ok(text.clone()),
        Some(_) => Err(decode_error(&format!("{path}{key}"), "a string")),
    }
}

/// Reads an optional non-negative integer.
pub(super) fn number(
    object: &Map<String, Value>,
    key: &str,
    path: &str,
) -> Result<Option<u64>, CniError> {
    match get(object, key) {
        None => Ok(None),
        Some(value) => match value.as_u64() {
            Some(number) => Ok(Some(number)),
            None => Err(type_error(&format!("{path}{key}"), "a non-negative integer", value)),
        },
    }
}

/// Reads an optional boolean.
pub(super) fn boolean(
    object: &Map<String, Value>,
    key: &str,
    path: &str,
) -> Result<Option<bool>, CniError> {
    match get(object, key) {
        None => Ok(None),
        Some(Value::Bool(value)) => Ok(Some(*value)),
        Some(value) => Err(type_error(&format!("{path}{key}"), "true or false", value)),
    }
}

/// Reads an optional object.
pub(super) fn object<'a>(
    object: &'a Map<String, Value>,
    key: &str,
    path: &str,
) -> Result<Option<&'a Map<String, Value>>, CniError> {
    match get(object, key) {
        None => Ok(None),
        Some(Value::Object(map)) => Ok(Some(map)),
        Some(_) => Err(decode_error(&format!("{path}{key}"), "an object")),
    }
}

/// Reads a list. Returns an empty list if the key is absent.
pub(super) fn list<'a>(
    object: &'a Map<String, Value>,
    key: &str,
    path: &str,
) -> Result<&'a [Value], CniError> {
    match get(object, key) {
        None => Ok(&[]),
        Some(Value::Array(items)) => Ok(items),
        Some(_) => Err(decode_error(&format!("{path}{key}"), "a list")),
    }
}

/// Parses a key whose value is an address or a prefix. An empty string counts as absent.
pub(super) fn parse_field<T: std::str::FromStr>(
    item: &Map<String, Value>,
    key: &str,
    path: &str,
) -> Result<Option<T>, CniError> {
    let text = string(item, key, path)?;
    if text.is_empty() {
        return Ok(None);
    }
    text.parse().map(Some).map_err(|_| decode_error(&format!("{path}{key} {text:?}"), "an address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_number_or_boolean_is_pointed_out() {
        let object = serde_json::json!({ "mtu": "1400", "on": "true", "rate": -1 });
        let object = object.as_object().unwrap();
        let message = |key| number(object, key, "").unwrap_err().to_string();
        assert!(message("mtu").contains("but the string \"1400\": remove the quotes"));
        assert!(message("rate").contains("rate is not a non-negative integer"));
        assert!(boolean(object, "on", "").unwrap_err().to_string().contains("remove the quotes"));
    }
}
