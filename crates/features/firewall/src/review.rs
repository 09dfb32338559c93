//! Predicts what a change would do on this node, for `firewall check` and `firewall apply`.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use weft_host::machine::now_ms;
use weft_overlay::connect::forbidden_reason;
use weft_proto::api::firewall::FirewallMode;
use weft_proto::names::BRIDGE;

use crate::connections::find_conflicts;
use crate::engine::Engine;
use crate::filter::Packet;
use crate::listeners::Listener;
use crate::plan::Request;
use crate::rules::{Loss, Protection, Rules};
use crate::snapshot::select_for_host;
use crate::spec::{Documents, KIND};
use crate::state::NodePlan;

/// The number of a node's addresses that the operator's machine probes.
const MAX_PROBED_ADDRESSES: usize = 6;

/// What a change would do on one node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Review {
    /// The mode after the change.
    pub mode: FirewallMode,
    /// Open connections that could not reconnect.
    pub conflicts: Vec<Packet>,
    /// The administration ports on the node's addresses, if the change removes access.
    pub admin_endpoints: Vec<SocketAddr>,
    /// The other effects that need the operator's consent.
    pub risks: Vec<String>,
    /// What is probably not meant, but does not stop the change.
    pub warnings: Vec<String>,
    /// Whether the reviewed objects differ from those in the API server.
    pub differs_from_stored: bool,
}

/// Reviews the requested objects, as if `proposed` were applied.
pub(crate) fn review(
    engine: &mut Engine,
    proposed: &Documents,
    translated: &[Listener],
) -> Result<Review> {
    engine.observe()?;
    let documents = combine(engine, proposed)?;
    let (NodePlan { cluster: plan, requested, .. }, immediate) =
        predict_plan(engine, &documents, proposed)?;
    let (state, new) = (&engine.replica.state, &requested.rules);
    let unused = plan.unused.iter().map(|name| format!("{KIND} {name} selects no node"));
    let mut review = Review {
        mode: new.mode,
        warnings: unused.chain(plan.invalid.into_values()).chain(new.list_warnings()).collect(),
        differs_from_stored: engine.replica.is_shared
            && engine.replica.snapshot().documents != Some(documents),
        ..Review::default()
    };
    review.risks.extend(state.list_unrestricted(new).iter().map(|ports| {
        format!(r#"it drops the source restriction of {ports}; if everyone is meant, write [0.0.0.0/0, "::/0"]"#)
    }));
    let old = &state.stored.confirmed;
    if old.compare(&immediate, &engine.admin_ports()) == Loss::AdminAccess {
        let notes = if old.protection() == Protection::Full {
            &mut review.risks
        } else {
            &mut review.warnings
        };
        notes.push(
            "it reduces administration access without probation, because it restores recent rules"
                .to_owned(),
        );
    }
    let old = state.stored.baseline();
    if old.compare(new, &[].into()) != Loss::Nothing {
        let (before, after) = (engine.filter(old), engine.filter(new));
        review.conflicts =
            find_conflicts(&before, &after).context("cannot read the conntrack table")?;
        let closed = translated
            .iter()
            .filter(|it| !after.covers(it) && (!old.is_enforcing() || before.covers(it)));
        review.warnings.extend(closed.filter_map(|Listener { address, port, owner, .. }| {
            Some(format!(
                "it closes port {port} of {owner}; to keep it open, add a rule with `to: [{}]`",
                (*address)?
            ))
        }));
        review.admin_endpoints = list_admin_endpoints(engine, new);
        for &port in &engine.cluster.ssh_ports {
            if old.opens_tcp_port(port) && !new.opens_tcp_port(port) {
                review
                    .risks
                    .push(format!("it closes SSH on port {port}; add that port to adminPorts"));
            }
        }
    }
    Ok(review)
}

/// Returns the objects that this node would read after the change.
fn combine(engine: &Engine, proposed: &Documents) -> Result<Documents> {
    if engine.observer.kube.is_none() && !proposed.is_empty() {
        return select_for_host(proposed.clone(), &engine.replica.name);
    }
    let snapshot = engine.replica.snapshot();
    if let Some(failure) = &snapshot.failure {
        bail!("{failure}");
    }
    let mut documents = snapshot.documents.clone().unwrap_or_default();
    if engine.replica.is_shared {
        documents.extend(proposed.clone());
    }
    Ok(documents)
}

/// Returns the plan, and the rules that would be in force without a probation.
fn predict_plan(
    engine: &Engine,
    documents: &Documents,
    proposed: &Documents,
) -> Result<(NodePlan, Rules)> {
    let (mut state, snapshot) = (engine.replica.state.clone(), engine.replica.snapshot());
    let labels = snapshot.labels_of(&engine.replica.name).context("its Node does not exist")?;
    let nodes = snapshot.list_labels();
    state.update(
        Request { documents, nodes: &nodes, admin_ports: &engine.admin_ports() },
        labels,
        now_ms(),
    );
    let plan = state.plan.take().context("it has no plan")?;
    // An invalid object does not keep the operator from applying others.
    let confirmed = &plan.cluster.confirmed;
    let has_other_change = !proposed.is_empty()
        || plan
            .cluster
            .requested
            .iter()
            .any(|(name, version)| confirmed.get(name) != Some(version));
    for (name, error) in &plan.cluster.invalid {
        ensure!(
            has_other_change && !proposed.contains_key(name) && !state.has_inherited_rules(),
            "{error}"
        );
    }
    // A sum takes access away only if a deleted object returns.
    let (confirmed, baseline) = (&state.stored.confirmed, state.stored.baseline());
    let immediate =
        if baseline.protection() > confirmed.protection() { baseline } else { confirmed };
    Ok((plan, immediate.clone()))
}

fn list_admin_endpoints(engine: &Engine, rules: &Rules) -> Vec<SocketAddr> {
    // The Node's addresses may include a public one that a router translates.
    let node =
        engine.replica.snapshot().nodes.as_ref().and_then(|all| all.get(&engine.replica.name));
    let mut addresses: Vec<IpAddr> = node.map_or_default(|node| node.addresses.clone());
    for (address, interface) in &engine.host.addresses {
        let is_internal = interface.starts_with(BRIDGE)
            || engine.host.private_bridges.contains(interface)
            || forbidden_reason((*address, 1).into()).is_some();
        if !is_internal && !addresses.contains(address) {
            addresses.push(*address);
        }
    }
    addresses.truncate(MAX_PROBED_ADDRESSES);
    let mut ports = engine.filter(rules).admin_ports;
    ports.extend(engine.replica.state.stored.confirmed.admin_ports());
    ports.extend(&engine.cluster.ssh_ports);
    let endpoints = |port| addresses.iter().map(move |address| SocketAddr::new(*address, port));
    ports.into_iter().flat_map(endpoints).collect()
}
