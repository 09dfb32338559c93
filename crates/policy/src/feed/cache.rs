//! The policy cache: the last known API objects, stored in `STATE_DIR`. An agent uses it if it
//! starts while the API server is down.
//!
//! The first line of the file has the cluster ID, a timestamp and the SHA-256 digest of the rest.
//! Each further line is one trimmed object.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_host::text::hex;

use super::core::{ObjectId, Op, Source};
use super::item::Item;
use super::{Body, ParsedObject};
use crate::feed::foreign_pods::LocalPodAddresses;
use crate::feed::trimmed_objects::Trim;

/// Version of the policy cache file's format.
const FORMAT_VERSION: u32 = 1;
/// Maximum size of the policy cache file, in bytes. A larger file cannot be weft's: 100,000 pods
/// take a third of this.
const MAX_FILE_SIZE: u64 = 128 << 20;

/// The JSON of all objects that were passed to the engine.
#[derive(Debug, Default)]
pub(super) struct ObjectCache {
    objects: BTreeMap<ObjectId, Arc<str>>,
    /// Number of changes so far.
    pub(super) changes: u64,
    /// The change count up to which the file should be written promptly. Changes are not urgent
    /// while there are no policies, because pods are then irrelevant.
    pub(super) urgent_changes: u64,
    /// The addresses of the local pods.
    pub(super) local_pods: LocalPodAddresses,
}

impl ObjectCache {
    pub(super) fn apply(&mut self, op: &Op<ParsedObject>) {
        self.local_pods.apply(op);
        let (source, changed) = match op {
            Op::Put(source, key, parsed) => {
                let old =
                    self.objects.insert((source.kind(), Arc::clone(key)), parsed.json.clone());
                (*source, old.as_ref() != Some(&parsed.json))
            }
            Op::Remove(source, key) => {
                (*source, self.objects.remove(&(source.kind(), Arc::clone(key))).is_some())
            }
        };
        self.changes += u64::from(changed);
        // Policies sort last, so the last key shows whether there are any.
        let last = self.objects.last_key_value().map(|((source, _), _)| *source);
        if changed && Some(source).max(last) >= Some(Source::Policies) {
            self.urgent_changes = self.changes;
        }
    }

    /// Returns a copy of the objects for the writer thread.
    pub(super) fn snapshot(&self) -> Vec<(Source, Arc<str>)> {
        self.objects.iter().map(|((source, _), text)| (*source, Arc::clone(text))).collect()
    }
}

/// The first line of the policy cache file.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    form: u32,
    cluster: String,
    at_ms: u64,
    objects: usize,
    sha256: String,
}

/// The content of a cache file from a previous run.
#[derive(Debug)]
pub(super) struct LoadedCache {
    /// When the content was current, in Unix milliseconds.
    pub(super) at_ms: u64,
    pub(super) objects: Vec<(ObjectId, ParsedObject)>,
}

/// Why a cache file is ignored.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CacheError {
    #[error("cannot be read: {0}")]
    Unreadable(String),
    #[error("is damaged: {0}")]
    Damaged(String),
    #[error("was written by another version of weft (format {0})")]
    UnsupportedFormat(u32),
    #[error("belongs to another cluster ({0})")]
    OtherCluster(String),
}

fn kind_tag(source: Source) -> &'static str {
    match source.kind() {
        Source::LocalPods | Source::OtherPods => "pod",
        Source::Namespaces => "namespace",
        Source::Nodes => "node",
        Source::Policies => "policy",
        Source::ClusterPolicies => "cluster-policy",
    }
}

/// Serializes the objects into the content of a cache file.
pub(super) fn encode(objects: &[(Source, Arc<str>)], cluster: &str, at_ms: u64) -> Vec<u8> {
    let mut body = String::new();
    for (source, text) in objects {
        body.push_str("{\"");
        body.push_str(kind_tag(*source));
        body.push_str("\":");
        body.push_str(text);
        body.push_str("}\n");
    }
    let sha256 = hex(digest(&SHA256, body.as_bytes()).as_ref());
    let cluster = cluster.to_owned();
    let header = Header { form: FORMAT_VERSION, cluster, at_ms, objects: objects.len(), sha256 };
    // A large cluster's body has over 50 MB, so it is not copied to a second buffer.
    body.insert_str(0, &(serde_json::to_string(&header).unwrap_or_default() + "\n"));
    body.into_bytes()
}

/// Parses a cache file, and returns the objects that `keep` selects. Fails unless the whole file is
/// intact and belongs to `cluster`.
pub(super) fn decode(
    content: &[u8],
    cluster: &str,
    keep: impl Fn(&Body) -> bool,
) -> Result<LoadedCache, CacheError> {
    let damaged = |why: String| CacheError::Damaged(why);
    let end = content.iter().position(|byte| *byte == b'\n').unwrap_or(content.len());
    let (header, body) = content.split_at(end);
    let header: Value = serde_json::from_slice(header).map_err(|e| damaged(e.to_string()))?;
    let version = header.get("form").and_then(Value::as_u64).unwrap_or(0);
    if version != u64::from(FORMAT_VERSION) {
        return Err(CacheError::UnsupportedFormat(u32::try_from(version).unwrap_or(u32::MAX)));
    }
    let header: Header = serde_json::from_value(header).map_err(|e| damaged(e.to_string()))?;
    let body = body.get(1..).unwrap_or_default();
    if hex(digest(&SHA256, body).as_ref()) != header.sha256 {
        return Err(damaged("checksum mismatch".to_owned()));
    }
    if header.cluster != cluster {
        return Err(CacheError::OtherCluster(header.cluster));
    }
    let (mut objects, mut count) = (Vec::new(), 0);
    for line in body.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let (id, parsed) = decode_line(line).map_err(damaged)?;
        count += 1;
        if keep(&parsed.body) {
            objects.push((id, parsed));
        }
    }
    if count != header.objects {
        return Err(damaged(format!("{count} objects instead of {}", header.objects)));
    }
    Ok(LoadedCache { at_ms: header.at_ms, objects })
}

fn decode_line(line: &[u8]) -> Result<(ObjectId, ParsedObject), String> {
    let line: BTreeMap<String, Value> = serde_json::from_slice(line).map_err(|e| e.to_string())?;
    let (tag, value) = line.into_iter().next().ok_or("an object without a kind")?;
    match tag.as_str() {
        "pod" => parse_object(Source::LocalPods, value, ParsedObject::pod),
        "namespace" => parse_object(Source::Namespaces, value, ParsedObject::namespace),
        "node" => parse_object(Source::Nodes, value, ParsedObject::node),
        "policy" => parse_object(Source::Policies, value, ParsedObject::policy),
        "cluster-policy" => {
            parse_object(Source::ClusterPolicies, value, ParsedObject::cluster_policy)
        }
        other => Err(format!("unknown object kind: {other}")),
    }
}

fn parse_object<T: serde::de::DeserializeOwned + Trim>(
    source: Source,
    value: Value,
    wrap: impl Fn(T, Arc<str>) -> ParsedObject,
) -> Result<(ObjectId, ParsedObject), String> {
    let item: Item<T> = Item::deserialize(value).map_err(|e| e.to_string())?;
    let (body, text) = item.body?;
    Ok(((source, item.key), wrap(body, text)))
}

/// Reads the cache file. Returns `None` if it does not exist. An unusable file is logged and
/// treated as absent.
pub(super) fn load(
    path: &Path,
    cluster: &str,
    keep: impl Fn(&Body) -> bool,
) -> Option<LoadedCache> {
    let read = || -> io::Result<Vec<u8>> {
        if std::fs::metadata(path)?.len() > MAX_FILE_SIZE {
            return Err(io::Error::other("the file is too large to be a policy cache"));
        }
        std::fs::read(path)
    };
    let found = match read() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return None,
        Err(e) => Err(CacheError::Unreadable(e.to_string())),
        Ok(content) => decode(&content, cluster, keep),
    };
    match found {
        Ok(cached) => Some(cached),
        Err(why) => {
            tracing::warn!(
                "{} {why}; it counts as absent: until the API server responds, new pods are \
                 isolated according to POLICY_UNKNOWN",
                path.display()
            );
            None
        }
    }
}

/// Returns the addresses that the cache file records for the pods of `node`.
pub fn cached_pod_addresses(path: &Path, cluster: &str, node: &str) -> Vec<IpAddr> {
    let is_local =
        |body: &Body| matches!(body, Body::Pod(pod) if pod.node.as_deref() == Some(node));
    let objects = load(path, cluster, is_local).map(|cached| cached.objects).unwrap_or_default();
    let pods = objects.into_iter().filter_map(|(_, parsed)| match parsed.body {
        Body::Pod(pod) if !pod.host_network => Some(pod),
        _ => None,
    });
    pods.flat_map(|pod| pod.addresses.into_vec()).collect()
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;
