//! What this node says of itself to the page.

use weft_proto::api::network::{NodeReport, Path, PathState, Pod};
use weft_proto::api::{LeaseInfo, MemberStatus, PolicyPod};

use super::meter::Measured;
use crate::daemon::App;

/// Most pods in a report.
const MOST_PODS: usize = 2000;

/// Its conditions and at most `most` paths, of those that are as bad as `at_least`.
pub(super) fn report(app: &App, at_least: PathState, most: usize, with_pods: bool) -> NodeReport {
    let mut status = app.build_status();
    let living = status.mesh.members.iter().filter(|member| !member.is_dead());
    let meter = &app.health.watching.meter;
    let all: Vec<Path> = living.map(|to| path(to, meter.measured(&to.overlay))).collect();
    let mut paths = Vec::new();
    use PathState::{Detour, Failing, Lossy, Ok, Unknown};
    // Of those that are well, the measured ones have most to tell.
    for state in [Failing, Lossy, Detour, Ok, Unknown].into_iter().filter(|it| *it >= at_least) {
        for measured in [true, false] {
            let fits =
                |path: &&Path| path.state == state && path.loss_percent.is_some() == measured;
            paths.extend(all.iter().filter(fits).take(most - paths.len()).cloned());
        }
    }
    let policies = status.policy.take().map(|policy| policy.pods).unwrap_or_default();
    NodeReport {
        underlay: std::mem::take(&mut status.node.underlay),
        leases: status.ipam.leases as u64,
        summary: status.into(),
        paths,
        pods: if with_pods { pods(app, &policies) } else { Vec::new() },
    }
}

fn path(to: &MemberStatus, measured: Option<Measured>) -> Path {
    let state = match (measured, to.overlay_ok) {
        (Some(Measured { failing: true, .. }), _) => PathState::Failing,
        // The agent's verdict lags behind a detour that has just begun to work.
        _ if to.via.is_some() => PathState::Detour,
        (_, Some(false)) => PathState::Failing,
        (Some(Measured { loss_percent: 1.., .. }), _) => PathState::Lossy,
        (None, None) => PathState::Unknown,
        _ => PathState::Ok,
    };
    let rtt = measured.and_then(|it| it.rtt?.as_micros().try_into().ok());
    Path {
        to: to.name.clone(),
        state,
        rtt_us: rtt.or(to.overlay_rtt_us),
        loss_percent: measured.map(|it| it.loss_percent),
        via: to.via.clone(),
        encrypted: to.encrypted,
    }
}

/// The pods of this node, each with its entry of `policies`.
pub(super) fn pods(app: &App, policies: &[PolicyPod]) -> Vec<Pod> {
    let pod = |lease: &LeaseInfo| {
        let first = lease.addresses.first();
        let policy = policies.iter().find(|pod| first.is_some_and(|ip| pod.addresses.contains(ip)));
        Pod {
            name: name_of(lease),
            addresses: lease.addresses.clone(),
            ingress: policy.map(|policy| policy.ingress.clone()),
            egress: policy.map(|policy| policy.egress.clone()),
            since_ms: lease.since_ms,
        }
    };
    let (leases, own) = (app.ipam.leases(), App::own_key());
    leases.iter().filter(|lease| lease.key != own).take(MOST_PODS).map(pod).collect()
}

/// That of its pod, or else the id of its container, shortened as runtimes do.
pub(crate) fn name_of(lease: &LeaseInfo) -> String {
    let id = lease.key.container_id.as_str();
    let short = id.get(..12).filter(|_| id.bytes().all(|byte| byte.is_ascii_hexdigit()));
    lease.pod.as_deref().or(short).unwrap_or(id).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_path_follows_probes_verdict_and_detour() {
        let state = |overlay_ok, via: Option<&str>, measured: Option<(u64, bool)>| {
            let member = crate::status::sample::status().mesh.members.remove(0);
            let to = MemberStatus { overlay_ok, via: via.map(str::to_owned), ..member };
            let measured = measured.map(|(loss_percent, failing)| Measured {
                rtt: None,
                loss_percent,
                failing,
            });
            path(&to, measured).state
        };
        assert_eq!(state(None, None, None), PathState::Unknown);
        assert_eq!(state(None, None, Some((0, false))), PathState::Ok);
        assert_eq!(state(Some(true), None, Some((5, false))), PathState::Lossy);
        assert_eq!(state(Some(true), None, Some((15, true))), PathState::Failing);
        // Only large packets die.
        assert_eq!(state(Some(false), None, Some((0, false))), PathState::Failing);
        assert_eq!(state(Some(false), Some("n3"), Some((15, false))), PathState::Detour);
        assert_eq!(state(Some(true), Some("n3"), Some((15, true))), PathState::Failing);
    }
}
