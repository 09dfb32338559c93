//! Decodes a table of iptables-legacy, which is an array of `struct ipt_entry` or `struct ip6t_entry`.

use std::collections::BTreeMap;

use weft_netlink::codec::{text, u16_at, u32_at};
use weft_netlink::uapi::*;
use weft_proto::Family;

use super::rule::{Criterion, End, InterfaceName, ParsedRule, Verdict, decode_network};

/// The names of the built-in chains, by hook number.
pub const BUILTIN_CHAINS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];

// The standard target stores a verdict as a negative number.
const STANDARD_ACCEPT: i32 = -NF_ACCEPT - 1;
const STANDARD_DROP: i32 = -NF_DROP - 1;
/// The target of the entry that precedes a user-defined chain, and of the table's last entry.
const ERROR_TARGET: &str = "ERROR";
/// Size of `struct xt_entry_match` and `struct xt_entry_target` before their data.
const EXTENSION_HEADER_LEN: usize = 32;
const INTERFACE_NAME_LEN: usize = 16;

/// The offsets and flags in which the entries of the two families differ.
struct EntryLayout {
    protocol: usize,
    /// The inversion flags follow the flags.
    flags: usize,
    /// The `next_offset` field, which is the length of the entry, follows this field.
    target_offset: usize,
    matches: usize,
    goto_flag: u8,
    /// The flag for a condition that is not decoded, and its name.
    unknown_flag: (u8, &'static str),
}

const IPV4_LAYOUT: EntryLayout = EntryLayout {
    protocol: 80,
    flags: 82,
    target_offset: 88,
    matches: 112,
    goto_flag: IPT_F_GOTO,
    unknown_flag: (IPT_F_FRAG, "ip frag-off"),
};
const IPV6_LAYOUT: EntryLayout = EntryLayout {
    protocol: 128,
    flags: 131,
    target_offset: 140,
    matches: 168,
    goto_flag: IP6T_F_GOTO,
    unknown_flag: (IP6T_F_TOS, "ip6 dscp"),
};

/// A match or a target.
struct Extension<'a> {
    name: String,
    revision: u8,
    data: &'a [u8],
}

impl<'a> Extension<'a> {
    /// Parses the first extension in `bytes`, and returns it with the remaining bytes.
    fn split(bytes: &'a [u8]) -> Option<(Self, &'a [u8])> {
        let (own, rest) = bytes.split_at_checked(usize::from(u16_at(bytes, 0)?))?;
        let ([_, _, name @ .., revision], data) =
            own.split_first_chunk::<EXTENSION_HEADER_LEN>()?;
        Some((Self { name: text(name), revision: *revision, data }, rest))
    }
}

/// A table of iptables-legacy. Its rules are decoded on demand.
#[derive(Debug)]
pub struct LegacyTable {
    family: Family,
    entries: Vec<u8>,
    /// The names of the chains, by the offset of their first entry.
    chains: BTreeMap<usize, String>,
}

impl LegacyTable {
    /// Indexes a table. `builtin` has the offset and the name of each of its [`BUILTIN_CHAINS`].
    pub fn new(family: Family, entries: Vec<u8>, builtin: &[(usize, &str)]) -> Self {
        let table = Self { family, entries, chains: BTreeMap::new() };
        let user_defined = table.entries_from(0).filter_map(|(offset, entry)| {
            Some((
                offset + entry.len(),
                table.header_name(entry).filter(|name| name != ERROR_TARGET)?,
            ))
        });
        let builtin = builtin.iter().map(|&(offset, name)| (offset, name.to_owned()));
        let chains = builtin.chain(user_defined).collect();
        Self { chains, ..table }
    }

    /// Returns the names of all chains.
    pub fn into_chain_names(self) -> Vec<String> {
        self.chains.into_values().collect()
    }

    /// Returns the rules of all chains.
    pub fn rules(&self) -> impl Iterator<Item = ParsedRule> {
        self.chains.iter().flat_map(|(start, name)| self.rules_at(*start, name))
    }

    /// Returns the rules of a chain. A chain that does not exist has none.
    pub fn chain_rules(&self, chain: &str) -> impl Iterator<Item = ParsedRule> {
        self.find_chain(chain).into_iter().flat_map(move |start| self.rules_at(start, chain))
    }

    /// Returns whether a built-in chain has the policy DROP.
    pub fn has_policy_drop(&self, chain: &str) -> bool {
        let policy = self.find_chain(chain).and_then(|start| self.chain_entries(start).pop());
        policy.and_then(|entry| self.decode(entry)).is_some_and(|rule| rule.drops_everything())
    }

    fn layout(&self) -> &'static EntryLayout {
        if self.family.is_ipv6() { &IPV6_LAYOUT } else { &IPV4_LAYOUT }
    }

    fn find_chain(&self, chain: &str) -> Option<usize> {
        self.chains.iter().find(|(_, name)| *name == chain).map(|(start, _)| *start)
    }

    fn entries_from(&self, mut next: usize) -> impl Iterator<Item = (usize, &[u8])> {
        std::iter::from_fn(move || {
            let (offset, rest) = (next, self.entries.get(next..)?);
            let len = usize::from(u16_at(rest, self.layout().target_offset + 2)?);
            let entry = rest.get(..len).filter(|_| len >= self.layout().matches)?;
            next += len;
            Some((offset, entry))
        })
    }

    /// Returns the entries of a chain. The last one is its policy, or an implicit RETURN.
    fn chain_entries(&self, start: usize) -> Vec<&[u8]> {
        let own = self.entries_from(start).take_while(|(offset, entry)| {
            (*offset == start || !self.chains.contains_key(offset))
                && self.header_name(entry).is_none()
        });
        own.map(|(_, entry)| entry).collect()
    }

    fn rules_at(&self, start: usize, chain: &str) -> impl Iterator<Item = ParsedRule> {
        let mut entries = self.chain_entries(start);
        entries.pop();
        (1..).zip(entries).filter_map(move |(handle, entry)| {
            Some(ParsedRule { chain: chain.to_owned(), handle, ..self.decode(entry)? })
        })
    }

    /// Returns the bytes of an entry's matches, and its target.
    fn split_entry<'a>(&self, entry: &'a [u8]) -> Option<(&'a [u8], Extension<'a>)> {
        let offset = usize::from(u16_at(entry, self.layout().target_offset)?);
        let (target, _) = Extension::split(entry.get(offset..)?)?;
        Some((entry.get(self.layout().matches..offset)?, target))
    }

    /// Returns the chain name in an entry with the [`ERROR_TARGET`].
    fn header_name(&self, entry: &[u8]) -> Option<String> {
        let (_, target) = self.split_entry(entry)?;
        (target.name == ERROR_TARGET).then(|| text(target.data))
    }

    fn decode(&self, entry: &[u8]) -> Option<ParsedRule> {
        let mut rule = self.decode_header(entry)?;
        let (mut matches, target) = self.split_entry(entry)?;
        while !matches.is_empty() {
            let (extension, rest) = Extension::split(matches)?;
            rule.add_xt_match(&extension.name, extension.revision.into(), extension.data);
            matches = rest;
        }
        if !target.name.is_empty() {
            rule.add_xt_target(&target.name);
            return Some(rule);
        }
        let is_goto = entry.get(self.layout().flags)? & self.layout().goto_flag != 0;
        rule.verdict = match u32_at(target.data, 0)?.cast_signed() {
            STANDARD_ACCEPT => Some(Verdict::Accept),
            STANDARD_DROP => Some(Verdict::Drop),
            XT_RETURN => Some(Verdict::Return),
            // A rule without a target jumps to the next entry, which starts no chain.
            offset => {
                let chain = usize::try_from(offset).ok().and_then(|start| self.chains.get(&start));
                chain.cloned().map(if is_goto { Verdict::Goto } else { Verdict::Jump })
            }
        };
        Some(rule)
    }

    /// Decodes `struct ipt_ip` or `struct ip6t_ip6`. It starts with two addresses and their masks,
    /// followed by two interface names and their masks.
    fn decode_header(&self, entry: &[u8]) -> Option<ParsedRule> {
        let (layout, address_len) = (self.layout(), self.family.address_len());
        let [flags, inverted] = *entry.get(layout.flags..)?.first_chunk()?;
        let (addresses, names) = entry.split_at_checked(4 * address_len)?;
        let address = |index| addresses.chunks_exact(address_len).nth(index);
        let name = |index: usize| names.as_chunks::<INTERFACE_NAME_LEN>().0.get(index);
        let mut rule = ParsedRule::default();
        for (index, end, flag) in
            [(0, End::Source, IPT_INV_VIA_IN), (1, End::Destination, IPT_INV_VIA_OUT)]
        {
            let negated = inverted & flag != 0;
            let len = name(index + 2)?.iter().take_while(|byte| **byte != 0).count();
            if negated || len > 0 {
                let interface = InterfaceName::from_compared(name(index)?.get(..len)?);
                rule.add_match(Criterion::Interface(end, interface), negated);
            }
        }
        for (index, end, flag) in
            [(0, End::Source, IPT_INV_SRCIP), (1, End::Destination, IPT_INV_DSTIP)]
        {
            let negated = inverted & flag != 0;
            match decode_network(self.family, address(index)?, address(index + 2)?) {
                Some(net) if net.prefix_len() == 0 && !negated => {}
                Some(net) => rule.add_match(Criterion::Address(end, net), negated),
                None => rule.add_unknown("masked address"),
            }
        }
        let protocol = u8::try_from(u16_at(entry, layout.protocol)?).ok()?;
        if protocol != 0 {
            rule.add_match(Criterion::Protocol(protocol), inverted & XT_INV_PROTO != 0);
        }
        let (unknown_flag, flag_name) = layout.unknown_flag;
        if flags & unknown_flag != 0 {
            rule.add_unknown(flag_name);
        }
        Some(rule)
    }
}
