//! A machine that runs from a copy of another one's disk, beside it.
//!
//! Of two machines with one identity the others let in the one they know. That holds while the
//! original can be heard; what its pods use after a longer silence is the operator's risk
//! (`QUARANTINE`), who comes and stops the copy here before that.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::action::Action;
use super::agent::Agent;
use super::operator;
use super::world::World;
use weft_dataplane::model::Observed;

/// By then everybody it can reach has refused the copy.
const KNOWN: Duration = Duration::from_secs(10);
/// In a large cluster a node has connections with some of the others.
const CONNECTED: usize = 6;
/// Packets that are slower than this come too late for who is asked whether it is there.
const SLOW_US: u64 = 450_000;

/// See the module.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Copy {
    /// Whose disk it was.
    pub(crate) of: usize,
    since: Instant,
    /// When the original could last be heard by everybody.
    heard: Instant,
}

impl World {
    fn copies(&self) -> Vec<(usize, Copy)> {
        self.numbers().filter_map(|n| Some((n, self.node(n).copy?))).collect()
    }

    /// True while two machines are one node.
    pub(crate) fn has_copies(&self) -> bool {
        !self.copies().is_empty()
    }

    fn is_heard(&self, number: usize) -> bool {
        let up = self.agent(number).is_some_and(|agent| {
            !agent.process.is_stopped() && !agent.process.machine.disk.burnt()
        });
        let weather = self.network.weather();
        // Who asks whether it is there must get its answer.
        let answers = weather.delay_us.1 < SLOW_US && weather.mute == 0.0;
        up && answers && !self.network.is_apart(number)
    }

    /// The others know where it is: before that nothing tells a copy from a node that has moved.
    fn is_known(&self, number: usize, to: usize) -> bool {
        let Some(original) = self.agent(number) else { return false };
        let others = self.numbers().filter(|n| *n != number && *n != to);
        let others: Vec<_> = others.filter_map(|n| self.agent(n)).collect();
        let found = others.iter().filter(|a| a.mesh.has_found(&original.mesh)).count();
        found >= others.len().min(CONNECTED)
    }

    /// By its own ledger it has others to ask: the copy of a cluster's only node asks nobody.
    fn has_others(&self, number: usize) -> bool {
        let has = |agent: Arc<Agent>| {
            agent.consensus.ledger().members().any(|(node, _)| node != agent.me)
        };
        self.agent(number).is_some_and(has)
    }

    /// The disk of `of` is copied while its agent runs, and machine `to` starts from it.
    pub(crate) async fn copy(self: &Arc<Self>, of: usize, to: usize) {
        let known = self.is_heard(of) && self.is_known(of, to) && self.has_others(of);
        let possible = of != to && !self.has_copies() && known;
        if !possible || self.network.translates() || !operator::may_lose(self, to) {
            return;
        }
        self.trace.count("disks copied");
        self.reinstall(to).await;
        let (original, machine) = {
            let (of, to) = (self.node(of).machine.clone(), self.node(to).machine.clone());
            (of, to)
        };
        machine.disk.copy(&original.disk, &original.state_dir(), &machine.state_dir());
        let now = Instant::now();
        self.node(to).copy = Some(Copy { of, since: now, heard: now });
        self.start(to);
    }

    /// A machine gets another state directory and none of its pods.
    async fn reinstall(&self, number: usize) {
        self.wipe(number).await;
        let mut node = self.node(number);
        let run = node.machine.run_dir();
        node.machine.disk.wipe(&run);
        node.copy = None;
        node.pods.clear();
        node.kernel = Observed::default();
    }

    /// Machines that were copies become nodes of their own.
    pub(crate) async fn end_copies(self: &Arc<Self>) {
        for (number, copy) in self.copies() {
            self.trace.say(|| format!("n{number} is a copy of n{} no more", copy.of));
            self.reinstall(number).await;
            self.start(number);
        }
    }

    /// Ends copies whose original is not heard, or is about not to be.
    pub(crate) async fn tend_copies(self: &Arc<Self>, next: Option<Action>) {
        let quarantine = Duration::from_millis(self.schedule.quarantine_ms);
        for (number, copy) in self.copies() {
            let is_heard = self.is_heard(copy.of);
            if is_heard && let Some(copy) = &mut self.node(number).copy {
                copy.heard = Instant::now();
            }
            let over = match copy.since.elapsed() < KNOWN {
                true => !is_heard || next.is_some_and(Action::silences),
                false => !is_heard && copy.heard.elapsed() > quarantine / 2,
            };
            if over {
                return self.end_copies().await;
            }
        }
    }
}
