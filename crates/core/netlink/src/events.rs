//! Kernel notifications. They only trigger a new read of the kernel's state, and are never used as
//! that state.

use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::Socket;

use crate::codec::messages;
use crate::socket::{UNREPORTED_PORTS, WRITER_PORTS, raise_receive_buffer, try_receive};
use crate::socket_filter;
use crate::uapi::*;

const RECEIVE_BUFFER_BYTES: usize = 1 << 20;
const ROUTE_GROUPS: [u32; 11] = [
    RTNLGRP_LINK,
    RTNLGRP_NEIGH,
    RTNLGRP_TC,
    RTNLGRP_IPV4_IFADDR,
    RTNLGRP_IPV4_ROUTE,
    RTNLGRP_IPV4_RULE,
    RTNLGRP_IPV6_IFADDR,
    RTNLGRP_IPV6_ROUTE,
    RTNLGRP_IPV6_RULE,
    RTNLGRP_IPV4_NETCONF,
    RTNLGRP_NEXTHOP,
];

/// The kind of notifications to subscribe to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// Links, addresses, routes and related objects.
    Route,
    /// Changes to nftables.
    Nftables,
    /// Like `Nftables`, without the changes made through [`NetlinkSocket::open_nft_writer`].
    ///
    /// [`NetlinkSocket::open_nft_writer`]: crate::socket::NetlinkSocket::open_nft_writer
    ForeignNftables,
}

/// A socket that is subscribed to the notifications of one [`Source`].
pub struct Events {
    socket: Socket,
    buf: Vec<u8>,
}

impl Events {
    /// Opens the socket in the network namespace of the calling thread.
    pub fn open(source: Source) -> std::io::Result<Self> {
        match source {
            Source::Route => Self::subscribe(NETLINK_ROUTE, &ROUTE_GROUPS, |socket| {
                // A failure only means that irrelevant notifications arrive as well.
                let _ = socket_filter::ignore_dynamic_neighbors(socket.as_fd());
                socket.set_rx_buf_sz(RECEIVE_BUFFER_BYTES)
            }),
            Source::Nftables => Self::open_nftables(UNREPORTED_PORTS),
            Source::ForeignNftables => Self::open_nftables(WRITER_PORTS),
        }
    }

    fn open_nftables(ignored_ports: Range<u32>) -> std::io::Result<Self> {
        Self::subscribe(NETLINK_NETFILTER, &[NFNLGRP_NFTABLES], |socket| {
            socket.set_rx_buf_sz(RECEIVE_BUFFER_BYTES)?;
            let _ = socket_filter::ignore_ports(socket.as_fd(), ignored_ports);
            // There is a notification for each of thousands of set elements.
            raise_receive_buffer(socket, 16 << 20);
            Ok(())
        })
    }

    /// Opens a netlink socket that is subscribed to the multicast `groups`. `configure` can set a
    /// filter or a buffer size before the first notification arrives.
    pub fn subscribe(
        protocol: i32,
        groups: &[u32],
        configure: impl FnOnce(&Socket) -> std::io::Result<()>,
    ) -> std::io::Result<Self> {
        let socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        configure(&socket)?;
        groups.iter().try_for_each(|group| socket.add_membership(*group))?;
        Ok(Self { socket, buf: Vec::with_capacity(1 << 16) })
    }

    /// Returns the descriptor to poll.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Reads all pending notifications, and returns whether a relevant change may have happened.
    /// `is_relevant` judges every message by its type and payload. Changes made through `own_ports`,
    /// the port IDs of weft's own request sockets, are ignored.
    pub fn drain(
        &mut self,
        own_ports: &[u32],
        mut is_relevant: impl FnMut(u16, &[u8]) -> bool,
    ) -> bool {
        let mut relevant = false;
        loop {
            match try_receive(&self.socket, &mut self.buf) {
                Ok(()) => {}
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
                Err(e) if e.kind() == std::io::ErrorKind::WouldBlock => return relevant,
                // Notifications were lost, so assume that one of them was relevant.
                Err(e) if e.raw_os_error() == Some(nix::libc::ENOBUFS) => {
                    relevant = true;
                    continue;
                }
                Err(_) => return true,
            }
            for message in messages(&self.buf) {
                if message.port == 0 || !own_ports.contains(&message.port) {
                    relevant |= is_relevant(message.kind, message.payload);
                }
            }
        }
    }
}
