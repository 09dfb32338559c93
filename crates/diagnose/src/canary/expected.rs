//! Remembers the checks that have worked, and whose target can vanish. Otherwise an outage that removes a
//! check would look like a node that never had it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;

use weft_config::Config;
use weft_host::{files, lock, machine};
use weft_proto::Family;
use weft_proto::api::canary::{CanaryCheck, CanaryResult, CheckState, PodPath};

const FILE: &str = "canary.json";
/// The other paths lose their target only with a setting, or with a change of the cluster's nodes.
const PATHS: [PodPath; 2] = [PodPath::DefaultRoute, PodPath::Dns];

pub(super) struct ExpectedChecks {
    path: PathBuf,
    checks: Mutex<BTreeSet<CanaryCheck>>,
}

impl ExpectedChecks {
    /// Reads the file. An exemption makes the node forget a check, so the operator can remove the exemption later.
    pub(super) fn open(config: &Config) -> Self {
        let path = config.state_dir.join(FILE);
        let consequence = "a default route or a DNS Service that is already gone is not reported";
        let mut checks: BTreeSet<CanaryCheck> =
            files::read_json_or_none(&path, consequence).unwrap_or_default();
        let count = checks.len();
        checks.retain(|check| !config.canary_skip.contains(check));
        if checks.len() < count {
            // `StateDirUnwritable` reports a failure.
            let _ = files::replace_json(&path, &checks);
        }
        Self { path, checks: checks.into() }
    }

    pub(super) fn contains(&self, path: PodPath, family: Family) -> bool {
        lock(&self.checks).iter().any(|check| (check.path, check.family) == (path, family))
    }

    /// Adds the verified checks. If the file cannot be written, the next call tries again.
    pub(super) async fn record(&self, results: &[CanaryResult]) {
        let mut checks = lock(&self.checks).clone();
        let count = checks.len();
        let verified = results.iter().filter(|result| result.state == CheckState::Verified);
        checks.extend(verified.map(|it| &it.check).filter(|it| PATHS.contains(&it.path)).cloned());
        if checks.len() == count {
            return;
        }
        let path = self.path.clone();
        let write = move || files::replace_json(&path, &checks).map(|()| checks);
        if let Ok(Ok(checks)) = machine::blocking(write).await {
            *lock(&self.checks) = checks;
        }
    }
}
