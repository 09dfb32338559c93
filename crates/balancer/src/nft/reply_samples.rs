//! Detects replies that the host drops after `dup`, usually in its output hook.
//!
//! The canary has only one client address, so it misses a rule that depends on the destination. These rules
//! sample the replies to real clients. A sample is in [`COPIED_REPLIES`] before `dup`, and also in
//! [`SENT_REPLIES`] once a copy has reached the chain `leaving`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use weft_netlink::codec::{be16, ip};
use weft_netlink::socket::NetlinkError;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::table::Table;
use weft_proto::Family;
use weft_proto::api::Reason;

use super::builder::{Headers, RuleBuilder, leave, rule};
use super::sets::{COPIED_REPLIES, SENT_REPLIES, SYMMETRIC};
use crate::problem::Problem;

/// Matches the packets that may become samples. Other TCP segments are spared the set lookups.
pub(super) fn candidates() -> [Rule; 2] {
    [rule().syn().l4proto(IPPROTO_TCP), rule().l4proto(IPPROTO_UDP)]
}

impl RuleBuilder<'_> {
    /// Returns the chains that record a reply before and after `dup`.
    pub(super) fn sample_chains(&self) -> [ChainSpec; 2] {
        let key = || self.load_flow(rule(), Headers::Reply);
        let copied = [
            // weft drops these itself.
            leave(rule().ttl_expires(self.family)),
            self.is_in(key().not_in(SENT_REPLIES, REG), SYMMETRIC).update_set(COPIED_REPLIES, REG),
        ];
        let sent = [self.is_in(key(), COPIED_REPLIES).add_to_set(SENT_REPLIES, REG)];
        [ChainSpec::new("sample-copied", copied), ChainSpec::new("sample-sent", sent)]
    }
}

/// Returns a problem if a sampled reply has not left the host.
pub(super) fn find_dropped(
    table: &mut Table,
    family: Family,
) -> Result<Option<Problem>, NetlinkError> {
    let copied = table.read_elements(COPIED_REPLIES)?;
    if copied.is_empty() {
        return Ok(None);
    }
    let sent: BTreeSet<_> =
        table.read_elements(SENT_REPLIES)?.into_iter().map(|element| element.key).collect();
    let dropped = copied.iter().filter(|element| !sent.contains(&element.key));
    let example = dropped.filter_map(|element| Sample::parse(&element.key, family)).min();
    Ok(example.map(Sample::into_problem))
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Sample {
    frontend: SocketAddr,
    protocol: u8,
    client: IpAddr,
}

impl Sample {
    fn parse(key: &[u8], family: Family) -> Option<Self> {
        let (address, rest) = key.split_at_checked(family.address_len())?;
        let (protocol, rest) = rest.split_first_chunk::<4>()?;
        let (port, client) = rest.split_first_chunk::<4>()?;
        let frontend = SocketAddr::new(ip(address)?, be16(&port[..2])?);
        Some(Self { frontend, protocol: protocol[0], client: ip(client)? })
    }

    fn into_problem(self) -> Problem {
        let Self { frontend, protocol, client } = self;
        let protocol = if protocol == IPPROTO_TCP { "TCP" } else { "UDP" };
        let why = format!(
            "this host drops the {protocol} replies from {frontend} to {client}, probably in its firewall's OUTPUT chain"
        );
        Problem::new(Reason::RepliesDropped, &why)
    }
}
