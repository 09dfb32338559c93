//! Routes of a network without tunnels (flannel's backend `host-gw`): each leads to another node, by the
//! device that all have.

use ipnet::IpNet;
use nix::libc::{RT_SCOPE_NOWHERE, RT_TABLE_MAIN, RTM_DELROUTE, RTPROT_BOOT};
use weft_netlink::codec::{AF_INET, F_ACK, Writer};

use super::{Change, Mover};
use crate::DataplaneError;
use crate::cleanup::{aside, failed};
use crate::model::HostRoute;
use crate::observe;

/// Removes those to parts of the pod network, of which each node has one of this length.
pub fn remove_direct_routes(ranges: &[IpNet], length: u8) -> Result<(), DataplaneError> {
    let is_theirs = |route: &HostRoute| {
        route.protocol == RTPROT_BOOT
            && route.net.prefix_len() == length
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

fn remove(route: &HostRoute) -> Change<'static> {
    let net = route.net;
    let change = move |w: &mut Writer, seq: u32| {
        w.message(RTM_DELROUTE, F_ACK, seq, |w| {
            w.raw(&[
                AF_INET,
                net.prefix_len(),
                0,
                0,
                RT_TABLE_MAIN,
                RTPROT_BOOT,
                RT_SCOPE_NOWHERE,
                0,
            ]);
            w.raw(&[0; 4]);
            w.attr_ip(1, net.network());
        });
    };
    (format!("remove {route}"), Box::new(change))
}
