//! Compares the pods' actual connectivity with a literal evaluation of the objects in the API
//! server.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::bail;
use serde_json::Value;
use weft_policy::state::Protocol;
use weft_tests::Result;
use weft_tests::policy::Objects;
use weft_tests::policy::naive::{self, Connection};
use weft_tests::policy_lab::{LabPod, PolicyLab, status};
use weft_tests::prober::Expect;

/// Maximum number of wrong cells in an error message.
const MAX_REPORTED_CELLS: usize = 6;

fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "TCP",
        Protocol::Udp => "UDP",
        Protocol::Sctp => "SCTP",
    }
}

/// Lists all objects that policy depends on.
pub(crate) fn list_objects(lab: &PolicyLab) -> Result<Objects> {
    Ok(Objects {
        pods: lab.api.list("pods", "")?,
        namespaces: lab.api.list("namespaces", "")?,
        nodes: lab.api.list("nodes", "")?,
        policies: lab.api.list("networkpolicies", "")?,
        cluster_policies: lab.api.list("clusternetworkpolicies", "")?,
    })
}

/// The result of probing a connectivity matrix.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MatrixResult {
    /// Number of cells that were probed.
    pub(crate) cells: usize,
    /// Number of cells that were correctly allowed.
    pub(crate) open: usize,
}

/// Waits until the agents have converged, then verifies every cell against the API server's
/// objects.
pub(crate) fn check(lab: &mut PolicyLab, what: &str) -> Result<MatrixResult> {
    lab.converge()?;
    compare(lab, what)
}

/// Verifies every cell against the API server's objects, without waiting.
pub(crate) fn compare(lab: &mut PolicyLab, what: &str) -> Result<MatrixResult> {
    let objects = list_objects(lab)?;
    compare_with(lab, what, &objects)
}

/// Verifies every cell against `objects`.
pub(crate) fn compare_with(
    lab: &mut PolicyLab,
    what: &str,
    objects: &Objects,
) -> Result<MatrixResult> {
    let open = std::cell::Cell::new(0);
    let allowed = |from: IpAddr, to: IpAddr, protocol, port| {
        let connection = Connection { from, to, protocol: protocol_name(protocol), port };
        // What a pod sends to its own address never leaves it.
        let allowed = from == to || naive::allowed(objects, connection);
        open.set(open.get() + usize::from(allowed));
        allowed
    };
    let expected = |from, to, protocol, port| {
        if allowed(from, to, protocol, port) { Expect::Allowed } else { Expect::Denied }
    };
    let (wrong, cells) = lab.compare(expected)?;
    if wrong.is_empty() {
        return Ok(MatrixResult { cells, open: open.get() });
    }
    let mut text = format!("{what}: {} of {cells} cells are wrong", wrong.len());
    for one in wrong.iter().take(MAX_REPORTED_CELLS) {
        let (protocol, port) = one.protocol_port;
        let happened =
            if one.reached { "allowed, but must be denied" } else { "denied, but must be allowed" };
        text.push_str(&format!(
            "\n{} ({}) to {} ({}) {port}/{}: {happened}\n{}",
            one.from,
            one.addresses.0,
            one.to,
            one.addresses.1,
            protocol_name(protocol),
            lab.explain(one)
        ));
    }
    for policy in objects.policies.iter().chain(&objects.cluster_policies) {
        text.push_str(&format!(
            "\n{} {}",
            policy["metadata"]["namespace"].as_str().unwrap_or("-"),
            describe_policy(policy)
        ));
    }
    bail!("{text}")
}

fn describe_policy(policy: &Value) -> String {
    format!("{}: {}", policy["metadata"]["name"].as_str().unwrap_or_default(), policy["spec"])
}

/// Verifies that no forbidden connection passes, although a pod has only just been attached. Allowed
/// connections need not work yet. Cells with an end in the namespace `changing` are skipped, because
/// its policies are being changed.
pub(crate) fn assert_no_forbidden_traffic(
    lab: &mut PolicyLab,
    changing: Option<&str>,
    what: &str,
) -> Result {
    let objects = list_objects(lab)?;
    let changing_addresses: BTreeSet<IpAddr> = lab
        .pods
        .iter()
        .filter(|(name, _)| changing.is_some_and(|m| name.split('/').next() == Some(m)))
        .flat_map(|(_, pod)| pod.addresses())
        .collect();
    let may_pass = |from: IpAddr, to: IpAddr, protocol, port| {
        let connection = Connection { from, to, protocol: protocol_name(protocol), port };
        from == to
            || changing_addresses.contains(&from)
            || changing_addresses.contains(&to)
            || naive::allowed(&objects, connection)
    };
    let (wrong, _) = lab.compare(|from, to, protocol, port| {
        if may_pass(from, to, protocol, port) { Expect::Either } else { Expect::Denied }
    })?;
    if let Some(one) = wrong.first() {
        let (protocol, port) = one.protocol_port;
        bail!(
            "{what}: {} to {} {port}/{}: allowed, but must be denied\n{}",
            one.from,
            one.to,
            protocol_name(protocol),
            lab.explain(one)
        );
    }
    Ok(())
}

/// Adds an object for a pod that the API server does not know, in a `namespace` that it does not
/// know either.
pub(crate) fn add_unknown_pod(objects: &mut Objects, namespace: &str, pod: &LabPod) {
    objects.pods.push(serde_json::json!({
        "metadata": { "namespace": namespace, "name": format!("stranger-{}", pod.address) },
        "spec": {}, "status": status(pod),
    }));
}

/// Adds a policy that isolates all pods of `namespace` in `directions`.
pub(crate) fn isolate_namespace(objects: &mut Objects, namespace: &str, directions: &[&str]) {
    objects.policies.push(serde_json::json!({
        "metadata": { "namespace": namespace, "name": "closed" },
        "spec": { "podSelector": {}, "policyTypes": directions },
    }));
}

/// Updates the address of a pod whose sandbox was recreated without the API server's knowledge.
pub(crate) fn update_pod_status(objects: &mut Objects, namespace: &str, name: &str, pod: &LabPod) {
    let same =
        |o: &&mut Value| o["metadata"]["namespace"] == namespace && o["metadata"]["name"] == name;
    if let Some(object) = objects.pods.iter_mut().find(same) {
        object["status"] = status(pod);
    }
}
