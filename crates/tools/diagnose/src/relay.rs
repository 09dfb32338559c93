//! Executes the steps of diagnostic commands on this node, and relays them to other nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::Semaphore;
use weft_api::messages::{NodeReply, RelayRequest, StepError};
use weft_cluster::leases::BackendError;
use weft_commands::short_name;
use weft_kube::services::backends::Frontend;
use weft_mesh::net::{CallError, Service};
use weft_overlay::query::{QueryError, other_nodes, query_all, read_json, require_key};
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{DiagnoseQuery, DiagnoseReply, Failure};

use crate::destination::{self, Destination, Query};
use crate::inbound::path::{InboundPath, NodeView};
use crate::inbound::{self, InboundQuery};
use crate::request::Request;
use crate::{Diagnostics, Requester, capture, firewall, locate, report, test, trace};

/// Upper limit on the time that one node gets for a step of a diagnostic command.
const MAX_STEP_TIMEOUT: Duration = Duration::from_secs(35);
/// Maximum number of requests from other nodes that are served concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 8;
/// Time that a node gets to look up a host port.
const HOST_PORT_TIMEOUT_MS: u64 = 2000;
/// Time that a node gets to describe a LoadBalancer IP.
const VIRTUAL_IP_TIMEOUT_MS: u64 = 3000;

/// Executes a step of a diagnostic command on the requested nodes, which may include this one.
/// Returns their replies, sorted by node name.
pub(crate) async fn relay(
    diagnostics: &Diagnostics,
    order: RelayRequest,
) -> Result<Vec<NodeReply>, BackendError> {
    let RelayRequest { nodes: named, request, timeout_ms } = order;
    let (own, mut nodes) = (
        &diagnostics.config.node_name,
        other_nodes(&diagnostics.consensus.ledger(), &diagnostics.mesh),
    );
    let expand = |name: &String| short_name::expand(name, nodes.values().chain([own])).cloned();
    let named: Result<Vec<String>, String> = named.iter().map(expand).collect();
    let named = named.map_err(BackendError::NotFound)?;
    let is_selected = |name: &String| named.is_empty() || named.contains(name);
    nodes.retain(|_, name| is_selected(name));
    let ids: BTreeMap<String, NodeId> =
        nodes.iter().map(|(id, name)| (name.clone(), *id)).collect();

    let message = DiagnoseQuery { json: request.to_string().into_bytes() };
    let step = serde_json::from_slice(&message.json)
        .map_err(|error| BackendError::BadRequest(format!("request: {error}")))?;
    Frame::new(&message).map_err(|error| BackendError::BadRequest(format!("request: {error}")))?;
    let local = async {
        if !is_selected(own) {
            return None;
        }
        let answer =
            execute(diagnostics, step, Requester::ThisNode).await.map_err(StepError::Rejected);
        Some(NodeReply { node: own.clone(), overlay: diagnostics.ipam.own_addresses(), answer })
    };
    let timeout = Duration::from_millis(timeout_ms).min(MAX_STEP_TIMEOUT);
    let (local, response) =
        tokio::join!(local, query_all(&diagnostics.mesh, nodes, &message, timeout));

    let replies = response.into_iter().map(|response| NodeReply {
        overlay: ids.get(&response.name).map_or_default(|id| diagnostics.addresses.overlay_of(*id)),
        answer: response.result.map_or(Err(StepError::NoResponse), parse_response),
        node: response.name,
    });
    // A node that has lost its disk is temporarily a member twice. Prefer the member that responds.
    let mut by_name = BTreeMap::<String, NodeReply>::new();
    for reply in replies.chain(local) {
        if by_name.get(&reply.node).is_none_or(|other| other.answer.is_err()) {
            by_name.insert(reply.node.clone(), reply);
        }
    }
    Ok(by_name.into_values().collect())
}

/// Executes one request of a diagnostic command on this node. The error is a message for the
/// operator.
async fn execute(
    diagnostics: &Diagnostics,
    request: Request,
    requester: Requester,
) -> Result<Value, String> {
    fn json(answer: &impl Serialize) -> Result<Value, String> {
        serde_json::to_value(answer).map_err(|error| error.to_string())
    }
    let sessions = &diagnostics.sessions;
    match request {
        Request::TestBegin(run) => json(&test::begin(diagnostics, run).await?),
        Request::TestSend(plan) => json(&test::send(diagnostics, &plan).await?),
        Request::TestEnd(run) => json(&sessions.tests.end(run)?),
        Request::Report { names } => json(&report::gather(diagnostics, names).await?),
        Request::Locate(name) => json(&locate::locate(diagnostics, &name)),
        Request::LocateService(name) => json(&locate::cluster_ips(diagnostics, &name).await?),
        Request::LocatePrefix(prefix) => json(&locate::locate_prefix(diagnostics, &prefix)),
        Request::LocateWorkload(query) => {
            let pods = locate::workload_pods(diagnostics, &query).await?.into_iter();
            json(&Vec::from_iter(pods.filter(|pod| pod.is_running).map(|pod| pod.name)))
        }
        Request::FindWorkloadPods(query) => {
            json(&locate::workload_pods(diagnostics, &query).await?)
        }
        Request::SearchServices(search) => {
            json(&locate::search_services(diagnostics, &search).await?)
        }
        Request::Resolve(query) => json(&resolve(diagnostics, query).await),
        Request::HostPort(query) => json(&destination::host_port(diagnostics, &query)),
        Request::InboundPath(_) if requester != Requester::ThisNode => {
            Err("only a node's own commands may have it query all nodes".to_owned())
        }
        Request::InboundPath(query) => json(&find_inbound_path(diagnostics, query).await?),
        Request::VirtualIp(address) => json(&inbound::virtual_ip(diagnostics, address)),
        Request::InboundProbe(to) => json(&inbound::probe::send(diagnostics, to).await?),
        Request::InboundDeliveries(connections) => {
            json(&inbound::probe::read_deliveries(diagnostics, connections).await?)
        }
        Request::Firewall(command) => {
            json(&firewall::execute(diagnostics, command, requester).await?)
        }
        Request::TraceHop(flow) => json(&trace::trace_hop(diagnostics, flow).await?),
        Request::TraceWatch(flow, seconds) => {
            json(&trace::watch(diagnostics, flow, seconds).await?)
        }
        Request::CaptureBegin(spec) => json(&capture::begin(diagnostics, spec, requester).await?),
        Request::CaptureFetch { id, last } => json(&sessions.captures.fetch(id, last, requester)?),
    }
}

/// Finds out whether a connection's destination is a Service or a host port. The future is boxed
/// because it is recursive: the lookup may relay a diagnostic request of its own.
pub(crate) fn resolve(diagnostics: &Diagnostics, query: Query) -> BoxFuture<'_, Destination> {
    Box::pin(async move {
        let host_port_on = |node| query_host_port(diagnostics, node, &query);
        destination::resolve(diagnostics, &query, host_port_on).await
    })
}

/// Collects what determines the path of an outside client. Returns `None` if the client is inside the
/// cluster, or if weft does not know which nodes receive the packets. Boxed like [`resolve`].
pub(crate) fn find_inbound_path(
    diagnostics: &Diagnostics,
    InboundQuery { from, to, protocol }: InboundQuery,
) -> BoxFuture<'_, Result<Option<InboundPath>, String>> {
    Box::pin(async move {
        let host = destination::node_with_address(diagnostics, to.ip());
        if from.is_some_and(|from| !destination::is_outside(diagnostics, from))
            || host.is_none() && inbound::virtual_ip(diagnostics, to.ip()).is_none()
        {
            return Ok(None);
        }
        let query = Query { to, protocol, client_node: None };
        let (name, backends, access) = match resolve(diagnostics, query).await {
            Destination::Unknown(why) if host.is_none() => return Err(why),
            Destination::Translated { name, frontend, backends, access }
                if frontend != Frontend::ClusterIp =>
            {
                (name, backends, access)
            }
            _ => return Ok(None),
        };
        let request = serde_json::to_value(Request::VirtualIp(to.ip())).unwrap_or_default();
        let nodes = Vec::from_iter(host.clone());
        let order = RelayRequest { nodes, request, timeout_ms: VIRTUAL_IP_TIMEOUT_MS };
        let (mut views, mut overlay) = (BTreeMap::new(), BTreeMap::new());
        for reply in relay(diagnostics, order).await.map_err(|error| error.to_string())? {
            let own = reply.overlay.into_iter().find(|own| own.is_ipv4() == to.is_ipv4());
            overlay.extend(own.map(|own| (reply.node.clone(), own)));
            let json = reply.answer.unwrap_or_default().to_string();
            let view = serde_json::from_slice::<NodeView>(json.as_bytes()).ok();
            views.extend(view.map(|view| (reply.node, view)));
        }
        Ok(Some(InboundPath { to, name, backends, access, host, views, overlay }))
    })
}

/// Asks `node` for the pod that has the host port in `query`.
async fn query_host_port(
    diagnostics: &Diagnostics,
    node: String,
    query: &Query,
) -> Result<Option<SocketAddr>, String> {
    let request = serde_json::to_value(Request::HostPort(query.clone())).unwrap_or_default();
    let order = RelayRequest { nodes: vec![node], request, timeout_ms: HOST_PORT_TIMEOUT_MS };
    let reply = relay(diagnostics, order).await.map_err(|error| error.to_string())?.pop();
    let answer = reply.ok_or("there is no reply")?.answer.map_err(|why| why.to_string())?;
    serde_json::from_value(answer).map_err(|error| error.to_string())
}

fn parse_response(response: Result<Frame, CallError>) -> Result<Value, StepError> {
    if let Err(CallError::Unreachable { .. } | CallError::Timeout { .. }) = response {
        return Err(StepError::NoResponse);
    }
    read_json(response, |reply: DiagnoseReply| reply.json).map_err(|why| match why {
        QueryError::OlderVersion => StepError::Unsupported,
        QueryError::Failed(why) => StepError::Rejected(why),
    })
}

/// Registers the mesh service that executes requests from other nodes.
pub fn serve(diagnostics: &Arc<Diagnostics>) {
    let steps = DiagnoseService {
        diagnostics: Arc::downgrade(diagnostics),
        permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
    };
    diagnostics.mesh.register(&[DiagnoseQuery::KIND], &(Arc::new(steps) as Arc<dyn Service>));
}

struct DiagnoseService {
    /// Weak to avoid a reference cycle: `Diagnostics` owns the mesh, which owns this service.
    diagnostics: Weak<Diagnostics>,
    permits: Semaphore,
}

impl DiagnoseService {
    async fn handle_request(&self, from: NodeId, request: Frame) -> Result<Option<Frame>, Failure> {
        let failure = |code, why: &str| Failure { code, message: why.to_owned() };
        let diagnostics = self
            .diagnostics
            .upgrade()
            .ok_or_else(|| failure(Failure::INTERNAL, "its agent is shutting down"))?;
        require_key(&diagnostics.mesh)?;
        let _permit = self.permits.try_acquire().map_err(|_| {
            failure(Failure::BUSY, "it is busy with other diagnostic commands: try again")
        })?;
        let DiagnoseQuery { json } = request.decode()?;
        let step = serde_json::from_slice(&json)
            .map_err(|_| failure(Failure::UNKNOWN_KIND, "unsupported diagnostic request"))?;
        let answer = execute(&diagnostics, step, Requester::Node(from)).await;
        let answer = answer.map_err(|why| failure(Failure::BAD_REQUEST, &why))?;
        Ok(Some(Frame::new(&DiagnoseReply { json: answer.to_string().into_bytes() })?))
    }
}

impl Service for DiagnoseService {
    fn handle(
        &self,
        from: NodeId,
        request: Frame,
    ) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(self.handle_request(from, request))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsupported_request_is_not_reported_as_no_response() {
        let rejected =
            |code| parse_response(Err(CallError::Rejected(Failure { code, message: "no".into() })));
        assert_eq!(rejected(Failure::UNKNOWN_KIND), Err(StepError::Unsupported));
        assert_eq!(rejected(Failure::BUSY), Err(StepError::Rejected("no".into())));
        let late = CallError::Timeout { node: NodeId([1; 16]), after: MAX_STEP_TIMEOUT };
        assert_eq!(parse_response(Err(late)), Err(StepError::NoResponse));
        assert_eq!(DiagnoseQuery::MAX_PAYLOAD_LEN, weft_proto::wire::limit_of(u16::MAX));
    }
}
