//! Watches the host's firewall for reverse path filters.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weft_dataplane::foreign::reverse_path::{
    find_marked_families, find_strict_families, has_marked_legacy_check, is_relevant_event,
};
use weft_netlink::events::{Events, Source};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_proto::Family;

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Firewall {
    socket: NetlinkSocket,
    events: Events,
    /// The IP families that have a strict filter that ignores the packet mark.
    pub strict_families: BTreeSet<Family>,
    /// The IP families that have had a filter that reads the mark. A firewall reload removes none.
    pub marked_families: BTreeSet<Family>,
    is_outdated: bool,
    next_scan_at: Instant,
    next_legacy_scan_at: Instant,
}

impl Firewall {
    pub(super) fn open() -> Result<Self, NetlinkError> {
        let now = Instant::now();
        let mut firewall = Self {
            socket: NetlinkSocket::open(NETLINK_NETFILTER)?,
            events: Events::open(Source::ForeignNftables)?,
            strict_families: BTreeSet::new(),
            marked_families: BTreeSet::new(),
            is_outdated: true,
            next_scan_at: now,
            next_legacy_scan_at: now,
        };
        firewall.refresh(now);
        Ok(firewall)
    }

    pub(super) fn refresh(&mut self, now: Instant) {
        // iptables-legacy sends no notifications.
        if now >= self.next_legacy_scan_at {
            self.next_legacy_scan_at = now + MIN_SCAN_INTERVAL;
            let found = Family::ALL.into_iter().filter(|family| has_marked_legacy_check(*family));
            self.marked_families.extend(found);
        }
        self.is_outdated |= self.events.drain(&[], is_relevant_event);
        if !self.is_outdated || now < self.next_scan_at {
            return;
        }
        self.next_scan_at = now + MIN_SCAN_INTERVAL;
        // The scan fails if the rules change meanwhile.
        if let Ok(strict) = find_strict_families(&mut self.socket)
            && let Ok(marked) = find_marked_families(&mut self.socket)
        {
            self.strict_families = strict;
            self.marked_families.extend(marked);
            self.is_outdated = false;
        }
    }
}
