//! Decides which routes this node announces to each BGP router.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use ipnet::IpNet;
use weft_bgp::{Attributes, PeerConfig, Routes};
use weft_layer2::NodeKey;
use weft_proto::api::Reason;

use super::Context;
use super::addresses::VirtualIps;
use crate::problem::Problem;
use crate::resources::matches_any;
use crate::settings::peer_config;

/// The Secret in weft's namespace that holds the TCP MD5 passwords.
pub(crate) const PASSWORD_SECRET: &str = "weft-bgp";

/// The data of [`PASSWORD_SECRET`].
pub(crate) type Passwords = BTreeMap<String, String>;

/// Returns this node's sessions. `has_rules` is false if the kernel has rejected the forwarding rules.
pub(crate) fn plan_sessions(
    context: Context<'_>,
    all: &VirtualIps<'_>,
    find_password: &dyn Fn(&str) -> Result<String, String>,
    has_rules: bool,
    problems: &mut Vec<Problem>,
) -> Vec<(PeerConfig, Routes)> {
    let Context { cluster, settings, objects, .. } = context;
    let underlay = cluster.members.get(&cluster.me).map_or(&[][..], |it| &it.underlay);
    let router_id =
        underlay.iter().find_map(|it| if let IpAddr::V4(it) = it { Some(*it) } else { None });
    let router_id = router_id
        .unwrap_or_else(|| Ipv4Addr::from(NodeKey::of(&cluster.me).score(0) as u32 >> 2 | 1 << 24));
    let mut sessions = Vec::new();
    for (name, router) in settings
        .routers
        .iter()
        .filter(|(_, it)| matches_any(&it.node_selectors, objects.node_labels()))
    {
        let password = match router.password_key.as_deref().map(find_password).transpose() {
            Ok(password) => password,
            Err(why) => {
                problems.push(Problem::new(
                    Reason::BgpSessionDown,
                    &format!("BGPRouter {name}: {why}"),
                ));
                continue;
            }
        };
        let mut routes = virtual_ip_routes(context, all, name, has_rules);
        if router.announce_pod_cidrs {
            routes.extend(cluster.blocks.iter().map(|it| (*it, Attributes::default())));
        }
        let next_hops = next_hops(context, router.address, underlay);
        sessions.push((
            PeerConfig { password, next_hops, ..peer_config(name, router, router_id) },
            routes,
        ));
    }
    sessions
}

fn virtual_ip_routes(
    context: Context<'_>,
    all: &VirtualIps<'_>,
    router: &String,
    has_rules: bool,
) -> Routes {
    let announced = all.iter().filter(|(address, it)| {
        // Without the rules, the service proxy still serves Services, but replies to an egress IP are lost.
        let can_serve =
            it.egress.is_some() && has_rules || it.services.iter().any(|it| it.has_endpoints);
        can_serve
            && it.is_node_selected
            && it.pool.announces_to(router)
            && !context.lan.is_unclaimed(**address, it.pool)
    });
    announced
        .map(|(address, it)| {
            (
                (*address).into(),
                Attributes {
                    communities: it.pool.communities.clone(),
                    local_preference: it.pool.local_preference,
                },
            )
        })
        .collect()
}

/// Returns this node's address in the family that the router's lacks, preferably on the same link.
fn next_hops(context: Context<'_>, router: IpAddr, underlay: &[IpAddr]) -> Vec<IpAddr> {
    let interface = context.lan.report.interface_for(router, &[]);
    // The oldest IPv6 address is listed last. Newer ones may be temporary.
    let on_link: Vec<_> =
        interface.iter().flat_map(|it| &it.addresses).map(IpNet::addr).rev().collect();
    let mut candidates =
        underlay.iter().filter(|it| on_link.contains(it)).chain(&on_link).chain(underlay).copied();
    Vec::from_iter(candidates.find(|it| {
        it.is_ipv6() != router.is_ipv6()
            && !matches!(it, IpAddr::V6(it) if it.is_unicast_link_local())
    }))
}
