//! What the core asks the engine to do.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;
use weft_bgp::{PeerConfig, Routes};
use weft_dataplane::EgressGuard;
use weft_dataplane::balancer_traffic::BalancerTraffic;
use weft_dataplane::virtual_ip_probes::VirtualIpPath;
use weft_layer2::Request;
use weft_nftables::set::Element;
use weft_proto::Family;
use weft_proto::api::load_balancer::LoadBalancerStatus;
use weft_proto::wire::bgp::RouteOffer;

use crate::api::writer::Writes;
use crate::capabilities::Capabilities;
use crate::nft::{Frontends, RuleInputs, shared_elements};
use crate::plan::Context;
use crate::plan::addresses::VirtualIps;
use crate::plan::egress::EgressPlan;
use crate::plan::frontends::{BackendChange, protocol_number};
use crate::plan::return_path::{Uplink, select_uplink, source_routed_interface};
use crate::plan::routing::{MarkRoute, RoutingPlan};
use crate::problem::Problem;

/// The next change of the kernel's state.
pub(crate) enum Step {
    Idle,
    /// Releases the pods that need no egress IP, while Services are still being listed.
    PublishGuard(EgressGuard),
    /// Only endpoints have changed. The cost does not grow with the number of addresses.
    ReplaceBackends(Vec<BackendChange>),
    WriteRules(RuleUpdate),
}

/// All rules. The engine writes them, and passes the results to [`Core::announce`](super::Core::announce).
pub(crate) struct RuleUpdate {
    /// `None` while the guard of the previous run stays.
    pub guard: Option<EgressGuard>,
    /// `None` while the rules of the previous run stay.
    pub routing: Option<RoutingPlan>,
    /// The change of each family's table, in the order of [`Family::ALL`].
    pub tables: [TableUpdate; 2],
}

pub(crate) enum TableUpdate {
    /// The rules of the previous run stay.
    Keep,
    Remove,
    Write(Box<TableContents>),
}

pub(crate) struct TableContents {
    pub frontends: Frontends,
    /// The elements that belong to no frontend.
    pub shared: BTreeSet<Element>,
    pub inputs: RuleInputs,
}

impl TableUpdate {
    pub(super) fn plan(
        family: Family,
        context: Context<'_>,
        virtual_ips: &VirtualIps<'_>,
        egress: &EgressPlan,
    ) -> Self {
        let in_family = |address: &IpAddr| Family::of(*address) == family;
        if !virtual_ips.keys().chain(egress.rules.iter().map(|rule| &rule.address)).any(in_family) {
            return Self::Remove;
        }
        let own = virtual_ips.iter().filter(|(address, _)| in_family(address));
        let source_routed = own
            .clone()
            .filter_map(|(address, ip)| source_routed_interface(context, *address, ip.pool));
        let has_source_rule = source_routed.clone().next().is_some();
        let subnets = source_routed.flat_map(|interface| &interface.addresses).map(IpNet::trunc);
        let services = own.flat_map(|(_, ip)| &ip.services);
        let Context { cluster, config, host, .. } = context;
        Self::Write(Box::new(TableContents {
            frontends: services.flat_map(|service| &service.frontends).cloned().collect(),
            shared: shared_elements(family, context, virtual_ips, egress),
            inputs: RuleInputs {
                overlay: cluster.own_overlay().into(),
                mtu: cluster.mtu,
                egress: egress.rules.clone(),
                exempt_cidrs: [&cluster.pod_cidrs[..], &config.no_masquerade_cidrs].concat(),
                protected_ports: [config.mesh_port, config.vxlan_port],
                api_vips: cluster.protected.api_vips.iter().copied().collect(),
                snat_clients: host.snat_clients.clone(),
                source_routed_subnets: has_source_rule
                    .then(|| subnets.filter(|net| in_family(&net.addr())).collect()),
                lacks_dup: host.lacks_dup,
            },
        }))
    }
}

pub(super) fn plan_routing(
    context: Context<'_>,
    virtual_ips: &VirtualIps<'_>,
    egress: &EgressPlan,
) -> RoutingPlan {
    let mut plan = RoutingPlan::default();
    let families = BTreeSet::from_iter(virtual_ips.keys().copied().map(Family::of));
    let forwarded = families.into_iter().filter(|_| !context.host.lacks_dup);
    plan.routes.extend(forwarded.map(MarkRoute::reverse_path));
    plan.routes.extend(egress.rules.iter().filter_map(|rule| rule.route));
    for (address, ip) in virtual_ips {
        if let Uplink::Gateway { link, gateway } = select_uplink(context, *address, ip.pool)
            && context.lan.report.interface_for(gateway, &[]).is_none()
        {
            plan.unrouted_gateways.insert(gateway, link);
        }
    }
    plan
}

/// Includes the ports that only the service proxy forwards.
pub(super) fn plan_traffic(context: Context<'_>, virtual_ips: &VirtualIps<'_>) -> BalancerTraffic {
    let mut traffic = BalancerTraffic::default();
    traffic.routers.extend(context.settings.routers.values().map(|router| router.address));
    for (&address, ip) in virtual_ips {
        traffic.egress_ips.extend(ip.egress.is_some().then_some(address));
        let services =
            ip.services.iter().filter_map(|user| context.objects.services.get(&user.service.key));
        let ports = services.flat_map(|service| &service.spec.ports);
        traffic.frontends.extend(ports.filter_map(|port| {
            Some(((address, port.number()?).into(), protocol_number(port.protocol())))
        }));
    }
    traffic
}

/// What this node tells others once its rules are in place.
pub(crate) struct Announcements {
    /// `None` while the rules of the previous run stay.
    pub capabilities: Option<Capabilities>,
    pub canary_paths: Vec<VirtualIpPath>,
    pub traffic: BalancerTraffic,
    /// The IP families whose table this run has written.
    pub working_families: Vec<Family>,
    pub elections: BTreeMap<IpAddr, Request>,
    pub sessions: Vec<(PeerConfig, Routes)>,
    pub offer: RouteOffer,
    pub status: LoadBalancerStatus,
    pub writes: Writes,
    pub egress: EgressPlan,
}

/// What the engine reads from the other parts at each maintenance.
#[derive(Default)]
pub(crate) struct Observations {
    pub sessions: Vec<weft_bgp::PeerStatus>,
    pub probed_nodes: BTreeSet<String>,
    /// The problems that the other parts have found.
    pub problems: Vec<Problem>,
}
