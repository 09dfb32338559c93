//! Resolves the names and addresses that an operator gives as the endpoints of a connection.

use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use serde::de::DeserializeOwned;
use weft_diagnose::{LocateResult, Request};
use weft_host::text::join_first;
use weft_proto::api::Status;

use super::{parse_reply, run_on_nodes};
use crate::client::Client;

const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);
const API_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A pod, a node, or an external address.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    /// The node that has the endpoint, or `None` if no responding node has it.
    pub(super) node: Option<String>,
    pub(super) pod: Option<String>,
    pub(super) addresses: Vec<IpAddr>,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let addresses = join_first(self.addresses.iter(), 2);
        match (&self.pod, &self.node) {
            (Some(pod), Some(node)) => write!(f, "{pod} ({addresses} on {node})"),
            (_, Some(node)) => write!(f, "node {node} ({addresses})"),
            _ => f.write_str(&addresses),
        }
    }
}

/// Queries all nodes for the pod or node that has this name or address.
pub(super) fn locate(client: &Client, name: &str) -> anyhow::Result<Endpoint> {
    let (mut matches, mut unreachable) = (Vec::new(), Vec::new());
    for reply in run_on_nodes(client, &[], &Request::Locate(name.to_owned()), LOCATE_TIMEOUT)? {
        match parse_reply::<Vec<LocateResult>>(&reply) {
            Ok(found) => {
                matches.extend(found.into_iter().map(|LocateResult { pod, addresses }| Endpoint {
                    node: Some(reply.node.clone()),
                    pod,
                    addresses,
                }));
            }
            Err(why) => unreachable.push(format!("{} ({why})", reply.node)),
        }
    }
    if matches.len() > 1 {
        bail!(
            "`{name}` is ambiguous, it may be {}: give its namespace, or its address",
            join_first(matches.iter(), 4)
        );
    }
    let external =
        name.parse().ok().map(|ip| Endpoint { node: None, pod: None, addresses: vec![ip] });
    matches.pop().or(external).with_context(|| match unreachable.is_empty() {
        true => {
            format!("no node has a pod `{name}`; it may have exited, or use the host network")
        }
        false => format!(
            "no reachable node has a pod `{name}`; could not query: {}",
            join_first(unreachable.iter(), 4)
        ),
    })
}

/// Like [`locate`], but a `NAMESPACE/NAME` that no pod has may also be that of a Service.
pub(super) fn locate_destination(client: &Client, name: &str) -> anyhow::Result<Endpoint> {
    match locate(client, name) {
        Err(no_pod) if name.contains('/') => {
            let addresses = cluster_ips(client, name).map_err(|why| anyhow!("{no_pod}; {why}"))?;
            Ok(Endpoint { node: None, pod: None, addresses })
        }
        located => located,
    }
}

/// Returns the cluster IPs of the Service `NAMESPACE/NAME`, of which there is at least one.
pub(super) fn cluster_ips(client: &Client, name: &str) -> anyhow::Result<Vec<IpAddr>> {
    let addresses: Vec<IpAddr> = look_up(client, &Request::LocateService(name.to_owned()))?;
    ensure!(!addresses.is_empty(), "there is no Service `{name}` with a cluster IP");
    Ok(addresses)
}

/// Sends the local agent a request that it answers by querying the API server.
pub(super) fn look_up<T: DeserializeOwned>(
    client: &Client,
    request: &Request,
) -> anyhow::Result<T> {
    let local: Status = client.get_json("/v1/status")?;
    let replies = run_on_nodes(client, &[local.node.name], request, API_LOOKUP_TIMEOUT)?;
    parse_reply(replies.first().context("the agent returned no reply")?)
        .map_err(|why| anyhow!("{why}"))
}
