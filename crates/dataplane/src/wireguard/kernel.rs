//! Reading and writing the kernel: the device, its address, routes and routing rules here, what is
//! WireGuard's own next door.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::slice;

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_ROUTE;
use nix::libc::{
    EEXIST, ENODEV, ENOENT, EOPNOTSUPP, ESRCH, RT_SCOPE_HOST, RT_SCOPE_LINK, RT_SCOPE_NOWHERE,
    RT_TABLE_MAIN, RTA_DST, RTA_GATEWAY, RTA_OIF, RTA_PREFSRC, RTA_TABLE, RTM_DELLINK,
    RTM_DELROUTE, RTM_DELRULE, RTM_GETADDR, RTM_GETROUTE, RTM_GETRULE, RTM_NEWADDR, RTM_NEWLINK,
    RTM_NEWROUTE, RTM_NEWRULE, RTM_SETLINK, RTN_UNICAST,
};
use weft_proto::Family;
use weft_proto::names::{ENCRYPTION_TABLE, RT_PROTOCOL, WIREGUARD};

use super::model::{Device, Observed, Op, Part, RP_FILTER_ALL, Rule, disable_ipv6, rp_filter};
use crate::model::Kind;
use crate::wireguard::device::{PEERS, WireGuard};
use weft_netlink::codec::{
    AF_INET, AF_INET6, F_ACK, F_CREATE, F_EXCL, F_REPLACE, FRA_IIFNAME, FRA_PRIORITY, FRA_PROTOCOL,
    FRA_TABLE, Writer, attr, ip, text, u16_at, u32_at,
};
use weft_netlink::devconf::link_header;
use weft_netlink::socket::{Refused, Requests};
use weft_netlink::{UDP, sysctl};

use crate::{BATCH, batch, link_named, route_header};
use weft_netlink::lists::retried;

const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_KIND: u16 = 1;
const IFA_LOCAL: u16 = 2;

const FRA_IP_PROTO: u16 = 22;
const FRA_DPORT_RANGE: u16 = 24;
/// A rule that leads to a table.
const FR_ACT_TO_TBL: u8 = 1;

const IFF_UP: u32 = 1;

/// What the device is called where kinds of devices are asked for.
const KIND: &str = "wireguard";
/// With it the device has an address at all. It is one that every machine has anyway, so nothing
/// can be reached by it that could not be before.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 117, 0, 1);

/// A change that the kernel refused.
pub(crate) type OpError = crate::OpError<Op>;

/// The kernel, as far as encryption goes.
pub(crate) struct Kernel {
    route: Requests,
    wireguard: WireGuard,
}

impl Kernel {
    /// In the network namespace of the calling thread. `secret` is this node's private key.
    pub(crate) fn open(secret: [u8; 32]) -> io::Result<Self> {
        let route = Requests::open(NETLINK_ROUTE)?.filtered();
        Ok(Self { route, wireguard: WireGuard::open(secret)? })
    }

    /// The port that notifications of changes to devices and routing carry that were made here.
    pub(crate) fn port(&self) -> u32 {
        self.route.port()
    }

    /// Everything of interest.
    pub(crate) fn observe(&mut self) -> Result<Observed, Refused> {
        retried(|| self.observe_once())
    }

    fn observe_once(&mut self) -> Result<Observed, Refused> {
        let mut out = Observed::default();
        let mut index = 0;
        if let Some(link) = link_named(&mut self.route, WIREGUARD)? {
            index = link.index;
            if link.kind == Kind::Other(KIND.to_owned()) {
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
                w.raw(&[family.number(), 0, 0, 0, 0, RT_PROTOCOL, 0, 0, 0, 0, 0, 0]);
                w.attr_u32(RTA_TABLE, ENCRYPTION_TABLE);
            };
            self.route.dump(RTM_GETROUTE, routes, |_, payload| {
                if let Some((net, src)) = parse_route(payload, index) {
                    // Somebody may have added another one to the same destination.
                    let known = out.routes.entry(net).or_default();
                    *known = known.or(src);
                }
            })?;
            let rules = |w: &mut Writer| w.raw(&[family.number(), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
            let found = self.route.dump(RTM_GETRULE, rules, |_, payload| {
                if let Some(rule) = parse_rule(payload) {
                    out.rules.insert(rule);
                } else if let Some(priority) = parse_priority(payload) {
                    let first = out.others.entry(family).or_insert(priority);
                    *first = priority.min(*first);
                }
            });
            // A kernel without routing rules has none of ours.
            found.or_else(|why| if why.errno == EOPNOTSUPP { Ok(()) } else { Err(why) })?;
        }
        out.sysctls = sysctl::read([RP_FILTER_ALL.to_owned(), rp_filter(), disable_ipv6()]);
        Ok(out)
    }

    fn addresses(&mut self, index: u32) -> Result<Vec<IpAddr>, Refused> {
        let ask = |w: &mut Writer| {
            w.raw(&[AF_INET, 0, 0, 0]);
            w.raw(&index.to_ne_bytes());
        };
        let mut found = Vec::new();
        self.route.dump(RTM_GETADDR, ask, |_, payload| {
            let body = payload.get(8..).filter(|_| u32_at(payload, 4) == Some(index));
            found.extend(body.and_then(|body| attr(body, IFA_LOCAL)).and_then(ip));
        })?;
        Ok(found)
    }

    /// Carries changes out in order, and tells which were refused. Without the device, or with a
    /// half-made one, packets would be lost: what comes after such a refusal is left undone.
    pub(crate) fn apply(&mut self, ops: &[Op]) -> Vec<OpError> {
        let mut errors = Vec::new();
        for some in ops.chunk_by(|one, next| one.part() == next.part()) {
            match some.first().map(Op::part) {
                Some(Part::Peers) => {
                    some.chunks(PEERS).for_each(|some| self.peers(some, &mut errors));
                }
                Some(Part::Routing) => {
                    some.chunks(BATCH).for_each(|some| errors.extend(self.routing(some)));
                }
                _ => {
                    let refused = some.iter().find_map(|op| Some((op, self.device(op).err()?)));
                    if let Some((op, why)) = refused {
                        errors.push(OpError { op: op.clone(), why });
                        break;
                    }
                }
            }
        }
        errors
    }

    fn device(&mut self, op: &Op) -> Result<(), Refused> {
        match op {
            Op::SetIdentity(port) => return self.wireguard.set_identity(*port),
            Op::SetSysctl(path, value) => return sysctl::write(path, value),
            _ => {}
        }
        self.routing(slice::from_ref(op)).pop().map_or(Ok(()), |error| Err(error.why))
    }

    fn peers(&mut self, ops: &[Op], errors: &mut Vec<OpError>) {
        if self.wireguard.set_peers(ops).is_ok() {
            return;
        }
        // One that is refused keeps out those after it, too.
        for op in ops {
            if let Err(why) = self.wireguard.set_peers(slice::from_ref(op)) {
                errors.push(OpError { op: op.clone(), why });
            }
        }
    }

    fn routing(&mut self, ops: &[Op]) -> Vec<OpError> {
        let index = nix::net::if_::if_nametoindex(WIREGUARD).unwrap_or(0);
        let write = |w: &mut Writer, seq: u32, op: &Op| write(w, seq, op, index);
        batch(&mut self.route, ops, write, is_done_already, |_, _| {})
    }
}

/// Removing what is gone, or making what is there, is no failure.
fn is_done_already(op: &Op, errno: i32) -> bool {
    match op {
        Op::DelDevice | Op::DelRoute(_) | Op::DelRule(_) => {
            [ENODEV, ENOENT, ESRCH].contains(&errno)
        }
        Op::AddAddress | Op::AddVirtualAddress(_) | Op::AddRule(_) => errno == EEXIST,
        _ => false,
    }
}

/// `index` is that of the device.
fn write(w: &mut Writer, seq: u32, op: &Op, index: u32) {
    let (make, set) = (F_CREATE | F_EXCL | F_ACK, F_CREATE | F_REPLACE | F_ACK);
    match op {
        Op::AddDevice => w.message(RTM_NEWLINK, make, seq, |w| {
            link_header(w, 0, 0, 0);
            w.attr_str(IFLA_IFNAME, WIREGUARD);
            w.nest(IFLA_LINKINFO, |w| w.attr_str(IFLA_INFO_KIND, KIND));
        }),
        Op::DelDevice => w.message(RTM_DELLINK, F_ACK, seq, |w| {
            link_header(w, 0, 0, 0);
            w.attr_str(IFLA_IFNAME, WIREGUARD);
        }),
        Op::SetLink(mtu) => w.message(RTM_SETLINK, F_ACK, seq, |w| {
            link_header(w, 0, IFF_UP, IFF_UP);
            w.attr_str(IFLA_IFNAME, WIREGUARD);
            w.attr_u32(IFLA_MTU, *mtu);
        }),
        Op::AddAddress | Op::AddVirtualAddress(_) => w.message(RTM_NEWADDR, make, seq, |w| {
            let address =
                if let Op::AddVirtualAddress(address) = op { *address } else { ADDRESS.into() };
            w.raw(&[AF_INET, 32, 0, RT_SCOPE_HOST]);
            w.raw(&index.to_ne_bytes());
            w.attr_ip(IFA_LOCAL, address);
        }),
        Op::DelRoute(net) => w.message(RTM_DELROUTE, F_ACK, seq, |w| {
            route_header(w, *net, 0, RT_SCOPE_NOWHERE);
            w.attr_u32(RTA_TABLE, ENCRYPTION_TABLE);
        }),
        Op::SetRoute(net, src) => w.message(RTM_NEWROUTE, set, seq, |w| {
            route_header(w, *net, RTN_UNICAST, RT_SCOPE_LINK);
            w.attr_u32(RTA_OIF, index);
            w.attr_ip(RTA_PREFSRC, *src);
            w.attr_u32(RTA_TABLE, ENCRYPTION_TABLE);
        }),
        Op::DelRule(rule) => w.message(RTM_DELRULE, F_ACK, seq, |w| write_rule(w, rule)),
        Op::AddRule(rule) => w.message(RTM_NEWRULE, make, seq, |w| write_rule(w, rule)),
        // WireGuard's own, and parameters.
        _ => {}
    }
}

/// `struct fib_rule_hdr`, and what the rule is for.
fn write_rule(w: &mut Writer, rule: &Rule) {
    w.raw(&[rule.family.number(), 0, 0, 0, 0, 0, 0, FR_ACT_TO_TBL, 0, 0, 0, 0]);
    w.attr_u32(FRA_PRIORITY, rule.priority);
    w.attr_u32(FRA_TABLE, rule.table);
    w.attr_u8(FRA_PROTOCOL, RT_PROTOCOL);
    if rule.port != 0 {
        // What this node sends itself. If a rule asks for ports of what it forwards, the kernel
        // looks for them in each packet, which slows down all of them.
        w.attr_str(FRA_IIFNAME, "lo");
        w.attr_u8(FRA_IP_PROTO, UDP);
        w.attr(FRA_DPORT_RANGE, &[rule.port.to_ne_bytes(), rule.port.to_ne_bytes()].concat());
    }
}

/// A rule of ours.
fn parse_rule(payload: &[u8]) -> Option<Rule> {
    let body = payload.get(12..)?;
    if attr(body, FRA_PROTOCOL) != Some(&[RT_PROTOCOL]) {
        return None;
    }
    let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0)).unwrap_or_default();
    if number(FRA_TABLE) == u32::from(RT_TABLE_MAIN) {
        // The data plane's, for pods (`dataplane/policy_routing`).
        return None;
    }
    let port = |at| attr(body, FRA_DPORT_RANGE).and_then(|range| u16_at(range, at));
    let usual = payload.get(7) == Some(&FR_ACT_TO_TBL)
        && attr(body, FRA_IIFNAME).map(text).as_deref() == Some("lo")
        && attr(body, FRA_IP_PROTO) == Some(&[UDP])
        && port(0) == port(2);
    Some(Rule {
        family: Family::from_flag(payload.first() == Some(&AF_INET6)),
        priority: number(FRA_PRIORITY),
        table: number(FRA_TABLE),
        port: port(0).filter(|_| usual).unwrap_or_default(),
    })
}

/// Priority of a routing rule. The first, for this machine's own addresses, has none.
fn parse_priority(payload: &[u8]) -> Option<u32> {
    attr(payload.get(12..)?, FRA_PRIORITY).and_then(|value| u32_at(value, 0))
}

/// A route of ours in our table, and the source it prefers if it leads to the device.
fn parse_route(payload: &[u8], index: u32) -> Option<(IpNet, Option<IpAddr>)> {
    let (length, protocol, kind) = (*payload.get(1)?, *payload.get(5)?, *payload.get(7)?);
    let body = payload.get(12..)?;
    let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
    if protocol != RT_PROTOCOL || number(RTA_TABLE) != Some(ENCRYPTION_TABLE) {
        return None;
    }
    let net = IpNet::new(ip(attr(body, RTA_DST)?)?, length).ok()?;
    let usual =
        kind == RTN_UNICAST && number(RTA_OIF) == Some(index) && attr(body, RTA_GATEWAY).is_none();
    Some((net, attr(body, RTA_PREFSRC).and_then(ip).filter(|_| usual)))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use weft_proto::names::{ENCRYPTION_RULE, VXLAN_PORT};

    use super::*;
    use crate::wireguard::plan::removal;
    use weft_netlink::codec::messages;
    use weft_testkit::Ns;

    fn rule(family: Family) -> Rule {
        let (priority, table) = (ENCRYPTION_RULE, ENCRYPTION_TABLE);
        Rule { family, priority, table, port: VXLAN_PORT }
    }

    #[test]
    fn a_rule_is_ours_by_its_number_and_right_by_the_rest() {
        let found = |rule: Rule, change: fn(&mut Vec<u8>)| {
            let mut w = Writer::default();
            write(&mut w, 1, &Op::AddRule(rule), 0);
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
        assert_eq!(found(main, |_| {}), None, "the data plane's");
    }

    /// A device of another kind has to do: not every kernel has WireGuard.
    #[test]
    fn routes_and_rules_lead_packets_of_tunnels_to_the_device() {
        let node = Ns::new("enc");
        node.sh("ip link add wg-weft type veth peer name eth0 &&
             ip link set wg-weft up && ip link set eth0 up &&
             ip addr add 192.0.2.1/24 dev eth0 && ip addr add 2001:db8::1/64 dev eth0 nodad");
        let ways = [("192.0.2.7", "192.0.2.1"), ("2001:db8::7", "2001:db8::1")];
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let routes: BTreeMap<IpNet, Option<IpAddr>> =
            ways.iter().map(|(to, from)| (address(to).into(), Some(address(from)))).collect();
        let rules = BTreeSet::from([rule(Family::V4), rule(Family::V6)]);
        let mut kernel = node.run(|| {
            let mut kernel = Kernel::open([0; 32]).unwrap();
            let mut ops: Vec<Op> = rules.iter().map(|rule| Op::AddRule(*rule)).collect();
            ops.extend(routes.iter().map(|(net, src)| Op::SetRoute(*net, src.unwrap())));
            ops.push(Op::AddAddress);
            // The second time it is all there.
            for _ in 0..2 {
                let errors = kernel.apply(&ops);
                assert!(errors.is_empty(), "{errors:?}");
            }
            let found = kernel.observe().unwrap();
            assert!(found.foreign.is_some() && found.device.is_none());
            assert_eq!((&found.rules, &found.routes), (&rules, &routes));
            let index = nix::net::if_::if_nametoindex(WIREGUARD).unwrap();
            assert_eq!(kernel.addresses(index).unwrap(), [ADDRESS]);
            kernel
        });
        let way =
            |to: &str, port: u16| node.sh(&format!("ip route get {to} ipproto udp dport {port}"));
        for (to, from) in ways {
            let encrypted = way(to, VXLAN_PORT);
            assert!(encrypted.contains("dev wg-weft") && encrypted.contains(from), "{encrypted}");
            assert!(way(to, VXLAN_PORT + 1).contains("dev eth0"), "{}", way(to, VXLAN_PORT + 1));
        }
        // A rule that is made without a number comes before ours.
        node.sh("ip rule add to 192.0.2.0/24 table main");
        node.run(|| {
            let found = kernel.observe().unwrap();
            let first = [(Family::V4, ENCRYPTION_RULE - 1), (Family::V6, 32_766)];
            assert_eq!(found.others, BTreeMap::from(first));
            let errors = kernel.apply(&removal(&found));
            assert!(errors.is_empty(), "{errors:?}");
            let left = kernel.observe().unwrap();
            assert!(left.rules.is_empty() && left.routes.is_empty(), "{left:?}");
        });
    }
}
