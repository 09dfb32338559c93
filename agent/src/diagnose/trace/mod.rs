//! `agent trace`, on each node of the way: what its kernel and its policies would do with a packet.

pub(super) mod watch;

use std::net::{IpAddr, SocketAddr};

use nix::libc::{EHOSTUNREACH, EINVAL};
use serde::{Deserialize, Serialize};
use weft_mesh::net::PeerNet;
use weft_netlink::socket::Refused;
use weft_policy::explain::{End, Question};
use weft_policy::state::Protocol;
use weft_proto::names::VXLAN;

use super::kernel::routing::{Link, Routing, Way};
use super::{Outcome, connect, locate};
use crate::daemon::App;
pub(crate) use watch::LONGEST;
pub(super) use watch::watch;

/// The first packet of a connection.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Flow {
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    /// 6, 17 or 132.
    pub(crate) protocol: u8,
    pub(crate) port: u16,
}

/// One thing that happens to it, or was measured.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Step {
    /// `device`, `policy`, `route`, `path`, `port`, `service` or `seen`.
    pub(crate) step: String,
    pub(crate) passes: bool,
    pub(crate) message: String,
    /// The destination from here on, if it is translated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) becomes: Option<SocketAddr>,
}

impl Step {
    pub(crate) fn new(step: &str, passes: bool, message: String) -> Self {
        Self { step: step.to_owned(), passes, message, becomes: None }
    }
}

/// What one node does with it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Hop {
    pub(crate) steps: Vec<Step>,
    /// The node that it goes to from here.
    pub(crate) next: Option<String>,
    /// It is for an address outside the pod network that is not this node's.
    pub(crate) leaves: bool,
}

/// What the kernel says.
struct Looked {
    from: Option<Link>,
    to: Option<Link>,
    way: Result<Way, Refused>,
    /// Of the answer, where a pod of this node gives it.
    back: Option<Result<Way, Refused>>,
}

/// `devices`: of the pods at the two ends, if they are here.
fn look(flow: Flow, devices: &[Option<String>; 2], is_own: bool) -> Result<Looked, Refused> {
    let mut routing = Routing::open()?;
    let link = |name: &str| routing.link(name).map(|(index, link)| (index, link.clone()));
    let gone = |name: &String| (0, Link::gone(name));
    let [from, to] = devices
        .each_ref()
        .map(|name| name.as_ref().map(|name| link(name).unwrap_or_else(|| gone(name))));
    let by = from.as_ref().map(|(index, _)| *index).or(link(VXLAN).map(|(index, _)| index));
    let back = to.as_ref().filter(|(index, _)| *index != 0 && !is_own);
    Ok(Looked {
        way: routing.way(flow.from, by.filter(|index| *index != 0 && !is_own), flow.to),
        back: back.map(|(index, _)| routing.way(flow.to, Some(*index), flow.from)),
        from: from.map(|(_, link)| link),
        to: to.map(|(_, link)| link),
    })
}

fn route(lead: &str, to: IpAddr, way: &Result<Way, Refused>) -> Step {
    let why = match way {
        Ok(way) => return Step::new("route", true, format!("{lead}{}", way.route)),
        Err(why) if why.errno == EHOSTUNREACH => {
            "no pod has this address, or the node does not forward"
        }
        Err(why) if why.errno == EINVAL => {
            "no node owns this address, or rp_filter refuses the sender"
        }
        Err(_) => "`agent status` there may say why",
    };
    let said = way.as_ref().err().map(ToString::to_string).unwrap_or_default();
    Step::new("route", false, format!("{lead}no route to {to} ({said}): {why}"))
}

fn device(link: &Link) -> Step {
    Step::new("device", link.is_up, link.to_string())
}

/// What the policies that this node enforces say of one direction: `egress` or `ingress`.
async fn policy(app: &App, flow: Flow, direction: &str) -> Step {
    let step = |passes, message| Step::new("policy", passes, message);
    if app.policy.is_none() {
        return step(true, format!("{direction}: this node enforces no network policy"));
    }
    let protocol = match flow.protocol {
        17 => Protocol::Udp,
        132 => Protocol::Sctp,
        _ => Protocol::Tcp,
    };
    let question =
        Question::new(End::Address(flow.from), End::Address(flow.to), protocol, flow.port);
    if let Some(feed) = &app.feed {
        feed.catch_up().await;
    }
    match app.explain_policy(question).await {
        Ok(explanation) => {
            let side =
                if direction == "egress" { &explanation.egress } else { &explanation.ingress };
            // The direction's own line of `agent policy explain`, and those indented below it.
            let text = explanation.to_string();
            let mut lines =
                text.lines().skip_while(|line| !line.starts_with(&format!("  {direction} ")));
            let first = lines.next().into_iter();
            let lines = first.chain(lines.take_while(|line| line.starts_with("   ")));
            let lines: Vec<String> =
                lines.map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
            let notes = if side.allowed { &[][..] } else { &explanation.notes };
            step(side.allowed, [&lines[..], notes].concat().join("; "))
        }
        Err(why) => step(true, format!("{direction} is not judged: {why}")),
    }
}

/// From the pod's own node, which no policy refuses.
async fn port(app: &App, flow: Flow) -> Step {
    let to = SocketAddr::new(flow.to, flow.port);
    let outcome = connect::tcp(&app.own_addresses(), to, connect::PATIENCE).await;
    let message = match &outcome {
        Outcome::Open(_) => format!("TCP {} is open: tried from its node, {outcome}", flow.port),
        Outcome::Closed(_) => {
            format!(
                "nothing listens at {to}: check the port, and that the server is not bound to loopback"
            )
        }
        _ => format!("{to} does not answer its own node: {outcome}"),
    };
    Step::new("port", matches!(outcome, Outcome::Open(_)), message)
}

/// This node's part of the way.
pub(super) async fn hop(app: &App, flow: Flow) -> Result<Hop, String> {
    if flow.from.is_ipv4() != flow.to.is_ipv4() {
        return Err("the two addresses are of different families".to_owned());
    }
    let devices = [flow.from, flow.to].map(|address| locate::device(app, address));
    let is_own =
        app.own_addresses().contains(&flow.from) || app.dataplane.addresses().contains(&flow.from);
    let looked = super::read_kernel(app, move || look(flow, &devices, is_own)).await?;
    let looked = looked.map_err(|why| format!("its kernel does not answer: {why}"))?;

    let mut hop = Hop::default();
    if let Some(link) = &looked.from {
        hop.steps.extend([device(link), policy(app, flow, "egress").await]);
    }
    hop.steps.push(route("", flow.to, &looked.way));
    let Ok(way) = &looked.way else { return Ok(hop) };
    if let Some(link) = &looked.to {
        if way.device != link.name {
            let astray = format!("it leads to {}, but the pod is behind {}", way.device, link.name);
            hop.steps.push(Step::new("route", false, astray));
        }
        hop.steps.extend([policy(app, flow, "ingress").await, device(link)]);
        if flow.protocol == 6 {
            hop.steps.push(port(app, flow).await);
        }
        hop.steps.extend(looked.back.iter().map(|back| route("back: ", flow.from, back)));
    } else if !way.is_local {
        let (view, ledger) = (app.mesh.view(), app.consensus.ledger());
        let has = |next| view.members.iter().find(|(_, it)| it.record.underlay.contains(&next));
        let owner = ledger
            .owner_of(flow.to)
            .map(|block| block.owner)
            .filter(|_| way.device.starts_with(VXLAN));
        let inside = ledger.ranges().iter().any(|range| range.contains(&flow.to));
        let next = way.next.and_then(has).map(|(node, _)| *node).or(owner).filter(|_| inside);
        (hop.next, hop.leaves) = (next.map(|node| view.name_of(node)), !inside);
        if inside && next.is_none() {
            let astray = format!(
                "it leaves by {}, and not for another node: this route is not weft's",
                way.device
            );
            hop.steps.push(Step::new("route", false, astray));
        }
    }
    Ok(hop)
}
