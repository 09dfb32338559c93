//! Detects local pods that still use the previous CNI plugin. They started before weft was
//! installed, and stay on that network until they are deleted.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use weft_proto::api::{Condition, Health, Reason};

use super::core::{Op, Source};
use super::{Body, ParsedObject};
use crate::objects::{Phase, Pod};
use weft_host::text::join_first;

/// Maximum number of pods to name in the health condition about pods outside the pod CIDRs. The
/// rest are only counted.
const MAX_LISTED_PODS: usize = 5;

/// The addresses of the local pods.
#[derive(Debug, Default)]
pub(super) struct LocalPodAddresses {
    pods: BTreeMap<Arc<str>, Box<[IpAddr]>>,
}

fn has_pod_address(pod: &Pod) -> bool {
    let alive = pod.phase == Phase::Alive && !pod.terminating;
    alive && !pod.host_network && !pod.addresses.is_empty()
}

impl LocalPodAddresses {
    pub(super) fn apply(&mut self, op: &Op<ParsedObject>) {
        let (key, here) = match op {
            Op::Put(source, key, ParsedObject { body: Body::Pod(pod), .. }) => {
                (key, Some(pod).filter(|pod| *source == Source::LocalPods && has_pod_address(pod)))
            }
            Op::Remove(Source::LocalPods | Source::OtherPods, key) => (key, None),
            _ => return,
        };
        match here {
            Some(pod) => drop(self.pods.insert(Arc::clone(key), pod.addresses.clone())),
            None => drop(self.pods.remove(key)),
        }
    }

    /// Returns a health condition if any pod has no address in `ranges`. Only the first interface
    /// of a pod counts, which has at most one address per family.
    pub(super) fn foreign_pods(&self, ranges: &[IpNet]) -> Option<Condition> {
        let inside = |ip: &IpAddr| ranges.iter().any(|range| range.contains(ip));
        let foreign_pods: Vec<_> =
            self.pods.iter().filter(|(_, ips)| !ips.iter().any(inside)).collect();
        if foreign_pods.is_empty() || ranges.is_empty() {
            return None;
        }
        let mut commands = BTreeMap::<&str, String>::new();
        for (key, _) in foreign_pods.iter().take(MAX_LISTED_PODS) {
            let (namespace, name) = key.split_once('/')?;
            let command = commands.entry(namespace);
            let command = command.or_insert_with(|| format!("kubectl -n {namespace} delete pod"));
            command.push(' ');
            command.push_str(name);
        }
        let named = foreign_pods.iter().map(|(key, ips)| {
            let at = ips.first().map_or_default(|ip| format!(" ({ip})"));
            format!("{key}{at}")
        });
        let commands: Vec<String> = commands.into_values().map(|run| format!("`{run}`")).collect();
        Some(Condition::new(
            Health::Degraded,
            Reason::ForeignPod,
            format!(
                "pods on this node use another pod network and are unreachable from pods on \
                 other nodes: {}",
                join_first(named, MAX_LISTED_PODS)
            ),
            format!("recreate them so that they get an address from weft: {}", commands.join("; ")),
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn put(
        source: Source,
        name: &str,
        ip: &str,
        host_network: bool,
        phase: &str,
    ) -> Op<ParsedObject> {
        let pod = json!({ "metadata": { "namespace": "kube-system", "name": name },
            "spec": { "hostNetwork": host_network }, "status": { "phase": phase, "podIP": ip } });
        let known = ParsedObject::pod(serde_json::from_value(pod).unwrap(), "".into());
        Op::Put(source, format!("kube-system/{name}").into(), known)
    }

    #[test]
    fn running_pods_outside_the_pod_network_are_reported() {
        let ranges = ["10.32.0.0/12".parse().unwrap()];
        let mut addresses = LocalPodAddresses::default();
        let local = |name: &str, ip: &str| put(Source::LocalPods, name, ip, false, "Running");
        for op in [
            local("web", "10.32.0.7"),
            put(Source::LocalPods, "proxy", "192.0.2.1", true, "Running"),
            put(Source::LocalPods, "job", "10.85.0.9", false, "Succeeded"),
            put(Source::OtherPods, "elsewhere", "10.85.0.2", false, "Running"),
        ] {
            addresses.apply(&op);
        }
        assert_eq!(addresses.foreign_pods(&ranges), None);
        addresses.apply(&local("dns", "10.85.0.2"));
        let found = addresses.foreign_pods(&ranges).unwrap();
        assert!(found.message.ends_with("kube-system/dns (10.85.0.2)"), "{found:?}");
        assert!(found.hint.ends_with("`kubectl -n kube-system delete pod dns`"), "{found:?}");
        assert_eq!(addresses.foreign_pods(&[]), None, "no cluster yet");
        for n in 0..6 {
            addresses.apply(&local(&format!("more-{n}"), "10.85.0.3"));
        }
        let found = addresses.foreign_pods(&ranges).unwrap();
        assert!(found.message.ends_with("2 more") && found.hint.contains("more-3"), "{found:?}");
        // The pods are recreated on another node.
        for name in ["dns", "more-0", "more-1", "more-2", "more-3", "more-4"] {
            addresses.apply(&put(Source::OtherPods, name, "10.40.0.1", false, "Running"));
        }
        addresses.apply(&Op::Remove(Source::LocalPods, "kube-system/more-5".into()));
        assert_eq!(addresses.foreign_pods(&ranges), None);
    }
}
