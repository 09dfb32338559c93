//! Detects replies that the host drops, usually in its forward or output hook.
//!
//! The canary has only one client address, so it misses a rule that depends on the destination. These rules
//! sample the replies to real clients. A sample is in [`SAMPLED_REPLIES`] before those hooks, and also in
//! [`SENT_REPLIES`] once the reply or its copy has passed the chain `leaving`.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weft_host::active_since::ActiveSince;
use weft_netlink::codec::{be16, ip};
use weft_netlink::conntrack::uapi::IPS_DST_NAT;
use weft_netlink::socket::NetlinkError;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::layout::Stage;
use weft_nftables::table::Table;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_proto::names::{BRIDGE, MIN_MTU, POD_GROUP};

use super::builder::{Headers, RuleBuilder, leave, rule};
use super::sets::{SAMPLED_REPLIES, SAMPLED_REPLY_TIMEOUT, SENT_REPLIES, SYMMETRIC};
use crate::problem::Problem;

/// How long the problem remains after its sample has expired.
const HOLD_TIME: Duration = Duration::from_secs(24);

/// Matches SYN-ACKs and UDP datagrams. Other packets skip the set lookups.
pub(super) fn candidates() -> [Rule; 2] {
    [rule().syn().l4proto(IPPROTO_TCP), rule().l4proto(IPPROTO_UDP)]
}

impl RuleBuilder<'_> {
    /// Returns the chains that record a reply before and after the host's rules.
    pub(super) fn sample_chains(&self) -> [ChainSpec; 4] {
        // The service proxy handles the connections of this node's pods.
        let from_pod = candidates().map(|rule| {
            let reply = rule.iif_group(POD_GROUP).in_direction(true).not_oif_prefix(BRIDGE);
            reply.has_ct_status(IPS_DST_NAT).goto(&Headers::PodReply.chain("sample"))
        });
        let sent = self.is_in(self.load_flow(rule(), Headers::Reply), SAMPLED_REPLIES);
        [
            ChainSpec::at(Stage::BalancerSampling, from_pod),
            self.sample_chain(Headers::PodReply),
            self.sample_chain(Headers::Reply),
            ChainSpec::new("sample-sent", [sent.add_to_set(SENT_REPLIES, REG)]),
        ]
    }

    fn sample_chain(&self, headers: Headers) -> ChainSpec {
        // These may be routed instead of copied.
        let large = self.fragmentable_datagram(MIN_MTU).map(leave);
        let unsent = self.load_flow(rule(), headers).not_in(SENT_REPLIES, REG);
        let rules = [
            // `prepare-copy` drops a packet whose TTL expires.
            leave(rule().ttl_expires(self.family)),
            self.is_in(unsent, SYMMETRIC).update_set(SAMPLED_REPLIES, REG),
        ];
        ChainSpec::new(&headers.chain("sample"), large.into_iter().chain(rules))
    }
}

/// Finds the clients whose replies are dropped repeatedly.
#[derive(Default)]
pub(super) struct DropDetector {
    /// The samples that are missing from [`SENT_REPLIES`], and since when.
    missing: ActiveSince<Sample>,
    /// The sample to report, and when it was last missing.
    reported: Option<(Sample, Instant)>,
}

impl DropDetector {
    pub(super) fn check(
        &mut self,
        table: &mut Table,
        family: Family,
    ) -> Result<Option<Problem>, NetlinkError> {
        let sampled = read_samples(table, SAMPLED_REPLIES, family)?;
        let sent = if sampled.is_empty() {
            BTreeSet::new()
        } else {
            read_samples(table, SENT_REPLIES, family)?
        };
        Ok(self.update(&sampled, &sent, Instant::now()).map(Sample::into_problem))
    }

    fn update(
        &mut self,
        sampled: &BTreeSet<Sample>,
        sent: &BTreeSet<Sample>,
        now: Instant,
    ) -> Option<Sample> {
        self.missing.update(sampled.difference(sent).copied(), now);
        // Only another drop keeps a sample beyond its timeout. A single loss needs no action.
        let beyond_timeout = SAMPLED_REPLY_TIMEOUT + Duration::from_nanos(1);
        let repeated = self.missing.active_for(beyond_timeout, now).next();
        let recent =
            self.reported.filter(|(sample, at)| now - *at < HOLD_TIME && !sent.contains(sample));
        self.reported = repeated.map(|sample| (sample, now)).or(recent);
        self.reported.map(|(sample, _)| sample)
    }
}

fn read_samples(
    table: &mut Table,
    set: &str,
    family: Family,
) -> Result<BTreeSet<Sample>, NetlinkError> {
    let elements = table.read_elements(set)?;
    Ok(elements.iter().filter_map(|element| Sample::parse(&element.key, family)).collect())
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
            "this host drops the {protocol} replies from {frontend} to {client}, probably in its firewall's FORWARD or OUTPUT chain"
        );
        Problem::new(Reason::RepliesDropped, &why)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Given the seconds in which a sample is in each set, returns those in which it is reported.
    fn reported_seconds(sampled: Range<u64>, sent: Range<u64>) -> Vec<u64> {
        let frontend = "192.0.2.1:80".parse().unwrap();
        let sample = Sample { frontend, protocol: IPPROTO_TCP, client: [10, 0, 0, 1].into() };
        let (start, mut detector, ranges) =
            (Instant::now(), DropDetector::default(), [sampled, sent]);
        Vec::from_iter((0..60).filter(|second| {
            let [sampled, sent] = ranges
                .each_ref()
                .map(|range| BTreeSet::from_iter(range.contains(second).then_some(sample)));
            detector.update(&sampled, &sent, start + Duration::from_secs(*second)).is_some()
        }))
    }

    #[test]
    fn sent_replies_and_single_losses_are_not_reported() {
        assert!(reported_seconds(0..60, 0..60).is_empty());
        assert!(reported_seconds(0..7, 0..0).is_empty());
    }

    #[test]
    fn repeated_drops_are_reported_until_a_reply_passes_or_the_hold_time_ends() {
        assert_eq!(reported_seconds(0..20, 15..22), Vec::from_iter(7..15));
        assert_eq!(reported_seconds(0..11, 0..0), Vec::from_iter(7..34));
    }
}
