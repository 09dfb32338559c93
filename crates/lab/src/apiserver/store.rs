//! The objects of the stand-in API server. Namespaces are ignored, and nothing is ever deleted.

use std::collections::BTreeMap;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use serde_json::{Value, json};
use weft_host::lock;

/// A resource, such as `nodes`, and one version of an object.
type Revision = (&'static str, Value);

/// A log of all writes. Its length is the current resource version.
#[derive(Default)]
pub(crate) struct Store {
    log: Mutex<Vec<Revision>>,
    changed: Condvar,
}

impl Store {
    /// Creates or replaces an object, and returns it with its new resource version.
    pub(crate) fn put(&self, resource: &'static str, mut object: Value) -> Value {
        let mut log = lock(&self.log);
        object["metadata"]["resourceVersion"] = (log.len() + 1).to_string().into();
        log.push((resource, object.clone()));
        self.changed.notify_all();
        object
    }

    pub(super) fn get(&self, resource: &str, name: &str) -> Option<Value> {
        select(&lock(&self.log), resource, Some(name)).last().cloned()
    }

    pub(super) fn list(&self, resource: &str, name: Option<&str>) -> Value {
        let log = lock(&self.log);
        let mut latest = BTreeMap::new();
        latest.extend(select(&log, resource, name).map(|it| (it["metadata"]["name"].as_str(), it)));
        let items = Vec::from_iter(latest.into_values());
        json!({"metadata": {"resourceVersion": log.len().to_string()}, "items": items})
    }

    /// Waits for any write after `version`, advances `version`, and returns the matching objects.
    pub(super) fn wait_for_changes(
        &self,
        resource: &str,
        name: Option<&str>,
        version: &mut usize,
        timeout: Duration,
    ) -> Vec<Value> {
        let waited =
            self.changed.wait_timeout_while(lock(&self.log), timeout, |log| log.len() <= *version);
        let (log, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let seen = std::mem::replace(version, log.len());
        select(log.get(seen..).unwrap_or_default(), resource, name).cloned().collect()
    }
}

fn select<'a>(
    log: &'a [Revision],
    resource: &str,
    name: Option<&str>,
) -> impl Iterator<Item = &'a Value> {
    log.iter()
        .filter(move |(it, _)| *it == resource)
        .map(|(_, object)| object)
        .filter(move |object| name.is_none_or(|name| object["metadata"]["name"] == name))
}
