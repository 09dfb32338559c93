//! Saves and restores bridge port settings, such as hairpin mode. The kernel discards them when a
//! port leaves its bridge, so they are read before a migration and written back by an undo.

use std::collections::BTreeMap;

use nix::libc::{RTM_GETLINK, RTM_NEWLINK};
use weft_netlink::codec::{NLM_F_ACK, Writer, attr, attrs, text};
use weft_netlink::devconf::link_header;
use weft_proto::attachment::Alias;

use super::{Change, IFLA_IFNAME, veth_name};
use crate::error::{DataplaneError, netlink_error};
use crate::netlink::{open_kernel, run_off_runtime};

const IFLA_LINKINFO: u16 = 18;
const IFLA_INFO_SLAVE_KIND: u16 = 4;
const IFLA_INFO_SLAVE_DATA: u16 = 5;
const IFLA_BRPORT_MODE: u16 = 4;
/// The `IFLA_BRPORT_*` attributes that are configuration rather than STP state.
const SETTINGS: [u16; 20] = [
    2, // PRIORITY
    3, // COST
    IFLA_BRPORT_MODE,
    5,  // GUARD
    6,  // PROTECT
    7,  // FAST_LEAVE
    8,  // LEARNING
    9,  // UNICAST_FLOOD
    10, // PROXYARP
    12, // PROXYARP_WIFI
    25, // MULTICAST_ROUTER
    27, // MCAST_FLOOD
    28, // MCAST_TO_UCAST
    29, // VLAN_TUNNEL
    30, // BCAST_FLOOD
    31, // GROUP_FWD_MASK
    32, // NEIGH_SUPPRESS
    33, // ISOLATED
    39, // LOCKED
    40, // MAB
];

/// The settings of one bridge port: netlink values by `IFLA_BRPORT_*` attribute.
pub type PortSettings = BTreeMap<u16, Vec<u8>>;
/// Port settings by the name that weft gives to the pod's host-side veth.
pub type BridgePorts = BTreeMap<String, PortSettings>;

/// Reads the settings of those `pods` whose veth is a bridge port.
pub fn read_bridge_ports(pods: &[Alias]) -> Result<BridgePorts, DataplaneError> {
    let mut ports = run_off_runtime(|| {
        let mut ports = BTreeMap::new();
        let all = |w: &mut Writer| link_header(w, 0, 0, 0);
        let listed = open_kernel()?.raw.dump(RTM_GETLINK, all, |_, payload| {
            ports.extend(payload.get(16..).and_then(parse_port));
        });
        listed.map(|()| ports).map_err(|e| netlink_error("read bridge ports", &e))
    })??;
    let settings_of = |pod: &Alias| {
        // An interrupted run may have renamed the veth already.
        let renamed = ports.remove(&veth_name(pod));
        let settings = renamed.or_else(|| ports.remove(&pod.origin.as_ref()?.host_ifname))?;
        Some((veth_name(pod), settings))
    };
    Ok(pods.iter().filter_map(settings_of).collect())
}

fn parse_port(link: &[u8]) -> Option<(String, PortSettings)> {
    let info = attr(link, IFLA_LINKINFO)?;
    attr(info, IFLA_INFO_SLAVE_KIND).filter(|kind| text(kind) == "bridge")?;
    let all = attrs(attr(info, IFLA_INFO_SLAVE_DATA)?);
    let settings = all.filter(|(kind, _)| SETTINGS.contains(kind));
    let settings = settings.map(|(kind, value)| (kind, value.to_vec())).collect();
    Some((attr(link, IFLA_IFNAME).map(text)?, settings))
}

/// Builds the request that restores a port's settings. Earlier versions saved none; their pods get
/// hairpin mode, which the manifests of flannel, k3s and Weave Net all turn on.
pub(super) fn restore(dev: &str, index: u32, saved: Option<&PortSettings>) -> Change<'static> {
    let settings = saved.cloned().unwrap_or_else(|| [(IFLA_BRPORT_MODE, vec![1])].into());
    let change = move |w: &mut Writer, seq: u32| {
        w.message(RTM_NEWLINK, NLM_F_ACK, seq, |w| {
            link_header(w, index, 0, 0);
            w.nest(IFLA_LINKINFO, |w| {
                w.attr_str(IFLA_INFO_SLAVE_KIND, "bridge");
                w.nest(IFLA_INFO_SLAVE_DATA, |w| {
                    settings.iter().for_each(|(kind, value)| w.attr(*kind, value));
                });
            });
        });
    };
    (format!("restore the bridge port settings of {dev}"), Box::new(change))
}
