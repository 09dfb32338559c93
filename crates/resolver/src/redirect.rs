//! The sockets in a container's namespace, and the nftables table that sends its queries to them.
//!
//! The rules rewrite packets without conntrack, and the kernel deletes them when this process exits. So
//! even a client that keeps one UDP socket open always reaches a server that is running.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};

use anyhow::{Context, Result, bail};
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::libc::{EAFNOSUPPORT, EINVAL, EOPNOTSUPP};
use nix::sys::socket::{Backlog, SockType, SockaddrStorage, bind, listen, setsockopt, sockopt};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP, NF_ACCEPT};
use weft_nftables::batch::Batch;
use weft_nftables::chain::{ChainSpec, Fingerprint};
use weft_nftables::expr::Rule;
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::RESOLVER_MARK;
use weft_proto::Family;

use crate::DOCKER_DNS_SERVER;
use crate::namespace::Namespace;

const DNS_PORT: u16 = 53;
const LISTEN_BACKLOG: i32 = 128;

/// The sockets that receive a container's queries to one of its servers. They have random ports, so
/// that the container can run a DNS server itself.
pub(crate) struct Listeners {
    pub server: SocketAddr,
    pub udp: UdpSocket,
    pub tcp: TcpListener,
}

/// The table, which exists until this value is dropped. Dropping it blocks for some milliseconds.
pub(crate) struct Redirect {
    _owner: NetlinkSocket,
}

/// Opens the sockets for each server, and then redirects the queries. This function blocks.
pub(crate) fn install(
    namespace: &Namespace,
    servers: &BTreeSet<IpAddr>,
) -> Result<(Redirect, Vec<Listeners>)> {
    let mut owner = namespace
        .enter(|| NetlinkSocket::open(NETLINK_NETFILTER))
        .context("cannot open a netfilter socket in the network namespace")?;
    let (mut all, mut rules) = (Vec::new(), Vec::new());
    for server in servers.iter().map(|address| SocketAddr::new(*address, DNS_PORT)) {
        let listeners = match open_listeners(namespace, server) {
            // Without IPv6 in the kernel, the container cannot use this server either.
            Err(error) if error.raw_os_error() == Some(EAFNOSUPPORT) => continue,
            result => result.context("cannot open a socket")?,
        };
        rules.extend(rewrite_rules(IPPROTO_UDP, server, listeners.udp.local_addr()?));
        rules.extend(rewrite_rules(IPPROTO_TCP, server, listeners.tcp.local_addr()?));
        all.push(listeners);
    }
    let mut batch = Batch::new(&mut owner, Stage::Resolver.table());
    batch.create_owned_table();
    batch.add_chains([&ChainSpec::at(Stage::Resolver, rules)], Fingerprint::Hidden);
    match batch.commit() {
        Err(error) if [EINVAL, EOPNOTSUPP].contains(&error.errno) => {
            bail!("nftables tables with an owner need Linux 5.12 or later: {error}")
        }
        result => result.context("cannot create the nftables table")?,
    }
    Ok((Redirect { _owner: owner }, all))
}

fn open_listeners(namespace: &Namespace, server: SocketAddr) -> io::Result<Listeners> {
    let loopback = if server.is_ipv4() { DOCKER_DNS_SERVER } else { Ipv6Addr::LOCALHOST.into() };
    let local = SocketAddr::new(loopback, 0);
    let open = |kind| -> io::Result<OwnedFd> {
        let socket = namespace.socket(local, kind)?;
        // The engine may not have brought the loopback interface up yet.
        setsockopt(&socket, sockopt::IpFreebind, &true)?;
        bind(socket.as_raw_fd(), &SockaddrStorage::from(local))?;
        Ok(socket)
    };
    let tcp = open(SockType::Stream)?;
    listen(&tcp, Backlog::new(LISTEN_BACKLOG)?)?;
    Ok(Listeners { server, udp: open(SockType::Datagram)?.into(), tcp: tcp.into() })
}

/// Returns the rules for the queries and for the responses. Each starts with the port, which is the
/// cheapest way to pass over the container's other packets.
fn rewrite_rules(protocol: u8, server: SocketAddr, listener: SocketAddr) -> [Rule; 2] {
    let family = if server.is_ipv4() { Family::V4 } else { Family::V6 };
    let queries = Rule::default()
        .dport(server.port(), server.port())
        .l4proto(protocol)
        .family(family)
        .destination(server.ip().into())
        .lacks_mark(RESOLVER_MARK)
        .rewrite_destination(protocol, listener);
    let responses = Rule::default()
        .sport(listener.port())
        .l4proto(protocol)
        .family(family)
        .source(listener.ip().into())
        .rewrite_source(protocol, server);
    [queries, responses].map(|rule| rule.notrack().verdict(NF_ACCEPT, None))
}
