//! Tests of `FAST_PATH=first-packet`. An *untracked* connection is one that works without a conntrack
//! entry on its client's node. The differential test covers policy, closing and most fallbacks.

mod availability;
mod counters;
mod external;
mod faults;
mod services;
mod tcp;

use std::net::{SocketAddr, UdpSocket};
use std::ops::Range;

use anyhow::Context;
use weft_lab::netns::Netns;
use weft_netlink::conntrack::{self, Entry, Tuple};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP, NETLINK_NETFILTER};
use weft_proto::Family;
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::{Node, Result, WAIT_TIMEOUT, wait_until};

use super::wait_programs;
use crate::service_proxy::lab::{CLUSTER_IP, Lab, connect};

const KINDS: [(Family, Transport); 4] = [
    (Family::V4, Transport::Tcp),
    (Family::V4, Transport::Udp),
    (Family::V6, Transport::Tcp),
    (Family::V6, Transport::Udp),
];

/// Starts a cluster, and waits until the programs are attached to every pod's veth.
fn start_lab_without_service() -> Result<Lab> {
    let lab = Lab::start(&[("FAST_PATH", "first-packet")])?;
    lab.cluster.nodes().iter().try_for_each(wait_programs)?;
    Ok(lab)
}

/// Starts a cluster whose Service has these endpoints.
fn start_lab(endpoints: &str) -> Result<Lab> {
    let lab = start_lab_without_service()?;
    lab.serve(endpoints)?;
    Ok(lab)
}

pub(super) fn has_conntrack_entry(node: &Node, tuple: Tuple) -> Result<bool> {
    Ok(conntrack_entry(node, tuple)?.is_some())
}

pub(super) fn conntrack_entry(node: &Node, tuple: Tuple) -> Result<Option<Entry>> {
    Ok(conntrack::get(&mut open_netfilter(node)?, tuple)?)
}

fn open_netfilter(node: &Node) -> Result<NetlinkSocket> {
    Ok(node.netns().run(|| NetlinkSocket::open(NETLINK_NETFILTER))??)
}

/// Returns the number of conntrack entries, except those of the node's canary.
fn conntrack_count(node: &Node) -> Result<usize> {
    let addresses = crate::canary::testbed::canary_status(node)?.addresses;
    let is_canary = |line: &&str| addresses.iter().any(|it| line.contains(&format!("={it} ")));
    let of_canary = node.exec(&["conntrack", "-L"])?.lines().filter(is_canary).count();
    let all: usize =
        node.exec(&["sysctl", "-n", "net.netfilter.nf_conntrack_count"])?.trim().parse()?;
    Ok(all.saturating_sub(of_canary))
}

fn tuple_of(connection: &Connection) -> Result<Tuple> {
    Ok(match connection {
        Connection::Tcp(it) => Tuple::new(IPPROTO_TCP, it.local_addr()?, it.peer_addr()?),
        Connection::Udp(it) => Tuple::new(IPPROTO_UDP, it.local_addr()?, it.peer_addr()?),
    })
}

fn open_untracked(lab: &Lab, transport: Transport, to: SocketAddr) -> Result<Connection> {
    open_untracked_from(lab.node(1), &lab.pod('a'), transport, to)
}

/// Connects from `pod` until a connection is still untracked after one request. Every attempt
/// must work.
pub(crate) fn open_untracked_from(
    node: &Node,
    pod: &Netns,
    transport: Transport,
    to: SocketAddr,
) -> Result<Connection> {
    let attempt = || -> Result<_> {
        let mut connection = connect(pod, transport, to)?;
        connection.request().with_context(|| format!("no reply on {connection:?}"))?;
        Ok((!has_conntrack_entry(node, tuple_of(&connection)?)?).then_some(connection))
    };
    let mut outcome = None;
    wait_until(&format!("an untracked {transport:?} connection to {to}"), WAIT_TIMEOUT, || {
        outcome = attempt().transpose();
        Ok(outcome.is_some())
    })
    .with_context(|| format!("{:?}", node.status().map(|it| it.dataplane.fast_path)))?;
    outcome.context("no outcome")?
}

/// Opens an untracked connection of each kind to the Service.
fn open_each_kind(lab: &Lab) -> Result<Vec<Connection>> {
    let open = |(family, transport)| open_untracked(lab, transport, CLUSTER_IP.at(family)?);
    KINDS.into_iter().map(open).collect()
}

/// Sends one request from each of the pod's UDP `ports`. Each must get its reply.
fn request_from_udp_ports(pod: &Netns, ports: Range<u16>, to: SocketAddr) -> Result {
    pod.run(|| {
        for port in ports {
            let socket = UdpSocket::bind((Family::of(to.ip()).unspecified(), port))?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
            Connection::Udp(socket)
                .request()
                .with_context(|| format!("from port {port} to {to}"))?;
        }
        Ok(())
    })?
}
