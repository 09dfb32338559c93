//! The network that a node had before, as the kernel shows it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_sys::protocols::{NETLINK_GENERIC, NETLINK_XFRM};
use nix::libc::{RTM_GETLINK, RTPROT_BOOT};
use weft_host::collections::CollectTree;
use weft_proto::Family;

use super::frames::Devices;
use super::{IFLA_IFNAME, IFLA_MASTER, Mover, links, rules};
use crate::DataplaneError;
use crate::cleanup::{aside, failed, open};
use crate::model::{HostFacts, HostRoute, Kind, Link, Op};
use crate::observe;
use weft_netlink::codec::{Writer, attr, ip, text, u16_at, u32_at};
use weft_netlink::devconf::link_header;
use weft_netlink::generic;
use weft_netlink::nft::ndp::Advertisement;
use weft_netlink::socket::{Refused, Requests};

/// The switch of Open vSwitch behind Weave Net's bridge, where it has its fast datapath.
const DATAPATH: &str = "datapath";

/// The network that a node had before, and whose pods it has taken over: until it is removed, its
/// devices, addresses and routes are no mistake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predecessor {
    /// How its pods are connected to the node.
    pub wiring: Wiring,
    /// What the names of its tunnels begin with.
    pub tunnels: String,
    /// What this node has of the pod network, for each family. Other nodes have as much.
    pub subnets: Vec<IpNet>,
}

/// How another network connects pods to their node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wiring {
    /// They are ports of this bridge.
    Bridge(String),
    /// The same, and the bridges of all nodes are one link: pods ask there for the MACs of those on
    /// other nodes.
    SharedBridge(String),
    /// Each has a device whose name begins so, and a route.
    Routed(String),
}

/// What another network has on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// Addresses of its bridge, but for those of the link alone.
    pub gateways: Vec<IpNet>,
    /// The devices of its pods.
    pub devices: BTreeSet<String>,
}

impl Predecessor {
    /// The bridge of its pods, if they have one.
    pub fn bridge(&self) -> Option<&str> {
        match &self.wiring {
            Wiring::Bridge(name) | Wiring::SharedBridge(name) => Some(name),
            Wiring::Routed(_) => None,
        }
    }

    /// Its bridge is that of all nodes.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.wiring, Wiring::SharedBridge(_))
    }

    /// Its bridge, or one of its tunnels.
    fn has(&self, dev: &str) -> bool {
        self.bridge() == Some(dev) || dev.starts_with(&self.tunnels)
    }

    fn routes_pod_by(&self, dev: &str) -> bool {
        matches!(&self.wiring, Wiring::Routed(prefix) if dev.starts_with(prefix))
    }

    /// A route to what one node has of the pod network, or to something else of that size.
    pub(super) fn is_subnet(&self, net: &IpNet) -> bool {
        let size = |net: &IpNet| (Family::of_net(net), net.prefix_len());
        self.subnets.iter().any(|own| size(own) == size(net))
    }

    /// Leaves out of what the host says all that is of that network.
    pub(crate) fn forget(&self, host: &mut HostFacts) {
        let is_its = |dev: &str| self.has(dev) || self.routes_pod_by(dev);
        host.addrs.retain(|(dev, ..)| !is_its(dev));
        // Without tunnels, other nodes' pods are behind the nodes themselves.
        host.routes.retain(|route| !is_its(&route.dev) && !self.is_subnet(&route.net));
    }

    /// Its bridge, if that is among `links`. It answers for the pods that are not on it.
    pub(crate) fn bridge_among(&self, links: &BTreeMap<String, Link>) -> Devices<'_> {
        let ipv6 = self.subnets.iter().any(|subnet| subnet.addr().is_ipv6());
        let found = self.bridge().and_then(|name| Some((name, links.get(name)?.mac)));
        let answer = |mac| ipv6.then_some(Advertisement { mac, overrides: false });
        found.map(|(name, mac)| (name, answer(mac))).into_iter().collect_tree()
    }

    /// What it has on this node. Nothing before its first pod.
    pub fn find(&self) -> Result<Layout, DataplaneError> {
        aside(|| {
            let mut kernel = open()?;
            let links = links(&mut kernel)?;
            let Some(name) = self.bridge() else {
                let devices =
                    links.into_keys().filter(|dev| self.routes_pod_by(dev)).collect_tree();
                return Ok(Layout { gateways: Vec::new(), devices });
            };
            let Some(bridge) = links.get(name).filter(|link| link.kind == Kind::Bridge) else {
                return Ok(Layout::default());
            };
            let host = observe::host(&mut kernel).map_err(|e| failed("read addresses", &e))?;
            let own = host.addrs.into_iter().filter(|(dev, _, global)| dev == name && *global);
            let mut devices = BTreeSet::new();
            let all = |w: &mut Writer| link_header(w, 0, 0, 0);
            let listed = kernel.raw.dump(RTM_GETLINK, all, |_, payload| {
                let body = payload.get(16..).unwrap_or_default();
                if attr(body, IFLA_MASTER).and_then(|at| u32_at(at, 0)) == Some(bridge.index) {
                    devices.extend(attr(body, IFLA_IFNAME).map(text).filter(|dev| !self.has(dev)));
                }
            });
            listed.map_err(|e| failed("read links", &e))?;
            Ok(Layout { gateways: own.map(|(_, net, _)| net).collect(), devices })
        })?
    }

    /// The gateways that a bridge would have, by the addresses of the tunnels: each is the first of this
    /// node's subnet.
    pub fn gateways_by_tunnel(&self) -> Result<Vec<IpNet>, DataplaneError> {
        let read = || observe::host(&mut open()?).map_err(|e| failed("read routes", &e));
        let host = aside(read)??;
        Ok(Family::ALL.into_iter().filter_map(|family| self.gateway(&host, family)).collect())
    }

    fn gateway(&self, host: &HostFacts, family: Family) -> Option<IpNet> {
        let is_tunnel = |dev: &str| dev.starts_with(&self.tunnels);
        let mut addrs = host.addrs.iter().filter(|(dev, _, global)| is_tunnel(dev) && *global);
        let own = addrs.find(|(_, net, _)| Family::of_net(net) == family)?.1.addr();
        // To another node's subnet; or to nowhere, for what no pod has of this one's.
        let tells = |route: &&HostRoute| {
            let subnet =
                Family::of_net(&route.net) == family && route.net.prefix_len() < family.bits();
            let unused = route.protocol == RTPROT_BOOT && route.net.network() == own;
            subnet && (is_tunnel(&route.dev) && route.protocol == RTPROT_BOOT || unused)
        };
        let told = host.routes.iter().filter(tells).map(|route| route.net.prefix_len()).max();
        // The only node of a cluster has no such route. Without a bridge that would ever tell, it is
        // taken to have what Kubernetes gives by default.
        let usual = if family.is_ipv6() { 64 } else { 24 };
        let length = told.or(self.bridge().is_none().then_some(usual))?;
        let subnet = IpNet::new(own, length).ok()?.trunc();
        IpNet::new(subnet.hosts().find(|ip| *ip != subnet.network())?, length).ok()
    }

    /// Lets pods of nodes that have not followed find those of this node on the shared bridge.
    pub fn answer_for_pods(&self) -> Result<(), DataplaneError> {
        let Wiring::SharedBridge(bridge) = &self.wiring else { return Ok(()) };
        aside(|| {
            let mut mover = Mover::open()?;
            // After a reboot there may be none yet.
            if !mover.indexes.contains_key(bridge) {
                return Ok(());
            }
            let changes = [mover.same_mac(bridge), mover.answers(bridge, true)];
            mover.send(&changes)
        })?
    }

    /// Removes its rules and its devices, and with these its addresses and routes.
    pub fn remove(&self) -> Result<(), DataplaneError> {
        aside(|| {
            let mut mover = Mover::open()?;
            let own = mover.indexes.keys().filter(|name| self.has(name));
            let ops: Vec<Op> = own.cloned().map(Op::DelLink).collect();
            mover.apply(&ops)?;
            let datapath = mover.links.get(DATAPATH).filter(|_| self.is_shared());
            if datapath.is_some_and(|link| link.kind == Kind::Other("openvswitch".to_owned())) {
                remove_datapath().map_err(|e| failed("remove Weave Net's datapath", &e))?;
            }
            rules::remove_ended_host_ports(&mut mover.nft)
                .and_then(|()| rules::remove_agents_rules(&mut mover.nft))
                .map_err(|e| failed("remove the other network's rules", &e))
        })?
    }

    /// Some of its devices are there.
    pub fn is_there(&self) -> Result<bool, DataplaneError> {
        Ok(device_names()?.iter().any(|name| self.has(name)))
    }
}

/// Only Open vSwitch can remove it. Its tunnel goes with it, and frees the port.
fn remove_datapath() -> Result<(), Refused> {
    const OVS_DP_CMD_DEL: u8 = 2;
    const VERSION: u8 = 2;
    const OVS_DP_ATTR_NAME: u16 = 1;
    let mut socket = Requests::open(NETLINK_GENERIC)?;
    let family = generic::family(&mut socket, "ovs_datapath")?;
    let request = |w: &mut Writer| {
        w.raw(&[OVS_DP_CMD_DEL, VERSION, 0, 0]);
        // No index: the name says which.
        w.raw(&[0; 4]);
        w.attr_str(OVS_DP_ATTR_NAME, DATAPATH);
    };
    socket.ask(family, request, |_, _| {})
}

/// The names of all devices.
pub fn device_names() -> Result<BTreeSet<String>, DataplaneError> {
    aside(|| Ok(links(&mut open()?)?.into_keys().collect_tree()))?
}

/// The kernel has an IPsec policy for packets to one of these ranges.
pub fn has_ipsec_for(ranges: &[IpNet]) -> bool {
    const XFRM_MSG_GETPOLICY: u16 = 0x15;
    // In `struct xfrm_selector`, which begins with the destination.
    const FAMILY: usize = 40;
    let destination = |policy: &[u8]| -> Option<IpAddr> {
        let number = u16_at(policy, FAMILY)?;
        let family = Family::ALL.into_iter().find(|it| u16::from(it.number()) == number)?;
        ip(policy.get(..family.address_len())?)
    };
    let mut found = false;
    // A kernel that cannot be asked has none.
    if let Ok(mut socket) = Requests::open(NETLINK_XFRM) {
        let _ = socket.dump(
            XFRM_MSG_GETPOLICY,
            |_| {},
            |_, policy| {
                let to = destination(policy);
                found |= to.is_some_and(|to| ranges.iter().any(|range| range.contains(&to)));
            },
        );
    }
    found
}
