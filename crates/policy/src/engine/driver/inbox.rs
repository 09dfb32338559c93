//! What others tell the thread: pods, policies and questions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use super::super::PolicyError;
use super::super::handle::{Applied, Command};
use super::{Driver, Stage};
use crate::conntrack::{Entry, Job};
use crate::nft::ended_flows::block_replies;
use crate::nft::hold::Held;
use crate::nft::layout::Families;
use crate::nft::model::Observed;
use crate::nft::track::Tracker;
use crate::objects::{LocalPod, PodRef, Text};
use crate::state::Delta;
use crate::world::Change;
use weft_host::collections::CollectTree;
use weft_host::lock;
use weft_netlink::thread;
use weft_proto::settings::UnknownPods;

impl Driver {
    pub(crate) fn inbox(&mut self) {
        thread::drain(&self.sockets.woken);
        let (families, changes, earlier, local, synced, remembered, generation, commands) = {
            let mut inbox = lock(&self.shared.inbox);
            (
                inbox.families.take(),
                std::mem::take(&mut inbox.changes),
                inbox.earlier.take(),
                inbox.local.take(),
                inbox.synced.take(),
                inbox.remembered,
                inbox.generation,
                std::mem::take(&mut inbox.commands),
            )
        };
        if let Some(families) = families {
            self.knowledge.world.set_families(families.v4, families.v6);
            self.knowledge.seen_world = None;
            self.widen(families);
        }
        if generation != self.knowledge.generation {
            self.knowledge.generation = generation;
            self.knowledge.remembered = remembered;
            let gone = earlier.map(|pods| self.take_local(&pods)).unwrap_or_default();
            if let Err(error) = self.take(changes, local, synced, gone) {
                self.failed(error);
            }
            self.publish_applied();
        }
        for command in commands {
            match command {
                Command::Explain(question, tell) => {
                    let _ = tell.send(self.knowledge.world.explain(&question));
                }
                Command::Refusals(tell) => {
                    let world = &self.knowledge.world;
                    let _ = tell.send(self.findings.drop_counters.recent(world, Instant::now()));
                }
                Command::Judge(entries, tell) => {
                    let _ = tell.send(self.deny_established(entries));
                }
                Command::Stop => self.stop = true,
            }
        }
    }

    /// Returns the connections that policy now denies, after blocking the replies of their flows.
    fn deny_established(&mut self, mut entries: Vec<Entry>) -> Vec<Entry> {
        if !matches!(self.rules.stage, Stage::Following(_)) {
            return Vec::new();
        }
        let state = self.knowledge.world.state();
        entries.retain_mut(|entry| {
            if entry.to_node {
                return !state.verdict_to_node(entry.from, entry.to, entry.flow).allowed();
            }
            let verdict = state.verdict(entry.from, entry.to, entry.flow);
            entry.denied_on_ingress = !verdict.ingress.allowed();
            !verdict.allowed()
        });
        let edit = block_replies(&entries);
        if !edit.is_empty()
            && let Err(error) = self.transact(&edit)
        {
            tracing::warn!(%error, "cannot block the replies of denied UDP flows");
        }
        entries
    }

    /// There are addresses of these families: what there is counts for them as well.
    fn widen(&mut self, more: Families) {
        let families = self.rules.families.with(more);
        if families == self.rules.families {
            return;
        }
        self.rules.families = families;
        if let Stage::Following(tracker) = &mut self.rules.stage {
            *tracker = Tracker::of(self.knowledge.world.state());
            // No delta leads there, and nobody else is to blame for the difference.
            (self.rules.table.in_sync, self.rules.settled) = (false, false);
            self.schedule.look_at = Instant::now();
        }
    }

    pub(crate) fn publish_applied(&self) {
        let mut unknown = BTreeMap::<Text, PodRef>::new();
        let state = self.knowledge.world.state();
        let judged = self.knowledge.remembered || matches!(self.rules.stage, Stage::Following(_));
        for (id, pod) in &self.knowledge.local {
            let Some(name) = &pod.pod else { continue };
            // What no policy could touch need not be known.
            let open = self.config.settings.unknown == UnknownPods::Allow;
            let closed = || pod.addresses.iter().any(|ip| state.subjects.contains_key(ip));
            let unknown_yet = !self.knowledge.world.is_known(id) && (open || closed());
            if unknown_yet || !judged && self.knowledge.new.contains(id) {
                unknown.insert(id.clone(), name.clone());
            }
        }
        self.shared.applied.send_replace(Applied {
            generation: self.knowledge.generation,
            error: self.findings.error.clone(),
            unknown: Arc::new(unknown),
            judged,
        });
    }

    /// The quick way: no look at the kernel.
    fn take(
        &mut self,
        mut changes: Vec<Change>,
        local: Option<Vec<LocalPod>>,
        synced: Option<bool>,
        mut gone: BTreeSet<IpAddr>,
    ) -> Result<(), PolicyError> {
        self.report_soon();
        if let Some(pods) = local {
            gone.extend(self.take_local(&pods));
            changes.insert(0, Change::AllLocal(pods));
        }
        self.knowledge.synced = synced.unwrap_or(self.knowledge.synced);
        self.place_new();
        self.knowledge.seen_world = None;
        let delta = if changes.is_empty() {
            Delta::default()
        } else {
            self.knowledge.world.apply_all(changes)
        };
        let mut job = Job { gone, ..Job::default() };
        let known = self.knowledge.synced && matches!(self.rules.stage, Stage::Holding(_));
        let result = match &mut self.rules.stage {
            Stage::Following(tracker) => {
                let edit = tracker.edit(&delta, self.rules.families);
                if self.config.drop_established {
                    job.changed = tracker.affected(&delta);
                }
                if self.rules.table.in_sync { self.write(&edit) } else { self.reconcile_full() }
            }
            _ if known => {
                self.rules.stage = Stage::Following(Tracker::of(self.knowledge.world.state()));
                if self.config.drop_established {
                    job.changed =
                        self.knowledge.world.state().subjects.keys().copied().collect_tree();
                }
                self.ask_for_strangers();
                self.rules.observed = Observed::default();
                self.rules.settled = false;
                tracing::info!(
                    restricted = self.knowledge.world.state().subjects.len(),
                    "initial policy sync complete"
                );
                self.reconcile_full()
            }
            Stage::Holding(_) => self.hold(),
            Stage::Waiting => Ok(()),
        };
        if let (false, Some(established)) = (job.is_empty(), &self.connections.established) {
            let _ = established.send(job);
        }
        result
    }

    /// Notes the leases; yields addresses that are no pod's any more.
    fn take_local(&mut self, pods: &[LocalPod]) -> BTreeSet<IpAddr> {
        let new: BTreeMap<Text, LocalPod> =
            pods.iter().map(|pod| (pod.id.clone(), pod.clone())).collect_tree();
        let old = std::mem::replace(&mut self.knowledge.local, new);
        let families =
            Families::of(self.knowledge.local.values().flat_map(|pod| pod.addresses.iter()));
        self.widen(families);
        let holder = |of: &BTreeMap<Text, LocalPod>| -> BTreeMap<IpAddr, Text> {
            let each = |(id, pod): (&Text, &LocalPod)| {
                pod.addresses.iter().map(|ip| (*ip, id.clone())).collect::<Vec<_>>()
            };
            of.iter().flat_map(each).collect_tree()
        };
        let holders = holder(&self.knowledge.local);
        // Also one that another pod got in the meantime.
        let mut gone: BTreeSet<IpAddr> = holder(&old)
            .into_iter()
            .filter(|(ip, id)| holders.get(ip) != Some(id))
            .map(|(ip, _)| ip)
            .collect_tree();
        let now: BTreeSet<IpAddr> = holders.into_keys().collect_tree();
        if matches!(self.rules.stage, Stage::Waiting) {
            // Leases of an earlier life keep what they have, also if that is nothing.
            let mut held = Held::of(&self.rules.observed);
            gone.extend(held.keep(&now));
            self.rules.stage = Stage::Holding(held);
        } else {
            let ids = self.knowledge.local.iter().filter(|(id, pod)| old.get(*id) != Some(*pod));
            self.knowledge.new.extend(ids.map(|(id, _)| id.clone()));
        }
        self.knowledge.new.retain(|id| self.knowledge.local.contains_key(id));
        if let Stage::Holding(held) = &mut self.rules.stage {
            gone.iter().for_each(|ip| held.renew(*ip));
            gone.extend(held.keep(&now));
        }
        gone
    }

    /// What pods that came in this life may do, while holding.
    fn place_new(&mut self) {
        let Stage::Holding(held) = &mut self.rules.stage else { return };
        let closed = self.config.settings.unknown == UnknownPods::Deny;
        for pod in self.knowledge.new.iter().filter_map(|id| self.knowledge.local.get(id)) {
            for ip in &pod.addresses {
                if self.knowledge.remembered {
                    held.renew(*ip);
                } else if closed && pod.pod.is_some() && !held.contains(*ip) {
                    held.close(*ip);
                }
            }
        }
    }
}
