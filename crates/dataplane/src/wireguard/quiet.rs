//! Tunnels that packets go into while nothing comes out of them. Pure.
//!
//! That may be as it should be: not everything is answered. But it tells whom to probe now, also
//! among many peers, each of which has its turn seldom.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use weft_proto::id::NodeId;

use super::model::Seen;

/// More bytes than WireGuard sends by itself: an empty packet, and one that asks for a session.
const DATA: u64 = 200;
/// An answer may take so long.
const PATIENCE: Duration = Duration::from_secs(2);

/// Bytes of a tunnel, at the last look at which no answer was due.
#[derive(Debug, Clone, Copy)]
struct Count {
    received: u64,
    sent: u64,
    at: Duration,
}

/// What has gone through tunnels.
#[derive(Debug, Default)]
pub(crate) struct Traffic(BTreeMap<NodeId, Count>);

impl Traffic {
    /// Those of the peers from whom nothing comes, although packets go to them.
    pub(crate) fn unanswered<'a>(
        &mut self,
        now: Duration,
        peers: impl Iterator<Item = (NodeId, &'a Seen)>,
    ) -> BTreeSet<NodeId> {
        let before = std::mem::take(&mut self.0);
        let mut quiet = BTreeSet::new();
        for (node, seen) in peers {
            let fresh = Count { received: seen.received, sent: seen.sent, at: now };
            let same = before.get(&node).filter(|count| count.received == seen.received);
            let count = match same {
                Some(count) if seen.sent.saturating_sub(count.sent) >= DATA => *count,
                Some(count) => Count { sent: count.sent.min(seen.sent), ..fresh },
                None => fresh,
            };
            if now.saturating_sub(count.at) >= PATIENCE {
                quiet.insert(node);
            }
            self.0.insert(node, count);
        }
        quiet
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_gets_data_and_says_nothing_is_probed() {
        const PEER: NodeId = NodeId([2; 16]);
        let mut traffic = Traffic::default();
        let mut quiet = |now, sent, received| {
            let seen = Seen { sent, received, ..Seen::default() };
            !traffic.unanswered(Duration::from_secs(now), [(PEER, &seen)].into_iter()).is_empty()
        };
        assert!(!quiet(0, 5_000, 5_000));
        assert!(!quiet(1, 5_032, 5_000) && !quiet(60, 5_180, 5_000), "nothing but signs of life");
        assert!(!quiet(61, 5_400, 5_000), "it may be on its way");
        assert!(quiet(62, 5_400, 5_000) && quiet(63, 9_000, 5_000));
        assert!(!quiet(64, 9_100, 5_032) && !quiet(65, 9_900, 9_000));
        assert!(!quiet(66, 100, 0), "the peer was made anew");
    }
}
