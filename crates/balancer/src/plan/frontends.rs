//! Decides to which nodes and local endpoints the connections to a Service go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use ipnet::IpNet;
use weft_layer2::NodeKey;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};
use weft_proto::Family;

use super::Context;
use crate::cluster::AgentState;
use crate::problem::Subject;
use crate::resources::{Forwarding, Pool};
use weft_kube::services::{Candidates, Endpoint, Service};

/// Maximum number of ports and source ranges of a Service with direct forwarding.
const MAX_PORTS: usize = 128;
const MAX_SOURCE_RANGES: usize = 256;

/// A destination that clients connect to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Frontend {
    pub address: SocketAddr,
    pub protocol: u8,
}

/// Where the packets of one frontend go.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Backends {
    /// The nodes for new connections, each with its number of endpoints.
    pub weights: BTreeMap<NodeKey, usize>,
    /// The nodes that may have connections. A TCP segment visits them in order to find its own.
    pub ring: BTreeSet<NodeKey>,
    /// This node's endpoints for new connections. Without any, the service proxy chooses one.
    pub local: Vec<SocketAddr>,
    /// The endpoints that existing UDP flows may keep using. Empty for TCP.
    pub serving: BTreeSet<SocketAddr>,
    /// Whether new connections stay on the node that receives them.
    pub stays_local: bool,
    /// The allowed clients, or `None` for all.
    pub source_ranges: Option<Vec<IpNet>>,
}

/// What this node does for one address of one Service.
#[derive(Debug)]
pub(crate) struct ServiceAddress {
    pub service: Subject,
    pub address: IpAddr,
    pub frontends: Vec<(Frontend, Rc<Backends>)>,
    /// Whether the traffic policy gives this node an endpoint to use.
    pub has_endpoints: bool,
    /// Whether the traffic policy is `Local`, and this node has no ready endpoint.
    pub prefers_other_node: bool,
    /// Why the service proxy forwards new connections, which then do not survive a failover.
    pub proxy_reason: Option<String>,
    /// The nodes with endpoints that are not known to be able to reply from the address.
    pub detached_nodes: BTreeSet<NodeKey>,
}

impl ServiceAddress {
    /// Returns everything that affects more than the set elements of the frontends.
    fn without_backends(&self) -> impl PartialEq {
        let Self {
            service,
            address,
            frontends,
            has_endpoints,
            prefers_other_node,
            proxy_reason,
            detached_nodes: _,
        } = self;
        let frontends = Vec::from_iter(frontends.iter().map(|(key, it)| (key, &it.source_ranges)));
        (service, address, frontends, has_endpoints, prefers_other_node, proxy_reason)
    }
}

/// The old and new backends of a frontend.
#[derive(Clone)]
pub(crate) struct BackendChange {
    pub frontend: Frontend,
    pub old: Rc<Backends>,
    pub new: Rc<Backends>,
}

/// Pairs the backends in two plans of a Service. Returns `None` if the plans differ in anything else.
pub(crate) fn diff_backends(
    old: &[ServiceAddress],
    new: &[ServiceAddress],
) -> Option<Vec<BackendChange>> {
    let [before, after] = [old, new].map(|it| it.iter().map(ServiceAddress::without_backends));
    let [old, new] = [old, new].map(|it| it.iter().flat_map(|it| &it.frontends).cloned());
    let changes =
        old.zip(new).map(|((frontend, old), (_, new))| BackendChange { frontend, old, new });
    before.eq(after).then(|| changes.collect())
}

/// Plans those addresses of a Service that are in a pool.
pub(crate) fn plan_service(
    context: Context<'_>,
    key: &str,
    service: &Service,
) -> Vec<ServiceAddress> {
    let plan = |address| {
        let (_, pool) = context.settings.pool_of(address)?;
        Some(Planner { context, key, service, address, pool }.plan())
    };
    service.ingress_ips().into_iter().filter_map(plan).collect()
}

struct Planner<'a> {
    context: Context<'a>,
    key: &'a str,
    service: &'a Service,
    address: IpAddr,
    pool: &'a Pool,
}

impl Planner<'_> {
    fn plan(&self) -> ServiceAddress {
        let (unsupported, is_local) = (self.unsupported_setting(), self.service.has_local_policy());
        let mut plan = ServiceAddress {
            service: Subject::new("Service", &self.service.metadata),
            address: self.address,
            frontends: Vec::new(),
            has_endpoints: false,
            prefers_other_node: is_local,
            proxy_reason: unsupported.map(str::to_owned),
            detached_nodes: BTreeSet::new(),
        };
        // With more ports, the service proxy forwards, and the first ones show whether it has endpoints.
        for port in self.service.spec.ports.iter().take(MAX_PORTS) {
            let slices = self.context.objects.slices_of(self.key);
            let endpoints = Candidates::collect(slices, port, Family::of(self.address), None);
            let eligible = endpoints.filter(|endpoint| !is_local || self.is_on_this_node(endpoint));
            plan.has_endpoints |= !eligible.usable().is_empty();
            plan.prefers_other_node &= eligible.iter().all(|(_, endpoint)| !endpoint.is_ready);
            let Some(number) = port.number().filter(|_| unsupported.is_none()) else { continue };
            let unable = endpoints.filter(|endpoint| !self.can_reply(&endpoint.node));
            plan.detached_nodes
                .extend(unable.iter().map(|(_, endpoint)| NodeKey::of(&endpoint.node)));
            let detached = unable.iter().find(|(_, endpoint)| !is_local && endpoint.is_serving);
            plan.proxy_reason =
                plan.proxy_reason.or(detached.map(|(_, endpoint)| match &*endpoint.node {
                    "" => "an endpoint is outside the cluster".to_owned(),
                    node => format!("node {node} is not on the address's LAN"),
                }));
            let protocol = if port.protocol() == "UDP" { IPPROTO_UDP } else { IPPROTO_TCP };
            let mut backends = self.backends(&endpoints, protocol);
            if detached.is_some() {
                (backends.local, backends.stays_local) = (Vec::new(), true);
            }
            if !backends.ring.is_empty() {
                plan.frontends.push((
                    Frontend { address: (self.address, number).into(), protocol },
                    Rc::new(backends),
                ));
            }
        }
        plan
    }

    /// Returns the setting that rules out direct forwarding, if there is one.
    fn unsupported_setting(&self) -> Option<&'static str> {
        let Service { metadata, spec, .. } = self.service;
        let wants_proxy = self.pool.forwarding == Forwarding::Proxy
            || metadata.annotation("forwarding").is_some_and(|it| it.eq_ignore_ascii_case("proxy"));
        let settings = [
            (wants_proxy, "configured"),
            (self.context.config.direct_routing, "DIRECT_ROUTING"),
            // IPVS has its own connection table, and assigns the addresses to this interface.
            (
                self.context
                    .lan
                    .report
                    .interfaces
                    .iter()
                    .any(|it| it.name == "kube-ipvs0" && !it.addresses.is_empty()),
                "IPVS",
            ),
            (self.service.has_other_proxy(), "service-proxy-name"),
            (spec.session_affinity == "ClientIP", "session affinity"),
            (spec.ports.iter().any(|it| it.protocol() == "SCTP"), "SCTP"),
            (spec.ports.len() > MAX_PORTS, "too many ports"),
            (spec.load_balancer_source_ranges.len() > MAX_SOURCE_RANGES, "too many source ranges"),
        ];
        settings.into_iter().find_map(|(applies, name)| applies.then_some(name))
    }

    fn is_on_this_node(&self, endpoint: &Endpoint) -> bool {
        *endpoint.node == *self.context.cluster.me
    }

    fn is_same_family(&self, address: IpAddr) -> bool {
        Family::of(address) == Family::of(self.address)
    }

    /// Returns true if the node can be reached through the overlay, and can send from the address.
    fn can_reply(&self, node: &str) -> bool {
        let Context { cluster, lan, settings, .. } = self.context;
        let is_on_lan = lan.interface(self.address, self.pool).is_none_or(|interface| {
            lan.neighbors.get(&interface.name).is_some_and(|all| all.contains(node))
        });
        let has_overlay = cluster
            .members
            .get(node)
            .is_some_and(|it| it.overlay.iter().any(|it| self.is_same_family(*it)));
        node == cluster.me || has_overlay && (is_on_lan || settings.uses_bgp(self.pool))
    }

    /// Returns true if the endpoint's node is down. An agent that is down does not prove that.
    fn has_failed(&self, endpoint: &Endpoint) -> bool {
        let Context { cluster, lan, .. } = self.context;
        let member = cluster.members.get(&*endpoint.node);
        let is_agent_down = member.is_some_and(|member| member.agent == AgentState::Down);
        lan.report.failed.contains(&NodeKey::of(&endpoint.node))
            || cluster.failed.contains(&*endpoint.node)
            || is_agent_down && !endpoint.is_serving
    }

    /// Ignores topology hints, because all nodes must choose the same node for a connection.
    fn backends(&self, endpoints: &Candidates<'_>, protocol: u8) -> Backends {
        let source_ranges = self.service.source_ranges(Family::of(self.address), &mut Vec::new());
        let mut backends = Backends { source_ranges, ..Backends::default() };
        let endpoints = endpoints.filter(|endpoint| protocol != IPPROTO_UDP || endpoint.is_serving);
        if protocol == IPPROTO_UDP {
            backends.serving.extend(endpoints.addresses());
        }
        let reachable = endpoints.filter(|endpoint| self.can_reply(&endpoint.node));
        let working = reachable.filter(|endpoint| !self.has_failed(endpoint));
        let in_ring = if working.is_empty() { reachable } else { working };
        backends.ring.extend(in_ring.iter().map(|(_, endpoint)| NodeKey::of(&endpoint.node)));
        let usable = in_ring.usable();
        // Without a usable endpoint, the buckets only start the search for an open connection.
        let weighted = if usable.is_empty() { &in_ring } else { &usable };
        for (_, endpoint) in weighted.iter() {
            *backends.weights.entry(NodeKey::of(&endpoint.node)).or_default() += 1;
        }
        backends.local = usable.filter(|endpoint| self.is_on_this_node(endpoint)).addresses();
        backends.stays_local =
            usable.is_empty() || self.service.has_local_policy() && !backends.local.is_empty();
        backends
    }
}
