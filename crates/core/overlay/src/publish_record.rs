//! Publishes this node's lease counts, overlay addresses and MTU in its gossip record.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use weft_cluster::consensus::{ConsensusHandle, RECOVERY_JUMP};
use weft_cluster::leases::{IpamService, LeaseStats, http_key, next_change};
use weft_host::aligned_timer;
use weft_mesh::net::PeerNet;
use weft_proto::names;
use weft_proto::wire::v1::NodeRecord;

/// How long changes are batched before this node's gossip record is updated.
const RECORD_BATCH_DELAY: Duration = Duration::from_secs(2);
/// Interval between checks of whether this node's gossip record must be updated. Polling is needed
/// because no event signals an MTU change or the end of the rate limit.
const RECORD_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The fields of the gossip record that this module publishes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct RecordFields {
    free4: u32,
    free6: u32,
    leases: u32,
    overlay: Vec<IpAddr>,
    mtu: u32,
    /// Changes with every quorum recovery, after which peers need the new ledger position.
    generation: u64,
}

impl RecordFields {
    fn new(stats: &LeaseStats, overlay: Vec<IpAddr>, mtu: u32, ledger_index: u64) -> Self {
        let small = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
        Self {
            free4: small(stats.free4),
            free6: small(stats.free6),
            leases: small(stats.leases as u64),
            overlay,
            mtu,
            generation: ledger_index / RECOVERY_JUMP,
        }
    }

    /// Returns true if peers need the change since the `published` gossip record to reach this node
    /// or to request addresses from it. If the node has a Raft seat, they also need its position
    /// after a recovery: without it, they would not count the node as a voter once it is dead.
    fn is_urgent(&self, published: Option<&Self>, has_seat: bool) -> bool {
        let empty = |fields: &Self| (fields.free4 == 0, fields.free6 == 0);
        published.is_none_or(|published| {
            (&published.overlay, published.mtu) != (&self.overlay, self.mtu)
                || empty(published) != empty(self)
                || (has_seat && published.generation != self.generation)
        })
    }

    fn write(self, ledger_index: u64, record: &mut NodeRecord) {
        let Self { free4, free6, leases, overlay, mtu, generation: _ } = self;
        (record.free4, record.free6, record.leases) = (free4, free6, leases);
        (record.overlay, record.mtu, record.ledger_index) = (overlay, mtu, ledger_index);
    }
}

/// Returns the minimum interval between non-urgent updates, such as lease counts. Every update is
/// gossiped to the whole cluster, so all members together are limited to 50 per second.
fn publish_interval(members: usize) -> Duration {
    let all = u32::try_from(members).unwrap_or(u32::MAX);
    Duration::from_millis(20).saturating_mul(all).max(RECORD_BATCH_DELAY)
}

/// Keeps this node's gossip record up to date. Urgent changes are published at once; the rest are
/// rate-limited. Returns when the IPAM service stops.
pub async fn run(
    ipam: Arc<IpamService>,
    consensus: ConsensusHandle,
    net: Arc<dyn PeerNet>,
    mtu: impl Fn() -> u32,
) {
    let mut leases = ipam.watch();
    let mut ledgers = consensus.subscribe();
    let mut published = None;
    let mut published_at = Instant::now();
    loop {
        leases.borrow_and_update();
        ledgers.borrow_and_update();
        let own = ipam.addresses(&http_key(names::EXPOSE_ID));
        let ledger_index = consensus.ledger().head().index;
        let current = RecordFields::new(&ipam.stats(), own, mtu(), ledger_index);
        let (members, has_seat) = {
            let view = net.view();
            let me = view.members.get(&net.me());
            (view.members.len(), me.is_some_and(|me| me.record.raft_id.is_some()))
        };
        let is_due = published_at.elapsed() >= publish_interval(members);
        let has_changed = published.as_ref() != Some(&current);
        if current.is_urgent(published.as_ref(), has_seat) || (is_due && has_changed) {
            published_at = Instant::now();
            let fields = current.clone();
            net.update_record(Box::new(move |record| fields.write(ledger_index, record)));
            published = Some(current);
        }
        tokio::time::sleep(RECORD_BATCH_DELAY).await;
        tokio::select! {
            changed = next_change(&mut leases) => if changed.is_err() { return },
            changed = ledgers.changed() => if changed.is_err() { return },
            () = aligned_timer::wait_at_most(RECORD_POLL_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_that_peers_depend_on_are_urgent() {
        let published = RecordFields { free4: 5, leases: 3, mtu: 1450, ..RecordFields::default() };
        assert!(published.is_urgent(None, false));
        let urgent = |change: fn(&mut RecordFields)| {
            let mut fields = published.clone();
            change(&mut fields);
            fields.is_urgent(Some(&published), false)
        };
        assert!(!urgent(|fields| (fields.free4, fields.leases) = (4, 4)));
        assert!(urgent(|fields| fields.free4 = 0));
        assert!(urgent(|fields| fields.free6 = 1));
        assert!(urgent(|fields| fields.mtu = 1400));
        assert!(urgent(|fields| fields.overlay = vec![IpAddr::from([10, 32, 0, 1])]));
        assert_eq!([1, 100, 5000].map(publish_interval), [2, 2, 100].map(Duration::from_secs));
    }

    #[test]
    fn the_position_after_a_recovery_is_urgent_only_with_a_seat() {
        let published = RecordFields::default();
        let recovered = RecordFields { generation: 1, ..published.clone() };
        assert!(recovered.is_urgent(Some(&published), true));
        // Otherwise all nodes of a large cluster would publish at the same time.
        assert!(!recovered.is_urgent(Some(&published), false));
        assert!(!recovered.is_urgent(Some(&recovered), true));
    }
}
