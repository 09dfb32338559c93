//! Objects, servers and clients for tests and benchmarks of Services.

pub mod checked;
pub mod echo;
pub mod held;
pub mod load;

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_proto::api::services::ServiceProxyStatus;

use crate::conditions::CONDITION_TIMEOUT;
use crate::{Node, wait_until};

/// Returns a Service in the namespace `default`.
pub fn service(name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "default", "name": name}, "spec": spec})
}

/// Returns an endpoint of an EndpointSlice. Without conditions, it counts as ready.
pub fn endpoint(address: IpAddr, node: &str) -> Value {
    json!({"addresses": [address], "nodeName": node})
}

/// Returns the EndpointSlice of a Service for one `address_type`, `IPv4` or `IPv6`.
pub fn slice(service: &str, address_type: &str, ports: &Value, endpoints: &[Value]) -> Value {
    let name = format!("{service}-{}", address_type.to_lowercase());
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": service}},
        "addressType": address_type, "ports": ports, "endpoints": endpoints,
    })
}

/// Returns the status of a node's service proxy.
pub fn proxy_status(node: &Node) -> Result<ServiceProxyStatus> {
    node.status()?.services.context("the service proxy is off")
}

/// Waits until a node's service proxy has programmed the API server's Services.
pub fn wait_synced(node: &Node) -> Result<()> {
    let synced = wait_until("the service proxy to sync", CONDITION_TIMEOUT, || {
        ensure!(proxy_status(node)?.synced, "{:?}", node.status()?.conditions);
        Ok(true)
    });
    synced.map(drop).with_context(|| node.log_tail())
}
