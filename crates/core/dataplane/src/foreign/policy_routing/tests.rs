//! Tests of where weft's routing rule is placed, and of its effect on a node's traffic.

use crate::tests::ns::Start as _;
use std::sync::Arc;

use weft_proto::api::Reason;
use weft_proto::id::NodeId;

use super::*;
use crate::intent::Intent;
use crate::tests::node::{intent, node};
use crate::tests::ns::{apply_intent, attach, pod, stop};
use crate::{DataplaneConfig, DataplaneHandle, cleanup};
use weft_testkit::{Ns, eventually};

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn lookup(priority: u32, table: u32) -> Rule {
    Rule { priority, table: Some(table), ..Rule::default() }
}

fn weft_rule_at(priority: u32) -> BTreeSet<WeftRule> {
    [WeftRule { priority, range: net("10.32.0.0/12") }].into()
}

/// Places weft's rule among the kernel's defaults and the `foreign` priorities, of which those in
/// `diverting` divert pod traffic. Returns the desired rules and the number of probes.
fn place_rule(
    foreign: &[u32],
    diverting: &[u32],
    current: &BTreeSet<WeftRule>,
) -> (BTreeSet<WeftRule>, usize) {
    let mut rules = vec![lookup(0, 255), lookup(32_766, 254), lookup(32_767, 253)];
    rules.extend(foreign.iter().map(|priority| lookup(*priority, 7)));
    let mut probes = 0;
    let find_diversion = |rule: &Rule| {
        probes += 1;
        let to = "10.32.0.5".parse().unwrap();
        diverting.contains(&rule.priority).then(|| Diversion {
            to,
            outcome: String::new(),
            deliberate: false,
        })
    };
    let (wanted, condition) =
        desired_rules(&[net("10.32.0.0/12")], &rules, current, find_diversion);
    assert_eq!(condition, None);
    (wanted, probes)
}

#[test]
fn the_rule_goes_directly_before_the_first_diverting_rule() {
    let none = BTreeSet::new();
    assert_eq!(place_rule(&[], &[], &none), (none.clone(), 0), "no foreign rule");
    assert_eq!(
        place_rule(&[40_000], &[40_000], &none),
        (none.clone(), 0),
        "table main comes before"
    );
    assert_eq!(place_rule(&[500, 30_400], &[], &none), (none.clone(), 2));
    assert_eq!(
        place_rule(&[500, 30_400, 30_401], &[30_400, 30_401], &none),
        (weft_rule_at(30_399), 2)
    );
    // The rule stays while foreign rules come after it, and those are not probed.
    assert_eq!(place_rule(&[500, 30_400], &[], &weft_rule_at(30_399)), (weft_rule_at(30_399), 1));
    assert_eq!(
        place_rule(&[500, 30_398], &[30_398], &weft_rule_at(30_399)),
        (weft_rule_at(30_397), 2)
    );
    assert_eq!(place_rule(&[500], &[], &weft_rule_at(30_399)), (none, 1));
}

#[test]
fn a_diverting_rule_at_priority_1_is_reported() {
    let rules = [lookup(1, 7)];
    let find_diversion = |_: &Rule| {
        let to = "10.32.0.5".parse().unwrap();
        Some(Diversion { to, outcome: "leave through eth1".to_owned(), deliberate: false })
    };
    let (wanted, condition) =
        desired_rules(&[net("10.32.0.0/12")], &rules, &BTreeSet::new(), find_diversion);
    assert!(wanted.is_empty());
    let message = condition.unwrap().message;
    assert!(message.contains("leave through eth1") && message.contains("table 7"), "{message}");
}

/// Sets up a node with two pods and a second address. Everything else is behind `far`.
fn with_pods(what: &str) -> (Ns, DataplaneHandle, [Ns; 2]) {
    let ns = node(what);
    ns.sh("ip addr add 192.0.2.50/24 dev eth0");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    let pods = ["10.32.0.2", "10.32.0.3"].map(|address| {
        let (key, mut pod) = pod(address, address);
        let last = address.rsplit('.').next().unwrap();
        pod.addresses.push(format!("fd00:32::{last}").parse().unwrap());
        attach(&ns, &handle, &mut intent, &key, &pod)
    });
    (ns, handle, pods)
}

fn rules(ns: &Ns) -> String {
    ns.sh("ip rule; ip -6 rule")
}

/// Mimics cloud tools such as amazon-ec2-net-utils, cloud-init and nm-cloud-setup.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_node_replies_to_its_pods_despite_a_per_address_table() {
    let (ns, handle, [pod, other]) = with_pods("clouds");
    let reaches = |from: &Ns, to: &str| from.try_sh(&format!("ping -q -c1 -W1 {to}")).0;
    assert!(reaches(&pod, "192.0.2.50"));
    assert!(!rules(&ns).contains("suppress_ifgroup 117117117"), "{}", rules(&ns));
    ns.sh("ip route add default via 192.0.2.254 dev eth0 table 10001 &&
           ip rule add from 192.0.2.50 lookup 10001 priority 10001");
    eventually("an answer from the second address", || reaches(&pod, "192.0.2.50"));
    assert!(
        rules(&ns)
            .contains("10000:\tfrom all to 10.32.0.0/12 lookup main suppress_ifgroup 117117117")
    );
    // A similar rule for pod sources, to send their egress through another interface.
    ns.sh("ip rule add from 10.32.0.0/12 lookup 10001 priority 9000");
    eventually("an answer from another pod", || reaches(&pod, "10.32.0.3"));
    eventually("one rule, before both", || {
        rules(&ns).matches("suppress_ifgroup 117117117").count() == 1
    });
    let repairs = handle.status().repairs;
    ns.sh("ip rule del to 10.32.0.0/12 lookup main");
    eventually("the rule is restored", || {
        reaches(&other, "192.0.2.50") && reaches(&pod, "10.32.0.3")
    });
    assert!(handle.status().repairs > repairs);
    assert_eq!(handle.conditions(), Vec::new());
    // The next agent keeps the rule, and removes it once the foreign rules are gone.
    let before = rules(&ns);
    stop(handle);
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent());
    eventually("a reconciliation", || handle.status().in_sync);
    assert_eq!(rules(&ns), before);
    ns.sh("ip rule del priority 9000 && ip rule del priority 10001");
    eventually("the unneeded rule is removed", || {
        !rules(&ns).contains("suppress_ifgroup 117117117")
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_node_replies_to_its_pods_despite_a_per_address_ipv6_table() {
    let (ns, _handle, [pod, _]) = with_pods("six");
    ns.sh("ip addr add 2001:db8::1/64 dev eth0 nodad &&
           ip route add default via 2001:db8::fe dev eth0 table 101 &&
           ip -6 rule add from 2001:db8::1 lookup 101");
    let reaches = || pod.try_sh("ping -q -c1 -W1 2001:db8::1").0;
    eventually("an answer", reaches);
    assert!(
        rules(&ns).contains("to fd00:32::/64 lookup main suppress_ifgroup 117117117"),
        "{}",
        rules(&ns)
    );
}

/// The first address of an IPv6 pod CIDR is each node's subnet-router anycast address, which no
/// foreign rule can divert. It also starts the block of the cluster's first node.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_node_without_pods_reaches_the_first_ipv6_block_despite_a_foreign_table() {
    let ns = node("first");
    let mut intent = intent();
    let first_peer = Arc::make_mut(&mut intent.peers).values_mut().next().unwrap();
    std::mem::swap(&mut first_peer.blocks, &mut intent.blocks);
    intent.own_addresses = ["10.32.2.1", "fd00:32::2:1"].map(|ip| ip.parse().unwrap()).into();
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent);
    eventually("the anycast route", || {
        ns.sh("ip -6 route show table local").contains("anycast fd00:32:: dev weft ")
    });
    ns.sh("ip -6 route add default dev eth0 table 100 && ip -6 rule add priority 1000 lookup 100");
    eventually("a route through the tunnel", || {
        ns.sh("ip route get fd00:32::5").contains("dev weft-vx")
    });
}

/// Mimics a VPN client with a kill switch.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_prohibit_rule_does_not_block_replies_to_pods() {
    let (ns, _handle, [pod, _]) = with_pods("refuses");
    ns.sh("ip rule add from 192.0.2.1 prohibit priority 77");
    eventually("an answer", || pod.try_sh("ping -q -c1 -W1 192.0.2.1").0);
}

/// Mimics Tailscale when another machine advertises a route to the pod CIDR.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_foreign_route_to_the_whole_pod_cidr_is_overridden() {
    let ns = node("vpn");
    ns.sh("ip route add 10.32.0.0/12 dev far table 52 && ip rule add priority 5270 lookup 52");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent());
    eventually("a route through the tunnel", || {
        ns.sh("ip route get 10.32.2.1").contains("dev weft-vx")
    });
    assert!(rules(&ns).contains("5269:\tfrom all to 10.32.0.0/12 lookup main"), "{}", rules(&ns));
    drop(handle);
    ns.run(|| cleanup().unwrap());
    assert!(!rules(&ns).contains("suppress_ifgroup 117117117"), "{}", rules(&ns));
}

/// Mimics a service mesh that intercepted pod traffic.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_more_specific_foreign_route_is_reported_but_not_overridden() {
    let ns = node("mesh");
    ns.sh("ip route add 10.32.2.0/26 dev far table 100 && ip rule add priority 200 lookup 100");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent());
    let found = || handle.conditions().into_iter().find(|c| c.reason == Reason::RouteOverlap);
    eventually("the condition is raised", || found().is_some());
    let condition = found().unwrap();
    assert!(
        condition.message.contains("leave through far") && condition.message.contains("table 100"),
        "{condition:?}"
    );
    assert!(!rules(&ns).contains("suppress_ifgroup 117117117"), "{}", rules(&ns));
    let (_, command) = condition.hint.rsplit_once("precedence: ").unwrap();
    ns.sh(command.trim_matches('`'));
    eventually("the condition is cleared", || found().is_none());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_second_range_gets_its_rule_too() {
    let ns = node("ranges");
    ns.sh("ip route add default via 192.0.2.254 dev eth0 table 9 &&
           ip rule add from 192.0.2.1 lookup 9 priority 300");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let one = intent();
    apply_intent(&handle, &one);
    eventually("one rule", || rules(&ns).contains("299:\tfrom all to 10.32.0.0/12"));
    let mut two = Intent { peers: Arc::clone(&one.peers), ..one };
    two.ranges.push(net("10.64.0.0/16"));
    apply_intent(&handle, &two);
    eventually("another one", || rules(&ns).contains("299:\tfrom all to 10.64.0.0/16"));
}
