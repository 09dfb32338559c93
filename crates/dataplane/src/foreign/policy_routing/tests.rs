//! Which rule comes where; and nodes whose packets go by it.

use crate::tests::ns::Start as _;
use std::sync::Arc;

use weft_proto::api::Reason;
use weft_proto::id::NodeId;

use super::*;
use crate::intent::Intent;
use crate::tests::node::{intent, node};
use crate::tests::ns::{attach, pod, settle, stop};
use crate::{DataplaneConfig, DataplaneHandle, cleanup};
use weft_testkit::{Ns, eventually};

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn lookup(priority: u32, table: u32) -> Rule {
    Rule { priority, table: Some(table), ..Rule::default() }
}

fn own(priority: u32) -> BTreeSet<Own> {
    [Own { priority, range: net("10.32.0.0/12") }].into()
}

/// Where ours belongs among the kernel's rules and `others`, of which some lead packets past it.
fn place(others: &[u32], past: &[u32], there: &BTreeSet<Own>) -> (BTreeSet<Own>, usize) {
    let mut rules = vec![lookup(0, 255), lookup(32_766, 254), lookup(32_767, 253)];
    rules.extend(others.iter().map(|priority| lookup(*priority, 7)));
    let mut asked = 0;
    let leads_past = |rule: &Rule| {
        asked += 1;
        let to = "10.32.0.5".parse().unwrap();
        past.contains(&rule.priority).then(|| Past { to, what: String::new(), meant: false })
    };
    let (wanted, named) = wanted(&[net("10.32.0.0/12")], &rules, there, leads_past);
    assert_eq!(named, None);
    (wanted, asked)
}

#[test]
fn ours_comes_right_before_the_first_that_does_harm() {
    let none = BTreeSet::new();
    assert_eq!(place(&[], &[], &none), (none.clone(), 0), "nobody needs it");
    assert_eq!(place(&[40_000], &[40_000], &none), (none.clone(), 0), "table main comes before");
    assert_eq!(place(&[500, 30_400], &[], &none), (none.clone(), 2));
    assert_eq!(place(&[500, 30_400, 30_401], &[30_400, 30_401], &none), (own(30_399), 2));
    // There it stays as long as others come after it, and they are not asked about.
    assert_eq!(place(&[500, 30_400], &[], &own(30_399)), (own(30_399), 1));
    assert_eq!(place(&[500, 30_398], &[30_398], &own(30_399)), (own(30_397), 2));
    assert_eq!(place(&[500], &[], &own(30_399)), (none, 1));
}

#[test]
fn a_rule_that_nothing_can_come_before_is_named() {
    let rules = [lookup(1, 7)];
    let past = |_: &Rule| {
        let to = "10.32.0.5".parse().unwrap();
        Some(Past { to, what: "leave by eth1".to_owned(), meant: false })
    };
    let (wanted, named) = wanted(&[net("10.32.0.0/12")], &rules, &BTreeSet::new(), past);
    assert!(wanted.is_empty());
    let message = named.unwrap().message;
    assert!(message.contains("leave by eth1") && message.contains("table 7"), "{message}");
}

/// A node with two pods, and a second address of its own. Everything else is beyond `far`.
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

/// As tools of clouds do it: amazon-ec2-net-utils, cloud-init, nm-cloud-setup.
#[test]
fn a_node_answers_its_pods_whatever_table_its_address_has() {
    let (ns, handle, [pod, other]) = with_pods("clouds");
    let reaches = |from: &Ns, to: &str| from.try_sh(&format!("ping -q -c1 -W1 {to}")).0;
    assert!(reaches(&pod, "192.0.2.50"));
    assert!(!rules(&ns).contains("proto 117"), "{}", rules(&ns));
    ns.sh("ip route add default via 192.0.2.254 dev eth0 table 10001 &&
           ip rule add from 192.0.2.50 lookup 10001 priority 10001");
    eventually("an answer from the second address", || reaches(&pod, "192.0.2.50"));
    assert!(rules(&ns).contains("10000:\tfrom all to 10.32.0.0/12 lookup main proto 117"));
    // Somebody does it for pods, to lead them out by another wire.
    ns.sh("ip rule add from 10.32.0.0/12 lookup 10001 priority 9000");
    eventually("an answer from another pod", || reaches(&pod, "10.32.0.3"));
    eventually("one rule, before both", || rules(&ns).matches("proto 117").count() == 1);
    // As systemd-networkd does with rules that it does not know.
    let repairs = handle.status().repairs;
    ns.sh("ip rule del to 10.32.0.0/12 lookup main");
    eventually("it is back", || reaches(&other, "192.0.2.50") && reaches(&pod, "10.32.0.3"));
    assert!(handle.status().repairs > repairs);
    assert_eq!(handle.conditions(), Vec::new());
    // The next agent leaves it alone; without others' rules it goes.
    let before = rules(&ns);
    stop(handle);
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    eventually("a look", || handle.status().in_sync);
    assert_eq!(rules(&ns), before);
    ns.sh("ip rule del priority 9000 && ip rule del priority 10001");
    eventually("nobody needs it", || !rules(&ns).contains("proto 117"));
}

#[test]
fn the_same_holds_for_ipv6() {
    let (ns, _handle, [pod, _]) = with_pods("six");
    ns.sh("ip addr add 2001:db8::1/64 dev eth0 nodad &&
           ip route add default via 2001:db8::fe dev eth0 table 101 &&
           ip -6 rule add from 2001:db8::1 lookup 101");
    let reaches = || pod.try_sh("ping -q -c1 -W1 2001:db8::1").0;
    eventually("an answer", reaches);
    assert!(rules(&ns).contains("to fd00:32::/64 lookup main proto 117"), "{}", rules(&ns));
}

/// As clients of VPNs do it that let nothing out but by the VPN.
#[test]
fn a_rule_that_refuses_packets_takes_none_from_pods() {
    let (ns, _handle, [pod, _]) = with_pods("refuses");
    ns.sh("ip rule add from 192.0.2.1 prohibit priority 77");
    eventually("an answer", || pod.try_sh("ping -q -c1 -W1 192.0.2.1").0);
}

/// As Tailscale does it, where another machine offers a way to the pod network.
#[test]
fn another_way_to_the_whole_pod_network_is_not_taken() {
    let ns = node("vpn");
    ns.sh("ip route add 10.32.0.0/12 dev far table 52 && ip rule add priority 5270 lookup 52");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    eventually("by the tunnel", || ns.sh("ip route get 10.32.2.1").contains("dev weft-vx"));
    assert!(rules(&ns).contains("5269:\tfrom all to 10.32.0.0/12 lookup main"), "{}", rules(&ns));
    drop(handle);
    ns.run(|| cleanup().unwrap());
    assert!(!rules(&ns).contains("proto 117"), "{}", rules(&ns));
}

/// As a service mesh did that led pods' packets through itself.
#[test]
fn a_way_to_some_pods_in_particular_is_somebodys_intention() {
    let ns = node("mesh");
    ns.sh("ip route add 10.32.2.0/26 dev far table 100 && ip rule add priority 200 lookup 100");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    let found = || handle.conditions().into_iter().find(|c| c.reason == Reason::RouteOverlap);
    eventually("named", || found().is_some());
    let told = found().unwrap();
    assert!(
        told.message.contains("leave by far") && told.message.contains("table 100"),
        "{told:?}"
    );
    assert!(!rules(&ns).contains("proto 117"), "{}", rules(&ns));
    let (_, cure) = told.hint.rsplit_once("asked first: ").unwrap();
    ns.sh(cure.trim_matches('`'));
    eventually("healed", || found().is_none());
}

#[test]
fn a_second_range_gets_its_rule_too() {
    let ns = node("ranges");
    ns.sh("ip route add default via 192.0.2.254 dev eth0 table 9 &&
           ip rule add from 192.0.2.1 lookup 9 priority 300");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let one = intent();
    settle(&handle, &one);
    eventually("one rule", || rules(&ns).contains("299:\tfrom all to 10.32.0.0/12"));
    let mut two = Intent { peers: Arc::clone(&one.peers), ..one };
    two.ranges.push(net("10.64.0.0/16"));
    settle(&handle, &two);
    eventually("another one", || rules(&ns).contains("299:\tfrom all to 10.64.0.0/16"));
}
