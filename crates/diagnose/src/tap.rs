//! Temporary nftables rules (taps) that let a command observe packets with only `NET_ADMIN`.
//!
//! Their table is owned by a netlink socket (`NFT_TABLE_F_OWNER`, Linux 5.12). The kernel removes
//! the table when the socket is closed, even if the agent is killed.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::libc::{ENOBUFS, MSG_DONTWAIT, NETLINK_NETFILTER};
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::sync::Semaphore;
use weft_netlink::codec::messages;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::thread::poll;
use weft_netlink::uapi::*;
use weft_nftables::batch::{Batch, write_chain};
use weft_nftables::expr::Rule;
use weft_nftables::types::Hook;

use crate::Diagnostics;

/// Maximum number of concurrent captures and traces on a node.
const MAX_TAPS: usize = 4;
/// Maximum interval between checks of whether a tap (a packet capture or trace) is still needed.
const TAP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The netfilter hook at which a rule sees packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HookPoint {
    /// Incoming packets, before anti-spoofing and NAT.
    Prerouting,
    /// Locally generated packets.
    Output,
    /// Outgoing packets, after all other rules.
    Postrouting,
    /// Packets delivered to a local socket, after all other rules.
    Input,
}

/// An nftables table that exists until this value is dropped.
pub(crate) struct Table {
    pub(crate) name: String,
    _owner: NetlinkSocket,
}

pub(crate) fn open_netfilter() -> io::Result<NetlinkSocket> {
    NetlinkSocket::open(NETLINK_NETFILTER as isize)
}

impl Table {
    pub(crate) fn new(rules: Vec<(HookPoint, Rule)>) -> Result<Self, NetlinkError> {
        let (mut socket, name) =
            (open_netfilter()?, format!("weft-tap-{:08x}", rand::random::<u32>()));
        let mut batch = Batch::new(&mut socket, &name);
        batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, |w| w.attr_be32(2, NFT_TABLE_F_OWNER));
        let chain = |point| match point {
            HookPoint::Prerouting => ("arriving", 0, -1000),
            HookPoint::Output => ("made", 3, -1000),
            HookPoint::Postrouting => ("leaving", 4, 1000),
            HookPoint::Input => ("delivered", 1, 1000),
        };
        for point in
            [HookPoint::Prerouting, HookPoint::Output, HookPoint::Postrouting, HookPoint::Input]
        {
            if rules.iter().any(|(at, _)| *at == point) {
                let (name, hook, priority) = chain(point);
                let hook = Hook { kind: "filter".to_owned(), hook, priority };
                batch.add(NFT_MSG_NEWCHAIN, NLM_F_CREATE, |w| write_chain(w, name, Some(&hook)));
            }
        }
        for (point, rule) in rules {
            batch.add(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, |w| {
                w.attr_str(2, chain(point).0);
                w.nest(4, |w| w.raw(&rule.build()));
            });
        }
        batch.commit()?;
        Ok(Self { name, _owner: socket })
    }
}

/// Calls `each` with every message from the netlink socket, and periodically with `None`, until it
/// returns false. The socket joins the multicast `group` before `start` adds the rules.
pub(crate) fn listen<T>(
    socket: NetlinkSocket,
    group: Option<u32>,
    start: impl FnOnce() -> Result<T, NetlinkError>,
    mut each: impl FnMut(&T, Option<(u16, &[u8])>) -> bool,
) -> Result<(), NetlinkError> {
    let (socket, mut buffer) = (socket.into_socket(), Vec::with_capacity(1 << 17));
    let _ = setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20));
    group.map(|group| socket.add_membership(group)).transpose()?;
    let started = start()?;
    while each(&started, None) {
        buffer.clear();
        match socket.recv(&mut buffer, MSG_DONTWAIT) {
            Ok(_) if messages(&buffer).all(|it| each(&started, Some((it.kind, it.payload)))) => {}
            Ok(_) => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                poll(
                    &mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)],
                    Instant::now() + TAP_POLL_INTERVAL,
                )?;
            }
            // The receive buffer overflowed and some messages were lost.
            Err(error) if error.raw_os_error() == Some(ENOBUFS) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Limits the number of concurrent taps (packet captures and traces).
pub(crate) struct Taps(Arc<Semaphore>);

impl Default for Taps {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_TAPS)))
    }
}

/// Runs a tap (a packet capture or trace) on a dedicated thread, because consensus needs the
/// runtime's threads. The fast path is paused meanwhile, because its packets bypass nftables.
pub(crate) fn spawn(
    diagnostics: &Diagnostics,
    work: impl FnOnce() + Send + 'static,
) -> Result<(), String> {
    let permit = Arc::clone(&diagnostics.sessions.taps.0).try_acquire_owned();
    let permit = permit.map_err(|_| {
        format!("{MAX_TAPS} captures or traces are already running on that node: stop one")
    })?;
    let flows = diagnostics.dataplane.flows();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || {
        let _held = (permit, flows.pause());
        work();
    });
    let thread = std::thread::Builder::new().name("tap".to_owned()).spawn(work);
    thread.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
}

/// Returns the message for the operator when the kernel rejects the nftables rules of a packet
/// capture or trace.
pub(crate) fn rejection_message(why: &NetlinkError) -> String {
    format!(
        "its kernel rejected the rules for observing packets ({why}); the modules nf_tables, \
         nft_log and nfnetlink_log are required"
    )
}
