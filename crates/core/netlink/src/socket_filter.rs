//! Classic BPF socket filters, and the filter that drops notifications about dynamic neighbor
//! entries.
//!
//! The kernel changes those entries all the time: several times a second if many nodes share a
//! network. Each change would wake the agent, and each expired entry would make it reread the whole
//! kernel state.
#![allow(unsafe_code, reason = "there is no safe API for SO_ATTACH_FILTER")]

use std::io::{Error, Result};
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::uapi::*;
use nix::libc::{
    self, BPF_ABS, BPF_H, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W, sock_filter,
    sock_fprog,
};

/// States of neighbor entries that were configured explicitly.
pub const STATIC_STATES: u16 = NUD_NOARP | NUD_PERMANENT;
/// States of neighbor entries that the kernel has learned. An explicitly deleted entry ends up in
/// none of them.
const DYNAMIC_STATES: u16 = NUD_INCOMPLETE | NUD_REACHABLE | NUD_STALE | NUD_DELAY | NUD_PROBE;

/// Builds the classic BPF filter that drops notifications about dynamic neighbor entries. It checks
/// only the first message, because the kernel sends one neighbor notification per datagram. Each
/// jump gives the number of instructions to skip if its condition is true, and if it is false.
fn neighbor_filter() -> [sock_filter; 9] {
    // Offsets in `struct nlmsghdr`, and in the `struct ndmsg` that follows it.
    const TYPE_OFFSET: u32 = 4;
    const STATE_OFFSET: u32 = 24;
    let load = |at: u32| insn(BPF_LD | BPF_H | BPF_ABS, at, [0, 0]);
    // Classic BPF loads all numbers as big-endian.
    let is = |kind: u16, to| insn(BPF_JMP | BPF_JEQ | BPF_K, kind.to_be().into(), to);
    let has = |states: u16, to| insn(BPF_JMP | BPF_JSET | BPF_K, states.to_be().into(), to);
    let pass = |bytes: u32| insn(BPF_RET | BPF_K, bytes, [0, 0]);
    [
        load(TYPE_OFFSET),
        is(RTM_NEWNEIGH, [0, 2]),
        load(STATE_OFFSET),
        has(STATIC_STATES, [3, 4]),
        is(RTM_DELNEIGH, [0, 2]),
        load(STATE_OFFSET),
        has(DYNAMIC_STATES, [1, 0]),
        pass(u32::MAX),
        pass(0),
    ]
}

/// Stops the socket from receiving notifications about dynamic neighbor entries.
pub(crate) fn ignore_dynamic_neighbors(socket: BorrowedFd<'_>) -> Result<()> {
    attach_filter(socket, &mut neighbor_filter())
}

/// Stops the socket from receiving notifications about the changes that were made through `ports`.
pub(crate) fn ignore_ports(socket: BorrowedFd<'_>, ports: Range<u32>) -> Result<()> {
    // The offset of `nlmsg_pid`. All messages in a datagram belong to one transaction.
    const PORT_OFFSET: u32 = 12;
    let mut filter = vec![insn(BPF_LD | BPF_W | BPF_ABS, PORT_OFFSET, [0, 0])];
    for port in ports {
        filter.extend([
            insn(BPF_JMP | BPF_JEQ | BPF_K, port.to_be(), [0, 1]),
            insn(BPF_RET | BPF_K, 0, [0, 0]),
        ]);
    }
    filter.push(insn(BPF_RET | BPF_K, u32::MAX, [0, 0]));
    attach_filter(socket, &mut filter)
}

fn insn(code: u32, k: u32, [jt, jf]: [u8; 2]) -> sock_filter {
    sock_filter { code: code as u16, jt, jf, k }
}

/// Attaches a classic BPF filter to the socket.
pub fn attach_filter(socket: BorrowedFd<'_>, filter: &mut [sock_filter]) -> Result<()> {
    let program = sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: `program.len` is the length of `filter`. Both outlive the call, which copies them.
    let ret = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            std::ptr::from_ref(&program).cast(),
            size_of::<sock_fprog>() as libc::socklen_t,
        )
    };
    if ret == 0 { Ok(()) } else { Err(Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;
    use std::os::fd::AsFd;

    use netlink_sys::Socket;

    use super::*;
    use crate::codec::messages;
    use crate::route::Neighbor;
    use crate::socket::try_receive;
    use weft_testkit::Ns;

    /// Opens a filtered socket that is subscribed to neighbor notifications only.
    fn listen() -> Socket {
        let socket = Socket::new(NETLINK_ROUTE).unwrap();
        socket.bind_auto().unwrap();
        ignore_dynamic_neighbors(socket.as_fd()).unwrap();
        socket.add_membership(RTNLGRP_NEIGH).unwrap();
        socket
    }

    /// Returns the types of the pending notifications about one neighbor.
    fn received_types(socket: &Socket, neighbor: &str) -> Vec<u16> {
        let neighbor: IpAddr = neighbor.parse().unwrap();
        let address_of = |payload: &[u8]| Some(Neighbor::parse(payload)?.address);
        let mut kinds = Vec::new();
        let mut bytes: Vec<u8> = Vec::with_capacity(1 << 16);
        while try_receive(socket, &mut bytes).is_ok() {
            let message =
                messages(&bytes).filter(|message| address_of(message.payload) == Some(neighbor));
            kinds.extend(message.map(|message| message.kind));
        }
        kinds
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn only_static_neighbor_entries_are_reported() {
        let ns = Ns::new("neighbours");
        ns.sh("ip link add eth0 type veth peer name far && ip link set eth0 up &&
               ip link set far up");
        let socket = ns.run(listen);
        for neighbour in ["192.0.2.9", "2001:db8::9"] {
            let after = |change: &str| {
                ns.sh(change);
                received_types(&socket, neighbour)
            };
            let set = |state: &str| {
                let entry = format!("{neighbour} lladdr 02:00:00:00:00:09 dev eth0");
                after(&format!("ip neigh replace {entry} nud {state}"))
            };
            assert!(set("reachable").is_empty() && set("stale").is_empty());
            assert!(set("permanent").contains(&RTM_NEWNEIGH));
            let deleted = after(&format!("ip neigh del {neighbour} dev eth0"));
            assert!(deleted.contains(&RTM_DELNEIGH));
            assert!(set("permanent").contains(&RTM_NEWNEIGH));
            assert!(
                after("ip link set eth0 down").contains(&RTM_DELNEIGH),
                "deleted with its device"
            );
            ns.sh("ip link set eth0 up");
            // Dynamic entries also go with their device, or whenever the kernel needs the space.
            assert!(set("stale").is_empty());
            assert!(after("ip link set eth0 down && ip link set eth0 up").is_empty());
        }
    }
}
