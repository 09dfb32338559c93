//! Chooses a short label selector for a workload that still matches after a rollout or an upgrade.

use std::collections::{BTreeMap, BTreeSet};

use crate::identity::{
    APPLICATION_LABELS, GENERATED_VALUE, Identity, JOB_NAME_LABELS, Labels, STATEFUL_POD_LABEL,
    Workload,
};

/// The labels to try after [`APPLICATION_LABELS`].
const COMPONENT_LABELS: [&str; 3] =
    ["app.kubernetes.io/component", "app.kubernetes.io/instance", "component"];
/// Parts of the keys of labels that change with an upgrade or differ between replicas.
const UNSTABLE_KEY_PARTS: [&str; 8] = [
    "version",
    "revision",
    "chart",
    "hash",
    "checksum",
    "pod-index",
    "topology.kubernetes.io/",
    STATEFUL_POD_LABEL,
];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Requirement {
    Equals(String),
    Exists,
    DoesNotExist,
}

impl Requirement {
    fn matches(&self, value: Option<&String>) -> bool {
        match self {
            Self::Equals(expected) => value == Some(expected),
            Self::Exists => value.is_some(),
            Self::DoesNotExist => value.is_none(),
        }
    }
}

/// Requirements by label key.
pub(super) type Selector = BTreeMap<String, Requirement>;

/// Returns a selector for all pods of `workload`, and the other workloads that it cannot exclude.
/// `common` are the labels that all its pods have, and `neighbors` the identities in its namespace.
pub(super) fn choose_selector<'a>(
    workload: &Workload,
    common: &Labels,
    neighbors: &[&'a Identity],
) -> (Selector, BTreeSet<&'a Workload>) {
    let (own, mut others): (Vec<&Identity>, Vec<_>) =
        neighbors.iter().partition(|it| it.workload == *workload);
    let is_stable = |key: &str| !UNSTABLE_KEY_PARTS.iter().any(|it| key.contains(it));
    let rank =
        |key: &str| APPLICATION_LABELS.iter().chain(&COMPONENT_LABELS).position(|it| *it == key);
    let mut labels = Vec::from_iter(
        common.iter().filter(|(key, value)| is_stable(key) && *value != GENERATED_VALUE),
    );
    labels.sort_by_key(|(key, _)| {
        (JOB_NAME_LABELS.contains(&key.as_str()), rank(key).unwrap_or(usize::MAX))
    });
    let present =
        labels.into_iter().map(|(key, value)| (key.as_str(), Requirement::Equals(value.clone())));
    let is_job = common
        .contains_key(JOB_NAME_LABELS[0])
        .then_some((JOB_NAME_LABELS[0], Requirement::Exists));
    let mut absent =
        Vec::from_iter(others.iter().flat_map(|it| it.labels.keys()).map(String::as_str));
    absent.retain(|key| is_stable(key) && own.iter().all(|it| !it.labels.contains_key(*key)));
    absent.sort_by_key(|key| (rank(key).unwrap_or(usize::MAX), *key != JOB_NAME_LABELS[0], *key));

    let mut selector = Selector::new();
    for (key, requirement) in
        present.chain(is_job).chain(absent.into_iter().map(|it| (it, Requirement::DoesNotExist)))
    {
        let count = others.len();
        others.retain(|it| requirement.matches(it.labels.get(key)));
        if selector.is_empty() || others.len() < count {
            selector.insert(key.to_owned(), requirement);
        }
    }
    (selector, others.into_iter().map(|it| &it.workload).collect())
}
