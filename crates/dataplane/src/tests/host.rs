//! What the host has to do with it: its router, its wires, its host ports.

use super::ns::Start as _;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv6Addr, SocketAddrV6, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn6, sendto, setsockopt,
    socket, sockopt,
};
use weft_proto::Family;
use weft_proto::api::PortMapping;
use weft_proto::id::NodeId;
use weft_proto::names::OVERHEAD4;

use super::node::{intent, node};
use super::ns::{pod, settle, stop, web_port, wire};
use crate::facts::{cut_off, lasting, mtu, overhead, steady, underlay};
use crate::model::{Kind, Link, Observed};
use crate::{DataplaneConfig, DataplaneHandle};
use weft_proto::settings::EncryptionMode;
use weft_testkit::{Ns, TempDir, eventually};

#[test]
fn an_address_on_no_wire_has_the_mtu_of_the_wires() {
    let link = |kind: &str, mtu| Link { mtu, ..super::pure::link(Kind::Other(kind.to_owned())) };
    let links =
        [("lo", "", 65_536), ("dummy0", "dummy", 1500), ("eth0", "", 9000), ("eth1", "", 1480)];
    let mut seen = Observed {
        links: links.iter().map(|(dev, kind, mtu)| ((*dev).to_owned(), link(kind, *mtu))).collect(),
        ..Observed::default()
    };
    let found = |seen: &Observed, dev: &str| mtu(seen, Some(dev), OVERHEAD4, None).value;
    assert_eq!(found(&seen, "lo"), 1450, "no way out is known");
    for dev in ["eth0", "eth1"] {
        seen.host.defaults.push((Family::V4, 0, dev.to_owned(), None));
    }
    assert_eq!(["lo", "dummy0", "eth0"].map(|dev| found(&seen, dev)), [1430, 1430, 8950]);
}

#[test]
fn encryption_takes_its_share_of_every_packet() {
    let mut seen = Observed::default();
    let link = Link { mtu: 1500, ..super::pure::link(Kind::Other(String::new())) };
    seen.links.insert("eth0".to_owned(), link);
    for (family, mode, source) in [
        (Family::V4, EncryptionMode::Off, "eth0 (1500) - 50"),
        (Family::V4, EncryptionMode::Prefer, "eth0 (1500) - 110"),
        (Family::V6, EncryptionMode::Require, "eth0 (1500) - 150"),
    ] {
        assert_eq!(mtu(&seen, Some("eth0"), overhead(family, mode), None).source, source);
    }
}

/// As when a cable, the port of a switch, or what a VLAN is made on is gone.
#[test]
fn an_address_is_cut_off_when_no_wire_of_it_can_send() {
    let mut seen = Observed::default();
    for (dev, kind, up, carrier) in [
        ("lo", "", true, true),
        ("eth0", "", true, false),
        ("eth1", "", true, true),
        ("bond0.7", "vlan", false, false),
    ] {
        let link = Link { up, carrier, ..super::pure::link(Kind::Other(kind.to_owned())) };
        seen.links.insert(dev.to_owned(), link);
    }
    for (dev, net) in [
        ("lo", "192.0.2.1/32"),
        ("eth0", "10.9.0.1/31"),
        ("eth1", "10.9.1.1/31"),
        ("bond0.7", "198.51.100.1/24"),
    ] {
        seen.host.addrs.push((dev.to_owned(), net.parse().unwrap(), true));
    }
    let found = |seen: &Observed| {
        let all = cut_off(seen).into_iter().map(|(address, why)| format!("{address}: {why}"));
        all.collect::<Vec<_>>()
    };
    let alone = ["10.9.0.1: eth0 has no carrier", "198.51.100.1: bond0.7 is down"];
    assert_eq!(found(&seen), alone, "of the first, no way out is known");
    for dev in ["eth0", "eth1"] {
        seen.host.defaults.push((Family::V4, 0, dev.to_owned(), None));
    }
    assert_eq!(found(&seen), alone, "one wire is enough");
    seen.links.get_mut("eth1").unwrap().carrier = false;
    let all = found(&seen);
    assert!(all.contains(&"192.0.2.1: eth0 has no carrier, eth1 has no carrier".into()), "{all:?}");
}

#[test]
fn a_wire_that_goes_and_comes_back_is_noticed() {
    let ns = node("wire");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    let why = || handle.cut_off("192.0.2.1".parse().unwrap());
    assert_eq!(why(), None);
    ns.sh("ip link set far down");
    eventually("cut off", || why().as_deref() == Some("eth0 has no carrier"));
    ns.sh("ip link set far up");
    eventually("back", || why().is_none());
}

/// Every node has the services' addresses, on a dummy that is down.
#[test]
fn the_address_of_a_dummy_that_is_up_is_the_nodes() {
    let mut seen = Observed::default();
    for (dev, up, address) in
        [("kube-ipvs0", false, "10.96.0.1/32"), ("dummy0", true, "192.0.2.1/32")]
    {
        let link = Link { up, ..super::pure::link(Kind::Other("dummy".to_owned())) };
        seen.links.insert(dev.to_owned(), link);
        seen.host.addrs.push((dev.to_owned(), address.parse().unwrap(), true));
    }
    for dev in ["eth0", "eth1"] {
        seen.host.defaults.push((Family::V4, 0, dev.to_owned(), None));
    }
    let own = ("dummy0".to_owned(), "192.0.2.1/32".parse().unwrap());
    assert_eq!(steady(&seen, &[]), [own]);
}

/// As a Node of Kubernetes has several.
#[test]
fn all_configured_addresses_are_the_nodes_in_their_order() {
    let mut seen = Observed::default();
    for net in ["192.0.2.1/24", "2001:db8::1/64"] {
        seen.host.addrs.push(("eth0".to_owned(), net.parse().unwrap(), true));
    }
    let all = ["2001:db8::1", "192.0.2.7", "192.0.2.1"].map(|ip| ip.parse::<IpAddr>().unwrap());
    let found = steady(&seen, &all).into_iter().map(|(_, net)| net.addr()).collect::<Vec<_>>();
    assert_eq!(found, [all[0], all[2]]);
}

/// What all hosts have on `lo` is nobody's own.
#[test]
fn an_address_on_no_wire_is_taken_only_if_it_is_the_only_one() {
    let found = |on_lo: &[&str]| {
        let mut seen = Observed::default();
        let lo = Link { up: true, ..super::pure::link(Kind::Other(String::new())) };
        seen.links.insert("lo".to_owned(), lo);
        let of = |dev: &str, net: &str| (dev.to_owned(), net.parse().unwrap(), true);
        seen.host.addrs.extend(on_lo.iter().map(|net| of("lo", net)));
        for (dev, net) in [("eth0", "10.9.0.1/31"), ("eth1", "10.9.1.1/31")] {
            seen.host.addrs.push(of(dev, net));
            seen.host.defaults.push((Family::V4, 0, dev.to_owned(), None));
        }
        steady(&seen, &[]).remove(0).1.addr().to_string()
    };
    assert_eq!(found(&["169.254.1.1/32"]), "10.9.0.1");
    assert_eq!(found(&["169.254.1.1/32", "192.0.2.1/32"]), "192.0.2.1");
    assert_eq!(found(&["203.0.113.53/32", "192.0.2.1/32"]), "10.9.0.1");
}

#[test]
fn the_addresses_of_services_are_no_underlay() {
    let mut seen = Observed::default();
    let mut has = |dev: &str, net: &str| {
        seen.host.addrs.push((dev.to_owned(), net.parse().unwrap(), true));
        underlay(&seen, &[]).into_iter().map(|(dev, _)| dev).collect::<Vec<_>>()
    };
    assert_eq!(has("kube-ipvs0", "10.96.0.1/32"), Vec::<String>::new());
    assert_eq!(has("eth0", "192.0.2.1/24"), ["eth0"]);
}

/// As with BGP on the host: two wires, with or without addresses, and one on `lo`.
#[test]
fn routing_on_the_host() {
    let by6 = "nexthop via inet6 fe80::1 dev eth0 nexthop via inet6 fe80::1 dev eth1";
    let by4 = "nexthop via 10.9.0.0 dev eth0 nexthop via 10.9.1.0 dev eth1";
    let numbered = "for n in 0 1; do ip addr add 10.9.$n.1/31 dev eth$n; done";
    for (more, route) in [
        ("true", by6.to_owned()),
        (numbered, format!("src 192.0.2.1 {by4}")),
        (numbered, by4.to_owned()),
    ] {
        let ns = Ns::new("bgp");
        ns.sh(&format!(
            "for n in 0 1; do ip link add eth$n mtu 1480 type veth peer name far$n;
               ip link set eth$n up; ip link set far$n up; done;
             {more}; ip addr add 192.0.2.1/32 dev lo; ip -4 route add default {route}"
        ));
        let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
        settle(&handle, &intent());
        let own = vec!["192.0.2.1".parse::<IpAddr>().unwrap()];
        assert_eq!((handle.underlay(), handle.steady_underlay()), (own.clone(), own), "{route}");
        assert_eq!(handle.mtu(), 1430);
    }
}

/// The kernel lists the newest address of IPv6 first.
#[test]
fn the_static_address_is_preferred() {
    let ns = Ns::new("slaac");
    ns.sh(
        "ip link add eth0 type veth peer name far && ip link set eth0 up && ip link set far up &&
           ip addr add 2001:db8::1/64 dev eth0 nodad &&
           ip addr add 2001:db8::aa/64 dev eth0 nodad valid_lft 3600 preferred_lft 3600 &&
           ip addr add 2001:db8::99/128 dev eth0 nodad &&
           ip route add default via 2001:db8::fe",
    );
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    assert_eq!(handle.underlay(), vec!["2001:db8::1".parse::<IpAddr>().unwrap()]);
    ns.sh("ip addr del 2001:db8::1/64 dev eth0");
    let next = vec!["2001:db8::aa".parse::<IpAddr>().unwrap()];
    eventually("the advertised one, not the virtual one", || handle.underlay() == next);
}

/// As a provider withdraws it, which the node is to leave for the new one.
#[test]
fn a_deprecated_address_lasts_only_while_there_is_no_other() {
    let ns = Ns::new("withdrawn");
    ns.sh(
        "ip link add eth0 type veth peer name far && ip link set eth0 up && ip link set far up &&
           ip addr add 2001:db8::1/64 dev eth0 nodad valid_lft 3600 preferred_lft 0 &&
           ip addr add 2001:db8:1::1/64 dev eth0 nodad",
    );
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let [old, new] = ["2001:db8::1", "2001:db8:1::1"].map(|ip| ip.parse::<IpAddr>().unwrap());
    let global = || {
        let mut all = handle.lasting_addresses();
        all.retain(|ip| [old, new].contains(ip));
        all
    };
    assert_eq!((global(), handle.addresses().contains(&old)), (vec![new], true));
    ns.sh("ip addr del 2001:db8:1::1/64 dev eth0");
    eventually("the old one alone", || global() == [old]);
}

#[test]
fn what_another_device_has_is_no_successor_of_a_deprecated_address() {
    let mut seen = Observed::default();
    for (dev, net) in [("eth0", "192.0.2.1/24"), ("docker0", "172.17.0.1/16")] {
        seen.host.addrs.push((dev.to_owned(), net.parse().unwrap(), true));
    }
    let old: IpAddr = "192.0.2.1".parse().unwrap();
    seen.host.deprecated.insert(old);
    assert!(lasting(&seen.host).contains(&old));
}

#[test]
fn an_address_without_a_default_route_is_not_steady() {
    let ns = node("early");
    ns.sh("ip addr flush dev eth0 && ip link add docker0 type bridge && ip link set docker0 up &&
           ip addr add 172.17.0.1/16 dev docker0");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    assert_eq!(handle.underlay(), vec!["172.17.0.1".parse::<IpAddr>().unwrap()]);
    assert_eq!(handle.steady_underlay(), Vec::<IpAddr>::new());
    ns.sh("ip addr add 192.0.2.1/24 dev eth0 && ip route add default via 192.0.2.254");
    let own = vec!["192.0.2.1".parse::<IpAddr>().unwrap()];
    eventually("its own", || handle.steady_underlay() == own && handle.underlay() == own);
}

/// Says to everybody on the link that `from` is a router, for half an hour (RFC 4861, 4.2).
fn advertise(device: u32) {
    let socket =
        socket(AddressFamily::Inet6, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::IcmpV6)
            .unwrap();
    // With fewer hops than can be, it may be from elsewhere.
    setsockopt(&socket, sockopt::Ipv6MulticastHops, &255).unwrap();
    let all = SocketAddrV6::new(Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1), 0, 0, device);
    let message = [134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0];
    sendto(socket.as_raw_fd(), &message, &SockaddrIn6::from(all), MsgFlags::empty()).unwrap();
}

/// Waits until a router, whose end of the wire is `far`, has told the node of itself.
fn hear(ns: &Ns, router: &Ns, far: &str) {
    router.sh(&format!("ip link set {far} up"));
    let index = router.sh(&format!("cat /sys/class/net/{far}/ifindex")).trim().parse().unwrap();
    eventually("a default route by advertisement", || {
        // Its address has to be known as its own first.
        if !router.sh(&format!("ip -6 addr show dev {far} -tentative")).contains("fe80") {
            return false;
        }
        router.run(|| advertise(index));
        ns.sh("ip -6 route show default").contains("proto ra")
    });
}

#[test]
fn the_router_that_advertised_itself_stays() {
    let (ns, router) = (node("ra"), Ns::new("router"));
    ns.sh(&format!("ip link set far netns {}", router.name));
    hear(&ns, &router, "far");
    let default = || ns.sh("ip -6 route show default");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    let sysctls =
        ns.sh("cat /proc/sys/net/ipv6/conf/all/forwarding /proc/sys/net/ipv6/conf/eth0/accept_ra");
    assert_eq!(sysctls, "1\n2\n");
    assert!(default().contains("proto ra"), "{}", default());
    // Somebody loads the host's settings anew: its router must not be lost when its time is up.
    stop(handle);
    ns.sh("echo 1 >/proc/sys/net/ipv6/conf/eth0/accept_ra");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    assert_eq!(ns.sh("cat /proc/sys/net/ipv6/conf/eth0/accept_ra"), "2\n");
}

/// As of a network for storage, whose router is no way out: the kernel would let it run out.
#[test]
fn an_address_by_advertisement_goes_on_being_renewed() {
    let ns = node("lent");
    ns.sh("ip link add eth1 type veth peer name eth2 &&
           ip link set eth1 up && ip link set eth2 up &&
           ip addr add fd00:98::1/64 dev eth1 nodad &&
           ip addr add fd00:99::1/64 dev eth2 nodad valid_lft 3600 preferred_lft 3600");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    let accept_ra = ns.sh("cd /proc/sys/net/ipv6/conf && cat eth1/accept_ra eth2/accept_ra");
    assert_eq!(accept_ra, "1\n2\n", "the first is static");
}

/// It forwards already, so that 1 means: none.
#[test]
fn a_host_that_ignores_advertisements_goes_on_ignoring_them() {
    let ns = node("static");
    ns.sh("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
           ip addr add fd00:99::1/64 dev eth0 nodad && ip route add default via fd00:99::99");
    let accept_ra = || ns.sh("cd /proc/sys/net/ipv6/conf && cat eth0/accept_ra default/accept_ra");
    assert_eq!(accept_ra(), "1\n1\n");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    assert_eq!(accept_ra(), "1\n1\n");
}

/// As a bond that is made anew: all that it will have of IPv6 is what a router says.
#[test]
fn a_device_that_comes_later_hears_its_router() {
    let (ns, router) = (node("bond"), Ns::new("router"));
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    ns.sh(&format!(
        "ip link add eth1 type veth peer name far1 netns {} && ip link set eth1 up",
        router.name
    ));
    hear(&ns, &router, "far1");
}

/// It begins with forwarding, which is weft's doing and not the host's.
#[test]
fn a_device_that_comes_later_has_its_router_too() {
    let ns = node("late");
    let dir = TempDir::new();
    let note = dir.join("forwarding");
    let config = DataplaneConfig {
        run_dir: Some(dir.to_path_buf()),
        ..DataplaneConfig::new("n1", NodeId([1; 16]))
    };
    let handle = ns.start(config.clone());
    settle(&handle, &intent());
    // Somebody empties RUN_DIR; a new address is a reason to look.
    std::fs::remove_file(&note).unwrap();
    ns.sh("ip addr add 192.0.2.50/24 dev eth0");
    eventually("the note to be back", || note.exists());
    stop(handle);
    // Somebody loads the host's settings anew.
    ns.sh("echo 1 >/proc/sys/net/ipv6/conf/default/accept_ra
           ip link add eth1 type veth peer name far1 && ip link set eth1 up &&
           ip link set far1 up && ip addr add fd00:99::1/64 dev eth1 nodad &&
           ip route add default via fd00:99::99");
    let settings = || ns.sh("cd /proc/sys/net/ipv6/conf/eth1 && cat forwarding accept_ra");
    assert_eq!(settings(), "1\n1\n");
    let handle = ns.start(config);
    settle(&handle, &intent());
    assert_eq!(settings(), "1\n2\n");
}

/// A pod whose port 80 is 8080 of the node, in both families.
fn web(ns: &Ns, handle: &DataplaneHandle) -> (Ns, TcpListener) {
    let (key, mut pod) = pod("web", "10.32.0.2");
    pod.addresses.push("fd00:32::2".parse().unwrap());
    pod.port_mappings.push(web_port());
    let mut with = intent();
    with.pods = BTreeMap::from([(key.clone(), pod.clone())]);
    settle(handle, &with);
    let pod_ns = Ns::new("p");
    wire(ns, &pod_ns, &key, &pod);
    let listener = pod_ns.run(|| TcpListener::bind("[::]:80").unwrap());
    listener.set_nonblocking(true).unwrap();
    (pod_ns, listener)
}

fn connect(from: &Ns, to: &str) -> std::io::Result<TcpStream> {
    from.run(|| TcpStream::connect_timeout(&to.parse().unwrap(), Duration::from_secs(5)))
}

/// Who connects to `address`, on the node or in the pod, gets to a process of the node at `own`.
fn is_served(ns: &Ns, pod: &Ns, address: &str, own: &str) {
    let service = ns.run(|| TcpListener::bind(own).unwrap());
    service.set_nonblocking(true).unwrap();
    for from in [ns, pod] {
        connect(from, address).unwrap();
        eventually("the service to answer", || service.accept().is_ok());
    }
}

/// A machine beside the node: 192.0.2.254.
fn beside(ns: &Ns) -> Ns {
    let outside = Ns::new("outside");
    ns.sh(&format!("ip link set far netns {}", outside.name));
    outside.sh("ip link set far up && ip addr add 192.0.2.254/24 dev far");
    outside
}

/// A socket that waits but a moment for a datagram: then another one is sent.
fn udp(ns: &Ns, address: &str) -> UdpSocket {
    let socket = ns.run(|| UdpSocket::bind(address).unwrap());
    socket.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    socket
}

/// As kube-proxy does in IPVS mode: services' addresses are on a device of the node.
#[test]
fn a_host_port_leaves_services_alone() {
    let ns = node("ipvs");
    // And as agents of clouds do it: an address of the node is on none. As transparent proxies
    // do it, everything is local, to packets with a mark.
    ns.sh("ip link add kube-ipvs0 type bridge && ip addr add 10.96.0.10/32 dev kube-ipvs0 &&
           ip route add local 198.51.100.7 dev eth0 proto 66 &&
           ip route add local 0.0.0.0/0 dev lo table 100");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let (pod, web) = web(&ns, &handle);
    is_served(&ns, &pod, "10.96.0.10:8080", "10.96.0.10:8080");
    let own = [
        "192.0.2.1:8080",
        "198.51.100.7:8080",
        "127.0.0.1:8080",
        "10.32.0.1:8080",
        "[fd00:32::1]:8080",
    ];
    for address in own {
        connect(&ns, address).unwrap();
        eventually(&format!("the pod to answer at {address}"), || web.accept().is_ok());
    }
    ns.sh("ip addr add 192.0.2.50/24 dev eth0");
    eventually("a new address to have the host port", || connect(&ns, "192.0.2.50:8080").is_ok());
}

/// As kube-proxy does where a load balancer gives a service the node's own address. Its rules are
/// there first, and of equal chains the kernel asks the newest first.
#[test]
fn a_service_at_an_address_of_the_node_comes_before_a_host_port() {
    let ns = node("balanced");
    ns.sh("printf '%s\\n' 'table ip t {' \
         'chain a {' 'type nat hook prerouting priority -100;' \
         'ip daddr 192.0.2.1 tcp dport 8080 dnat to 192.0.2.1:8081' '}' \
         'chain b {' 'type nat hook output priority -100;' \
         'ip daddr 192.0.2.1 tcp dport 8080 dnat to 192.0.2.1:8081' '}' '}' | nft -f -");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let (pod, _web) = web(&ns, &handle);
    is_served(&ns, &pod, "192.0.2.1:8080", "192.0.2.1:8081");
}

/// As kube-vip does for the pods of a service: they leave by its address, not by the node's.
#[test]
fn a_pod_leaves_by_the_address_that_others_give_it() {
    let ns = node("egress");
    let outside = beside(&ns);
    ns.sh("printf '%s\\n' 'table ip t {' 'chain c {' 'type nat hook postrouting priority 100;' \
         'ip saddr 10.32.0.2 snat to 192.0.2.9' '}' '}' | nft -f -");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let (pod, _web) = web(&ns, &handle);
    let server = udp(&outside, "192.0.2.254:4000");
    let client = pod.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    let mut heard = None;
    eventually("the pod to be heard outside", || {
        let _refused = client.send_to(b"hello", "192.0.2.254:4000");
        heard = server.recv_from(&mut [0; 16]).ok();
        heard.is_some()
    });
    assert_eq!(heard.map(|(_, from)| from.ip()), Some(IpAddr::from([192, 0, 2, 9])));
}

/// No answer can come back to it: who tries it first must hear so.
#[test]
fn a_host_port_is_refused_on_the_loopback_address_of_ipv6() {
    let ns = node("loopback");
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let (_pod, _web) = web(&ns, &handle);
    connect(&ns, "127.0.0.1:8080").unwrap();
    assert_eq!(connect(&ns, "[::1]:8080").unwrap_err().kind(), ErrorKind::ConnectionRefused);
}

/// A DNS server in a pod must not take the node's own resolver away, of which systemd's is at
/// 127.0.0.53.
#[test]
fn a_host_port_leaves_other_loopback_addresses_to_the_node() {
    let ns = node("resolver");
    let resolver = ns.run(|| TcpListener::bind("127.0.0.53:8080").unwrap());
    resolver.set_nonblocking(true).unwrap();
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    let (_pod, _web) = web(&ns, &handle);
    connect(&ns, "127.0.0.53:8080").unwrap();
    eventually("the resolver to be asked", || resolver.accept().is_ok());
}

/// A client that sends from one socket, as syslog does, while the pod is replaced.
#[test]
fn a_host_port_takes_its_udp_clients_along() {
    let ns = node("udp");
    let client = beside(&ns);
    let handle = ns.start(DataplaneConfig::new("n1", NodeId([1; 16])));
    settle(&handle, &intent());
    let socket = udp(&client, "192.0.2.254:4000");
    let node = "192.0.2.1:514";
    // Nobody has the port: refused, and remembered by the kernel as a connection to the node.
    let unheard = || drop(socket.send_to(b"lost", node));
    unheard();
    for address in ["10.32.0.2", "10.32.0.3"] {
        let (key, mut new) = pod(address, address);
        new.port_mappings.push(PortMapping {
            host_port: 514,
            container_port: 5140,
            protocol: "udp".into(),
            host_ip: None,
        });
        let mut with = intent();
        with.pods = BTreeMap::from([(key.clone(), new.clone())]);
        settle(&handle, &with);
        let pod_ns = Ns::new("p");
        wire(&ns, &pod_ns, &key, &new);
        let server = udp(&pod_ns, "0.0.0.0:5140");
        eventually(&format!("{address} is heard from"), || {
            let _refused = socket.send_to(b"hello", node);
            server.recv_from(&mut [0; 16]).is_ok()
        });
        settle(&handle, &intent());
        unheard();
    }
    let process = udp(&ns, node);
    eventually("a process of the node, which has the port now, is heard from", || {
        let _refused = socket.send_to(b"hello", node);
        process.recv_from(&mut [0; 16]).is_ok()
    });
}
