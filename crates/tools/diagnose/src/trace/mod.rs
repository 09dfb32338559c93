//! `agent trace`, on each node along the path: predicts what the node's kernel and network policies
//! would do with a packet.

mod isolation;
mod multicast;
pub(crate) mod watch;

use std::net::{IpAddr, SocketAddr};

use nix::libc::{EHOSTUNREACH, EINVAL};
use serde::{Deserialize, Serialize};
use weft_canary::kernel::routing::{Link, RouteLookup, Routing};
use weft_mesh::net::PeerNet;
use weft_netlink::socket::NetlinkError;
use weft_overlay::connect::{self, Outcome};
use weft_policy::explain::{Endpoint, ExplainQuery};
use weft_policy::state::Protocol;
use weft_proto::names::VXLAN;

use crate::{Diagnostics, locate};

pub use watch::MAX_WATCH_SECONDS;
pub(crate) use watch::watch;

/// Given a pod's veth and a destination outside the pod CIDRs, returns the connection's egress IP with
/// the next hop of that address's own route, or why the connection is dropped.
pub type EgressIpLookup =
    Box<dyn Fn(&str, IpAddr) -> Result<Option<(IpAddr, Option<IpAddr>)>, String> + Send + Sync>;

/// Starts the message of the step that checks the route of the reply.
pub const REPLY_ROUTE_PREFIX: &str = "back: ";

/// Describes the first packet of a connection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Flow {
    /// The source address.
    pub from: IpAddr,
    /// The destination address.
    pub to: IpAddr,
    /// IP protocol number: 6 (TCP), 17 (UDP) or 132 (SCTP).
    pub protocol: u8,
    /// The destination port.
    pub port: u16,
    /// Whether the destination is the result of DNAT on the first node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_translated: bool,
}

/// One processing step of the packet, or one measurement.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Step {
    /// `device`, `network`, `policy`, `route`, `path`, `port`, `service`, `egress`, `group` or `seen`. For an
    /// outside client also `arrive`, `firewall`, `ranges`, `forward` or `reply`.
    pub step: String,
    /// False if the step blocks the packet.
    pub passes: bool,
    /// True if the step could not be evaluated, so it may block the packet despite `passes`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unknown: bool,
    /// What happens in this step, for the operator.
    pub message: String,
    /// The new destination, if this step applies DNAT.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "becomes")]
    pub dnat_to: Option<SocketAddr>,
}

impl Step {
    /// Creates a step of a packet trace that is known to pass or to block the packet.
    pub fn new(step: &str, passes: bool, message: String) -> Self {
        Self { step: step.to_owned(), passes, unknown: false, message, dnat_to: None }
    }

    /// Creates a step of a packet trace that could not be evaluated. It does not count as blocking.
    pub fn unknown(step: &str, message: String) -> Self {
        Self { unknown: true, ..Self::new(step, true, message) }
    }
}

/// How one node handles the packet.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Hop {
    /// The steps on this node, in order.
    pub steps: Vec<Step>,
    /// The node that the packet is forwarded to.
    pub next: Option<String>,
    /// True if the destination is outside the pod CIDR and is not an address of this node.
    #[serde(rename = "leaves")]
    pub leaves_overlay: bool,
    /// The nodes that get copies of a multicast datagram.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub copies_to: Vec<String>,
}

/// The links and routes that the kernel has for a flow.
struct KernelLookup {
    from: Option<Link>,
    to: Option<Link>,
    route: Result<RouteLookup, NetlinkError>,
    /// The route of the reply, if a pod on this node sends it.
    reply_route: Option<Result<RouteLookup, NetlinkError>>,
}

/// Looks up the links and routes for a flow. `devices` are the host-side veths of the source and
/// destination pods, if they are on this node.
fn lookup_flow(
    flow: Flow,
    devices: &[Option<String>; 2],
    is_own: bool,
) -> Result<KernelLookup, NetlinkError> {
    let mut routing = Routing::open()?;
    let link = |name: &str| routing.link(name).map(|(index, link)| (index, link.clone()));
    let missing = |name: &String| (0, Link::missing(name));
    let [from, to] = devices
        .each_ref()
        .map(|name| name.as_ref().map(|name| link(name).unwrap_or_else(|| missing(name))));
    let iif = from.as_ref().map(|(index, _)| *index).or(link(VXLAN).map(|(index, _)| index));
    let back = to.as_ref().filter(|(index, _)| *index != 0 && !is_own);
    Ok(KernelLookup {
        route: routing.lookup(flow.from, iif.filter(|index| *index != 0 && !is_own), flow.to),
        reply_route: back.map(|(index, _)| routing.lookup(flow.to, Some(*index), flow.from)),
        from: from.map(|(_, link)| link),
        to: to.map(|(_, link)| link),
    })
}

fn route_step(prefix: &str, to: IpAddr, lookup: &Result<RouteLookup, NetlinkError>) -> Step {
    let why = match lookup {
        Ok(lookup) => return Step::new("route", true, format!("{prefix}{}", lookup.route)),
        Err(why) if why.errno == EHOSTUNREACH => {
            "no pod has this address, or the node does not forward"
        }
        Err(why) if why.errno == EINVAL => {
            "no node owns this address, or rp_filter rejects the source address"
        }
        Err(_) => "run `agent status` on that node for a possible cause",
    };
    let error = lookup.as_ref().err().map_or_default(ToString::to_string);
    Step::new("route", false, format!("{prefix}no route to {to} ({error}): {why}"))
}

fn device_step(link: &Link) -> Step {
    Step::new("device", link.is_up, link.to_string())
}

fn egress_ip_step(diagnostics: &Diagnostics, veth: &Link, to: IpAddr) -> Option<Step> {
    Some(match (diagnostics.egress_ip)(&veth.name, to).transpose()? {
        Ok((address, next_hop)) => {
            let route = next_hop.map(|hop| format!(", whose own default route is via {hop}"));
            Step::new(
                "egress",
                true,
                format!("SNAT to the egress IP {address}{}", route.unwrap_or_default()),
            )
        }
        Err(why) => Step::new("egress", false, why),
    })
}

/// Evaluates the policies that this node enforces for one direction, `egress` or `ingress`.
async fn policy_step(diagnostics: &Diagnostics, flow: Flow, direction: &str) -> Step {
    let step = |passes, message| Step::new("policy", passes, message);
    if !diagnostics.policy.is_enforced() {
        return step(true, format!("{direction}: this node enforces no network policy"));
    }
    let protocol = match flow.protocol {
        17 => Protocol::Udp,
        132 => Protocol::Sctp,
        _ => Protocol::Tcp,
    };
    let question = ExplainQuery::new(
        Endpoint::Address(flow.from),
        Endpoint::Address(flow.to),
        protocol,
        flow.port,
    );

    diagnostics.policy.catch_up().await;
    match diagnostics.policy.explain_policy(question).await {
        Ok(explanation) => {
            let (side, lines) = if direction == "egress" {
                (&explanation.egress, explanation.describe_egress())
            } else {
                (&explanation.ingress, explanation.describe_ingress())
            };
            let lines: Vec<String> = lines
                .iter()
                .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
                .collect();
            let notes = if side.allowed { &[][..] } else { &explanation.notes };
            step(side.allowed, [&lines[..], notes].concat().join("; "))
        }
        Err(why) => Step::unknown("policy", format!("{direction} could not be evaluated: {why}")),
    }
}

/// Tests the destination port by connecting from the pod's own node, which network policy always
/// allows.
async fn port_step(diagnostics: &Diagnostics, flow: Flow, link: &Link) -> Step {
    let to = SocketAddr::new(flow.to, flow.port);
    let outcome =
        connect::try_tcp(&diagnostics.ipam.own_addresses(), to, connect::CONNECT_TIMEOUT).await;
    let message = match &outcome {
        Outcome::Open(_) => {
            format!("TCP {} is open: tested from the pod's node, {outcome}", flow.port)
        }
        Outcome::Closed(_) => {
            format!(
                "nothing listens at {to}: check the port, and that the server is not bound to loopback"
            )
        }
        // Docker's containers reply to their node through docker_gwbridge, if they have it.
        _ if link.no_arp => {
            let why = "Docker's container may have no route to it, as in an internal network";
            return Step::unknown("port", format!("{to} does not answer its own node: {why}"));
        }
        _ => format!("{to} does not answer its own node: {outcome}"),
    };
    Step::new("port", matches!(outcome, Outcome::Open(_)), message)
}

/// Traces the packet through this node.
pub(crate) async fn trace_hop(diagnostics: &Diagnostics, flow: Flow) -> Result<Hop, String> {
    if flow.from.is_ipv4() != flow.to.is_ipv4() {
        return Err("the two addresses are of different families".to_owned());
    }
    if flow.to.is_multicast() {
        return Ok(multicast::trace_hop(diagnostics, flow).await);
    }
    let devices = [flow.from, flow.to].map(|address| locate::host_veth(diagnostics, address));
    let is_own = diagnostics.ipam.own_addresses().contains(&flow.from)
        || diagnostics.dataplane.addresses().contains(&flow.from);
    let kernel =
        super::read_kernel(diagnostics, move || lookup_flow(flow, &devices, is_own)).await?;
    let kernel = kernel.map_err(|why| format!("cannot query its kernel: {why}"))?;

    let mut hop = Hop::default();
    if let Some(link) = &kernel.from {
        hop.steps.extend([device_step(link), policy_step(diagnostics, flow, "egress").await]);
    }
    hop.steps.push(route_step("", flow.to, &kernel.route));
    let Ok(lookup) = &kernel.route else { return Ok(hop) };
    if !is_own && !lookup.is_local {
        let is_local = [kernel.from.is_some(), kernel.to.is_some()];
        hop.steps.extend(isolation::isolation_step(
            &diagnostics.consensus.ledger(),
            flow,
            is_local,
        ));
    }
    if let Some(link) = &kernel.to {
        if lookup.device != link.name {
            let message = format!(
                "the route leads to {}, but the pod is behind {}",
                lookup.device, link.name
            );
            hop.steps.push(Step::new("route", false, message));
        }
        hop.steps.extend([policy_step(diagnostics, flow, "ingress").await, device_step(link)]);
        if flow.protocol == 6 {
            hop.steps.push(port_step(diagnostics, flow, link).await);
        }
        hop.steps.extend(
            kernel.reply_route.iter().map(|back| route_step(REPLY_ROUTE_PREFIX, flow.from, back)),
        );
    } else if !lookup.is_local {
        let (view, ledger) = (diagnostics.mesh.view(), diagnostics.consensus.ledger());
        let has = |next| view.members.iter().find(|(_, it)| it.record.underlay.contains(&next));
        let owner = ledger
            .owner_of(flow.to)
            .map(|block| block.owner)
            .filter(|_| lookup.device.starts_with(VXLAN));
        let in_pod_cidr = ledger.ranges().iter().any(|range| range.contains(&flow.to));
        let next =
            lookup.next_hop.and_then(has).map(|(node, _)| *node).or(owner).filter(|_| in_pod_cidr);
        (hop.next, hop.leaves_overlay) = (next.map(|node| view.name_of(node)), !in_pod_cidr);
        if let Some(link) = kernel.from.as_ref().filter(|_| !in_pod_cidr) {
            hop.steps.extend(egress_ip_step(diagnostics, link, flow.to));
        }
        if in_pod_cidr && next.is_none() {
            let message = format!(
                "the packet leaves through {} instead of going to another node: this route was \
                 not installed by weft",
                lookup.device
            );
            hop.steps.push(Step::new("route", false, message));
        }
    }
    Ok(hop)
}
