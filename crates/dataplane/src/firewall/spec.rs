//! The types that describe weft's nftables table, and the sets that the agent fills.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use ipnet::IpNet;
use weft_nftables::chain::ChainSpec;
use weft_nftables::expr::Rule;
use weft_nftables::types::{Chain, IPV4, IPV6, PORT, PROTO, SetType, concat};

/// Callback that appends a rule to a chain.
pub(crate) type AddRule<'a> = dyn FnMut(&'static str, Rule) + 'a;

/// The observed or desired structure of weft's table. Rules are compared by fingerprint, everything
/// else by value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Table {
    /// Whether the table has a flag, such as `dormant`, that takes it out of the packet path.
    pub is_disabled: bool,
    /// Chains by name.
    pub chains: BTreeMap<String, Chain>,
    /// Sets and maps by name.
    pub sets: BTreeMap<String, SetType>,
}

/// Identifies a set element by set name and key.
pub(crate) type ElementKey = (&'static str, Vec<u8>);

/// The elements of all sets and maps. The value is empty for plain sets.
pub(crate) type Elements = BTreeMap<ElementKey, Vec<u8>>;

/// The part of weft's nftables table that does not depend on individual pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ruleset {
    /// Chains and sets.
    pub table: Table,
    /// The chains with their rules, by name.
    pub chains: BTreeMap<String, ChainSpec>,
}

impl Ruleset {
    /// Builds a ruleset without sets from empty chains, and the rules that `add_rules` adds. A rule
    /// for another chain creates it as a regular chain.
    pub(super) fn new(chains: Vec<ChainSpec>, add_rules: impl FnOnce(&mut AddRule<'_>)) -> Self {
        let by_name = chains.into_iter().map(|chain| (chain.name().to_owned(), chain));
        let mut chains = BTreeMap::from_iter(by_name);
        add_rules(&mut |name, rule| {
            let chain = chains.entry(name.to_owned()).or_insert_with(|| ChainSpec::new(name, []));
            chain.rules.push(rule.build());
        });
        let expected = chains.iter().map(|(name, chain)| (name.clone(), chain.expected()));
        Self { table: Table { chains: expected.collect(), ..Table::default() }, chains }
    }
}

/// The definition of a set or map. `key_type` and `data_type` are type numbers as `nft` uses them.
/// `fields` holds the length of each key field, and `data_len` the length of the value.
pub(crate) struct SetSpec {
    pub name: &'static str,
    pub key_type: u32,
    pub fields: &'static [u32],
    pub data_type: u32,
    pub data_len: u32,
}

impl SetSpec {
    pub(crate) fn key_len(&self) -> u32 {
        self.fields.iter().sum()
    }
}

/// Sets that only rules fill, and whose elements expire.
pub(super) struct DynamicSets {
    pub specs: &'static [SetSpec],
    /// The maximum number of elements in each set.
    pub capacity: u32,
    pub timeout: Duration,
    /// How often the kernel frees expired elements, if not every second.
    pub gc_interval: Option<Duration>,
}

const TYPE_IFNAME: u32 = 41;
/// The sets and maps that the agent fills. Each key field is padded to four bytes.
pub(crate) const SETS: &[SetSpec] = &[
    set("senders4", concat(&[TYPE_IFNAME, IPV4]), &[16, 4]),
    set("senders6", concat(&[TYPE_IFNAME, IPV6]), &[16, 16]),
    set("confined", TYPE_IFNAME, &[16]),
    set("hairpin4", concat(&[IPV4, IPV4]), &[4, 4]),
    set("hairpin6", concat(&[IPV6, IPV6]), &[16, 16]),
    map("ports4", concat(&[PROTO, PORT]), &[4, 4], concat(&[IPV4, PORT]), 8),
    map("ports6", concat(&[PROTO, PORT]), &[4, 4], concat(&[IPV6, PORT]), 20),
    map("ports4_on", concat(&[IPV4, PROTO, PORT]), &[4, 4, 4], concat(&[IPV4, PORT]), 8),
    map("ports6_on", concat(&[IPV6, PROTO, PORT]), &[16, 4, 4], concat(&[IPV6, PORT]), 20),
];

pub(super) const fn set(name: &'static str, key_type: u32, fields: &'static [u32]) -> SetSpec {
    SetSpec { name, key_type, fields, data_type: 0, data_len: 0 }
}

const fn map(
    name: &'static str,
    key_type: u32,
    fields: &'static [u32],
    data_type: u32,
    data: u32,
) -> SetSpec {
    SetSpec { name, key_type, fields, data_type, data_len: data }
}

pub(crate) fn net(octets: [u8; 4], prefix: u8) -> IpNet {
    let ip = IpAddr::from(octets);
    IpNet::new(ip, prefix).unwrap_or_else(|_| IpNet::from(ip))
}
