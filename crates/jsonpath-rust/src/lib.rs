//! A stub for the `jsonpath-rust` crate, which accounts for an eighth of the time of a clean build.
//!
//! kube-client uses it to parse the output of the login commands that a kubeconfig can specify
//! (`auth-provider`). The agent explicitly rejects such a kubeconfig, so none of this is ever
//! called.

use std::fmt;

use serde_json::Value;

/// The error that every query returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoJsonPath;

impl fmt::Display for NoJsonPath {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("this binary was built without JSONPath support")
    }
}

impl std::error::Error for NoJsonPath {}

/// The part of the API that kube-client uses.
pub trait JsonPath {
    /// Would return the values at `path`. Always fails.
    fn query(&self, path: &str) -> Result<Vec<&Value>, NoJsonPath>;
}

impl JsonPath for Value {
    fn query(&self, _: &str) -> Result<Vec<&Value>, NoJsonPath> {
        Err(NoJsonPath)
    }
}
