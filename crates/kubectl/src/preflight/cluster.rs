//! Reads what the checks need to know about the cluster, and passes it to the agent as flags. A
//! temporary pod has no service account token, so it cannot ask the API server itself.

use weft_commands::PreflightArgs;
use weft_proto::controller_manager;
use weft_proto::unenforced_policy::{
    KINDS, Kind, MAX_PREFLIGHT_NAMES, Policy, UNACKNOWLEDGED_SELECTOR,
};

use crate::kubectl::{Kubectl, read_output, read_output_quietly};

const NODE_POD_CIDR_FLAG: &str = "--node-pod-cidr";
const POLICY_FLAG: &str = "--unenforced-policy";
/// The flags that agents before version 0.3.0 reject.
pub(super) const NEWER_FLAGS: [&str; 2] = [NODE_POD_CIDR_FLAG, POLICY_FLAG];

/// Returns the resources that the API server serves, each as `RESOURCE[.GROUP]`.
pub(super) fn list_resources(kubectl: &Kubectl) -> Vec<String> {
    // This command fails if any aggregated API is down, but still prints the other resources.
    let output = read_output_quietly(kubectl.command(&["api-resources", "-o", "name"]));
    output.lines().map(str::to_owned).collect()
}

/// Returns a flag for each policy that weft does not enforce, up to a limit per kind.
pub(super) fn policy_flags(kubectl: &Kubectl, resources: &[String]) -> Vec<String> {
    let kinds = KINDS.iter().filter(|kind| resources.contains(&kind.qualified_resource()));
    let policies = kinds.flat_map(|kind| list_policies(kubectl, kind));
    policies.map(|policy| format!("{POLICY_FLAG}={policy}")).collect()
}

fn list_policies(kubectl: &Kubectl, kind: &'static Kind) -> Vec<Policy> {
    let get = [&kind.qualified_resource(), "--all-namespaces", "-l", UNACKNOWLEDGED_SELECTOR];
    let list = kubectl.list(&get, "{.metadata.namespace}/{.metadata.name}");
    let Ok(rows) = read_output(list, "cannot list the policies") else {
        return vec![Policy { kind, name: None }];
    };
    let names = rows.lines().map(|row| row.trim_start_matches('/').to_owned());
    names.take(MAX_PREFLIGHT_NAMES + 1).map(|name| Policy { kind, name: Some(name) }).collect()
}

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
        (NODE_POD_CIDR_FLAG, node, &args.node_pod_cidr),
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
