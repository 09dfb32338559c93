//! Where packets go in the clear although there is a tunnel: they are lost in it. A firewall between
//! the nodes may have begun to drop what is encrypted, or one of the nodes' own what was decrypted.
//! Handshakes notice the first after minutes, and the second never, but probes do. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_host::collections::CollectTree;
use weft_proto::id::NodeId;

/// No pause is longer: whoever mends the firewall does not want to wait.
pub(crate) const LONGEST: Duration = Duration::from_secs(2400);
/// The clear has this time to help.
const PATIENCE: Duration = Duration::from_secs(30);
/// Where it does not help, it is not tried again for so long.
const REST: Duration = Duration::from_secs(600);

/// Which way packets go, whatever probes say.
#[derive(Debug, Clone, Copy)]
struct Pause {
    /// In the clear. Else through the tunnel: the clear does not help.
    clear: bool,
    since: Duration,
    until: Duration,
    /// The life of the other agent that knows of it.
    life: u64,
}

/// The pauses of this life of the agent.
#[derive(Debug, Default)]
pub(crate) struct Fallback(BTreeMap<NodeId, Pause>);

impl Fallback {
    /// Ends pauses. Tells whose tunnels are to be tested now, and who has a new agent that does not
    /// know of the pause yet. `live`: peers to which packets go through a tunnel that seems to work.
    /// `lost`: peers that are alive, but answer no probe, and for how long.
    pub(crate) fn due_peers(
        &mut self,
        now: Duration,
        live: &BTreeSet<NodeId>,
        lost: &BTreeMap<NodeId, Duration>,
        life_of: impl Fn(NodeId) -> Option<u64>,
    ) -> BTreeSet<NodeId> {
        let mut due = BTreeSet::new();
        self.0.retain(|node, pause| {
            let age = now.saturating_sub(pause.since);
            if pause.clear && lost.get(node).is_some_and(|lost| age.min(*lost) >= PATIENCE) {
                // Encryption was not the reason.
                (pause.clear, pause.until) = (false, now + REST);
            }
            let over = now >= pause.until;
            let is_new = life_of(*node).is_some_and(|life| life != pause.life);
            if pause.clear && (over || is_new) {
                due.insert(*node);
            }
            !over
        });
        let free = |node: &&NodeId| live.contains(*node) && !self.0.contains_key(*node);
        due.extend(lost.keys().filter(free));
        due
    }

    /// This node and a peer, in this life of its agent, do not use the tunnel for so long. Zero: the
    /// peer sends and takes nothing in the clear. Returns how long it lasts, with what was left of an
    /// earlier pause.
    pub(crate) fn agree(
        &mut self,
        now: Duration,
        node: NodeId,
        life: u64,
        left: Duration,
    ) -> Duration {
        let clear = !left.is_zero();
        let left = if clear { left.min(LONGEST).max(self.left(now, node)) } else { REST };
        self.0.insert(node, Pause { clear, since: now, until: now + left, life });
        left
    }

    /// For how long the tunnel to a peer is still not used.
    pub(crate) fn left(&self, now: Duration, node: NodeId) -> Duration {
        let pause = self.0.get(&node).filter(|pause| pause.clear);
        pause.map_or(Duration::ZERO, |pause| pause.until.saturating_sub(now))
    }

    /// To whom packets go in the clear.
    pub(crate) fn peers(&self) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, pause)| pause.clear).map(|(node, _)| *node).collect_tree()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId([2; 16]);
    /// Seconds from the first lost packet to a verdict, and those that a test takes.
    const VERDICT: u64 = 13;
    const TEST: u64 = 4;

    fn secs(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// One look, at a peer whose tunnel seems to work. True: something is to be done about it.
    fn look(it: &mut Fallback, now: u64, lost: Option<u64>) -> bool {
        let live = if it.peers().is_empty() { BTreeSet::from([PEER]) } else { BTreeSet::new() };
        let lost = lost.map(|age| (PEER, secs(age))).into_iter().collect();
        !it.due_peers(secs(now), &live, &lost, |_| Some(1)).is_empty()
    }

    #[test]
    fn a_tunnel_is_tested_before_and_after_a_pause() {
        let mut it = Fallback::default();
        assert!(!look(&mut it, 0, None));
        assert!(look(&mut it, 10, Some(8)) && it.peers().is_empty());
        assert_eq!(it.agree(secs(14), PEER, 1, secs(600)), secs(600));
        assert!((14..614).all(|now| !look(&mut it, now, None) && !it.peers().is_empty()));
        assert!(look(&mut it, 614, None) && it.peers().is_empty());
        assert!(!look(&mut it, 615, None));
        assert_eq!(it.agree(secs(700), PEER, 1, secs(1 << 32)), LONGEST, "whatever a peer says");
    }

    #[test]
    fn there_must_be_a_tunnel_to_blame() {
        let lost = BTreeMap::from([(PEER, secs(8))]);
        let due = Fallback::default().due_peers(secs(0), &BTreeSet::new(), &lost, |_| Some(1));
        assert!(due.is_empty());
    }

    #[test]
    fn where_the_clear_does_not_help_encryption_was_not_the_reason() {
        let mut it = Fallback::default();
        let clear = |now: &u64| {
            if look(&mut it, *now, Some(8 + *now)) {
                it.agree(secs(*now), PEER, 1, secs(1200));
            }
            !it.peers().is_empty()
        };
        assert!((0..1800).filter(clear).eq((0..30).chain(630..660).chain(1260..1290)));
    }

    #[test]
    fn who_takes_nothing_in_the_clear_gets_nothing_so() {
        let mut it = Fallback::default();
        it.agree(secs(0), PEER, 1, secs(600));
        it.agree(secs(1), PEER, 1, secs(0));
        assert!(it.peers().is_empty() && !look(&mut it, 600, Some(600)));
        assert!(look(&mut it, 601, Some(601)));
    }

    #[test]
    fn a_new_life_of_the_other_agent_is_told_again() {
        let mut it = Fallback::default();
        it.agree(secs(0), PEER, 1, secs(600));
        let due = |it: &mut Fallback, life| {
            !it.due_peers(secs(100), &BTreeSet::new(), &BTreeMap::new(), |_| life).is_empty()
        };
        assert!(!due(&mut it, None) && !due(&mut it, Some(1)) && due(&mut it, Some(2)));
        assert_eq!(it.agree(secs(100), PEER, 2, secs(9)), secs(500), "no pause gets shorter");
        assert!(!due(&mut it, Some(2)));
    }

    /// Two nodes whose own firewalls drop what was decrypted, or do not (`drops`), for an hour.
    /// Returns seconds in which packets between them are lost, and those in which one sends in the
    /// clear and the other does not.
    fn hour(drops: [bool; 2]) -> (u64, u64) {
        let mut nodes = [Fallback::default(), Fallback::default()];
        let (mut passed, mut lost, mut apart) = (0, 0, 0);
        let mut tests = [None; 2];
        for now in 0..3600 {
            let [first, second] = nodes.each_ref().map(|node| !node.peers().is_empty());
            apart += u64::from(first != second);
            if (first || !drops[1]) && (second || !drops[0]) {
                passed = now;
            } else {
                lost += 1;
            }
            let silence = now - passed;
            for (me, other) in [(0, 1), (1, 0)] {
                let verdict = (silence >= VERDICT).then_some(silence);
                if look(&mut nodes[me], now, verdict) && tests[me].is_none() {
                    tests[me] = Some(now + TEST);
                }
                if tests[me].is_some_and(|ends| ends <= now) {
                    tests[me] = None;
                    if silence >= TEST {
                        let answer = nodes[other].agree(secs(now), PEER, 1, secs(1200));
                        nodes[me].agree(secs(now), PEER, 1, answer);
                    }
                }
            }
        }
        (lost, apart)
    }

    #[test]
    fn both_nodes_do_the_same_and_lose_little() {
        assert_eq!(hour([false, false]), (0, 0));
        for drops in [[false, true], [true, false], [true, true]] {
            let (lost, apart) = hour(drops);
            // At the beginning, and at each of two more tries.
            assert!((18..=30).contains(&lost), "{drops:?}: {lost}");
            assert_eq!(apart, 0, "{drops:?}");
        }
    }
}
