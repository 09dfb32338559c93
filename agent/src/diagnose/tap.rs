//! Rules that let a command see packets for a while, with `NET_ADMIN` alone.
//!
//! Their table belongs to a socket (`NFT_TABLE_F_OWNER`, Linux 5.12): the kernel removes it when that
//! is closed, also if the agent is killed.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::libc::{ENOBUFS, MSG_DONTWAIT, NETLINK_NETFILTER};
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{setsockopt, sockopt};
use tokio::sync::Semaphore;
use weft_netlink::codec::{F_APPEND, F_CREATE, messages};
use weft_netlink::nft::batch::{Batch, NEWCHAIN, NEWRULE, NEWTABLE, new_chain};
use weft_netlink::nft::expr::Rule;
use weft_netlink::nft::types::Hook;
use weft_netlink::socket::{Refused, Requests};
use weft_netlink::thread::poll;

use crate::daemon::App;

/// Captures and traces at one time on a node.
const AT_ONCE: usize = 4;
/// Longest time between two looks at whether a tap is still wanted.
const LOOK: Duration = Duration::from_millis(50);

/// Where a rule sees packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    /// As they arrive, before anti-spoofing and any translation.
    Arriving,
    /// As this machine makes them.
    Made,
    /// As they leave, after all rules.
    Leaving,
    /// As they are handed to a socket of this machine, after all rules.
    Delivered,
}

/// A table that is there until this is dropped.
pub(super) struct Table {
    pub(super) name: String,
    _owner: Requests,
}

pub(super) fn netfilter() -> io::Result<Requests> {
    Requests::open(NETLINK_NETFILTER as isize)
}

impl Table {
    pub(super) fn new(rules: Vec<(Place, Rule)>) -> Result<Self, Refused> {
        const OWNER: u32 = 2;
        let (mut socket, name) = (netfilter()?, format!("weft-tap-{:08x}", rand::random::<u32>()));
        let mut batch = Batch::new(&mut socket, &name);
        batch.add(NEWTABLE, F_CREATE, |w| w.attr_be32(2, OWNER));
        let chain = |place| match place {
            Place::Arriving => ("arriving", 0, -1000),
            Place::Made => ("made", 3, -1000),
            Place::Leaving => ("leaving", 4, 1000),
            Place::Delivered => ("delivered", 1, 1000),
        };
        for place in [Place::Arriving, Place::Made, Place::Leaving, Place::Delivered] {
            if rules.iter().any(|(at, _)| *at == place) {
                let (name, hook, priority) = chain(place);
                let hook = Hook { kind: "filter".to_owned(), hook, priority };
                batch.add(NEWCHAIN, F_CREATE, |w| new_chain(w, name, Some(&hook)));
            }
        }
        for (place, rule) in rules {
            batch.add(NEWRULE, F_CREATE | F_APPEND, |w| {
                w.attr_str(2, chain(place).0);
                w.nest(4, |w| w.raw(&rule.build()));
            });
        }
        batch.commit()?;
        Ok(Self { name, _owner: socket })
    }
}

/// Hands each message of a socket to `each`, and `None` now and then, until that returns false.
/// The socket joins the multicast `group` first, and only then `start` adds the rules.
pub(super) fn listen<T>(
    socket: Requests,
    group: Option<u32>,
    start: impl FnOnce() -> Result<T, Refused>,
    mut each: impl FnMut(&T, Option<(u16, &[u8])>) -> bool,
) -> Result<(), Refused> {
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
                poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], Instant::now() + LOOK)?;
            }
            // Some were lost.
            Err(error) if error.raw_os_error() == Some(ENOBUFS) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Room for taps.
pub(super) struct Taps(Arc<Semaphore>);

impl Default for Taps {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(AT_ONCE)))
    }
}

/// Runs a tap on a thread of its own, since consensus needs those of the runtime. Meanwhile no packet
/// takes the fast path, on which no rule would see it.
pub(super) fn spawn(app: &App, work: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let room = Arc::clone(&app.health.diagnoses.taps.0).try_acquire_owned();
    let room =
        room.map_err(|_| format!("{AT_ONCE} captures or traces run there already: end one"))?;
    let flows = app.dataplane.flows();
    let work: Box<dyn FnOnce() + Send> = Box::new(move || {
        let _held = (room, flows.pause());
        work();
    });
    let thread = std::thread::Builder::new().name("tap".to_owned()).spawn(work);
    thread.map(drop).map_err(|error| format!("it cannot start a thread: {error}"))
}

/// What to tell the operator if the kernel does not take a tap.
pub(super) fn refusal(why: &Refused) -> String {
    format!(
        "its kernel refuses the rules for it ({why}); it needs nf_tables, nft_log and nfnetlink_log"
    )
}
