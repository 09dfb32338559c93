//! Handles the packets that the rules have logged, and requests lookups of unknown addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use super::Driver;
use crate::lookup_limiter::{LookupKind, Occasion};
use crate::nflog::{self, Cause, DeniedPacket};
use crate::nft::elements::key_address;
use crate::state::Protocol;
use crate::verdict::Flow;
use crate::world::Change;

impl Driver {
    /// Queues lookups for addresses that are in the nftables sets of the agent's previous run, but
    /// that the API server has not reported. This lets their nodes identify the pods before the
    /// conntrack scan terminates denied connections.
    pub(super) fn look_up_unknown_addresses(&self) {
        let sets = self.rules.observed.sets.values().filter(|set| !set.shape.is_interval());
        let known: BTreeSet<IpAddr> =
            sets.flat_map(|set| set.elements.keys().filter_map(key_address)).collect();
        let unknown = known.into_iter().filter(|ip| !self.inputs.world.known.is_known(*ip));
        self.shared.lookups.of(LookupKind::Other).add(unknown, Occasion::Routine);
    }

    /// Queues lookups for the addresses that only their nodes have reported.
    pub(super) fn recheck_reported_addresses(&self) {
        if !self.inputs.world.known.without_pod.is_empty() {
            self.shared.update_inbox(|inbox| inbox.add_changes(vec![Change::RecheckStarted]));
        }
        self.shared
            .lookups
            .of(LookupKind::Other)
            .add(self.inputs.world.node_reported_addresses(), Occasion::Routine);
    }

    pub(super) fn log_drops(&mut self, now: Instant) {
        let drops = self.sockets.log.as_mut().map_or_default(|it| it.read(nflog::decode));
        let world = &self.inputs.world;
        // Some of these packets were never held, because of the rate limit or for lack of a queue.
        let lookup = |drop: &DeniedPacket| {
            let peer = drop.peer().filter(|peer| !world.known.is_known(*peer))?;
            Some((if peer == drop.from { LookupKind::Source } else { LookupKind::Other }, peer))
        };
        self.shared.lookups.extend(drops.iter().filter_map(lookup), Occasion::Routine);
        for drop in drops {
            if drop.cause == Cause::Exempt {
                let port = drop.ports.map_or(0, |(_, to)| to);
                let flow = Flow { protocol: Protocol::from_number(drop.protocol), port };
                self.diagnostics.exempt_connections.add(world, [drop.from, drop.to], flow);
            } else {
                self.diagnostics.drop_counters.log(world, drop, now);
            }
        }
    }
}
