//! The agent settings and Kubernetes objects of `agent lab --failover`. Does no I/O.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, bail, ensure};
use serde_json::{Value, json};

use crate::args::Args;
use crate::topology::{NodePlan, Topology};

/// The port of the Service and of its pods.
pub(crate) const PORT: u16 = 80;

/// Rejects the options with which a failover cannot be shown.
pub(crate) fn validate(args: &Args, settings: &[(String, String)]) -> Result<()> {
    ensure!(args.nodes >= 2, "--failover needs a second node to take over: use --nodes 2 or more");
    ensure!(args.pods >= 1, "--failover needs pods for its Service: use --pods 1 or more");
    ensure!(
        !args.keep,
        "--failover cannot be used with --keep: the stand-in API server exits with this command"
    );
    let other_family_separator = if args.base.addr().is_ipv4() { ':' } else { '.' };
    ensure!(
        !args.range.contains(other_family_separator),
        "--failover needs --base and --range in a single IP family"
    );
    let reserved = ["KUBE", "LOAD_BALANCER", "SERVICE_PROXY", "EXPECT_NPC"];
    match settings.iter().find(|(name, _)| reserved.iter().any(|it| name.starts_with(it))) {
        Some((name, _)) => bail!("--set {name}: --failover controls this setting"),
        None => Ok(()),
    }
}

/// Returns the Service's LoadBalancer IP and port. The IP follows the gateway's, below the nodes'.
pub(crate) fn frontend(plan: &Topology) -> SocketAddr {
    let address = match plan.gateway {
        IpAddr::V4(gateway) => IpAddr::V4((gateway.to_bits() + 1).into()),
        IpAddr::V6(gateway) => IpAddr::V6((gateway.to_bits() + 1).into()),
    };
    SocketAddr::new(address, PORT)
}

pub(crate) fn agent_env(plan: &Topology, kubeconfig: &str) -> [(String, String); 4] {
    let pool = format!("{0}-{0}", frontend(plan).ip());
    [
        ("KUBECONFIG", kubeconfig),
        ("LOAD_BALANCER_RANGE", &pool),
        ("SERVICE_PROXY", "on"),
        // The stand-in has no Pod objects, and network policy denies unknown pods.
        ("EXPECT_NPC", "0"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
}

pub(crate) fn node(node: &NodePlan) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Node",
        "metadata": {"name": node.name, "uid": node.name},
        "spec": {},
        "status": {
            "addresses": [{"type": "InternalIP", "address": node.address}],
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    })
}

/// Returns the Service without a status, because the agents assign its LoadBalancer IP.
pub(crate) fn service(plan: &Topology) -> Value {
    // Addresses reserved for documentation are unlikely to overlap with `--range` or `--base`.
    let cluster_ip = if plan.gateway.is_ipv4() { "203.0.113.80" } else { "2001:db8:96::80" };
    json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "default", "name": "echo", "uid": "echo"},
        "spec": {
            "type": "LoadBalancer", "clusterIP": cluster_ip, "clusterIPs": [cluster_ip],
            "ports": [{"name": "echo", "protocol": "TCP", "port": PORT}],
        },
    })
}

/// Returns the Service's EndpointSlice, given the address and the node of each pod.
pub(crate) fn endpoint_slice<'a>(
    plan: &Topology,
    pods: impl Iterator<Item = (IpAddr, &'a str)>,
) -> Value {
    let endpoints = pods.map(|(address, node)| json!({"addresses": [address], "nodeName": node}));
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {
            "namespace": "default", "name": "echo",
            "labels": {"kubernetes.io/service-name": "echo"},
        },
        "addressType": if plan.gateway.is_ipv4() { "IPv4" } else { "IPv6" },
        "ports": [{"name": "echo", "protocol": "TCP", "port": PORT}],
        "endpoints": Vec::from_iter(endpoints),
    })
}
