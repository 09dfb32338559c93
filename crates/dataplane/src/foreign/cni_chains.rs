//! Detects iptables chains of another CNI plugin that affect weft's pods: leftovers of the previous
//! plugin, or the chains of a second network policy controller. They are reported, but not changed.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};

use crate::desired::condition;
use crate::foreign::forward_chains::{cmp_value, expressions};
use crate::foreign::iptables_legacy;
use weft_netlink::codec::{Writer, attr, be32, nfgen_header};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NFT_MSG_GETRULE, NFT_PAYLOAD_NETWORK_HEADER};
use weft_nftables::batch::ignore_enoent;

/// The iptables tables and chains in which other CNI plugins may affect weft's pods: the
/// masquerading chains of flannel and Weave Net, and kube-router's policy chain.
const CHAINS: [(&str, &str); 3] = [("nat", "FLANNEL-POSTRTG"), ("nat", "WEAVE"), KUBE_ROUTER_CHAIN];
/// The chain in which kube-router, which k3s embeds, enforces network policy.
const KUBE_ROUTER_CHAIN: (&str, &str) = ("filter", "KUBE-ROUTER-FORWARD");

/// Returns the iptables chains of other CNI plugins that would interfere with weft's pods.
/// `enforces_policy` says that weft enforces network policy. `migrating` says that the previous CNI
/// plugin is still installed, and that its rules know the addresses of the migrated pods.
pub(crate) fn relevant_chains(
    enforces_policy: bool,
    migrating: bool,
) -> Vec<(&'static str, &'static str)> {
    let is_relevant =
        |chain: (&str, &str)| if chain == KUBE_ROUTER_CHAIN { enforces_policy } else { !migrating };
    CHAINS.into_iter().filter(|chain| is_relevant(*chain)).collect()
}

/// Returns a condition for each of `chains` that mentions one of `ranges`. iptables-legacy is only
/// checked with `include_legacy`, because its tables are slow to read if there are many Services.
pub(crate) fn conditions(
    nft: &mut NetlinkSocket,
    ranges: &[IpNet],
    chains: &[(&str, &str)],
    include_legacy: bool,
) -> Result<Vec<Condition>, NetlinkError> {
    let mut out = Vec::new();
    for family in Family::ALL {
        let family_ranges = ranges.iter().filter(|range| Family::of_net(range) == family);
        let family_ranges: Vec<IpNet> = family_ranges.copied().collect();
        if family_ranges.is_empty() {
            continue;
        }
        for &(table, chain) in chains {
            if nft_chain_mentions(nft, family, (table, chain), &family_ranges)? {
                let tool = match family {
                    Family::V4 => "iptables",
                    Family::V6 => "ip6tables",
                };
                out.push(chain_condition(tool, chain));
            }
            let legacy_table = || iptables_legacy::read_table(family, table);
            if include_legacy
                && legacy_table().is_some_and(|(_, all)| {
                    iptables_legacy::chain_mentions(&all, family, chain, &family_ranges)
                })
            {
                out.push(chain_condition(iptables_legacy::binary_name(family), chain));
            }
        }
    }
    Ok(out)
}

/// Returns whether a rule of the iptables-nft chain mentions addresses in `ranges`.
fn nft_chain_mentions(
    nft: &mut NetlinkSocket,
    family: Family,
    (table, chain): (&str, &str),
    ranges: &[IpNet],
) -> Result<bool, NetlinkError> {
    let request = |w: &mut Writer| {
        nfgen_header(w, family.af_number(), 0);
        w.attr_str(1, table);
        w.attr_str(2, chain);
    };
    let mut mentioned = false;
    ignore_enoent(nft.dump_nft(NFT_MSG_GETRULE, request, |_, payload| {
        let rule = payload.get(4..).and_then(|body| attr(body, 4)).unwrap_or_default();
        mentioned |= rule_mentions(rule, family, ranges);
    }))?;
    Ok(mentioned)
}

/// Returns whether a rule compares a packet's address with a network that overlaps `ranges`.
fn rule_mentions(rule: &[u8], family: Family, ranges: &[IpNet]) -> bool {
    // Track what was loaded, because `cmp` is also used for protocols, ports and marks.
    let mut is_address = false;
    expressions(rule).any(|(name, data)| match name.as_str() {
        "cmp" if is_address => net_from_prefix(cmp_value(data), family)
            .is_some_and(|net| iptables_legacy::overlaps_any(&net, ranges)),
        "cmp" | "bitwise" => false,
        _ => {
            is_address = name == "payload" && loads_address(data, family);
            false
        }
    })
}

/// Returns whether a `payload` expression loads an address from the IP header.
fn loads_address(data: &[u8], family: Family) -> bool {
    let [base, offset] = [2, 3].map(|kind| attr(data, kind).and_then(be32));
    let source = match family {
        Family::V4 => 12,
        Family::V6 => 8,
    };
    base == Some(NFT_PAYLOAD_NETWORK_HEADER) && offset >= Some(source)
}

/// Returns the network whose prefix consists of these bytes.
fn net_from_prefix(bytes: &[u8], family: Family) -> Option<IpNet> {
    let mut all = [0; 16];
    all.get_mut(..bytes.len())?.copy_from_slice(bytes);
    let [a, b, c, d, ..] = all;
    let address = match family {
        Family::V4 => IpAddr::from([a, b, c, d]),
        Family::V6 => IpAddr::from(all),
    };
    let length = u8::try_from(8 * bytes.len()).ok().filter(|length| *length > 0)?;
    IpNet::new(address, length).ok()
}

fn chain_condition(tool: &str, chain: &str) -> Condition {
    let (what, hint) = if chain == KUBE_ROUTER_CHAIN.1 {
        (
            "another program also enforces network policy, and denies traffic from nodes",
            format!(
                "start k3s with --disable-network-policy; then: `for c in INPUT FORWARD OUTPUT; do \
                 {tool} -F KUBE-ROUTER-$c; done`"
            ),
        )
    } else {
        (
            "a previous CNI plugin left rules that masquerade pods as their node, so network \
             policy denies their traffic",
            format!("`{tool} -t nat -F {chain}`; or reboot the node"),
        )
    };
    condition(Reason::OtherNetwork, format!("{what} ({tool}, chain {chain})"), &hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_nftables::expr::Rule;

    #[test]
    fn protocols_and_ports_are_not_mistaken_for_addresses() {
        let range: IpNet = "10.32.0.0/12".parse().unwrap();
        let names = |rule: Rule| rule_mentions(&rule.build(), Family::V4, &[range]);
        assert!(names(Rule::default().l4proto(6).source(range)));
        // As bytes, both values are a prefix of 10.32.0.0.
        assert!(!names(Rule::default().l4proto(10)));
        assert!(!names(Rule::default().dport(0x0a20, 0x0a20)));
    }
}
