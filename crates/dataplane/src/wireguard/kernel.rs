//! Reads and writes the WireGuard link, its addresses, routes and routing rules. WireGuard's own
//! settings are in [`device`](super::device).

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::slice;

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::libc::{
    EAFNOSUPPORT, EEXIST, ENODEV, ENOENT, EOPNOTSUPP, ESRCH, RT_SCOPE_HOST, RT_SCOPE_LINK,
    RT_SCOPE_NOWHERE, RT_TABLE_MAIN, RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PREFSRC, RTA_TABLE,
    RTM_DELLINK, RTM_DELROUTE, RTM_DELRULE, RTM_GETADDR, RTM_GETROUTE, RTM_GETRULE, RTM_NEWADDR,
    RTM_NEWLINK, RTM_NEWROUTE, RTM_NEWRULE, RTM_SETLINK, RTN_UNICAST,
};
use weft_proto::Family;
use weft_proto::names::{ENCRYPTION_TABLE, RT_PROTOCOL, WIREGUARD};

use super::model::{Device, Observed, Op, OpGroup, RP_FILTER_ALL, Rule, disable_ipv6, rp_filter};
use crate::model::LinkKind;
use crate::wireguard::device::{MAX_PEERS_PER_MESSAGE, WireGuard};
use weft_netlink::codec::{
    AF_INET, AF_INET6, FRA_IIFNAME, FRA_PRIORITY, FRA_PROTOCOL, FRA_TABLE, NLM_F_ACK, NLM_F_CREATE,
    NLM_F_EXCL, NLM_F_REPLACE, Writer, attr, ip, text, u16_at, u32_at,
};
use weft_netlink::devconf::link_header;
use weft_netlink::socket::{NetlinkError, NetlinkSocket, ignore_errnos};
use weft_netlink::{UDP, sysctl};

use crate::{MAX_BATCH_SIZE, link_named, route_header, send_batch};
use weft_netlink::dump_retry::retry_interrupted;

const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const IFA_LOCAL: u16 = 2;

const FRA_IP_PROTO: u16 = 22;
const FRA_DPORT_RANGE: u16 = 24;
/// The rule action that looks up a table.
const FR_ACT_TO_TBL: u8 = 1;

const IFF_UP: u32 = 1;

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
            let routes = |w: &mut Writer| {
                w.raw(&[family.af_number(), 0, 0, 0, 0, RT_PROTOCOL, 0, 0, 0, 0, 0, 0]);
                w.attr_u32(RTA_TABLE, ENCRYPTION_TABLE);
            };
            let found = self.route.dump(RTM_GETROUTE, routes, |_, payload| {
                if let Some((net, src)) = parse_route(payload, index) {
                    // Other software may have added a second route to the same destination.
                    let known = out.routes.entry(net).or_default();
                    *known = known.or(src);
                }
            });
            // The table exists only after its first route was added.
            ignore_errnos(found, &[ENOENT])?;
            let rules =
                |w: &mut Writer| w.raw(&[family.af_number(), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
            let found = self.route.dump(RTM_GETRULE, rules, |_, payload| {
                if let Some(rule) = parse_rule(payload) {
                    out.rules.insert(rule);
                } else if let Some(priority) = parse_priority(payload) {
                    let first = out.first_foreign_priority.entry(family).or_insert(priority);
                    *first = priority.min(*first);
                }
            });
            // A kernel without policy routing has none of weft's rules.
            ignore_errnos(found, &[EOPNOTSUPP, EAFNOSUPPORT])?;
        }
        out.sysctls = sysctl::read([RP_FILTER_ALL.to_owned(), rp_filter(), disable_ipv6()]);
        Ok(out)
    }

    fn addresses(&mut self, index: u32) -> Result<Vec<IpAddr>, NetlinkError> {
        let request = |w: &mut Writer| {
            w.raw(&[AF_INET, 0, 0, 0]);
            w.raw(&index.to_ne_bytes());
        };
        let mut found = Vec::new();
        let dumped = self.route.dump(RTM_GETADDR, request, |_, payload| {
            let body = payload.get(8..).filter(|_| u32_at(payload, 4) == Some(index));
            found.extend(body.and_then(|body| attr(body, IFA_LOCAL)).and_then(ip));
        });
        // The device may have just been deleted.
        ignore_errnos(dumped, &[ENODEV])?;
        Ok(found)
    }

    /// Applies `ops` in order, and returns those that failed. Stops after a failed device
    /// operation, because packets would be lost with a missing or half-configured device.
    pub(crate) fn apply(&mut self, ops: &[Op]) -> Vec<OpError> {
        let mut errors = Vec::new();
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
        let write = |w: &mut Writer, seq: u32, op: &Op| write_op(w, seq, op, index);
        send_batch(&mut self.route, ops, write, is_already_applied, |_, _| {})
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

/// Writes the rtnetlink request for `op`. `index` is the ifindex of the WireGuard device.
fn write_op(w: &mut Writer, seq: u32, op: &Op, index: u32) {
    let (make, set) =
        (NLM_F_CREATE | NLM_F_EXCL | NLM_F_ACK, NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK);
    match op {
        Op::AddDevice => w.message(RTM_NEWLINK, make, seq, |w| {
            link_header(w, 0, 0, 0);
            w.attr_str(IFLA_IFNAME, WIREGUARD);
            w.nest(IFLA_LINKINFO, |w| w.attr_str(IFLA_INFO_KIND, KIND));
        }),
        Op::DelDevice => w.message(RTM_DELLINK, NLM_F_ACK, seq, |w| {
            link_header(w, 0, 0, 0);
            w.attr_str(IFLA_IFNAME, WIREGUARD);
        }),
        Op::SetLink(mtu) => w.message(RTM_SETLINK, NLM_F_ACK, seq, |w| {
            link_header(w, 0, IFF_UP, IFF_UP);
            w.attr_str(IFLA_IFNAME, WIREGUARD);
            w.attr_u32(IFLA_MTU, *mtu);
        }),
        Op::AddAddress | Op::AddVirtualAddress(_) => w.message(RTM_NEWADDR, make, seq, |w| {
            let address = if let Op::AddVirtualAddress(address) = op {
                *address
            } else {
                PLACEHOLDER_ADDRESS.into()
            };
            w.raw(&[AF_INET, 32, 0, RT_SCOPE_HOST]);
            w.raw(&index.to_ne_bytes());
            w.attr_ip(IFA_LOCAL, address);
        }),
        Op::DelRoute(net) => w.message(RTM_DELROUTE, NLM_F_ACK, seq, |w| {
            route_header(w, *net, 0, RT_SCOPE_NOWHERE);
            w.attr_u32(RTA_TABLE, ENCRYPTION_TABLE);
        }),
        Op::SetRoute(net, src) => w.message(RTM_NEWROUTE, set, seq, |w| {
            route_header(w, *net, RTN_UNICAST, RT_SCOPE_LINK);
            w.attr_u32(RTA_OIF, index);
            w.attr_ip(RTA_PREFSRC, *src);
            w.attr_u32(RTA_TABLE, ENCRYPTION_TABLE);
        }),
        Op::DelRule(rule) => w.message(RTM_DELRULE, NLM_F_ACK, seq, |w| write_rule(w, rule)),
        Op::AddRule(rule) => w.message(RTM_NEWRULE, make, seq, |w| write_rule(w, rule)),
        // WireGuard settings and sysctls do not use rtnetlink.
        _ => {}
    }
}

/// Writes `struct fib_rule_hdr` and the rule's selectors.
fn write_rule(w: &mut Writer, rule: &Rule) {
    w.raw(&[rule.family.af_number(), 0, 0, 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0]);
    w.attr_u32(FRA_PRIORITY, rule.priority);
    w.attr_u32(FRA_TABLE, rule.table);
    w.attr_u8(FRA_PROTOCOL, RT_PROTOCOL);
    if rule.port != 0 {
        // Match only locally generated packets. If a rule matches ports of forwarded traffic, the
        // kernel dissects every forwarded packet, which slows all of them down.
        w.attr_str(FRA_IIFNAME, "lo");
        w.attr_u8(FRA_IP_PROTO, UDP);
        w.attr(FRA_DPORT_RANGE, &[rule.port.to_ne_bytes(), rule.port.to_ne_bytes()].concat());
    }
}

/// Parses a routing rule, if it is one of weft's encryption rules.
fn parse_rule(payload: &[u8]) -> Option<Rule> {
    let body = payload.get(12..)?;
    if attr(body, FRA_PROTOCOL) != Some(&[RT_PROTOCOL]) {
        return None;
    }
    let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0)).unwrap_or_default();
    if number(FRA_TABLE) == u32::from(RT_TABLE_MAIN) {
        // This is one of weft's rules for pod traffic (see `foreign::policy_routing`).
        return None;
    }
    let port = |at| attr(body, FRA_DPORT_RANGE).and_then(|range| u16_at(range, at));
    let is_standard = payload.get(7) == Some(&FR_ACT_TO_TBL)
        && attr(body, FRA_IIFNAME).map(text).as_deref() == Some("lo")
        && attr(body, FRA_IP_PROTO) == Some(&[UDP])
        && port(0) == port(2);
    Some(Rule {
        family: Family::from_flag(payload.first() == Some(&AF_INET6)),
        priority: number(FRA_PRIORITY),
        table: number(FRA_TABLE),
        port: port(0).filter(|_| is_standard).unwrap_or_default(),
    })
}

/// Returns the priority of a routing rule. The first rule, for table `local`, has none.
fn parse_priority(payload: &[u8]) -> Option<u32> {
    attr(payload.get(12..)?, FRA_PRIORITY).and_then(|value| u32_at(value, 0))
}

/// Parses a route of weft's in the encryption table. Also returns its preferred source, if the
/// route leads to the WireGuard device.
fn parse_route(payload: &[u8], index: u32) -> Option<(IpNet, Option<IpAddr>)> {
    let (length, protocol, kind) = (*payload.get(1)?, *payload.get(5)?, *payload.get(7)?);
    let body = payload.get(12..)?;
    let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
    if protocol != RT_PROTOCOL || number(RTA_TABLE) != Some(ENCRYPTION_TABLE) {
        return None;
    }
    let net = IpNet::new(ip(attr(body, RTA_DST)?)?, length).ok()?;
    let is_standard =
        kind == RTN_UNICAST && number(RTA_OIF) == Some(index) && attr(body, RTA_GATEWAY).is_none();
    Some((net, attr(body, RTA_PREFSRC).and_then(ip).filter(|_| is_standard)))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use weft_proto::names::{ENCRYPTION_RULE_PRIORITY, VXLAN_PORT};

    use super::*;
    use crate::wireguard::plan::plan_removal;
    use weft_netlink::codec::messages;
    use weft_testkit::Ns;

    fn rule(family: Family) -> Rule {
        let (priority, table) = (ENCRYPTION_RULE_PRIORITY, ENCRYPTION_TABLE);
        Rule { family, priority, table, port: VXLAN_PORT }
    }

    #[test]
    fn rules_are_owned_by_protocol_and_validated_by_selectors() {
        let found = |rule: Rule, change: fn(&mut Vec<u8>)| {
            let mut w = Writer::default();
            write_op(&mut w, 1, &Op::AddRule(rule), 0);
            let mut payload = messages(w.bytes()).next().unwrap().payload.to_vec();
            change(&mut payload);
            parse_rule(&payload)
        };
        for family in Family::ALL {
            assert_eq!(found(rule(family), |_| {}), Some(rule(family)));
        }
        let other = Rule { port: 0, ..rule(Family::V6) };
        assert_eq!(found(rule(Family::V6), |payload| payload[7] = 6), Some(other), "a blackhole");
        assert_eq!(found(other, |_| {}), Some(other));
        assert_eq!(found(rule(Family::V6), |payload| payload.truncate(20)), None);
        let main = Rule { table: RT_TABLE_MAIN.into(), ..rule(Family::V4) };
        assert_eq!(found(main, |_| {}), None, "a policy routing rule for pods");
    }

    /// Uses a veth as a stand-in, because not every kernel has WireGuard.
    #[test]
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
