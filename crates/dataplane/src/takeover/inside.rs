//! What is at the other end of a pod's device, without entering the pod.

use std::collections::{BTreeMap, BTreeSet};

use nix::libc::RTM_GETLINK;

use super::IFLA_IFNAME;
use crate::DataplaneError;
use crate::cleanup::{aside, failed, open};
use crate::model::Mac;
use weft_netlink::codec::{Writer, attr, text, u32_at};
use weft_netlink::devconf::link_header;

const IFLA_ADDRESS: u16 = 1;
const IFLA_LINK: u16 = 5;
const IFLA_LINKINFO: u16 = 18;
/// The namespace of the other end, by the number that this one has for it.
const IFLA_LINK_NETNSID: u16 = 37;
const IFLA_TARGET_NETNSID: u16 = 46;

/// The MACs of the pods behind these devices. One that goes at this moment is left out, and one that
/// is no veth.
pub fn macs_behind(devices: &BTreeSet<String>) -> Result<BTreeMap<String, Mac>, DataplaneError> {
    aside(|| {
        let mut kernel = open()?;
        let mut ends = Vec::new();
        let all = |w: &mut Writer| link_header(w, 0, 0, 0);
        let listed = kernel.raw.dump(RTM_GETLINK, all, |_, payload| {
            let body = payload.get(16..).unwrap_or_default();
            let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
            let Some(name) = attr(body, IFLA_IFNAME).map(text) else { return };
            let kind = attr(body, IFLA_LINKINFO).and_then(|info| attr(info, 1)).map(text);
            if kind.as_deref() == Some("veth")
                && let (Some(index), Some(netns)) = (number(IFLA_LINK), number(IFLA_LINK_NETNSID))
            {
                ends.extend(devices.contains(&name).then_some((name, index, netns)));
            }
        });
        listed.map_err(|e| failed("read links", &e))?;
        let mut out = BTreeMap::new();
        for (name, index, netns) in ends {
            let other = |w: &mut Writer| {
                link_header(w, index, 0, 0);
                w.attr_u32(IFLA_TARGET_NETNSID, netns);
            };
            let _ = kernel.raw.ask(RTM_GETLINK, other, |_, payload| {
                let mac = payload.get(16..).and_then(|body| attr(body, IFLA_ADDRESS));
                out.extend(mac.and_then(|mac| Some((name.clone(), mac.try_into().ok()?))));
            });
        }
        Ok(out)
    })?
}
