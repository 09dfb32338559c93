//! Kernel notifications about routing rules, weft's encryption routing table, and WireGuard-like
//! devices. While a rule is missing, tunnel packets are sent unencrypted or dropped.
//!
//! There are no notifications about WireGuard's own settings.

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::libc::{
    ARPHRD_NONE, BPF_ABS, BPF_B, BPF_H, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, sock_filter,
};

use weft_netlink::events::Events;
use weft_netlink::socket_filter::attach_filter;
use weft_netlink::thread::{MAX_DEBOUNCE_DELAY, debounce_delay};
use weft_netlink::uapi::*;

const GROUPS: [u32; 6] = [
    RTNLGRP_LINK,
    RTNLGRP_IPV4_IFADDR,
    RTNLGRP_IPV4_ROUTE,
    RTNLGRP_IPV4_RULE,
    RTNLGRP_IPV6_ROUTE,
    RTNLGRP_IPV6_RULE,
];

/// Builds the classic BPF filter that passes only notifications relevant to encryption. It checks
/// only the first message; each datagram has just one. A starting pod changes links and routes, and
/// must not wake this thread.
fn event_filter() -> [sock_filter; 15] {
    // Offsets in `struct nlmsghdr`, and in the `struct ifinfomsg` or `struct rtmsg` that follows
    // it.
    const TYPE_OFFSET: u32 = 4;
    const LINK_TYPE_OFFSET: u32 = 18;
    const TABLE_OFFSET: u32 = 20;
    let insn = |code: u32, k: u32, [jt, jf]: [u8; 2]| sock_filter { code: code as u16, jt, jf, k };
    let load = |size: u32, at: u32| insn(BPF_LD | size | BPF_ABS, at, [0, 0]);
    // Classic BPF loads all numbers as big-endian. Each jump gives the number of instructions to
    // skip if its condition is true, and if it is false.
    let is = |value: u16, to| insn(BPF_JMP | BPF_JEQ | BPF_K, value.to_be().into(), to);
    let pass = |bytes: u32| insn(BPF_RET | BPF_K, bytes, [0, 0]);
    [
        load(BPF_H, TYPE_OFFSET),
        is(RTM_NEWRULE, [11, 0]),
        is(RTM_DELRULE, [10, 0]),
        is(RTM_DELADDR, [9, 0]),
        is(RTM_NEWLINK, [4, 0]),
        is(RTM_DELLINK, [3, 0]),
        is(RTM_NEWROUTE, [4, 0]),
        is(RTM_DELROUTE, [3, 0]),
        pass(0),
        // WireGuard devices have no link-layer address.
        load(BPF_H, LINK_TYPE_OFFSET),
        is(ARPHRD_NONE, [2, 3]),
        // Table IDs above 255, such as weft's, appear as `RT_TABLE_COMPAT` in the header.
        load(BPF_B, TABLE_OFFSET),
        insn(BPF_JMP | BPF_JEQ | BPF_K, RT_TABLE_COMPAT, [0, 1]),
        pass(u32::MAX),
        pass(0),
    ]
}

/// Subscribes to notifications about routing rules, the encryption routing table and WireGuard-like
/// devices, in the network namespace of the calling thread.
pub(crate) fn subscribe() -> io::Result<Events> {
    Events::subscribe(NETLINK_ROUTE, &GROUPS, |it| attach_filter(it.as_fd(), &mut event_filter()))
}

/// Computes when the next reconciliation is due. Does no I/O.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    pub(crate) due: Instant,
    /// Whether notifications can be ignored until `due`.
    pub(crate) ignores_events: bool,
    /// Duration of the last reconciliation.
    last_duration: Duration,
    /// Number of consecutive reconciliations that had to repair something.
    repair_streak: u32,
}

impl Schedule {
    /// Creates a schedule whose first reconciliation is due immediately.
    pub(crate) fn new(now: Instant) -> Self {
        Self { due: now, ignores_events: true, last_duration: Duration::ZERO, repair_streak: 0 }
    }

    /// Schedules a reconciliation shortly after an external change. The delay keeps reconciliation
    /// below 10% of the time, and backs off while other software keeps undoing the repairs.
    pub(crate) fn on_change(&mut self, now: Instant) {
        let wait =
            debounce_delay(self.repair_streak).max(self.last_duration * 9).min(MAX_DEBOUNCE_DELAY);
        self.due = self.due.min(now + wait);
        self.ignores_events = true;
    }

    /// Records a reconciliation that took `elapsed`. Without a change, the next one is due after
    /// `delay`. `futile` means that reconciling sooner would not help, so netlink notifications are
    /// ignored until then.
    pub(crate) fn on_finished(
        &mut self,
        now: Instant,
        (elapsed, repaired): (Duration, bool),
        (delay, futile): (Duration, bool),
    ) {
        (self.due, self.ignores_events, self.last_duration) = (now + delay, futile, elapsed);
        self.repair_streak = if repaired { self.repair_streak + 1 } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_testkit::Ns;

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn only_changes_that_affect_encryption_are_reported() {
        let ns = Ns::new("events");
        ns.sh(
            "ip link add eth0 type veth peer name far && ip link set eth0 up && ip link set far up",
        );
        let mut events = ns.run(|| subscribe().unwrap());
        let mut notified = |change: &str| {
            ns.sh(change);
            events.drain(&[1], |_, _| true)
        };
        assert!(!notified(
            "ip route add 192.0.2.0/24 dev eth0 && ip route del 192.0.2.0/24 dev eth0"
        ));
        assert!(!notified(
            "ip link add eth1 type veth peer name eth2 && ip link set eth1 up && ip link del eth1"
        ));
        assert!(!notified("ip neigh replace 192.0.2.9 lladdr 02:00:00:00:00:09 dev eth0"));
        for family in ["-4", "-6"] {
            assert!(notified(&format!("ip {family} rule add priority 117 lookup 6784")));
            assert!(notified(&format!("ip {family} rule del priority 117")));
        }
        assert!(notified("ip route add 192.0.2.7/32 dev eth0 table 6784"));
        assert!(notified("ip route flush table 6784"));
    }

    #[test]
    fn repairs_are_prompt_but_back_off_when_repeatedly_undone() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let millis = Duration::from_millis;
        let mut schedule = Schedule::new(start);
        assert!(schedule.due == start && schedule.ignores_events);
        schedule.on_finished(start, (millis(1), false), (second, false));
        assert!(schedule.due == start + second && !schedule.ignores_events);
        schedule.on_change(start);
        assert!(schedule.due == start + millis(20) && schedule.ignores_events);
        for _ in 0..9 {
            schedule.on_finished(start, (millis(1), true), (second, false));
        }
        schedule.on_change(start);
        assert_eq!(schedule.due, start + MAX_DEBOUNCE_DELAY);
        // A slow reconciliation, as with thousands of peers.
        schedule.on_finished(start, (millis(50), false), (second * 10, false));
        schedule.on_change(start);
        assert_eq!(schedule.due, start + millis(450));
        schedule.on_finished(start, (millis(1), false), (second * 30, true));
        assert!(schedule.ignores_events, "this kernel has no WireGuard");
    }
}
