//! Asks the kernel, like `ip route get`, how it would route packets from various senders to pods.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc::{EACCES, EHOSTUNREACH, ENETUNREACH};
use weft_proto::Family;

use super::rule::Rule;
use crate::desired::Desired;
use crate::facts::{addresses, is_weft_device};
use crate::model::Observed;
use weft_netlink::route::{self, Route};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{RTM_F_FIB_MATCH, RTM_F_LOOKUP_TABLE};

/// Pod traffic that a foreign rule diverts from weft's routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Diversion {
    /// The destination pod.
    pub(crate) to: IpAddr,
    /// What happens to the packets, as a phrase for the condition message.
    pub(crate) outcome: String,
    /// Whether the route is more specific than the pod CIDR, which suggests that it is intentional.
    /// Service meshes have intercepted pod traffic this way.
    pub(crate) deliberate: bool,
}

/// The source address of a probe, if known, and its input ifindex, unless this host is the sender.
type Sender = (Option<IpAddr>, Option<u32>);

/// Probes routes with sample senders and destination pods of one IP family.
pub(crate) struct RouteProber<'a> {
    observed: &'a Observed,
    /// The node's addresses, starting with the one in the pod CIDR.
    node: Vec<IpAddr>,
    /// The local pods, each with the ifindex of its veth.
    pods: BTreeMap<IpAddr, u32>,
    /// The probe destinations: one local pod, and one address on another node.
    targets: Vec<IpAddr>,
}

impl<'a> RouteProber<'a> {
    pub(crate) fn new(family: Family, desired: &Desired, observed: &'a Observed) -> Self {
        let of_family = |ip: &IpAddr| Family::of(*ip) == family;
        let host = addresses(&observed.host).filter(of_family);
        let index = |dev: &String| observed.links.get(dev).map(|link| link.index);
        let pods = observed.pod_routes.iter().filter(|(net, _)| of_family(&net.addr()));
        let pods = pods.filter_map(|(net, route)| Some((net.addr(), index(&route.dev)?)));
        let pods: BTreeMap<_, _> = pods.collect();
        let peers = observed.routes.iter().filter(|(_, route)| route.is_to_peer());
        let remote = peers.map(|((net, _), _)| probe_address(net, &desired.ranges)).find(of_family);
        Self {
            observed,
            node: desired.source(family).into_iter().chain(host).collect(),
            targets: pods.keys().next().copied().into_iter().chain(remote).collect(),
            pods,
        }
    }

    /// Returns the pod traffic that this rule diverts from weft's routes, if any.
    pub(crate) fn find_diversion(
        &self,
        kernel: &mut NetlinkSocket,
        rule: &Rule,
        ranges: &[IpNet],
    ) -> Option<Diversion> {
        let is_covered = |to: &&IpAddr| rule.to.is_none_or(|net| net.contains(*to));
        self.targets.iter().filter(is_covered).find_map(|to| {
            let range = ranges.iter().find(|range| range.contains(to))?;
            let mut senders = self.senders(rule, *to).into_iter();
            senders.find_map(|sender| {
                self.classify(&lookup_route(kernel, sender, *to), rule, *to, range)
            })
        })
    }

    /// Returns sample packet sources for route lookups: one of each kind (such as a pod or this
    /// node) that the routing rule applies to.
    fn senders(&self, rule: &Rule, to: IpAddr) -> Vec<Sender> {
        let applies = |ip: &IpAddr| rule.from.is_none_or(|net| net.contains(ip));
        let pod = self.pods.iter().find(|(ip, _)| applies(ip) && **ip != to);
        let pod = pod.map(|(ip, device)| (Some(*ip), Some(*device)));
        let node = self.node.iter().copied().find(applies).map(|ip| (Some(ip), None));
        match rule.iif.as_deref() {
            Some("lo") => node.into_iter().collect(),
            Some(device) if !is_weft_device(device) => {
                self.sender_on_link(device, applies).into_iter().collect()
            }
            Some(device) => {
                let index = self.observed.links.get(device).map(|link| link.index);
                pod.into_iter().filter(|(_, iif)| *iif == index).collect()
            }
            None => node.into_iter().chain(pod).collect(),
        }
    }

    /// Returns a sample packet source for route lookups: another host on the subnet of `device`.
    fn sender_on_link(&self, device: &str, applies: impl Fn(&IpAddr) -> bool) -> Option<Sender> {
        let index = self.observed.links.get(device)?.index;
        let nets = self.observed.host.addrs.iter().filter(|(dev, ..)| dev == device);
        let mut hosts = nets.flat_map(|(_, net, _)| net.hosts().take(4));
        let host = hosts.find(|ip| applies(ip) && !self.node.contains(ip))?;
        Some((Some(host), Some(index)))
    }

    fn classify(
        &self,
        reply: &Result<Option<Route>, NetlinkError>,
        rule: &Rule,
        to: IpAddr,
        range: &IpNet,
    ) -> Option<Diversion> {
        let route = match reply {
            Ok(route) => route.as_ref()?,
            Err(error) if [ENETUNREACH, EHOSTUNREACH, EACCES].contains(&error.errno) => {
                return Some(Diversion {
                    to,
                    outcome: "are rejected".to_owned(),
                    deliberate: false,
                });
            }
            Err(_) => return None,
        };
        let name_of = |index| {
            let link = self.observed.links.iter().find(|(_, link)| link.index == index);
            link.map(|(name, _)| name.as_str())
        };
        let device = route.links().next().and_then(name_of)?;
        let is_diverted = rule.table == Some(route.table) && !is_weft_device(device);
        let (outcome, deliberate) =
            (format!("leave through {device}"), route.dst.prefix_len() > range.prefix_len());
        is_diverted.then_some(Diversion { to, outcome, deliberate })
    }
}

/// Returns the destination with which to probe the route to a peer's block.
///
/// The first address of an IPv6 range is this node's subnet-router anycast address. Table `local` has
/// its route, so a probe to it would never reach a foreign rule.
fn probe_address(block: &IpNet, ranges: &[IpNet]) -> IpAddr {
    let first = block.network();
    let is_anycast = first.is_ipv6() && ranges.iter().any(|range| range.network() == first);
    if is_anycast { block.broadcast() } else { first }
}

/// Looks up the route that a packet would take, if there is one.
fn lookup_route(
    kernel: &mut NetlinkSocket,
    (from, iif): Sender,
    to: IpAddr,
) -> Result<Option<Route>, NetlinkError> {
    // With these flags, the reply is the matching route, with its table.
    let request = route::get_route(to, from, iif, RTM_F_LOOKUP_TABLE | RTM_F_FIB_MATCH);
    Ok(kernel.query(&request, Route::parse)?.pop())
}
