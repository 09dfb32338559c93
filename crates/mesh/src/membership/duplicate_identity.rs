//! Two machines with one identity: a copied state directory that runs beside its original.
//!
//! Neither can prove that it is the original, so the other nodes decide. Each of them lets in one
//! of the two: the one it knows, as long as that one answers ([`Holds`]). The other one has to wait
//! for `QUARANTINE` even after the first has fallen silent, because pods outlive their agent. A
//! machine that is refused by as many nodes as let it in gives way: it gives out no more addresses
//! ([`Verdicts::verdict`]). Pure.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use weft_proto::id::NodeId;

/// Most identities of which a second machine is remembered.
const MAX_NODES: usize = 1000;
/// A refused machine tries again within half of this time (see [`crate::dialling::backoff`]). So a refusal
/// that was not repeated for so long is over, even if `QUARANTINE` is shorter.
const REPEATED: Duration = Duration::from_secs(45);
/// Most addresses remembered of one identity.
const MAX_MACHINES: usize = 16;
/// A peer that dialled this node, and then refuses it, does so within this time.
const OBJECTS: Duration = Duration::from_secs(1);
/// A node with an earlier life waits this long for a peer that knew it then.
const REMEMBERED: Duration = Duration::from_secs(3);

/// Which machine this node lets in, for identities that more than one machine has claimed.
#[derive(Debug, Default)]
pub struct Holds(BTreeMap<NodeId, Hold>);

#[derive(Debug)]
struct Hold {
    /// The machine that was let in.
    holder: SocketAddr,
    /// When `holder` was last heard.
    heard: Instant,
    /// The machines that were not let in.
    refused: Vec<SocketAddr>,
}

/// Why a machine has to wait although no other answers under its identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held {
    /// The machine that was let in before.
    pub holder: SocketAddr,
    /// How long `holder` has been silent.
    pub(crate) silent: Duration,
    /// How much longer the machine has to wait.
    pub(crate) left: Duration,
}

impl Holds {
    /// The machine `from` claimed to be `node`, while `holder` answered under that identity.
    pub fn refused(&mut self, node: NodeId, from: SocketAddr, holder: SocketAddr, now: Instant) {
        if self.0.len() >= MAX_NODES && !self.0.contains_key(&node) {
            let oldest = self.0.iter().min_by_key(|(_, hold)| hold.heard).map(|(node, _)| *node);
            oldest.map(|node| self.0.remove(&node));
        }
        let hold = self.0.entry(node).or_insert(Hold { holder, heard: now, refused: Vec::new() });
        (hold.holder, hold.heard) = (holder, now);
        hold.refused.retain(|known| *known != holder && *known != from);
        if from != holder {
            if hold.refused.len() >= MAX_MACHINES {
                hold.refused.remove(0);
            }
            hold.refused.push(from);
        }
    }

    /// The connection of the one that was let in ended at `now`.
    pub fn lost(&mut self, node: NodeId, now: Instant) {
        if let Some(hold) = self.0.get_mut(&node) {
            hold.heard = hold.heard.max(now);
        }
    }

    /// This machine is let in.
    pub fn admitted(&mut self, node: NodeId, from: SocketAddr, now: Instant) {
        let Some(hold) = self.0.get_mut(&node) else { return };
        hold.refused.retain(|known| *known != from);
        (hold.holder, hold.heard) = (from, now);
        if hold.refused.is_empty() {
            self.0.remove(&node);
        }
    }

    /// Whether the machine `from` has to wait before it is let in as `node`, given that no other
    /// answers under that identity. Only machines that were refused before have to, until the other
    /// one has been silent for the `quarantine`.
    pub fn held(
        &self,
        node: NodeId,
        from: SocketAddr,
        now: Instant,
        quarantine: Duration,
    ) -> Option<Held> {
        let hold = self.0.get(&node).filter(|hold| hold.refused.contains(&from))?;
        let silent = now.saturating_duration_since(hold.heard);
        let left = quarantine.checked_sub(silent).filter(|left| !left.is_zero())?;
        Some(Held { holder: hold.holder, silent, left })
    }
}

/// Whether a peer has surely let this node in, `age` after the connection was made. A peer that
/// this node dialled (`outbound`) had to do so first. A peer that dialled may still refuse this
/// node, and sends nothing before it has decided: so it is sure once it has `spoken`.
pub fn is_confirmed(outbound: bool, spoken: bool, age: Duration) -> bool {
    outbound || spoken || age >= OBJECTS
}

/// Another machine runs under this node's identity, and this is the one that has to give way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DuplicateIdentity {
    /// Who said so; this node's own id if the other machine did.
    pub by: NodeId,
    /// What was said, by whom, and where the other machine is.
    pub message: String,
}

/// The nodes that have refused this one because another machine answers under its identity. Only
/// those count that have proved the cluster key.
#[derive(Debug, Default)]
pub struct Verdicts(BTreeMap<NodeId, Verdict>);

/// One refusal.
#[derive(Debug)]
struct Verdict {
    message: String,
    at: Instant,
    /// It was heard in an earlier life of this agent.
    remembered: bool,
}

impl Verdicts {
    /// `by` has refused this node because another answers in its place.
    pub fn refused(&mut self, by: NodeId, message: String, now: Instant) {
        if self.0.len() < MAX_NODES || self.0.contains_key(&by) {
            self.0.insert(by, Verdict { message, at: now, remembered: false });
        }
    }

    /// What an earlier life of this agent was told.
    pub fn remember(&mut self, duplicate: DuplicateIdentity, now: Instant) {
        let DuplicateIdentity { by, message } = duplicate;
        self.0.insert(by, Verdict { message, at: now, remembered: true });
    }

    /// Somebody refuses this node, and will say so again.
    fn is_refused(&self, now: Instant) -> bool {
        let fresh = |word: &Verdict| now.saturating_duration_since(word.at) < REPEATED;
        self.0.values().any(|word| !word.remembered && fresh(word))
    }

    /// Whether this node may connect to `node`, which it does not know, `age` after its start.
    ///
    /// Such a node would believe this one's identity, even if this is the copy. So nodes that this
    /// one knew in an earlier life are asked first, until one of them has let it in or
    /// [`REMEMBERED`] is over. Nodes that have refused this one may always be asked again.
    pub fn may_meet(
        &self,
        node: NodeId,
        earlier_life: bool,
        let_in: bool,
        age: Duration,
        now: Instant,
    ) -> bool {
        let wait_admitted = !earlier_life || let_in || age >= REMEMBERED;
        self.0.contains_key(&node) || (wait_admitted && !self.is_refused(now))
    }

    /// Who has refused this node.
    pub fn refusers(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    /// Whether this node has to give way. `vouching` are the nodes that have let it in, and since
    /// when.
    ///
    /// - It goes on if more nodes vouch for it than refuse it. So of two machines at most one goes
    ///   on, and a single peer that knows the wrong one does not stop the right one.
    /// - A refusal that was not repeated for the `quarantine` is not counted any more. But without
    ///   a node that vouches it still holds: that nobody can be asked does not make it wrong. It is
    ///   forgotten as soon as this node goes on: who said it may have left the cluster for good.
    /// - What the other machine itself says (under this node's id) counts only as long as no node
    ///   vouches for this one, and is forgotten after the `quarantine`.
    pub fn verdict(
        &mut self,
        me: NodeId,
        vouching: &[(NodeId, Instant)],
        now: Instant,
        quarantine: Duration,
    ) -> Option<DuplicateIdentity> {
        let fresh = |by: &NodeId, word: &Verdict| {
            let lasts = if *by == me { quarantine } else { quarantine.max(REPEATED) };
            now.saturating_duration_since(word.at) < lasts
        };
        self.0.retain(|by, word| *by != me || fresh(by, word));
        for (node, since) in vouching {
            if self.0.get(node).is_some_and(|word| word.at < *since) {
                self.0.remove(node);
            }
        }
        let vouching = vouching.iter().filter(|(node, _)| !self.0.contains_key(node)).count();
        let counts = |by: &NodeId, word: &Verdict| fresh(by, word) && (*by != me || vouching == 0);
        let against = self.0.iter().filter(|(by, word)| counts(by, word)).count();
        if vouching > against {
            // Else an old word would stop this node whenever it is cut off.
            self.0.retain(|by, word| fresh(by, word));
            return None;
        }
        // The same one every time, as long as it repeats itself.
        let mut words = self.0.iter();
        let (by, word) =
            words.clone().find(|(by, word)| fresh(by, word)).or_else(|| words.next())?;
        Some(DuplicateIdentity { by: *by, message: word.message.clone() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const X: NodeId = NodeId([9; 16]);
    const REST: Duration = Duration::from_secs(600);

    fn node(number: u8) -> NodeId {
        NodeId([number; 16])
    }

    fn machine(number: u8) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, number], 6783))
    }

    #[test]
    fn a_copy_waits_and_the_one_known_before_need_not() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let mut holds = Holds::default();
        assert_eq!(holds.held(X, machine(2), start, REST), None, "nobody was refused");
        holds.refused(X, machine(2), machine(1), start);
        holds.lost(X, after(10));
        let held = holds.held(X, machine(2), after(30), REST).unwrap();
        let seconds = Duration::from_secs;
        assert_eq!((held.holder, held.silent, held.left), (machine(1), seconds(20), seconds(580)));
        // A new life of the original, at its place or at a new one.
        assert_eq!(holds.held(X, machine(1), after(30), REST), None);
        assert_eq!(holds.held(X, machine(3), after(30), REST), None);
        assert_eq!(holds.held(X, machine(2), after(610), REST), None, "silent for long enough");
        // The copy is in, and now it is the other that has to wait.
        holds.admitted(X, machine(2), after(610));
        holds.refused(X, machine(1), machine(2), after(620));
        assert_eq!(holds.held(X, machine(2), after(621), REST), None);
        assert!(holds.held(X, machine(1), after(621), REST).is_some());
    }

    #[test]
    fn memory_is_bounded() {
        let start = Instant::now();
        let mut holds = Holds::default();
        for n in 0..=u8::MAX {
            holds.refused(X, machine(n), SocketAddr::from(([198, 51, 100, 1], 1)), start);
        }
        assert_eq!(holds.0[&X].refused.len(), MAX_MACHINES);
        for n in 0..2000_u16 {
            let [a, b] = n.to_be_bytes();
            let other = NodeId([a, b, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1]);
            holds.refused(other, machine(1), machine(2), start);
        }
        assert_eq!(holds.0.len(), MAX_NODES);
    }

    #[test]
    fn who_is_kept_out_by_as_many_as_let_it_in_gives_way() {
        let start = Instant::now();
        let later = start + Duration::from_secs(1);
        let says = |told: &mut Verdicts, by: u8| told.refused(node(by), format!("by {by}"), start);
        let verdict = |told: &mut Verdicts, vouching: &[u8], at: Instant| {
            let vouching: Vec<_> = vouching.iter().map(|n| (node(*n), later)).collect();
            told.verdict(X, &vouching, at, REST).map(|duplicate| duplicate.by)
        };
        let mut told = Verdicts::default();
        assert_eq!(verdict(&mut told, &[], later), None, "alone, and nobody has said anything");
        says(&mut told, 1);
        assert_eq!(verdict(&mut told, &[], later), Some(node(1)));
        assert_eq!(verdict(&mut told, &[2], later), Some(node(1)), "one against one: in doubt no");
        assert_eq!(verdict(&mut told, &[2, 3], later), None, "a single one is outnumbered");
        // The one that refused lets it in.
        assert_eq!(verdict(&mut told, &[1], later), None);
        says(&mut told, 1);
        let much_later = start + REST;
        assert_eq!(verdict(&mut told, &[], much_later), Some(node(1)), "silence says nothing");
        assert_eq!(verdict(&mut told, &[2], much_later), None, "but another does");
        // What the other machine said of itself ends with it.
        let mut told = Verdicts::default();
        told.refused(X, "I am you".into(), start);
        assert_eq!(verdict(&mut told, &[], later), Some(X));
        assert_eq!(verdict(&mut told, &[1], later), None, "it is no judge of its own case");
        assert_eq!(verdict(&mut told, &[], much_later), None);
    }

    #[test]
    fn an_old_refusal_is_over_once_others_have_let_it_in() {
        let start = Instant::now();
        let later = start + REST;
        let mut told = Verdicts::default();
        told.refused(node(1), "by 1".into(), start);
        assert_eq!(told.verdict(X, &[(node(2), start)], later, REST), None);
        assert_eq!(told.verdict(X, &[], later, REST), None, "node 1 is gone, and it is cut off");
    }

    #[test]
    fn strangers_wait_for_the_word_of_old_acquaintances() {
        let (start, soon, late) = (Instant::now(), Duration::ZERO, REMEMBERED);
        let mut told = Verdicts::default();
        let meets = |told: &Verdicts, earlier_life, let_in, age| {
            told.may_meet(node(2), earlier_life, let_in, age, start)
        };
        assert!(meets(&told, false, false, soon), "a node that founds, or joins");
        assert!(!meets(&told, true, false, soon), "it may run from a copy");
        assert!(meets(&told, true, true, soon), "somebody has let it in");
        assert!(meets(&told, true, false, late), "nobody is left who could");
        told.refused(node(1), String::new(), start);
        assert!(!meets(&told, true, true, late), "it does run from a copy");
        assert!(
            told.may_meet(node(1), true, false, soon, start),
            "who has refused it is asked again"
        );
    }

    #[test]
    fn a_refusal_keeps_strangers_away_as_long_as_it_is_repeated() {
        let start = Instant::now();
        let mut told = Verdicts::default();
        told.remember(DuplicateIdentity { by: node(1), message: String::new() }, start);
        assert!(!told.is_refused(start), "an earlier life was: whoever is there now decides");
        told.refused(node(1), String::new(), start);
        assert!(told.is_refused(start));
        assert!(!told.is_refused(start + REPEATED));
    }

    proptest! {
        /// However the others are divided: if each lets in one of two at most, and refuses
        /// the other, at most one of the two goes on.
        #[test]
        fn of_two_machines_at_most_one_goes_on(lets_in in prop::collection::vec(0..3_u8, 1..12)) {
            let start = Instant::now();
            let later = start + Duration::from_secs(1);
            let goes_on = |machine: u8| {
                let (mut told, mut vouching) = (Verdicts::default(), Vec::new());
                for (peer, choice) in (1..).zip(&lets_in) {
                    if *choice == machine {
                        vouching.push((node(peer), later));
                    } else {
                        told.refused(node(peer), String::new(), start);
                    }
                }
                told.verdict(X, &vouching, later, REST).is_none()
            };
            prop_assert!(!(goes_on(0) && goes_on(1)));
        }
    }
}
