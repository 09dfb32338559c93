//! The kernel through rtnetlink: devices of ours, addresses, routes.
//!
//! A connection and a small runtime of its own, driven only while a call
//! waits: the data plane's thread stays the one that decides when things happen.
//! A connection that has ended, or has lost an answer, fails one call; the next one has another.
//!
//! What stays with the codec next door, and why:
//! - nexthop objects and the tunnels in them: rtnetlink has no type for them;
//! - thousands of routes and neighbours: written in batches, one
//!   system call for 256 of them with an answer to each; read with every look
//!   at the kernel, where typed messages cost three to four times as much;
//! - nftables: another protocol;
//! - the list of devices and of neighbours: a message that the typed decoder
//!   does not understand is left out, and a device that is left out would be
//!   taken for one that is gone. The list holds everybody's devices.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::io;
use std::net::Ipv6Addr;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::Stream;
use ipnet::IpNet;
use rtnetlink::packet_core::{
    NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::address::{
    AddressAttribute, AddressFlags, AddressHeader, AddressMessage,
};
use rtnetlink::packet_route::link::{BridgeStpState, LinkMessage};
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::AsyncSocket;
use rtnetlink::{Error, Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVxlan};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use weft_host::collections::CollectTree;
use weft_proto::names::VNI;

use crate::apply::HOP_LIMIT;
use crate::model::{Kind, LinkSpec, Mac};
use crate::tunnels::VXLAN6;
use weft_netlink::socket::Refused;
use weft_netlink::{codec, lists};

/// The kernel has done what it was asked for by the time the request is sent. So an answer that is
/// not there after this long was lost, for want of memory.
const SILENCE: Duration = Duration::from_secs(10);
/// But the kernel may have kept the sender waiting for that long. Then the answer is there, and is
/// read now.
const MOMENT: Duration = Duration::from_secs(1);

/// An rtnetlink connection for callers that are not async. Not to be opened
/// or used on a thread that belongs to a runtime. Always to be used in the
/// network namespace in which it was opened.
pub(crate) struct Rtnl {
    runtime: Runtime,
    handle: Handle,
    port: u32,
    /// What sends and receives.
    connection: JoinHandle<()>,
    /// No answer will come from it any more.
    lost: bool,
}

impl Rtnl {
    /// In the network namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
        let entered = runtime.enter();
        let (mut connection, handle, _) = rtnetlink::new_connection()?;
        // The end of a list is what tells that the list changed meanwhile.
        connection.set_forward_done(true);
        let socket = connection.socket_mut().socket_mut();
        let port = socket.bind_auto()?.port_number();
        let _ = socket.set_ext_ack(true);
        let _ = socket.set_cap_ack(true);
        let connection = runtime.spawn(connection);
        drop(entered);
        Ok(Self { runtime, handle, port, connection, lost: false })
    }

    /// Before every request.
    fn renew(&mut self) -> io::Result<()> {
        if self.lost {
            *self = Self::open()?;
        }
        Ok(())
    }

    /// After every request: what to make of its answer.
    fn judge<T>(&mut self, answer: Result<T, Error>) -> Result<T, Refused> {
        // A change looks as if it were made if the connection ends before the answer comes.
        let answer = if self.connection.is_finished() { Err(Error::RequestFailed) } else { answer };
        self.lost = answer.as_ref().is_err_and(|e| !matches!(e, Error::NetlinkError(_)));
        answer.map_err(|e| refused(&e))
    }

    /// The port that notifications caused by this connection carry.
    pub(crate) fn port(&self) -> u32 {
        self.port
    }

    /// All addresses, those of one device and family in a row.
    pub(crate) fn addresses(&mut self) -> Result<Vec<AddressMessage>, Refused> {
        let read = |found: &mut Vec<AddressMessage>| {
            let all = RouteNetlinkMessage::GetAddress(AddressMessage::default());
            self.dump(all, found, |found| match found {
                RouteNetlinkMessage::NewAddress(address) => Some(address),
                _ => None,
            })
        };
        lists::joined(read, join_addresses)
    }

    /// All routes of a family, of every table.
    pub(crate) fn routes(&mut self, family: AddressFamily) -> Result<Vec<RouteMessage>, Refused> {
        // Anything more in the header would filter the list: the message
        // builder's defaults alone leave nothing of it.
        let mut all = RouteMessage::default();
        all.header.address_family = family;
        let mut out = Vec::new();
        self.dump(RouteNetlinkMessage::GetRoute(all), &mut out, |found| match found {
            RouteNetlinkMessage::NewRoute(route) => Some(route),
            _ => None,
        })?;
        Ok(out)
    }

    /// `Handle::route().get()` and its like drop the header, and with it the
    /// word that the list changed while it was read.
    fn dump<T>(
        &mut self,
        what: RouteNetlinkMessage,
        out: &mut Vec<T>,
        wanted: impl Fn(RouteNetlinkMessage) -> Option<T>,
    ) -> Result<(), Refused> {
        let mut request = NetlinkMessage::from(what);
        request.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
        self.renew()?;
        let found = self.runtime.block_on(list(&mut self.handle, request, out, wanted));
        if self.judge(found)? { Err(Refused::interrupted()) } else { Ok(()) }
    }

    /// Makes a device of ours, up.
    pub(crate) fn add_link(&mut self, name: &str, spec: &LinkSpec) -> Result<(), Refused> {
        self.run(async |handle| match spec.kind {
            Kind::Bridge => {
                let bridge = LinkBridge::new(name)
                    .address(spec.mac.to_vec())
                    .stp_state(BridgeStpState::Disabled)
                    // Nothing is flooded, so there is nothing to snoop.
                    .mcast_snooping(false)
                    .build();
                handle.link().add(bridge).execute().await?;
                // Only an MTU set afterwards stays when ports come and go.
                let mtu = LinkUnspec::new_with_name(name).mtu(spec.mtu).build();
                handle.link().change(mtu).execute().await
            }
            _ => handle.link().add(vxlan(name, spec)).execute().await,
        })
    }

    /// Sets the address. The kernel forgets all neighbours there, even if it is the same.
    pub(crate) fn set_mac(&mut self, index: u32, mac: Mac) -> Result<(), Refused> {
        let link = LinkUnspec::new_with_index(index).address(mac.to_vec()).build();
        self.run(async |handle| handle.link().change(link).execute().await)
    }

    /// Sets the MTU, and brings it up.
    pub(crate) fn set_link(&mut self, index: u32, spec: &LinkSpec) -> Result<(), Refused> {
        let link = LinkUnspec::new_with_index(index).mtu(spec.mtu).up().build();
        self.run(async |handle| handle.link().change(link).execute().await)
    }

    pub(crate) fn del_link(&mut self, index: u32) -> Result<(), Refused> {
        self.run(async |handle| handle.link().del(index).execute().await)
    }

    /// Adds an address without a route to its prefix.
    pub(crate) fn add_addr(&mut self, index: u32, net: IpNet) -> Result<(), Refused> {
        self.run(async |handle| {
            let mut add = handle.address().add(index, net.addr(), net.prefix_len());
            let message = add.message_mut();
            let mut flags = AddressFlags::Noprefixroute;
            if net.addr().is_ipv6() {
                flags |= AddressFlags::Nodad;
            }
            message.attributes.retain(|a| !matches!(a, AddressAttribute::Broadcast(_)));
            message.attributes.push(AddressAttribute::Flags(flags));
            add.execute().await
        })
    }

    pub(crate) fn del_addr(&mut self, index: u32, net: IpNet) -> Result<(), Refused> {
        let mut message = AddressMessage::default();
        message.header = AddressHeader { prefix_len: net.prefix_len(), index, ..message.header };
        message.header.family =
            if net.addr().is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
        message.attributes.push(AddressAttribute::Local(net.addr()));
        self.run(async |handle| handle.address().del(message).execute().await)
    }

    fn run(&mut self, call: impl AsyncFnOnce(&Handle) -> Result<(), Error>) -> Result<(), Refused> {
        self.renew()?;
        let done = self.runtime.block_on(in_time(call(&self.handle)));
        self.judge(done.flatten())
    }
}

/// Adds what another reading of the list has found, each address once.
fn join_addresses(all: &mut Vec<AddressMessage>, found: Vec<AddressMessage>) {
    let place = |address: &AddressMessage| (address.header.index, u8::from(address.header.family));
    let ip = |attribute: &AddressAttribute| match attribute {
        AddressAttribute::Address(ip) | AddressAttribute::Local(ip) => Some(*ip),
        _ => None,
    };
    let which = |address: &AddressMessage| {
        let ips: Vec<_> = address.attributes.iter().filter_map(ip).collect();
        (place(address), address.header.prefix_len, ips)
    };
    let known: BTreeSet<_> = all.iter().map(which).collect_tree();
    all.extend(found.into_iter().filter(|address| !known.contains(&which(address))));
    all.sort_by_key(place);
}

/// Asks for a list, and adds it to `out`. True if it changed while it was read.
async fn list<T>(
    handle: &mut Handle,
    request: NetlinkMessage<RouteNetlinkMessage>,
    out: &mut Vec<T>,
    wanted: impl Fn(RouteNetlinkMessage) -> Option<T>,
) -> Result<bool, Error> {
    let mut answers = pin!(handle.request(request)?);
    let mut interrupted = false;
    loop {
        // Hundreds come at once: a timer for each would cost more than it is worth.
        let ready = poll_fn(|cx| Poll::Ready(answers.as_mut().poll_next(cx))).await;
        let next = match ready {
            Poll::Ready(next) => next,
            Poll::Pending => in_time(poll_fn(|cx| answers.as_mut().poll_next(cx))).await?,
        };
        let Some(answer) = next else { return Err(Error::RequestFailed) };
        interrupted |= answer.header.flags & NLM_F_DUMP_INTR != 0;
        match answer.payload {
            NetlinkPayload::InnerMessage(message) => out.extend(wanted(message)),
            NetlinkPayload::Done(_) => return Ok(interrupted),
            NetlinkPayload::Error(e) => return Err(Error::NetlinkError(e)),
            _ => {}
        }
    }
}

async fn in_time<T>(answer: impl Future<Output = T>) -> Result<T, Error> {
    let mut answer = pin!(answer);
    if let Ok(answer) = timeout(SILENCE, answer.as_mut()).await {
        return Ok(answer);
    }
    timeout(MOMENT, answer).await.map_err(|_| Error::RequestFailed)
}

fn vxlan(name: &str, spec: &LinkSpec) -> LinkMessage {
    let (port, external) = match spec.kind {
        Kind::Vxlan { port, external } => (port, external),
        _ => (0, false),
    };
    let device = LinkMessageBuilder::<LinkVxlan>::new(name)
        .up()
        .address(spec.mac.to_vec())
        .mtu(spec.mtu)
        .learning(false)
        .port(port)
        // Peers of earlier versions send without checksums over IPv6.
        .udp_zero_csum6_rx(true);
    if external {
        return device.collect_metadata(true).build();
    }
    // What lightweight tunnels say with each packet.
    let device = device.id(VNI).ttl(HOP_LIMIT);
    if name == VXLAN6 {
        // Tunnels that lead nowhere in particular are over IPv4, unless that is an address of IPv6.
        device.remote6(Ipv6Addr::UNSPECIFIED).build()
    } else {
        device.udp_csum(false).build()
    }
}

fn lost() -> Refused {
    Refused { seq: 0, errno: nix::libc::EIO, text: "the kernel has not answered".to_owned() }
}

fn refused(error: &Error) -> Refused {
    let Error::NetlinkError(message) = error else { return lost() };
    // Capped answers: the request's header, then what the kernel has to say.
    let text = message.header.get(codec::HEADER..).and_then(|tlvs| codec::attr(tlvs, 1));
    Refused {
        seq: 0,
        errno: message.raw_code().saturating_neg(),
        text: text.map(codec::text).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;
    use weft_testkit::Ns;

    #[test]
    fn a_connection_that_gives_no_answer_is_replaced() {
        Ns::new("silence").run(|| {
            let mut rtnl = Rtnl::open().unwrap();
            let count = |rtnl: &mut Rtnl| rtnl.addresses().unwrap().len();
            let there = count(&mut rtnl);
            rtnl.connection.abort();
            assert_eq!(rtnl.addresses().unwrap_err(), lost());
            assert_eq!(count(&mut rtnl), there);
            // Nobody knows whether a change was made. (No device has this number.)
            rtnl.connection.abort();
            assert_eq!(rtnl.del_link(u32::MAX), Err(lost()));
            assert_eq!(count(&mut rtnl), there);
            // The request was sent late. A clock that stands still goes on when nothing else does.
            rtnl.runtime.block_on(async { tokio::time::pause() });
            let late = rtnl.run(async |_| {
                tokio::time::sleep(SILENCE + MOMENT / 2).await;
                Ok::<(), Error>(())
            });
            assert_eq!(late, Ok(()));
            // An answer does not come.
            let silence = rtnl.run(async |_| pending::<Result<(), Error>>().await);
            assert_eq!(silence, Err(lost()));
            assert_eq!(count(&mut rtnl), there);
        });
    }
}
