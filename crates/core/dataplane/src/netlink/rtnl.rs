//! Manages weft's devices and addresses through the rtnetlink crate.
//!
//! The connection has its own small runtime, which runs only during a call, so the data plane
//! thread stays in control of timing. If the connection closes or loses a reply, that call fails
//! and the next call reconnects.
//!
//! The following use [`weft_netlink::route`] instead:
//! - Nexthop objects and their tunnel attributes, for which rtnetlink has no types.
//! - Routes and neighbors, of which there are thousands. They are written in batches of 256 per
//!   system call, and read on every reconcile, where rtnetlink's messages cost three to four times
//!   as much.
//! - nftables, which is a different protocol.
//! - Link and neighbor dumps, which include foreign devices. The typed decoder skips messages that
//!   it does not understand, and a skipped device would look deleted.
//! - Address dumps. rtnetlink discards the rest of a dump once a concurrent change has interrupted it.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::pin;
use std::time::Duration;

use ipnet::IpNet;
use rtnetlink::packet_core::ExtendedAckAttribute;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage};
use rtnetlink::packet_route::link::{BridgeStpState, LinkMessage};
use rtnetlink::sys::AsyncSocket;
use rtnetlink::{
    AddressMessageBuilder, Error, Handle, LinkBridge, LinkMessageBuilder, LinkUnspec, LinkVxlan,
};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use weft_proto::names::VNI;

use crate::model::{LinkKind, LinkSpec, Mac};
use crate::tunnels::{TUNNEL_TTL, VXLAN6};
use weft_netlink::socket::NetlinkError;

/// The kernel processes a request while it is being sent. A reply that has not arrived after this
/// long was dropped for lack of memory.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Extra time after `REPLY_TIMEOUT`. The send itself may have blocked for that long, in which case
/// the reply is ready and only needs to be read.
const REPLY_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A blocking rtnetlink connection. It must not be opened or used on a thread that belongs to an
/// async runtime, and must only be used in the network namespace in which it was opened.
pub(crate) struct Rtnl {
    runtime: Runtime,
    handle: Handle,
    port: u32,
    /// Whether the connection is dead and must be reopened.
    broken: bool,
}

impl Rtnl {
    /// Opens a connection in the calling thread's network namespace.
    pub(crate) fn open() -> io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_io().enable_time().build()?;
        let entered = runtime.enter();
        let (connection, handle, _) = rtnetlink::new_connection()?;
        let socket = connection.socket_ref().socket_ref();
        let port = socket.bind_auto()?.port_number();
        let _ = socket.set_ext_ack(true);
        let _ = socket.set_cap_ack(true);
        runtime.spawn(connection);
        drop(entered);
        Ok(Self { runtime, handle, port, broken: false })
    }

    /// Reopens the connection if it is broken. Called before every request.
    fn reconnect_if_broken(&mut self) -> io::Result<()> {
        if self.broken {
            *self = Self::open()?;
        }
        Ok(())
    }

    /// Converts a reply to a result and detects a broken connection. Called after every request.
    fn check_reply<T>(&mut self, reply: Result<T, Error>) -> Result<T, NetlinkError> {
        self.broken = reply.as_ref().is_err_and(|e| !matches!(e, Error::NetlinkError(_)));
        reply.map_err(|e| to_kernel_error(&e))
    }

    /// Returns the netlink port ID that appears in notifications caused by this connection.
    pub(crate) fn port(&self) -> u32 {
        self.port
    }

    /// Creates a weft device and brings it up.
    pub(crate) fn add_link(&mut self, name: &str, spec: &LinkSpec) -> Result<(), NetlinkError> {
        self.run(async |handle| match spec.kind {
            LinkKind::Bridge => {
                let bridge = LinkBridge::new(name)
                    .up()
                    .address(spec.mac.to_vec())
                    .stp_state(BridgeStpState::Disabled)
                    // The bridge floods nothing, so multicast snooping is not needed.
                    .mcast_snooping(false)
                    .build();
                handle.link().add(bridge).execute().await?;
                // The MTU only survives port changes if it is set after creation.
                let mtu = LinkUnspec::new_with_name(name).mtu(spec.mtu).build();
                handle.link().change(mtu).execute().await
            }
            _ => handle.link().add(vxlan_link_message(name, spec)).execute().await,
        })
    }

    /// Sets a link's MAC. The kernel flushes the link's neighbor entries even if the MAC is
    /// unchanged.
    pub(crate) fn set_mac(&mut self, index: u32, mac: Mac) -> Result<(), NetlinkError> {
        let link = LinkUnspec::new_with_ifindex(index).address(mac.to_vec()).build();
        self.run(async |handle| handle.link().change(link).execute().await)
    }

    /// Sets a link's MTU and brings it up.
    pub(crate) fn set_link(&mut self, index: u32, spec: &LinkSpec) -> Result<(), NetlinkError> {
        let link = LinkUnspec::new_with_ifindex(index).mtu(spec.mtu).up().build();
        self.run(async |handle| handle.link().change(link).execute().await)
    }

    pub(crate) fn del_link(&mut self, index: u32) -> Result<(), NetlinkError> {
        self.run(async |handle| handle.link().del_ifindex(index).execute().await)
    }

    /// Adds an address without a route to its prefix.
    pub(crate) fn add_addr(&mut self, index: u32, net: IpNet) -> Result<(), NetlinkError> {
        let mut flags = AddressFlags::NoPrefixRoute;
        if net.addr().is_ipv6() {
            flags |= AddressFlags::NoDad;
        }
        let address = AddressMessageBuilder::<IpAddr>::new().address(net.addr(), net.prefix_len());
        let mut message = address.ifindex(index).flags(flags).build();
        message.attributes.retain(|a| !matches!(a, AddressAttribute::Broadcast(_)));
        self.run(async |handle| handle.address().add(message).execute().await)
    }

    pub(crate) fn del_addr(&mut self, index: u32, net: IpNet) -> Result<(), NetlinkError> {
        let mut message = AddressMessage::default();
        message.header.index = index;
        message.header.prefix_len = net.prefix_len();
        message.header.family =
            if net.addr().is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet };
        message.attributes.push(AddressAttribute::Local(net.addr()));
        self.run(async |handle| handle.address().del(message).execute().await)
    }

    fn run(
        &mut self,
        call: impl AsyncFnOnce(&Handle) -> Result<(), Error>,
    ) -> Result<(), NetlinkError> {
        self.reconnect_if_broken()?;
        let result = self.runtime.block_on(with_reply_timeout(call(&self.handle)));
        self.check_reply(result.flatten())
    }
}

async fn with_reply_timeout<T>(reply: impl Future<Output = T>) -> Result<T, Error> {
    let mut reply = pin!(reply);
    if let Ok(reply) = timeout(REPLY_TIMEOUT, reply.as_mut()).await {
        return Ok(reply);
    }
    timeout(REPLY_GRACE_PERIOD, reply).await.map_err(|_| Error::RequestFailed)
}

fn vxlan_link_message(name: &str, spec: &LinkSpec) -> LinkMessage {
    let (port, external) = match spec.kind {
        LinkKind::Vxlan { port, external } => (port, external),
        _ => (0, false),
    };
    let device = LinkMessageBuilder::<LinkVxlan>::new(name)
        .up()
        .address(spec.mac.to_vec())
        .mtu(spec.mtu)
        .learning(false)
        .port(port)
        // Peers that run older releases send without UDP checksums over IPv6.
        .udp_zero_csum6_rx(true);
    if external {
        return device.collect_metadata(true).build();
    }
    // Lightweight tunnels would supply these settings per packet.
    let device = device.id(VNI).ttl(TUNNEL_TTL);
    if name == VXLAN6 {
        // A VXLAN device without a default remote uses IPv4, unless the remote is the unspecified
        // IPv6 address.
        device.remote6(Ipv6Addr::UNSPECIFIED).build()
    } else {
        device.udp_csum(false).build()
    }
}

fn no_reply_error() -> NetlinkError {
    NetlinkError { seq: 0, errno: nix::libc::EIO, text: "no reply from the kernel".to_owned() }
}

fn to_kernel_error(error: &Error) -> NetlinkError {
    let Error::NetlinkError(message) = error else { return no_reply_error() };
    let text = message.extended_ack.iter().find_map(|attribute| match attribute {
        ExtendedAckAttribute::Msg(text) => Some(text.clone()),
        _ => None,
    });
    NetlinkError { seq: 0, errno: message.code.saturating_neg(), text: text.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use nix::libc::ENODEV;

    use super::*;
    use weft_testkit::Ns;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn unresponsive_connection_is_replaced() {
        Ns::new("silence").run(|| {
            let mut rtnl = Rtnl::open().unwrap();
            // No device has this index.
            let request = |rtnl: &mut Rtnl| rtnl.del_link(1_000_000).unwrap_err();
            assert_eq!(request(&mut rtnl).errno, ENODEV);
            // Dropping the runtime ends the connection's task.
            rtnl.runtime = Builder::new_current_thread().enable_time().build().unwrap();
            assert_eq!(request(&mut rtnl), no_reply_error());
            assert_eq!(request(&mut rtnl).errno, ENODEV);
            // Simulate a slow send. The paused clock advances whenever the runtime is idle.
            rtnl.runtime.block_on(async { tokio::time::pause() });
            let late = rtnl.run(async |_| {
                tokio::time::sleep(REPLY_TIMEOUT + REPLY_GRACE_PERIOD / 2).await;
                Ok::<(), Error>(())
            });
            assert_eq!(late, Ok(()));
            // The reply never arrives.
            let no_reply = rtnl.run(async |_| pending::<Result<(), Error>>().await);
            assert_eq!(no_reply, Err(no_reply_error()));
            assert_eq!(request(&mut rtnl).errno, ENODEV);
        });
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn a_rejected_request_has_the_message_of_the_kernel() {
        Ns::new("rejected").run(|| {
            let net = "192.0.2.1/24".parse().unwrap();
            let error = Rtnl::open().unwrap().add_addr(1_000_000, net).unwrap_err();
            assert_eq!(error.errno, ENODEV);
            assert!(error.text.contains("Device not found"), "{error}");
        });
    }
}
