//! A queue of addresses whose pods must be looked up at the nodes that own the addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Mutex;

use rand::seq::IteratorRandom;
use tokio::sync::Notify;

use weft_host::lock;

use crate::lookup_limiter::{LookupKind, Occasion};

/// Maximum number of addresses that wait for a lookup of their pod on another node. Excess
/// addresses are discarded, because a denied client retries. They are chosen at random, so that no
/// address starves.
const MAX_QUEUED_ADDRESSES: usize = 1024;

/// A queue for each kind of lookup.
#[derive(Default)]
pub(super) struct LookupQueues([LookupQueue; 2]);

impl LookupQueues {
    pub(super) fn of(&self, kind: LookupKind) -> &LookupQueue {
        &self.0[kind as usize]
    }

    pub(super) fn extend(
        &self,
        lookups: impl Iterator<Item = (LookupKind, IpAddr)>,
        occasion: Occasion,
    ) {
        let (sources, others): (Vec<_>, Vec<_>) =
            lookups.partition(|(kind, _)| *kind == LookupKind::Source);
        for (queue, lookups) in self.0.iter().zip([sources, others]) {
            if !lookups.is_empty() {
                queue.add(lookups.into_iter().map(|(_, address)| address), occasion);
            }
        }
    }
}

#[derive(Default)]
pub(super) struct LookupQueue {
    addresses: Mutex<BTreeMap<IpAddr, Occasion>>,
    notify: Notify,
}

impl LookupQueue {
    pub(super) fn add(&self, more: impl IntoIterator<Item = IpAddr>, occasion: Occasion) {
        let mut addresses = lock(&self.addresses);
        let capacity = MAX_QUEUED_ADDRESSES.saturating_sub(addresses.len());
        for address in more.into_iter().sample(&mut rand::rng(), capacity) {
            let queued = addresses.entry(address).or_insert(occasion);
            *queued = occasion.max(*queued);
        }
        if !addresses.is_empty() {
            self.notify.notify_one();
        }
    }

    /// Waits until the queue is not empty, then drains it.
    pub(super) async fn take(&self) -> BTreeMap<IpAddr, Occasion> {
        loop {
            let addresses = std::mem::take(&mut *lock(&self.addresses));
            if !addresses.is_empty() {
                return addresses;
            }
            self.notify.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_address_starves_when_the_queue_overflows() {
        let (queue, mut taken) = (LookupQueue::default(), BTreeMap::new());
        for _ in 0..100 {
            queue.add((0..2000_u32).map(|n| IpAddr::from(n.to_be_bytes())), Occasion::Routine);
            assert_eq!(lock(&queue.addresses).len(), MAX_QUEUED_ADDRESSES);
            taken.append(&mut lock(&queue.addresses));
        }
        assert_eq!(taken.len(), 2000);
    }
}
