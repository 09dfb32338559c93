//! Turns the canary's results into the condition `PodPathFailing`. Performs no I/O.

use std::collections::BTreeSet;

use weft_proto::api::canary::{CanaryCheck, CanaryResult, CanaryStatus, CheckState, PodPath};
use weft_proto::api::{Condition, Health, Reason};
use weft_status::canary::list_checks;

/// Returns the condition for the failing checks or, if there are none, for the lossy ones.
pub(crate) fn condition(status: &CanaryStatus) -> Option<Condition> {
    let worst = status.results.iter().map(|result| result.state).max()?;
    let quantity = match worst {
        CheckState::Failing => "",
        CheckState::Lossy => "some ",
        _ => return None,
    };
    let failing = || status.results.iter().filter(|result| result.state == worst);
    let paths = list_checks(&status.results, worst, CanaryCheck::describe_path);
    let mut message = format!("{quantity}new pod connections fail {}", paths.join(", "));
    let mut hint = "run `agent test`".to_owned();
    if let Some(location) = failing().find_map(|result| result.location.as_ref()) {
        message = format!("{message}. {}", location.message);
        hint.clone_from(&location.hint);
    }
    let works = |path: PodPath| {
        let mut of_path = status.results.iter().filter(|result| result.check.path == path);
        of_path.any(|result| result.state == CheckState::Verified)
    };
    // Nobody intends random loss, a broken NIC, or pods that reach no other pod.
    let may_be_intended = worst == CheckState::Failing
        && [PodPath::Local, PodPath::ToNode].into_iter().any(works)
        && failing().any(|result| result.check.path != PodPath::Offload);
    if may_be_intended {
        let exemption = |CanaryResult { check, .. }: &CanaryResult| {
            if works(check.path) { check.to_string() } else { check.path.as_str().to_owned() }
        };
        // The exemption of the tunnel covers the host's connections through it.
        let is_covered = |CanaryResult { check, .. }: &CanaryResult| {
            check.path == PodPath::FromHost
                && failing()
                    .any(|it| it.check == CanaryCheck { path: PodPath::ToNode, ..check.clone() })
        };
        let uncovered = failing().filter(|result| !is_covered(result));
        let exemptions = Vec::from_iter(BTreeSet::from_iter(uncovered.map(exemption)));
        hint = format!("{hint}. If this is intended, add {} to CANARY_SKIP", exemptions.join(","));
    }
    let subjects = BTreeSet::from_iter(failing().map(|result| result.check.path.as_str()));
    Some(Condition::new(Health::Degraded, Reason::PodPathFailing, message, hint).about(subjects))
}

#[cfg(test)]
mod tests {
    use weft_proto::Family;
    use weft_proto::api::canary::Transport;

    use super::CheckState::{Failing, Lossy, Verified};
    use super::*;

    fn condition_for(local: CheckState, egress: CheckState) -> Option<Condition> {
        let result = |(path, state)| {
            let check =
                CanaryCheck { path, peer: None, family: Family::V4, protocol: Transport::Tcp };
            CanaryResult { check, state, location: None, attempts: None }
        };
        let results = [(PodPath::Local, local), (PodPath::Egress, egress)].map(result).into();
        condition(&CanaryStatus { results, ..CanaryStatus::default() })
    }

    #[test]
    fn an_exemption_is_offered_only_for_a_failure_that_may_be_intended() {
        assert_eq!(condition_for(Verified, Verified), None);
        assert!(
            condition_for(Verified, Failing).unwrap().hint.ends_with("add egress to CANARY_SKIP")
        );
        assert!(!condition_for(Failing, Failing).unwrap().hint.contains("CANARY_SKIP"));
        let lossy = condition_for(Verified, Lossy).unwrap();
        assert_eq!(lossy.message, "some new pod connections fail out through SNAT");
        assert!(!lossy.hint.contains("CANARY_SKIP"));
    }
}
