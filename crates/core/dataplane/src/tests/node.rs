//! Single-node tests against the real kernel: setup, repair, adoption and kernel errors.

use super::ns::Start as _;
use std::collections::BTreeMap;
use std::sync::Arc;

use weft_nftables::layout::tables::NFT_TABLE;
use weft_proto::api::{Health, Reason};
use weft_proto::id::NodeId;

use super::ns::{apply_intent, attach, pod, stop, web_port, wire};
use crate::intent::{Intent, PeerIntent};
use crate::{DataplaneConfig, cleanup, overlaps};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{
    NETLINK_NETFILTER, NFT_MSG_DELTABLE, NFT_MSG_NEWTABLE, NFT_TABLE_F_OWNER, NLM_F_CREATE,
};
use weft_nftables::batch::Batch;
use weft_testkit::{Ns, block_on, eventually};

pub(crate) fn intent() -> Intent {
    let peer = |n: u8| {
        let peer = PeerIntent {
            underlay: format!("192.0.2.{n}").parse().unwrap(),
            other_underlay: None,
            blocks: vec![
                format!("10.32.{n}.0/26").parse().unwrap(),
                format!("fd00:32::{n}:0/112").parse().unwrap(),
            ],
            relay: None,
        };
        (NodeId([n; 16]), peer)
    };
    Intent {
        ranges: vec!["10.32.0.0/12".parse().unwrap(), "fd00:32::/64".parse().unwrap()],
        own_addresses: vec!["10.32.0.1".parse().unwrap(), "fd00:32::1".parse().unwrap()],
        blocks: vec!["10.32.0.0/26".parse().unwrap(), "fd00:32::/112".parse().unwrap()],
        peers: Arc::new(BTreeMap::from([peer(2), peer(3)])),
        ..Intent::default()
    }
}

/// Creates a node namespace with an underlay device of MTU 1500.
pub(crate) fn node(what: &str) -> Ns {
    let ns = Ns::new(what);
    ns.sh("ip link add eth0 type veth peer name far && ip link set eth0 up &&
           ip link set far up && ip addr add 192.0.2.1/24 dev eth0 &&
           ip route add default via 192.0.2.254");
    ns
}

/// Lists all of weft's kernel objects, omitting timers and lifetimes.
fn snapshot(ns: &Ns) -> String {
    ns.sh("ip -d link show weft; ip -d link show weft-vx; ip addr show weft; ip nexthop;
           ip route show proto 117; ip -6 route show proto 117; ip neigh show dev weft-vx;
           nft -a list ruleset")
        .lines()
        .filter(|line| !line.contains("valid_lft") && !line.contains("gc_timer"))
        .collect::<Vec<_>>()
        .join("\n")
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn brings_up_everything_once() {
    let ns = node("up");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    assert_eq!(handle.underlay(), vec!["192.0.2.1".parse::<std::net::IpAddr>().unwrap()]);
    apply_intent(&handle, &intent());
    assert_eq!(handle.status().errors, Vec::<String>::new());
    assert_eq!((handle.mtu(), handle.status().routes), (1450, 4));
    let shown = snapshot(&ns);
    println!("{shown}");
    for part in [
        "inet 10.32.0.1/12",
        "inet6 fd00:32::1/64",
        "noprefixroute",
        "external",
        "dstport 6784",
        "encap ip id 6784",
        "dst 192.0.2.2",
        "10.32.2.0/26 nhid",
        "src 10.32.0.1",
        "fd00:32::2:0/112 nhid",
        "blackhole 10.32.0.0/12",
        "unreachable 10.32.0.0/26",
        "unreachable fd00:32::/112",
        "192.0.2.2 lladdr 0e:",
        "masquerade fully-random",
    ] {
        assert!(shown.contains(part), "missing `{part}` in\n{shown}");
    }
    assert!(!shown.contains("10.32.0.0/12 dev weft"));
    // Otherwise late replies from services would reset their connections.
    assert_eq!(ns.sh("cat /proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal"), "1\n");
    // Neither a second reconcile nor a new agent changes anything.
    eventually("in sync", || handle.status().in_sync);
    let repairs = handle.status().repairs;
    stop(handle);
    let restarted = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&restarted, &intent());
    assert_eq!(snapshot(&ns), shown);
    assert_eq!(restarted.status().repairs, 0);
    assert_eq!(repairs, 0);
    stop(restarted);
    ns.run(|| cleanup().unwrap());
    let left = ns.sh("ip -o link; ip route; ip -6 route; ip nexthop; nft list ruleset");
    assert!(!left.contains("weft") && !left.contains("117"), "{left}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn first_host_port_is_active_once_the_change_is_applied() {
    let ns = node("ports");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent());
    let chains = || ns.sh("nft list ruleset");
    assert!(!chains().contains("dnat ip"), "{}", chains());
    let (key, mut p) = pod("c1", "10.32.0.2");
    p.port_mappings.push(web_port());
    handle.change_pods(vec![(key, Some(p))]);
    block_on(handle.wait_applied()).unwrap();
    let shown = chains();
    assert!(shown.contains("dnat ip") && shown.contains("8080"), "{shown}");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn restores_whatever_is_deleted() {
    let ns = node("repair");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    let (key, mut p) = pod("c1", "10.32.0.2");
    p.port_mappings.push(web_port());
    let _pod_ns = attach(&ns, &handle, &mut intent, &key, &p);
    let host = &p.host_ifname;
    let accept_ra = || ns.sh(&format!("cat /proc/sys/net/ipv6/conf/{host}/accept_ra"));
    eventually("accept_ra to be disabled", || accept_ra() == "0\n");
    let wired = || {
        ns.try_sh(&format!(
            "ip route show 10.32.0.2; ip neigh show 10.32.0.2 | cut -d' ' -f1-6;
             ip -o link show {host} | grep -o 'master.*'; cat /sys/class/net/{host}/netdev_group;
             cat /sys/class/net/{host}/address; cd /proc/sys/net/ipv4/conf/{host};
             cat forwarding route_localnet arp_ignore rp_filter"
        ))
        .1 + &accept_ra()
    };
    let normalize = |text: String| {
        text.lines()
            .filter(|l| !l.contains("nft_gen"))
            .map(|l| l.split(" # handle").next().unwrap_or("").to_owned())
            .map(|l| {
                // Indexes and handles differ after a re-creation.
                let mut words: Vec<_> = l.split_whitespace().map(str::to_owned).collect();
                if words.first().is_some_and(|w| w.ends_with(':')) {
                    words.remove(0);
                }
                words.retain(|w| !w.starts_with("weft@"));
                words.join(" ")
            })
            .collect::<Vec<_>>()
            .join("\n")
    };
    let state = || {
        let links = ns.sh("ip addr show weft | grep inet | grep -v valid | grep -v 'inet6 fe80';
            ip nexthop | sort; ip route show proto 117 | sort; ip -6 route show proto 117 | sort;
            ip neigh show dev weft-vx nud permanent | sort; cat /sys/class/net/weft/mtu;
            cat /sys/class/net/weft/address; cat /sys/class/net/weft-vx/address; nft list ruleset;
            cat /proc/sys/net/ipv4/ip_forward");
        normalize(links) + "\n" + &wired()
    };
    // The kernel detects the carrier of the pod's interface after a short delay.
    eventually("in sync", || handle.status().in_sync && !wired().contains("linkdown"));
    let before = state();
    for tamper in [
        "ip link del weft-vx",
        "ip link del weft",
        "ip link set weft-vx down",
        "ip link set weft down",
        "ip route flush proto 117",
        "ip route del 10.32.2.0/26",
        "ip route del unreachable 10.32.0.0/26",
        "ip -6 route flush proto 117",
        "ip nexthop flush",
        "ip addr flush dev weft",
        "ip neigh flush all nud permanent",
        "ip link set weft address 0a:00:00:00:00:01",
        "ip link set weft-vx address 0a:00:00:00:00:02",
        "ip link set weft mtu 1300",
        "nft flush ruleset",
        "nft flush chain inet weft postrouting",
        "nft insert rule inet weft forward counter drop",
        "nft flush set inet weft senders4",
        "nft flush map inet weft ports4",
        "ip route replace 10.32.3.0/26 dev lo proto 117",
        "echo 0 >/proc/sys/net/ipv4/ip_forward",
        "ip link set HOST down",
        "ip link set dev HOST group 0",
        "ip link set HOST address 0a:00:00:00:00:03",
        "ip link add other type bridge; ip link set HOST master other",
        "ip neigh del 10.32.0.2 dev HOST",
        "echo 0 >/proc/sys/net/ipv4/conf/HOST/forwarding",
        "echo 2 >/proc/sys/net/ipv4/conf/HOST/rp_filter",
        // The first of these two changes generates no event.
        "echo 1 >/proc/sys/net/ipv4/conf/HOST/arp_ignore; ip route del 10.32.0.2",
    ] {
        let script = tamper.replace("HOST", host);
        let (_, output) = ns.try_sh(&script);
        let mut now = state();
        let end = std::time::Instant::now() + std::time::Duration::from_secs(20);
        while now != before {
            if std::time::Instant::now() > end {
                let missing: Vec<_> = before.lines().filter(|l| !now.contains(*l)).collect();
                let extra: Vec<_> = now.lines().filter(|l| !before.contains(*l)).collect();
                panic!("{tamper}: missing {missing:#?} extra {extra:#?} {:?}", handle.status());
            }
            now = state();
        }
        println!("restored: {tamper} {output}");
    }
    eventually("in sync", || handle.status().in_sync);
    let status = handle.status();
    assert!(status.repairs > 20);
    assert!(
        status.last_repair.is_some_and(|last| last.ends_with(" UTC")),
        "the last repair has a timestamp"
    );
}

/// By default, deleting the primary address of a subnet also deletes its secondary addresses.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn secondary_address_survives_removal_of_the_primary() {
    let ns = node("own");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    intent.own_addresses.push("10.32.0.7".parse().unwrap());
    apply_intent(&handle, &intent);
    let shown = || ns.sh("ip -4 addr show weft");
    assert!(shown().contains("10.32.0.1/12") && shown().contains("10.32.0.7/12"), "{}", shown());
    intent.own_addresses.remove(0);
    apply_intent(&handle, &intent);
    assert!(!shown().contains("10.32.0.1/12") && shown().contains("10.32.0.7/12"), "{}", shown());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn conflicting_foreign_objects_raise_conditions() {
    let ns = node("foreign");
    ns.sh("ip link add weft type veth peer name x1; ip link set eth0 mtu 1400;
           ip link add vx9 type vxlan external dstport 6784; ip link set vx9 up;
           ip route add 10.32.2.0/26 via 192.0.2.9");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent());
    let reasons: Vec<_> = handle.conditions().into_iter().map(|c| c.reason).collect();
    println!("{:?}", handle.conditions());
    let bridge = handle.conditions().into_iter().find(|c| c.reason == Reason::ForeignDevice);
    assert_eq!(bridge.map(|c| c.health), Some(Health::Broken), "no pod can start");
    assert!(reasons.contains(&Reason::KernelRefused), "{reasons:?}");
    assert!(reasons.contains(&Reason::RouteOverlap), "{reasons:?}");
    assert!(ns.sh("ip route").contains("10.32.2.0/26 via 192.0.2.9"));
    assert_eq!(handle.mtu(), 1350);
    let found = ns.run(|| overlaps(&["10.32.0.0/12".parse().unwrap()], None).unwrap());
    assert_eq!(found.len(), 1, "{found:?}");
    // Once the conflicts are removed, the data plane recovers without a restart.
    ns.sh(
        "ip link del weft; ip link del vx9; ip route del 10.32.2.0/26; ip link set eth0 mtu 1500",
    );
    eventually("recovery", || handle.conditions().is_empty() && handle.mtu() == 1450);
    assert!(ns.sh("ip route").contains("10.32.2.0/26 nhid"));
}

/// Models nodes that are connected by Tailscale.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn small_mtu_is_only_a_problem_for_ipv6() {
    let ns = node("small");
    ns.sh("ip link set eth0 mtu 1280");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let both = intent();
    let mut ipv4 = both.clone();
    ipv4.ranges.truncate(1);
    ipv4.own_addresses.truncate(1);
    ipv4.blocks.truncate(1);
    Arc::make_mut(&mut ipv4.peers).values_mut().for_each(|peer| peer.blocks.truncate(1));
    apply_intent(&handle, &ipv4);
    eventually("in sync", || handle.status().in_sync);
    assert_eq!((handle.mtu(), handle.conditions()), (1230, Vec::new()));
    apply_intent(&handle, &both);
    let conditions = handle.conditions();
    assert!(conditions.iter().any(|c| c.reason == Reason::MtuTooSmall), "{conditions:?}");
}

/// The CIS benchmark requires forwarding to be off by default on new devices.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_tunnel_forwards_where_new_devices_do_not() {
    let ns = node("hardened");
    ns.sh("cd /proc/sys/net/ipv4 && echo 1 >ip_forward && echo 0 >conf/default/forwarding");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent());
    assert_eq!(ns.sh("cat /proc/sys/net/ipv4/conf/weft-vx/forwarding"), "1\n");
}

/// Replaces weft's table with an empty one that only the returned socket can change while it is
/// open.
fn lock_table() -> NetlinkSocket {
    let mut socket = NetlinkSocket::open(NETLINK_NETFILTER).unwrap();
    let mut batch = Batch::new(&mut socket, NFT_TABLE);
    batch.add(NFT_MSG_DELTABLE, 0, |_| {});
    batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |w| w.attr_be32(2, NFT_TABLE_F_OWNER));
    batch.commit().unwrap();
    socket
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn kernel_error_is_reported_until_it_clears() {
    let ns = node("passing");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    apply_intent(&handle, &intent());
    eventually("in sync", || handle.status().in_sync);
    let owner = ns.run(lock_table);
    eventually("the KernelRefused condition", || {
        let conditions = handle.conditions();
        conditions.iter().any(|c| c.reason == Reason::KernelRefused && c.health == Health::Broken)
    });
    assert!(!handle.status().in_sync);
    drop(owner);
    // Only the note remains that `lock_table` has deleted the table.
    let reasons = || Vec::from_iter(handle.conditions().into_iter().map(|c| c.reason));
    eventually("recovery", || handle.status().in_sync && reasons() == [Reason::RulesetFlushed]);
    assert_eq!(handle.status().errors, Vec::<String>::new());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn released_pods_are_reaped_and_survivors_adopted() {
    let ns = node("reap");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    let pods: Vec<_> = (2..12).map(|n| pod(&format!("c{n}"), &format!("10.32.0.{n}"))).collect();
    intent.pods.extend(pods.iter().cloned());
    apply_intent(&handle, &intent);
    let namespaces: Vec<_> = pods
        .iter()
        .map(|(key, pod)| {
            let pod_ns = Ns::new("p");
            wire(&ns, &pod_ns, key, pod);
            pod_ns
        })
        .collect();
    assert_eq!(block_on(handle.wired_pods()).unwrap().len(), 10);
    stop(handle);
    // A new agent with an incomplete intent removes nothing.
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let incomplete = Intent { defer_removals: true, pods: BTreeMap::new(), ..intent.clone() };
    apply_intent(&handle, &incomplete);
    assert_eq!(block_on(handle.wired_pods()).unwrap().len(), 10);
    assert!(ns.sh("nft list set inet weft senders4").contains("10.32.0.11"));
    apply_intent(&handle, &intent);
    assert_eq!(handle.status().repairs, 0);
    let (kept, _) = &pods[0];
    intent.pods.retain(|key, _| key == kept);
    apply_intent(&handle, &intent);
    // Routes, neighbor entries and rules are removed immediately, and the veths shortly after.
    assert_eq!(ns.sh("ip route show proto 117 scope link").lines().count(), 1);
    assert!(!ns.sh("nft list set inet weft senders4").contains("10.32.0.11"));
    eventually("reaped", || block_on(handle.wired_pods()).unwrap().len() == 1);
    assert_eq!(block_on(handle.wired_pods()).unwrap()[0].alias.key, *kept);
    drop(namespaces);
}

/// A starting agent must list the wired pods while other pods are being deleted. With many links,
/// the kernel splits the dump into several parts.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn wired_pods_can_be_listed_during_link_churn() {
    let ns = node("busy");
    ns.sh("seq 50 | sed 's/.*/link add a& type veth peer name b&/' | ip -batch -");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    for _ in 0..30 {
        std::thread::scope(|scope| {
            // This causes four changes, which is fewer than the number of dump attempts.
            let change = || ns.sh("ip link add x type veth peer name y && ip link del x");
            let changing = scope.spawn(change);
            while !changing.is_finished() {
                assert!(block_on(handle.wired_pods()).unwrap().is_empty());
            }
        });
    }
}

/// Prints timings, and asserts only what must hold on any machine.
#[test]
#[ignore = "a measurement: cargo test -- --ignored --nocapture scale"]
fn scale() {
    let ns = node("scale");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let mut intent = intent();
    intent.ranges.truncate(1);
    intent.own_addresses.truncate(1);
    intent.blocks.clear();
    intent.peers = (0..5000_u32)
        .map(|n| {
            let mut id = [9; 16];
            id[..4].copy_from_slice(&n.to_be_bytes());
            let peer = PeerIntent {
                underlay: std::net::Ipv4Addr::from(0xc612_0001 + n).into(),
                other_underlay: None,
                blocks: vec![
                    format!("{}/26", std::net::Ipv4Addr::from(0x0a21_0000 + n * 64))
                        .parse()
                        .unwrap(),
                ],
                relay: None,
            };
            (NodeId(id), peer)
        })
        .collect::<BTreeMap<_, _>>()
        .into();
    let start = std::time::Instant::now();
    apply_intent(&handle, &intent);
    println!("5000 peers: {:?}, errors {:?}", start.elapsed(), handle.status().errors);
    eventually("in sync", || handle.status().in_sync);
    let start = std::time::Instant::now();
    assert_eq!(ns.run(|| overlaps(&["192.0.2.1/32".parse().unwrap()], None).unwrap()).len(), 1);
    println!("overlaps with 5000 routes: {:?}", start.elapsed());
    let mut times = Vec::new();
    for n in 0..250 {
        let (key, pod) = pod(&format!("c{n}"), &format!("10.32.{}.{}", n / 200, 2 + n % 200));
        intent.pods.insert(key, pod);
        let next = intent.clone();
        let start = std::time::Instant::now();
        handle.set_intent(next);
        block_on(handle.wait_applied()).unwrap();
        times.push(start.elapsed());
    }
    times.sort();
    println!("attach with 5000 peers: p50 {:?} p99 {:?}", times[125], times[247]);
    let cpu = || {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
        let words: Vec<_> = stat.split(' ').collect();
        words[13].parse::<u64>().unwrap() + words[14].parse::<u64>().unwrap()
    };
    let before = cpu();
    std::thread::sleep(std::time::Duration::from_secs(5));
    println!("idle for 5 s: {} ticks of 10 ms", cpu() - before);
    ns.sh("ip link del weft-vx");
    let start = std::time::Instant::now();
    eventually("the routes to be restored", || {
        ns.sh("ip route show proto 117 | wc -l").trim() == "5001"
    });
    println!("tunnel device deleted with 5000 routes: back after {:?}", start.elapsed());
}
