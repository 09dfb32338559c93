//! Routes of another network that stay when its devices go: to other nodes without a tunnel (flannel's
//! backend `host-gw`), to nowhere, and to routed pods.

use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc::{
    RT_SCOPE_LINK, RT_SCOPE_NOWHERE, RT_TABLE_MAIN, RTA_DST, RTA_OIF, RTM_DELROUTE, RTM_NEWROUTE,
    RTN_UNICAST, RTN_UNSPEC, RTPROT_BOOT,
};
use weft_netlink::codec::{F_ACK, F_CREATE, F_REPLACE, Writer};
use weft_proto::Family;

use super::{Change, Mover, Predecessor};
use crate::DataplaneError;
use crate::cleanup::{aside, failed};
use crate::model::HostRoute;
use crate::observe;

impl Predecessor {
    /// Removes its routes to the nodes' subnets of these ranges.
    pub fn remove_direct_routes(&self, ranges: &[IpNet]) -> Result<(), DataplaneError> {
        let is_theirs = |route: &HostRoute| {
            route.protocol == RTPROT_BOOT
                && self.is_subnet(&route.net)
                && ranges.iter().any(|range| range.contains(&route.net))
        };
        aside(|| {
            let mut mover = Mover::open()?;
            let host = observe::host(&mut mover.kernel).map_err(|e| failed("read routes", &e))?;
            let theirs = host.routes.into_iter().filter(is_theirs);
            let gone: Vec<Change<'_>> = theirs.map(|it| remove(&it)).collect();
            mover.send(&gone)
        })?
    }
}

fn remove(route: &HostRoute) -> Change<'static> {
    let net = route.net;
    let change = move |w: &mut Writer, seq: u32| {
        w.message(RTM_DELROUTE, F_ACK, seq, |w| header(w, net, RT_SCOPE_NOWHERE, RTN_UNSPEC));
    };
    (format!("remove {route}"), Box::new(change))
}

/// A route to a pod as Calico's plugin makes it, in the place of weft's.
pub(super) fn route_to_pod(address: IpAddr, index: u32) -> Change<'static> {
    let change = move |w: &mut Writer, seq: u32| {
        w.message(RTM_NEWROUTE, F_CREATE | F_REPLACE | F_ACK, seq, |w| {
            header(w, address.into(), RT_SCOPE_LINK, RTN_UNICAST);
            w.attr_u32(RTA_OIF, index);
        });
    };
    (format!("add a route to {address}"), Box::new(change))
}

fn header(w: &mut Writer, net: IpNet, scope: u8, kind: u8) {
    let family = Family::of_net(&net).number();
    w.raw(&[family, net.prefix_len(), 0, 0, RT_TABLE_MAIN, RTPROT_BOOT, scope, kind]);
    w.raw(&[0; 4]);
    w.attr_ip(RTA_DST, net.network());
}
