//! Limits how often other nodes are asked which of their pods has an address
//! (the agent's `pods::remote_pod_lookup`).
//! Pure.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_host::rate_limit::TokenBucket;

/// Questions that may be open at one time: a pod that tries address after address must not cause a
/// flood of them.
const AT_ONCE: usize = 16;
/// Nodes that may be dialled at once to ask them: a pod must not cost a handshake for every packet
/// that is refused. These connections use up nothing of CONN_LIMIT, because they give way to
/// others.
const DIALS: u32 = 20;
/// In the long run one node may be dialled in this time.
const DIAL: Duration = Duration::from_millis(250);
/// Addresses remembered.
const REMEMBERED: usize = 1024;
/// Pause before the same question is asked again. The answer is of use only once the API server has
/// told of the pod.
const SOON: Duration = Duration::from_millis(500);
/// The same if no pod has the address, or there was no answer.
const LATER: Duration = Duration::from_secs(5);

/// Questions that are open, or have been answered a moment ago.
#[derive(Debug, Default)]
pub struct Questions {
    /// When each may be asked again; `None`: it is open.
    next: HashMap<IpAddr, Option<Instant>>,
    dials: TokenBucket,
}

impl Questions {
    /// True if one more may be open.
    pub fn has_room(&self) -> bool {
        self.next.values().filter(|next| next.is_none()).count() < AT_ONCE
    }

    /// True if this question may be asked now; it then counts as open. `connected`: there is a
    /// connection to the node that has to answer.
    pub fn ask(&mut self, address: IpAddr, connected: bool, now: Instant) -> bool {
        let rests = |next: &Option<Instant>| next.is_none_or(|next| now < next);
        if self.next.get(&address).is_some_and(rests) {
            return false;
        }
        if self.next.len() >= REMEMBERED {
            self.next.retain(|_, next| rests(next));
        }
        if !self.has_room() || self.next.len() >= REMEMBERED {
            return false;
        }
        if !connected && self.dials.take(DIAL, DIALS, now).is_err() {
            return false;
        }
        self.next.insert(address, None);
        true
    }

    /// The question is not open any more. `known`: the answer names a pod.
    pub fn answered(&mut self, address: IpAddr, known: bool, now: Instant) {
        self.next.insert(address, Some(now + if known { SOON } else { LATER }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn owners_are_not_flooded() {
        let (mut questions, now) = (Questions::default(), Instant::now());
        let ask = |questions: &mut Questions, n, now| questions.ask(ip(n), true, now);
        assert!(ask(&mut questions, 1, now) && !ask(&mut questions, 1, now + LATER), "it is open");
        questions.answered(ip(1), true, now);
        assert!(!ask(&mut questions, 1, now) && ask(&mut questions, 1, now + SOON));
        questions.answered(ip(1), false, now);
        assert!(!ask(&mut questions, 1, now + SOON) && ask(&mut questions, 1, now + LATER));
        // Somebody tries all addresses, and some owners do not answer.
        let asked: Vec<u32> = (2..5000).filter(|n| ask(&mut questions, *n, now)).collect();
        assert!(asked.len() == AT_ONCE - 1 && !questions.has_room());
        for n in 5000..10_000 {
            questions.answered(ip(asked[0]), false, now);
            if ask(&mut questions, n, now) {
                questions.answered(ip(n), false, now);
            }
        }
        assert!(questions.next.len() <= REMEMBERED);
        assert!(ask(&mut questions, 20_000, now + LATER));
    }

    #[test]
    fn a_pod_that_tries_all_nodes_leaves_connections_for_others() {
        let (mut questions, start) = (Questions::default(), Instant::now());
        let mut dialled = 0;
        // So many refusals reach the log in the time that a connection stays.
        for n in 0..1000 {
            let now = start + Duration::from_millis(20) * n;
            if questions.ask(ip(n), false, now) {
                questions.answered(ip(n), false, now);
                dialled += 1;
            }
            assert!(questions.ask(ip(10_000 + n), true, now), "who is connected costs nothing");
            questions.answered(ip(10_000 + n), false, now);
        }
        assert!((90..=110).contains(&dialled), "{dialled}");
    }
}
