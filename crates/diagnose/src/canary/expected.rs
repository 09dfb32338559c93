//! Remembers the checks that have passed on this node. A loss on such a path is an outage, also after a restart.

use std::collections::BTreeSet;

use weft_config::Config;
use weft_proto::Family;
use weft_proto::api::canary::{CanaryCheck, CanaryResult, CheckState, PodPath};

use super::sample::Need;
use super::state_file::StateFile;

const FILE: &str = "canary.json";
/// The paths that a healthy cluster may have closed.
const OPTIONAL_PATHS: [PodPath; 4] =
    [PodPath::ToHost, PodPath::Egress, PodPath::DefaultRoute, PodPath::VirtualIp];

/// The checks are stored without their peer, because the peers change.
pub(super) struct ExpectedChecks(StateFile<BTreeSet<CanaryCheck>>);

fn without_peer(check: &CanaryCheck) -> CanaryCheck {
    CanaryCheck { peer: None, ..*check }
}

impl ExpectedChecks {
    /// Reads the file. An exemption makes the node forget a check, so the operator can remove the exemption later.
    pub(super) fn open(config: &Config) -> Self {
        let consequence = "a path that has stopped working meanwhile is only a note";
        let checks: StateFile<BTreeSet<_>> =
            StateFile::open(config.state_dir.join(FILE), consequence);
        checks.lock().retain(|check| !config.canary_skip.contains(check));
        Self(checks)
    }

    pub(super) fn contains(&self, path: PodPath, family: Family) -> bool {
        self.0.lock().iter().any(|check| (check.path, check.family) == (path, family))
    }

    /// Returns what a loss means for a check other than `dns`.
    pub(super) fn need(&self, check: &CanaryCheck) -> Need {
        if OPTIONAL_PATHS.contains(&check.path) && !self.0.lock().contains(&without_peer(check)) {
            Need::Optional
        } else {
            Need::Required
        }
    }

    /// Adds the verified checks, and writes the file if it is out of date.
    pub(super) async fn record(&self, results: &[CanaryResult]) {
        let verified = results.iter().filter(|result| result.state == CheckState::Verified);
        self.0.lock().extend(verified.map(|result| without_peer(&result.check)));
        self.0.save().await;
    }
}
