//! Decides to which nodes and local endpoints the connections to a Service go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;

use ipnet::IpNet;
use weft_layer2::NodeKey;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};
use weft_proto::Family;

use super::Context;
use crate::cluster::Liveness;
use crate::objects::{Endpoint, Port, Service};
use crate::problem::Subject;
use crate::resources::{Forwarding, Pool};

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
    service.addresses().into_iter().filter_map(plan).collect()
}

struct Planner<'a> {
    context: Context<'a>,
    key: &'a str,
    service: &'a Service,
    address: IpAddr,
    pool: &'a Pool,
}

type Endpoints<'a> = BTreeMap<SocketAddr, &'a Endpoint>;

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
            let endpoints = self.endpoints(port);
            for endpoint in
                endpoints.values().filter(|it| !is_local || it.node() == self.context.cluster.me)
            {
                plan.has_endpoints |= endpoint.is_serving();
                plan.prefers_other_node &= !endpoint.is_ready();
            }
            let Some(number) = port.number().filter(|_| unsupported.is_none()) else { continue };
            let nodes = endpoints.values().map(|it| it.node());
            plan.detached_nodes.extend(nodes.filter(|it| !self.can_reply(it)).map(NodeKey::of));
            let detached = endpoints
                .values()
                .find(|it| !is_local && it.is_serving() && !self.can_reply(it.node()));
            plan.proxy_reason = plan.proxy_reason.or(detached.map(|it| match it.node() {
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
            (
                metadata.labels.contains_key("service.kubernetes.io/service-proxy-name"),
                "service-proxy-name",
            ),
            (spec.session_affinity == "ClientIP", "session affinity"),
            (spec.ports.iter().any(|it| it.protocol() == "SCTP"), "SCTP"),
            (spec.ports.len() > MAX_PORTS, "too many ports"),
            (spec.load_balancer_source_ranges.len() > MAX_SOURCE_RANGES, "too many source ranges"),
        ];
        settings.into_iter().find_map(|(applies, name)| applies.then_some(name))
    }

    fn endpoints(&self, port: &Port) -> Endpoints<'_> {
        let mut all = Endpoints::new();
        for slice in self.context.objects.slices_of(self.key) {
            let target = slice
                .ports
                .iter()
                .flatten()
                .find(|it| (it.name(), it.protocol()) == (port.name(), port.protocol()));
            let Some(number) = target.and_then(Port::number) else { continue };
            for endpoint in slice.endpoints.iter().flatten() {
                let Some(ip) = endpoint.address().filter(|it| self.is_same_family(*it)) else {
                    continue;
                };
                // An address appears twice while it moves between slices, or when a new pod reuses it.
                let kept = all.entry((ip, number).into()).or_insert(endpoint);
                if endpoint.is_ready() {
                    *kept = endpoint;
                }
            }
        }
        all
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
        let is_agent_down = self
            .context
            .cluster
            .members
            .get(endpoint.node())
            .is_some_and(|it| it.liveness == Liveness::Down);
        self.context.lan.report.failed.contains(&NodeKey::of(endpoint.node()))
            || self.context.cluster.failed.contains(endpoint.node())
            || is_agent_down && !endpoint.is_serving()
    }

    fn backends(&self, endpoints: &Endpoints<'_>, protocol: u8) -> Backends {
        let mut backends = Backends { source_ranges: self.source_ranges(), ..Backends::default() };
        let mut usable = endpoints.clone();
        if protocol == IPPROTO_UDP {
            usable.retain(|_, it| it.is_serving());
            backends.serving.extend(usable.keys());
        }
        usable.retain(|_, it| self.can_reply(it.node()));
        prefer(&mut usable, |it| !self.has_failed(it));
        backends.ring.extend(usable.values().map(|it| NodeKey::of(it.node())));
        let is_serving = prefer(&mut usable, Endpoint::is_serving);
        prefer(&mut usable, Endpoint::is_ready);
        for (address, endpoint) in usable {
            *backends.weights.entry(NodeKey::of(endpoint.node())).or_default() += 1;
            backends.local.extend(
                (is_serving && endpoint.node() == self.context.cluster.me).then_some(address),
            );
        }
        backends.stays_local =
            !is_serving || self.service.has_local_policy() && !backends.local.is_empty();
        backends
    }

    /// Follows kube-proxy: a family without ranges is open. An invalid range allows no client.
    fn source_ranges(&self) -> Option<Vec<IpNet>> {
        let parsed = self
            .service
            .spec
            .load_balancer_source_ranges
            .iter()
            .map(|it| it.trim().parse::<IpNet>().ok());
        let ranges: Vec<_> =
            parsed.filter(|it| it.is_none_or(|it| self.is_same_family(it.addr()))).collect();
        (!ranges.is_empty()).then(|| ranges.into_iter().flatten().collect())
    }
}

/// Keeps only the preferred endpoints, if there are any. Returns whether there are.
fn prefer(endpoints: &mut Endpoints<'_>, is_preferred: impl Fn(&Endpoint) -> bool) -> bool {
    let has_preferred = endpoints.values().any(|it| is_preferred(it));
    endpoints.retain(|_, it| !has_preferred || is_preferred(it));
    has_preferred
}
