//! Of which lost connections the log tells: a link that comes and goes would fill it. Pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_proto::id::NodeId;

use weft_host::rate_limit::LogSampler;

/// After so long without a loss, a [`LogSampler`] is as good as a new one.
const FORGET: Duration = Duration::from_secs(600);

/// Nodes to which connections were lost not long ago.
#[derive(Debug, Default)]
pub(crate) struct DisconnectLog(BTreeMap<NodeId, Loss>);

#[derive(Debug)]
struct Loss {
    tally: LogSampler,
    /// Of the last one: when it was, and whether the log has told it.
    at: Instant,
    told: bool,
}

impl DisconnectLog {
    /// A connection to this node was lost. If that is to be told: how many before it were not.
    pub(crate) fn add(&mut self, node: NodeId, now: Instant) -> Option<usize> {
        self.0.retain(|_, loss| now.saturating_duration_since(loss.at) < FORGET);
        let first = || Loss { tally: LogSampler::default(), at: now, told: false };
        let loss = self.0.entry(node).or_insert_with(first);
        let count = loss.tally.add(1, now);
        (loss.at, loss.told) = (now, count.is_some());
        count.map(|count| count.saturating_sub(1))
    }

    /// Whether a new connection to this node is to be told: unless its loss was not.
    pub(crate) fn logs_return(&self, node: NodeId) -> bool {
        self.0.get(&node).is_none_or(|loss| loss.told)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_that_flaps_for_ever_fills_no_log() {
        const DAY: u64 = 86_400;
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let [flaps, other] = [1, 2].map(|n| NodeId([n; 16]));
        let mut losses = DisconnectLog::default();
        assert!(losses.logs_return(flaps), "the first connection");
        let (mut lost, mut untold, mut back) = (0, 0, 0);
        for second in (0..DAY).step_by(10) {
            if let Some(missed) = losses.add(flaps, at(second)) {
                (lost, untold) = (lost + 1, untold + missed);
            }
            back += usize::from(losses.logs_return(flaps));
        }
        assert!((1440..=1450).contains(&lost), "{lost}");
        assert_eq!(back, lost, "each loss that is told, and its end");
        assert!((8630..=8640).contains(&(lost + untold)), "{untold}");
        // Nobody else is silenced by that, and in the end it is forgotten.
        assert_eq!(losses.add(other, at(DAY)), Some(0));
        assert_eq!(losses.add(other, at(DAY) + FORGET), Some(0));
        assert_eq!(losses.0.len(), 1);
    }
}
