//! Where things are: in a frame, in an entry of the table of flows, in the programs' state.

use std::time::Duration;

use weft_proto::Family;

/// An entry counts for so long. Then its flow takes the ordinary way once: connection tracking must
/// not forget it, and rules that others have made take effect.
pub(super) const FRESH: Duration = Duration::from_secs(10);

/// Packets skip the tunnel's device for so long after one of their flow has passed it. So routes,
/// neighbours and the host's firewall hold for the outer packets as good as at once, and the rules that
/// note which tunnels are in use see enough of them.
pub(super) const OUTER_FRESH: Duration = Duration::from_millis(50);

/// The longest frame that skips the tunnel's device. Longer ones gain more from it than it costs: it
/// joins those that arrive in a row (GRO).
pub(super) const SMALL: i32 = 1024;

/// The table has 2 to the power of this entries, one for each direction of a connection: 4 MB of the
/// kernel's memory for IPv4, 5.5 MB for IPv6. A flow has one place in it, by a hash of its key. Where
/// that is in use, the flow keeps to the ordinary way.
pub(super) const TABLE_BITS: i32 = 15;

/// The programs' state: numbers of eight bytes, times in nanoseconds.
#[derive(Debug, Clone, Copy)]
#[repr(i16)]
pub(super) enum State {
    /// Only what is learned after this counts,
    Since = 0,
    /// and up to this.
    Until = 8,
    /// The largest packet, without the frame's header, for the tunnel.
    Mtu = 16,
    /// When a flow was learned last.
    Learned = 24,
    /// The index of the tunnel's device while packets may skip it, else 0.
    Tunnel = 32,
    /// The smallest MTU of the pods on this node.
    PodMtu = 40,
}
pub(super) const STATE_SIZE: u32 = 48;

/// Bytes of a frame without VLAN tag and IP options.
pub(super) const ETHERTYPE: i16 = 12;
pub(super) const IP: i16 = 14;
/// Of IPv4.
pub(super) const FRAGMENT: i16 = 20;
pub(super) const CHECKSUM: i16 = 24;

/// Bytes that a tunnel over IPv4 adds to a frame: Ethernet, IP, UDP and VXLAN.
pub(super) const OUTER: i16 = 50;

/// In the device of a key: the flow is of UDP. No index has this bit.
pub(super) const UDP_BIT: i32 = i32::MIN;

/// How a flow goes on.
#[derive(Debug, Clone, Copy)]
#[repr(i32)]
pub(super) enum Way {
    Pod = 0,
    /// Into the tunnel that the routes name.
    Routed = 1,
    /// Into the tunnel that the entry names, by the IP version of its ends.
    Tunnel4 = 4,
    Tunnel6 = 6,
}

/// The places that depend on the IP family.
///
/// An entry begins with two *tuples*: source, destination, their ports, and a device. The first is the
/// key, as packets come in; the second is how they leave, and differs only in the device.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    pub(super) family: Family,
    pub(super) hop_limit: i16,
    pub(super) protocol: i16,
    /// The destination follows it, and then the ports.
    pub(super) source: i16,
    /// Bytes of both addresses.
    pub(super) addresses: i16,
}

impl Layout {
    pub(super) const fn of(family: Family) -> Self {
        match family {
            Family::V4 => Self { family, hop_limit: 22, protocol: 23, source: 26, addresses: 8 },
            Family::V6 => Self { family, hop_limit: 21, protocol: 20, source: 22, addresses: 32 },
        }
    }

    /// In a frame.
    pub(super) const fn ports(self) -> i16 {
        self.source + self.addresses
    }

    pub(super) const fn tcp_flags(self) -> i16 {
        self.ports() + 13
    }

    pub(super) const fn tcp_checksum(self) -> i16 {
        self.ports() + 16
    }

    pub(super) const fn udp_checksum(self) -> i16 {
        self.ports() + 6
    }

    /// In a tuple.
    pub(super) const fn device(self) -> i16 {
        self.addresses + 4
    }

    /// Bytes of a tuple, and so the place of the second one.
    pub(super) const fn tuple(self) -> i16 {
        self.addresses + 8
    }

    /// Destination and source MAC.
    pub(super) const fn macs(self) -> i16 {
        2 * self.tuple()
    }

    /// Four bytes: a [`Way`].
    pub(super) const fn way(self) -> i16 {
        self.macs() + 12
    }

    /// The other end of the tunnel, as in `struct bpf_tunnel_key`.
    pub(super) const fn remote(self) -> i16 {
        self.macs() + 16
    }

    /// When the flow was learned.
    pub(super) const fn learned(self) -> i16 {
        self.remote() + 16
    }

    /// A hash of all before it. Processors write entries without a lock: one that is half written
    /// has another hash, and does not count.
    pub(super) const fn check(self) -> i16 {
        self.learned() + 8
    }

    /// Of a flow into the tunnel, 24 bytes: what its outer headers had, and the device they left by.
    /// Of one out of it: when it last had a packet that only the tunnel's device may unpack.
    pub(super) const fn outer(self) -> i16 {
        self.check() + 8
    }

    /// When a packet last passed the tunnel's device. Of a flow into the tunnel it is XORed with a hash
    /// of `check` and `outer`: if those are half written, or another flow's, it is no recent time.
    pub(super) const fn passed(self) -> i16 {
        self.outer() + 24
    }

    /// Bytes that have taken the fast path, counted as connection tracking does.
    pub(super) const fn bytes(self) -> i16 {
        self.passed() + 8
    }

    /// Bytes of an entry.
    pub(super) const fn entry(self) -> i16 {
        self.bytes() + 8
    }
}

/// The type of frames with packets of a family.
pub(super) const fn ethertype(family: Family) -> u16 {
    match family {
        Family::V4 => 0x0800,
        Family::V6 => 0x86dd,
    }
}

/// A time as the programs count it.
pub(super) fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
