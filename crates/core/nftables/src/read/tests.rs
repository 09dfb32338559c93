//! Tests of the decoder. Those for both variants of iptables are in `weft-dataplane`.

use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::*;
use weft_testkit::Ns;

use super::decode::decode;
use super::{Criterion, Scope, for_each_rule};
use crate::expr::{REG, Rule};

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn rules_are_displayed_as_they_were_given_to_nft() {
    let known = [
        "ip saddr 10.32.0.0/12 ip daddr != 10.0.0.0/8 accept",
        "ip6 saddr fd00::/32 ip6 daddr fd00::2 drop",
        "iifname \"weft*\" oifname != \"eth0\" jump other",
        "iif 1 meta nfproto ipv6 goto other",
        "tcp dport 80 log reject comment \"no web\"",
        "udp sport 1000-2000 udp dport != 53-54 return",
        "meta l4proto != udp meta mark set 0x10",
        "ct state established,related accept",
        "ct state != untracked drop",
        "meta mark & 0x4000 != 0x0 masquerade",
        "fib saddr . mark . iif oif missing drop",
        "fib daddr oif exists fib daddr type != local drop",
        "iifname . oifname vmap @zones",
    ];
    let unknown = [
        "meta nfproto ipv4 ip saddr != @hosts drop",
        "meta nfproto ipv4 ip saddr & 255.0.255.0 == 10.0.1.0 drop",
        "meta nfproto ipv4 ip daddr 10.0.0.3-10.0.0.9 drop",
        "th dport > 1023 drop",
        "ct mark == 0x7 drop",
        "@nh,64,8 == 0x01 drop",
    ];
    let all = [&known[..], &unknown].concat();
    let ns = Ns::new("read");
    ns.sh(&format!(
        "nft 'table inet t {{ set hosts {{ type ipv4_addr; }}; \
         map zones {{ type ifname . ifname : verdict; }}; chain other {{ drop; }}; chain c {{ {}; }}; }}'",
        all.join("; ")
    ));
    let rules = ns.run(|| {
        let (mut socket, mut rules) = (NetlinkSocket::open(NETLINK_NETFILTER).unwrap(), Vec::new());
        for chain in ["c", "missing"] {
            let scope = Scope::chain(NFPROTO_INET, "t", chain);
            for_each_rule(&mut socket, scope, |rule| rules.push(rule)).unwrap();
        }
        rules
    });
    assert_eq!(rules.iter().map(ToString::to_string).collect::<Vec<_>>(), all);
    for (rule, text) in rules.iter().zip(all) {
        let has_unknown = rule.required().any(|it| matches!(it, Criterion::Unknown(_)));
        assert_eq!(has_unknown, unknown.contains(&text), "{text}");
    }
}

#[test]
fn a_drop_after_an_unknown_expression_is_conditional() {
    let drops_everything =
        |rule: Rule| decode(NFPROTO_IPV4, &rule.verdict(NF_DROP, None).build()).drops_everything();
    assert!(drops_everything(Rule::default().counter().log("dropped", 1, 0)));
    assert!(!drops_everything(Rule::default().limit(1, 1)));
    assert!(!drops_everything(Rule::default().load_iif(REG).lookup("marks", REG, Some(REG))));
}

#[test]
fn protocols_ports_and_other_families_are_not_mistaken_for_addresses() {
    let range = "10.32.0.0/12".parse().unwrap();
    let networks = |family, rule: Rule| Vec::from_iter(decode(family, &rule.build()).networks());
    assert_eq!(networks(NFPROTO_IPV4, Rule::default().l4proto(6).source(range)), [range]);
    assert!(networks(NFPROTO_IPV6, Rule::default().source(range)).is_empty());
    // As bytes, both values are a prefix of 10.32.0.0.
    assert!(networks(NFPROTO_IPV4, Rule::default().l4proto(10).dport(0x0a20, 0x0a20)).is_empty());
}
