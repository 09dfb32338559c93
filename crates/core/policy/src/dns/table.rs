//! The table `inet weft-dns`, which passes the responses of trusted DNS servers to the agent.

use std::collections::BTreeMap;
use std::iter::once;
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use weft_netlink::codec::octets;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::queue::QueueExpression;
use weft_nftables::expr::{CtDirection, End, REG, Rule};
use weft_nftables::fib::detect_queue_expression;
use weft_nftables::layout::signals::{
    DNS_COPY_PRIORITY, DNS_LOG_GROUP, DNS_QUEUE, DNS_RESPONSE_PRIORITY,
};
use weft_nftables::layout::{Stage, tables};
use weft_nftables::managed::ManagedTable;
use weft_nftables::set::{Element, SetNames, SetSpec};
use weft_nftables::table::TableId;
use weft_nftables::types::{CLASSID, IPV4, IPV6};
use weft_proto::Family;
use weft_proto::names::{BRIDGE, VXLAN};

pub(crate) const TABLE: &str = tables::DNS;
const DNS_PORT: u16 = 53;
/// The rate limit for the pods of one namespace. Further packets are delivered without being read.
const QUEUED_PACKETS_PER_SECOND: u64 = 20_000;
/// The rate limit for one pod address.
const LOGGED_PACKETS_PER_SECOND: u64 = 200;
const PACKET_BURST: u32 = 1000;
const MAX_RATE_LIMITERS: u32 = 4096;
const RATE_LIMITER_TIMEOUT: Duration = Duration::from_secs(10);
const LOG_SNAPLEN: u32 = 4096;

/// The names of a set for IPv4 and for IPv6.
type FamilyNames = [&'static str; 2];
const CLIENTS: FamilyNames = ["clients4", "clients6"];
/// Maps each client to the number of its namespace.
const NAMESPACES: FamilyNames = ["namespaces4", "namespaces6"];
const QUEUE_RATES: &str = "namespace-rates";
const LOG_RATES: FamilyNames = ["log-rates4", "log-rates6"];

fn of_family(names: FamilyNames, family: Family) -> &'static str {
    names[usize::from(family.is_ipv6())]
}

/// Which responses the agent reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ResponseSelection {
    /// The trusted servers, besides the processes on this node.
    pub servers: Vec<IpNet>,
    /// The pods whose responses wait in the queue, each with a number for its namespace.
    pub queued_clients: BTreeMap<IpAddr, u32>,
    /// Whether the agent gets copies of the responses to all other local pods.
    pub copies_other_responses: bool,
    /// Whether the fast path may make those copies.
    pub has_fast_path_copies: bool,
}

/// Deletes the table, and returns whether it existed.
pub(crate) fn remove() -> Result<bool, NetlinkError> {
    TableId::inet(TABLE).remove()
}

pub(super) struct ResponseTable {
    table: ManagedTable,
    queue_expression: Option<QueueExpression>,
}

impl ResponseTable {
    /// Existing rules stay until the first [`Self::write`].
    pub(super) fn open() -> Result<Self, NetlinkError> {
        let limiters = |name, key| {
            SetSpec::new(name, &[key], &[]).dynamic(MAX_RATE_LIMITERS, RATE_LIMITER_TIMEOUT)
        };
        let sets = Family::ALL.into_iter().zip([IPV4, IPV6]).flat_map(|(family, key)| {
            [
                SetSpec::new(of_family(CLIENTS, family), &[key], &[]),
                SetSpec::new(of_family(NAMESPACES, family), &[key], &[CLASSID]),
                limiters(of_family(LOG_RATES, family), key),
            ]
        });
        let sets = sets.chain([limiters(QUEUE_RATES, CLASSID)]);
        let table = ManagedTable::adopt(TableId::inet(TABLE), sets.collect())?;
        Ok(Self { table, queue_expression: None })
    }

    pub(super) fn port(&self) -> u32 {
        self.table.port()
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.table.fd()
    }

    pub(super) fn detect_damage(&mut self) -> Option<Instant> {
        self.table.detect_damage()
    }

    pub(super) fn write(&mut self, selection: &ResponseSelection) -> Result<(), NetlinkError> {
        if self.queue_expression.is_none() && !selection.queued_clients.is_empty() {
            let detected = detect_queue_expression(&mut NetlinkSocket::open(NETLINK_NETFILTER)?);
            // Without either expression, the write fails with the kernel's error.
            self.queue_expression = detected.or(Some(QueueExpression::Xtables));
        }
        let elements = |(client, namespace): (&IpAddr, &u32)| {
            [(CLIENTS, Vec::new()), (NAMESPACES, namespace.to_ne_bytes().into())].map(
                |(names, value)| Element {
                    set: of_family(names, Family::of(*client)),
                    key: octets(*client),
                    value,
                },
            )
        };
        let queue_expression = self.queue_expression;
        self.table.sync(selection.queued_clients.iter().flat_map(elements).collect(), |names| {
            RuleBuilder { names, queue_expression }.chains(selection)
        })
    }
}

struct RuleBuilder<'a> {
    names: &'a SetNames,
    queue_expression: Option<QueueExpression>,
}

impl RuleBuilder<'_> {
    fn chains(&self, selection: &ResponseSelection) -> Vec<ChainSpec> {
        let from_dns_port = || Rule::default().sport(DNS_PORT);
        // A Service may have another target port, such as that of an unprivileged CoreDNS.
        let to_dns_service = || {
            [IPPROTO_UDP, IPPROTO_TCP].map(|it| {
                Rule::default()
                    .l4proto(it)
                    .original_dport(DNS_PORT)
                    .in_direction(CtDirection::Reply)
            })
        };
        let to_pod = || Rule::default().oif_prefix(BRIDGE).not_oif(VXLAN);
        // Only replies to a query of the pod count.
        let forwarded =
            to_dns_service().into_iter().chain([from_dns_port().in_direction(CtDirection::Reply)]);
        // The responses of NodeLocal DNSCache are untracked. IPVS sends the packets of pods through
        // this hook too, so the source must be checked. On other ports, this node is not trusted by
        // default, because a Service could point to a process that echoes its input.
        let local = once(from_dns_port().source_local().goto("trusted"))
            .chain(to_dns_service().map(|rule| rule.source_local().goto("servers")));
        let servers = selection
            .servers
            .iter()
            .map(|it| Rule::default().family(Family::of_net(it)).source(*it).goto("trusted"));
        let trusted = Family::ALL.into_iter().flat_map(|it| self.trusted_rules(it, selection));
        let mut chains = vec![
            ChainSpec::at(Stage::DnsForward, [to_pod().goto("forwarded")]),
            ChainSpec::at(Stage::DnsOutput, [to_pod().goto("local")]),
            ChainSpec::new("forwarded", forwarded.map(|rule| rule.goto("servers"))),
            ChainSpec::new("local", local),
            ChainSpec::new("servers", servers),
            ChainSpec::new("trusted", trusted),
        ];
        if selection.has_fast_path_copies {
            // The bridge has no ports, so nothing else arrives on it.
            let copy = Rule::default().broadcast().iif(BRIDGE).goto("copy");
            chains.push(ChainSpec::at(Stage::DnsCopies, [copy]));
            let read = [Rule::default().jump("servers"), Rule::default().verdict(NF_DROP, None)];
            chains.push(ChainSpec::new("copy", read));
        }
        chains
    }

    fn trusted_rules(&self, family: Family, selection: &ResponseSelection) -> Vec<Rule> {
        let load_client =
            || Rule::default().family(family).load_address(End::Destination, family, REG);
        let [clients, namespaces] =
            [CLIENTS, NAMESPACES].map(|names| self.names.get(of_family(names, family)));
        let mut rules = Vec::new();
        if let Some(expression) = self.queue_expression {
            // The number passes through the tc priority, because `nft list` crashes on a rule that
            // uses the result of a map lookup as a key.
            let namespace = load_client().lookup(&namespaces, REG, Some(REG)).store_priority();
            rules.push(
                namespace
                    .load_priority(REG)
                    .limit_per_key(QUEUE_RATES, REG, QUEUED_PACKETS_PER_SECOND, PACKET_BURST)
                    .set_priority(DNS_RESPONSE_PRIORITY)
                    .queue_or_accept(expression, DNS_QUEUE),
            );
            rules.push(
                load_client().lookup(&clients, REG, None).set_priority(DNS_RESPONSE_PRIORITY),
            );
        }
        if selection.copies_other_responses {
            rules.push(
                load_client()
                    .not_in(&clients, REG)
                    .set_priority(DNS_RESPONSE_PRIORITY)
                    .load_address(End::Destination, family, REG)
                    .limit_per_key(
                        of_family(LOG_RATES, family),
                        REG,
                        LOGGED_PACKETS_PER_SECOND,
                        PACKET_BURST,
                    )
                    .log(TABLE, DNS_LOG_GROUP, LOG_SNAPLEN),
            );
        }
        if selection.has_fast_path_copies {
            let unqueued = load_client().not_in(&clients, REG);
            rules.push(unqueued.l4proto(IPPROTO_UDP).set_priority(DNS_COPY_PRIORITY));
        }
        rules
    }
}
