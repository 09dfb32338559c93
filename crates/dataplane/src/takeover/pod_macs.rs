//! Reads the MAC of the pod-side end of a veth, without entering the pod's network namespace.

use std::collections::{BTreeMap, BTreeSet};

use nix::libc::RTM_GETLINK;

use super::IFLA_IFNAME;
use crate::error::{DataplaneError, netlink_error};
use crate::model::Mac;
use crate::netlink::{open_kernel, run_off_runtime};
use weft_netlink::codec::{Writer, attr, text, u32_at};
use weft_netlink::devconf::link_header;

const IFLA_ADDRESS: u16 = 1;
const IFLA_LINK: u16 = 5;
const IFLA_LINKINFO: u16 = 18;
/// The ID that this namespace uses for the namespace of the veth's peer.
const IFLA_LINK_NETNSID: u16 = 37;
const IFLA_TARGET_NETNSID: u16 = 46;

/// Returns the MACs of the pods behind these host-side veths. Omits a device that is not a veth, or
/// that is being deleted.
pub fn read_pod_macs(devices: &BTreeSet<String>) -> Result<BTreeMap<String, Mac>, DataplaneError> {
    run_off_runtime(|| {
        let mut kernel = open_kernel()?;
        let mut peers = Vec::new();
        let all = |w: &mut Writer| link_header(w, 0, 0, 0);
        let listed = kernel.raw.dump(RTM_GETLINK, all, |_, payload| {
            let body = payload.get(16..).unwrap_or_default();
            let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
            let Some(name) = attr(body, IFLA_IFNAME).map(text) else { return };
            let kind = attr(body, IFLA_LINKINFO).and_then(|info| attr(info, 1)).map(text);
            if kind.as_deref() == Some("veth")
                && let (Some(index), Some(netns)) = (number(IFLA_LINK), number(IFLA_LINK_NETNSID))
            {
                peers.extend(devices.contains(&name).then_some((name, index, netns)));
            }
        });
        listed.map_err(|e| netlink_error("read links", &e))?;
        let mut out = BTreeMap::new();
        for (name, index, netns) in peers {
            let request = |w: &mut Writer| {
                link_header(w, index, 0, 0);
                w.attr_u32(IFLA_TARGET_NETNSID, netns);
            };
            let _ = kernel.raw.request(RTM_GETLINK, request, |_, payload| {
                let mac = payload.get(16..).and_then(|body| attr(body, IFLA_ADDRESS));
                out.extend(mac.and_then(|mac| Some((name.clone(), mac.try_into().ok()?))));
            });
        }
        Ok(out)
    })?
}
