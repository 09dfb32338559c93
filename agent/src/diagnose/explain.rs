//! `agent policy explain`: follows a service or host port to its endpoints, which policies see.

use std::net::SocketAddr;

use weft_cluster::leases::BackendError;
use weft_host::text::{count, first_of};
use weft_kube::service_backends::Frontend;
use weft_policy::explain::{End, Explanation, PortName, Question, Reason};

use super::destination::{Destination, Query, node_of, resolve};
use crate::daemon::App;

const MAX_LISTED_ENDPOINTS: usize = 4;

/// Explains a connection. For a service, returns the explanation of its worst endpoint.
pub(crate) async fn explain(app: &App, question: Question) -> Result<Explanation, BackendError> {
    if let Some(feed) = &app.feed {
        feed.catch_up().await;
    }
    let direct = app.explain_policy(question.clone()).await?;
    let End::Address(address) = question.to else { return Ok(direct) };
    let to = SocketAddr::new(address, direct.port);
    let client_node = node_of(app, direct.egress.address);
    let query = Query { to, protocol: direct.protocol.clone(), client_node };
    let (name, frontend, backends) = match resolve(app, query).await {
        Destination::Direct => return Ok(direct),
        Destination::Unknown(why) => return Ok(unknown(direct, why)),
        Destination::Translated { name, frontend, backends } => (name, frontend, backends),
    };
    let mut endpoints = Vec::new();
    for backend in &backends {
        let (to, port) = (End::Address(backend.address.ip()), backend.address.port());
        let question = Question { to, port: PortName::Number(port), ..question.clone() };
        let endpoint = app.explain_policy(question).await?;
        let keeps_source = frontend == Frontend::ClusterIp;
        endpoints.push(if keeps_source { endpoint } else { allow_for_snat(endpoint, &direct) });
    }
    let is_refused = |endpoint: &&Explanation| !endpoint.allowed && !endpoint.unknown;
    let refused: Vec<String> = endpoints.iter().filter(is_refused).map(endpoint_name).collect();
    let worst = endpoints.into_iter().min_by_key(|endpoint| (endpoint.allowed, endpoint.unknown));
    let Some(mut worst) = worst else {
        let why = format!("{to} is {name}, which has no ready endpoint for this client and port");
        return Ok(unknown(direct, why));
    };
    let mut note = format!("{to} is {name}, with {}", count(backends.len(), "endpoint"));
    if !refused.is_empty() {
        let names = first_of(refused.iter(), MAX_LISTED_ENDPOINTS);
        note = format!("{note}; policy denies {} of them: {names}", refused.len());
    }
    worst.notes.insert(0, note);
    Ok(worst)
}

fn endpoint_name(Explanation { ingress, .. }: &Explanation) -> String {
    ingress.pod.as_ref().map_or_else(|| ingress.address.to_string(), ToString::to_string)
}

fn unknown(mut explanation: Explanation, why: String) -> Explanation {
    (explanation.allowed, explanation.unknown) = (false, true);
    explanation.notes.push(why);
    explanation
}

/// Keeps the verdict for an endpoint only if it does not depend on which node translates.
///
/// If another node does the DNAT, egress rules see the original destination, as in `direct`. If a
/// node applies SNAT, ingress rules see that node instead of the client.
fn allow_for_snat(endpoint: Explanation, direct: &Explanation) -> Explanation {
    if !endpoint.egress.allowed && !direct.egress.allowed {
        return endpoint;
    }
    if endpoint.egress.allowed != direct.egress.allowed {
        let why = format!(
            "egress rules see either the endpoint or {}, depending on which node does the DNAT, \
             and allow only one of them",
            direct.ingress.address
        );
        return unknown(endpoint, why);
    }
    if matches!(endpoint.ingress.reason, Reason::NotSelected | Reason::NoPod | Reason::OwnNode) {
        return endpoint;
    }
    let why = "because of SNAT, ingress rules may see a node's address instead of the client's: \
               connect, then run `agent flows --all --refused`";
    unknown(endpoint, why.to_owned())
}
