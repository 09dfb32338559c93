//! CNI errors in the format that runtimes expect.

use serde_json::json;

/// Error codes from the CNI specification. Codes from 100 up are specific to weft.
pub mod code {
    /// The configuration's version is not supported.
    pub const INCOMPATIBLE_VERSION: u32 = 1;
    /// The configuration contains an unsupported field.
    pub const UNSUPPORTED_FIELD: u32 = 2;
    /// An environment variable is missing or malformed.
    pub const BAD_ENVIRONMENT: u32 = 4;
    /// A file could not be read or written.
    pub const IO: u32 = 5;
    /// Standard input could not be decoded.
    pub const DECODE: u32 = 6;
    /// The configuration is invalid.
    pub const INVALID_CONFIG: u32 = 7;
    /// The network namespace cannot be used.
    pub const INVALID_NETNS: u32 = 8;
    /// A transient failure; the runtime should try again later.
    pub const TRY_AGAIN: u32 = 11;
    /// STATUS: ADD cannot be served.
    pub const NOT_AVAILABLE: u32 = 50;
    /// STATUS: ADD cannot be served, and existing containers are affected too.
    pub const LIMITED_CONNECTIVITY: u32 = 51;
    /// weft-specific: the agent rejected the request, and retrying will not help.
    pub const REJECTED: u32 = 100;
    /// weft-specific: the container already has an interface with this name.
    pub const INTERFACE_EXISTS: u32 = 101;
    /// weft-specific: the kernel rejected a request.
    pub const KERNEL: u32 = 102;
    /// weft-specific: CHECK found something missing or changed.
    pub const CHECK_FAILED: u32 = 103;
}

/// A CNI error, which the runtime shows to the user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{msg}{}{details}", if .details.is_empty() { "" } else { "; " })]
pub struct CniError {
    /// One of [`code`].
    pub code: u32,
    /// Describes what failed.
    pub msg: String,
    /// What to do next, or further errors.
    pub details: String,
}

impl CniError {
    /// Creates an error without details.
    pub fn new(code: u32, msg: impl Into<String>) -> Self {
        Self { code, msg: msg.into(), details: String::new() }
    }

    /// Sets the details.
    #[must_use]
    pub fn details(mut self, details: impl Into<String>) -> Self {
        self.details = details.into();
        self
    }

    /// Merges several errors into one, with the code of the first and the messages of all.
    pub fn join(errors: Vec<Self>) -> Result<(), Self> {
        let mut errors = errors.into_iter();
        let Some(mut first) = errors.next() else { return Ok(()) };
        for more in errors {
            if !first.details.is_empty() {
                first.details.push_str("; ");
            }
            first.details.push_str(&more.to_string());
        }
        Err(first)
    }

    /// Returns the JSON for stdout. It echoes the request's `cniVersion`, even an unsupported one.
    pub fn to_json(&self, cni_version: &str) -> String {
        let mut value = json!({ "cniVersion": cni_version, "code": self.code, "msg": self.msg });
        if !self.details.is_empty() {
            value["details"] = json!(self.details);
        }
        value.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_keeps_all() {
        assert_eq!(CniError::join(vec![]), Ok(()));
        let joined =
            CniError::join(vec![CniError::new(5, "a"), CniError::new(7, "b").details("c")]);
        assert_eq!(joined.unwrap_err().to_string(), "a; b; c");
    }

    #[test]
    fn json_has_the_fields() {
        let text = CniError::new(11, "no address").details("wait").to_json("1.0.0");
        let value: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(
            value,
            json!({"cniVersion": "1.0.0", "code": 11, "msg": "no address", "details": "wait"})
        );
    }
}
