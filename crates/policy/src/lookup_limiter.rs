//! Rate-limits the lookups that ask another node which of its pods has an address (the agent's
//! `pods::remote_pod_lookup`). Does no I/O.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weft_host::rate_limit::TokenBucket;

/// Maximum number of concurrent lookups that ask another node which pod has an address, so that a
/// pod that scans addresses cannot cause a flood.
const MAX_PENDING_LOOKUPS: usize = 16;
/// Number of nodes that may be dialed in one burst to ask which pod has an address: a pod must not
/// cause a handshake for every denied packet. These connections do not count toward `CONN_LIMIT`,
/// because they yield to other connections.
const DIAL_BURST: u32 = 20;
/// Sustained rate limit for dialing nodes to ask which pod has an address: one dial per interval.
const DIAL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_TRACKED_ADDRESSES: usize = 1024;
/// Delay before an address whose pod was found is looked up again. The response is only useful once
/// the API server has reported that pod.
const FOUND_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Delay before an address is looked up again if no pod has it, or if there was no response.
const NOT_FOUND_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Tracks pending and recently completed lookups, which ask another node which of its pods has an
/// address.
#[derive(Debug, Default)]
pub struct LookupLimiter {
    /// When each address may be looked up again. `None` while its lookup is pending.
    retry_at: HashMap<IpAddr, Option<Instant>>,
    dials: TokenBucket,
}

impl LookupLimiter {
    /// Returns true if another concurrent lookup is allowed.
    pub fn has_capacity(&self) -> bool {
        self.retry_at.values().filter(|next| next.is_none()).count() < MAX_PENDING_LOOKUPS
    }

    /// Returns true if `address` may be looked up now, and marks the lookup as pending. `connected`
    /// is true if there already is a connection to the node that owns the address.
    pub fn try_start(&mut self, address: IpAddr, connected: bool, now: Instant) -> bool {
        let is_blocked = |next: &Option<Instant>| next.is_none_or(|next| now < next);
        if self.retry_at.get(&address).is_some_and(is_blocked) {
            return false;
        }
        if self.retry_at.len() >= MAX_TRACKED_ADDRESSES {
            self.retry_at.retain(|_, next| is_blocked(next));
        }
        if !self.has_capacity() || self.retry_at.len() >= MAX_TRACKED_ADDRESSES {
            return false;
        }
        if !connected && self.dials.take(DIAL_INTERVAL, DIAL_BURST, now).is_err() {
            return false;
        }
        self.retry_at.insert(address, None);
        true
    }

    /// Records that the query for which pod has `address` has ended, and sets when it may be
    /// repeated. `found` is true if the response named a pod.
    pub fn finish(&mut self, address: IpAddr, found: bool, now: Instant) {
        self.retry_at.insert(
            address,
            Some(now + if found { FOUND_RETRY_DELAY } else { NOT_FOUND_RETRY_DELAY }),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(n: u32) -> IpAddr {
        IpAddr::from(n.to_be_bytes())
    }

    #[test]
    fn lookups_are_limited_per_address_and_in_total() {
        let (mut limiter, now) = (LookupLimiter::default(), Instant::now());
        let try_start = |limiter: &mut LookupLimiter, n, now| limiter.try_start(ip(n), true, now);
        assert!(
            try_start(&mut limiter, 1, now)
                && !try_start(&mut limiter, 1, now + NOT_FOUND_RETRY_DELAY),
            "the lookup is pending"
        );
        limiter.finish(ip(1), true, now);
        assert!(
            !try_start(&mut limiter, 1, now) && try_start(&mut limiter, 1, now + FOUND_RETRY_DELAY)
        );
        limiter.finish(ip(1), false, now);
        assert!(
            !try_start(&mut limiter, 1, now + FOUND_RETRY_DELAY)
                && try_start(&mut limiter, 1, now + NOT_FOUND_RETRY_DELAY)
        );
        // A pod scans all addresses, and some owners do not respond.
        let started: Vec<u32> = (2..5000).filter(|n| try_start(&mut limiter, *n, now)).collect();
        assert!(started.len() == MAX_PENDING_LOOKUPS - 1 && !limiter.has_capacity());
        for n in 5000..10_000 {
            limiter.finish(ip(started[0]), false, now);
            if try_start(&mut limiter, n, now) {
                limiter.finish(ip(n), false, now);
            }
        }
        assert!(limiter.retry_at.len() <= MAX_TRACKED_ADDRESSES);
        assert!(try_start(&mut limiter, 20_000, now + NOT_FOUND_RETRY_DELAY));
    }

    #[test]
    fn a_pod_that_scans_all_nodes_causes_few_dials() {
        let (mut limiter, start) = (LookupLimiter::default(), Instant::now());
        let mut dialed = 0;
        // This many denied packets can be logged during the lifetime of one connection.
        for n in 0..1000 {
            let now = start + Duration::from_millis(20) * n;
            if limiter.try_start(ip(n), false, now) {
                limiter.finish(ip(n), false, now);
                dialed += 1;
            }
            assert!(
                limiter.try_start(ip(10_000 + n), true, now),
                "connected nodes are exempt from the dial limit"
            );
            limiter.finish(ip(10_000 + n), false, now);
        }
        assert!((90..=110).contains(&dialed), "{dialed}");
    }
}
