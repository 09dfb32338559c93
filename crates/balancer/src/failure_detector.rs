//! Finds the nodes whose kernel has stopped responding, so that new connections avoid their pods.
//!
//! Kubernetes takes almost a minute to notice that, and the mesh knows only about agents.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinSet;
use weft_host::machine::spawn_in;
use weft_overlay::addresses::same_family_pair;
use weft_overlay::connect::{CLOSED_PORT, try_tcp};

use crate::cluster::ClusterView;

/// The interval between rounds of probes, and the timeout of a probe.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// Number of nodes that are probed in turn in each round, in addition to the suspects.
const PROBES_PER_ROUND: usize = 8;
/// Number of consecutive lost probes after which a node counts as failed.
const FAILURE_THRESHOLD: u32 = 4;
/// If a node's agent still responds after this many lost probes, a firewall probably drops them.
const FIREWALL_THRESHOLD: u32 = 30;

pub(crate) struct FailureDetector {
    /// The number of consecutive lost probes of each node that has responded before.
    losses: BTreeMap<String, u32>,
    turn: usize,
}

impl FailureDetector {
    /// Takes the [`Self::probed_nodes`] of the agent's previous run, which may have failed since.
    pub(crate) fn new(probed_nodes: &BTreeSet<String>) -> Self {
        Self { losses: probed_nodes.iter().map(|name| (name.clone(), 0)).collect(), turn: 0 }
    }

    /// Returns the nodes that have answered a probe. A firewall may drop the probes to the others.
    pub(crate) fn probed_nodes(&self) -> BTreeSet<String> {
        self.losses.keys().cloned().collect()
    }

    /// Runs one round of probes, and returns the failed nodes. `suspects` are the nodes whose agent
    /// does not respond.
    pub(crate) async fn probe(
        &mut self,
        cluster: &ClusterView,
        suspects: &BTreeSet<String>,
    ) -> BTreeSet<String> {
        let (own, count) = (cluster.own_overlay(), cluster.members.len().max(1));
        self.turn = (self.turn + PROBES_PER_ROUND) % count;
        let mut probes = JoinSet::new();
        for (index, (name, member)) in
            cluster.members.iter().enumerate().filter(|(_, (name, _))| **name != cluster.me)
        {
            let is_suspect =
                self.losses.get(name).is_some_and(|lost| *lost > 0 || suspects.contains(name));
            let is_due = is_suspect || (index + self.turn) % count < PROBES_PER_ROUND;
            if let Some((from, to)) = same_family_pair(own, &member.overlay).filter(|_| is_due) {
                let name = name.clone();
                spawn_in(&mut probes, async move {
                    (name, try_tcp(&[from], (to, CLOSED_PORT).into(), PROBE_INTERVAL).await)
                });
            }
        }
        while let Some(Ok((name, outcome))) = probes.join_next().await {
            if outcome.is_reachable() {
                self.losses.insert(name, 0);
            } else if let Some(lost) = self.losses.get_mut(&name) {
                *lost = lost.saturating_add(1);
            }
        }
        self.losses.retain(|name, lost| {
            cluster.members.contains_key(name)
                && (*lost < FIREWALL_THRESHOLD || suspects.contains(name))
        });
        self.losses
            .iter()
            .filter(|(_, lost)| **lost >= FAILURE_THRESHOLD)
            .map(|(name, _)| name.clone())
            .collect()
    }
}
