//! What the kernel tells of changes to routing rules, to the table of ours that they lead to, and to
//! devices like ours. systemd-networkd deletes rules that it has not made whenever it starts or reads
//! its configuration; until they are back, packets of tunnels go in the clear, or not at all.
//!
//! Nobody tells of WireGuard's own settings.

use std::io::{self, ErrorKind};
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::libc::{
    ARPHRD_NONE, BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, MSG_DONTWAIT,
    RT_TABLE_COMPAT, RTM_DELADDR, RTM_DELLINK, RTM_DELROUTE, RTM_DELRULE, RTM_NEWLINK,
    RTM_NEWROUTE, RTM_NEWRULE, sock_filter,
};

use weft_netlink::codec::messages;
use weft_netlink::neighbours::attach;
use weft_netlink::thread::{GATHER_MAX, gather};

/// `RTNLGRP_*`: links, IPv4 addresses, routes and rules, IPv6 routes and rules.
const GROUPS: [u32; 6] = [1, 5, 7, 8, 11, 19];

/// For the kernel's old packet filter, which looks at the first message; there is one in each
/// packet. A pod that starts changes links and routes, and must not wake anybody here.
fn program() -> [sock_filter; 15] {
    // In `struct nlmsghdr`, and in `struct ifinfomsg` and `struct rtmsg` behind it.
    const KIND: u32 = 4;
    const LINK_TYPE: u32 = 18;
    const TABLE: u32 = 20;
    let step = |code: u32, k: u32, [jt, jf]: [u8; 2]| sock_filter { code: code as u16, jt, jf, k };
    let load = |size: u32, at: u32| step(BPF_LD | size | BPF_ABS, at, [0, 0]);
    // It takes all numbers for big-endian. A question skips so many steps if yes, and if no.
    let is = |value: u16, to| step(BPF_JMP | BPF_JEQ | BPF_K, value.to_be().into(), to);
    let pass = |bytes: u32| step(BPF_RET | BPF_K, bytes, [0, 0]);
    [
        load(BPF_H, KIND),
        is(RTM_NEWRULE, [11, 0]),
        is(RTM_DELRULE, [10, 0]),
        is(RTM_DELADDR, [9, 0]),
        is(RTM_NEWLINK, [4, 0]),
        is(RTM_DELLINK, [3, 0]),
        is(RTM_NEWROUTE, [4, 0]),
        is(RTM_DELROUTE, [3, 0]),
        pass(0),
        // WireGuard has no addresses of its own.
        load(BPF_H, LINK_TYPE),
        is(ARPHRD_NONE, [2, 3]),
        // Tables with numbers as high as ours.
        load(BPF_B, TABLE),
        step(BPF_JMP | BPF_JEQ | BPF_K, RT_TABLE_COMPAT.into(), [0, 1]),
        pass(u32::MAX),
        pass(0),
    ]
}

/// A socket that hears of this.
pub(crate) struct Events {
    socket: Socket,
    buf: Vec<u8>,
}

impl Events {
    /// In the network namespace of the calling thread.
    pub(crate) fn open() -> io::Result<Self> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        attach(socket.as_fd(), &mut program())?;
        for group in GROUPS {
            socket.add_membership(group)?;
        }
        Ok(Self { socket, buf: Vec::with_capacity(1 << 16) })
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Reads all that waits; true if another one than the socket of port `own` has changed something.
    pub(crate) fn drain(&mut self, own: u32) -> bool {
        let mut changed = false;
        loop {
            self.buf.clear();
            match self.socket.recv(&mut self.buf, MSG_DONTWAIT) {
                Ok(_) => changed |= messages(&self.buf).any(|message| message.port != own),
                Err(e) if e.kind() == ErrorKind::Interrupted => {}
                Err(e) if e.kind() == ErrorKind::WouldBlock => return changed,
                // Some were lost.
                Err(e) if e.raw_os_error() == Some(nix::libc::ENOBUFS) => changed = true,
                Err(_) => return true,
            }
        }
    }
}

/// When the next look is due. Pure.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    pub(crate) due: Instant,
    /// Nothing need be heard until then.
    pub(crate) ignores_events: bool,
    /// How long the last look took.
    took: Duration,
    /// Looks in a row that had to put something right.
    busy: u32,
}

impl Schedule {
    /// The first look is due at once.
    pub(crate) fn new(now: Instant) -> Self {
        Self { due: now, ignores_events: true, took: Duration::ZERO, busy: 0 }
    }

    /// Somebody has changed something: a look follows in a moment. Looks take at most a tenth of the
    /// time, and whoever undoes all repairs is not fought at full speed.
    pub(crate) fn changed(&mut self, now: Instant) {
        let wait = gather(self.busy).max(self.took * 9).min(GATHER_MAX);
        self.due = self.due.min(now + wait);
        self.ignores_events = true;
    }

    /// A look has ended that took so long. Without news the next one follows after a `pause`.
    /// `futile`: before that it could not help either.
    pub(crate) fn finished(
        &mut self,
        now: Instant,
        (took, repaired): (Duration, bool),
        (pause, futile): (Duration, bool),
    ) {
        (self.due, self.ignores_events, self.took) = (now + pause, futile, took);
        self.busy = if repaired { self.busy + 1 } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::Ns;

    #[test]
    fn only_what_concerns_encryption_wakes_anybody() {
        let ns = Ns::new("events");
        ns.sh(
            "ip link add eth0 type veth peer name far && ip link set eth0 up && ip link set far up",
        );
        let mut events = ns.run(|| Events::open().unwrap());
        let mut heard = |change: &str| {
            ns.sh(change);
            events.drain(1)
        };
        assert!(!heard("ip route add 192.0.2.0/24 dev eth0 && ip route del 192.0.2.0/24 dev eth0"));
        assert!(!heard(
            "ip link add eth1 type veth peer name eth2 && ip link set eth1 up && ip link del eth1"
        ));
        assert!(!heard("ip neigh replace 192.0.2.9 lladdr 02:00:00:00:00:09 dev eth0"));
        for family in ["-4", "-6"] {
            assert!(heard(&format!("ip {family} rule add priority 117 lookup 6784")));
            assert!(heard(&format!("ip {family} rule del priority 117")));
        }
        assert!(heard("ip route add 192.0.2.7/32 dev eth0 table 6784"));
        assert!(heard("ip route flush table 6784"));
    }

    #[test]
    fn a_repair_comes_at_once_unless_somebody_undoes_them_all() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let millis = Duration::from_millis;
        let mut schedule = Schedule::new(start);
        assert!(schedule.due == start && schedule.ignores_events);
        schedule.finished(start, (millis(1), false), (second, false));
        assert!(schedule.due == start + second && !schedule.ignores_events);
        schedule.changed(start);
        assert!(schedule.due == start + millis(20) && schedule.ignores_events);
        for _ in 0..9 {
            schedule.finished(start, (millis(1), true), (second, false));
        }
        schedule.changed(start);
        assert_eq!(schedule.due, start + GATHER_MAX);
        // With thousands of peers.
        schedule.finished(start, (millis(50), false), (second * 10, false));
        schedule.changed(start);
        assert_eq!(schedule.due, start + millis(450));
        schedule.finished(start, (millis(1), false), (second * 30, true));
        assert!(schedule.ignores_events, "this kernel has no WireGuard");
    }
}
