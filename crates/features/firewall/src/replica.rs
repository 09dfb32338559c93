//! Combines what this node has read with what the other nodes know, and decides when that is enough to act.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use weft_kube::objects::Labels;

use crate::history::{Digest, History, Revision, digest, list_changes};
use crate::members::{self, Reports};
use crate::plan::Request;
use crate::snapshot::{ReadFailure, Snapshot};
use crate::spec::Documents;
use crate::state::NodeState;

/// The digests of what a node knows.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Summary {
    /// `None` if the node has its own file, and so does not share its history.
    pub history: Option<Digest>,
    pub reports: Vec<u64>,
}

/// What differs from another node's [`Summary`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Difference {
    pub history: Option<History>,
    pub reports: Reports,
    /// Whether the sender knows all that the receiver needs to catch up.
    pub is_complete: bool,
}

/// The inputs of a plan that can change while the snapshot stays the same.
#[derive(Debug, Clone, PartialEq)]
struct PlanInputs {
    history: Digest,
    admin_ports: BTreeSet<u16>,
    is_rolled_back: bool,
    reported_rollbacks: BTreeSet<Digest>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Replica {
    pub name: String,
    /// Whether the objects come from the API server, so that all such nodes have the same history.
    pub is_shared: bool,
    pub state: NodeState,
    pub reports: Reports,
    /// Whether this run has learned what the other nodes know, or has given up.
    pub has_caught_up: bool,
    /// Snapshots from before this refresh are older than the history.
    pub awaited_refresh: u64,
    snapshot: Snapshot,
    /// The digests of the objects in the snapshot.
    requested: Revision,
    planned: Option<PlanInputs>,
}

fn identify(documents: &Documents) -> Revision {
    documents.iter().map(|(name, spec)| (name.clone(), digest(spec))).collect()
}

impl Replica {
    /// Creates the replica of a node whose objects come from the API server.
    pub(crate) fn shared(name: &str, state: NodeState) -> Self {
        Self { is_shared: true, ..Self::private(name, state) }
    }

    /// Creates the replica of a host that has its own file, or none.
    pub(crate) fn private(name: &str, state: NodeState) -> Self {
        Self { name: name.to_owned(), state, ..Self::default() }
    }

    pub(crate) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(crate) fn set_snapshot(&mut self, snapshot: Snapshot) {
        self.requested = snapshot.documents.as_ref().map_or_default(identify);
        self.snapshot = snapshot;
        self.invalidate_plan();
    }

    pub(crate) fn invalidate_plan(&mut self) {
        self.planned = None;
    }

    /// Returns true if the node must ask the other nodes before it can decide.
    pub(crate) fn must_catch_up(&self) -> bool {
        !self.has_caught_up
            && (self.snapshot.has_documents()
                || self.snapshot.failure == Some(ReadFailure::Forbidden))
    }

    /// Brings the state up to date, unless the node knows too little. It then keeps its rules. Returns true
    /// if this call has found out which rules the node should have.
    pub(crate) fn update(&mut self, admin_ports: BTreeSet<u16>, now_ms: u64) -> bool {
        self.state.history.prune(now_ms);
        if self.must_catch_up() || self.snapshot.refreshed < self.awaited_refresh {
            return false;
        }
        if let Some(documents) = self.find_confirmed_elsewhere() {
            let revision = identify(&documents);
            let specs = documents.values().map(|spec| (digest(spec), spec.to_string())).collect();
            self.state.history.confirm(&self.state.history.confirmed(), &revision, &specs, now_ms);
            if !self.is_shared {
                self.state.history.start_epoch(now_ms);
            }
        }
        let reported = self.reports.values().flat_map(|report| &report.rolled_back);
        let inputs = PlanInputs {
            history: self.state.history.digest(),
            admin_ports,
            is_rolled_back: self.state.is_rolled_back(),
            reported_rollbacks: reported.cloned().collect(),
        };
        if self.planned.as_ref() == Some(&inputs) {
            return false;
        }
        self.state.reported_rollbacks.clone_from(&inputs.reported_rollbacks);
        let has_decided = self.update_state(&inputs.admin_ports, now_ms);
        self.planned = Some(PlanInputs { history: self.state.history.digest(), ..inputs });
        has_decided
    }

    /// Returns false if it is still unknown which rules the node should have.
    fn update_state(&mut self, admin_ports: &BTreeSet<u16>, now_ms: u64) -> bool {
        let Snapshot { documents, failure, .. } = &self.snapshot;
        let all = self.snapshot.list_labels();
        let request = |documents| Request { documents, nodes: &all, admin_ports };
        // Without the CRD, no change can be waiting.
        self.state.stored.sum.take_if(|_| *failure == Some(ReadFailure::NoCrd));
        match (failure, documents, self.snapshot.labels_of(&self.name)) {
            (None, Some(documents), _) if documents.is_empty() => {
                self.has_caught_up |= self.is_shared;
                self.state.update(request(documents), &Labels::new(), now_ms);
            }
            (None, Some(documents), Some(labels)) => {
                self.state.update(request(documents), labels, now_ms);
            }
            (Some(ReadFailure::File(_)), ..) => {
                self.state.probation = None;
                self.state.plan = None;
            }
            (Some(ReadFailure::NoCrd | ReadFailure::Forbidden), ..)
                if self.state.history.confirmed().is_empty() =>
            {
                self.state.follow_history(&Labels::new());
            }
            // Without the CRD, the operator cannot correct an object, so only its deletion takes effect.
            (Some(ReadFailure::NoCrd), ..) => {}
            (Some(_), _, Some(labels)) => self.state.follow_history(labels),
            _ => return false,
        }
        true
    }

    /// Returns objects that are confirmed according to their status or another host, but not to the history.
    fn find_confirmed_elsewhere(&self) -> Option<Documents> {
        let requested =
            self.snapshot.documents.as_ref().filter(|_| self.snapshot.failure.is_none())?;
        let is_new = self.state.history.is_empty() && !self.state.has_inherited_rules();
        if self.is_shared {
            // All nodes may have lost their state.
            let parse = |(name, text): (&String, &String)| Some((name.clone(), text.parse().ok()?));
            return is_new
                .then(|| self.snapshot.confirmed_specs.iter().filter_map(parse).collect());
        }
        // The same file can be harmless on one host, and remove access on another.
        let confirmed = self.state.history.confirmed();
        let made_same_change =
            |recent: &Vec<Digest>| is_new || recent.contains(&digest(&confirmed));
        let is_confirmed = self.requested != confirmed
            && self.reports.values().any(|host| {
                host.versions == self.requested
                    && host.own_history.as_ref().is_some_and(made_same_change)
            });
        is_confirmed.then(|| requested.clone())
    }

    pub(crate) fn summarize(&self) -> Summary {
        Summary {
            history: self.is_shared.then(|| self.state.history.digest()),
            reports: members::summarize(&self.reports),
        }
    }

    pub(crate) fn compare(&self, other: &Summary) -> Difference {
        let history = &self.state.history;
        let differs =
            self.is_shared && other.history.as_ref().is_some_and(|it| *it != history.digest());
        Difference {
            history: differs.then(|| history.clone()),
            reports: members::list_differing(&self.reports, &other.reports),
            is_complete: self.has_caught_up && (self.is_shared || other.history.is_none()),
        }
    }

    /// Adds what another node knows. Returns true if the objects must be read again: the other node has
    /// confirmed a version that the snapshot lacks, and an outdated snapshot would look like an undo.
    #[must_use]
    pub(crate) fn merge(&mut self, difference: Difference, now_ms: u64) -> bool {
        members::merge(&mut self.reports, difference.reports);
        self.has_caught_up |= difference.is_complete;
        let Some(history) = difference.history.filter(|_| self.is_shared) else { return false };
        let previous = self.state.history.confirmed();
        self.state.history.merge(history, now_ms);
        let confirmed = self.state.history.confirmed();
        let mut changes = list_changes(&previous, &confirmed).into_iter();
        changes.any(|name| confirmed.get(&name) != self.requested.get(&name))
    }
}
