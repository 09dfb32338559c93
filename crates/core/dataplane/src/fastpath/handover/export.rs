//! Saves the connections of an agent that has crashed. The export programs on the bridge keep its
//! tables alive, and send their contents to the next agent in UDP packets.

use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddrV4, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::libc::{EEXIST, in_addr, in_pktinfo};
use nix::sys::socket::{ControlMessage, MsgFlags, SockaddrIn, sendmsg, setsockopt, sockopt};
use weft_bpf::connections::Signal;
use weft_bpf::connections::export::{Command, Request, Response};
use weft_netlink::conntrack;
use weft_netlink::queue::PacketQueue;
use weft_netlink::route::{self, CLSACT_EGRESS, TcObject, filter_request};
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::uapi::*;
use weft_proto::Family;
use weft_proto::names::BRIDGE;

use super::entries::Timeouts;
use crate::firewall::first_packet::tc_priority;
use weft_nftables::layout::signals::HANDOVER_QUEUE;

/// The preference of the tc filter that exports the IPv4 table. That for IPv6 has the next one.
const EXPORT_FILTER_PRIORITY: u32 = 6786;
/// The kernel normally responds before the send call returns.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_RECOVERY_ATTEMPTS: usize = 4;

/// Returns `tcm_info` for a table's filter. Requests are always IPv4 packets.
fn filter_info(family: Family) -> u32 {
    (EXPORT_FILTER_PRIORITY + u32::from(family.is_ipv6())) << 16 | u32::from(ETH_P_IP.to_be())
}

/// Attaches the export programs, and verifies that a later agent could read the tables.
pub(in crate::fastpath) fn attach(
    route: &mut NetlinkSocket,
    bridge: u32,
    programs: &[OwnedFd],
) -> Result<(), NetlinkError> {
    ignore_errnos(
        route.run(&route::new_clsact_qdisc(bridge).flags(NLM_F_CREATE | NLM_F_EXCL)),
        &[EEXIST],
    )?;
    let client = Client::open(bridge)?;
    for (family, program) in Family::ALL.into_iter().zip(programs) {
        route.run(&filter_request(
            bridge,
            CLSACT_EGRESS,
            filter_info(family),
            Some(program.as_raw_fd()),
        ))?;
        client.call_once(family, Command::Ping, 0).map_err(|error| NetlinkError {
            text: format!("a UDP broadcast on the bridge {BRIDGE} does not reach lo"),
            ..error.into()
        })?;
    }
    Ok(())
}

/// Returns the families that have an export program on the bridge.
fn attached_families(route: &mut NetlinkSocket, bridge: u32) -> Result<Vec<Family>, NetlinkError> {
    let filters = route
        .query(&route::tc(RTM_GETTFILTER, bridge, 0, CLSACT_EGRESS, 0).dump(), TcObject::parse)?;
    let is_attached = |family: &Family| filters.iter().any(|it| it.info == filter_info(*family));
    Ok(Family::ALL.into_iter().filter(is_attached).collect())
}

/// Removes the export programs.
pub(in crate::fastpath) fn detach_from_bridge() -> Result<(), NetlinkError> {
    let bridge = nix::net::if_::if_nametoindex(BRIDGE).map_err(io::Error::from)?;
    detach(&mut NetlinkSocket::open(NETLINK_ROUTE)?, bridge)
}

fn detach(route: &mut NetlinkSocket, bridge: u32) -> Result<(), NetlinkError> {
    let families = attached_families(route, bridge)?;
    families
        .into_iter()
        .try_for_each(|it| route.run(&filter_request(bridge, CLSACT_EGRESS, filter_info(it), None)))
}

/// Hands over the connections that a previous agent has left in its tables. Returns their number.
pub(in crate::fastpath) fn recover(
    route: &mut NetlinkSocket,
    bridge: u32,
) -> Result<usize, NetlinkError> {
    let families = attached_families(route, bridge)?;
    if families.is_empty() {
        return Ok(0);
    }
    // Without the queue, packets are dropped during the recovery instead of delayed.
    let (queue, client) = (PacketQueue::bind(HANDOVER_QUEUE), Client::open(bridge)?);
    let results: Vec<_> = families.into_iter().map(|family| client.recover_table(family)).collect();
    let detached = detach(route, bridge);
    while let Ok(queue) = &queue
        && let Some(id) = queue.read_packets(|_, _| {})
    {
        queue.accept_up_to(id)?;
    }
    detached.and(results.into_iter().sum())
}

struct Client {
    socket: UdpSocket,
    bridge: u32,
}

impl Client {
    fn open(bridge: u32) -> io::Result<Self> {
        let socket = UdpSocket::bind((Ipv4Addr::BROADCAST, 0))?;
        socket.set_broadcast(true)?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        setsockopt(&socket, sockopt::Priority, &tc_priority(Signal::Export).cast_signed())?;
        Ok(Self { socket, bridge })
    }

    fn recover_table(&self, family: Family) -> Result<usize, NetlinkError> {
        let mut netfilter = NetlinkSocket::open(NETLINK_NETFILTER)?;
        let (timeouts, now) = (Timeouts::read(), weft_bpf::now());
        // The first read freezes the table. Packets that were in flight may still change its result.
        self.call(family, Command::Read, 0)?;
        let (mut next_bucket, mut count, mut result) = (Some(0), 0, Ok(()));
        while let Some(bucket) = next_bucket {
            let response = self.call(family, Command::Read, bucket)?;
            let open = response
                .connections
                .iter()
                .filter(|it| !it.status.is_closed() && timeouts.remaining(it, now) > 0);
            let entries: Vec<_> = open.map(|it| timeouts.handover_entry(it, now)).collect();
            result = result.and(conntrack::replace(&mut netfilter, &entries));
            (next_bucket, count) = (response.next_bucket, count + entries.len());
        }
        self.call(family, Command::Retire, 0)?;
        result.map(|()| count)
    }

    /// Repeats a request until it succeeds, because a failed recovery loses connections.
    fn call(&self, family: Family, command: Command, bucket: u32) -> io::Result<Response> {
        let attempt = || self.call_once(family, command, bucket);
        (1..MAX_RECOVERY_ATTEMPTS).fold(attempt(), |result, _| result.or_else(|_| attempt()))
    }

    fn call_once(&self, family: Family, command: Command, bucket: u32) -> io::Result<Response> {
        let request = Request { id: RandomState::new().hash_one(bucket), family, command, bucket };
        let (mut payload, any) = (request.encode(), in_addr { s_addr: 0 });
        // A socket that is bound to the bridge would not receive the response from `lo`.
        let device =
            in_pktinfo { ipi_ifindex: self.bridge.cast_signed(), ipi_spec_dst: any, ipi_addr: any };
        let own_port = SocketAddrV4::new(Ipv4Addr::BROADCAST, self.socket.local_addr()?.port());
        sendmsg(
            self.socket.as_raw_fd(),
            &[IoSlice::new(&payload)],
            &[ControlMessage::Ipv4PacketInfo(&device)],
            MsgFlags::empty(),
            Some(&SockaddrIn::from(own_port)),
        )?;
        loop {
            // The socket also receives a copy of its own broadcast.
            let len = match self.socket.recv(&mut payload) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                received => received?,
            };
            if let Some(response) = request.parse_response(&payload[..len]) {
                return response;
            }
        }
    }
}
