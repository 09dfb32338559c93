//! Memory layouts: offsets in a frame, in a flow table entry, and in the programs' shared state.
#![allow(missing_docs, reason = "offsets are named after their fields")]

use std::time::Duration;

use weft_proto::Family;

/// Lifetime of a flow entry. After it, one packet of the flow takes the slow path, so that the
/// conntrack entry does not expire and rules of other software take effect.
pub const FLOW_TTL: Duration = Duration::from_secs(10);

/// Time for which a flow bypasses the VXLAN device after one of its packets has passed through it.
/// It is short so that routes, neighbors and the host firewall apply to the outer packets almost
/// immediately, and so that the rules that track which tunnels are in use see enough packets.
pub const TUNNEL_BYPASS_TTL: Duration = Duration::from_millis(50);

/// The longest frame that bypasses the VXLAN device. For longer frames, the device's GRO gains more
/// than the device costs.
pub const MAX_BYPASS_LEN: i32 = 1024;

/// Log2 of the number of flow table entries. Each direction of a connection needs one. The table
/// takes 4 MB of kernel memory for IPv4, and 5.5 MB for IPv6. The hash of a flow's key selects a
/// single slot; if that slot is in use, the flow stays on the slow path.
pub const TABLE_BITS: i32 = 15;

/// Offsets of the 64-bit fields in the state that the eBPF programs share with the agent. Times are
/// in nanoseconds.
#[derive(Debug, Clone, Copy)]
#[repr(i16)]
pub enum StateField {
    /// Only flows learned after this time are valid.
    ValidFrom = 0,
    /// Only flows learned up to this time are valid.
    ValidUntil = 8,
    /// The MTU of the tunnel, which excludes the Ethernet header.
    TunnelMtu = 16,
    /// When a flow was last learned.
    LastLearned = 24,
    /// The ifindex of the VXLAN device while packets may bypass it, otherwise 0.
    TunnelIfindex = 32,
    /// The smallest MTU of the pods on this node.
    PodMtu = 40,
}
pub const STATE_SIZE: u32 = 48;

/// Offsets in a frame without a VLAN tag or IP options.
pub const ETHERTYPE_OFFSET: i16 = 12;
pub const IP_OFFSET: i16 = 14;
/// Offsets of the IPv4 header's fragment field and checksum.
pub const IP_FRAG_OFFSET: i16 = 20;
pub const IP_CSUM_OFFSET: i16 = 24;

/// Length of the outer headers of an IPv4 tunnel: Ethernet, IP, UDP and VXLAN.
pub const OUTER_LEN: i16 = 50;

/// Flag in the ifindex field of a flow table key that marks a UDP flow. No real ifindex has this
/// bit.
pub const UDP_BIT: i32 = i32::MIN;

/// Where the packets of a flow are sent.
#[derive(Debug, Clone, Copy)]
#[repr(i32)]
pub enum NextHop {
    Pod = 0,
    /// Into the tunnel, to the endpoint that a route lookup yields.
    Routed = 1,
    /// Into the tunnel, to the IPv4 or IPv6 endpoint that is stored in the entry.
    Tunnel4 = 4,
    Tunnel6 = 6,
}

/// The offsets and sizes that depend on the IP family.
///
/// A flow entry starts with two *tuples*, each with source address, destination address, ports and
/// ifindex. The first is the key, and describes packets at ingress. The second describes them at
/// egress, and differs only in the ifindex.
#[derive(Debug, Clone, Copy)]
pub struct Layout {
    pub family: Family,
    pub hop_limit: i16,
    pub protocol: i16,
    /// Frame offset of the source address. The destination address and then the ports follow it.
    pub source: i16,
    /// Combined length of both addresses.
    pub addrs_len: i16,
}

impl Layout {
    pub const fn of(family: Family) -> Self {
        match family {
            Family::V4 => Self { family, hop_limit: 22, protocol: 23, source: 26, addrs_len: 8 },
            Family::V6 => Self { family, hop_limit: 21, protocol: 20, source: 22, addrs_len: 32 },
        }
    }

    /// Offset of the TCP or UDP ports in a frame.
    pub const fn ports(self) -> i16 {
        self.source + self.addrs_len
    }

    pub const fn tcp_flags(self) -> i16 {
        self.ports() + 13
    }

    pub const fn tcp_checksum(self) -> i16 {
        self.ports() + 16
    }

    pub const fn udp_checksum(self) -> i16 {
        self.ports() + 6
    }

    /// Offset of the ifindex within a flow tuple (addresses, ports and ifindex).
    pub const fn ifindex(self) -> i16 {
        self.addrs_len + 4
    }

    /// Length of a flow tuple (addresses, ports and ifindex), which is also the offset of the
    /// second tuple in a flow table entry.
    pub const fn tuple_len(self) -> i16 {
        self.addrs_len + 8
    }

    /// Offset in a flow table entry of the destination and source MACs.
    pub const fn macs(self) -> i16 {
        2 * self.tuple_len()
    }

    /// Offset in a flow table entry of the [`NextHop`], which takes four bytes.
    pub const fn next_hop(self) -> i16 {
        self.macs() + 12
    }

    /// Offset in a flow table entry of the remote tunnel endpoint, in the format of
    /// `struct bpf_tunnel_key`.
    pub const fn remote(self) -> i16 {
        self.macs() + 16
    }

    /// Offset in a flow table entry of the time at which the flow was learned.
    pub const fn learned_at(self) -> i16 {
        self.remote() + 16
    }

    /// Offset in a flow table entry of a hash of all preceding fields. CPUs write entries without a
    /// lock; a partially written entry does not match its hash, and is ignored.
    pub const fn entry_hash(self) -> i16 {
        self.learned_at() + 8
    }

    /// Offset in a flow table entry of 24 bytes of tunnel state. For a flow into the tunnel, they
    /// hold the learned outer header fields and the egress ifindex. For a flow out of the tunnel,
    /// they hold the time of the last packet that only the VXLAN device may decapsulate.
    pub const fn outer(self) -> i16 {
        self.entry_hash() + 8
    }

    /// Offset in a flow table entry of the time at which a packet last passed through the VXLAN
    /// device. For a flow into the tunnel, it is XORed with a hash of `entry_hash` and `outer`, so
    /// it does not decode to a recent time if those are partially written or belong to another
    /// flow.
    pub const fn vxlan_seen_at(self) -> i16 {
        self.outer() + 24
    }

    /// Offset in a flow table entry of the count of bytes that took the fast path, counted as
    /// conntrack would.
    pub const fn bytes(self) -> i16 {
        self.vxlan_seen_at() + 8
    }

    /// Length of a flow table entry in bytes.
    pub const fn entry_len(self) -> i16 {
        self.bytes() + 8
    }
}

/// Returns the EtherType of an IP family.
pub const fn ethertype(family: Family) -> u16 {
    match family {
        Family::V4 => 0x0800,
        Family::V6 => 0x86dd,
    }
}

/// Converts a duration to nanoseconds, the programs' unit of time.
pub fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
