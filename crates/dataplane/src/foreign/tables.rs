//! Rules of another network for pods that concern ours: of one that was here before, or of one
//! that enforces network policy beside us. They are told of, and left alone.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::Family;
use weft_proto::api::{Condition, Reason};

use crate::desired::condition;
use crate::foreign::forward_chains::{compared, expressions};
use crate::foreign::iptables_legacy;
use weft_netlink::codec::{Writer, attr, be32};
use weft_netlink::nft::batch::{GETRULE, gone_is_empty, header};
use weft_netlink::socket::{Refused, Requests};

/// Tables and chains of iptables: flannel's and Weave Net's, which give pods' packets the address
/// of their node, and kube-router's.
const CHAINS: [(&str, &str); 3] = [("nat", "FLANNEL-POSTRTG"), ("nat", "WEAVE"), JUDGE];
/// By it pods are judged, also in k3s.
const JUDGE: (&str, &str) = ("filter", "KUBE-ROUTER-FORWARD");

/// Those that matter. `judged`: we enforce network policy. `followed`: a network whose pods we have
/// taken over is still there, and its rules know these pods' addresses.
pub(crate) fn chains(judged: bool, followed: bool) -> Vec<(&'static str, &'static str)> {
    let matters = |chain: (&str, &str)| if chain == JUDGE { judged } else { !followed };
    CHAINS.into_iter().filter(|chain| matters(*chain)).collect()
}

/// What an operator should know about these chains. Tables of iptables-legacy are long to read where
/// there are many services: only if `thorough`.
pub(crate) fn conditions(
    nft: &mut Requests,
    ranges: &[IpNet],
    chains: &[(&str, &str)],
    thorough: bool,
) -> Result<Vec<Condition>, Refused> {
    let mut out = Vec::new();
    for family in Family::ALL {
        let own = ranges.iter().filter(|range| Family::of_net(range) == family);
        let own: Vec<IpNet> = own.copied().collect();
        if own.is_empty() {
            continue;
        }
        for &(table, chain) in chains {
            if is_named(nft, family, (table, chain), &own)? {
                let tool = match family {
                    Family::V4 => "iptables",
                    Family::V6 => "ip6tables",
                };
                out.push(chain_condition(tool, chain));
            }
            let old = || iptables_legacy::table(family, table);
            if thorough
                && old().is_some_and(|(_, all)| iptables_legacy::names(&all, family, chain, &own))
            {
                out.push(chain_condition(iptables_legacy::tool(family), chain));
            }
        }
    }
    Ok(out)
}

/// A rule of the chain names addresses of these ranges.
fn is_named(
    nft: &mut Requests,
    family: Family,
    (table, chain): (&str, &str),
    ranges: &[IpNet],
) -> Result<bool, Refused> {
    let ask = |w: &mut Writer| {
        header(w, family.number(), 0);
        w.attr_str(1, table);
        w.attr_str(2, chain);
    };
    let mut named = false;
    gone_is_empty(nft.dump(GETRULE, ask, |_, payload| {
        let rule = payload.get(4..).and_then(|body| attr(body, 4)).unwrap_or_default();
        named |= names(rule, family, ranges);
    }))?;
    Ok(named)
}

/// The rule compares an address of the packet with one of these ranges.
fn names(rule: &[u8], family: Family, ranges: &[IpNet]) -> bool {
    // Protocols, ports and marks are compared, too.
    let mut is_address = false;
    expressions(rule).any(|(name, data)| match name.as_str() {
        "cmp" if is_address => {
            net(compared(data), family).is_some_and(|net| iptables_legacy::meets(&net, ranges))
        }
        "cmp" | "bitwise" => false,
        _ => {
            is_address = name == "payload" && loads_address(data, family);
            false
        }
    })
}

/// An expression `payload` loads an address from the header of IP.
fn loads_address(data: &[u8], family: Family) -> bool {
    const NETWORK_HEADER: u32 = 1;
    let [base, offset] = [2, 3].map(|kind| attr(data, kind).and_then(be32));
    let source = match family {
        Family::V4 => 12,
        Family::V6 => 8,
    };
    base == Some(NETWORK_HEADER) && offset >= Some(source)
}

/// The network whose addresses begin with these bytes.
fn net(bytes: &[u8], family: Family) -> Option<IpNet> {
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
    let (what, hint) = if chain == JUDGE.1 {
        (
            "another program enforces network policy, too, and refuses what comes from nodes",
            format!(
                "start k3s with --disable-network-policy; then: `for c in INPUT FORWARD OUTPUT; do \
                 {tool} -F KUBE-ROUTER-$c; done`"
            ),
        )
    } else {
        (
            "another network has left rules that hide pods behind their node: network policy \
             refuses what they send",
            format!("`{tool} -t nat -F {chain}`; or reboot the node"),
        )
    };
    condition(Reason::OtherNetwork, format!("{what} ({tool}, chain {chain})"), &hint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_netlink::nft::expr::Rule;

    #[test]
    fn protocols_and_ports_are_no_addresses() {
        let range: IpNet = "10.32.0.0/12".parse().unwrap();
        let names = |rule: Rule| names(&rule.build(), Family::V4, &[range]);
        assert!(names(Rule::default().l4proto(6).source(range)));
        // As bytes, both are the beginning of 10.32.0.0.
        assert!(!names(Rule::default().l4proto(10)));
        assert!(!names(Rule::default().dport(0x0a20, 0x0a20)));
    }
}
