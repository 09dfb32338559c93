//! Conditions that come from Kubernetes.

mod proxy;
mod services;

pub(crate) use proxy::{advised, hidden, strangers_to_be, strangers_to_come};
pub(crate) use services::{service_family, service_overlap, services_overlap, services_within};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::id::ClusterId;

use crate::takeover::Blocked;
use weft_config::Config;
use weft_host::text::count;
use weft_kube::founding::Record;
use weft_kube::mounts::{Kept, kept};
use weft_kube::node::JOIN;
use weft_kube::{ApiPermission, Kube, KubeError, NAME, remedy};

/// The API server may be silent so long without a word.
const SILENCE: Duration = Duration::from_secs(15);

/// The API server is away.
pub(crate) fn away(kube: &Kube) -> Option<Condition> {
    kube.away_for().filter(|silent| *silent >= SILENCE)?;
    let why = kube.status(None).last_error.unwrap_or_else(|| "no answer yet".to_owned());
    Some(silence(kube.server(), &why))
}

/// An outage of the API server is somebody else's matter; a clock or a certificate is not.
fn silence(server: &str, why: &str) -> Condition {
    let remedy = remedy(why);
    Condition::new(
        if remedy.is_some() { Health::Degraded } else { Health::Ok },
        Reason::KubernetesAway,
        format!(
            "the API server {server} does not answer ({why}); pods run and start, nodes that were \
             deleted are not noticed"
        ),
        remedy
            .unwrap_or(
                "bring the API server back; if only this node does not reach it: check the way \
                 there, or set KUBE_APISERVER to an address that works without kube-proxy",
            )
            .to_owned(),
    )
}

/// Rights are missing, or the server does not know this agent at all.
pub(crate) fn denied(kube: &Kube) -> Option<Condition> {
    if let Some(error) = kube.stranger() {
        return Some(stranger(&error));
    }
    let denied = kube.denied();
    let (first, why) = denied.first()?;
    let asks: Vec<String> = denied.iter().map(|(ask, _)| ask.to_string()).collect();
    let rules: Vec<String> = denied
        .iter()
        .map(|(ask, _): &(ApiPermission, String)| ask.rule(kube.namespace()))
        .collect();
    Some(Condition::new(
        Health::Degraded,
        Reason::KubernetesDenied,
        format!("the API server does not let this agent {} ({first}: {why})", asks.join(", ")),
        format!("apply the RBAC rules of deploy/daemonset.yaml; missing: {}", rules.join("; ")),
    ))
}

fn stranger(error: &KubeError) -> Condition {
    let why = error.to_string();
    let hint = remedy(&why).unwrap_or_default().to_owned();
    Condition::new(Health::Degraded, Reason::KubernetesDenied, why, hint)
}

/// Why the first start waits.
pub(crate) fn waiting(kube: &Kube, what: &str, error: &KubeError) -> Condition {
    let server = kube.server();
    match error {
        KubeError::Unauthorized(_) => {
            let found = stranger(error);
            let message = format!("{what}: {}", found.message);
            // Only an agent that is up notices it by itself.
            let hint = format!("{}; once KUBECONFIG is renewed, restart the agent", found.hint);
            Condition { health: Health::Broken, message, hint, ..found }
        }
        KubeError::Forbidden(_) => match denied(kube) {
            Some(found) => Condition { health: Health::Broken, ..found },
            None => Condition::new(
                Health::Broken,
                Reason::KubernetesDenied,
                format!("{what}: {error}"),
                "apply the RBAC rules of deploy/daemonset.yaml",
            ),
        },
        KubeError::Unavailable(why) | KubeError::Unconnected(why) => Condition::new(
            Health::Broken,
            Reason::KubernetesAway,
            format!("this first start waits for the API server {server} ({what}): {why}"),
            remedy(why)
                .unwrap_or(
                    "see that the API server runs; if that is the address of a service, this node \
                     needs a default route and kube-proxy (`kubectl -n kube-system get pod -o wide -l \
                     k8s-app=kube-proxy`); or set KUBE_APISERVER to the API server's own address",
                )
                .to_owned(),
        ),
        other => Condition::new(
            Health::Broken,
            Reason::KubernetesUnusable,
            format!("{what}: {other}"),
            "the message says what to correct",
        ),
    }
}

/// What this agent needs is there, and cannot be used: it goes on with what it knew.
pub(crate) fn unusable(kube: &Kube, what: &str, error: &KubeError) -> Option<Condition> {
    let found = matches!(error, KubeError::Other(..)).then(|| waiting(kube, what, error))?;
    Some(Condition { health: Health::Degraded, ..found })
}

/// The API server's own machine is inside the pod network: with that, this node would cut itself
/// off from it.
pub(crate) fn server_inside(servers: &[SocketAddr], ranges: &[IpNet]) -> Option<Condition> {
    let (range, server) = ranges.iter().find_map(|range| {
        let server = servers.iter().map(SocketAddr::ip).find(|ip| range.contains(ip))?;
        Some((range, server))
    })?;
    Some(Condition::new(
        Health::Broken,
        Reason::RangeOverlap,
        format!(
            "the pod network {range} contains the address {server} of the API server, which this \
             node could not reach any more"
        ),
        "choose an IPALLOC_RANGE that no host uses, the same on every node",
    ))
}

/// The range overlaps what this host uses: a first start waits until it does not.
pub(crate) fn range_overlap(error: &anyhow::Error) -> Condition {
    if let Some(Blocked(condition)) = error.downcast_ref() {
        return condition.clone();
    }
    Condition::new(
        Health::Broken,
        Reason::RangeOverlap,
        format!("{error:#}"),
        "if that is of flannel, Canal or Weave Net, and its pods are to keep running: TAKEOVER=wait says how. If another \
         pod network has left it behind (cni0, flannel.1, weave): reboot this node, as its pods must \
         start anew; the start goes on by itself once nothing is in the way",
    )
}

/// Directories that vanish with the container.
pub(crate) fn unmounted(config: &Config, mountinfo: &str) -> Option<Condition> {
    let dirs = [
        ("STATE_DIR", Some(config.state_dir.as_path())),
        ("RUN_DIR", Some(config.run_dir.as_path())),
        ("CNI_CONF_DIR", config.cni_conf_dir.as_deref()),
        ("CNI_BIN_DIR", config.cni_bin_dir.as_deref()),
        ("OLD_CNI_CONF_DIR", config.old_cni_conf_dir.as_deref()),
        ("OLD_CNI_BIN_DIR", config.old_cni_bin_dir.as_deref()),
    ];
    let lost = |path: &Path| match kept(mountinfo, path) {
        Kept::Mounted => None,
        Kept::Container => Some("inside the container"),
        Kept::EmptyDir => Some("in an emptyDir"),
    };
    let found: Vec<(&str, String)> = dirs
        .into_iter()
        .filter_map(|(name, path)| Some((name, path?)))
        .filter_map(|(name, path)| {
            lost(path).map(|how| (name, format!("{name} {} is {how}", path.display())))
        })
        .collect();
    let cni = found.iter().any(|(name, _)| name.contains("CNI"));
    let words: Vec<&str> = found.iter().map(|(_, words)| words.as_str()).collect();
    (!found.is_empty()).then(|| {
        Condition::new(
            if cni { Health::Broken } else { Health::Degraded },
            Reason::HostPathMissing,
            format!(
                "not mounted from the host: {}; the runtime does not see it, or it is lost with the pod",
                words.join(", ")
            ),
            "mount these directories as hostPath volumes, as deploy/daemonset.yaml does",
        )
    })
}

/// The record says that there is a cluster, and nobody of it answers.
pub(crate) fn silent(kube: &Kube, record: &Record, port: u16) -> Condition {
    let place = format!("{}/{NAME}", kube.namespace());
    Condition::new(
        Health::Broken,
        Reason::ClusterSilent,
        format!(
            "ConfigMap {place} says that {} founded a cluster, but no member of it answers (tried: {})",
            record.founder,
            if record.contacts.is_empty() { "-".to_owned() } else { record.contacts.join(" ") }
        ),
        format!(
            "start the agents of its members, and open UDP {port}; only if their STATE_DIRs are all lost: \
             `kubectl -n {} delete configmap {NAME}`, then a new cluster is founded",
            kube.namespace()
        ),
    )
}

/// The founder's Node has an address of this node: whoever calls it calls itself.
pub(crate) fn twin(founder: &str, theirs: &[IpAddr], own: &[IpAddr]) -> Option<Condition> {
    let address = own.iter().find(|address| theirs.contains(address))?;
    Some(Condition::new(
        Health::Broken,
        Reason::PeerIsSelf,
        format!(
            "{founder}, which founded the cluster, has the same InternalIP as this node: {address}"
        ),
        "set the kubelet's --node-ip on each node to an address that no other node has",
    ))
}

/// Nodes name a cluster, but there is no record of it.
pub(crate) fn unrecorded(kube: &Kube, cluster: ClusterId) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::ClusterUnrecorded,
        format!(
            "ConfigMap {}/{NAME} is not there, but Nodes name cluster {cluster}: waiting for a member to \
             restore the record",
            kube.namespace()
        ),
        "start the agents of its members; if that cluster is gone for good: `kubectl annotate node --all \
         weft.io/cluster-`",
    )
}

/// The record names another cluster.
pub(crate) fn differs(kube: &Kube, mine: ClusterId, theirs: ClusterId) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::ClusterDiffers,
        format!(
            "this node is a member of cluster {mine}, but ConfigMap {}/{NAME} names {theirs}",
            kube.namespace()
        ),
        format!(
            "if the record is right: `kubectl drain {node} --ignore-daemonsets --delete-emptydir-data`, \
             then `kubectl annotate --overwrite node {node} {JOIN}={theirs}`, and its agent joins that \
             cluster; at the end `kubectl uncordon {node}`; if it is a remnant: {}, then \
             `kubectl -n {} delete configmap {NAME}`, and members restore it",
            to_stay(mine),
            kube.namespace(),
            node = kube.node_name(),
        ),
    )
}

/// By this an operator says that the nodes of a Kubernetes belong to the cluster they are in,
/// whatever its record says, and whichever Kubernetes it was before.
fn to_stay(mine: ClusterId) -> String {
    format!("`kubectl annotate --overwrite node --all {JOIN}={mine}`")
}

/// Another Kubernetes answers than before, and has no record.
pub(crate) fn misled(kube: &Kube, mine: ClusterId) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::ClusterDiffers,
        format!(
            "{} is the API server of another Kubernetes than before, without a record of cluster {mine}: \
             this node stays a member of it",
            kube.server()
        ),
        format!(
            "see where that address leads, and whether etcd began anew, or was restored; if this cluster \
             is to go on there: {}; if not, restart the agent, and it joins the cluster that is there",
            to_stay(mine)
        ),
    )
}

/// The cluster to join; there may be none yet.
pub(crate) fn goal(theirs: Option<ClusterId>) -> String {
    theirs.map_or_else(|| "that of this Kubernetes".to_owned(), |theirs| theirs.to_string())
}

/// It is to join the cluster of this Kubernetes, and pods were started before that was known.
pub(crate) fn moved(mine: ClusterId, theirs: Option<ClusterId>, leases: usize) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::ClusterDiffers,
        format!(
            "this node has {} of cluster {mine}, and is to join {}: new pods wait until it has",
            count(leases, "lease"),
            goal(theirs)
        ),
        format!(
            "delete the pods that `agent ps` lists on this node; its agent then joins by itself. If this \
             machine has not moved, see which API server answers; if that was only restored: {}, and it \
             stays what it is",
            to_stay(mine)
        ),
    )
}

/// There is no Node of this name.
pub(crate) fn no_node(kube: &Kube) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::NodeMissing,
        format!("there is no Node `{}`", kube.node_name()),
        "NODE_NAME must be the Node's name (spec.nodeName); if the Node was deleted, restart its kubelet",
    )
}

/// None of the Node's addresses is this machine's.
pub(crate) fn foreign_address(addresses: &[IpAddr]) -> Condition {
    let list: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    Condition::new(
        Health::Degraded,
        Reason::NodeAddress,
        format!("no InternalIP of this Node ({}) is an address of this machine", list.join(", ")),
        "correct the kubelet's --node-ip and restart the kubelet (k3s: restart k3s); until then \
         the address of the default route is used",
    )
}

/// The Node has an address that is not `used`, or another comes first, of those that it names
/// (`told`) and this machine has (`found`). One may be gone for a moment, as that of IPv6 goes with
/// its link.
pub(crate) fn other_addresses(told: &[IpAddr], found: &[IpAddr], used: &[IpAddr]) -> bool {
    let other = |first: &IpAddr| used.first() != Some(first);
    told.first().is_some_and(other) && found.first().is_some_and(other)
        || found.iter().any(|ip| !used.contains(ip))
}

/// A member without a Node that is silent, and must not be evicted without an operator.
pub(crate) fn stays(name: &str, why: &str) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::NodeGone,
        format!("the Node of {name} is gone, but it keeps its blocks: {why}"),
        format!("if that machine is off for good: `agent rmpeer {name} --force`"),
    )
}

/// Members that live on without a Node.
pub(crate) fn node_gone(names: &[String]) -> Option<Condition> {
    (!names.is_empty()).then(|| {
        Condition::new(
            Health::Degraded,
            Reason::NodeGone,
            format!("the Node of {} is gone, but its agent is alive: it keeps its blocks", names.join(", ")),
            "restart its kubelet to bring the Node back; if the machine is to go, stop its agent: it is then \
             removed by itself",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_config::{Flags, MapEnv};

    #[test]
    fn an_api_server_inside_the_range_is_named() {
        let ranges = ["fd00::/48", "10.32.0.0/12"].map(|net| net.parse().unwrap());
        let servers = ["192.0.2.1:6443", "10.40.0.5:6443"].map(|at| at.parse().unwrap());
        let found = server_inside(&servers, &ranges).unwrap();
        assert_eq!((&found.reason, found.health), (&Reason::RangeOverlap, Health::Broken));
        assert!(found.message.contains("10.32.0.0/12") && found.message.contains("10.40.0.5"));
        assert_eq!(server_inside(&servers[..1], &ranges), None);
    }

    #[test]
    fn an_outage_is_no_fault_of_this_node_but_its_clock_is() {
        assert_eq!(silence("s", "connection refused").health, Health::Ok);
        let found = silence("s", "invalid peer certificate: certificate not valid yet: x");
        assert!(found.health == Health::Degraded && found.hint.contains("clock"), "{found:?}");
        let found = stranger(&KubeError::Unauthorized("Unauthorized".into()));
        assert!(found.message.contains("has expired") && found.hint.contains("KUBECONFIG"));
        assert!(!found.hint.contains("RBAC"), "{}", found.hint);
    }

    #[test]
    fn a_founder_with_this_nodes_address_is_named() {
        let [nat, own, other] =
            ["10.0.2.15", "192.0.2.1", "192.0.2.2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let found = twin("n1", &[nat], &[nat]).unwrap();
        assert!(found.message.contains("n1") && found.message.contains("10.0.2.15"));
        assert_eq!(twin("n1", &[nat, other], &[own]), None);
        assert_eq!(twin("n1", &[], &[own]), None);
    }

    #[test]
    fn the_nodes_other_addresses_call_for_a_new_life() {
        let [a, b, a6] =
            ["192.0.2.1", "192.0.2.2", "2001:db8::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let all_found = |told: &[IpAddr], used: &[IpAddr]| other_addresses(told, told, used);
        assert!(all_found(&[b], &[a]) && all_found(&[b], &[]));
        assert!(all_found(&[a, a6], &[a]), "it has come after the agent");
        assert!(all_found(&[a6, a], &[a, a6]));
        assert!(!all_found(&[a], &[a, a6]), "it may come back");
        assert!(!other_addresses(&[a6, a], &[a], &[a6, a]), "so may the first");
        assert!(!other_addresses(&[b], &[], &[a]), "none is of this machine");
        assert!(!other_addresses(&[b, a], &[a], &[a]), "only one ever was");
    }

    #[test]
    fn unmounted_directories_are_named() {
        let config = Config::parse(&MapEnv::new([]), &Flags::new()).unwrap();
        let line = |point: &str| format!("7 1 8:1 /x {point} rw - ext4 d rw\n");
        let mut info = line("/");
        for dir in ["/var/lib/weft", "/run/weft", "/etc/cni/net.d", "/opt/cni/bin"] {
            let found = unmounted(&config, &info).unwrap();
            assert!(found.message.contains(dir), "{}", found.message);
            info.push_str(&line(dir));
        }
        assert_eq!(unmounted(&config, &info), None);
    }
}
