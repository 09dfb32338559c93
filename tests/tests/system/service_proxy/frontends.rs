//! Which clients reach which addresses, and with which source address.

use std::io::ErrorKind::{ConnectionRefused, TimedOut};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use anyhow::{bail, ensure};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde_json::json;
use weft_netlink::conntrack;
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{IPPROTO_UDP, NETLINK_NETFILTER};
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::conditions::wait_condition;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::{endpoint, service, wait_synced};
use weft_tests::{Result, WAIT_TIMEOUT, sctp, wait_until};

use super::lab::*;

#[test]
fn every_client_reaches_every_frontend() -> Result {
    let lab = Lab::start(&[])?;
    // Pod `a` is also a client, so this includes hairpin connections.
    lab.serve("abc")?;
    for client in lab.clients() {
        for frontend in lab.frontends()? {
            wait_servers(&client, frontend, "abc")?;
        }
    }
    for server in ["b", "c"] {
        lab.serve(server)?;
        let overlay = lab.node(1).status()?.node.overlay;
        for frontend in lab.frontends()? {
            let family = Family::of(frontend.ip());
            for client in lab.clients() {
                let source = request(&client, frontend)?.client;
                let keeps_source =
                    client.name() == lab.pod('a').name() && frontend == CLUSTER_IP.at(family)?;
                let expected =
                    if keeps_source { vec![lab.pod_ip('a', family)?] } else { overlay.clone() };
                ensure!(
                    expected.contains(&source),
                    "{} to {frontend}: {server} saw {source}",
                    client.name()
                );
            }
        }
    }
    Ok(())
}

#[test]
fn endpoints_may_be_nodes_and_outside_hosts() -> Result {
    let lab = Lab::start(&[])?;
    // As on a host with Docker.
    let iptables = |arguments| {
        lab.node(1).exec(&[
            "sh",
            "-c",
            &format!("iptables-nft {arguments} && ip6tables-nft {arguments}"),
        ])
    };
    iptables("-P FORWARD DROP")?;
    wait_until("the accept rules", WAIT_TIMEOUT, || {
        Ok(iptables("-S")?.matches("--ctstate SNAT").count() == 2)
    })?;
    let hosts = [(lab.node(1).netns(), "1"), (lab.node(2).netns(), "2"), (lab.outside(), "x")];
    let _servers = hosts
        .iter()
        .map(|(netns, name)| EchoServer::start(netns, name))
        .collect::<Result<Vec<_>>>()?;
    lab.put_service(json!({}))?;
    for family in Family::ALL {
        let [n1, n2] = [lab.node_port(1, family)?.ip(), lab.node_port(2, family)?.ip()];
        lab.put_slice(
            family,
            &[
                endpoint(n1, "n1"),
                endpoint(n2, "n2"),
                json!({"addresses": [OUTSIDE_IP.ip(family)?]}),
            ],
        )?;
    }
    for frontend in lab.frontends()? {
        wait_servers(&lab.outside(), frontend, "12x")?;
        for client in lab.clients() {
            // Only TCP: a UDP server on a host with several addresses may reply from another one.
            let reached = (0..48).map(|_| Ok(request(&client, frontend)?.server));
            ensure!(
                reached.collect::<Result<std::collections::BTreeSet<_>>>()?.len() == hosts.len()
            );
        }
    }
    Ok(())
}

#[test]
fn sctp_and_fragments_are_translated() -> Result {
    const TOKEN: u64 = 7 << 32;
    let lab = Lab::start(&[])?;
    lab.serve("c")?;
    for (family, domain) in Family::ALL.into_iter().zip([AddressFamily::Inet, AddressFamily::Inet6])
    {
        // Raw sockets work on kernels without SCTP sockets, and use the same calls as UDP sockets.
        let open = || {
            socket(domain, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Sctp)
                .map(UdpSocket::from)
        };
        let (client, server) = (lab.pod('a').run(open)??, lab.pod('c').run(open)??);
        server.set_read_timeout(Some(WAIT_TIMEOUT))?;
        client.send_to(&sctp::init(5000, 80, TOKEN), (CLUSTER_IP.ip(family)?, 0))?;
        let mut packet = [0; 128];
        let len = server.recv(&mut packet)?;
        ensure!(
            packet[..len].ends_with(&sctp::init(5000, ECHO_PORT, TOKEN)),
            "{:?}",
            &packet[..len]
        );

        let Connection::Udp(udp) = connect(&lab.pod('a'), Transport::Udp, CLUSTER_IP.at(family)?)?
        else {
            bail!("not UDP")
        };
        udp.send(&[0; 8000])?;
        ensure!(udp.recv(&mut packet)? > 0 && packet[0] == b'c');
    }
    Ok(())
}

#[test]
fn unserved_addresses_are_rejected_or_dropped() -> Result {
    let lab = Lab::start(&[])?;
    lab.serve("c")?;
    for family in Family::ALL {
        for client in lab.clients() {
            wait_error(&client, (CLUSTER_IP.ip(family)?, 81).into(), ConnectionRefused)?;
        }
    }
    // A program on the node must not get the connections to a NodePort without endpoints.
    let _listener =
        lab.node(1).netns().run(|| std::net::TcpListener::bind(("::", NODE_PORT)))??;
    lab.put_endpoints("")?;
    for frontend in lab.frontends()? {
        for client in lab.clients() {
            wait_error(&client, frontend, ConnectionRefused)?;
        }
        let udp = connect(&lab.pod('b'), Transport::Udp, frontend)?.request();
        ensure!(
            udp.as_ref().is_err_and(|it| it.kind() == ConnectionRefused),
            "{frontend}: {udp:?}"
        );
    }

    // The outside host responds for any address that leaks from the cluster.
    let free: SocketAddr = "10.97.0.9:80".parse()?;
    lab.outside().ip("link set lo up\nroute add local 10.97.0.0/16 dev lo\n")?;
    wait_error(&lab.pod('a'), free, ConnectionRefused)?;
    lab.api()?.put(&json!({"apiVersion": "networking.k8s.io/v1", "kind": "ServiceCIDR",
        "metadata": {"name": "more"}, "spec": {"cidrs": ["10.97.0.0/16"]}}))?;
    wait_error(&lab.pod('a'), free, TimedOut)?;

    // Another proxy can serve its own Services in that CIDR.
    let mut foreign = service("foreign", &json!({"clusterIP": free.ip(), "ports": [{"port": 80}]}));
    foreign["metadata"]["labels"] = json!({"service.kubernetes.io/service-proxy-name": ""});
    lab.api()?.put(&foreign)?;
    let rule = format!(
        "ip daddr {} meta l4proto {{ tcp, udp }} dnat to {}:{ECHO_PORT}",
        free.ip(),
        lab.pod_ip('b', Family::V4)?
    );
    lab.node(1).exec(&[
        "nft",
        &format!(
            "table ip other {{ chain c {{ type nat hook prerouting priority -100; {rule}; }}; }}"
        ),
    ])?;
    wait_servers(&lab.pod('a'), free, "b")
}

#[test]
fn local_traffic_policies_keep_traffic_on_the_node() -> Result {
    let lab = Lab::start(&[])?;
    let [pod, node, outside] = lab.clients();
    lab.put_service(json!({"externalTrafficPolicy": "Local", "internalTrafficPolicy": "Local"}))?;
    // A terminating local endpoint is used even though a remote one is ready.
    for (endpoints, all) in [("bc", "bc"), ("Bc", "c")] {
        lab.put_endpoints(endpoints)?;
        for family in Family::ALL {
            for frontend in lab.external_frontends(family)? {
                wait_servers(&pod, frontend, all)?;
                wait_servers(&node, frontend, all)?;
                wait_servers(&outside, frontend, "b")?;
                ensure!(request(&outside, frontend)?.client == OUTSIDE_IP.ip(family)?);
                ensure!(request(&pod, frontend)?.client == lab.pod_ip('a', family)?);
            }
            wait_servers(&pod, CLUSTER_IP.at(family)?, "b")?;
        }
    }
    lab.put_endpoints("c")?;
    for family in Family::ALL {
        wait_error(&pod, CLUSTER_IP.at(family)?, TimedOut)?;
        wait_error(&outside, lab.node_port(1, family)?, TimedOut)?;
        wait_servers(&outside, lab.node_port(2, family)?, "c")?;
        wait_servers(&pod, BALANCER_IP.at(family)?, "c")?;
    }
    Ok(())
}

#[test]
fn source_ranges_restrict_only_load_balancer_ips() -> Result {
    let lab = Lab::start(&[])?;
    lab.serve("c")?;
    let (pod, outside) = (lab.pod('a'), lab.outside());
    // The /32 and /128 start at the same address as the ranges that would allow the outside host.
    for (ranges, allowed, denied) in [
        (json!([" 172.31.117.0/30 ", "fd00:99::/126"]), &outside, &pod),
        (json!(["10.0.0.0/8", "fd00:77::/48", "172.31.117.0/32", "fd00:99::/128"]), &pod, &outside),
    ] {
        lab.put_service(json!({"loadBalancerSourceRanges": ranges}))?;
        for family in Family::ALL {
            let [node_port, balancer, external] = lab.external_frontends(family)?;
            wait_error(denied, balancer, TimedOut)?;
            wait_servers(allowed, balancer, "c")?;
            wait_servers(denied, node_port, "c")?;
            wait_servers(denied, external, "c")?;
        }
    }
    Ok(())
}

#[test]
fn node_ports_are_open_only_on_the_configured_addresses() -> Result {
    let mut lab = Lab::start(&[])?;
    let [_, node, outside] = lab.clients();
    let (primary, localhost) =
        (lab.node_port(1, Family::V4)?, (Ipv4Addr::LOCALHOST, NODE_PORT).into());
    let secondary = SocketAddr::from(([172, 31, 117, 200], NODE_PORT));
    node.ip("addr add 172.31.117.200/32 dev lo\n")?;
    lab.serve("bc")?;
    wait_servers(&outside, secondary, "bc")?;
    wait_servers(&node, localhost, "bc")?;
    wait_error(&node, format!("[::1]:{NODE_PORT}").parse()?, ConnectionRefused)?;

    // NodePorts on localhost must not open the node's loopback addresses to its neighbors.
    let _server = EchoServer::start(&node, "1")?;
    let neighbor = lab.node(2).netns();
    neighbor.ip(&format!("route add 127.0.0.9 via {} table local\n", primary.ip()))?;
    wait_error(&neighbor, ([127, 0, 0, 9], ECHO_PORT).into(), TimedOut)?;

    lab.restart_with("NODE_PORT_ADDRESSES", "primary,localhost")?;
    wait_synced(lab.node(1))?;
    wait_error(&outside, secondary, ConnectionRefused)?;
    wait_servers(&outside, primary, "bc")?;
    wait_servers(&node, localhost, "bc")?;

    lab.restart_with("NODE_PORT_ADDRESSES", "auto")?;
    wait_synced(lab.node(1))?;
    wait_servers(&outside, primary, "bc")?;
    wait_error(&outside, secondary, ConnectionRefused)?;
    wait_error(&node, localhost, ConnectionRefused)?;
    let is_off =
        || Ok(node.exec(&["sysctl", "-n", "net.ipv4.conf.all.route_localnet"])?.trim() == "0");
    wait_until("route_localnet to be off", WAIT_TIMEOUT, is_off).map(drop)
}

#[test]
fn service_addresses_may_be_assigned_to_the_node() -> Result {
    let lab = Lab::start(&[("NODE_PORT_ADDRESSES", "primary")])?;
    let [_, node, outside] = lab.clients();
    let (own, balancer) = (lab.node(1).plan.address, BALANCER_IP.at(Family::V4)?);
    lab.serve("c")?;
    // As kube-vip does. The node then connects from the load balancer IP itself.
    node.ip(&format!("addr add {} dev eth0\n", balancer.ip()))?;
    lab.api()?.edit("services", "default", "web", |it| {
        it["spec"]["loadBalancerSourceRanges"] = json!([format!("{own}/32")]);
        it["spec"]["externalIPs"] = json!([own]);
    })?;
    wait_servers(&outside, (own, 80).into(), "c")?;
    wait_servers(&node, balancer, "c")?;
    wait_error(&outside, balancer, TimedOut)?;
    wait_error(&outside, (balancer.ip(), NODE_PORT).into(), ConnectionRefused)?;

    // A second Service without endpoints gets the external IP only when the first one is deleted.
    let spec = json!({"clusterIP": "10.96.0.11", "ports": [{"port": 80}], "externalIPs": [own]});
    let _listener = node.run(|| std::net::TcpListener::bind((own, 80)))??;
    lab.api()?.put(&service("younger", &spec))?;
    wait_condition(lab.node(1), &Reason::ServiceProblem)?;
    wait_servers(&outside, (own, 80).into(), "c")?;
    lab.api()?.delete("services", "default", "web")?;
    wait_error(&outside, (own, 80).into(), ConnectionRefused)
}

#[test]
fn masquerading_avoids_the_udp_ports_of_the_tunnels() -> Result {
    const VXLAN_PORT: u16 = 31_000;
    let lab = Lab::start(&[("VXLAN_PORT", &VXLAN_PORT.to_string())])?;
    lab.serve("c")?;
    let entries = lab.node(1).netns().run(|| -> Result<_> {
        let (mut socket, mut all) = (NetlinkSocket::open(NETLINK_NETFILTER)?, Vec::new());
        conntrack::dump(&mut socket, conntrack::Filter::All, |entry| all.push(entry.reply))?;
        Ok(all)
    })??;
    let flows =
        entries.iter().filter(|it| it.protocol == IPPROTO_UDP && it.source.port() == ECHO_PORT);
    let lowest = flows.map(|it| it.destination.port()).min();
    ensure!(lowest > Some(VXLAN_PORT), "{lowest:?}");
    Ok(())
}

/// The endpoint's reply reaches n2 through the tunnel, and must re-enter it.
#[test]
fn a_pod_without_masquerading_reaches_the_node_port_of_another_node() -> Result {
    let lab = Lab::start(&[("MASQUERADE", "off")])?;
    lab.serve("b")?;
    for family in Family::ALL {
        wait_servers(&lab.pod('a'), lab.node_port(2, family)?, "b")?;
    }
    Ok(())
}
