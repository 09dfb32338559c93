//! Reads the host settings that decide whether eBPF programs may do the VXLAN device's work.

use std::io;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;

use nix::libc;
use weft_netlink::codec::ifname;
use weft_netlink::sysctl;
use weft_proto::names::VXLAN;

use super::uapi::ETHTOOL_GTXCSUM;
use crate::foreign::observers::{captured_devices, has_nfqueue_reader};

/// What the programs must know to bypass the VXLAN device.
#[derive(Debug)]
pub(super) struct TunnelBypass {
    pub(super) ifindex: u32,
    /// The UDP source ports of the outer packets. `None` if the device must build those packets. The
    /// uplink's programs then still forward the connections that use no tunnel.
    pub(super) source_ports: Option<RangeInclusive<u16>>,
}

impl TunnelBypass {
    /// Returns `None` while a packet capture runs on the VXLAN device, which has this ifindex, or while
    /// another program reads an NFQUEUE, to which the host may send the outer packets.
    pub(super) fn detect(ifindex: u32, own_queue: Option<u16>) -> Option<Self> {
        // Operators disable the offload if their NIC computes wrong checksums inside a tunnel.
        let is_possible = has_checksum_offload(VXLAN).unwrap_or(false) && !has_per_flow_ecmp();
        let source_ports = read_local_port_range().filter(|_| is_possible);
        let is_observed = captured_devices().contains(&ifindex) || has_nfqueue_reader(own_queue);
        (!is_observed).then_some(Self { ifindex, source_ports })
    }
}

fn read_sysctl(path: &str) -> Option<String> {
    sysctl::read([path.to_owned()]).into_values().next()
}

/// Returns whether the flows to one peer may have different next hops.
fn has_per_flow_ecmp() -> bool {
    read_sysctl("net/ipv4/fib_multipath_hash_policy").is_some_and(|policy| policy != "0")
}

/// Returns the range from which the VXLAN device takes its UDP source ports.
fn read_local_port_range() -> Option<RangeInclusive<u16>> {
    let text = read_sysctl("net/ipv4/ip_local_port_range")?;
    let mut ports = text.split_whitespace().flat_map(str::parse);
    Some(ports.next()?..=ports.next()?)
}

/// Returns the setting `tx-checksumming` of `ethtool`.
#[allow(unsafe_code, reason = "there is no safe API for SIOCETHTOOL")]
fn has_checksum_offload(device: &str) -> io::Result<bool> {
    // `struct ethtool_value` has the command and its result.
    let mut value = [ETHTOOL_GTXCSUM, 0];
    let mut request = libc::ifreq {
        ifr_name: ifname(device).map(|byte| libc::c_char::from_ne_bytes([byte])),
        ifr_ifru: libc::__c_anonymous_ifr_ifru { ifru_data: value.as_mut_ptr().cast() },
    };
    let socket = UnixDatagram::unbound()?;
    // SAFETY: `request` and `value` outlive the call, and have the layouts that this command expects.
    let result =
        unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut request) };
    nix::errno::Errno::result(result)?;
    Ok(value[1] != 0)
}
