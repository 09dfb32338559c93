//! The sockets in a container's namespace, and the nftables table that sends its queries to them.
//!
//! The rules rewrite packets without conntrack, and the kernel deletes them when this process exits. So
//! even a client that keeps one UDP socket open always reaches a server that is running. Where the
//! kernel forbids such rules, DNAT takes their place.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use anyhow::{Context, Result, bail};
use nix::libc::{EAFNOSUPPORT, EINVAL, EPERM};
use nix::sys::socket::{Backlog, SockType, SockaddrStorage, bind, listen, setsockopt, sockopt};
use weft_netlink::conntrack::{self, Filter, Tuple};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP, NETLINK_NETFILTER, NF_ACCEPT};
use weft_nftables::batch::Batch;
use weft_nftables::chain::{ChainSpec, Fingerprint};
use weft_nftables::expr::Rule;
use weft_nftables::layout::Stage;
use weft_nftables::layout::signals::RESOLVER_MARK;
use weft_proto::Family;

use crate::DOCKER_DNS_SERVER;
use crate::namespace::Namespace;

pub(crate) const DNS_PORT: u16 = 53;
const LISTEN_BACKLOG: i32 = 128;
/// The conntrack zone of forwarded queries, with DNAT. A client that gets the source port of an earlier one
/// would otherwise inherit its entry, and bypass the resolver.
const FORWARDING_ZONE: u16 = 6784;

/// The sockets that receive a container's queries to one of its servers. They have random ports, so
/// that the container can run a DNS server itself.
pub(crate) struct Listeners {
    pub server: SocketAddr,
    pub udp: UdpSocket,
    pub tcp: TcpListener,
}

/// The table, which exists until this value is dropped. Dropping it blocks for some milliseconds.
pub(crate) struct Redirect {
    owner: NetlinkSocket,
    /// The servers whose queries are redirected with DNAT.
    translated_servers: Vec<SocketAddr>,
}

impl Redirect {
    /// Opens the sockets for each server, and then redirects the queries. This function blocks.
    pub(crate) fn install(
        namespace: &Namespace,
        servers: &BTreeSet<IpAddr>,
    ) -> Result<(Self, Vec<Listeners>)> {
        let owner = namespace
            .enter(|| NetlinkSocket::open(NETLINK_NETFILTER))
            .context("cannot open a netfilter socket in the network namespace")?;
        let (mut all, mut diversions) = (Vec::new(), Vec::new());
        for server in servers.iter().map(|address| SocketAddr::new(*address, DNS_PORT)) {
            let listeners = match open_listeners(namespace, server) {
                // Without IPv6 in the kernel, the container cannot use this server either.
                Err(error) if error.raw_os_error() == Some(EAFNOSUPPORT) => continue,
                result => result.context("cannot open a socket")?,
            };
            let (udp, tcp) = (listeners.udp.local_addr()?, listeners.tcp.local_addr()?);
            diversions.push(Diversion { protocol: IPPROTO_UDP, server, listener: udp });
            diversions.push(Diversion { protocol: IPPROTO_TCP, server, listener: tcp });
            all.push(listeners);
        }
        let mut redirect = Self { owner, translated_servers: Vec::new() };
        match redirect.create_rules(&diversions) {
            Err(error) if error.errno == EINVAL => {
                bail!("nftables tables with an owner need Linux 5.12 or later: {error}")
            }
            result => result.context("cannot create the nftables table")?,
        }
        Ok((redirect, all))
    }

    /// Returns the socket that owns the table, if another process can take the table over. With DNAT it
    /// cannot, because it would not delete the conntrack entries.
    pub(crate) fn transferable_owner(&self) -> Option<BorrowedFd<'_>> {
        self.translated_servers.is_empty().then(|| self.owner.as_fd())
    }

    fn create_rules(&mut self, diversions: &[Diversion]) -> Result<(), NetlinkError> {
        let rewrites = diversions.iter().flat_map(Diversion::rewrite_rules);
        match self.create_table(&[ChainSpec::at(Stage::Resolver, rewrites)]) {
            // Recent kernels forbid writes to packets in a namespace that a user namespace owns.
            Err(error) if error.errno == EPERM => {}
            result => return result,
        }
        let separate = Rule::default().has_mark(RESOLVER_MARK).set_original_zone(FORWARDING_ZONE);
        self.create_table(&[
            ChainSpec::at(Stage::Resolver, [separate]),
            ChainSpec::at(Stage::ResolverDnat, diversions.iter().map(Diversion::dnat_rule)),
        ])?;
        self.translated_servers = diversions.iter().map(|diversion| diversion.server).collect();
        self.delete_udp_flows()
    }

    fn create_table(&mut self, chains: &[ChainSpec]) -> Result<(), NetlinkError> {
        let mut batch = Batch::new(&mut self.owner, Stage::Resolver.table());
        batch.create_owned_table();
        batch.add_chains(chains, Fingerprint::Hidden);
        batch.commit()
    }

    /// Makes the current rules apply to the UDP sockets that are already in use.
    fn delete_udp_flows(&mut self) -> Result<(), NetlinkError> {
        let mut keys = Vec::new();
        conntrack::dump(&mut self.owner, Filter::All, |entry| {
            let Tuple { protocol, destination, .. } = entry.original;
            if protocol == IPPROTO_UDP && self.translated_servers.contains(&destination) {
                keys.push(entry.key());
            }
        })?;
        conntrack::delete(&mut self.owner, keys).map(drop)
    }
}

impl Drop for Redirect {
    fn drop(&mut self) {
        if self.translated_servers.is_empty() {
            return;
        }
        let mut batch = Batch::new(&mut self.owner, Stage::Resolver.table());
        batch.flush_chain(Stage::ResolverDnat.chain());
        if let Err(error) = batch.commit().and_then(|()| self.delete_udp_flows()) {
            tracing::warn!("cannot delete the conntrack entries of DNS queries: {error}");
        }
    }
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

/// Sends the queries of one protocol for a server to a listener.
struct Diversion {
    protocol: u8,
    server: SocketAddr,
    listener: SocketAddr,
}

impl Diversion {
    /// Starts with the port, which is the cheapest way to pass over the container's other packets.
    fn match_queries(&self) -> Rule {
        Rule::default()
            .dport(DNS_PORT, DNS_PORT)
            .l4proto(self.protocol)
            .family(Family::of(self.server.ip()))
            .destination(self.server.ip().into())
            .lacks_mark(RESOLVER_MARK)
    }

    /// Returns the stateless rules for the queries and for the responses.
    fn rewrite_rules(&self) -> [Rule; 2] {
        let queries = self.match_queries().rewrite_destination(self.protocol, self.listener);
        let responses = Rule::default()
            .sport(self.listener.port())
            .l4proto(self.protocol)
            .family(Family::of(self.server.ip()))
            .source(self.listener.ip().into())
            .rewrite_source(self.protocol, self.server);
        [queries, responses].map(|rule| rule.notrack().verdict(NF_ACCEPT, None))
    }

    fn dnat_rule(&self) -> Rule {
        self.match_queries().dnat_to_endpoint(self.listener)
    }
}
