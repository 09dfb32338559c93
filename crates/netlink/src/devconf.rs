//! Parameters of a device that the kernel tells with the link, and takes with it: for thousands of
//! devices, that costs no file each.

use weft_proto::names::{POD_CONF, POD_CONF_LOCALNET};

use super::codec::{AF_INET, AF_INET6, Writer, attr, u32_at};

/// `IFLA_AF_SPEC`: attributes of a link by family.
pub const IFLA_AF_SPEC: u16 = 26;
const IFLA_INET_CONF: u16 = 1;
const IFLA_INET6_CONF: u16 = 2;
// Of IPv4 they are counted from one, of IPv6 from zero.
const FORWARDING: u16 = 1;
const RP_FILTER: u16 = 8;
const PROXY_ARP: u16 = 3;
const MEDIUM_ID: u16 = 14;
const ARP_IGNORE: u16 = 19;
const ACCEPT_RA: usize = 3;

/// How a device treats packets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Conf {
    /// IPv4: what comes in by it is forwarded.
    pub forwards: bool,
    /// IPv4: 127.0.0.0/8 is an address like any other.
    pub local_net: bool,
    /// IPv4: who asks there for a MAC gets no answer, and is not noted as a neighbour.
    pub ignores_arp: bool,
    /// IPv4: senders are looked up in the routes, for each packet.
    pub rp_filter: bool,
    /// IPv6: routers that advertise themselves there are believed.
    pub accepts_ra: bool,
}

/// Reads [`IFLA_AF_SPEC`]. A family that the device does not have does none of it.
pub fn read(spec: &[u8]) -> Conf {
    let numbers = |family: u8, kind| attr(spec, family.into()).and_then(|all| attr(all, kind));
    let value = |numbers: Option<&[u8]>, at: usize| {
        numbers.and_then(|all| u32_at(all, 4 * at)).unwrap_or_default()
    };
    let inet = numbers(AF_INET, IFLA_INET_CONF);
    let ipv4 = |number: u16| value(inet, usize::from(number) - 1);
    Conf {
        forwards: ipv4(FORWARDING) != 0,
        local_net: ipv4(POD_CONF_LOCALNET) != 0,
        ignores_arp: POD_CONF.contains(&(ARP_IGNORE, ipv4(ARP_IGNORE))),
        rp_filter: ipv4(RP_FILTER) != 0,
        accepts_ra: value(numbers(AF_INET6, IFLA_INET6_CONF), ACCEPT_RA) != 0,
    }
}

/// Writes what the host end of a pod has of IPv4, as the plugin does; 127.0.0.0/8 if `local_net`.
pub fn write(w: &mut Writer, local_net: bool) {
    write_all(w, POD_CONF.into_iter().chain([(POD_CONF_LOCALNET, local_net.into())]));
}

/// The same for a pod that another network has wired: it asks for its gateway's MAC, and for those of
/// pods that were on its bridge, and is to hear that of the node.
pub fn write_answering(w: &mut Writer, local_net: bool) {
    let others = POD_CONF.into_iter().filter(|(kind, _)| *kind != ARP_IGNORE);
    write_all(w, others.chain(ANSWERS).chain([(POD_CONF_LOCALNET, local_net.into())]));
}

/// A device answers whoever asks for an address that the node has, or knows a way to.
const ANSWERS: [(u16, u32); 2] = [(ARP_IGNORE, 0), (PROXY_ARP, 1)];

/// Makes a device answer for all of them, and leaves the rest as it is; or ends that.
pub fn write_answers(w: &mut Writer, on: bool) {
    write_all(w, ANSWERS.into_iter().map(|(kind, value)| (kind, value * u32::from(on))));
}

/// Makes a device that also leads to pods of other nodes answer for those of this one alone: not for whom
/// the node reaches by a device of an [unknown medium](UNKNOWN_MEDIUM). What comes in may be answered
/// by another way.
pub fn write_answers_for_here(w: &mut Writer) {
    const LOOSE: u32 = 2;
    write_all(w, ANSWERS.into_iter().chain([(MEDIUM_ID, 1), (RP_FILTER, LOOSE)]));
}

/// The value of a device's `medium_id`; see [`write_answers_for_here`].
pub const UNKNOWN_MEDIUM: &str = "-1";

fn write_all(w: &mut Writer, values: impl Iterator<Item = (u16, u32)>) {
    w.nest(IFLA_AF_SPEC, |w| {
        w.nest(AF_INET.into(), |w| {
            w.nest(IFLA_INET_CONF, |w| values.for_each(|(kind, value)| w.attr_u32(kind, value)));
        });
    });
}

/// `struct ifinfomsg`.
pub fn link_header(w: &mut Writer, index: u32, flags: u32, change: u32) {
    w.raw(&[0; 4]);
    w.raw(&index.to_ne_bytes());
    w.raw(&flags.to_ne_bytes());
    w.raw(&change.to_ne_bytes());
}

#[cfg(test)]
mod tests {
    use netlink_sys::protocols::NETLINK_ROUTE;
    use nix::libc::{RTM_GETLINK, RTM_SETLINK};

    use super::super::codec::F_ACK;
    use super::super::socket::Requests;
    use super::*;
    use crate::sysctl;
    use weft_testkit::Ns;

    /// Of the first device, which is `lo`.
    fn told(socket: &mut Requests) -> Option<Conf> {
        let mut found = None;
        let ask = |w: &mut Writer| link_header(w, 1, 0, 0);
        let asked = socket.ask(RTM_GETLINK, ask, |_, payload| {
            found = payload.get(16..).and_then(|body| attr(body, IFLA_AF_SPEC)).map(read);
        });
        asked.ok().and(found)
    }

    #[test]
    fn the_kernel_counts_them_the_same_way() {
        let ns = Ns::new("devconf");
        ns.run(|| {
            let mut socket = Requests::open(NETLINK_ROUTE).unwrap();
            for (local_net, accepts_ra) in [(true, false), (false, true), (true, true)] {
                let mut batch = Writer::default();
                batch.message(RTM_SETLINK, F_ACK, socket.next_seq(), |w| {
                    link_header(w, 1, 0, 0);
                    write(w, local_net);
                });
                assert!(socket.send(&batch).unwrap().is_empty());
                let file = |family: &str, name: &str| format!("net/{family}/conf/lo/{name}");
                let router = u8::from(accepts_ra).to_string();
                sysctl::write(&file("ipv6", "accept_ra"), &router).unwrap();
                let conf = Conf {
                    forwards: true,
                    local_net,
                    ignores_arp: true,
                    rp_filter: false,
                    accepts_ra,
                };
                assert_eq!(told(&mut socket), Some(conf));
                let names = ["arp_ignore", "forwarding", "route_localnet", "rp_filter"];
                let set = sysctl::read(names.map(|name| file("ipv4", name)));
                let set: Vec<&str> = set.values().map(String::as_str).collect();
                assert_eq!(set, ["8", "1", if local_net { "1" } else { "0" }, "0"]);
                sysctl::write(&file("ipv4", "rp_filter"), "2").unwrap();
                assert_eq!(told(&mut socket), Some(Conf { rp_filter: true, ..conf }));
            }
        });
    }
}
