//! Names, numbers and limits that are shared between components.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::Family;

/// UDP port of the QUIC mesh. Same number as Weave Net's control port.
pub const MESH_PORT: u16 = 6783;
/// UDP port of VXLAN. Same number as Weave Net's fast datapath port.
pub const VXLAN_PORT: u16 = 6784;
/// UDP port that echoes overlay probes. It is bound only to the node's own overlay address. The canary
/// answers TCP and UDP on the same port of its address, and its listeners on the host have this TCP port.
pub const PROBE_PORT: u16 = 6785;
/// Source ports of the canary's first attempts. Their leading bits differ from those of Linux's default
/// ephemeral ports, which makes them cheap to match.
pub const CANARY_PORTS: RangeInclusive<u16> = 62_000..=63_499;
/// Source ports of the canary's retries.
pub const CANARY_RETRY_PORTS: RangeInclusive<u16> = 63_500..=64_999;
/// All source ports that the canary uses.
pub const ALL_CANARY_PORTS: RangeInclusive<u16> = *CANARY_PORTS.start()..=*CANARY_RETRY_PORTS.end();
/// The TCP discard port. Nodes and pods rarely listen on it, so their kernel replies with a reset.
pub const CLOSED_PORT: u16 = 9;
/// UDP port of WireGuard between the nodes.
pub const ENCRYPTION_PORT: u16 = 6786;
/// Address at which the agent serves IPAM to this node's CNI plugin.
pub const HTTP_ADDR: &str = "127.0.0.1:6784";
/// Address at which the agent serves Prometheus metrics.
pub const METRICS_ADDR: &str = "[::]:6782";
/// ALPN protocol of the mesh.
pub const ALPN: &[u8] = b"weft/1";
/// The overlay's only VXLAN network identifier (24 bits). weft has no assigned value.
pub const VNI: u32 = 6784;
/// VNI of packets that bypass a failing tunnel through a third node, while they travel to that
/// relay node.
pub const RELAY_VNI: u32 = 6785;

/// Pod CIDR when `IPALLOC_RANGE` is not set.
pub const DEFAULT_RANGE: &str = "10.32.0.0/12";
/// Default state directory, which holds the identity, the consensus log and the ledger replica. It
/// survives reboots.
pub const STATE_DIR: &str = "/var/lib/weft";
/// Default run directory, which holds the leases and the token. Like the pods, it does not survive
/// a reboot.
pub const RUN_DIR: &str = "/run/weft";
/// File name of the lease store, in the run directory.
pub const LEASES_FILE: &str = "leases.json";
/// File name of the local API token, in the run directory (mode 0600, 64 hex digits and a newline).
pub const TOKEN_FILE: &str = "token";
/// Unix socket of the local API, in the run directory (mode 0600). The CNI plugin connects to it.
pub const SOCKET_FILE: &str = "agent.sock";
/// The socket of `weft-driver`, where Docker looks for the plugin `weft`.
pub const DRIVER_SOCKET: &str = "/run/docker/plugins/weft.sock";
/// The bridge on which Docker gives a container a second interface, for egress traffic and published ports.
pub const DOCKER_GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The tc priority of the filters with which `weft-driver` translates a container's address. They precede the fast path's.
pub const GATEWAY_FILTER_PRIORITY: u32 = 6783;
/// File in the run directory with a condition that `weft-driver` has found, for the agent's status.
pub const DRIVER_CONDITION_FILE: &str = "docker-condition.json";
/// Marker file in the run directory. The CNI plugin writes it when the agent reports that it is
/// ready.
pub const READY_FILE: &str = "ready";
/// Subdirectory of the run directory in which the CNI plugin records each DEL that arrived while
/// the agent was down.
pub const RELEASED_DIR: &str = "released";
/// Subdirectory of the run directory in which the netavark plugin records each interface of a podman
/// container that needs the resolver, as `ID.json`.
pub const PODMAN_RESOLVERS_DIR: &str = "podman-resolvers";
/// File in the run directory with the eBPF programs that the agent lacks permission to load, so
/// that the CNI plugin loads them.
pub const BPF_REQUEST_FILE: &str = "bpf.request";
/// Socket in the run directory over which the CNI plugin passes the loaded programs to the agent.
pub const BPF_SOCKET_FILE: &str = "bpf.sock";

/// Name of the bridge, which holds the node's own overlay addresses and has no ports.
pub const BRIDGE: &str = "weft";
/// Name of the VXLAN device.
pub const VXLAN: &str = "weft-vx";
/// Name of the WireGuard device. It must not start with `weft`: the rules that block pods from the
/// tunnel port match that prefix, and decrypted packets arrive on this device.
pub const WIREGUARD: &str = "wg-weft";
/// The interface to which kube-proxy in IPVS mode assigns all addresses of Services.
pub const IPVS_DEVICE: &str = "kube-ipvs0";
/// Name prefix of every host-side veth.
pub const VETH_PREFIX: &str = "weft";
/// Name of the canary's host-side veth. Firewall rules for `weft*` match it, as they match a pod's.
pub const CANARY_VETH: &str = "weft-canary";
/// Name of the canary's own end of that veth pair.
pub const CANARY_POD_VETH: &str = "weft-canary-pod";
/// Device group of all host-side veths. Rules use it to match traffic from pods.
pub const POD_GROUP: u32 = 0x7765_6601;
/// weft's value for `rtm_protocol` and `nda_protocol`. The reconciler uses it to recognize its own
/// entries.
pub const RT_PROTOCOL: u8 = 117;
/// The `rtm_protocol` of `weft-driver`'s routes on the host. The agent would delete them if they had its own.
pub const DRIVER_RT_PROTOCOL: u8 = 118;
/// The `suppress_ifgroup` value that identifies weft's routing rules on a node. No device is in this
/// group, so it has no effect on routing.
pub const RULE_TAG_GROUP: u32 = 117_117_117;
/// Routing table with the routes through the WireGuard device.
pub const ENCRYPTION_TABLE: u32 = 6784;
/// Priority of the routing rule that sends tunnel packets to [`ENCRYPTION_TABLE`]. If other
/// software has rules with a lower number, weft uses one less than the lowest of those.
pub const ENCRYPTION_RULE_PRIORITY: u32 = 117;
/// The first of the load balancer's 256 routing tables.
pub const FIRST_BALANCER_TABLE: u32 = 6785;
/// Priority of the load balancer's routing rules. Some have the next one.
pub const BALANCER_RULE_PRIORITY: u32 = 118;

/// IPv4 gateway of every pod. It is link-local, and a permanent neighbor entry maps it to the
/// bridge's MAC, which the host-side veths also have.
pub const POD_GATEWAY4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
/// IPv6 gateway of every pod.
pub const POD_GATEWAY6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0x77, 0x6566, 0x7402);

/// The ID under which a node's own overlay address is leased, in place of a container ID. The name
/// comes from Weave Net.
pub const EXPOSE_ID: &str = "weave:expose";

/// Bytes VXLAN adds on an IPv4 underlay: Ethernet 14, IPv4 20, UDP 8, VXLAN 8.
pub const OVERHEAD4: u32 = 50;
/// Bytes VXLAN adds on an IPv6 underlay.
pub const OVERHEAD6: u32 = 70;
/// Bytes WireGuard adds on an IPv4 underlay: IPv4 20, UDP 8, WireGuard 32.
pub const ENCRYPTION_OVERHEAD4: u32 = 60;
/// Bytes WireGuard adds on an IPv6 underlay.
pub const ENCRYPTION_OVERHEAD6: u32 = 80;
/// Minimum overlay MTU if pods or nodes use IPv6 (RFC 8200 section 5).
pub const MIN_MTU: u32 = 1280;
/// Minimum overlay MTU if neither pods nor nodes use IPv6: the size that every IPv4 host must
/// accept (RFC 791).
pub const MIN_MTU4: u32 = 576;

/// How long the agent may keep the CNI plugin waiting for an address before it responds with "try
/// again later".
pub const ADD_TIMEOUT: Duration = Duration::from_secs(20);
/// Upper bound on the duration of an ADD. After this time, it has finished or its plugin was
/// killed.
pub const MAX_ADD_DURATION: Duration = ADD_TIMEOUT.saturating_add(Duration::from_secs(5));
/// Total timeout of CNI STATUS. Runtimes poll it without a timeout of their own.
pub const CNI_STATUS_TIMEOUT: Duration = Duration::from_millis(200);

/// Computes a 64-bit FNV-1a hash, for names that must be identical in every binary and need not be
/// secret. Each part is followed by a separator byte, so that part boundaries affect the hash.
pub fn fnv64(parts: &[&[u8]]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for part in parts {
        for byte in part.iter().chain(&[0xff]) {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
    hash
}

/// Returns the name of an attachment's host-side veth: `weft` followed by 11 base-32 digits (55
/// bits) of a hash of the container ID and interface name. That is 15 bytes, the kernel's maximum
/// (`IFNAMSIZ - 1`).
pub fn host_ifname(container_id: &str, ifname: &str) -> String {
    const DIGITS: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";
    let mut hash = fnv64(&[container_id.as_bytes(), ifname.as_bytes()]);
    let mut name = String::from(VETH_PREFIX);
    for _ in 0..11 {
        name.push(char::from(DIGITS[(hash & 31) as usize]));
        hash >>= 5;
    }
    name
}

/// Returns true if [`host_ifname`] could have produced `name`, which excludes the bridge and the
/// VXLAN device.
pub fn is_host_ifname(name: &str) -> bool {
    name.len() == 15
        && name
            .strip_prefix(VETH_PREFIX)
            .is_some_and(|rest| rest.bytes().all(|b| matches!(b, b'a'..=b'z' | b'2'..=b'7')))
}

/// Returns the MAC of the bridge and of every host-side veth, which is the gateway MAC of all pods
/// on a node. It is derived from the node name, so it only changes if the name does.
pub fn bridge_mac(node_name: &str) -> [u8; 6] {
    local_mac(0x0a, fnv64(&[b"bridge", node_name.as_bytes()]))
}

/// Returns the MAC of a pod's interface. It is derived from the address, so a neighbor entry can be
/// created before the interface exists.
pub fn pod_mac(address: IpAddr) -> [u8; 6] {
    match address {
        IpAddr::V4(v4) => {
            let [a, b, c, d] = v4.octets();
            [0x0a, 0x58, a, b, c, d]
        }
        IpAddr::V6(v6) => local_mac(0x0e, fnv64(&[b"pod", &v6.octets()])),
    }
}

/// Returns the MAC of a node's `weft-vx`, derived from its node ID. Nodes cannot share one MAC,
/// because the kernel drops a tunneled frame whose source is the device's own MAC.
pub fn vxlan_mac(node: &[u8; 16]) -> [u8; 6] {
    local_mac(0x0e, fnv64(&[b"vxlan", node]))
}

/// Returns the gateway on `weft-vx` that represents a VTEP. For IPv4 over IPv4 it is the VTEP's
/// address, and otherwise a link-local address derived from it.
pub fn vxlan_gateway(vtep: IpAddr, route: Family) -> IpAddr {
    match vtep {
        IpAddr::V4(_) if route == Family::V4 => vtep,
        IpAddr::V4(v4) => link_local(fnv64(&[b"vtep", &v4.octets()])),
        IpAddr::V6(v6) => link_local(fnv64(&[b"vtep", &v6.octets()])),
    }
}

/// Returns the address that represents a node behind NAT, whose real address may not be unique. It
/// is in the reserved range 244.0.0.0/6 and appears only inside encrypted packets.
pub fn virtual_address(node: &[u8; 16]) -> IpAddr {
    let hash = fnv64(&[b"nat", node]);
    Ipv4Addr::from(244 << 24 | (hash >> 38) as u32).into()
}

fn link_local(hash: u64) -> IpAddr {
    Ipv6Addr::from((0xfe80_u128 << 112) | u128::from(hash)).into()
}

fn local_mac(first: u8, hash: u64) -> [u8; 6] {
    let b = hash.to_be_bytes();
    [first, b[3], b[4], b[5], b[6], b[7]]
}

/// Formats a MAC in the usual notation, `0a:58:…`.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

/// Parses the output of [`format_mac`], in upper or lower case.
pub fn parse_mac(text: &str) -> Option<[u8; 6]> {
    let mut mac = [0; 6];
    let mut bytes = text.split(':');
    for byte in &mut mac {
        // `from_str_radix` also accepts a sign.
        let digits = bytes.next().filter(|digits| digits.len() == 2 && !digits.starts_with('+'))?;
        *byte = u8::from_str_radix(digits, 16).ok()?;
    }
    bytes.next().is_none().then_some(mac)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_ifnames_fit_and_are_distinct() {
        let name = host_ifname("0123456789abcdef", "eth0");
        assert_eq!(name.len(), 15);
        assert!(is_host_ifname(&name));
        assert!(!is_host_ifname(BRIDGE) && !is_host_ifname(VXLAN));
        assert_ne!(name, host_ifname("0123456789abcdef", "eth1"));
        assert_ne!(host_ifname("ab", "c"), host_ifname("a", "bc"));
    }

    #[test]
    fn macs_are_local_unicast() {
        let pod = pod_mac("10.32.0.1".parse().unwrap());
        for mac in [bridge_mac("n1"), pod, vxlan_mac(&[7; 16])] {
            assert_eq!(mac[0] & 3, 2);
        }
        assert_eq!(format_mac(pod_mac("10.32.0.1".parse().unwrap())), "0a:58:0a:20:00:01");
        assert_eq!(parse_mac("0A:58:0a:20:00:01"), Some([0x0a, 0x58, 0x0a, 0x20, 0, 1]));
        for wrong in [
            "",
            "0a:58:0a:20:00",
            "0a:58:0a:20:00:01:02",
            "a:58:0a:20:00:01",
            "0g:00:00:00:00:00",
            "0a:58:0a:20:00:+1",
        ] {
            assert_eq!(parse_mac(wrong), None, "{wrong}");
        }
    }
}
