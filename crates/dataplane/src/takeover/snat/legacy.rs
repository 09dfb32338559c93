//! Parses the `nat` table of iptables-legacy.

use std::net::IpAddr;

use weft_netlink::codec::{text, u16_at};
use weft_netlink::uapi::{IPT_INV_DSTIP, IPT_INV_SRCIP, NF_INET_POST_ROUTING, XT_RETURN};
use weft_proto::Family;

use super::{Action, EgressNat, Matches, Rule, cidr};
use crate::foreign::iptables_legacy::{
    STANDARD_ACCEPT, entries, is_chain_header, read_table_for_hook, target, target_offset, verdict,
};

/// Size of `struct xt_entry_match` before its data.
const MATCH_HEADER_LEN: usize = 32;

/// Where `struct ipt_entry` and `struct ip6t_entry` differ.
struct EntryLayout {
    /// Offset of the flags. The inversion flags follow them.
    flags: usize,
    goto_flag: u8,
    /// Offset of the first match.
    matches: usize,
}

const IPT_ENTRY: EntryLayout = EntryLayout { flags: 82, goto_flag: 0x02, matches: 112 };
const IP6T_ENTRY: EntryLayout = EntryLayout { flags: 131, goto_flag: 0x04, matches: 168 };

/// Evaluates the POSTROUTING chain of iptables-legacy for traffic from `pod`, if the `nat` table is
/// in use. Chains are identified by their offset.
pub(super) fn evaluate(pod: IpAddr, found: &mut EgressNat) {
    let family = Family::of(pod);
    let Some(((start, _), table)) =
        read_table_for_hook(family, "nat", NF_INET_POST_ROUTING as usize)
    else {
        return;
    };
    found.evaluate(pod, &start, &mut |offset: &usize| {
        let mut next = *offset;
        let chain = entries(table.get(next..).unwrap_or_default(), family);
        let rules = chain.take_while(|entry| !is_chain_header(entry, family)).filter_map(|entry| {
            next += entry.len();
            parse_rule(entry, family, next)
        });
        rules.collect()
    });
}

/// Parses an iptables-legacy entry as a NAT rule. `next` is the offset of the following one, to
/// which a rule without a target jumps.
fn parse_rule(entry: &[u8], family: Family, next: usize) -> Option<Rule<usize>> {
    let layout = if family.is_ipv6() { IP6T_ENTRY } else { IPT_ENTRY };
    let (flags, inverted) = (*entry.get(layout.flags)?, *entry.get(layout.flags + 1)?);
    let action = match verdict(entry, family) {
        None => Action::of_xt_target(&extension_name(target(entry, family)?)?)?,
        Some(STANDARD_ACCEPT) => Action::Stop,
        Some(XT_RETURN) => Action::Return,
        Some(offset) => {
            let offset = usize::try_from(offset).ok().filter(|offset| *offset != next)?;
            if flags & layout.goto_flag == 0 { Action::Jump(offset) } else { Action::Goto(offset) }
        }
    };
    // The entry starts with source, destination and their masks. Interfaces and protocol follow.
    let length = family.address_len();
    let field = |index: usize| entry.get(index * length..(index + 1) * length);
    let mut matches = Matches {
        source: vec![(cidr(family, field(0)?, field(2)?)?, inverted & IPT_INV_SRCIP != 0)],
        destination: vec![(cidr(family, field(1)?, field(3)?)?, inverted & IPT_INV_DSTIP != 0)],
        unknown: entry.get(4 * length..layout.flags)?.iter().any(|byte| *byte != 0),
    };
    let end = usize::from(u16_at(entry, target_offset(family))?);
    let mut rest = entry.get(layout.matches..end)?;
    while !rest.is_empty() {
        let (one, others) = rest.split_at_checked(usize::from(u16_at(rest, 0)?))?;
        matches.add_xt_match(&extension_name(one)?, one.get(MATCH_HEADER_LEN..)?)?;
        rest = others;
    }
    Some(Rule { matches, action })
}

/// Returns the name of a match or target, which lies between its size and its revision.
fn extension_name(extension: &[u8]) -> Option<String> {
    extension.get(2..MATCH_HEADER_LEN - 1).map(text)
}
