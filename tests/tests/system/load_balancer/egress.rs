//! Egress IPs.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, UdpSocket};

use anyhow::ensure;
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::apiserver::objects;
use weft_tests::conditions::{wait_condition, wait_healthy, wait_no_condition};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::held::HeldConnections;
use weft_tests::{Pod, Result, WAIT_TIMEOUT, nft_counter, wait_until};

use super::forwarding::{add_distant_host, transfer};
use super::lab::{ALL_NODES, Lab, VIP, resource, wait_ping};
use crate::diagnose::{run_agent, wait_for_output};
use crate::service_proxy::lab::{DualIp, OUTSIDE_IP, PROBE_TIMEOUT, request, wait_error};

pub(crate) const EGRESS_IP: DualIp = DualIp(["172.31.117.202", "fd00:99::202"]);

fn put_pod(lab: &Lab, name: &str, node: usize, app: &str) -> Result {
    lab.api()?
        .put(&objects::pod("lab", name).node(&format!("n{node}")).label("app", app).build())
        .map(drop)
}

pub(crate) fn outside_servers() -> Result<[SocketAddr; 2]> {
    Ok([
        (OUTSIDE_IP.ip(Family::V4)?, ECHO_PORT).into(),
        (OUTSIDE_IP.ip(Family::V6)?, ECHO_PORT).into(),
    ])
}

/// Gives all pods of the lab an egress IP, and returns the server outside.
pub(crate) fn configure(lab: &Lab, ip: DualIp) -> Result<EchoServer> {
    let server = select_all_pods(lab, ip)?;
    lab.pods.iter().try_for_each(|pod| wait_source(&pod.netns(), ip))?;
    Ok(server)
}

/// Like [`configure`], without waiting for the address to work.
pub(crate) fn select_all_pods(lab: &Lab, ip: DualIp) -> Result<EchoServer> {
    let server = EchoServer::start(&lab.outside(), "outside")?;
    lab.api()?.put(&objects::namespace("lab", &[("team", "billing")]))?;
    lab.pods
        .iter()
        .zip(1..)
        .try_for_each(|(pod, node)| put_pod(lab, &pod.plan.name, node, "client"))?;
    let spec = json!({"addresses": ip.0, "namespaceSelector": {"matchLabels": {"team": "billing"}}, "podSelector": {"matchLabels": {"app": "client"}}});
    lab.api()?.put(&resource("EgressIP", "billing", &spec))?;
    Ok(server)
}

pub(crate) fn wait_source(client: &Netns, expected: DualIp) -> Result {
    wait_source_at(client, outside_servers()?, expected)
}

pub(crate) fn wait_source_at(client: &Netns, servers: [SocketAddr; 2], expected: DualIp) -> Result {
    for (to, transport) in
        servers.into_iter().flat_map(|to| [(to, Transport::Tcp), (to, Transport::Udp)])
    {
        wait_until(&format!("{transport:?} from {expected:?}"), WAIT_TIMEOUT, || {
            let source =
                client.run(|| Connection::open(transport, to, PROBE_TIMEOUT)?.request())??.client;
            ensure!(source == expected.ip(Family::of(source))?, "the source is {source}");
            Ok(true)
        })?;
    }
    Ok(())
}

#[test]
fn a_full_tunnel_vpn_is_reported_until_it_routes_only_its_own_subnets() -> Result {
    let lab = Lab::start(&[])?;
    let _server = configure(&lab, EGRESS_IP)?;
    let (node, host) = (lab.node(2), lab.node(2).netns());
    // These are the rules of wg-quick.
    host.ip("link add vpn up type veth peer name vpn-peer\nlink set vpn-peer up\n\
             route add default dev vpn table 51820\nrule add not fwmark 51820 table 51820\n\
             rule add table main suppress_prefixlength 0\n")?;
    let blocked = wait_condition(node, &Reason::EgressIpBlocked)?;
    ensure!(blocked.message.ends_with("outside traffic through vpn"), "{blocked:?}");
    ensure!(blocked.hint.contains("only specific subnets through vpn"), "{blocked:?}");
    host.ip("route del default table 51820\nroute add 10.8.0.0/24 dev vpn table 51820\n")?;
    wait_no_condition(node, &Reason::EgressIpBlocked)?;
    wait_source(&lab.pods[1].netns(), EGRESS_IP)
}

/// antrea#5117
#[test]
fn connections_survive_a_power_cut_of_the_owner() -> Result {
    let mut lab = Lab::start(&[])?;
    let _server = configure(&lab, EGRESS_IP)?;
    lab.move_to(EGRESS_IP, 1)?;
    let mut held = HeldConnections(Vec::new());
    for index in [1, 2, 1, 2] {
        held.0.extend(HeldConnections::open(&lab.pods[index].netns(), &outside_servers()?, 250)?.0);
    }
    let stall = held.survive(|| {
        lab.power_off(1)?;
        wait_source(&lab.pods[1].netns(), EGRESS_IP)
    })?;
    println!("1000 egress connections stalled for {stall:.2?}");
    held.survive(|| lab.power_on(1).and_then(|()| lab.move_to(EGRESS_IP, 1))).map(drop)
}

#[test]
fn no_first_packet_of_a_new_pod_leaves_with_another_address() -> Result {
    const ROUNDS: usize = 20;
    const FLOWS: usize = 200;
    let lab = Lab::start(&[])?;
    let _server = configure(&lab, EGRESS_IP)?;
    // A retransmission has two bytes of payload.
    let rules = format!(
        "udp dport 9 udp length 10 ip saddr {0} counter name retransmitted; udp dport 9 ip saddr != {0} counter name wrong",
        EGRESS_IP.0[0]
    );
    lab.outside().exec(&["nft", &format!("table ip seen {{ counter retransmitted {{}}; counter wrong {{}}; chain input {{ type filter hook input priority 0; {rules}; }}; }}")])?;
    for (round, node) in (0..ROUNDS).zip(ALL_NODES.into_iter().cycle()) {
        let plan = lab.node(node).sandbox()?;
        let name = plan.name.clone();
        // In every other round, the agent learns the pod's labels only after it has sent packets.
        if round % 2 == 0 {
            put_pod(&lab, &name, node, "client")?;
        }
        let pod = Pod::attach(lab.node(node).shim(), plan)?;
        let send = |socket: &UdpSocket, data: &[u8]| socket.send_to(data, (OUTSIDE_IP.0[0], 9));
        let open_flow = |_| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            send(&socket, b"?").map(|_| socket)
        };
        let flows =
            pod.netns().run(|| (0..FLOWS).map(open_flow).collect::<io::Result<Vec<_>>>())??;
        put_pod(&lab, &name, node, "client")?;
        wait_source(&pod.netns(), EGRESS_IP)?;
        // The first packets may have been dropped, but every flow must work from now on.
        flows.iter().try_for_each(|socket| send(socket, b"??").map(drop))?;
        pod.detach()?;
    }
    let count = |name: &str| -> Result<usize> {
        let counter = nft_counter::read(&lab.outside(), &format!("counter ip seen {name}"))?;
        Ok(counter.packets.try_into()?)
    };
    wait_until("all retransmissions to arrive with the egress IP", WAIT_TIMEOUT, || {
        let arrived = count("retransmitted")?;
        ensure!(arrived == ROUNDS * FLOWS, "{arrived} have arrived");
        Ok(true)
    })?;
    let wrong = count("wrong")?;
    ensure!(wrong == 0, "{wrong} packets have left with another address");
    Ok(())
}

#[test]
fn only_selected_pods_and_outside_destinations_use_the_address() -> Result {
    const NODE_IP: DualIp = DualIp(["172.31.117.13", "fd00:99::13"]);
    let lab = Lab::with_service()?;
    let _server = configure(&lab, EGRESS_IP)?;
    lab.move_to(EGRESS_IP, 1)?;
    let (pod, (distant, distant_ip)) = (lab.pods[2].netns(), add_distant_host(&lab)?);
    for address in distant_ip.0 {
        wait_ping(&pod, address)?;
        transfer(&pod, &distant, (address.parse()?, ECHO_PORT + 1))?;
    }
    // ovn-kubernetes#2580: replies to incoming connections are not affected.
    lab.wait_servers(VIP, &ALL_NODES)?;
    ensure!(
        request(&pod, (lab.pods[0].address(), ECHO_PORT).into())?.client == lab.pods[2].address()
    );
    let _on_node = EchoServer::start(&lab.node(2).netns(), "n2")?;
    ensure!(
        request(&pod, (lab.node(2).plan.address, ECHO_PORT).into())?.client
            == NODE_IP.ip(Family::V4)?
    );

    let set = |field: &str, value: Value| {
        lab.api()?.edit("egressips", "", "billing", |it| it["spec"][field] = value)
    };
    let trace = format!("trace {} {} {ECHO_PORT}", lab.pods[2].address(), OUTSIDE_IP.0[0]);
    let lan = json!(["172.31.117.0/24", "fd00:99::/64"]);
    for (field, value, source) in [
        ("destinationCIDRs", json!(["198.51.100.0/24"]), NODE_IP),
        ("destinationCIDRs", lan.clone(), EGRESS_IP),
        ("excludedCIDRs", lan, NODE_IP),
        ("excludedCIDRs", json!([]), EGRESS_IP),
        ("podSelector", json!({"matchLabels": {"app": "other"}}), NODE_IP),
        ("podSelector", json!({}), EGRESS_IP),
    ] {
        set(field, value)?;
        wait_source(&pod, source)?;
        wait_until("trace to show the source", WAIT_TIMEOUT, || {
            let text = run_agent(lab.node(3), &trace)?.text;
            ensure!(
                text.contains("PASSES")
                    && text.contains(EGRESS_IP.0[0]) == (source.0 == EGRESS_IP.0),
                "{text}"
            );
            Ok(true)
        })?;
    }
    set("addresses", json!(["172.31.117.210"]))?;
    wait_error(&pod, outside_servers()?[0], ErrorKind::TimedOut)?;
    wait_for_output(lab.node(3), &trace, 1, &["172.31.117.210 is unusable"])?;
    ensure!(
        wait_condition(lab.node(3), &Reason::EgressIpBlocked)?.message.contains("is in no pool")
    );
    lab.api()?.put(&resource(
        "AddressPool",
        "other-team",
        &json!({"addresses": ["172.31.117.210"], "namespaces": ["shop"]}),
    ))?;
    wait_source(&pod, NODE_IP)
}

#[test]
fn a_shortage_of_source_ports_is_reported() -> Result {
    let lab = Lab::start(&[])?;
    let _server = configure(&lab, EGRESS_IP)?;
    lab.pods[1].netns().run(|| {
        (20_000..24_000).try_for_each(|port| {
            UdpSocket::bind(("0.0.0.0", port))?.send_to(b"?", (OUTSIDE_IP.0[0], 9)).map(drop)
        })
    })??;
    let message = wait_condition(lab.node(2), &Reason::EgressPortsLow)?.message;
    ensure!(message.contains("172.31.117.1:9 ") && message.contains(EGRESS_IP.0[0]), "{message}");
    // Other destinations have their own ports.
    wait_source(&lab.pods[1].netns(), EGRESS_IP)?;
    lab.api()?.delete("egressips", "", "billing")?;
    wait_healthy(lab.cluster.nodes()).map(drop)
}
