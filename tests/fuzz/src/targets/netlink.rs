//! Fuzzes the kernel's messages to the agent, including the data that other software has stored in
//! the kernel.

use std::collections::BTreeMap;

use ipnet::IpNet;
use weft_dataplane::foreign::accept_rules::Accepted;
use weft_dataplane::foreign::policy_routing::rule::Rule;
use weft_dataplane::foreign::{forward_chains, iptables_legacy};
use weft_dataplane::{events, observe};
use weft_netlink::codec::{Writer, attrs, messages};
use weft_netlink::route::{Neighbor, Route, TcObject};
use weft_netlink::uapi::{
    NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6, NFTA_RULE_EXPRESSIONS, NLM_F_ACK, NLMSG_HDRLEN,
};
use weft_nftables::batch::{encode_comment, parse_chain, parse_comment};
use weft_nftables::read::legacy::LegacyTable;
use weft_nftables::read::{ParsedChain, RawRule};
use weft_proto::Family;
use weft_proto::names::{BRIDGE, POD_GROUP, VXLAN};

/// Fuzzes a netlink datagram: messages, nested attributes, links, neighbors, nexthops, and the
/// filters that decide whether a notification is relevant.
pub(super) fn netlink(bytes: &[u8]) {
    let names = BTreeMap::from([(1, "lo"), (2, BRIDGE), (3, VXLAN)]);
    let ranges: Vec<IpNet> = "10.32.0.0/12".parse().into_iter().collect();
    let mut seen = 0;
    for message in messages(bytes) {
        seen += NLMSG_HDRLEN;
        assert!(seen <= bytes.len(), "every message must take at least its header's length");
        let _ = observe::parse_link(message.payload);
        let _ = Neighbor::parse(message.payload);
        let _ = observe::parse_nexthop(message.payload, &names);
        let _ = Rule::parse(message.payload);
        let _ = (Route::parse(message.payload), TcObject::parse(message.payload));
        let _ = events::is_relevant_route_event(message.kind, message.payload, &[2, 3], &ranges);
        let _ = events::is_relevant_nft_event(message.kind, message.payload);
        check_nested_attrs(message.payload, 0);
        // A parsed message must survive a round trip.
        let mut writer = Writer::default();
        writer.message(message.kind, message.flags | NLM_F_ACK, message.seq, |w| {
            w.raw(message.payload);
        });
        let reparsed = messages(writer.bytes()).next().map(|m| (m.kind, m.seq, m.payload.to_vec()));
        assert_eq!(reparsed, Some((message.kind, message.seq, message.payload.to_vec())));
    }
}

fn check_nested_attrs(bytes: &[u8], depth: usize) {
    let total_len: usize = attrs(bytes).map(|(_, value)| value.len() + 4).sum();
    // The last attribute may lack its padding.
    assert!(total_len <= bytes.len(), "attributes must fit in their buffer");
    if depth < 4 {
        attrs(bytes).for_each(|(_, value)| check_nested_attrs(value, depth + 1));
    }
}

/// Fuzzes an nftables message: chains, comments, and the analysis of foreign rules.
pub(super) fn nftables(bytes: &[u8]) {
    if let Some((name, _)) = bytes.get(4..).and_then(parse_chain) {
        assert!(name.len() <= 3 * bytes.len());
    }
    if let Some(mark) = parse_comment(bytes) {
        let short = !mark.contains('\u{fffd}') && mark.len() < 255;
        assert!(!short || parse_comment(&encode_comment(&mark)) == Some(mark));
    }
    if let Some((_, chain)) =
        ParsedChain::from_message(bytes).and_then(forward_chains::Chain::from_parsed)
    {
        let chains = [chain];
        let _ = forward_chains::plan_edits(&chains, Accepted::PodsAndServices);
        let _ = forward_chains::conditions(forward_chains::blockers(&chains));
    }
    for kind in 0..16 {
        let _ = forward_chains::is_relevant_event(kind, bytes);
    }
    let mut attributes = Writer::default();
    attributes.attr(NFTA_RULE_EXPRESSIONS, bytes);
    for family in [NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6] {
        let rule = RawRule { family, attributes: attributes.bytes() }.parse();
        assert!(rule.networks().all(|net| net == net.trunc()), "a network has host bits");
        let _ = rule.to_string();
    }
}

/// Fuzzes an iptables-legacy table. The input is the offset of a second chain, followed by the entries.
pub(super) fn legacy_table(bytes: &[u8]) {
    let ranges: Vec<IpNet> = "10.32.0.0/12".parse().into_iter().collect();
    if let Some((offset, entries)) = bytes.split_first_chunk::<2>() {
        let builtin = [(usize::from(u16::from_be_bytes(*offset)), "OUTPUT"), (0, "FORWARD")];
        for family in Family::ALL {
            let table = LegacyTable::new(family, entries.to_vec(), &builtin);
            let _ = table.has_policy_drop("FORWARD");
            let _ = iptables_legacy::connects_pods(&table, ranges.clone());
        }
    }
}

/// Seed inputs: a link, a neighbor, a nexthop and other objects of a node.
pub(super) fn links() -> Vec<Vec<u8>> {
    let mut links = Writer::default();
    links.message(16, 0, 1, |w| {
        w.raw(&[0, 0, 0, 0, 3, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
        w.attr_str(3, VXLAN);
        w.attr_u32(4, 1450);
        w.attr(1, &[2; 6]);
        w.attr_str(20, "weft1 abc eth0 10.32.0.5 default/web u-1");
        w.attr_u32(27, POD_GROUP);
        w.nest(26, |w| {
            w.nest(2, |w| w.attr(1, &[1; 132]));
            w.nest(10, |w| w.attr(2, &[0; 240]));
        });
        w.nest(18, |w| {
            w.attr_str(1, "vxlan");
            w.nest(2, |w| {
                w.attr_u8(25, 1);
                w.attr(15, &6784_u16.to_be_bytes());
            });
        });
    });
    let mut others = Writer::default();
    others.message(28, 0, 2, |w| {
        w.raw(&[2, 0, 0, 0, 2, 0, 0, 0, 0x80, 0, 0, 0]);
        w.attr_ip(1, [10, 32, 0, 5].into());
        w.attr(2, &[2; 6]);
    });
    others.message(104, 0, 3, |w| {
        w.raw(&[2, 0, weft_proto::names::RT_PROTOCOL, 0, 0, 0, 0, 0]);
        w.attr_u32(1, 7);
        w.attr_u32(5, 3);
        w.attr_ip(6, [10, 32, 0, 5].into());
        w.attr_u16(7, 8);
        w.nest(8, |w| w.attr_ip(2, [192, 0, 2, 2].into()));
    });
    others.message(24, 0, 4, |w| {
        w.raw(&[2, 26, 0, 0, 254, weft_proto::names::RT_PROTOCOL, 0, 1, 0, 0, 0, 0]);
        w.attr_ip(1, [10, 32, 0, 0].into());
        w.attr_u32(4, 2);
    });
    others.message(80, 0, 5, |w| {
        w.raw(&[2, 0, 0, 0]);
        w.attr_u32(1, 2);
        w.attr_u32(2, 0);
        w.attr_u32(3, 2);
    });
    others.message(32, 0, 6, |w| {
        w.raw(&[2, 0, 32, 0, 254, 0, 0, 1, 0, 0, 0, 0]);
        w.attr_ip(2, [192, 0, 2, 1].into());
        w.attr_u32(6, 30_400);
    });
    vec![links.bytes().to_vec(), others.bytes().to_vec()]
}
