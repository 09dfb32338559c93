//! Renders the canary's section of the status, and its metric.

use std::collections::BTreeMap;

use weft_host::text::sanitize;
use weft_proto::api::canary::{CanaryCheck, CanaryResult, CanaryStatus, CheckState};

use crate::metrics_writer::{MetricsWriter, flag};

/// Lists the checks that are in `state`. A path's description stands for all of its checks, unless some
/// follow it in parentheses.
pub fn list_checks(
    results: &[CanaryResult],
    state: CheckState,
    describe: fn(&CanaryCheck) -> String,
) -> Vec<String> {
    let paths = results.chunk_by(|a, b| describe(&a.check) == describe(&b.check));
    let describe_path = |path: &[CanaryResult]| {
        let selected = path.iter().filter(|result| result.state == state);
        let labels = Vec::from_iter(selected.map(|result| result.check.labels()[1..].join("/")));
        let name = describe(&path.first()?.check);
        match labels.len() {
            0 => None,
            count if count == path.len() => Some(name),
            _ => Some(format!("{name} ({})", labels.join(", "))),
        }
    };
    paths.filter_map(describe_path).collect()
}

/// Returns one line for each state, with the paths that are in it.
pub fn summary_lines(status: &CanaryStatus) -> Vec<String> {
    if let Some(reason) = &status.idle_reason {
        return vec![format!("not measuring: {}", sanitize(reason))];
    }
    let name = |check: &CanaryCheck| match &check.peer {
        Some(peer) => format!("{} {}", check.path.as_str(), sanitize(peer)),
        None => check.path.as_str().to_owned(),
    };
    let line = |(state, label)| {
        let checks = list_checks(&status.results, state, name);
        (!checks.is_empty()).then(|| format!("{label}: {}", checks.join(", ")))
    };
    let states = [
        (CheckState::Failing, "FAILING"),
        (CheckState::Retrying, "retrying"),
        (CheckState::Verified, "verified"),
        (CheckState::Untested, "not tested"),
    ];
    states.into_iter().filter_map(line).collect()
}

pub(crate) fn write_metrics(out: &mut MetricsWriter, status: &CanaryStatus) {
    let mut is_up = BTreeMap::new();
    for result in status.results.iter().filter(|result| result.state != CheckState::Untested) {
        *is_up.entry(result.check.labels()).or_insert(true) &= result.state != CheckState::Failing;
    }
    if is_up.is_empty() {
        return;
    }
    let name = "weft_canary_path_up";
    let help =
        "0 if the canary's new connections fail on this path. Untested paths have no sample.";
    out.header(name, "gauge", help);
    for ([path, family, protocol], is_up) in is_up {
        out.sample(
            name,
            &[("path", path), ("family", family), ("protocol", protocol)],
            flag(is_up),
        );
    }
}
