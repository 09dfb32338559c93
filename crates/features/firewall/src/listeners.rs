//! Finds the ports on which this node can be reached, and recognizes SSH among them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;
use weft_host::machine::spawn_in;
use weft_netlink::server_sockets::read_sockets;
use weft_netlink::sock_diag::Socket;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP, NETLINK_NETFILTER};
use weft_nftables::read::{Criterion, End, ParsedRule, Scope, for_each_rule};
use weft_proto::Family;

use crate::spec::parse_protocol;

const BANNER_TIMEOUT: Duration = Duration::from_secs(3);
/// The ports on which etcd and dqlite replicate. A node that listens on one has a part of the control plane.
const DATASTORE_PORTS: [u16; 2] = [2380, 19001];
/// What a machine needs before it is a Node: etcd, k0s's join API, dqlite, and MicroK8s's cluster agent.
const JOIN_PORTS: [u16; 5] = [2379, 2380, 9443, 19001, 25000];

/// A port that clients could use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Listener {
    /// The IP protocol number.
    pub protocol: u8,
    /// The port to which clients connect.
    pub port: u16,
    /// The address of a Service. `None` stands for the node itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// Describes what is behind the port.
    pub owner: String,
}

impl Listener {
    /// Describes a port that has no socket, such as a NodePort. Returns `None` for an unknown protocol.
    pub fn new(protocol: &str, port: u16, address: Option<IpAddr>, owner: String) -> Option<Self> {
        Some(Self { protocol: parse_protocol(&protocol.into()).ok()?, port, address, owner })
    }
}

/// Returns the ports that a new control plane node needs on this one.
pub(crate) fn find_join_ports(sockets: &[Socket]) -> BTreeSet<u16> {
    let listens = |port: &u16| sockets.iter().any(|socket| socket.address.port() == *port);
    let has_datastore = DATASTORE_PORTS.iter().any(listens);
    JOIN_PORTS.into_iter().filter(|port| has_datastore && listens(port)).collect()
}

/// Returns the ports of processes, and those that Docker publishes even without its userland proxy.
pub(crate) fn read_listeners() -> Result<BTreeSet<Listener>, NetlinkError> {
    let (mut found, own_files) = (BTreeSet::new(), list_own_files());
    for protocol in [IPPROTO_TCP, IPPROTO_UDP] {
        for Socket { address, inode, .. } in read_sockets(protocol) {
            let is_own = own_files.contains(Path::new(&format!("socket:[{inode}]")));
            // The agent has dozens of UDP sockets for its probes, which need no rule.
            if !(is_own && protocol == IPPROTO_UDP) {
                let owner = if is_own { "weft's agent" } else { "a process" }.to_owned();
                found.insert(Listener { protocol, port: address.port(), address: None, owner });
            }
        }
    }
    NetlinkSocket::open(NETLINK_NETFILTER)?.retry_or_accept(|socket| {
        let scope = Scope::chain(Family::V4.af_number(), "nat", "DOCKER");
        for_each_rule(socket, scope, |rule| found.extend(find_published_port(&rule)))
    })?;
    Ok(found)
}

fn list_own_files() -> BTreeSet<PathBuf> {
    let descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    descriptors.flat_map(|entry| fs::read_link(entry.path())).collect()
}

fn find_published_port(rule: &ParsedRule) -> Option<Listener> {
    let (mut protocol, mut port) = (None, None);
    for criterion in rule.required() {
        match criterion {
            Criterion::Protocol(number) => protocol = Some(*number),
            Criterion::Port(End::Destination, ranges) => port = Some(*ranges.first()?.start()),
            Criterion::Address(End::Destination, net) if net.addr().is_loopback() => return None,
            _ => {}
        }
    }
    let owner = "a Docker container".to_owned();
    Some(Listener { protocol: protocol?, port: port?, address: None, owner })
}

/// Recognizes SSH servers by their banner, because the agent may not inspect other processes.
/// It connects once to each socket, and sends nothing.
#[derive(Default)]
pub(crate) struct SshDetector(BTreeMap<Socket, bool>);

impl SshDetector {
    /// Probes root's new sockets whose port is selected. Returns all known SSH ports among `sockets`.
    pub(crate) async fn detect(
        &mut self,
        sockets: &[Socket],
        is_selected: impl Fn(u16) -> bool,
    ) -> BTreeSet<u16> {
        self.0.retain(|known, _| sockets.contains(known));
        let mut probes = JoinSet::new();
        for &socket in sockets {
            if socket.uid == 0
                && !self.0.contains_key(&socket)
                && is_selected(socket.address.port())
            {
                spawn_in(
                    &mut probes,
                    async move { (socket, has_ssh_banner(socket.address).await) },
                );
            }
        }
        self.0.extend(probes.join_all().await);
        let servers = self.0.iter().filter(|(_, is_ssh)| **is_ssh);
        servers.map(|(socket, _)| socket.address.port()).collect()
    }
}

/// Linux routes a connection to an unspecified address to the loopback address of the same family.
async fn has_ssh_banner(address: SocketAddr) -> bool {
    let mut banner = [0; 4];
    let read = async { TcpStream::connect(address).await?.read_exact(&mut banner).await };
    matches!(timeout(BANNER_TIMEOUT, read).await, Ok(Ok(_))) && banner == *b"SSH-"
}
