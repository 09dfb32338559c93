//! A cluster that starts with flannel: VXLAN over a second interface, with `tuning` and `portmap`
//! chained after flannel's plugin.
//!
//! If `WEFT_E2E_FLANNEL` names a directory with the binaries `flanneld` and `flannel`, these run.
//! Otherwise this module creates the same devices, routes and rules, and a script stands in for the
//! plugin.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_lab::flannel::create_tunnel_over;

use super::family::Family;
use super::kubectl::write_json;
use super::node::KubeNode;
use super::{KubeCluster, pods, reference};
use crate::executables;

/// The interface that carries flannel's tunnels. The nodes' InternalIPs are on another one.
pub const UPLINK: &str = "eth1";
/// The sysctl that the chained plugin sets in every pod, and its value.
pub const TUNED_SYSCTL: (&str, &str) = ("net.core.somaxconn", "9000");

const BINARIES_VARIABLE: &str = "WEFT_E2E_FLANNEL";
const NAMESPACE: &str = "kube-flannel";
const IMAGE: &str = "weft.test/flannel:1";
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// Delegates every call to `bridge`, as flannel's plugin does.
const STAND_IN_PLUGIN: &str = "#!/bin/sh\nexec ${0%/*}/bridge </etc/cni/flannel.json\n";

/// Returns flannel's pod CIDR.
pub fn pod_cidr(family: Family) -> &'static str {
    match family {
        Family::V4 => "10.244.0.0/16",
        Family::V6 => "fd00:244::/48",
    }
}

/// Returns a node's address on [`UPLINK`].
pub fn uplink_address(family: Family, node: &KubeNode) -> IpAddr {
    match family {
        Family::V4 => IpAddr::from([172, 31, 0, node.number()]),
        Family::V6 => IpAddr::from([0xfd00, 0x31, 0, 0, 0, 0, 0, node.number().into()]),
    }
}

/// The first node has the first subnet, whose tunnel address is also the pod CIDR's first address.
fn subnet_index(node: &KubeNode) -> usize {
    usize::from(node.number()) - 1
}

fn subnet(family: Family, node: &KubeNode) -> String {
    match family {
        Family::V4 => format!("10.244.{}.0/24", subnet_index(node)),
        Family::V6 => format!("fd00:244:0:{}::/64", subnet_index(node)),
    }
}

fn real_binaries() -> Option<PathBuf> {
    std::env::var_os(BINARIES_VARIABLE).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// Sets up flannel on all nodes, and returns which flannel it is.
pub fn install(cluster: &KubeCluster) -> Result<&'static str> {
    cluster.outside().ip("link add br1 type bridge\nlink set br1 up\n")?;
    for node in cluster.nodes() {
        add_uplink(cluster, node)?;
        reference::copy(node)?;
        let subnets: Vec<_> = cluster.families().iter().map(|it| subnet(*it, node)).collect();
        let patch = json!({"spec": {"podCIDR": subnets[0], "podCIDRs": subnets}}).to_string();
        cluster.kubectl().run(&["patch", "node", node.name(), "-p", &patch])?;
    }
    let kind = match real_binaries() {
        Some(directory) => start_flanneld(cluster, &directory).map(|()| "real flannel")?,
        None => {
            cluster.nodes().iter().try_for_each(|node| imitate(cluster, node))?;
            "a stand-in for flannel"
        }
    };
    let conflist = json!({
        "cniVersion": "0.3.1", "name": "cbr0",
        "plugins": [
            {"type": "flannel", "delegate": {"hairpinMode": true, "isDefaultGateway": true}},
            {"type": "tuning", "sysctl": {TUNED_SYSCTL.0: TUNED_SYSCTL.1}},
            {"type": "portmap", "capabilities": {"portMappings": true}},
        ],
    });
    for node in cluster.nodes() {
        write_json(&node.file("etc/cni/net.d/10-flannel.conflist"), &conflist)?;
    }
    Ok(kind)
}

/// Deletes flannel's namespace, if there is one, and waits until it is gone.
pub fn uninstall(cluster: &KubeCluster) -> Result<()> {
    let arguments = ["delete", "namespace", NAMESPACE, "--ignore-not-found", "--timeout=120s"];
    cluster.kubectl().run_long(&arguments).map(drop)
}

fn add_uplink(cluster: &KubeCluster, node: &KubeNode) -> Result<()> {
    let port = format!("private-{}", node.name());
    cluster.outside().ip(&format!(
        "link add {port} type veth peer name {UPLINK} netns {}\nlink set {port} master br1 up\n",
        node.netns().name()
    ))?;
    let mut batch = format!("link set {UPLINK} up\n");
    for family in cluster.families() {
        batch += &family.addr_add_line(uplink_address(*family, node), UPLINK);
    }
    node.netns().ip(&batch)?;
    // kubeadm requires this of a dual-stack node; flannel does not set it.
    node.netns().exec(&["sysctl", "-qw", "net.ipv6.conf.all.forwarding=1"]).map(drop)
}

/// Runs flanneld as a DaemonSet, and waits until it has written `subnet.env` on every node.
fn start_flanneld(cluster: &KubeCluster, directory: &Path) -> Result<()> {
    cluster.import_image(IMAGE, &[("opt/bin/flanneld".to_owned(), directory.join("flanneld"))])?;
    for node in cluster.nodes() {
        executables::copy(&directory.join("flannel"), &node.file("opt/cni/bin/flannel"))
            .with_context(|| format!("{} has no plugin `flannel`", directory.display()))?;
    }
    cluster.kubectl().apply(&flanneld_objects(cluster.families()))?;
    cluster.kubectl().wait("flanneld on all nodes", START_TIMEOUT, || {
        for node in cluster.nodes() {
            node.exec(&["cat", "/run/flannel/subnet.env"])?;
        }
        Ok(true)
    })?;
    Ok(())
}

fn flanneld_objects(families: &[Family]) -> Vec<Value> {
    let config = json!({
        "EnableIPv4": families.contains(&Family::V4), "Network": pod_cidr(Family::V4),
        "EnableIPv6": families.contains(&Family::V6), "IPv6Network": pod_cidr(Family::V6),
        "Backend": {"Type": "vxlan"},
    });
    let field = |name, path| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}});
    let mut spec = pods::spec(&json!({
        "name": "kube-flannel",
        "image": IMAGE,
        "command": ["/opt/bin/flanneld", "--ip-masq", "--kube-subnet-mgr", "--iface", UPLINK],
        "env": [field("POD_NAME", "metadata.name"), field("POD_NAMESPACE", "metadata.namespace")],
        "securityContext": {"capabilities": {"add": ["NET_ADMIN", "NET_RAW"]}},
        "volumeMounts": [
            {"name": "run", "mountPath": "/run/flannel"},
            {"name": "config", "mountPath": "/etc/kube-flannel"},
        ],
    }));
    spec["hostNetwork"] = json!(true);
    spec["tolerations"] = json!([{"operator": "Exists"}]);
    spec["volumes"] = json!([
        {"name": "run", "hostPath": {"path": "/run/flannel"}},
        {"name": "config", "configMap": {"name": "kube-flannel-cfg"}},
    ]);
    let mut daemonset = pods::workload("DaemonSet", "flannel", None, &spec);
    daemonset["metadata"] = json!({"name": "kube-flannel-ds", "namespace": NAMESPACE});
    vec![
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}),
        json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
            "metadata": {"name": "flannel"},
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin",
            },
            "subjects": [{"kind": "ServiceAccount", "name": "default", "namespace": NAMESPACE}],
        }),
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "kube-flannel-cfg", "namespace": NAMESPACE},
            "data": {"net-conf.json": config.to_string()},
        }),
        daemonset,
    ]
}

/// Creates on one node what flanneld and its plugin would.
fn imitate(cluster: &KubeCluster, node: &KubeNode) -> Result<()> {
    let families = cluster.families();
    for &family in families {
        let endpoint = |node: &KubeNode| (subnet_index(node), uplink_address(family, node));
        let (pod_family, tool) = match family {
            Family::V4 => (weft_proto::Family::V4, "iptables-restore"),
            Family::V6 => (weft_proto::Family::V6, "ip6tables-restore"),
        };
        let all = cluster.nodes().iter().map(endpoint);
        create_tunnel_over(node.netns(), UPLINK, pod_family, endpoint(node), all)?;
        node.exec(&["sh", "-c", &format!("{tool} --noflush <<END\n{}END\n", rules(family, node))])?;
    }
    executables::write(&node.file("opt/cni/bin/flannel"), STAND_IN_PLUGIN)?;
    let ranges: Vec<_> = families.iter().map(|it| json!([{"subnet": subnet(*it, node)}])).collect();
    let routes: Vec<_> = families.iter().map(|it| json!({"dst": pod_cidr(*it)})).collect();
    let bridge = json!({
        "cniVersion": "0.3.1", "name": "cbr0", "type": "bridge", "bridge": "cni0", "mtu": 1450,
        "isGateway": true, "isDefaultGateway": true, "hairpinMode": true, "ipMasq": false,
        "ipam": {"type": "host-local", "ranges": ranges, "routes": routes},
    });
    write_json(&node.file("etc/cni/flannel.json"), &bridge)
}

/// Returns flannel's forwarding and masquerading rules, as input for `iptables-restore`.
fn rules(family: Family, node: &KubeNode) -> String {
    let (cidr, own) = (pod_cidr(family), subnet(family, node));
    let multicast = if family == Family::V4 { "224.0.0.0/4" } else { "ff00::/8" };
    format!(
        "*filter\n\
         :FLANNEL-FWD - [0:0]\n\
         -A FORWARD -m comment --comment \"flanneld forward\" -j FLANNEL-FWD\n\
         -A FLANNEL-FWD -s {cidr} -j ACCEPT\n\
         -A FLANNEL-FWD -d {cidr} -j ACCEPT\n\
         COMMIT\n\
         *nat\n\
         :FLANNEL-POSTRTG - [0:0]\n\
         -A POSTROUTING -m comment --comment \"flanneld masq\" -j FLANNEL-POSTRTG\n\
         -A FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -j RETURN\n\
         -A FLANNEL-POSTRTG -s {own} -d {cidr} -j RETURN\n\
         -A FLANNEL-POSTRTG -s {cidr} -d {own} -j RETURN\n\
         -A FLANNEL-POSTRTG ! -s {cidr} -d {own} -j RETURN\n\
         -A FLANNEL-POSTRTG -s {cidr} ! -d {multicast} -j MASQUERADE --random-fully\n\
         -A FLANNEL-POSTRTG ! -s {cidr} -d {cidr} -j MASQUERADE --random-fully\n\
         COMMIT\n"
    )
}
