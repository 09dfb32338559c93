//! Describes the engine's state for `agent status`.

use std::time::Instant;

use weft_proto::api::firewall::FirewallStatus;
use weft_proto::api::{Condition, Health, Reason};

use crate::engine::{Engine, RequestError};
use crate::probation::{Hold, Phase};
use crate::rules::Rules;

/// Returns `None` if the firewall is not configured.
pub(crate) fn status(engine: &Engine) -> Option<FirewallStatus> {
    let problem = find_problem(engine);
    if problem.is_none() && !engine.is_active() {
        return None;
    }
    let probation = &engine.probation;
    let confirmed = Some(&probation.stored.confirmed).filter(|rules| !rules.is_off());
    let remaining = |deadline: Instant| deadline.saturating_duration_since(Instant::now());
    Some(FirewallStatus {
        mode: engine.written_mode,
        objects: engine.request.iter().flat_map(|it| it.documents.keys()).cloned().collect(),
        confirmed_digest: confirmed.map(Rules::digest),
        probation_s: probation.candidate().map(|(_, trial)| remaining(trial.deadline).as_secs()),
        members: engine.cluster.members.len(),
        denied_packets: engine.denied_packets,
        other_firewalls: Vec::new(),
        problem,
    })
}

/// Returns why the requested rules are not in force, or will not stay in force.
fn find_problem(engine: &Engine) -> Option<Condition> {
    let problem = |reason: Reason, message: &str, hint: Option<String>| {
        let hint = hint.unwrap_or_else(|| format!("see `agent explain {}`", reason.as_str()));
        Some(Condition::new(Health::Degraded, reason, format!("node firewall: {message}"), hint))
    };
    let config = &engine.observer.config;
    let program = if config.firewall_file.is_some() { "agent" } else { "kubectl weft" };
    let pending = |message: &str| {
        let hint = format!("review the NodeFirewall, then run `{program} firewall apply`");
        problem(Reason::FirewallPending, message, Some(hint))
    };
    let snapshot = engine.snapshots.borrow();
    let refusal = snapshot.refusal.as_ref().filter(|_| engine.is_active());
    if let Some(error) = engine.error.as_ref().or(refusal) {
        return problem(Reason::FirewallFailed, error, None);
    }
    let probation = &engine.probation;
    match &engine.request {
        Err(RequestError::Invalid(why)) => {
            let hint = "correct the NodeFirewall; until then, the confirmed rules stay in force";
            return problem(Reason::FirewallInvalid, why, Some(hint.to_owned()));
        }
        Err(RequestError::NotRead)
            if snapshot.has_documents() && (snapshot.nodes.is_some() || !engine.is_active()) =>
        {
            return problem(Reason::FirewallPending, "this node's Node is not listed yet", None);
        }
        _ if engine.is_turned_off => return pending("`agent firewall off` has turned it off"),
        _ => {}
    }
    match (probation.phase, probation.stored.held.as_ref().map(|(_, hold)| hold)) {
        (Phase::Trial(trial), _) if trial.is_automatic => None,
        (Phase::Trial(_), _) => {
            let hint = format!("over a new connection, run `{program} firewall confirm`");
            problem(Reason::FirewallPending, "the new rules are on probation", Some(hint))
        }
        (Phase::Ready, _) => {
            let prerequisite = engine.prerequisite.unwrap_or("their probation starts");
            problem(
                Reason::FirewallPending,
                &format!("the new rules wait until {prerequisite}"),
                None,
            )
        }
        (Phase::AwaitingPeer, _) | (_, Some(Hold::LosesAdminAccess)) => {
            pending("the new rules are not in force, because they could lock an administrator out")
        }
        (_, Some(Hold::OpenConnections(list))) => pending(&format!(
            "the new rules are not in force, because they would block connected clients: {list}"
        )),
        (_, Some(Hold::Unconfirmed)) => {
            pending("the new rules were not confirmed, and were rolled back")
                .map(|condition| Condition { reason: Reason::FirewallRolledBack, ..condition })
        }
        (Phase::Settled | Phase::Held, None) => None,
    }
}
