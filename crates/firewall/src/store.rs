//! The firewall's files in `STATE_DIR`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use weft_host::files;

use crate::cluster::Cluster;
use crate::probation::StoredRules;

pub(crate) const STATE_FILE: &str = "firewall.json";
pub(crate) const AUDIT_FILE: &str = "firewall-audit.json";
/// The firewall is off while this file exists.
pub(crate) const OFF_MARKER: &str = "firewall-off";

/// What a booting node needs to write its table without the API server or another node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    pub rules: StoredRules,
    pub cluster: Cluster,
}

/// A value and its file, which exists only while the value is not the default.
pub(crate) struct Stored<T> {
    path: PathBuf,
    value: T,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Stored<T> {
    /// Reads the file. If it is corrupt, logs `consequence`.
    pub(crate) fn open(path: PathBuf, consequence: &str) -> Self {
        Self { value: files::read_json_or_none(&path, consequence).unwrap_or_default(), path }
    }

    pub(crate) fn get(&self) -> &T {
        &self.value
    }

    pub(crate) fn set(&mut self, value: T) -> Result<()> {
        if value != self.value {
            let result = if value == T::default() {
                files::remove(&self.path)
            } else {
                files::replace_json(&self.path, &value)
            };
            result.with_context(|| format!("cannot write {}", self.path.display()))?;
            self.value = value;
        }
        Ok(())
    }
}

pub(crate) fn open_state(state_dir: &Path) -> Stored<State> {
    Stored::open(state_dir.join(STATE_FILE), "the node firewall must be confirmed again")
}
