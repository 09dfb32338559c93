//! Reads a TCP socket's sequence number, which the kernel reveals only in repair mode.
#![allow(unreachable_pub, unsafe_code, reason = "nix's macro generates the socket options")]

use std::net::TcpStream;

use nix::sys::socket::sockopt::{ReuseAddr, TcpRepair};
use nix::sys::socket::{getsockopt, setsockopt};
use nix::{getsockopt_impl, libc, setsockopt_impl, sockopt_impl};

sockopt_impl!(RepairQueue, SetOnly, libc::IPPROTO_TCP, libc::TCP_REPAIR_QUEUE, u32);
sockopt_impl!(QueueSequence, GetOnly, libc::IPPROTO_TCP, libc::TCP_QUEUE_SEQ, u32);

const SEND_QUEUE: u32 = 2;
const REPAIR_OFF_WITHOUT_PROBE: u32 = u32::MAX;

/// Returns the sequence number of the next byte to send. No other thread may use the socket meanwhile.
pub(super) fn read_next(stream: &TcpStream) -> nix::Result<u32> {
    // Leaving repair mode clears this option.
    let reuses_address = getsockopt(stream, ReuseAddr)?;
    setsockopt(stream, TcpRepair, &1)?;
    setsockopt(stream, RepairQueue, &SEND_QUEUE)?;
    let next = getsockopt(stream, QueueSequence)?;
    setsockopt(stream, TcpRepair, &REPAIR_OFF_WITHOUT_PROBE)?;
    setsockopt(stream, ReuseAddr, &reuses_address)?;
    Ok(next)
}
