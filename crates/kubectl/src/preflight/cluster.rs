//! Reads what the checks need to know about the cluster, and passes it to the agent as flags. A
//! temporary pod has no service account token, so it cannot ask the API server itself.

use weft_commands::PreflightArgs;
use weft_proto::controller_manager;

use crate::kubectl::{Kubectl, read_output_quietly};

/// Returns the flags for the cluster's pod and service CIDRs, except those that the user has given.
pub(super) fn cidr_flags(
    kubectl: &Kubectl,
    args: &PreflightArgs,
    is_before_install: bool,
) -> Vec<String> {
    let template = "jsonpath={.data.ClusterConfiguration}";
    let get = ["get", "configmap", "-n", "kube-system", "kubeadm-config", "-o", template];
    let kubeadm = read_output_quietly(kubectl.command(&get));
    let from_kubeadm = |key: &str| {
        let value = kubeadm.lines().find_map(|line| line.trim().strip_prefix(key))?;
        join_cidrs(&value.replace(['"', '\''], ""))
    };
    let pods = from_kubeadm("podSubnet:").or_else(|| read_controller_manager_cidrs(kubectl));
    let services = read_output_quietly(kubectl.list(&["servicecidrs"], "{.spec.cidrs[*]}"));
    let services = join_cidrs(&services).or_else(|| from_kubeadm("serviceSubnet:"));
    let needs_node = is_before_install && pods.is_none();
    let node = needs_node.then(|| read_node_pod_cidrs(kubectl)).flatten();
    let flags = [
        ("--cluster-cidr", pods, &args.cluster_cidr),
        ("--service-cidr", services, &args.service_cidr),
        ("--node-pod-cidr", node, &args.node_pod_cidr),
    ];
    let missing = flags.into_iter().filter(|(.., given)| given.is_empty());
    missing.filter_map(|(flag, found, _)| Some(format!("{flag}={}", found?))).collect()
}

fn read_controller_manager_cidrs(kubectl: &Kubectl) -> Option<String> {
    let pods = ["pods", "-n", "kube-system", "-l", controller_manager::POD_SELECTOR];
    let row = "{.spec.containers[*].command[*]} {.spec.containers[*].args[*]}";
    let commands = read_output_quietly(kubectl.list(&pods, row));
    commands.lines().find_map(|line| join_cidrs(controller_manager::find_cluster_cidr([line])?))
}

/// Returns the `podCIDRs` of the first Node that has any.
fn read_node_pod_cidrs(kubectl: &Kubectl) -> Option<String> {
    let nodes = read_output_quietly(kubectl.list(&["nodes"], "{.spec.podCIDRs[*]}"));
    nodes.lines().find_map(join_cidrs)
}

/// Separates the CIDRs in `text` by single commas. Returns `None` if there are none.
fn join_cidrs(text: &str) -> Option<String> {
    let cidrs = text.replace(',', " ").split_whitespace().collect::<Vec<_>>().join(",");
    (!cidrs.is_empty()).then_some(cidrs)
}
