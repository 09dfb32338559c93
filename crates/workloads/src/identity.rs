//! What the replicas of a workload have in common, as far as network policy can see it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use weft_policy::objects::{NamedPort, Phase, Pod, PodRef, Timestamp};
use weft_policy::state::Protocol;

/// Labels whose value changes with every rollout or run.
const GENERATED_LABELS: [&str; 7] = [
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-completion-index",
    "controller-revision-hash",
    "controller-uid",
    "pod-template-generation",
    "pod-template-hash",
    "rollouts-pod-template-hash",
];
pub(crate) const JOB_NAME_LABELS: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];
pub(crate) const STATEFUL_POD_LABEL: &str = "statefulset.kubernetes.io/pod-name";
/// The labels that usually name an application, most specific first.
pub(crate) const APPLICATION_LABELS: [&str; 4] =
    ["app.kubernetes.io/name", "app", "k8s-app", "name"];
/// Replaces the value of a generated label. It is not a valid value, so no selector contains it.
pub(crate) const GENERATED_VALUE: &str = "*";
/// Number of random characters that the API server appends to `generateName`.
const RANDOM_SUFFIX_LEN: usize = 5;

/// Labels by key.
pub type Labels = BTreeMap<String, String>;

/// A controller of pods, or a pod without one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Workload {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) kind: String,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// A hash of an [`Identity`], which is the same on all nodes.
pub type IdentityId = u64;

/// The pods of a workload that have the same labels and named ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub(crate) workload: Workload,
    pub(crate) labels: Labels,
    /// The name, protocol and number of each named port.
    ports: Vec<(String, String, u16)>,
}

impl Identity {
    /// Returns the identity of a pod.
    pub fn of(pod: &Pod) -> Self {
        let (kind, name) = infer_workload(pod);
        let labels = pod.labels.iter().map(|(key, value)| {
            let is_generated = GENERATED_LABELS.contains(&&**key)
                || kind == "CronJob" && JOB_NAME_LABELS.contains(&&**key);
            (key.to_string(), if is_generated { GENERATED_VALUE } else { value }.to_owned())
        });
        let ports = pod
            .ports
            .iter()
            .map(|it| (it.name.to_string(), it.protocol.name().to_owned(), it.port));
        Self {
            workload: Workload {
                namespace: pod.key.namespace.to_string(),
                name: name.to_owned(),
                kind: kind.to_owned(),
            },
            labels: labels.collect(),
            ports: ports.collect(),
        }
    }

    /// Returns a cryptographic hash, so that no pod can choose labels that give it another's ID.
    pub(crate) fn id(&self) -> IdentityId {
        let hash = digest(&SHA256, &self.to_json());
        hash.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
    }

    pub(crate) fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Returns a pod with this identity, for the evaluation of policies.
    pub(crate) fn to_pod(&self, address: IpAddr) -> Pod {
        let ports = self.ports.iter().filter_map(|(name, protocol, port)| {
            Some(NamedPort {
                name: name.as_str().into(),
                protocol: Protocol::parse(protocol)?,
                port: *port,
            })
        });
        Pod {
            key: PodRef::new(&self.workload.namespace, &address.to_string()),
            uid: "".into(),
            static_uid: None,
            labels: self.labels.clone().into_iter().collect(),
            node: None,
            host_network: false,
            ports: ports.collect(),
            addresses: [address].into(),
            phase: Phase::Alive,
            created: Timestamp::default(),
            terminating: false,
        }
    }
}

/// Returns the kind and name of a pod's workload, from the labels and the name that its controller
/// gave it. Owner references would need watches of ReplicaSets and Jobs.
fn infer_workload(pod: &Pod) -> (&'static str, &str) {
    let (name, label) = (&*pod.key.name, |key: &str| pod.labels.get(key).map(|it| &**it));
    let prefix =
        name.get(..name.len().saturating_sub(RANDOM_SUFFIX_LEN)).filter(|it| !it.is_empty());
    let prefix = prefix.unwrap_or(name).trim_end_matches('-');
    if let Some(job) = JOB_NAME_LABELS.into_iter().find_map(label) {
        // A CronJob appends the scheduled time, in minutes since 1970 (in seconds before 1.21).
        let is_time = |text: &str| text.len() >= 8 && text.parse::<u64>().is_ok();
        job.rsplit_once('-')
            .filter(|(_, it)| is_time(it))
            .map_or(("Job", job), |(it, _)| ("CronJob", it))
    } else if let Some(hash) = label("pod-template-hash").or(label("rollouts-pod-template-hash")) {
        // A long name is truncated, possibly within the hash.
        let parts = prefix.rsplit_once('-').filter(|(_, it)| hash.starts_with(it));
        ("Deployment", parts.map_or(prefix, |(it, _)| it))
    } else if label(STATEFUL_POD_LABEL).is_some() {
        ("StatefulSet", name.rsplit_once('-').map_or(name, |(it, _)| it))
    } else if label("pod-template-generation").is_some() {
        ("DaemonSet", prefix)
    } else {
        (
            "Pod",
            APPLICATION_LABELS
                .into_iter()
                .find_map(label)
                .filter(|it| !it.is_empty())
                .unwrap_or(name),
        )
    }
}
