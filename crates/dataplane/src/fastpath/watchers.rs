//! Which pods keep to the ordinary way, because another program wants to see their packets.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use weft_netlink::socket::Requests;
use weft_proto::names::{VXLAN, is_host_ifname};

use crate::foreign::observers::{self, Named};
use crate::model::Link;

/// Rules are read no more often than this; and at least once in that, since iptables-legacy tells of
/// no change.
const RULES_SOONEST: Duration = Duration::from_secs(5);
const RULES_LATEST: Duration = Duration::from_secs(60);

/// Why a device has no programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Watcher {
    Limit,
    Filter,
    Capture,
    Rule,
    Queue,
}

impl Watcher {
    pub(super) fn text(self) -> &'static str {
        match self {
            Self::Limit => "a bandwidth limit",
            Self::Filter => "another program's tc filter",
            Self::Capture => "a capture",
            Self::Rule => "another program's rule",
            Self::Queue => "a program that reads an NFQUEUE",
        }
    }
}

/// By index of the device.
pub(super) type Watched = BTreeMap<u32, Watcher>;

/// Those that do not hang on the devices themselves.
#[derive(Default)]
pub(super) struct Watchers {
    named: Named,
    read_at: Option<Instant>,
    pub(super) rules_changed: bool,
    /// Somebody captures at the tunnel's device.
    pub(super) at_tunnel: bool,
}

impl Watchers {
    pub(super) fn read(
        &mut self,
        nft: &mut Requests,
        links: &BTreeMap<String, Link>,
        now: Instant,
    ) -> Watched {
        let pause = if self.rules_changed { RULES_SOONEST } else { RULES_LATEST };
        if self.read_at.is_none_or(|at| now - at >= pause) {
            self.read_at = Some(now);
            // They may change while they are read.
            self.rules_changed = Named::read(nft).map(|named| self.named = named).is_err();
        }
        let (captures, has_queue) = (observers::captures(), observers::has_queue());
        self.at_tunnel = links.get(VXLAN).is_some_and(|tunnel| captures.contains(&tunnel.index));
        let watcher = |(name, link): (&String, &Link)| {
            let addresses = &link.alias.as_ref().filter(|_| is_host_ifname(name))?.addresses;
            let is_named = addresses.iter().any(|address| self.named.addresses.contains(address));
            let found = [
                (captures.contains(&link.index), Watcher::Capture),
                (is_named || self.named.devices.contains(name), Watcher::Rule),
                (has_queue, Watcher::Queue),
            ];
            found.into_iter().find_map(|(is, watcher)| is.then_some((link.index, watcher)))
        };
        let mut watched = Watched::new();
        watched.extend(links.iter().filter_map(watcher));
        watched
    }
}
