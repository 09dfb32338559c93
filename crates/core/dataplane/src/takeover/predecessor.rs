//! Inspects and removes the kernel state of the node's previous CNI plugin.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::Family;

use super::cached_macs::Devices;
use super::{Migrator, dump_links, read_links, rules};
use crate::error::{DataplaneError, netlink_error};
use crate::model::{HostFacts, HostRoute, Link, LinkKind, Op};
use crate::netlink::{open_kernel, run_off_runtime};
use crate::observe;
use weft_netlink::codec::{Writer, ip, u16_at};
use weft_netlink::generic;
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::expr::ndp::Advertisement;

/// The Open vSwitch datapath behind Weave Net's bridge, if its fast datapath is in use.
const DATAPATH: &str = "datapath";

/// The previous CNI plugin, whose pods the node has migrated. Until it is removed, its devices,
/// addresses and routes are expected, and are not reported as conflicts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Predecessor {
    /// How its pods are connected to the node.
    pub wiring: Wiring,
    /// The name prefix of its tunnel devices.
    pub tunnel_prefix: String,
    /// This node's pod subnet, for each family. The subnets of other nodes have the same size.
    pub subnets: Vec<IpNet>,
}

/// How a CNI plugin connects pods to their node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wiring {
    /// The pods' veths are ports of this bridge.
    Bridge(String),
    /// Like `Bridge`, but the bridges of all nodes form one L2 segment, on which pods also resolve
    /// the MACs of pods on other nodes.
    SharedBridge(String),
    /// Each pod has a route, and a veth whose name starts with this prefix.
    Routed(String),
}

/// The gateways and pod veths of the previous CNI plugin on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Layout {
    /// The addresses of its bridge, except link-local ones.
    pub gateways: Vec<IpNet>,
    /// The names of its pods' host-side veths.
    pub devices: BTreeSet<String>,
}

impl Predecessor {
    /// Returns the name of the pods' bridge, if the plugin uses one.
    pub fn bridge(&self) -> Option<&str> {
        match &self.wiring {
            Wiring::Bridge(name) | Wiring::SharedBridge(name) => Some(name),
            Wiring::Routed(_) => None,
        }
    }

    /// Returns whether the previous CNI plugin's bridge spans all nodes, as Weave Net's does.
    pub(crate) fn is_shared(&self) -> bool {
        matches!(self.wiring, Wiring::SharedBridge(_))
    }

    /// Returns whether `dev` is the previous CNI plugin's bridge or one of its tunnels.
    fn owns_device(&self, dev: &str) -> bool {
        self.bridge() == Some(dev) || dev.starts_with(&self.tunnel_prefix)
    }

    fn is_routed_pod_veth(&self, dev: &str) -> bool {
        matches!(&self.wiring, Wiring::Routed(prefix) if dev.starts_with(prefix))
    }

    /// Returns whether `net` has the size of a node's pod subnet. An unrelated network may match
    /// too.
    pub(super) fn has_subnet_size(&self, net: &IpNet) -> bool {
        let size = |net: &IpNet| (Family::of_net(net), net.prefix_len());
        self.subnets.iter().any(|own| size(own) == size(net))
    }

    /// Removes the previous CNI plugin's addresses and routes from `host`.
    pub(crate) fn exclude_from(&self, host: &mut HostFacts) {
        let is_owned = |dev: &str| self.owns_device(dev) || self.is_routed_pod_veth(dev);
        host.addrs.retain(|(dev, ..)| !is_owned(dev));
        // Without tunnels, the routes to other nodes' subnets go through the uplink.
        host.routes.retain(|route| !is_owned(&route.dev) && !self.has_subnet_size(&route.net));
    }

    /// Returns the previous CNI plugin's bridge, if it is among `links`, with the neighbor
    /// advertisement that it sends for pods that are not attached to it.
    pub(crate) fn bridge_device(&self, links: &BTreeMap<String, Link>) -> Devices<'_> {
        let ipv6 = self.subnets.iter().any(|subnet| subnet.addr().is_ipv6());
        let found = self.bridge().and_then(|name| Some((name, links.get(name)?.mac)));
        let advertisement = |mac| ipv6.then_some(Advertisement { mac, overrides: false });
        found.map(|(name, mac)| (name, advertisement(mac))).into_iter().collect()
    }

    /// Reads the previous CNI plugin's gateways and pod veths on this node. Both are empty before
    /// its first pod.
    pub fn read_layout(&self) -> Result<Layout, DataplaneError> {
        run_off_runtime(|| {
            let mut kernel = open_kernel()?;
            let links = read_links(&mut kernel)?;
            let Some(name) = self.bridge() else {
                let devices =
                    links.into_keys().filter(|dev| self.is_routed_pod_veth(dev)).collect();
                return Ok(Layout { gateways: Vec::new(), devices });
            };
            let Some(bridge) = links.get(name).filter(|link| link.kind == LinkKind::Bridge) else {
                return Ok(Layout::default());
            };
            let host = observe::host_facts(&mut kernel)
                .map_err(|e| netlink_error("read addresses", &e))?;
            let addresses =
                host.addrs.into_iter().filter(|(dev, _, global)| dev == name && *global);
            let ports =
                dump_links(&mut kernel)?.into_iter().filter(|it| it.master == Some(bridge.index));
            let devices =
                ports.map(|port| port.name).filter(|dev| !self.owns_device(dev)).collect();
            Ok(Layout { gateways: addresses.map(|(_, net, _)| net).collect(), devices })
        })?
    }

    /// Derives the gateway addresses that the previous CNI plugin's bridge would have from the
    /// addresses of its tunnel devices. Each gateway is the first address of this node's subnet.
    pub fn gateways_from_tunnels(&self) -> Result<Vec<IpNet>, DataplaneError> {
        let read = || {
            observe::host_facts(&mut open_kernel()?).map_err(|e| netlink_error("read routes", &e))
        };
        let host = run_off_runtime(read)??;
        Ok(Family::ALL.into_iter().filter_map(|family| self.gateway(&host, family)).collect())
    }

    fn gateway(&self, host: &HostFacts, family: Family) -> Option<IpNet> {
        let is_tunnel = |dev: &str| dev.starts_with(&self.tunnel_prefix);
        let mut addrs = host.addrs.iter().filter(|(dev, _, global)| is_tunnel(dev) && *global);
        let own = addrs.find(|(_, net, _)| Family::of_net(net) == family)?.1.addr();
        // A route shows the subnet size if it leads to another node's subnet, or if it is the
        // blackhole for the unused addresses of this node's subnet.
        let shows_size = |route: &&HostRoute| {
            let subnet =
                Family::of_net(&route.net) == family && route.net.prefix_len() < family.bits();
            let unused = route.protocol == RTPROT_BOOT && route.net.network() == own;
            subnet && (is_tunnel(&route.dev) && route.protocol == RTPROT_BOOT || unused)
        };
        let route_length =
            host.routes.iter().filter(shows_size).map(|route| route.net.prefix_len()).max();
        // A single-node cluster has no such route. If there will never be a bridge that shows the
        // size, assume the Kubernetes default.
        let default_length = if family.is_ipv6() { 64 } else { 24 };
        let length = route_length.or(self.bridge().is_none().then_some(default_length))?;
        let subnet = IpNet::new(own, length).ok()?.trunc();
        IpNet::new(subnet.hosts().find(|ip| *ip != subnet.network())?, length).ok()
    }

    /// Enables proxy ARP on the shared bridge, so that pods on nodes that have not migrated yet can
    /// resolve this node's pods.
    pub fn proxy_arp_for_pods(&self) -> Result<(), DataplaneError> {
        let Wiring::SharedBridge(bridge) = &self.wiring else { return Ok(()) };
        run_off_runtime(|| {
            let mut migrator = Migrator::open()?;
            // After a reboot, the bridge may not exist yet.
            if !migrator.indexes.contains_key(bridge) {
                return Ok(());
            }
            let changes =
                [migrator.pin_bridge_mac(bridge), migrator.enable_proxy_arp(bridge, true)];
            migrator.send(&changes)
        })?
    }

    /// Removes the previous CNI plugin's rules and devices, and with the devices its addresses and
    /// routes.
    pub fn remove(&self) -> Result<(), DataplaneError> {
        run_off_runtime(|| {
            let mut migrator = Migrator::open()?;
            let own = migrator.indexes.keys().filter(|name| self.owns_device(name));
            let ops: Vec<Op> = own.cloned().map(Op::DelLink).collect();
            migrator.apply(&ops)?;
            let datapath = migrator.links.get(DATAPATH).filter(|_| self.is_shared());
            if datapath.is_some_and(|link| link.kind == LinkKind::Other("openvswitch".to_owned())) {
                remove_datapath().map_err(|e| netlink_error("remove Weave Net's datapath", &e))?;
            }
            rules::remove_stale_host_ports(&mut migrator.nft)
                .and_then(|()| rules::remove_agent_rules(&mut migrator.nft))
                .map_err(|e| netlink_error("remove the previous CNI plugin's rules", &e))
        })?
    }

    /// Returns whether the previous CNI plugin's bridge or any of its tunnels exists.
    pub fn is_present(&self) -> Result<bool, DataplaneError> {
        Ok(device_names()?.iter().any(|name| self.owns_device(name)))
    }
}

/// Deletes Weave Net's Open vSwitch datapath, which requires Open vSwitch's own netlink family.
/// That also deletes its tunnel, and frees the port.
fn remove_datapath() -> Result<(), NetlinkError> {
    let mut socket = NetlinkSocket::open(NETLINK_GENERIC)?;
    let family = generic::resolve_family(&mut socket, "ovs_datapath")?;
    let request = |w: &mut Writer| {
        w.raw(&[OVS_DP_CMD_DEL, OVS_DATAPATH_VERSION, 0, 0]);
        // An ifindex of 0 selects the datapath by name.
        w.raw(&[0; 4]);
        w.attr_str(OVS_DP_ATTR_NAME, DATAPATH);
    };
    socket.request(family, request, |_, _| {})
}

/// Returns the names of all network devices.
pub fn device_names() -> Result<BTreeSet<String>, DataplaneError> {
    run_off_runtime(|| Ok(read_links(&mut open_kernel()?)?.into_keys().collect()))?
}

/// Returns whether the kernel has an IPsec policy for a destination in one of `ranges`.
pub fn has_ipsec_for(ranges: &[IpNet]) -> bool {
    // Offset in `struct xfrm_selector`, which starts with the destination address.
    const FAMILY_OFFSET: usize = 40;
    let destination = |policy: &[u8]| -> Option<IpAddr> {
        let number = u16_at(policy, FAMILY_OFFSET)?;
        let family = Family::ALL.into_iter().find(|it| u16::from(it.af_number()) == number)?;
        ip(policy.get(..family.address_len())?)
    };
    let mut found = false;
    // A kernel without XFRM netlink has no policies.
    if let Ok(mut socket) = NetlinkSocket::open(NETLINK_XFRM) {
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
