//! Another machine runs as this node, from a copy of its state directory.
//!
//! Both have the key, the blocks and the seat among the voters. So each would give out addresses
//! that the other has given out already, and with two that vote from one seat there could be two
//! majorities. The mesh finds out which of them is let in by the others (``weft_mesh``); the
//! other one gives out nothing and does not vote. That outlives the agent, as a file.
//!
//! Nor does a node give out addresses before it knows what it still owns: it may have been removed
//! while it was off, and its blocks may be others' by now. What follows from what others say is
//! decided in [`admission`](super::admission).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use weft_proto::id::NodeId;

use super::admission::{AdmissionState, Facts, Stage, patience};
use crate::consensus::ConsensusHandle;
use crate::leases::{ASKING, Gate, IpamService};
use weft_host::rate_limit::LogDedup;
use weft_host::{files, machine};
use weft_mesh::{DuplicateIdentity, MeshHandle};

/// Name of the file in STATE_DIR.
const FILE: &str = "copied.json";
/// Between two tries to write the file.
const AGAIN: Duration = Duration::from_secs(1);
/// What an operator can do, whichever of the two is the right one.
pub const HINT: &str = "decide which machine is to be this node, and stop the other, or give that one \
     its own NODE_NAME and an empty STATE_DIR. This one goes on by itself once the others let it \
     in: they do when the other has been silent for QUARANTINE";

/// What an earlier life was told.
pub fn recall(state_dir: &Path) -> Option<DuplicateIdentity> {
    let path = state_dir.join(FILE);
    files::read_json_or_none(&path, "it counts as absent")
}

fn keep(state_dir: &Path, duplicate: Option<&DuplicateIdentity>) -> std::io::Result<()> {
    let path = state_dir.join(FILE);
    match duplicate {
        Some(duplicate) => files::replace_json(&path, duplicate),
        None => match files::remove(&path) {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => Ok(()),
        },
    }
}

/// What the file says, as far as it could be written.
#[derive(Debug, Default)]
struct Kept {
    /// By whose word it is what it is.
    by: Option<Option<NodeId>>,
    /// When writing failed last.
    failed: Option<Instant>,
    said: LogDedup,
}

impl Kept {
    /// When to write what this word makes of it; `None` if that is there.
    fn due(&self, by: Option<NodeId>, now: Instant) -> Option<Instant> {
        let at = self.failed.map_or(now, |failed| now.max(failed + AGAIN));
        (self.by != Some(by)).then_some(at)
    }

    /// How writing it went; what is to be said of that.
    fn outcome(
        &mut self,
        by: Option<NodeId>,
        result: Result<(), String>,
        now: Instant,
    ) -> Option<String> {
        match result {
            Ok(()) => {
                *self = Self { by: Some(by), ..Self::default() };
                None
            }
            Err(why) => {
                self.failed = Some(now);
                self.said.is_news(FILE, &why, now.into_std()).then_some(why)
            }
        }
    }
}

/// The sentence of everything that is refused for it.
fn refusal(node: &str, duplicate: &DuplicateIdentity) -> String {
    format!(
        "node `{node}` gives out no addresses here: another machine runs with a copy of its state \
         directory, and the pods of both would get the same ones. LogDedup by {}; {HINT}",
        duplicate.message
    )
}

/// What others think of this node.
pub trait IdentitySource: Send + Sync {
    /// Told whenever this node has to give way to another machine, or need not any more.
    fn duplicate_identity(&self) -> watch::Receiver<Option<DuplicateIdentity>>;
    /// Some peer has let this node in for sure.
    fn is_admitted(&self) -> bool;
    /// Who has let it in for sure, or refused it as a copy.
    fn peers_with_verdict(&self) -> BTreeSet<NodeId>;
}

impl IdentitySource for MeshHandle {
    fn duplicate_identity(&self) -> watch::Receiver<Option<DuplicateIdentity>> {
        Self::duplicate_identity(self)
    }

    fn is_admitted(&self) -> bool {
        Self::is_admitted(self)
    }

    fn peers_with_verdict(&self) -> BTreeSet<NodeId> {
        Self::peers_with_verdict(self)
    }
}

/// Keeps this node from what only one of two machines may do.
pub struct Guard {
    /// Name of this node.
    pub node_name: String,
    /// `STATE_DIR`.
    pub state_dir: PathBuf,
    /// What the others say.
    pub mesh: Arc<dyn IdentitySource>,
    /// The votes of this node.
    pub consensus: ConsensusHandle,
    /// The addresses of this node.
    pub ipam: Arc<IpamService>,
    /// Between the agent's last life and this one, its blocks may have been given to others: it was
    /// off for long enough, or nobody knows for how long, as after a reboot.
    pub was_off: bool,
}

impl Guard {
    /// Before anything is given out, and before anybody can ask for a vote. A node that has
    /// others to ask does so first.
    pub fn close(&self, me: NodeId) {
        let others = self.consensus.ledger().members().any(|(node, _)| node != me);
        if others || self.mesh.duplicate_identity().borrow().is_some() {
            self.consensus.set_silent(true);
            self.ipam.set_gate(Gate::Asking);
        }
    }

    /// True once every other voter has said what it thinks of this node.
    fn all_voters_heard(&self) -> bool {
        let words = self.mesh.peers_with_verdict();
        let others = self.consensus.fellow_voters();
        others.is_some_and(|others| others.iter().all(|node| words.contains(node)))
    }

    fn facts(&self, age: Duration, duplicate: bool) -> Facts {
        Facts {
            age,
            patience: patience(self.was_off, &self.consensus.ledger(), machine::now_ms()),
            duplicate,
            let_in: self.mesh.is_admitted(),
            voters_heard: self.all_voters_heard(),
            caught_up: self.consensus.has_caught_up(),
        }
    }

    /// Runs as long as the agent. `show` is told of every change.
    pub async fn run(self, show: impl Fn(Option<&DuplicateIdentity>)) {
        let start = Instant::now();
        let mut duplicate = self.mesh.duplicate_identity();
        let mut admission = AdmissionState::new(self.ipam.gate() == Gate::Asking);
        let mut shown = None;
        let mut kept = Kept::default();
        loop {
            let now = duplicate.borrow_and_update().clone();
            let facts = self.facts(start.elapsed(), now.is_some());
            let before = admission.stage;
            admission = admission.after(&facts);
            if before == Stage::KeptOut && admission.stage != before {
                self.consensus.forget_told();
            }
            match (before, admission.stage) {
                (Stage::Asking, Stage::Waiting) => {
                    tracing::warn!("no other node answers yet: {ASKING}");
                }
                (_, Stage::Open) if before != Stage::Open && !facts.let_in => {
                    tracing::info!("no other node answers; going on from what this node owns");
                }
                _ => {}
            }
            self.consensus.set_silent(admission.is_silent());
            let gate = match (&now, admission.stage) {
                (Some(duplicate), _) => Gate::Closed(refusal(&self.node_name, duplicate)),
                (None, Stage::Open) => Gate::Open,
                (None, _) => Gate::Asking,
            };
            if self.ipam.gate() != gate {
                self.ipam.set_gate(gate);
            }
            if shown.as_ref() != Some(&now) {
                show(now.as_ref());
                shown = Some(now.clone());
            }
            let by = now.as_ref().map(|duplicate| duplicate.by);
            let mut due = kept.due(by, Instant::now()).filter(|_| admission.stage != Stage::Asking);
            if due.is_some_and(|at| at <= Instant::now()) {
                let (dir, what) = (self.state_dir.clone(), now);
                let result = match machine::blocking(move || keep(&dir, what.as_ref())).await {
                    Ok(result) => result.map_err(|e| e.to_string()),
                    Err(e) => Err(e.to_string()),
                };
                if let Some(why) = kept.outcome(by, result, Instant::now()) {
                    let path = self.state_dir.join(FILE);
                    tracing::warn!("{}: {why}; a restart will not know of it", path.display());
                }
                due = kept.due(by, Instant::now());
            }
            let pause = admission.pause();
            tokio::select! {
                changed = duplicate.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                () = tokio::time::sleep_until(due.unwrap_or(start)), if due.is_some() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use weft_proto::id::ClusterId;
    use weft_proto::ledger::Op;
    use weft_proto::wire::v1::LedgerHead;

    use super::super::admission::ASK_LONGER;
    use super::*;
    use crate::consensus::inspect::leave_ledger;
    use crate::consensus::tests::{Node, World, until};
    use crate::consensus::{Founding, RecoverError};
    use crate::leases::journal::Journal;
    use weft_testkit::TempDir;
    use weft_testkit::ledger::{join, ledger_of};

    /// What peers say of this node, and whether one lets it in.
    struct Peers(watch::Sender<Option<DuplicateIdentity>>, AtomicBool);

    impl IdentitySource for Peers {
        fn duplicate_identity(&self) -> watch::Receiver<Option<DuplicateIdentity>> {
            self.0.subscribe()
        }

        fn is_admitted(&self) -> bool {
            self.1.load(Ordering::Relaxed)
        }

        fn peers_with_verdict(&self) -> BTreeSet<NodeId> {
            BTreeSet::new()
        }
    }

    fn guard(node: &Node, mesh: Arc<Peers>, was_off: bool) -> Guard {
        let state_dir = node.dir.to_path_buf();
        let (journal, found) = Journal::open(&state_dir.join("leases.json")).unwrap();
        Guard {
            node_name: node.name.clone(),
            state_dir,
            mesh,
            consensus: node.h().clone(),
            ipam: IpamService::new(node.id, Duration::ZERO, journal, &found),
            was_off,
        }
    }

    #[tokio::test]
    async fn who_was_kept_out_learns_first_what_it_still_owns() {
        let world = World::default();
        let mut node = world.node(1, Founding::Observer);
        world.start(&mut node).await.unwrap();
        let peer = NodeId([3; 16]);
        let duplicate = DuplicateIdentity { by: peer, message: "`n3` at 192.0.2.3: no".into() };
        let mesh = Arc::new(Peers(watch::Sender::new(Some(duplicate)), true.into()));
        let guard = guard(&node, Arc::clone(&mesh), true);
        let (consensus, ipam) = (guard.consensus.clone(), Arc::clone(&guard.ipam));
        let cluster = Some(ClusterId([7; 16]));
        let tell = || consensus.on_head(peer, LedgerHead { cluster, index: 0 });
        tell();
        assert!(consensus.has_caught_up());
        guard.close(node.id);
        tokio::spawn(guard.run(|_| {}));
        let closed = || matches!(ipam.gate(), Gate::Closed(_));
        until("the gate is closed", closed).await;
        mesh.0.send_replace(None);
        until("it is let in", || !closed()).await;
        assert_eq!(ipam.gate(), Gate::Asking, "what was said before it was kept out is old");
        tell();
        until("the gate is open", || ipam.gate() == Gate::Open).await;
    }

    /// Its blocks may be others' by now if it was off for longer than they rest. Where it was not,
    /// the ledger is mostly as old, and nothing has to wait for that.
    #[tokio::test(start_paused = true)]
    async fn who_was_off_for_long_gives_out_nothing_before_it_is_heard() {
        // The ledger's entries are of 1970.
        let cases = [(u64::MAX, true, false), (60_000, true, true), (60_000, false, false)];
        for (quarantine_ms, was_off, waits) in cases {
            let world = World::default();
            let mut node = world.node(1, Founding::Observer);
            let (peer, cluster) = (NodeId([3; 16]), ClusterId([7; 16]));
            let ranges = vec![node.ranges.parse().unwrap()];
            let members = [join(node.id, "n1", &ranges), join(peer, "n3", &ranges)];
            let found = Op::Found { cluster, ranges, quarantine_ms };
            let ledger = ledger_of([found].into_iter().chain(members));
            leave_ledger(&node.dir, node.id, &ledger).unwrap();
            world.start(&mut node).await.unwrap();
            let mesh = Arc::new(Peers(watch::Sender::new(None), false.into()));
            let guard = guard(&node, Arc::clone(&mesh), was_off);
            let (consensus, ipam) = (guard.consensus.clone(), Arc::clone(&guard.ipam));
            guard.close(node.id);
            tokio::spawn(guard.run(|_| {}));
            tokio::time::sleep(Duration::from_secs(5)).await;
            assert_eq!(ipam.gate(), if waits { Gate::Asking } else { Gate::Open });
            tokio::time::sleep(ASK_LONGER).await;
            assert_eq!(ipam.gate(), Gate::Open, "perhaps nobody is there");
            mesh.1.store(true, Ordering::Relaxed);
            until("it learns what it owns", || ipam.gate() == Gate::Asking).await;
            consensus.on_head(peer, ledger.head());
            until("the gate is open", || ipam.gate() == Gate::Open).await;
        }
    }

    /// The first peer lets it in before its log is read.
    #[tokio::test(start_paused = true)]
    async fn who_does_not_know_the_other_voters_yet_takes_no_part() {
        let world = World::default();
        let mut nodes = world.cluster(&["a", "b", "c"]).await;
        until("all joined", || nodes.iter().all(|node| node.h().joined())).await;
        let mut node = nodes.remove(0);
        world.stop(&mut node).await;
        world.start(&mut node).await.unwrap();
        let guard = guard(&node, Arc::new(Peers(watch::Sender::new(None), true.into())), true);
        let consensus = guard.consensus.clone();
        guard.close(node.id);
        tokio::spawn(guard.run(|_| {}));
        let others = || consensus.fellow_voters().is_some_and(|others| !others.is_empty());
        until("it knows them", others).await;
        assert!(matches!(consensus.recover().await, Err(RecoverError::DuplicateIdentity)));
    }

    #[test]
    fn a_full_disk_is_tried_now_and_then_and_said_once() {
        let (start, by) = (Instant::now(), Some(NodeId([3; 16])));
        let mut kept = Kept::default();
        let (mut tries, mut lines) = (0, 0);
        // As often as somebody may look.
        for ms in (0..60_000).step_by(10) {
            let now = start + Duration::from_millis(ms);
            if kept.due(by, now) == Some(now) {
                tries += 1;
                lines += u32::from(kept.outcome(by, Err("no space".into()), now).is_some());
            }
        }
        assert_eq!((tries, lines), (60, 1));
        let later = start + Duration::from_secs(60);
        assert_eq!(kept.outcome(by, Ok(()), later), None);
        assert_eq!(kept.due(by, later), None);
        assert_eq!(kept.due(None, later), Some(later), "it is over: the file has to go");
    }

    #[test]
    fn it_is_remembered_until_it_is_over() {
        let dir = TempDir::new();
        assert_eq!(recall(&dir), None);
        let duplicate =
            DuplicateIdentity { by: NodeId([3; 16]), message: "`n2` at 192.0.2.2: no".into() };
        keep(&dir, Some(&duplicate)).unwrap();
        assert_eq!(recall(&dir).as_ref(), Some(&duplicate));
        keep(&dir, None).unwrap();
        keep(&dir, None).unwrap();
        assert_eq!(recall(&dir), None);
        std::fs::write(dir.join(FILE), "{").unwrap();
        assert_eq!(recall(&dir), None, "spoilt: as if it had not been");
        let text = refusal("n1", &duplicate);
        for part in ["`n1`", "192.0.2.2", "NODE_NAME", "STATE_DIR"] {
            assert!(text.contains(part), "{text}");
        }
    }
}
