//! Keeps the rules of the agent's previous run until this run knows the same nodes.
//!
//! A starting agent has heard from no other node yet, and its files may be outdated or missing. Rules
//! that lack those nodes would break the connections to their pods.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use weft_layer2::NodeKey;
use weft_netlink::codec::ip;
use weft_netlink::nft::table::Table;
use weft_netlink::socket::NetlinkError;
use weft_proto::Family;

use super::TABLE;
use super::sets::{GATEWAYS, RING, encode_node};
use crate::cluster::{ClusterView, SETTLING_PERIOD};
use crate::plan::frontends::ServiceAddress;

/// The nodes to which the previous run's rules forward packets, as encoded in the sets.
pub(crate) struct PreviousRules {
    gateways: BTreeSet<[u8; 4]>,
    /// Pairs of a virtual IP and a node with one of its endpoints.
    backends: BTreeSet<(IpAddr, [u8; 4])>,
    expires_at: Instant,
}

impl PreviousRules {
    pub(crate) fn read() -> Result<Self, NetlinkError> {
        let (mut gateways, mut backends) = (BTreeSet::new(), BTreeSet::new());
        for family in Family::ALL {
            let mut table = Table::open(family.af_number(), TABLE, Vec::new())?;
            let keys = table.read_keys_of_all_generations(GATEWAYS)?;
            gateways.extend(keys.iter().filter_map(|key| key.last_chunk().copied()));
            let keys = table.read_keys_of_all_generations(RING)?;
            backends.extend(keys.iter().filter_map(|key| {
                Some((ip(key.get(..family.address_len())?)?, *key.last_chunk()?))
            }));
        }
        Ok(Self { gateways, backends, expires_at: Instant::now() + SETTLING_PERIOD })
    }

    /// Returns true if these rules forward to a node that this run may still hear from.
    pub(crate) fn are_needed<'a>(
        &self,
        cluster: &ClusterView,
        mut services: impl Iterator<Item = &'a ServiceAddress>,
    ) -> bool {
        let lacks_gateway = cluster.members.iter().any(|(name, member)| {
            member.overlay.is_empty() && self.gateways.contains(&encode_node(NodeKey::of(name)))
        });
        let lacks_backend = services.any(|service| {
            service
                .detached_nodes
                .iter()
                .any(|node| self.backends.contains(&(service.address, encode_node(*node))))
        });
        (lacks_gateway || lacks_backend) && Instant::now() < self.expires_at
    }
}
