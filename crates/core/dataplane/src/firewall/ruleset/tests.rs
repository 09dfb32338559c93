//! Tests of which chains exist and of the first match in each rule.

use weft_proto::id::NodeId;

use super::super::transaction;
use super::*;
use crate::tests::ns::{pod, web_port};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{NETLINK_NETFILTER, NFT_CMP_NEQ};
use weft_nftables::fib::PRETENDED;
use weft_nftables::read::expression::{Expression, Field, parse_expressions};
use weft_testkit::Ns;

fn rules(host_ports: bool, encryption: EncryptionMode) -> Ruleset {
    rules_for(None, host_ports, encryption)
}

fn rules_for(own: Option<&[IpNet]>, host_ports: bool, encryption: EncryptionMode) -> Ruleset {
    let ranges = ["10.32.0.0/12".parse().unwrap()];
    let underlay = ["192.0.2.1".parse().unwrap()];
    let params = RulesetParams {
        ranges: &ranges,
        host_ports,
        node_addresses: own,
        overlay: &[[10, 32, 0, 1].into()],
        underlay: &underlay,
        snat_sources: &[],
        guard: &GuardRules::default(),
        config: &DataplaneConfig {
            encryption,
            fast_path: true,
            is_monitored: true,
            ..DataplaneConfig::new("n1", NodeId([1; 16]))
        },
        isolated: &[],
    };
    build_ruleset(params)
}

fn base_chains(host_ports: bool, encryption: EncryptionMode) -> Vec<String> {
    let chains = rules(host_ports, encryption).table.chains.into_iter();
    chains.filter(|(_, chain)| chain.hook.is_some()).map(|(name, _)| name).collect()
}

/// A starting agent uses these elements to tell that the host port chains are still needed.
#[test]
fn only_a_pod_with_host_ports_has_elements_for_them() {
    let (_, mut pod) = pod("c1", "10.32.0.2");
    let found = |pod: &PodIntent| has_host_port(&pod_elements(pod).collect());
    assert!(!found(&pod));
    pod.port_mappings.push(web_port());
    assert!(found(&pod));
}

#[test]
fn only_required_base_chains_exist() {
    let minimal = ["arriving", "canary-sink", "forward", "guard", "local", "marked", "postrouting"];
    for encryption in [EncryptionMode::Off, EncryptionMode::Prefer, EncryptionMode::Require] {
        assert_eq!(base_chains(false, encryption), minimal);
        let all = [&minimal[..6], &["output", "postrouting", "prerouting"]].concat();
        assert_eq!(base_chains(true, encryption), all);
    }
}

/// Returns true if the rule's first comparison rejects most packets and the kernel evaluates
/// everything up to it inline (`expr.rs` lists what needs a function call).
fn is_cheap(rule: &[u8]) -> bool {
    let all: Vec<_> = parse_expressions(rule).collect();
    let first = all.iter().position(|it| matches!(it, Expression::Cmp { .. })).unwrap();
    all[..=first].iter().all(|expression| match *expression {
        Expression::Load { field: Field::Payload { offset, len, .. }, .. } => {
            [1, 2, 4].contains(&len) && offset.is_multiple_of(len)
        }
        Expression::Bitwise { mask, .. } => mask.len() == 4,
        Expression::Cmp { op, .. } => op <= NFT_CMP_NEQ,
        _ => false,
    })
}

#[test]
fn most_rules_are_cheap_for_non_matching_packets() {
    for encryption in [EncryptionMode::Off, EncryptionMode::Prefer, EncryptionMode::Require] {
        let all = rules(true, encryption).chains;
        let costly = |chain: &str| all[chain].rules.iter().filter(|rule| !is_cheap(rule)).count();
        // The only expensive rules match the relay mark, tunnel-to-tunnel forwarding, and busy
        // connections.
        assert_eq!(["guard", "local", "arriving", "forward"].map(costly), [1, 0, 0, 2]);
    }
}

/// Administrators save a host's ruleset to a file and load it at the next boot.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn nft_can_reload_the_listed_ruleset() {
    let ns = Ns::new("listed");
    ns.run(|| {
        let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
        let rules = rules(true, EncryptionMode::Require);
        transaction::replace(&mut socket, &rules, &Elements::new()).unwrap();
    });
    let listed = ns.sh("rules=$(nft list ruleset); nft flush ruleset; echo \"$rules\" | nft -f - && nft list ruleset");
    assert!(listed.contains("add @sent4") && listed.contains("chain relayed"), "{listed}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_kernel_without_fib_gets_no_rule_that_needs_it() {
    let ns = Ns::new("nofib");
    let own = ["192.0.2.1/32".parse().unwrap()];
    let put = |missing| {
        ns.run(|| {
            PRETENDED.set(missing);
            let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
            let rules = rules_for(missing.then_some(&own[..]), true, EncryptionMode::Prefer);
            transaction::replace(&mut socket, &rules, &Elements::new()).unwrap();
        });
        ns.sh("nft list ruleset")
    };
    assert!(put(false).contains("fib "));
    let without = put(true);
    assert!(!without.contains("fib ") && without.contains("ip daddr 192.0.2.1"), "{without}");
    assert!(without.contains("masquerade"), "{without}");
}
