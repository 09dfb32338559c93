//! What the kernel does with packets for pods, asked as those who send them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc::{EACCES, EHOSTUNREACH, ENETUNREACH, RTM_GETROUTE};
use weft_host::collections::CollectTree;
use weft_proto::Family;

use super::rule::Rule;
use crate::apply::family;
use crate::desired::{Desired, host_net};
use crate::facts::{addresses, is_ours};
use crate::model::Observed;
use weft_netlink::codec::{Writer, attr, u16_at, u32_at};
use weft_netlink::socket::{Refused, Requests};

const RTA_DST: u16 = 1;
const RTA_SRC: u16 = 2;
const RTA_IIF: u16 = 3;
const RTA_OIF: u16 = 4;
const RTA_MULTIPATH: u16 = 9;
const RTA_TABLE: u16 = 15;
/// The answer is the route that was found, with its table.
const FOUND: u32 = 0x1000 | 0x2000;

/// Packets for a pod that another's rule leads past weft's routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Past {
    /// To whom.
    pub(crate) to: IpAddr,
    /// What becomes of them.
    pub(crate) what: String,
    /// The route that they take is for some pods in particular: somebody means it. Service meshes
    /// have led pods' packets through themselves like that.
    pub(crate) meant: bool,
}

/// Who sends: an address if it is known, and the device by which the packet comes in, unless this
/// machine sends.
type Sender = (Option<IpAddr>, Option<u32>);

/// Who is there to send packets to pods, and to which.
pub(crate) struct Surroundings<'a> {
    observed: &'a Observed,
    /// The node's own addresses, the one in the pod network first.
    node: Vec<IpAddr>,
    /// Pods of this node, with the devices that they are behind.
    pods: BTreeMap<IpAddr, u32>,
    /// A pod of this node, and one of another.
    to: Vec<IpAddr>,
}

pub struct RouteAnswer {
    table: u32,
    length: u8,
    device: Option<u32>,
}

impl<'a> Surroundings<'a> {
    pub(crate) fn new(family: Family, desired: &Desired, observed: &'a Observed) -> Self {
        let of_family = |ip: &IpAddr| Family::of(*ip) == family;
        let host = addresses(&observed.host).filter(of_family);
        let index = |dev: &String| observed.links.get(dev).map(|link| link.index);
        let pods = observed.pod_routes.iter().filter(|(net, _)| of_family(&net.addr()));
        let pods = pods.filter_map(|(net, route)| Some((net.addr(), index(&route.dev)?)));
        let pods: BTreeMap<_, _> = pods.collect_tree();
        let peers = observed.routes.iter().filter(|(_, route)| route.is_to_peer());
        let far = peers.map(|((net, _), _)| net.addr()).find(of_family);
        Self {
            observed,
            node: desired.source(family).into_iter().chain(host).collect(),
            to: pods.keys().next().copied().into_iter().chain(far).collect(),
            pods,
        }
    }

    /// What this rule leads past weft's routes, if anything.
    pub(crate) fn past(
        &self,
        kernel: &mut Requests,
        rule: &Rule,
        ranges: &[IpNet],
    ) -> Option<Past> {
        let concerned = |to: &&IpAddr| rule.to.is_none_or(|net| net.contains(*to));
        self.to.iter().filter(concerned).find_map(|to| {
            let range = ranges.iter().find(|range| range.contains(to))?;
            let mut senders = self.senders(rule, *to).into_iter();
            senders.find_map(|sender| self.judge(&ask(kernel, sender, *to), rule, *to, range))
        })
    }

    /// One of each kind to which the rule applies.
    fn senders(&self, rule: &Rule, to: IpAddr) -> Vec<Sender> {
        let applies = |ip: &IpAddr| rule.from.is_none_or(|net| net.contains(ip));
        let pod = self.pods.iter().find(|(ip, _)| applies(ip) && **ip != to);
        let pod = pod.map(|(ip, device)| (Some(*ip), Some(*device)));
        let node = self.node.iter().copied().find(applies).map(|ip| (Some(ip), None));
        match rule.iif.as_deref() {
            Some("lo") => node.into_iter().collect(),
            Some(device) if !is_ours(device) => self.beside(device, applies).into_iter().collect(),
            Some(device) => {
                let index = self.observed.links.get(device).map(|link| link.index);
                pod.into_iter().filter(|(_, by)| *by == index).collect()
            }
            None => node.into_iter().chain(pod).collect(),
        }
    }

    /// Somebody on the network of a device.
    fn beside(&self, device: &str, applies: impl Fn(&IpAddr) -> bool) -> Option<Sender> {
        let index = self.observed.links.get(device)?.index;
        let nets = self.observed.host.addrs.iter().filter(|(dev, ..)| dev == device);
        let mut hosts = nets.flat_map(|(_, net, _)| net.hosts().take(4));
        let host = hosts.find(|ip| applies(ip) && !self.node.contains(ip))?;
        Some((Some(host), Some(index)))
    }

    fn judge(
        &self,
        answer: &Result<Option<RouteAnswer>, Refused>,
        rule: &Rule,
        to: IpAddr,
        range: &IpNet,
    ) -> Option<Past> {
        let way = match answer {
            Ok(way) => way.as_ref()?,
            Err(why) if [ENETUNREACH, EHOSTUNREACH, EACCES].contains(&why.errno) => {
                return Some(Past { to, what: "are refused".to_owned(), meant: false });
            }
            Err(_) => return None,
        };
        let named = |index| {
            let link = self.observed.links.iter().find(|(_, link)| link.index == index);
            link.map(|(name, _)| name.as_str())
        };
        let device = way.device.and_then(named)?;
        let past = rule.table == Some(way.table) && !is_ours(device);
        let (what, meant) = (format!("leave by {device}"), way.length > range.prefix_len());
        past.then_some(Past { to, what, meant })
    }
}

/// The way of a packet, if there is one.
fn ask(
    kernel: &mut Requests,
    (from, by): Sender,
    to: IpAddr,
) -> Result<Option<RouteAnswer>, Refused> {
    let length = host_net(to).prefix_len();
    let question = |w: &mut Writer| {
        w.raw(&[family(to), length, if from.is_some() { length } else { 0 }, 0, 0, 0, 0, 0]);
        w.raw(&FOUND.to_ne_bytes());
        w.attr_ip(RTA_DST, to);
        from.into_iter().for_each(|from| w.attr_ip(RTA_SRC, from));
        by.into_iter().for_each(|device| w.attr_u32(RTA_IIF, device));
    };
    let mut found = None;
    kernel.ask(RTM_GETROUTE, question, |_, payload| found = parse(payload))?;
    Ok(found)
}

pub fn parse(payload: &[u8]) -> Option<RouteAnswer> {
    let body = payload.get(12..)?;
    let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
    // Of several ways, the first: length, flags, weight, device.
    let first = || {
        let hops = attr(body, RTA_MULTIPATH).filter(|hops| u16_at(hops, 0) >= Some(8))?;
        u32_at(hops, 4)
    };
    Some(RouteAnswer {
        table: number(RTA_TABLE)?,
        length: *payload.get(1)?,
        device: number(RTA_OIF).or_else(first),
    })
}
