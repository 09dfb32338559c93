//! Routes of the previous CNI plugin that outlive its devices: direct routes to other nodes
//! (flannel's `host-gw` backend), blackhole routes, and routes to routed pods.

use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc::{
    RT_SCOPE_LINK, RT_SCOPE_NOWHERE, RT_TABLE_MAIN, RTA_DST, RTA_OIF, RTM_DELROUTE, RTM_NEWROUTE,
    RTN_UNICAST, RTN_UNSPEC, RTPROT_BOOT,
};
use weft_netlink::codec::{NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, Writer};
use weft_proto::Family;

use super::{Change, Migrator, Predecessor};
use crate::error::{DataplaneError, netlink_error};
use crate::model::HostRoute;
use crate::netlink::run_off_runtime;
use crate::observe;

impl Predecessor {
    /// Removes the previous CNI plugin's routes to node subnets within `ranges`.
    pub fn remove_direct_routes(&self, ranges: &[IpNet]) -> Result<(), DataplaneError> {
        let is_plugin_route = |route: &HostRoute| {
            route.protocol == RTPROT_BOOT
                && self.has_subnet_size(&route.net)
                && ranges.iter().any(|range| range.contains(&route.net))
        };
        run_off_runtime(|| {
            let mut migrator = Migrator::open()?;
            let host = observe::host_facts(&mut migrator.kernel)
                .map_err(|e| netlink_error("read routes", &e))?;
            let routes = host.routes.into_iter().filter(is_plugin_route);
            let removals: Vec<Change<'_>> = routes.map(|it| delete_route(&it)).collect();
            migrator.send(&removals)
        })?
    }
}

fn delete_route(route: &HostRoute) -> Change<'static> {
    let net = route.net;
    let change = move |w: &mut Writer, seq: u32| {
        w.message(RTM_DELROUTE, NLM_F_ACK, seq, |w| {
            write_route(w, net, RT_SCOPE_NOWHERE, RTN_UNSPEC);
        });
    };
    (format!("remove {route}"), Box::new(change))
}

/// Builds the request that replaces weft's route to a pod with one like Calico's.
pub(super) fn route_to_pod(address: IpAddr, index: u32) -> Change<'static> {
    let change = move |w: &mut Writer, seq: u32| {
        w.message(RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE | NLM_F_ACK, seq, |w| {
            write_route(w, address.into(), RT_SCOPE_LINK, RTN_UNICAST);
            w.attr_u32(RTA_OIF, index);
        });
    };
    (format!("add a route to {address}"), Box::new(change))
}

fn write_route(w: &mut Writer, net: IpNet, scope: u8, kind: u8) {
    let family = Family::of_net(&net).af_number();
    w.raw(&[family, net.prefix_len(), 0, 0, RT_TABLE_MAIN, RTPROT_BOOT, scope, kind]);
    w.raw(&[0; 4]);
    w.attr_ip(RTA_DST, net.network());
}
