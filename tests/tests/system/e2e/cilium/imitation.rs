//! An imitation of Cilium with its chart's defaults, as far as they matter to its removal.
//!
//! Derive every change from Cilium, never from weft's guide. These are the sources in Cilium's repository:
//!
//! | Source | Behavior |
//! |---|---|
//! | `daemon/cmd/cni/config.go` | The agent writes its CNI file. With `cni-exclusive`, it watches the directory, restores that file, and renames all others |
//! | `plugins/cilium-cni/cni-uninstall.sh` | The `preStop` hook deletes the file only with `cni-uninstall`. The plugin binary always stays |
//! | The chart's `cilium-agent/daemonset.yaml` | An init container copies the ConfigMap, so a change needs a new pod. Another one leaves a file in `/etc/sysctl.d` |
//! | The chart's `values.yaml` | The grace period is 1 s. The operator taints a node whose agent is not running |
//!
//! Devices, routes and Service translation are in the kernel, so they outlive the agent until a reboot.
//! A bridge and nftables rules stand in for the eBPF programs.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use serde_json::{Value, json};
use weft_tests::kubernetes::images::TOOLBOX;
use weft_tests::kubernetes::kubectl::write_json;
use weft_tests::kubernetes::weft::NAMESPACE;
use weft_tests::kubernetes::{Family, KubeCluster, KubeNode, pods, reference};
use weft_tests::{Result, executables};

use crate::e2e::service_proxy::wait_for_rollout;
use crate::e2e::{CLUSTER_TIMEOUT, custom_resources};

pub(super) const CONFLIST: &str = "/etc/cni/net.d/05-cilium.conflist";
pub(super) const TAINT: &str = "node.cilium.io/agent-not-ready";
const GRACE_PERIOD_SECS: u64 = 1;

/// The agent. busybox has no inotify, so it polls. It polls once more when it is stopped, because the
/// real watcher reacts long before the kubelet sends SIGTERM.
const AGENT: &str = r#"
sync_files() {
    [ -e "$CONFLIST" ] || { echo "$NETWORK" >"$CONFLIST.new" && busybox mv "$CONFLIST.new" "$CONFLIST"; }
    [ "$exclusive" = true ] || return 0
    for file in "${CONFLIST%/*}"/*; do
        case $file in
        "$CONFLIST") ;;
        *.conf | *.conflist | *.json) busybox mv "$file" "$file.cilium_bak" ;;
        esac
    done
}
watch_once() { [ "$exclusive" != true ] || sync_files; }
exclusive=$(cat /settings/cni-exclusive)
trap 'watch_once; busybox rm /run/cilium/running; exit' TERM
/e2e-server serve 10256 8472 &
: >/run/cilium/running
sync_files
while sleep 0.5; do watch_once; done
"#;
const PRE_STOP: &str = r#"[ "$(cat /settings/cni-uninstall)" != true ] || busybox rm "$CONFLIST""#;
/// The plugin, which cannot attach a pod without the agent.
const PLUGIN: &str = r#"#!/bin/sh
if [ "$CNI_COMMAND" = ADD ] && [ ! -e /run/cilium/running ]; then
    echo '{"code": 999, "msg": "the agent of Cilium is not running"}'
    exit 1
fi
exec "${0%/*}/bridge" </etc/cni/cilium.json
"#;

/// Installs the imitation as the Helm release `cilium`, and waits until the nodes are ready.
pub(super) fn install(cluster: &KubeCluster) -> Result {
    for (index, node) in cluster.nodes().iter().enumerate() {
        install_host_files(node, index)?;
        node.netns().ip(&format!(
            "link add cilium_host up type bridge\naddr add 10.244.{index}.1/24 dev cilium_host\n"
        ))?;
        for (other, peer) in cluster.nodes().iter().enumerate().filter(|(at, _)| *at != index) {
            let route = format!("route add 10.244.{other}.0/24 via {}\n", peer.address(Family::V4));
            node.netns().ip(&route)?;
        }
        add_service_rule(node, Family::V4.api_service(), cluster.api(Family::V4))?;
    }
    // The operator creates the CRDs, so Helm does not remove them.
    let kinds = [
        ["CiliumNetworkPolicy", "ciliumnetworkpolicies", "Namespaced"],
        ["CiliumClusterwideNetworkPolicy", "ciliumclusterwidenetworkpolicies", "Cluster"],
    ];
    custom_resources::define(cluster.kubectl(), "cilium.io", "v2", &kinds)?;
    install_chart(cluster)?;
    wait_for_rollout(cluster, "daemonset/cilium")?;
    cluster.wait_ready(CLUSTER_TIMEOUT)?;
    check_watcher(cluster)
}

/// Checks that the agent restores its file, and renames another plugin's.
fn check_watcher(cluster: &KubeCluster) -> Result {
    let node = cluster.node(1);
    let other = node.file("etc/cni/net.d/99-other.conflist");
    fs::rename(node.file(CONFLIST), &other)?;
    let is_restored = || Ok(node.file(CONFLIST).exists() && !other.exists());
    cluster.kubectl().wait("Cilium's watcher", CLUSTER_TIMEOUT, is_restored).map(drop)
}

/// Taints a node, as the operator does if it sees that node's agent stop.
pub(super) fn taint(cluster: &KubeCluster, node: &str) -> Result<String> {
    cluster.kubectl().run(&["taint", "node", node, &format!("{TAINT}:NoSchedule")])
}

/// Adds a rule that stands in for Cilium's socket load balancer: it precedes all other Service rules,
/// and nothing updates or removes it.
pub(super) fn add_service_rule(
    node: &KubeNode,
    cluster_ip: IpAddr,
    endpoint: SocketAddr,
) -> Result {
    let chains = ["prerouting", "output"].map(|hook| {
        format!(
            "chain {hook} {{ type nat hook {hook} priority -190; \
             ip daddr {cluster_ip} meta l4proto tcp dnat to {endpoint}; }};"
        )
    });
    node.exec(&["nft", &format!("table ip cilium {{ {} }}", chains.concat())]).map(drop)
}

/// Returns the content of Cilium's CNI file.
pub(super) fn network() -> Value {
    json!({"cniVersion": "0.3.1", "name": "cilium", "plugins": [{"type": "cilium-cni"}]})
}

fn install_host_files(node: &KubeNode, index: usize) -> Result {
    reference::copy(node)?;
    executables::write(&node.file("opt/cni/bin/cilium-cni"), PLUGIN)?;
    fs::create_dir_all(node.file("etc/sysctl.d"))?;
    let sysctls = node.file("etc/sysctl.d/99-zzz-override_cilium.conf");
    fs::write(sysctls, "net.ipv4.conf.all.rp_filter = 0\n")?;
    let bridge = json!({
        "cniVersion": "0.3.1", "name": "cilium", "type": "bridge", "bridge": "cilium_host",
        "isDefaultGateway": true,
        "ipam": {"type": "host-local", "subnet": format!("10.244.{index}.0/24")},
    });
    write_json(&node.file("etc/cni/cilium.json"), &bridge)
}

fn install_chart(cluster: &KubeCluster) -> Result {
    let chart = cluster.directory().join("cilium-chart");
    fs::create_dir_all(chart.join("templates"))?;
    fs::write(chart.join("Chart.yaml"), "{apiVersion: v2, name: cilium, version: 1.0.0}")?;
    let objects = [
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "cilium-config", "namespace": NAMESPACE},
            "data": {"cni-exclusive": "true", "cni-uninstall": "false"},
        }),
        host_workload("DaemonSet", "cilium", agent_spec()),
        host_workload("DaemonSet", "cilium-envoy", pods::spec(&pods::idle())),
        host_workload("Deployment", "cilium-operator", pods::spec(&pods::idle())),
    ];
    for (index, object) in objects.iter().enumerate() {
        fs::write(chart.join(format!("templates/{index}.yaml")), object.to_string())?;
    }
    cluster.kubectl().run_shell(&format!("helm install cilium . -n {NAMESPACE}"), &chart).map(drop)
}

fn agent_spec() -> Value {
    let mount = |name: &str, path: &str| json!({"name": name, "mountPath": path});
    let mut spec = pods::spec(&json!({
        "name": "cilium-agent", "image": TOOLBOX, "command": ["sh", "-c", AGENT],
        "env": [
            {"name": "CONFLIST", "value": CONFLIST},
            {"name": "NETWORK", "value": network().to_string()},
        ],
        "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", PRE_STOP]}}},
        "volumeMounts": [
            mount("cni", "/etc/cni/net.d"), mount("run", "/run/cilium"), mount("copy", "/settings"),
        ],
    }));
    spec["initContainers"] = json!([{
        "name": "config", "image": TOOLBOX, "imagePullPolicy": "Never",
        "command": ["sh", "-c", "busybox cp -L /config/* /settings"],
        "volumeMounts": [mount("config", "/config"), mount("copy", "/settings")],
    }]);
    spec["volumes"] = json!([
        {"name": "cni", "hostPath": {"path": "/etc/cni/net.d"}},
        {"name": "run", "hostPath": {"path": "/run/cilium", "type": "DirectoryOrCreate"}},
        {"name": "config", "configMap": {"name": "cilium-config"}},
        {"name": "copy", "emptyDir": {}},
    ]);
    spec
}

fn host_workload(kind: &str, name: &str, mut spec: Value) -> Value {
    spec["hostNetwork"] = json!(true);
    spec["tolerations"] = json!([{"operator": "Exists"}]);
    spec["terminationGracePeriodSeconds"] = json!(GRACE_PERIOD_SECS);
    let mut workload = pods::workload(kind, name, None, &spec);
    workload["metadata"]["namespace"] = json!(NAMESPACE);
    workload
}
