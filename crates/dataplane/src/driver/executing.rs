//! Carrying out what was planned, and what follows from a refusal.

use std::time::Instant;

use weft_host::collections::CollectTree;
use weft_netlink::thread::GATHER;

use super::{Driver, RETRY};
use crate::apply::{Indexes, OpError, apply};
use crate::model::Op;
use crate::plan::Plan;
use crate::{refusal, takeover, tunnels};

impl Driver {
    /// Carries a plan out; tells what that has changed.
    pub(super) fn execute(&mut self, plan: &Plan) -> Vec<Op> {
        if plan.ops.is_empty() {
            return Vec::new();
        }
        self.findings.news = true;
        crate::host_parameters::note(
            self.config.run_dir.as_deref(),
            &plan.ops,
            &self.seen.observed,
        );
        self.note_forwarding(&plan.ops);
        let mut indexes: Indexes = self
            .seen
            .observed
            .links
            .iter()
            .map(|(name, link)| (name.clone(), link.index))
            .collect_tree();
        if self.config.before.is_some() {
            takeover::before_routes_change(&mut self.sockets.nft, &plan.ops);
        }
        let observed = &mut self.seen.observed;
        let mut done = Vec::new();
        let failures = apply(&mut self.sockets.kernel, &mut indexes, &plan.ops, |op, changed| {
            observed.apply(op);
            done.extend(changed.then(|| op.clone()));
        });
        if !plan.ops.iter().all(Op::is_last_touch) {
            self.fast.forget();
        }
        for (name, link) in &mut observed.links {
            link.index = indexes.get(name).copied().unwrap_or(link.index);
        }
        // Somebody removed a pod's device since the last look, as an ADD that
        // follows a DEL does: nothing to complain about, only to look again.
        let (gone, mut failures): (Vec<_>, Vec<_>) =
            failures.into_iter().partition(|error| error.gone_host_end().is_some());
        if !gone.is_empty() {
            tracing::debug!(count = gone.len(), "devices of pods went since the last look");
            let names = gone.iter().filter_map(OpError::gone_host_end).map(str::to_owned);
            self.seen.observed.drop_host_ends(&names.collect_tree());
            self.schedule.reconcile_at = self.schedule.reconcile_at.min(Instant::now() + GATHER);
        }
        if !failures.is_empty() && !tunnels::are_as_seen(&self.seen.observed.links) {
            // To read the kernel takes a while. The next look puts back what somebody has deleted
            // since: that is no refusal.
            tracing::debug!(count = failures.len(), "a device of ours went since the last look");
            failures.clear();
            self.gather();
        }
        if self.config.lightweight && failures.iter().any(tunnels::is_unknown) {
            self.do_without_lightweight();
        }
        self.findings.errors = failures.iter().take(20).map(ToString::to_string).collect();
        if let Some(first) = failures.first() {
            if self.findings.said.is_news("changes", &first.to_string(), Instant::now()) {
                let (count, hint) = (failures.len(), refusal::condition(first).hint);
                tracing::warn!(count, error = %first, %hint, "the kernel refused changes");
            }
            self.schedule.reconcile_at = self.schedule.reconcile_at.min(Instant::now() + RETRY);
        }
        self.findings
            .conditions
            .insert("apply", failures.iter().take(1).map(refusal::condition).collect());
        done
    }

    /// From now on forwarding entries say where tunnels end.
    pub(crate) fn do_without_lightweight(&mut self) {
        tracing::info!(
            "this kernel has no lightweight tunnels (CONFIG_LWTUNNEL): forwarding entries do instead"
        );
        self.config.lightweight = false;
        self.schedule.reconcile_at = Instant::now();
    }

    /// Nothing stood in the way of a plan that was just carried out.
    pub(super) fn took(&self, plan: &Plan) -> bool {
        plan.conditions.is_empty() && (plan.ops.is_empty() || self.findings.errors.is_empty())
    }
}
