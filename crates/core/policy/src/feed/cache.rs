//! The policy cache: the last known API objects, stored in `STATE_DIR`. An agent uses it if it
//! starts while the API server is down.
//!
//! The first line of the file has the cluster ID, a timestamp and the SHA-256 digest of the rest.
//! Each further line is one trimmed object.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weft_host::text::hex;

use super::core::{ObjectId, Op, Source};
use super::item::Item;
use super::{Body, ParsedObject};
use crate::feed::foreign_pods::LocalPodAddresses;
use crate::feed::trimmed_objects::Trim;
use crate::objects::Pod;

/// Version of the policy cache file's format.
const FORMAT_VERSION: u32 = 1;
/// Maximum size of the policy cache file, in bytes. A larger file cannot be weft's: 150,000 pods
/// take a quarter of this.
const MAX_FILE_SIZE: u64 = 256 << 20;

/// An object in the form that takes the least memory. Pods are shared with the engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CachedObject {
    Pod(Arc<Pod>),
    Json(Arc<str>),
}

/// Which pods to load from the file. Pods make up most of a large file.
#[derive(Debug, Clone, Copy)]
pub(super) enum PodFilter<'a> {
    All,
    None,
    /// Those whose JSON contains this text.
    Containing(&'a str),
}

/// All objects that were passed to the engine.
#[derive(Debug, Default)]
pub(super) struct ObjectCache {
    objects: BTreeMap<ObjectId, CachedObject>,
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
                let new = match &parsed.body {
                    Body::Pod(pod) => CachedObject::Pod(pod.clone()),
                    _ => CachedObject::Json(parsed.json.clone()),
                };
                let old = self.objects.insert((source.kind(), Arc::clone(key)), new.clone());
                (*source, old != Some(new))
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
    pub(super) fn snapshot(&self) -> Vec<(Source, CachedObject)> {
        self.objects.iter().map(|((source, _), object)| (*source, object.clone())).collect()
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

/// Writes a cache file, and returns its size. A large cluster's file has over 50 MB, so each line is
/// serialized twice instead of being kept: first for the checksum in the header.
pub(super) fn encode(
    objects: &[(Source, CachedObject)],
    cluster: &str,
    at_ms: u64,
    out: &mut dyn Write,
) -> io::Result<usize> {
    let lines = objects.iter().map(|(source, object)| {
        let tag = kind_tag(*source);
        match object {
            CachedObject::Pod(pod) => format!("{{\"{tag}\":{}}}\n", pod.to_json()),
            CachedObject::Json(text) => format!("{{\"{tag}\":{text}}}\n"),
        }
    });
    let mut digest = Context::new(&SHA256);
    lines.clone().for_each(|line| digest.update(line.as_bytes()));
    let (cluster, sha256) = (cluster.to_owned(), hex(digest.finish().as_ref()));
    let header = Header { form: FORMAT_VERSION, cluster, at_ms, objects: objects.len(), sha256 };
    let mut size = 0;
    for line in [serde_json::to_string(&header)? + "\n"].into_iter().chain(lines) {
        out.write_all(line.as_bytes())?;
        size += line.len();
    }
    Ok(size)
}

/// Parses a cache file. Fails unless the whole file is intact and belongs to `cluster`.
pub(super) fn decode(
    mut content: impl BufRead,
    cluster: &str,
    pods: PodFilter<'_>,
) -> Result<LoadedCache, CacheError> {
    let damaged = |why: String| CacheError::Damaged(why);
    let mut next_line = || {
        let mut line = Vec::new();
        content.read_until(b'\n', &mut line).map_err(|e| CacheError::Unreadable(e.to_string()))?;
        String::from_utf8(line).map_err(|e| damaged(e.to_string()))
    };
    let header: Value = serde_json::from_str(&next_line()?).map_err(|e| damaged(e.to_string()))?;
    let version = header.get("form").and_then(Value::as_u64).unwrap_or(0);
    if version != u64::from(FORMAT_VERSION) {
        return Err(CacheError::UnsupportedFormat(u32::try_from(version).unwrap_or(u32::MAX)));
    }
    let header: Header = serde_json::from_value(header).map_err(|e| damaged(e.to_string()))?;
    if header.cluster != cluster {
        return Err(CacheError::OtherCluster(header.cluster));
    }
    let (mut objects, mut count, mut digest) = (Vec::new(), 0, Context::new(&SHA256));
    while let line = next_line()?
        && !line.is_empty()
    {
        digest.update(line.as_bytes());
        count += 1;
        let is_wanted = match pods {
            _ if !line.starts_with(r#"{"pod":"#) => true,
            PodFilter::All => true,
            PodFilter::None => false,
            PodFilter::Containing(text) => line.contains(text),
        };
        if is_wanted {
            objects.push(decode_line(line.as_bytes()).map_err(damaged)?);
        }
    }
    if hex(digest.finish().as_ref()) != header.sha256 {
        return Err(damaged("checksum mismatch".to_owned()));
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
pub(super) fn load(path: &Path, cluster: &str, pods: PodFilter<'_>) -> Option<LoadedCache> {
    let open = || {
        if std::fs::metadata(path)?.len() > MAX_FILE_SIZE {
            return Err(io::Error::other("the file is too large to be a policy cache"));
        }
        std::fs::File::open(path)
    };
    let found = match open() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return None,
        Err(e) => Err(CacheError::Unreadable(e.to_string())),
        Ok(file) => decode(BufReader::new(file), cluster, pods),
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
    let cached = load(path, cluster, PodFilter::Containing(&format!("\"{node}\"")));
    let objects = cached.map_or_default(|cached| cached.objects);
    let pods = objects.into_iter().filter_map(|(_, parsed)| match parsed.body {
        Body::Pod(pod) if !pod.host_network && pod.node.as_deref() == Some(node) => Some(pod),
        _ => None,
    });
    pods.flat_map(|pod| pod.addresses.to_vec()).collect()
}

#[cfg(test)]
#[path = "cache_tests.rs"]
mod tests;
