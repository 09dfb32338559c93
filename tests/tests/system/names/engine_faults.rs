//! Faults of dockerd that a real one does not show on demand. The tests make Docker's calls themselves.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, ensure};
use axum::http::{StatusCode, Uri};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use super::setup::{Driver, docker_socket, new_namespace, records};
use crate::networks::leases;

const NETWORK_ID: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const SUBNET: &str = "10.47.0.0/24";
const ADDRESS: &str = "10.47.0.9";
const MAC: &str = "02:00:00:00:00:01";

fn create_network(driver: &Driver) -> Result {
    let network = json!({
        "NetworkID": NETWORK_ID,
        "Options": {"com.docker.network.generic": {"name": "app"}},
        "IPv4Data": [{"AddressSpace": "weft", "Pool": SUBNET}],
    });
    driver.call("NetworkDriver.CreateNetwork", &network).map(drop)
}

/// Requests [`ADDRESS`] for a starting container.
fn request_address(driver: &Driver, mac: &str) -> Result {
    let options = json!({"com.docker.network.endpoint.macaddress": mac});
    let request = json!({"PoolID": SUBNET, "Address": ADDRESS, "Options": options});
    let reply = driver.call("IpamDriver.RequestAddress", &request)?;
    ensure!(reply["Address"] == format!("{ADDRESS}/24"), "{reply}");
    Ok(())
}

/// Returns the response of a dockerd that has the network, and the container `db` in it.
fn docker_response(path: &str) -> Value {
    if path.ends_with("/version") {
        json!({"ApiVersion": "1.45"})
    } else if path.ends_with("/networks") {
        json!([{
            "Id": NETWORK_ID, "Driver": "weft", "Scope": "local",
            "IPAM": {"Config": [{"Subnet": SUBNET}]}, "Options": {"name": "app"},
        }])
    } else if path.ends_with("/containers/json") {
        json!([{"Id": "c1"}])
    } else if path.ends_with("/containers/c1/json") {
        json!({"Name": "/db", "NetworkSettings": {"Networks": {"app": {"EndpointID": "e1"}}}})
    } else {
        json!({"Containers": {"c1": {"EndpointID": "e1"}}})
    }
}

/// Serves Docker's API without any events. The first `failures` inspections of the container fail.
fn serve_docker_api(node: &Node, failures: usize) -> Result<Runtime> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let inspections = Arc::new(AtomicUsize::new(0));
    let handler = move |uri: Uri| async move {
        let path = uri.path();
        if path.ends_with("/events") {
            std::future::pending::<()>().await;
        }
        if uri.query().is_some_and(|query| query.contains("exited")) {
            return Ok(Json(json!([])));
        }
        if path.ends_with("/c1/json") && inspections.fetch_add(1, Ordering::Relaxed) < failures {
            return Err((StatusCode::INTERNAL_SERVER_ERROR, Json(json!({"message": "busy"}))));
        }
        Ok(Json(docker_response(path)))
    };
    let listener =
        runtime.block_on(async { tokio::net::UnixListener::bind(docker_socket(node)) })?;
    runtime.spawn(axum::serve(listener, Router::new().fallback(handler)).into_future());
    Ok(runtime)
}

#[test]
fn an_interrupted_start_can_be_repeated_with_its_address() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, other_mac) = (cluster.node(1), "02:00:00:00:00:02");
    let driver = Driver::start(node)?;
    create_network(&driver)?;
    request_address(&driver, MAC)?;
    request_address(&driver, MAC)?;
    ensure!(leases(node)?.len() == 1);

    // Without `--mac-address`, each start has a new MAC. The driver repeats a temporary failure.
    let error = request_address(&driver, other_mac).err().context("two starts have the address")?;
    ensure!(error.to_string().contains("temporary failure"), "{error}");
    driver.call("IpamDriver.ReleaseAddress", &json!({"PoolID": SUBNET, "Address": ADDRESS}))?;
    request_address(&driver, other_mac)?;
    ensure!(leases(node)?.len() == 1);
    Ok(())
}

#[test]
fn a_container_gets_its_name_after_failed_inspections() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let driver = Driver::start(node)?;
    create_network(&driver)?;
    request_address(&driver, MAC)?;
    let endpoint = json!({
        "NetworkID": NETWORK_ID, "EndpointID": "e1", "SandboxKey": new_namespace(node)?.path(),
        "Interface": {"Address": ADDRESS, "MacAddress": MAC},
    });
    driver.call("NetworkDriver.CreateEndpoint", &endpoint)?;
    driver.call("NetworkDriver.Join", &endpoint)?;

    // The driver inspects the container up to twice when it connects.
    let _api = serve_docker_api(node, 2)?;
    let has_name = || Ok(records(node)?.iter().any(|record| record.names == ["db"]));
    wait_until("the name", 4 * WAIT_TIMEOUT, has_name).map(drop)
}
