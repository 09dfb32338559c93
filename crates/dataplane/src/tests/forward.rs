//! Others' chains that drop, and lost notifications.

use super::ns::Start as _;
use weft_proto::api::Reason;
use weft_proto::id::NodeId;

use super::node::{intent, node};
use super::ns::{settle, stop};
use crate::{DataplaneConfig, DataplaneHandle, cleanup};
use weft_testkit::{Ns, eventually};

fn start(ns: &Ns) -> DataplaneHandle {
    start_with(ns, true)
}

fn start_with(ns: &Ns, forward_accept: bool) -> DataplaneHandle {
    let config = DataplaneConfig { forward_accept, ..DataplaneConfig::new("n1", NodeId([1; 16])) };
    let handle = ns.start(config);
    settle(&handle, &intent());
    handle
}

/// Chain FORWARD as its own program prints it; the mark's digits are left out.
fn listed(ns: &Ns, tool: &str) -> Vec<String> {
    let text = ns.sh(&format!("{tool} -S FORWARD"));
    text.lines()
        .map(|line| {
            let (before, mark) = line.split_once("weft:").unwrap_or((line, ""));
            let after = mark.trim_start_matches(|c: char| c.is_ascii_hexdigit());
            let mark = if mark.is_empty() { "" } else { "weft:" };
            format!("{before}{mark}{after}").replace('"', "")
        })
        .collect()
}

const ACCEPTS: [&str; 2] = [
    "-A FORWARD -i weft+ -m comment --comment weft: -j ACCEPT",
    "-A FORWARD -o weft+ -m comment --comment weft: -j ACCEPT",
];

#[test]
fn a_forward_chain_that_drops_gets_two_accepts() {
    let ns = node("fwd");
    ns.sh("iptables-nft -N DOCKER-USER && iptables-nft -A FORWARD -j DOCKER-USER &&
           iptables-nft -A FORWARD -i docker0 -j ACCEPT && iptables-nft -P FORWARD DROP");
    let handle = start(&ns);
    let with_accepts = || listed(&ns, "iptables-nft").get(1..3).is_some_and(|two| two == ACCEPTS);
    eventually("the accepts", with_accepts);
    let all = listed(&ns, "iptables-nft");
    assert_eq!(all[0], "-P FORWARD DROP");
    assert_eq!(all[3..], ["-A FORWARD -j DOCKER-USER", "-A FORWARD -i docker0 -j ACCEPT"]);
    eventually("no complaint", || told(&handle).is_empty());
    // What iptables itself saves, it restores.
    ns.sh("iptables-nft-save > /dev/null && iptables-nft-save -c | iptables-nft-restore -c");
    assert!(with_accepts());
    assert!(!ns.sh("iptables-nft -L FORWARD -nv 2>&1").contains("incompatible"));

    // Whoever removes them: they come back. No look is asked for.
    for harm in [
        "iptables-nft -F FORWARD",
        "iptables-nft -D FORWARD 1",
        "nft delete table ip filter; iptables-nft -P FORWARD DROP",
        "nft flush ruleset; iptables-nft -P FORWARD DROP; iptables-nft -A FORWARD -i br7 -j ACCEPT",
    ] {
        ns.sh(harm);
        eventually(harm, with_accepts);
    }
    // The other family was never in the way.
    assert_eq!(listed(&ns, "ip6tables-nft"), ["-P FORWARD ACCEPT"]);
    ns.sh("ip6tables-nft -P FORWARD DROP");
    eventually("of IPv6, too", || listed(&ns, "ip6tables-nft").len() == 3);

    // Not needed any more: gone, and others' rules are as they were.
    ns.sh("iptables-nft -P FORWARD ACCEPT");
    let left = ["-P FORWARD ACCEPT", "-A FORWARD -i br7 -j ACCEPT"];
    eventually("withdrawn", || listed(&ns, "iptables-nft") == left);
    stop(handle);
    // Stopping leaves them, cleanup does not.
    assert_eq!(listed(&ns, "ip6tables-nft")[1..], ACCEPTS);
    ns.run(|| cleanup().unwrap());
    assert_eq!(listed(&ns, "ip6tables-nft"), ["-P FORWARD DROP"]);
    assert_eq!(listed(&ns, "iptables-nft"), left);
}

#[test]
fn a_closing_reject_is_preceded_and_a_drop_put_first_is_told() {
    let ns = node("fwd");
    ns.sh("iptables-nft -A FORWARD -m conntrack --ctstate ESTABLISHED -j ACCEPT &&
           iptables-nft -A FORWARD -j REJECT --reject-with icmp-host-prohibited");
    let handle = start(&ns);
    eventually("the accepts", || {
        listed(&ns, "iptables-nft").get(1..3).is_some_and(|t| t == ACCEPTS)
    });
    eventually("no complaint", || told(&handle).is_empty());
    // A rule that drops some packets is its owner's will; it stays where it was put.
    ns.sh("iptables-nft -I FORWARD -s 203.0.113.9 -j DROP");
    look(&ns);
    eventually("in sync", || handle.status().in_sync);
    let all = listed(&ns, "iptables-nft");
    assert_eq!(all[1], "-A FORWARD -s 203.0.113.9/32 -j DROP");
    assert_eq!(all[2..4], ACCEPTS);
    // One that drops everything is what the accepts are there for.
    ns.sh("iptables-nft -I FORWARD -j DROP");
    eventually("first again", || {
        listed(&ns, "iptables-nft").get(1..3).is_some_and(|t| t == ACCEPTS)
    });
    assert!(told(&handle).is_empty());
}

/// The rules that `docs/ports.md` asks for, by hand and by ufw.
#[test]
fn who_may_come_in_may_not_yet_pass_through() {
    let ns = node("fwd");
    ns.sh("for way in input forward; do iptables-nft -N ufw-user-$way; done &&
           iptables-nft -A INPUT -i weft+ -j ACCEPT && iptables-nft -A INPUT -j ufw-user-input &&
           iptables-nft -A ufw-user-input -s 10.32.0.0/12 -j ACCEPT &&
           iptables-nft -A FORWARD -j ufw-user-forward && iptables-nft -P FORWARD DROP");
    let handle = start(&ns);
    eventually("the accepts", || {
        listed(&ns, "iptables-nft").get(1..3).is_some_and(|t| t == ACCEPTS)
    });
    // As by `ufw route allow`: now nobody needs ours.
    ns.sh("iptables-nft -A ufw-user-forward -s 10.32.0.0/12 -j ACCEPT");
    look(&ns);
    let left = ["-P FORWARD DROP", "-A FORWARD -j ufw-user-forward"];
    eventually("withdrawn", || listed(&ns, "iptables-nft") == left);
    assert!(told(&handle).is_empty());
}

/// What a map holds is not looked at, but it never leads from one hook to another.
#[test]
fn a_map_does_not_lead_to_the_rules_for_what_comes_in() {
    let ns = node("fwd");
    ns.sh("printf '%s\\n' 'table inet strict {' 'chain arrival {' \
           'type filter hook input priority 0; policy accept;' 'iifname \"weft*\" accept' '}' \
           'chain passage {' 'type filter hook forward priority 0; policy drop;' \
           'ct state vmap { established : accept, related : accept }' '}' '}' | nft -f -");
    let handle = start(&ns);
    eventually("told", || told(&handle).len() == 1);
    assert!(told(&handle).remove(0).contains("inet strict passage"));
}

/// What kube-proxy's nftables mode makes of a service with an endpoint, and of one without.
const KUBE_PROXY: &str = "table ip kube-proxy {
    set cluster-ips { type ipv4_addr; elements = { 10.96.0.10, 10.96.0.11 }; }
    map no-endpoint-services {
        type ipv4_addr . inet_proto . inet_service : verdict
        elements = { 10.96.0.11 . tcp . 80 : goto reject-chain }
    }
    map service-ips {
        type ipv4_addr . inet_proto . inet_service : verdict
        elements = { 10.96.0.10 . tcp . 80 : goto service-one }
    }
    chain filter-forward {
        type filter hook forward priority 0; policy accept;
        ct state new jump service-endpoints-check
        ct state new jump cluster-ips-check
    }
    chain nat-prerouting {
        type nat hook prerouting priority -100; policy accept;
        jump services
    }
    chain service-endpoints-check {
        ip daddr . meta l4proto . th dport vmap @no-endpoint-services
    }
    chain cluster-ips-check {
        ip daddr @cluster-ips reject
        ip daddr 10.96.0.0/16 drop
    }
    chain reject-chain { reject; }
    chain services { ip daddr . meta l4proto . th dport vmap @service-ips; }
    chain service-one { numgen random mod 1 vmap { 0 : goto endpoint-one }; }
    chain endpoint-one { meta l4proto tcp dnat to 10.32.0.2:80; }
}";

#[test]
fn the_table_of_kube_proxy_is_no_firewall() {
    let ns = node("proxy");
    ns.sh(&format!("nft '{KUBE_PROXY}'"));
    let table = || ns.sh("nft list table ip kube-proxy");
    let before = table();
    let handle = start(&ns);
    wait_for_look(&ns, &handle);
    assert_eq!(handle.conditions(), Vec::new());
    assert_eq!(handle.firewall(), Vec::<String>::new());
    assert_eq!(table(), before);
}

/// As of firewalld, where only bridge and tunnel are trusted: pods have devices of their own.
#[test]
fn who_trusts_the_bridge_alone_is_told_of_the_pods() {
    let ns = node("fwd");
    ns.sh("printf '%s\\n' 'table inet firewalld {' 'chain filter_FORWARD {' \
           'type filter hook forward priority 10; policy accept;' 'jump zones' 'reject' '}' \
           'chain zones {' 'iifname weft accept' 'iifname weft-vx accept' '}' '}' | nft -f -");
    let handle = start(&ns);
    eventually("told", || told(&handle).len() == 1);
    let text = told(&handle).remove(0);
    assert!(text.contains("--zone=trusted --add-interface=weft+ "), "{text}");
    // What firewalld makes of that.
    ns.sh("nft insert rule inet firewalld zones iifname '\"weft*\"' accept");
    look(&ns);
    eventually("remedied", || told(&handle).is_empty());
}

#[test]
fn switched_off_it_takes_its_accepts_back() {
    let ns = node("fwd");
    ns.sh("iptables-nft -P FORWARD DROP");
    let handle = start(&ns);
    eventually("the accepts", || listed(&ns, "iptables-nft").len() == 3);
    stop(handle);
    let handle = start_with(&ns, false);
    eventually("taken back and told", || {
        listed(&ns, "iptables-nft").len() == 1 && told(&handle).len() == 1
    });
}

/// An address of the underlay is always a reason to look.
fn look(ns: &Ns) {
    ns.sh("ip addr add 192.0.2.77/24 dev eth0; ip addr del 192.0.2.77/24 dev eth0");
}

/// Returns when a look has ended that began after this call.
fn wait_for_look(ns: &Ns, handle: &DataplaneHandle) {
    ns.sh("ip addr add 192.0.2.78/24 dev eth0");
    let new = "192.0.2.78".parse().unwrap();
    eventually("a look", || handle.addresses().contains(&new));
    ns.sh("ip addr del 192.0.2.78/24 dev eth0");
}

fn told(handle: &DataplaneHandle) -> Vec<String> {
    told_as(&Reason::ForwardDrop, handle)
}

fn told_as(reason: &Reason, handle: &DataplaneHandle) -> Vec<String> {
    let of = |c: weft_proto::api::Condition| {
        (c.reason == *reason).then(|| format!("{}\n{}", c.message, c.hint))
    };
    handle.conditions().into_iter().filter_map(of).collect()
}

#[test]
fn a_foreign_policy_drop_is_told_with_its_remedy() {
    let ns = node("fwd");
    ns.sh("nft add table ip filter &&
           nft add chain ip filter FORWARD '{ type filter hook forward priority 0; policy drop; }' &&
           nft add rule ip filter FORWARD iifname docker0 accept");
    let handle = start_with(&ns, false);
    eventually("told", || told(&handle).len() == 1);
    let text = told(&handle).remove(0);
    assert!(text.contains("ip filter FORWARD") && text.contains("policy drop"), "{text}");
    // The hint is what to type; its effect ends the condition.
    let command = text.lines().nth(1).unwrap();
    if ns.try_sh("command -v iptables-nft").0 {
        ns.sh(&command.replace("iptables", "iptables-nft"));
    } else {
        ns.sh("nft insert rule ip filter FORWARD iifname '\"weft*\"' accept");
    }
    look(&ns);
    eventually("remedied", || told(&handle).is_empty());
}

#[test]
fn a_closing_drop_and_a_rule_for_the_range() {
    let ns = node("fwd");
    let handle = start(&ns);
    ns.sh("printf '%s\\n' 'table inet strict {' 'chain passage {' \
           'type filter hook forward priority 10; policy accept;' 'ct state established accept' \
           'counter drop' '}' '}' | nft -f -");
    look(&ns);
    eventually("told", || told(&handle).len() == 1);
    let text = told(&handle).remove(0);
    assert!(text.contains("inet strict passage") && text.contains("ends with a drop"), "{text}");
    let command = text.lines().nth(1).unwrap().to_owned();
    ns.sh(&command);
    look(&ns);
    eventually("remedied", || told(&handle).is_empty());
    // By address instead of by device: as good.
    ns.sh("nft flush chain inet strict passage && nft add rule inet strict passage counter drop");
    look(&ns);
    eventually("told again", || told(&handle).len() == 1);
    ns.sh("nft insert rule inet strict passage ip saddr 10.32.0.0/12 accept");
    wait_for_look(&ns, &handle);
    assert_eq!(told(&handle).len(), 1, "it says nothing of IPv6");
    ns.sh("nft insert rule inet strict passage ip6 saddr fd00:32::/64 accept");
    look(&ns);
    eventually("remedied again", || told(&handle).is_empty());
}

#[test]
fn harmless_chains_are_not_mentioned() {
    let ns = node("fwd");
    ns.sh("nft add table ip filter &&
           nft add chain ip filter FORWARD '{ type filter hook forward priority 0; policy accept; }' &&
           nft add rule ip filter FORWARD ip daddr 203.0.113.9 drop &&
           nft add chain ip filter INPUT '{ type filter hook input priority 0; policy drop; }' &&
           nft add chain ip filter OUTPUT '{ type filter hook output priority 0; policy drop; }' &&
           nft add chain ip filter other '{ type filter hook output priority 1; policy accept; }'");
    let handle = start(&ns);
    look(&ns);
    eventually("quiet", || handle.status().in_sync);
    assert_eq!(handle.conditions(), Vec::new());
    // To be named where nothing comes in from other nodes, or gets there.
    eventually("the firewall", || handle.firewall() == ["ip filter INPUT", "ip filter OUTPUT"]);
}

#[test]
fn a_drop_of_iptables_legacy_is_told() {
    let ns = node("fwd");
    // All namespaces have one lock for these programs: `-w` waits for it.
    ns.sh("iptables-legacy -w -S && ip6tables-legacy -w -S");
    let handle = start(&ns);
    look(&ns);
    eventually("quiet", || handle.status().in_sync);
    assert_eq!(told(&handle), Vec::<String>::new(), "its tables are there, and accept");
    for tool in ["iptables-legacy -w", "ip6tables-legacy -w"] {
        ns.sh(&format!(
            "{tool} -A INPUT -i weft+ -j ACCEPT && {tool} -A FORWARD -i docker0 -j ACCEPT &&
             {tool} -P FORWARD DROP"
        ));
        look(&ns);
        eventually(tool, || told(&handle).len() == 1);
        let text = told(&handle).remove(0);
        ns.sh(&text.lines().nth(1).unwrap().replace("-legacy", "-legacy -w"));
        look(&ns);
        eventually("remedied", || told(&handle).is_empty());
    }
}

#[test]
fn rules_that_another_network_has_left_are_told() {
    leftover_rules_are_reported(&["iptables-nft"]);
}

#[test]
fn leftover_rules_of_iptables_legacy_are_reported() {
    leftover_rules_are_reported(&["iptables-nft", "iptables-legacy -w"]);
}

fn leftover_rules_are_reported(tools: &[&str]) {
    let ns = node("left");
    for tool in tools {
        ns.sh(&format!(
            "{tool} -t nat -N FLANNEL-POSTRTG && {tool} -t nat -N WEAVE &&
             {tool} -t nat -A FLANNEL-POSTRTG -s 10.32.0.0/12 ! -d 224.0.0.0/4 -j MASQUERADE &&
             {tool} -t nat -A WEAVE -s 10.200.0.0/16 ! -d 10.200.0.0/16 -j MASQUERADE &&
             {tool} -N KUBE-ROUTER-FORWARD && {tool} -A KUBE-ROUTER-FORWARD -d 10.32.0.7 -j RETURN"
        ));
    }
    let handle = start(&ns);
    let told = || told_as(&Reason::OtherNetwork, &handle);
    // Nothing of ours is in the other chain.
    eventually("told", || told().len() == 2 * tools.len());
    for tool in tools {
        ns.sh(&format!("{tool} -t nat -F FLANNEL-POSTRTG && {tool} -F KUBE-ROUTER-FORWARD"));
    }
    look(&ns);
    eventually("gone", || told().is_empty());
}
