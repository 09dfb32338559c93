//! Resets both ends of the TCP connections that a policy now denies, even if they are idle.
//!
//! A reset needs the exact sequence number. Conntrack does not report it, and the agent has no raw
//! sockets. But a socket answers an unexpected SYN with a *challenge ACK* (RFC 5961), which has both
//! sequence numbers. So the agent sends the local pod two SYNs from the address of its peer:
//!
//! 1. The first ACK is rewritten to RST and travels on to the peer. The conntrack entry still
//!    exists, so NAT applies as usual.
//! 2. The conntrack entry is deleted. The second ACK belongs to no connection, so the policy table
//!    answers it with a reset.
//!
//! If a step fails, an end is still reset as soon as it sends its next packet.

use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, bind, connect, setsockopt, socket, sockopt,
};
use weft_netlink::conntrack::Tuple;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_nftables::batch::Batch;
use weft_nftables::expr::tuple::source_port_priority;
use weft_nftables::expr::{REG, Rule};
use weft_nftables::layout::{Stage, tables};
use weft_proto::Family;

use crate::nft::elements::{name, tuple_key, tuple_set};
use crate::nft::kernel;
use crate::nft::model::Edit;
use crate::state::Protocol;
use weft_nftables::chain::ChainSpec;

/// Name of the nftables table that exists only while denied TCP connections are being reset. The
/// kernel deletes it when its netlink socket closes.
const TABLE: &str = tables::RESET;
const SET: &str = "denied";
const REWRITE_CHAIN: &str = Stage::ResetRewrite.chain();
/// Time for a pod to answer an injected SYN with a challenge ACK. Only sandboxed runtimes need any:
/// the host's kernel replies at once.
const ACK_TIMEOUT: Duration = Duration::from_millis(100);
/// Delay between the two SYNs that provoke challenge ACKs from a pod. A socket sends one challenge
/// ACK per `tcp_invalid_ratelimit`, which defaults to 500 ms.
const CHALLENGE_ACK_INTERVAL: Duration = Duration::from_millis(600);
/// Maximum number of TCP connections to reset at once. It bounds the time for which the fast path
/// is paused.
const MAX_CONNECTIONS: usize = 10_000;

/// Denied TCP connections whose peers have been reset, and whose local ends have not.
pub(crate) struct PendingReset {
    table_owner: NetlinkSocket,
    connections: Vec<Tuple>,
    probed_at: Instant,
}

/// Sends a TCP reset to the peer of each denied connection of a local pod. Each tuple is that of
/// the packets that the local pod sends. The conntrack entries must still exist, and the fast path
/// must be paused.
pub(crate) fn reset_peers(mut connections: Vec<Tuple>) -> Option<PendingReset> {
    connections.sort_unstable();
    connections.dedup();
    connections.truncate(MAX_CONNECTIONS);
    if connections.is_empty() {
        return None;
    }
    let table_owner = create_table(&connections).inspect_err(warn).ok()?;
    probe_all(&connections);
    let probed_at = Instant::now();
    std::thread::sleep(ACK_TIMEOUT);
    Some(PendingReset { table_owner, connections, probed_at })
}

impl PendingReset {
    /// Resets the local pods' ends of the denied TCP connections. The conntrack entries must have
    /// been deleted.
    pub(crate) fn reset_local_ends(mut self) {
        let edit = Edit { old_chains: [REWRITE_CHAIN.to_owned()].into(), ..Edit::default() };
        let mut batch = Batch::new(&mut self.table_owner, TABLE);
        kernel::add_edit(&mut batch, &edit, true);
        if batch.commit().inspect_err(warn).is_ok() {
            std::thread::sleep(CHALLENGE_ACK_INTERVAL.saturating_sub(self.probed_at.elapsed()));
            probe_all(&self.connections);
        }
    }
}

fn warn(error: &impl std::fmt::Display) {
    tracing::warn!(%error, "cannot reset denied TCP connections: each end is reset when it sends");
}

fn create_table(connections: &[Tuple]) -> Result<NetlinkSocket, NetlinkError> {
    let rewrite = |family| {
        Rule::default().load_tuple(family).lookup(&name(SET, family), REG, None).set_tcp_rst()
    };
    let probe = Rule::default().tcp_source_port_from_priority().notrack();
    let mut edit = Edit::default();
    edit.new_sets.extend(Family::ALL.map(|family| (name(SET, family), tuple_set(family))));
    let chains = [
        ChainSpec::at(Stage::ResetProbe, [probe]),
        ChainSpec::at(Stage::ResetRewrite, Family::ALL.map(rewrite)),
    ];
    edit.new_chains.extend(chains.map(|chain| (chain.name().to_owned(), chain)));
    for tuple in connections {
        edit.add(&name(SET, tuple.family()), tuple_key(Protocol::Tcp, tuple), String::new());
    }
    let mut owner = NetlinkSocket::open(NETLINK_NETFILTER)?;
    let mut batch = Batch::new(&mut owner, TABLE);
    batch.create_owned_table();
    kernel::add_edit(&mut batch, &edit, true);
    batch.commit()?;
    Ok(owner)
}

fn probe_all(connections: &[Tuple]) {
    let results = connections.iter().map(send_syn);
    if let Err(error) = results.fold(Ok(()), Result::and) {
        warn(&error);
    }
}

/// Sends the pod one SYN from its peer's address and port.
///
/// The peer's port may be privileged or in use on this node, so the socket does not bind it. The
/// port travels in the packet's priority instead, and the chain `probe` writes it into the header.
fn send_syn(&Tuple { source: pod, destination: peer, .. }: &Tuple) -> nix::Result<()> {
    let family = if pod.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let probe = socket(family, SockType::Stream, flags, None)?;
    setsockopt(&probe, sockopt::IpTransparent, &true)?;
    setsockopt(&probe, sockopt::Priority, &source_port_priority(peer.port()).cast_signed())?;
    bind(probe.as_raw_fd(), &SockaddrStorage::from(SocketAddr::new(peer.ip(), 0)))?;
    match connect(probe.as_raw_fd(), &SockaddrStorage::from(pod)) {
        Err(Errno::EINPROGRESS) => Ok(()),
        other => other,
    }
}
