//! One node's part of the `agent firewall` commands.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde::{Deserialize, Serialize};
use weft_host::machine::now_ms;
use weft_netlink::uapi::IPPROTO_UDP;
use weft_proto::api::firewall::{FirewallMode, FirewallStatus};

use crate::connections::{Interfaces, age, first_packet, for_each_inbound};
use crate::denials::DENIAL_REASON;
use crate::engine::Engine;
use crate::filter::Packet;
use crate::listeners::{Listener, read_listeners};
use crate::report;
use crate::review::{Review, review};
use crate::snapshot::ReadFailure;
use crate::spec::Documents;
use crate::state::{MAX_PROBATION, MIN_PROBATION};
use crate::suggest::UsageReport;

/// A request to one node. Unless a [`Response`] names it, the response is the node's status.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Changes nothing.
    Status,
    /// Evaluates the requested rules, as if these objects were applied.
    Review(Documents),
    /// Puts the requested rules on probation for this many seconds, and ends `agent firewall off`.
    #[serde(rename = "start_trial")]
    StartProbation(u64),
    /// Asks whether an outside client has connected to an administration port during the probation.
    HasNewConnection,
    /// Confirms the rules on probation.
    Confirm,
    /// Ends the probation early.
    RollBack,
    /// Asks for the listeners and the connections that the rules do not allow.
    ReportUsage,
    /// Asks for the verdict on a packet.
    Evaluate(Packet),
}

/// The response to a [`Command`]. Its JSON has no tag, because the requester knows which type to expect.
#[derive(Debug, Clone, Serialize)]
#[serde(untagged)]
pub enum Response {
    /// `None` if the firewall is not configured.
    Status(Option<FirewallStatus>),
    /// The response to [`Command::Review`].
    Review(Review),
    /// The response to [`Command::HasNewConnection`].
    HasNewConnection(bool),
    /// The response to [`Command::ReportUsage`].
    Usage(UsageReport),
    /// The response to [`Command::Evaluate`], or `None` if the firewall is off.
    Decision(Option<Decision>),
}

/// The verdict of the rules in force on one packet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Decision {
    /// Whether the packet passes, as all do in audit mode.
    pub passes: bool,
    /// Whether the destination is an address of this node.
    pub is_for_node: bool,
    /// The reason, for the operator.
    pub message: String,
}

pub(crate) fn execute(
    engine: &mut Engine,
    command: Command,
    translated: Vec<Listener>,
) -> Result<Response> {
    engine.reconcile();
    match command {
        Command::Review(documents) => {
            return review(engine, &documents, &translated).map(Response::Review);
        }
        Command::HasNewConnection => {
            return has_new_connection(engine).map(Response::HasNewConnection);
        }
        Command::ReportUsage => return report_usage(engine, translated).map(Response::Usage),
        Command::Evaluate(packet) => return evaluate(engine, packet).map(Response::Decision),
        Command::Status => return Ok(Response::Status(report::status(engine))),
        Command::StartProbation(seconds) => start_probation(engine, Duration::from_secs(seconds))?,
        // After an error, the rules on probation may never have been in force.
        Command::Confirm if engine.error.is_some() => {}
        Command::Confirm => engine.commit(|state| {
            state.confirm(Instant::now(), now_ms());
            // `apply` has asked for consent.
            state.stored.unrestricted.clear();
        })?,
        Command::RollBack => engine.replica.state.probation = None,
    }
    engine.reconcile();
    Ok(Response::Status(report::status(engine)))
}

fn start_probation(engine: &mut Engine, duration: Duration) -> Result<()> {
    if engine.replica.snapshot().has_documents()
        && let Some(prerequisite) = engine.prerequisite()
    {
        bail!("the new rules must wait until {prerequisite}");
    }
    engine.replica.state.plan.as_ref().context("it has not read the NodeFirewalls and its Node")?;
    engine.remove_off_marker()?;
    let duration = duration.clamp(MIN_PROBATION, MAX_PROBATION);
    engine.commit(|state| state.start_probation(Instant::now(), duration))
}

fn has_new_connection(engine: &Engine) -> Result<bool> {
    let state = &engine.replica.state;
    // A login to a node whose rules stay the same proves nothing.
    let Some(probation) =
        state.probation.as_ref().filter(|it| it.candidate.rules != state.stored.confirmed)
    else {
        return Ok(false);
    };
    let (mut filter, mut is_found) = (engine.filter(&probation.candidate.rules), false);
    filter.admin_ports.extend(&engine.cluster.ssh_ports);
    for_each_inbound(&filter, |entry, input| {
        let packet = first_packet(entry);
        is_found |= age(entry).is_some_and(|age| age <= probation.started.elapsed())
            && filter.is_for_admin_port(packet)
            && filter.admit(packet, || input.to_owned()).is_some();
    })?;
    Ok(is_found)
}

fn report_usage(engine: &mut Engine, translated: Vec<Listener>) -> Result<UsageReport> {
    engine.observe()?;
    let (state, snapshot) = (&engine.replica.state, engine.replica.snapshot());
    // Most clusters lack the CRD.
    let is_fatal =
        |failure: &&ReadFailure| engine.is_active() || matches!(failure, ReadFailure::File(_));
    if let Some(failure) = snapshot.failure.as_ref().filter(is_fatal) {
        bail!("{failure}");
    }
    if let Some(error) = state.plan.iter().flat_map(|plan| plan.cluster.invalid.values()).next() {
        bail!("{error}");
    }
    if state.plan.is_none() && snapshot.has_documents() {
        bail!("it has not joined the cluster, or its Node does not exist");
    }
    let rules = state.plan.as_ref().map_or_default(|plan| plan.requested.rules.clone());
    let (filter, mut usage) = (engine.filter(&rules), engine.usage.clone());
    let mut interfaces = Interfaces::open()?;
    usage.retain_denied(&filter, |client| interfaces.toward(client));
    for_each_inbound(&filter, |entry, input| {
        if filter.admit(first_packet(entry), || input.to_owned()).is_none() {
            usage.record(first_packet(entry), &filter);
        }
    })?;

    let mut listeners = read_listeners()?;
    listeners.extend(translated.into_iter().map(|listener| Listener {
        address: listener.address.filter(|address| !engine.cluster.nodes.contains(address)),
        ..listener
    }));
    let vxlan = (IPPROTO_UDP, engine.cluster.vxlan_port);
    listeners.retain(|it| !filter.covers(it) && (it.protocol, it.port) != vxlan);
    let mut bridges = engine.host.virtual_bridges.clone();
    bridges.retain(|name| !filter.trusts_interface(name));
    let mut documents = snapshot.documents.clone().unwrap_or_default();
    documents.retain(|name, _| state.plan.as_ref().is_some_and(|plan| plan.objects.contains(name)));
    Ok(UsageReport {
        is_audited: state.in_force().mode == FirewallMode::Audit,
        is_enforcing: state.in_force().is_enforcing(),
        is_requester: false,
        warning: None,
        file: (!engine.replica.is_shared).then(|| engine.source.file_documents.borrow().clone()),
        documents,
        usage,
        listeners,
        ssh_ports: engine.cluster.ssh_ports.clone(),
        bridges,
    })
}

fn evaluate(engine: &Engine, packet: Packet) -> Result<Option<Decision>> {
    let filter = engine.filter(engine.replica.state.in_force());
    if filter.mode == FirewallMode::Off {
        return Ok(None);
    }
    let mut interfaces = Interfaces::open()?;
    let (passes, message) = match filter.admit(packet, || interfaces.toward(packet.from)) {
        Some(why) => (true, format!("the node firewall admits it: {why}")),
        None if filter.mode == FirewallMode::Audit => {
            (true, format!("{DENIAL_REASON}, but its mode is Audit"))
        }
        None => (false, DENIAL_REASON.to_owned()),
    };
    Ok(Some(Decision { passes, is_for_node: filter.is_for_node(packet), message }))
}
