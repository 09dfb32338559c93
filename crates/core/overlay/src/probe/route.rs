//! Checks which route the probes to a peer take.

use std::net::IpAddr;

use weft_netlink::route::{Route, get_route};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{NETLINK_ROUTE, RTM_F_FIB_MATCH};
use weft_proto::names::RT_PROTOCOL;

/// Returns true if packets from `source` to `destination` take one of weft's routes. Checks the
/// route's protocol, because `DIRECT_ROUTING` and flannel's `host-gw` use the same interface.
pub(super) fn is_routed_by_weft(source: IpAddr, destination: IpAddr) -> bool {
    let request = get_route(destination, Some(source), None, RTM_F_FIB_MATCH);
    // The lookup fails for a blackhole or unreachable route.
    let lookup =
        NetlinkSocket::open(NETLINK_ROUTE).map(|mut netlink| netlink.query(&request, Route::parse));
    let is_routed =
        matches!(&lookup, Ok(Ok(routes)) if routes.iter().any(|it| it.protocol == RT_PROTOCOL));
    if !is_routed {
        tracing::debug!(%source, %destination, ?lookup, "probes do not take a route of weft's");
    }
    is_routed
}

#[cfg(test)]
mod tests {
    use weft_testkit::Ns;

    use super::*;

    #[test]
    fn only_the_route_that_the_kernel_selects_counts() {
        let ns = Ns::new("probe-route");
        ns.sh("ip link add va up type veth peer name vb && ip link set vb up");
        for (family, own, peer, block) in [
            ("-4", "10.244.2.1", "10.244.1.1", "10.244.1.0/24"),
            ("-6", "fd00:2::1", "fd00:1::1", "fd00:1::/64"),
        ] {
            ns.sh(&format!("ip address add {own} dev lo"));
            for (change, expected) in [
                (format!("route add blackhole {block} metric 65535 proto {RT_PROTOCOL}"), false),
                (format!("route add {block} dev va"), false),
                (format!("route replace {block} dev va proto {RT_PROTOCOL}"), true),
                (format!("route add {block} dev vb table 7"), true),
                (format!("rule add from {own} lookup 7"), false),
            ] {
                ns.sh(&format!("ip {family} {change}"));
                let is_routed =
                    ns.run(|| is_routed_by_weft(own.parse().unwrap(), peer.parse().unwrap()));
                assert_eq!(is_routed, expected, "after {change}");
            }
        }
    }
}
