//! Temporary nftables rules (taps) that let a command observe packets with only `NET_ADMIN`.
//!
//! Their table is owned by a netlink socket (`NFT_TABLE_F_OWNER`, Linux 5.12). The kernel removes
//! the table when the socket is closed, even if the agent is killed.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::libc::ENOBUFS;
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::sync::Semaphore;
use weft_netlink::codec::messages;
use weft_netlink::socket::{NetlinkError, NetlinkSocket, try_receive};
use weft_netlink::thread::poll;
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_nftables::batch::Batch;
use weft_nftables::chain::{ChainSpec, Fingerprint};
use weft_nftables::expr::Rule;
use weft_nftables::layout::{Stage, tables};

/// Maximum number of concurrent captures and traces on a node.
const MAX_TAPS: usize = 4;
/// Maximum interval between checks of whether a tap (a packet capture or trace) is still needed.
const TAP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// An nftables table that exists until this value is dropped.
pub struct Table {
    /// The name, which has a random suffix.
    pub name: String,
    _owner: NetlinkSocket,
}

/// Opens a netlink socket for nftables.
pub fn open_netfilter() -> io::Result<NetlinkSocket> {
    NetlinkSocket::open(NETLINK_NETFILTER)
}

impl Table {
    /// Creates a table with a base chain for each stage that has a rule.
    pub fn new(rules: Vec<(Stage, Rule)>) -> Result<Self, NetlinkError> {
        let mut chains = BTreeMap::new();
        for (stage, rule) in rules {
            let chain = chains.entry(stage.chain()).or_insert_with(|| ChainSpec::at(stage, []));
            chain.rules.push(rule.build());
        }
        let mut socket = open_netfilter()?;
        let name = format!("{}-{:08x}", tables::TAP, rand::random::<u32>());
        let mut batch = Batch::new(&mut socket, &name);
        batch.create_owned_table();
        batch.add_chains(chains.values(), Fingerprint::Hidden);
        batch.commit()?;
        Ok(Self { name, _owner: socket })
    }
}

/// Calls `each` with every message from the netlink socket, and periodically with `None`, until it
/// returns false. The socket joins the multicast `group` before `start` adds the rules.
pub fn listen<T>(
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
        match try_receive(&socket, &mut buffer) {
            Ok(()) if messages(&buffer).all(|it| each(&started, Some((it.kind, it.payload)))) => {}
            Ok(()) => break,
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
pub struct Taps(Arc<Semaphore>);

impl Default for Taps {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_TAPS)))
    }
}

impl Taps {
    /// Runs a tap on a dedicated thread, because consensus needs the runtime's threads.
    pub fn spawn(&self, work: impl FnOnce() + Send + 'static) -> Result<(), String> {
        let permit = Arc::clone(&self.0).try_acquire_owned().map_err(|_| {
            format!("{MAX_TAPS} captures or traces are already running on that node: stop one")
        })?;
        let work: Box<dyn FnOnce() + Send> = Box::new(move || {
            let _permit = permit;
            work();
        });
        let thread = std::thread::Builder::new().name("tap".to_owned()).spawn(work);
        thread.map(drop).map_err(|error| format!("cannot start a thread: {error}"))
    }
}

/// Returns the message for the operator when the kernel rejects the nftables rules of a packet
/// capture or trace.
pub fn rejection_message(why: &NetlinkError) -> String {
    format!(
        "its kernel rejected the rules for observing packets ({why}); the modules nf_tables, \
         nft_log and nfnetlink_log are required"
    )
}
