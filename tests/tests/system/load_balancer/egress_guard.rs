//! Pods never leave with their node's address in place of an egress IP, or toward a BGP router.

use std::io::{ErrorKind, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, ensure};
use serde_json::json;
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::apiserver::{Verb, objects};
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition, wait_healthy};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::{service, slice};
use weft_tests::source_ports::bind_udp;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

use super::egress::{EGRESS_IP, configure, outside_servers, wait_source};
use super::lab::{Lab, resource};
use crate::diagnose::wait_for_output;
use crate::service_proxy::lab::{DualIp, OUTSIDE_IP, PROBE_TIMEOUT, wait_error};

const N1_IP: DualIp = DualIp(["172.31.117.11", "fd00:99::11"]);
const BFD_PORT: u16 = 3784;

/// Returns the source address that the server sees for a new connection.
fn source_at(client: &Netns, transport: Transport, to: SocketAddr) -> Result<IpAddr> {
    Ok(client.run(|| Connection::open(transport, to, PROBE_TIMEOUT)?.request())??.client)
}

fn ensure_dropped(client: &Netns, to: SocketAddr) -> Result {
    let source = source_at(client, Transport::Tcp, to);
    ensure!(source.is_err(), "a connection to {to} has left as {source:?}");
    Ok(())
}

fn wait_ipv4_source(pod: &Pod, expected: DualIp) -> Result {
    wait_until(&format!("the source {expected:?}"), WAIT_TIMEOUT, || {
        let source = source_at(&pod.netns(), Transport::Tcp, outside_servers()?[0])?;
        ensure!(source == expected.ip(Family::V4)?, "the source is {source}");
        Ok(true)
    })
    .map(drop)
}

fn wait_message(node: &Node, reason: &Reason, text: &str) -> Result {
    wait_until(&format!("{reason} with `{text}`"), CONDITION_TIMEOUT, || {
        let message = wait_condition(node, reason)?.message;
        ensure!(message.contains(text), "{message}");
        Ok(true)
    })
    .map(drop)
}

/// Flushes the ruleset, and owns tables with the load balancer's name, so that the kernel rejects the
/// agent's. They disappear when the value is dropped.
struct TableOwner(Child);

impl TableOwner {
    fn start(node: &Node) -> Result<Self> {
        let spawn =
            || Command::new("nft").arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).spawn();
        let mut owner = Self(node.netns().run(spawn)??);
        let tables =
            ["ip", "ip6"].map(|family| format!("add table {family} weft-lb {{ flags owner; }}"));
        writeln!(
            owner.0.stdin.as_mut().context("no stdin")?,
            "flush ruleset; {}",
            tables.join("; ")
        )?;
        wait_until("the foreign tables", WAIT_TIMEOUT, || {
            Ok(node.exec(&["nft", "list table ip6 weft-lb"])?.contains("flags owner"))
        })?;
        Ok(owner)
    }
}

impl Drop for TableOwner {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn only_selected_pods_are_cut_off_while_the_egress_rules_are_missing() -> Result {
    let mut lab = Lab::start(&[])?;
    let _server = configure(&lab, EGRESS_IP)?;
    let (selected, other) = (lab.pods[0].netns(), lab.node(1).add_pod()?);
    lab.api()?.put(&objects::pod("lab", &other.plan.name).node("n1").build())?;
    let _on_node = EchoServer::start(&lab.node(2).netns(), "n2")?;
    let other_node = SocketAddr::new(lab.node(2).plan.address, ECHO_PORT);
    let ensure_guarded = || -> Result {
        wait_source(&other.netns(), N1_IP)?;
        wait_until("a connection to another node", WAIT_TIMEOUT, || {
            source_at(&selected, Transport::Tcp, other_node).map(|_| true)
        })?;
        outside_servers()?.into_iter().try_for_each(|to| ensure_dropped(&selected, to))
    };

    let owner = TableOwner::start(lab.node(1))?;
    ensure_guarded()?;
    let trace = format!("trace {} {} {ECHO_PORT}", lab.pods[0].address(), OUTSIDE_IP.0[0]);
    wait_for_output(lab.node(1), &trace, 1, &["not installed"])?;
    wait_message(lab.node(1), &Reason::EgressIpBlocked, "not in effect")?;

    // An agent that knows no objects keeps the guard of its previous run.
    lab.api()?.deny(Verb::List, "egressips.weft.io");
    let node = lab.cluster.node_mut(1);
    node.terminate()?;
    std::fs::remove_file(node.spec().state_dir().join("load-balancer.json"))?;
    node.restart()?;
    ensure_guarded()?;

    lab.api()?.clear_rules();
    drop(owner);
    wait_source(&selected, EGRESS_IP)
}

/// Returns a cluster of one node whose agent has not started, and the server outside.
fn stopped_node() -> Result<(Cluster, EchoServer)> {
    let builder = Cluster::builder().nodes(1).kubernetes().stopped();
    let cluster = builder.env("LOAD_BALANCER_RANGE", "172.31.117.200-172.31.117.202").start()?;
    cluster.api()?.put(&objects::namespace("lab", &[]))?;
    let server = EchoServer::start(&cluster.underlay(), "outside")?;
    Ok((cluster, server))
}

fn add_pod(cluster: &Cluster, app: &str) -> Result<Pod> {
    let pod = cluster.node(1).add_pod()?;
    cluster
        .api()?
        .put(&objects::pod("lab", &pod.plan.name).node("n1").label("app", app).build())?;
    Ok(pod)
}

fn put_egress_ip(cluster: &Cluster, address: &str) -> Result {
    let spec = json!({"addresses": [address], "namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "client"}}});
    cluster.api()?.put(&resource("EgressIP", "billing", &spec)).map(drop)
}

#[test]
fn a_new_node_holds_each_pod_until_it_knows_its_source_address() -> Result {
    let (mut cluster, _server) = stopped_node()?;
    put_egress_ip(&cluster, EGRESS_IP.0[0])?;
    let egress_ips = cluster.api()?.deny(Verb::List, "egressips.weft.io");
    cluster.api()?.deny(Verb::List, "endpointslices.discovery.k8s.io");
    cluster.node_mut(1).restart()?;
    let (selected, other) = (add_pod(&cluster, "client")?, add_pod(&cluster, "other")?);
    ensure_dropped(&selected.netns(), outside_servers()?[0])?;
    wait_message(cluster.node(1), &Reason::EgressIpBlocked, "until it has read the EgressIPs")?;

    cluster.api()?.remove_rule(egress_ips);
    wait_ipv4_source(&other, N1_IP)?;
    ensure_dropped(&selected.netns(), outside_servers()?[0])?;

    cluster.api()?.clear_rules();
    wait_ipv4_source(&selected, EGRESS_IP)?;
    wait_healthy(cluster.nodes())?;

    // After a rollback, `inet weft` has no guard, and `weft-lb` alone must not drop unknown pods.
    let unknown = cluster.node(1).add_pod()?;
    ensure_dropped(&unknown.netns(), outside_servers()?[0])?;
    cluster.node_mut(1).terminate()?;
    cluster.node(1).exec(&["nft", "flush chain inet weft egress-guard"])?;
    wait_ipv4_source(&unknown, N1_IP)
}

#[test]
fn a_late_crd_is_found_quickly_and_an_invalid_egress_ip_fails_closed() -> Result {
    let (mut cluster, _server) = stopped_node()?;
    cluster.api()?.serve("weft.io", false);
    cluster.node_mut(1).restart()?;
    let (api, selected) = (cluster.api()?, add_pod(&cluster, "client")?);
    wait_ipv4_source(&selected, N1_IP)?;
    // The watch alone backs off, and needs minutes for so many requests.
    wait_until("repeated checks for the CRD", WAIT_TIMEOUT, || {
        let kubernetes = cluster.node(1).status()?.kubernetes.context("no Kubernetes section")?;
        let checks = kubernetes.requests.iter().filter(|requests| requests.resource == "egressips");
        Ok(checks.map(|requests| requests.count).sum::<u64>() >= 7)
    })?;
    api.serve("weft.io", true);
    put_egress_ip(&cluster, "typo")?;
    wait_error(&selected.netns(), outside_servers()?[0], ErrorKind::TimedOut)?;
    wait_ipv4_source(&add_pod(&cluster, "other")?, N1_IP)?;
    put_egress_ip(&cluster, EGRESS_IP.0[0])?;
    wait_ipv4_source(&selected, EGRESS_IP)
}

#[test]
fn objects_that_need_the_load_balancer_are_reported_while_it_is_off() -> Result {
    let (mut cluster, _server) = stopped_node()?;
    put_egress_ip(&cluster, EGRESS_IP.0[0])?;
    cluster
        .api()?
        .put(&service("web", &json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9"})))?;
    cluster.node_mut(1).restart()?;
    let selected = add_pod(&cluster, "client")?;
    wait_ipv4_source(&selected, EGRESS_IP)?;
    wait_until("the Service's address", WAIT_TIMEOUT, || {
        Ok(cluster
            .node(1)
            .status()?
            .load_balancer
            .is_some_and(|status| status.addresses.len() == 2))
    })?;

    let node = cluster.node_mut(1);
    node.terminate()?;
    node.spec_mut().env.retain(|(name, _)| name != "LOAD_BALANCER_RANGE");
    node.spec_mut().env.push(("LOAD_BALANCER".to_owned(), "off".to_owned()));
    node.restart()?;
    wait_message(node, &Reason::LoadBalancerOff, "EgressIP billing")?;
    wait_ipv4_source(&selected, N1_IP)?;
    let ruleset = node.exec(&["nft", "list ruleset"])?;
    ensure!(!ruleset.contains("egress-guard") && !ruleset.contains("released4"), "{ruleset}");

    cluster.api()?.delete("egressips", "", "billing")?;
    cluster.node_mut(1).restart()?;
    wait_message(cluster.node(1), &Reason::LoadBalancerOff, "default/web")?;
    cluster.api()?.delete("services", "default", "web")?;
    wait_healthy(cluster.nodes())
}

#[test]
fn pods_cannot_reach_the_bgp_and_bfd_ports_of_a_router() -> Result {
    const ROUTER_SERVICE: DualIp = DualIp(["10.96.0.77", "fd00:96::77"]);
    let lab = Lab::start(&[("FAST_PATH", "first-packet")])?;
    let (api, pod) = (lab.api()?, lab.pods[0].netns());
    let _router = EchoServer::start(&lab.outside(), "router")?;
    let bfd = lab.outside().run(|| UdpSocket::bind(("::", BFD_PORT)))??;
    let ports = |port| json!([{"name": "bgp", "protocol": "TCP", "port": port}]);
    let spec = json!({"clusterIP": ROUTER_SERVICE.0[0], "clusterIPs": ROUTER_SERVICE.0, "ports": ports(80)});
    api.put(&service("router", &spec))?;
    for (family, router) in Family::ALL.into_iter().zip(outside_servers()?) {
        let endpoints = [json!({"addresses": [router.ip()]})];
        api.put(&slice("router", &family.to_string(), &ports(ECHO_PORT), &endpoints))?;
        let through_service = ROUTER_SERVICE.at(family)?;
        wait_until("the Service to reach the router", WAIT_TIMEOUT, || {
            source_at(&pod, Transport::Tcp, through_service).map(|_| true)
        })?;
        let open_bfd = |netns: &Netns| -> Result<UdpSocket> {
            let socket = netns.run(|| bind_udp(family.unspecified()))??;
            socket.connect((router.ip(), BFD_PORT))?;
            Ok(socket)
        };
        let receive_bfd = || -> Result<u8> {
            let mut byte = [0];
            bfd.set_read_timeout(Some(WAIT_TIMEOUT))?;
            retry_on_eintr(|| bfd.recv(&mut byte))?;
            Ok(byte[0])
        };
        // This flow begins before the router is configured.
        let early_flow = open_bfd(&pod)?;
        early_flow.send(b"p")?;
        ensure!(receive_bfd()? == b'p');

        let spec = json!({"address": router.ip(), "port": ECHO_PORT, "asn": 1, "localASN": 2});
        api.put(&resource("BGPRouter", &family.to_string().to_lowercase(), &spec))?;
        wait_error(&pod, router, ErrorKind::TimedOut)?;
        ensure_dropped(&pod, through_service)?;
        ensure_dropped(&lab.node(1).netns(), through_service)?;
        early_flow.send(b"p")?;
        open_bfd(&lab.node(1).netns())?.send(b"n")?;
        ensure!(receive_bfd()? == b'n', "a pod's BFD packet has reached the router");
        wait_until("the node's session, and the router's other ports", WAIT_TIMEOUT, || {
            source_at(&lab.node(1).netns(), Transport::Tcp, router)?;
            source_at(&pod, Transport::Udp, router).map(|_| true)
        })?;
    }
    Ok(())
}
