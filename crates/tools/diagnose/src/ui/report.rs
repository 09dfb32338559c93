//! Builds this node's report for the web UI.

use weft_cluster::leases::own_key;
use weft_overlay::probe::meter::PathStats;
use weft_proto::api::network::{NodeReport, Path, PathState, Pod};
use weft_proto::api::{LeaseInfo, MemberStatus, PolicyPod};

use super::WebUi;
use crate::flows::pods::display_name;

/// Maximum number of pods that a node reports to the web UI.
const MAX_PODS: usize = 2000;

/// Returns this node's conditions and up to `max_paths` paths whose state is `at_least` or worse.
pub(super) fn build_report(
    ui: &WebUi,
    at_least: PathState,
    max_paths: usize,
    with_pods: bool,
) -> NodeReport {
    let mut status = ui.status.status();
    let live = status.mesh.members.iter().filter(|member| !member.is_dead());
    let all: Vec<Path> =
        live.map(|to| describe_path(to, ui.probes.path_stats(&to.overlay))).collect();
    let mut paths = Vec::new();
    use PathState::{Detour, Failing, Lossy, Ok, Unknown};
    // Within each state, list measured paths first, because they carry more information.
    for state in [Failing, Lossy, Detour, Ok, Unknown].into_iter().filter(|it| *it >= at_least) {
        for measured in [true, false] {
            let fits =
                |path: &&Path| path.state == state && path.loss_percent.is_some() == measured;
            paths.extend(all.iter().filter(fits).take(max_paths - paths.len()).cloned());
        }
    }
    let policies = status.policy.take().map_or_default(|policy| policy.pods);
    NodeReport {
        underlay: std::mem::take(&mut status.node.underlay),
        leases: status.ipam.leases as u64,
        canary: status.canary.take().filter(|_| with_pods),
        summary: status.into(),
        paths,
        pods: if with_pods { list_pods(ui, &policies) } else { Vec::new() },
    }
}

fn describe_path(to: &MemberStatus, measured: Option<PathStats>) -> Path {
    let state = match (measured, to.overlay_ok) {
        (Some(PathStats { failing: true, .. }), _) => PathState::Failing,
        // Check for a detour first, because the prober's verdict lags behind a detour that has just
        // started working.
        _ if to.via.is_some() => PathState::Detour,
        (_, Some(false)) => PathState::Failing,
        (Some(PathStats { loss_percent: 1.., .. }), _) => PathState::Lossy,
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

/// Returns the pods of this node, each with its entry from `policies`.
pub(super) fn list_pods(ui: &WebUi, policies: &[PolicyPod]) -> Vec<Pod> {
    let pod = |lease: &LeaseInfo| {
        let first = lease.addresses.first();
        let policy = policies.iter().find(|pod| first.is_some_and(|ip| pod.addresses.contains(ip)));
        Pod {
            name: display_name(lease),
            addresses: lease.addresses.clone(),
            ingress: policy.map(|policy| policy.ingress.clone()),
            egress: policy.map(|policy| policy.egress.clone()),
            since_ms: lease.since_ms,
        }
    };
    let (leases, own) = (ui.ipam.leases(), own_key());
    leases.iter().filter(|lease| lease.key != own).take(MAX_PODS).map(pod).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_of_a_path_follows_probes_verdict_and_detour() {
        let state = |overlay_ok, via: Option<&str>, measured: Option<(u64, bool)>| {
            let member = weft_testkit::sample::status().mesh.members.remove(0);
            let to = MemberStatus { overlay_ok, via: via.map(str::to_owned), ..member };
            let measured = measured.map(|(loss_percent, failing)| PathStats {
                rtt: None,
                loss_percent,
                failing,
            });
            describe_path(&to, measured).state
        };
        assert_eq!(state(None, None, None), PathState::Unknown);
        assert_eq!(state(None, None, Some((0, false))), PathState::Ok);
        assert_eq!(state(Some(true), None, Some((5, false))), PathState::Lossy);
        assert_eq!(state(Some(true), None, Some((15, true))), PathState::Failing);
        // Only large packets are lost.
        assert_eq!(state(Some(false), None, Some((0, false))), PathState::Failing);
        assert_eq!(state(Some(false), Some("n3"), Some((15, false))), PathState::Detour);
        assert_eq!(state(Some(true), Some("n3"), Some((15, true))), PathState::Failing);
    }
}
