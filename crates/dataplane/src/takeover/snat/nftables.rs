//! Parses NAT postrouting chains of nftables, which include those of iptables-nft.

use std::net::IpAddr;

use weft_netlink::codec::{Writer, attr, be32, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::ignore_enoent;
use weft_nftables::layout::tables::NFT_TABLE;
use weft_proto::Family;

use super::{Action, EgressNat, Matches, Rule, cidr};
use crate::foreign::forward_chains::{cmp_value, expressions};

/// Evaluates every NAT base chain on the postrouting hook except weft's own.
pub(super) fn evaluate(
    socket: &mut NetlinkSocket,
    pod: IpAddr,
    found: &mut EgressNat,
) -> Result<(), NetlinkError> {
    let family = Family::of(pod);
    let mut base_chains = Vec::new();
    let all = |w: &mut Writer| nfgen_header(w, 0, 0);
    socket.dump_nft(NFT_MSG_GETCHAIN, all, |_, payload| {
        base_chains.extend(parse_base_chain(payload, family));
    })?;
    let mut result = Ok(());
    for (table_family, table, start) in base_chains {
        // Chains are read one by one, because the table may hold thousands of kube-proxy's.
        found.evaluate(pod, &start, &mut |chain: &String| {
            let request = |w: &mut Writer| {
                nfgen_header(w, table_family, 0);
                w.attr_str(1, &table);
                w.attr_str(2, chain);
            };
            let mut rules = Vec::new();
            let dumped = socket.dump_nft(NFT_MSG_GETRULE, request, |_, payload| {
                let body = payload.get(4..).unwrap_or_default();
                rules.extend(attr(body, 4).and_then(|rule| parse_rule(rule, family)));
            });
            if let Err(error) = ignore_enoent(dumped) {
                result = Err(error);
            }
            rules
        });
    }
    result
}

/// Returns table family, table and name if the chain does source NAT for packets of `family`.
fn parse_base_chain(payload: &[u8], family: Family) -> Option<(u8, String, String)> {
    let (table_family, body) = (*payload.first()?, payload.get(4..)?);
    let (table, name) = (text(attr(body, 1)?), text(attr(body, 3)?));
    let is_snat =
        number(attr(body, 4)?, 1)? == NF_INET_POST_ROUTING && text(attr(body, 7)?) == "nat";
    let applies =
        table_family == family.af_number() || table_family == NFPROTO_INET && table != NFT_TABLE;
    (is_snat && applies).then_some((table_family, table, name))
}

fn number(data: &[u8], kind: u16) -> Option<u32> {
    attr(data, kind).and_then(be32)
}

/// What the last expression loaded into the register.
#[derive(Clone, Copy)]
enum Loaded {
    Source,
    Destination,
    Mark,
    Family,
    Other,
}

/// Parses a rule. Returns `None` if it has no verdict, or never matches an unmarked packet.
fn parse_rule(rule: &[u8], family: Family) -> Option<Rule<String>> {
    let mut matches = Matches::default();
    let (mut loaded, mut mask) = (Loaded::Other, None);
    for (name, data) in expressions(rule) {
        let action = match name.as_str() {
            "masq" => Some(Action::Masquerade),
            "nat" => Some(Action::Stop),
            "target" => Action::of_xt_target(&text(attr(data, 1)?)),
            "immediate" => parse_verdict(data),
            _ => None,
        };
        if let Some(action) = action {
            return Some(Rule { matches, action });
        }
        match name.as_str() {
            "counter" | "log" | "immediate" => {}
            "match" => matches.add_xt_match(&text(attr(data, 1)?), attr(data, 3)?)?,
            "payload" => (loaded, mask) = (parse_payload(data, family), None),
            "meta" => {
                loaded = match number(data, 2)? {
                    NFT_META_MARK => Loaded::Mark,
                    NFT_META_NFPROTO => Loaded::Family,
                    _ => Loaded::Other,
                }
            }
            "bitwise" => mask = attr(data, 4).and_then(|value| attr(value, 1)),
            "cmp" => add_comparison(&mut matches, (loaded, mask), data, family)?,
            _ => (loaded, matches.unknown) = (Loaded::Other, true),
        }
    }
    None
}

/// Adds a `cmp` expression. Returns `None` if it never matches an unmarked packet of `family`.
fn add_comparison(
    matches: &mut Matches,
    (loaded, mask): (Loaded, Option<&[u8]>),
    data: &[u8],
    family: Family,
) -> Option<()> {
    let (operator, value) = (number(data, 2)?, cmp_value(data));
    let negated = operator == NFT_CMP_NEQ;
    let prefix = || cidr(family, value, mask.unwrap_or(&vec![0xff; value.len()]));
    match if negated || operator == NFT_CMP_EQ { loaded } else { Loaded::Other } {
        Loaded::Source => matches.source.push((prefix()?, negated)),
        Loaded::Destination => matches.destination.push((prefix()?, negated)),
        Loaded::Mark if value.iter().all(|byte| *byte == 0) == negated => return None,
        Loaded::Family if (value.first() == Some(&family.af_number())) == negated => return None,
        Loaded::Mark | Loaded::Family => {}
        Loaded::Other => matches.unknown = true,
    }
    Some(())
}

fn parse_payload(data: &[u8], family: Family) -> Loaded {
    if number(data, 2) != Some(NFT_PAYLOAD_NETWORK_HEADER) {
        return Loaded::Other;
    }
    match (family, number(data, 3)) {
        (Family::V4, Some(12)) | (Family::V6, Some(8)) => Loaded::Source,
        (Family::V4, Some(16)) | (Family::V6, Some(24)) => Loaded::Destination,
        _ => Loaded::Other,
    }
}

fn parse_verdict(data: &[u8]) -> Option<Action<String>> {
    let verdict = attr(attr(data, 2)?, 2)?;
    let chain = || attr(verdict, 2).map(text);
    match number(verdict, 1)?.cast_signed() {
        NF_ACCEPT => Some(Action::Stop),
        NFT_RETURN => Some(Action::Return),
        NFT_JUMP => chain().map(Action::Jump),
        NFT_GOTO => chain().map(Action::Goto),
        _ => None,
    }
}
