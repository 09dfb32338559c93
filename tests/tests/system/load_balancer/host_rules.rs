//! A host's own rules have the same effect on the default forwarding as on `Proxy`.

use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_healthy};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::held::HeldConnections;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::egress::{self, EGRESS_IP};
use super::environment::{CONTAINER_IP, DISTANT_IP, Environment, Surroundings, add_host, add_rule};
use super::forwarding::transfer;
use super::lab::{ALL_NODES, Lab, TWIN_IP, VIP, both_families, resource};
use super::return_path::{echo_addresses, exchange_datagrams};
use crate::service_proxy::lab::{DualIp, OUTSIDE_IP, request, wait_servers};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits until new connections in both families and protocols all work, or all fail.
fn wait_outcome(client: &Netns, ip: DualIp, works: bool) -> Result {
    for to in both_families(ip)? {
        for transport in [Transport::Tcp, Transport::Udp] {
            wait_until(&format!("{transport:?} to {to} to work: {works}"), WAIT_TIMEOUT, || {
                let reply =
                    client.run(|| Connection::open(transport, to, REQUEST_TIMEOUT)?.request())?;
                Ok(reply.is_ok() == works)
            })?;
        }
    }
    Ok(())
}

#[test]
fn forward_rules_on_the_owner_apply_and_output_rules_do_not() -> Result {
    let lab = Lab::with_twin()?;
    let client = Surroundings::build(&lab.cluster, &[])?.distant_host;
    let [ipv4, ipv6] = DISTANT_IP.0;
    let ban = |field: &str| format!("ip {field} {ipv4} drop; ip6 {field} {ipv6} drop");
    for (hook, rules, works) in [
        ("forward", ban("saddr"), false),
        ("forward", ban("daddr"), false),
        ("output", ban("daddr"), true),
        ("output", "ct state untracked meta l4proto tcp drop".to_owned(), true),
        (
            "forward",
            "ct state established accept; ct status dnat accept; iifname eth0 drop".into(),
            true,
        ),
        ("forward", "ct state invalid drop; tcp flags != syn ct state new drop".to_owned(), true),
    ] {
        add_rule(&lab.node(1).netns(), &format!("{hook} priority 0"), &rules)?;
        [TWIN_IP, VIP].into_iter().try_for_each(|ip| wait_outcome(&client, ip, works))?;
        lab.node(1).exec(&["nft", "delete table inet environment"])?;
    }
    Ok(())
}

#[test]
fn firewalld_passes_large_datagrams_and_connections_whose_replies_take_another_path() -> Result {
    let lab = Lab::start(&[("LOAD_BALANCER_RANGE", ""), ("LOAD_BALANCER", "on")])?;
    let put_pool = |forwarding: &str| {
        let addresses = [VIP.0, EGRESS_IP.0].concat();
        let spec = json!({"addresses": addresses, "forwarding": forwarding});
        lab.api()?.put(&resource("AddressPool", "lan", &spec))
    };
    put_pool("Symmetric")?;
    let surroundings = Surroundings::build(&lab.cluster, &[Environment::Firewalld])?;
    let (distant, pod) = (&surroundings.distant_host, lab.pods[2].netns());
    let _servers = (EchoServer::start(distant, "distant")?, egress::configure(&lab, EGRESS_IP)?);
    lab.create_service_for("c")?;
    lab.wait_direct_to(VIP, &[3])?;
    [VIP, EGRESS_IP].into_iter().try_for_each(|ip| lab.move_to(ip, 1))?;
    for family in Family::ALL {
        exchange_datagrams(distant, &pod, (VIP.ip(family)?, 81))?;
    }

    put_pool("Direct")?;
    for to in [both_families(VIP)?, both_families(EGRESS_IP)?].concat() {
        lab.wait_address(&ALL_NODES, to.ip(), |it| it.describe_forwarding() == "direct")?;
    }
    for family in Family::ALL {
        transfer(distant, &pod, (VIP.ip(family)?, 81))?;
        transfer(&pod, distant, (DISTANT_IP.ip(family)?, ECHO_PORT + 1))?;
    }
    egress::wait_source_at(&pod, echo_addresses(DISTANT_IP)?, EGRESS_IP)
}

/// projectcalico/calico#8854
#[test]
fn a_pod_learns_a_small_mtu_at_the_owner_from_its_udp_replies() -> Result {
    const REPLY_LEN: usize = 1350;
    let lab = Lab::with_twin()?;
    let client = add_host(lab.node(1), &lab.node(1).netns(), "vpn", DISTANT_IP)?;
    lab.node(1).netns().ip("link set vpn mtu 1280\n")?;
    let server = lab.pods[1].netns().run(|| UdpSocket::bind(("::", ECHO_PORT + 1)))??;
    for to in both_families(VIP)? {
        let any = Family::of(to.ip()).unspecified();
        let socket = client.run(|| UdpSocket::bind((any, 0)))??;
        [&server, &socket].iter().try_for_each(|it| it.set_read_timeout(Some(REQUEST_TIMEOUT)))?;
        wait_until(&format!("a large reply from {to}"), WAIT_TIMEOUT, || {
            socket.send_to(b"?", (to.ip(), 81))?;
            server.send_to(&[0; REPLY_LEN], server.recv_from(&mut [0])?.1)?;
            Ok(socket.recv(&mut [0; 2000])? == REPLY_LEN)
        })?;
    }
    Ok(())
}

/// metallb#258
#[test]
fn a_port_forward_on_a_node_reaches_that_nodes_own_pod() -> Result {
    let lab = Lab::with_service()?;
    lab.move_to(VIP, 1)?;
    let (node, address) = (lab.node(2), VIP.0[0]);
    let client = add_host(node, &node.netns(), "public", CONTAINER_IP)?;
    node.exec(&[
        "nft",
        &format!(
            "table ip ports {{ chain in {{ type nat hook prerouting priority dstnat; \
             iif public tcp dport 80 dnat to {address}; iif public udp dport 80 dnat to {address}; }}; \
             chain out {{ type nat hook postrouting priority srcnat; ip daddr {address} masquerade; }}; }}"
        ),
    ])?;
    let public = SocketAddr::from(([172, 17, 0, 1], 80));
    wait_servers(&client, public, "abc")?;
    for _ in 0..20 {
        let reply = request(&client, public)?;
        ensure!((reply.client == node.plan.address) == (reply.server != "b"), "{reply:?}");
    }
    Ok(())
}

/// kubernetes#26718
#[test]
fn a_conntrack_helper_lets_a_tftp_server_reply_from_another_port() -> Result {
    const READ_REQUEST: &[u8] = b"\0\x01file\0octet\0";
    let lab = Lab::with_twin()?;
    for node in lab.cluster.nodes() {
        node.exec(&[
            "nft",
            "table inet helpers { ct helper tftp { type \"tftp\" protocol udp; }; chain prerouting { \
             type filter hook prerouting priority 0; \
             meta l4proto udp ct original proto-dst 81 ct helper set \"tftp\"; }; }",
        ])?;
    }
    let bind = |netns: &Netns, port| -> Result<_> {
        let socket = netns.run(|| UdpSocket::bind((Family::V4.unspecified(), port)))??;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(socket)
    };
    let pod = lab.pods[1].netns();
    let (listener, data, client) =
        (bind(&pod, ECHO_PORT + 1)?, bind(&pod, 0)?, bind(&lab.outside(), 0)?);
    let mut buffer = [0; 64];
    client.send_to(READ_REQUEST, (VIP.0[0], 81))?;
    data.send_to(b"data", listener.recv_from(&mut buffer)?.1)?;
    let (_, server) = client.recv_from(&mut buffer)?;
    ensure!(server.ip() == VIP.ip(Family::V4)?, "the data came from {server}");
    client.send_to(b"ack", server)?;
    ensure!(data.recv(&mut buffer)? == 3);
    Ok(())
}

/// cilium#46422
#[test]
fn the_hosts_own_marks_stay_on_packets_and_connections() -> Result {
    const MARK: &str = "0xff5aa500";
    let lab = Lab::with_twin()?;
    let owner = lab.node(1).netns();
    let mark = format!(
        "iifname eth0 tcp dport 80 ct state new ct mark set {MARK}; ct mark != 0 meta mark set ct mark"
    );
    add_rule(&owner, "prerouting priority mangle", &mark)?;
    let check = format!(
        "meta mark {MARK} ct mark {MARK} accept; meta l4proto tcp ct original proto-dst 80 drop"
    );
    add_rule(&owner, "postrouting priority 1000", &check)?;
    lab.wait_servers(VIP, &[2])
}

/// Checks new connections through n1, in both families: to the pod on n2, and from it with an egress IP.
fn check_relaying_with(rules: &[(&str, &str)]) -> Result {
    let lab = Lab::start(&[])?;
    let _server = egress::configure(&lab, EGRESS_IP)?;
    lab.create_service_for("b")?;
    lab.wait_direct_to(VIP, &[2])?;
    [VIP, EGRESS_IP].into_iter().try_for_each(|ip| lab.move_to(ip, 1))?;
    for node in lab.cluster.nodes() {
        for (priority, rules) in rules {
            let chain = format!("type filter hook prerouting priority {priority}; {rules};");
            node.exec(&[
                "nft",
                &format!("table inet host {{ chain at-{priority} {{ {chain} }}; }}"),
            ])?;
        }
    }
    // The agent needs up to 6 s to find a reverse path check.
    wait_until("connections to work", CONDITION_TIMEOUT, || {
        Ok(both_families(VIP)?.into_iter().all(|to| request(&lab.outside(), to).is_ok()))
    })?;
    wait_outcome(&lab.outside(), VIP, true)?;
    egress::wait_source(&lab.pods[1].netns(), EGRESS_IP)
}

#[test]
fn raw_rules_that_drop_reserved_addresses_see_no_alias() -> Result {
    let bogons = "ip saddr 240.0.0.0/4 drop; ip daddr 240.0.0.0/4 drop; \
                  ip6 saddr 100::/64 drop; ip6 daddr 100::/64 drop";
    check_relaying_with(&[("raw", bogons)])
}

#[test]
fn a_reverse_path_check_passes_although_the_host_restores_the_connection_mark() -> Result {
    let check = "meta l4proto { tcp, udp } fib saddr . mark . iif oif missing drop";
    check_relaying_with(&[("mangle", "meta mark set ct mark"), ("filter", check)])
}

#[test]
fn only_a_mark_check_in_nftables_or_iptables_legacy_adds_a_routing_rule() -> Result {
    let lab = Lab::with_twin()?;
    let has_rule = |number, family| -> Result<bool> {
        Ok(lab.node(number).exec(&["ip", family, "rule"])?.contains("fwmark"))
    };
    let check =
        "meta nfproto ipv6 meta l4proto { tcp, udp } fib saddr . mark . iif oif missing drop";
    add_rule(&lab.node(1).netns(), "prerouting priority 10", check)?;
    let legacy = "iptables-legacy -t raw -A PREROUTING -m rpfilter --validmark --invert -j DROP";
    lab.node(2).exec(&["sh", "-c", legacy])?;
    wait_until("the rules", CONDITION_TIMEOUT, || Ok(has_rule(1, "-6")? && has_rule(2, "-4")?))?;
    ensure!(!has_rule(1, "-4")? && !has_rule(2, "-6")? && !has_rule(3, "-4")?);
    wait_outcome(&lab.outside(), VIP, true)?;
    wait_healthy(lab.cluster.nodes())
}

/// kube-vip#803
#[test]
fn a_floating_ip_may_also_be_an_address_of_its_owner() -> Result {
    let lab = Lab::with_twin()?;
    let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 10)?;
    let [ipv4, ipv6] = VIP.0;
    held.survive(|| {
        lab.node(1).netns().ip(&format!("addr add {ipv4} dev lo\naddr add {ipv6} dev lo\n"))
    })?;
    for to in both_families(VIP)? {
        let client: IpAddr = request(&lab.outside(), to)?.client;
        ensure!(client == OUTSIDE_IP.ip(Family::of(client))?, "the pod sees {client}");
    }
    Ok(())
}

/// Firewall tools save the ruleset with `nft`, which aborts on some expressions that the kernel accepts.
#[test]
fn nft_lists_the_rules_of_direct_forwarding_and_of_a_stopped_agent() -> Result {
    let mut lab = Lab::with_twin()?;
    lab.set_forwarding("web", "Direct")?;
    let node = lab.cluster.node_mut(1);
    wait_until("the chain for Direct forwarding", CONDITION_TIMEOUT, || {
        Ok(node.exec(&["nft", "list ruleset"])?.contains("chain one-way"))
    })?;
    node.terminate()?;
    let listing = node.exec(&["nft", "list ruleset"])?;
    ensure!(listing.contains("chain rollback-record"), "{listing}");
    Ok(())
}
