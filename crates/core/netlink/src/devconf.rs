//! Per-device IP parameters (devconf), read and written as attributes of the link. Unlike
//! `/proc/sys`, this needs no file access per device, which matters with thousands of devices.

use crate::codec::{Writer, attr, u32_at};
use crate::uapi::*;

/// IPv4 parameters of host-side veths. The CNI plugin sets them, and the agent checks that they
/// stay unchanged.
const POD_DEVCONF: [(u16, u32); 3] = [
    // Hardened nodes disable forwarding on new links.
    (IPV4_DEVCONF_FORWARDING, 1),
    // The agent's rules validate source addresses without a route lookup per packet.
    (IPV4_DEVCONF_RP_FILTER, 0),
    // Ignores all requests: the node would create a neighbor entry for every sender that it replies
    // to, and a pod knows its gateway's MAC without ARP.
    (IPV4_DEVCONF_ARP_IGNORE, 8),
];

/// The devconf parameters of a device that weft depends on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DevConf {
    /// IPv4 `forwarding`: packets that arrive on the device are forwarded.
    pub forwards: bool,
    /// IPv4 `route_localnet`: 127.0.0.0/8 is routed like any other address.
    pub local_net: bool,
    /// IPv4 `arp_ignore`: ARP requests get no reply, and create no neighbor entry for the sender.
    pub ignores_arp: bool,
    /// IPv4 `rp_filter`: the source of each packet is checked against the routes.
    pub rp_filter: bool,
    /// IPv6 `accept_ra`: router advertisements are accepted.
    pub accepts_ra: bool,
}

/// Parses [`IFLA_AF_SPEC`]. If the device lacks an address family, its parameters are false.
pub fn read(spec: &[u8]) -> DevConf {
    let numbers = |family: u8, kind| attr(spec, family.into()).and_then(|all| attr(all, kind));
    let value = |numbers: Option<&[u8]>, at: usize| {
        numbers.and_then(|all| u32_at(all, 4 * at)).unwrap_or_default()
    };
    let inet = numbers(AF_INET, IFLA_INET_CONF);
    // IPv4 parameters count from one, IPv6 parameters from zero.
    let ipv4 = |number: u16| value(inet, usize::from(number) - 1);
    DevConf {
        forwards: ipv4(IPV4_DEVCONF_FORWARDING) != 0,
        local_net: ipv4(IPV4_DEVCONF_ROUTE_LOCALNET) != 0,
        ignores_arp: POD_DEVCONF
            .contains(&(IPV4_DEVCONF_ARP_IGNORE, ipv4(IPV4_DEVCONF_ARP_IGNORE))),
        rp_filter: ipv4(IPV4_DEVCONF_RP_FILTER) != 0,
        accepts_ra: value(numbers(AF_INET6, IFLA_INET6_CONF), DEVCONF_ACCEPT_RA) != 0,
    }
}

/// Writes the IPv4 parameters of a pod's host-side veth, the same ones that the plugin sets.
/// `local_net` is the value of `route_localnet`, which lets host ports work on 127.0.0.1.
pub fn write(w: &mut Writer, local_net: bool) {
    write_all(w, POD_DEVCONF.into_iter().chain([(IPV4_DEVCONF_ROUTE_LOCALNET, local_net.into())]));
}

/// Like [`write()`], but enables proxy ARP, for a pod that another CNI plugin set up. Such a pod
/// sends ARP requests for its gateway and for the pods that shared its bridge, and must get the
/// node's MAC in reply.
pub fn write_with_proxy_arp(w: &mut Writer, local_net: bool) {
    let others = POD_DEVCONF.into_iter().filter(|(kind, _)| *kind != IPV4_DEVCONF_ARP_IGNORE);
    write_all(
        w,
        others.chain(PROXY_ARP_CONF).chain([(IPV4_DEVCONF_ROUTE_LOCALNET, local_net.into())]),
    );
}

/// Makes a device answer ARP requests for any address that the node owns or has a route to.
const PROXY_ARP_CONF: [(u16, u32); 2] = [(IPV4_DEVCONF_ARP_IGNORE, 0), (IPV4_DEVCONF_PROXY_ARP, 1)];

/// Turns proxy ARP on or off, and clears `arp_ignore`. Other parameters are unchanged.
pub fn write_proxy_arp(w: &mut Writer, on: bool) {
    write_all(w, PROXY_ARP_CONF.into_iter().map(|(kind, value)| (kind, value * u32::from(on))));
}

/// Enables proxy ARP for local pods only, on a device that also leads to pods of other nodes. The
/// kernel does not proxy addresses that are routed through a device with an [unknown
/// medium](UNKNOWN_MEDIUM). `rp_filter` becomes loose, because replies may leave through another
/// device.
pub fn write_local_proxy_arp(w: &mut Writer) {
    const LOOSE: u32 = 2;
    write_all(
        w,
        PROXY_ARP_CONF
            .into_iter()
            .chain([(IPV4_DEVCONF_MEDIUM_ID, 1), (IPV4_DEVCONF_RP_FILTER, LOOSE)]),
    );
}

/// The `medium_id` that excludes a device's routes from proxy ARP; see [`write_local_proxy_arp`].
pub const UNKNOWN_MEDIUM: &str = "-1";

fn write_all(w: &mut Writer, values: impl Iterator<Item = (u16, u32)>) {
    w.nest(IFLA_AF_SPEC, |w| {
        w.nest(AF_INET.into(), |w| {
            w.nest(IFLA_INET_CONF, |w| values.for_each(|(kind, value)| w.attr_u32(kind, value)));
        });
    });
}

/// Disables a device's IPv6 link-local address.
pub fn write_no_link_local(w: &mut Writer) {
    let mode = |w: &mut Writer| w.attr_u8(IFLA_INET6_ADDR_GEN_MODE, IN6_ADDR_GEN_MODE_NONE);
    w.nest(IFLA_AF_SPEC, |w| w.nest(AF_INET6.into(), mode));
}

#[cfg(test)]
mod tests {
    use weft_testkit::Ns;

    use super::*;
    use crate::route::{self, Link};
    use crate::socket::NetlinkSocket;
    use crate::sysctl;

    fn read_loopback_conf(socket: &mut NetlinkSocket) -> Option<DevConf> {
        Some(socket.query(&route::get_link(LOOPBACK_IFINDEX), Link::parse).ok()?.pop()?.conf)
    }

    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn parameter_indexes_match_the_kernel() {
        let ns = Ns::new("devconf");
        ns.run(|| {
            let mut socket = NetlinkSocket::open(NETLINK_ROUTE).unwrap();
            for (local_net, accepts_ra) in [(true, false), (false, true), (true, true)] {
                let change = route::link(RTM_SETLINK, LOOPBACK_IFINDEX);
                socket.run(&change.with(|w| write(w, local_net))).unwrap();
                let file = |family: &str, name: &str| format!("net/{family}/conf/lo/{name}");
                let router = u8::from(accepts_ra).to_string();
                sysctl::write(&file("ipv6", "accept_ra"), &router).unwrap();
                let conf = DevConf {
                    forwards: true,
                    local_net,
                    ignores_arp: true,
                    rp_filter: false,
                    accepts_ra,
                };
                assert_eq!(read_loopback_conf(&mut socket), Some(conf));
                let names = ["arp_ignore", "forwarding", "route_localnet", "rp_filter"];
                let set = sysctl::read(names.map(|name| file("ipv4", name)));
                let set: Vec<&str> = set.values().map(String::as_str).collect();
                assert_eq!(set, ["8", "1", if local_net { "1" } else { "0" }, "0"]);
                sysctl::write(&file("ipv4", "rp_filter"), "2").unwrap();
                assert_eq!(
                    read_loopback_conf(&mut socket),
                    Some(DevConf { rp_filter: true, ..conf })
                );
            }
        });
    }
}
