//! Reads and writes the WireGuard link, its addresses, routes and routing rules. WireGuard's own
//! settings are in [`device`](super::device).

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::slice;

use ipnet::IpNet;
use nix::libc::{EAFNOSUPPORT, EEXIST, EINVAL, ENODEV, ENOENT, EOPNOTSUPP, ESRCH};
use weft_proto::Family;
use weft_proto::names::{ENCRYPTION_TABLE, RT_PROTOCOL, WIREGUARD};

use super::model::{Device, Observed, Op, OpGroup, RP_FILTER_ALL, Rule, disable_ipv6, rp_filter};
use crate::model::LinkKind;
use crate::wireguard::device::{MAX_PEERS_PER_MESSAGE, WireGuard};
use weft_netlink::request::Request;
use weft_netlink::route::{self, Address, Route, RouteSpec, RuleSpec, node_rules};
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::sysctl;

use crate::{MAX_BATCH_SIZE, link_named, send_batch};
use weft_netlink::dump_retry::retry_interrupted;
use weft_netlink::uapi::*;

/// The link kind (`IFLA_INFO_KIND`) of a WireGuard device.
const KIND: &str = "wireguard";
/// An address for the WireGuard device, so that it has one at all. Every host already owns
/// 127.0.0.0/8, so it makes nothing new reachable.
const PLACEHOLDER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 117, 0, 1);

/// An operation that the kernel rejected.
pub(crate) type OpError = crate::OpError<Op>;

/// The netlink sockets for the kernel state that encryption uses.
pub(crate) struct Kernel {
    route: NetlinkSocket,
    wireguard: WireGuard,
}

impl Kernel {
    /// Opens the sockets in the calling thread's network namespace. `secret` is this node's private
    /// key.
    pub(crate) fn open(secret: [u8; 32]) -> io::Result<Self> {
        let route = NetlinkSocket::open(NETLINK_ROUTE)?.with_strict_check();
        Ok(Self { route, wireguard: WireGuard::open(secret)? })
    }

    /// Returns the port ID in the notifications about link and routing changes made through `self`.
    pub(crate) fn port(&self) -> u32 {
        self.route.port()
    }

    /// Reads all kernel state that is relevant to encryption.
    pub(crate) fn observe(&mut self) -> Result<Observed, NetlinkError> {
        retry_interrupted(|| self.observe_once())
    }

    fn observe_once(&mut self) -> Result<Observed, NetlinkError> {
        let mut out = Observed::default();
        let mut index = 0;
        if let Some(link) = link_named(&mut self.route, WIREGUARD)? {
            index = link.index;
            if link.kind == LinkKind::Other(KIND.to_owned()) {
                let addresses = self.addresses(index)?;
                let (up, mtu) = (link.up, link.mtu);
                let mut device = Device { up, mtu, addresses, ..Device::default() };
                self.wireguard.read(&mut device)?;
                out.device = Some(device);
            } else {
                out.foreign = Some(format!("{:?}", link.kind));
            }
        }
        for family in Family::ALL {
            let routes = route::dump(RTM_GETROUTE, Some(family)).attr(RTA_TABLE, ENCRYPTION_TABLE);
            let routes = self.route.query(&routes, |payload| parse_route(payload, index));
            // The table exists only after its first route was added. A kernel without IPv6 passes
            // the request to all other families instead, and MPLS rejects the filter.
            let empty: &[i32] = if family.is_ipv6() { &[ENOENT, EINVAL] } else { &[ENOENT] };
            for (net, src) in ignore_errnos(routes, empty)? {
                // Other software may have added a second route to the same destination.
                let known = out.routes.entry(net).or_default();
                *known = known.or(src);
            }
            let rules =
                self.route.query(&route::dump(RTM_GETRULE, Some(family)), route::Rule::parse);
            // A kernel without policy routing has none of weft's rules.
            for rule in ignore_errnos(rules, &[EOPNOTSUPP, EAFNOSUPPORT])? {
                if let Some(own) = own_rule(&rule) {
                    out.rules.insert(own);
                } else if let Some(priority) = rule.priority {
                    let first = out.first_foreign_priority.entry(family).or_insert(priority);
                    *first = priority.min(*first);
                }
            }
        }
        out.sysctls = sysctl::read([RP_FILTER_ALL.to_owned(), rp_filter(), disable_ipv6()]);
        Ok(out)
    }

    fn addresses(&mut self, index: u32) -> Result<Vec<IpAddr>, NetlinkError> {
        let parse = |it: &[u8]| Some(Address::parse(it).filter(|it| it.link == index)?.address);
        // The device may have just been deleted.
        ignore_errnos(self.route.query(&route::dump_ipv4_addresses(index), parse), &[ENODEV])
    }

    /// Applies `ops` in order, and returns those that failed. Stops after a failed device
    /// operation, because packets would be lost with a missing or half-configured device.
    pub(crate) fn apply(&mut self, ops: &[Op]) -> Vec<OpError> {
        let mut errors = Vec::new();
        if let Some(op) = ops.iter().find(|op| matches!(op, Op::DelRule(_)))
            && let Err(why) = node_rules::upgrade(&mut self.route)
        {
            errors.push(OpError { op: op.clone(), why });
        }
        for group in ops.chunk_by(|one, next| one.group() == next.group()) {
            match group.first().map(Op::group) {
                Some(OpGroup::Peers) => {
                    group
                        .chunks(MAX_PEERS_PER_MESSAGE)
                        .for_each(|group| self.apply_peer_ops(group, &mut errors));
                }
                Some(OpGroup::Routing) => {
                    group
                        .chunks(MAX_BATCH_SIZE)
                        .for_each(|group| errors.extend(self.apply_routing_ops(group)));
                }
                _ => {
                    let failure =
                        group.iter().find_map(|op| Some((op, self.apply_device_op(op).err()?)));
                    if let Some((op, error)) = failure {
                        errors.push(OpError { op: op.clone(), why: error });
                        break;
                    }
                }
            }
        }
        errors
    }

    fn apply_device_op(&mut self, op: &Op) -> Result<(), NetlinkError> {
        match op {
            Op::SetIdentity(port) => return self.wireguard.set_identity(*port),
            Op::SetSysctl(path, value) => return sysctl::write(path, value),
            _ => {}
        }
        self.apply_routing_ops(slice::from_ref(op)).pop().map_or(Ok(()), |error| Err(error.why))
    }

    fn apply_peer_ops(&mut self, ops: &[Op], errors: &mut Vec<OpError>) {
        if self.wireguard.set_peers(ops).is_ok() {
            return;
        }
        // One rejected peer also blocks those after it, so retry them individually.
        for op in ops {
            if let Err(error) = self.wireguard.set_peers(slice::from_ref(op)) {
                errors.push(OpError { op: op.clone(), why: error });
            }
        }
    }

    fn apply_routing_ops(&mut self, ops: &[Op]) -> Vec<OpError> {
        let index = nix::net::if_::if_nametoindex(WIREGUARD).unwrap_or(0);
        let build = |op: &Op| build_request(op, index);
        send_batch(&mut self.route, ops, build, is_already_applied, |_, _| {})
    }
}

/// Returns whether the error only means that the object was already removed, or already exists.
fn is_already_applied(op: &Op, errno: i32) -> bool {
    match op {
        Op::DelDevice | Op::DelRoute(_) | Op::DelRule(_) => {
            [ENODEV, ENOENT, ESRCH].contains(&errno)
        }
        Op::AddAddress | Op::AddVirtualAddress(_) | Op::AddRule(_) => errno == EEXIST,
        _ => false,
    }
}

/// Builds the rtnetlink request for `op`. `index` is the ifindex of the WireGuard device.
fn build_request(op: &Op, index: u32) -> Option<Request> {
    let route_to = |net: &IpNet| RouteSpec { table: ENCRYPTION_TABLE, ..RouteSpec::new(*net) };
    Some(match op {
        Op::AddDevice => route::link(RTM_NEWLINK, 0)
            .attr(IFLA_IFNAME, WIREGUARD)
            .with(|w| w.nest(IFLA_LINKINFO, |w| w.attr_str(IFLA_INFO_KIND, KIND)))
            .create(),
        Op::DelDevice => route::link(RTM_DELLINK, 0).attr(IFLA_IFNAME, WIREGUARD),
        Op::SetLink(mtu) => {
            route::set_link_state(0, true).attr(IFLA_IFNAME, WIREGUARD).attr(IFLA_MTU, *mtu)
        }
        Op::AddAddress => route::new_address(index, PLACEHOLDER_ADDRESS.into(), RT_SCOPE_HOST),
        Op::AddVirtualAddress(address) => route::new_address(index, *address, RT_SCOPE_HOST),
        Op::DelRoute(net) => route_to(net).delete(),
        Op::SetRoute(net, src) => route_to(net).set_direct(index).attr(RTA_PREFSRC, *src),
        Op::DelRule(rule) => rule_request(RTM_DELRULE, *rule),
        Op::AddRule(rule) => rule_request(RTM_NEWRULE, *rule),
        // WireGuard settings and sysctls do not use rtnetlink.
        _ => return None,
    })
}

fn rule_request(kind: u16, Rule { family, priority, table, port }: Rule) -> Request {
    let request =
        node_rules::request(kind, RuleSpec { family, priority, table, src: None, dst: None });
    if port == 0 {
        return request;
    }
    // Match only locally generated packets. If a rule matches ports of forwarded traffic, the
    // kernel dissects every forwarded packet, which slows all of them down.
    let local_udp = request.attr(FRA_IIFNAME, "lo").attr(FRA_IP_PROTO, IPPROTO_UDP);
    local_udp.attr(FRA_DPORT_RANGE, [port.to_ne_bytes(); 2].as_flattened())
}

/// Converts a routing rule, if it is one of weft's encryption rules. Its rules for table `main` are
/// for pod traffic (see `foreign::policy_routing`), and those with a mark or a destination are the load balancer's.
fn own_rule(rule: &route::Rule) -> Option<Rule> {
    let is_standard = rule.action == FR_ACT_TO_TBL
        && rule.iif.as_deref() == Some("lo")
        && rule.ip_proto == Some(IPPROTO_UDP);
    let ports = rule.dports.filter(|(first, last)| is_standard && first == last);
    let is_own = rule.is_own && rule.table != RT_TABLE_MAIN;
    (is_own && rule.fwmark.is_none() && rule.dst.is_none()).then(|| Rule {
        family: rule.family,
        priority: rule.priority.unwrap_or(0),
        table: rule.table,
        port: ports.map_or(0, |(port, _)| port),
    })
}

/// Parses a route of weft's in the encryption table. Also returns its preferred source, if the
/// route leads to the WireGuard device.
fn parse_route(payload: &[u8], index: u32) -> Option<(IpNet, Option<IpAddr>)> {
    let route = Route::parse(payload).filter(|route| route.dst.prefix_len() > 0)?;
    let is_standard =
        route.kind == RTN_UNICAST && route.link == Some(index) && route.gateway.is_none();
    let is_own = route.protocol == RT_PROTOCOL && route.table == ENCRYPTION_TABLE;
    is_own.then(|| (route.dst, route.src.filter(|_| is_standard)))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use weft_proto::names::{ENCRYPTION_RULE_PRIORITY, VXLAN_PORT};

    use super::*;
    use crate::wireguard::plan::plan_removal;
    use weft_testkit::Ns;

    fn rule(family: Family) -> Rule {
        let (priority, table) = (ENCRYPTION_RULE_PRIORITY, ENCRYPTION_TABLE);
        Rule { family, priority, table, port: VXLAN_PORT }
    }

    #[test]
    fn rules_are_owned_by_tag_and_validated_by_selectors() {
        let found = |rule: Rule, change: fn(&mut Vec<u8>)| {
            let mut payload = rule_request(RTM_NEWRULE, rule).payload().to_vec();
            change(&mut payload);
            own_rule(&route::Rule::parse(&payload)?)
        };
        for family in Family::ALL {
            assert_eq!(found(rule(family), |_| {}), Some(rule(family)));
        }
        let other = Rule { port: 0, ..rule(Family::V6) };
        assert_eq!(found(rule(Family::V6), |payload| payload[7] = 6), Some(other), "a blackhole");
        assert_eq!(found(other, |_| {}), Some(other));
        assert_eq!(found(rule(Family::V6), |payload| payload.truncate(20)), None);
        let main = Rule { table: RT_TABLE_MAIN, ..rule(Family::V4) };
        assert_eq!(found(main, |_| {}), None, "a policy routing rule for pods");
    }

    /// Uses a veth as a stand-in, because not every kernel has WireGuard.
    #[test]
    #[cfg_attr(debug_assertions, ignore = "needs root")]
    fn routes_and_rules_send_vxlan_packets_to_the_device() {
        let node = Ns::new("enc");
        node.sh("ip link add wg-weft type veth peer name eth0 &&
             ip link set wg-weft up && ip link set eth0 up &&
             ip addr add 192.0.2.1/24 dev eth0 && ip addr add 2001:db8::1/64 dev eth0 nodad");
        let paths = [("192.0.2.7", "192.0.2.1"), ("2001:db8::7", "2001:db8::1")];
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let routes: BTreeMap<IpNet, Option<IpAddr>> =
            paths.iter().map(|(to, from)| (address(to).into(), Some(address(from)))).collect();
        let rules = BTreeSet::from([rule(Family::V4), rule(Family::V6)]);
        let mut kernel = node.run(|| {
            let mut kernel = Kernel::open([0; 32]).unwrap();
            assert!(kernel.observe().unwrap().routes.is_empty(), "the table does not exist yet");
            assert!(kernel.addresses(u32::from(u16::MAX)).unwrap().is_empty(), "no such device");
            let mut ops: Vec<Op> = rules.iter().map(|rule| Op::AddRule(*rule)).collect();
            ops.extend(routes.iter().map(|(net, src)| Op::SetRoute(*net, src.unwrap())));
            ops.push(Op::AddAddress);
            // The second time, everything already exists.
            for _ in 0..2 {
                let errors = kernel.apply(&ops);
                assert!(errors.is_empty(), "{errors:?}");
            }
            let found = kernel.observe().unwrap();
            assert!(found.foreign.is_some() && found.device.is_none());
            assert_eq!((&found.rules, &found.routes), (&rules, &routes));
            let index = nix::net::if_::if_nametoindex(WIREGUARD).unwrap();
            assert_eq!(kernel.addresses(index).unwrap(), [PLACEHOLDER_ADDRESS]);
            kernel
        });
        let route_get =
            |to: &str, port: u16| node.sh(&format!("ip route get {to} ipproto udp dport {port}"));
        for (to, from) in paths {
            let encrypted = route_get(to, VXLAN_PORT);
            assert!(encrypted.contains("dev wg-weft") && encrypted.contains(from), "{encrypted}");
            assert!(
                route_get(to, VXLAN_PORT + 1).contains("dev eth0"),
                "{}",
                route_get(to, VXLAN_PORT + 1)
            );
        }
        // A rule that is added without a priority comes before weft's.
        node.sh("ip rule add to 192.0.2.0/24 table main");
        // An earlier release has added its own rule after a rollback.
        node.sh("ip rule add priority 116 iif lo ipproto udp dport 6784 lookup 6784 proto 117");
        node.run(|| {
            let found = kernel.observe().unwrap();
            let first = [(Family::V4, ENCRYPTION_RULE_PRIORITY - 1), (Family::V6, 32_766)];
            assert_eq!(found.first_foreign_priority, BTreeMap::from(first));
            let errors = kernel.apply(&plan_removal(&found));
            assert!(errors.is_empty(), "{errors:?}");
            let left = kernel.observe().unwrap();
            assert!(left.rules.is_empty() && left.routes.is_empty(), "{left:?}");
        });
    }
}
