//! Computes the routes for a container's interface. Pure.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_netlink::route::{Neighbor, Route};
use weft_netlink::uapi::RT_TABLE_MAIN;
use weft_proto::Family;
use weft_proto::cni::RouteConf;
use weft_proto::ledger::Isolation;
use weft_proto::names::{POD_GATEWAY4, POD_GATEWAY6, RT_PROTOCOL};

use super::message::{FALLBACK_METRIC, PodRoute};

/// Base ID of the route tables for secondary interfaces. The interface's index is added to it.
const TABLE_BASE: u32 = 117 << 16;

/// Returns the gateway that every container uses for the family of `address`.
pub(crate) fn gateway(address: IpAddr) -> IpAddr {
    if address.is_ipv4() { POD_GATEWAY4.into() } else { POD_GATEWAY6.into() }
}

/// Returns the ID of an interface's own route table.
pub(super) fn interface_table(link: u32) -> u32 {
    TABLE_BASE | (link & 0xffff)
}

/// Returns true for a default route through an interface on a named network.
pub(super) fn is_named_default(route: &Route) -> bool {
    (route.dst.prefix_len(), route.table, route.protocol) == (0, RT_TABLE_MAIN, RT_PROTOCOL)
        && route.metric > Some(FALLBACK_METRIC)
}

/// The properties of a named network that determine a container's routes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NamedNetwork<'a> {
    /// One subnet per family.
    pub subnets: &'a [IpNet],
    /// Which traffic may enter and leave the network.
    pub isolation: Isolation,
}

/// Routes and source rules of one interface.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Routing {
    /// Routes.
    pub routes: Vec<PodRoute>,
    /// Policy routing rules: packets from this source address use this table.
    pub rules: Vec<(IpAddr, u32)>,
    /// Routes to the pod CIDRs, in addition to the default route. Multus removes the default route
    /// if another network is to have it (`default-route`), and without these, not even the
    /// kubelet's probes would get a reply.
    pub fallback: Vec<PodRoute>,
}

/// Computes an interface's routes and rules. The first interface gets the default route.
///
/// A secondary interface gets its own table for packets from its address: replies must leave
/// through the interface that the request came in on, because the node accepts only an interface's
/// own source address on it. It also gets routes to the pod CIDRs in the main table, unless the
/// first interface is weft's too and already reaches them.
pub(crate) fn compute_routing(
    addresses: &[IpAddr],
    ranges: &[IpNet],
    configured: Option<&[RouteConf]>,
    link: u32,
    gateway_mac: [u8; 6],
    others: &[Route],
    neighbors: &[Neighbor],
) -> Routing {
    let mut routing = Routing::default();
    for address in addresses {
        let family = Family::of(*address);
        let gateway = gateway(*address);
        let default_dst = IpNet::new_assert(family.unspecified(), 0);
        let default = others.iter().find(|route| {
            route.dst == default_dst && route.table == RT_TABLE_MAIN && !is_named_default(route)
        });
        let first_is_ours = default.is_some_and(|route| {
            route.gateway == Some(gateway)
                && neighbors.iter().any(|n| {
                    n.address == gateway && Some(n.link) == route.link && n.mac == Some(gateway_mac)
                })
        });
        let pods: Vec<IpNet> =
            ranges.iter().copied().filter(|range| Family::of_net(range) == family).collect();
        let main: Vec<IpNet> = match (configured, default) {
            (Some(routes), _) => routes
                .iter()
                .map(|route| route.dst)
                .filter(|dst| Family::of_net(dst) == family)
                .collect(),
            (None, None) => {
                let fallback = pods.into_iter().map(|dst| PodRoute::new(dst, gateway));
                routing.fallback.extend(fallback);
                vec![default_dst]
            }
            (None, Some(_)) if first_is_ours => Vec::new(),
            (None, Some(_)) => pods,
        };
        let has_default = main.contains(&default_dst);
        routing.routes.extend(main.into_iter().map(|dst| PodRoute::new(dst, gateway)));
        if default.is_some() && !has_default {
            routing.add_interface_table(*address, link);
        }
    }
    routing
}

/// Computes the routes and rules of an interface on a named network.
///
/// They do not depend on the container's other interfaces, which may come and go in any order. The
/// metric grows with the interface index, and loses to those of all other networks. So the first
/// named network has the default route unless another network does, and the next one takes over
/// when it is disconnected.
pub(crate) fn compute_named_routing(
    addresses: &[IpAddr],
    ranges: &[IpNet],
    configured: Option<&[RouteConf]>,
    link: u32,
    network: NamedNetwork<'_>,
) -> Routing {
    let mut routing = Routing::default();
    let metric = Some(FALLBACK_METRIC.saturating_add(link));
    for address in addresses {
        let family = Family::of(*address);
        let mut main = match network.isolation {
            Isolation::None => ranges.to_vec(),
            Isolation::Isolated | Isolation::Internal => network.subnets.to_vec(),
        };
        if network.isolation != Isolation::Internal {
            match configured {
                Some(routes) => main.extend(routes.iter().map(|route| route.dst)),
                None => main.push(IpNet::new_assert(family.unspecified(), 0)),
            }
            routing.add_interface_table(*address, link);
        }
        main.retain(|dst| Family::of_net(dst) == family);
        main.sort_unstable();
        main.dedup();
        let route = |dst| PodRoute { metric, ..PodRoute::new(dst, gateway(*address)) };
        routing.routes.extend(main.into_iter().map(route));
    }
    routing
}

impl Routing {
    /// Sends all packets from `address` through `link`.
    fn add_interface_table(&mut self, address: IpAddr, link: u32) {
        let default_dst = IpNet::new_assert(Family::of(address).unspecified(), 0);
        let table = interface_table(link);
        let route = PodRoute::new(default_dst, gateway(address));
        self.routes.push(PodRoute { table: Some(table), ..route });
        self.rules.push((address, table));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use weft_netlink::uapi::NUD_PERMANENT;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];

    fn plan(configured: Option<&[RouteConf]>, others: &[Route], mac: [u8; 6]) -> Routing {
        let address = "10.32.0.1".parse().unwrap();
        let neighbor = Neighbor {
            link: 2,
            state: NUD_PERMANENT,
            address: POD_GATEWAY4.into(),
            mac: Some(mac),
        };
        let ranges = ["10.32.0.0/12".parse().unwrap(), "fd00::/48".parse().unwrap()];
        compute_routing(&[address], &ranges, configured, 5, MAC, others, &[neighbor])
    }

    fn default_via(gateway: &str) -> Route {
        Route {
            dst: IpNet::new_assert(Family::from_flag(gateway.contains(':')).unspecified(), 0),
            table: RT_TABLE_MAIN,
            gateway: gateway.parse().ok(),
            link: Some(2),
            ..Route::default()
        }
    }

    fn main_table(routing: &Routing) -> Vec<String> {
        routing.routes.iter().filter(|r| r.table.is_none()).map(|r| r.dst.to_string()).collect()
    }

    #[test]
    fn the_first_interface_gets_the_default_route() {
        let routing = plan(None, &[], MAC);
        assert_eq!(main_table(&routing), ["0.0.0.0/0"]);
        assert!(routing.rules.is_empty());
        let fallback: Vec<_> = routing.fallback.iter().map(|route| route.dst.to_string()).collect();
        assert_eq!(fallback, ["10.32.0.0/12"]);
    }

    #[test]
    fn a_secondary_interface_after_another_plugin_routes_the_pod_cidr() {
        for (gateway, mac) in [("192.0.2.1", MAC), ("169.254.1.1", [9; 6])] {
            let routing = plan(None, &[default_via(gateway)], mac);
            assert_eq!(main_table(&routing), ["10.32.0.0/12"], "{gateway}");
            assert_eq!(routing.rules.len(), 1);
        }
    }

    #[test]
    fn a_second_weft_interface_only_gets_its_own_table() {
        let routing = plan(None, &[default_via("169.254.1.1")], MAC);
        assert!(main_table(&routing).is_empty());
        assert_eq!(routing.rules, [("10.32.0.1".parse().unwrap(), TABLE_BASE | 5)]);
        assert_eq!(routing.routes[0].table, Some(TABLE_BASE | 5));
    }

    #[test]
    fn configured_routes_replace_the_default_route() {
        let routes = [
            RouteConf { dst: "10.0.0.0/8".parse().unwrap(), gw: None },
            RouteConf { dst: "fd00::/8".parse().unwrap(), gw: None },
        ];
        assert_eq!(main_table(&plan(Some(&routes), &[], MAC)), ["10.0.0.0/8"]);
        assert!(plan(Some(&[]), &[], MAC).routes.is_empty());
    }

    #[test]
    fn other_tables_and_families_do_not_count() {
        let other_table = Route { table: 7, ..default_via("192.0.2.1") };
        let v6 = default_via("fe80::1");
        assert_eq!(main_table(&plan(None, &[other_table, v6], MAC)), ["0.0.0.0/0"]);
    }

    fn plan_named(isolation: Isolation, configured: Option<&[RouteConf]>, link: u32) -> Routing {
        let ranges = ["10.32.0.0/12".parse().unwrap()];
        let subnets = ["10.40.0.0/24".parse().unwrap(), "fd00:0:0:1::/64".parse().unwrap()];
        let network = NamedNetwork { subnets: &subnets, isolation };
        compute_named_routing(&["10.40.0.1".parse().unwrap()], &ranges, configured, link, network)
    }

    #[test]
    fn a_named_network_routes_what_its_isolation_lets_it_reach() {
        let routes = ["10.0.0.0/8", "10.40.0.0/24"]
            .map(|dst| RouteConf { dst: dst.parse().unwrap(), gw: None });
        for (isolation, configured, main, rules) in [
            (Isolation::Isolated, None, "0.0.0.0/0 10.40.0.0/24", 1),
            (Isolation::Isolated, Some(&routes[..]), "10.0.0.0/8 10.40.0.0/24", 1),
            (Isolation::None, None, "0.0.0.0/0 10.32.0.0/12", 1),
            (Isolation::Internal, None, "10.40.0.0/24", 0),
            (Isolation::Internal, Some(&routes[..]), "10.40.0.0/24", 0),
        ] {
            let routing = plan_named(isolation, configured, 5);
            assert_eq!(main_table(&routing).join(" "), main, "{isolation:?}");
            assert_eq!(routing.rules.len(), rules, "{isolation:?}");
        }
    }

    #[test]
    fn the_pod_network_takes_the_default_route_from_a_named_network() {
        let metric = plan_named(Isolation::Isolated, None, 2).routes.pop().unwrap().metric;
        let named = Route { protocol: RT_PROTOCOL, metric, ..default_via("169.254.1.1") };
        assert_eq!(main_table(&plan(None, &[named], MAC)), ["0.0.0.0/0"]);
    }

    /// VPNs install such routes.
    #[test]
    fn a_default_route_without_a_gateway_only_affects_its_own_family() {
        let vpn = Route { gateway: None, ..default_via("192.0.2.1") };
        let addresses = ["10.32.0.1".parse().unwrap(), "fd00::1".parse().unwrap()];
        let ranges = ["10.32.0.0/12".parse().unwrap(), "fd00::/48".parse().unwrap()];
        let routing = compute_routing(&addresses, &ranges, None, 5, MAC, &[vpn], &[]);
        assert_eq!(main_table(&routing), ["10.32.0.0/12", "::/0"]);
    }
}
