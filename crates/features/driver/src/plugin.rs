//! Serves Docker's plugin protocol: each call is `POST /Interface.Method` with a JSON body.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context, bail};
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Json, Router};
use ipnet::IpNet;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weft_cni_shim::HostVeths;
use weft_host::panics::contain_panic;
use weft_netlink::route::{self, Route};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{NETLINK_ROUTE, RT_TABLE_MAIN, RTM_GETROUTE};
use weft_proto::Family;

use crate::driver::Driver;
use crate::protocol::{
    AddressRequest, DRIVER_NAME, DeleteNetwork, EndpointRequest, GATEWAY_KEY, PoolId,
};
use crate::validate::{self, AddressUse};

/// The route through which a container sends IPv4 multicast datagrams and joins groups.
const MULTICAST_ROUTE: &str = "224.0.0.0/4";
/// The `RouteType` of a route without a next hop.
const CONNECTED_ROUTE: u8 = 1;

pub(crate) fn router(driver: Arc<Driver>) -> Router {
    Router::new().route("/{call}", post(handle)).with_state(driver)
}

async fn handle(
    State(driver): State<Arc<Driver>>,
    Path(call): Path<String>,
    body: Bytes,
) -> Response {
    // The task completes the call even if dockerd exits meanwhile.
    let task = tokio::spawn(contain_panic(async move {
        let result = dispatch(&driver, &call, &body).await;
        tracing::debug!(call, request = %String::from_utf8_lossy(&body).trim(), ?result);
        match result {
            Ok(Some(reply)) => Json(reply).into_response(),
            Ok(None) => StatusCode::NOT_FOUND.into_response(),
            Err(error) => {
                tracing::warn!("{call}: {error:#}");
                let field = if call.starts_with("IpamDriver.") { "Error" } else { "Err" };
                Json(json!({ field: format!("{DRIVER_NAME}: {error:#}") })).into_response()
            }
        }
    }));
    task.await.unwrap_or_else(|_| StatusCode::INTERNAL_SERVER_ERROR.into_response())
}

/// Executes a call. Returns `None` if the driver does not know it.
async fn dispatch(driver: &Driver, call: &str, body: &[u8]) -> anyhow::Result<Option<Value>> {
    if matches!(call, "Plugin.Activate" | "IpamDriver.RequestPool" | "IpamDriver.RequestAddress") {
        driver.engine_called.store(true, Relaxed);
    }
    let (mut reply, checks_gateway) = (json!({}), driver.engine_checks_gateway.load(Relaxed));
    match call {
        "Plugin.Activate" => reply = json!({"Implements": ["NetworkDriver", "IpamDriver"]}),
        "IpamDriver.GetCapabilities" => reply = json!({"RequiresMACAddress": true}),
        "IpamDriver.GetDefaultAddressSpaces" => {
            reply = json!({
                "LocalDefaultAddressSpace": DRIVER_NAME,
                "GlobalDefaultAddressSpace": DRIVER_NAME,
            });
        }
        "IpamDriver.RequestPool" => {
            let id = validate::pool(&parse(body)?, rand::random())?;
            let returns_real_pool = if validate::is_placeholder(id.subnet) {
                !has_route_to(id.subnet)?
            } else {
                checks_gateway
            };
            reply = pool_reply(id, returns_real_pool, checks_gateway);
        }
        "IpamDriver.RequestAddress" => {
            let request: AddressRequest = parse(body)?;
            let address = match validate::address(&request)? {
                AddressUse::Endpoint(mac, wanted) => {
                    driver.request_address(&request, mac, wanted).await?
                }
                // A bridge with this address as its gateway gets no route for the subnet.
                AddressUse::Reserved(address) if checks_gateway => address.into(),
                AddressUse::Reserved(address) => {
                    IpNet::new(address, request.pool.subnet.prefix_len())?
                }
            };
            reply = json!({"Address": address});
        }
        "IpamDriver.ReleaseAddress" => driver.release_address(&parse(body)?).await?,
        "NetworkDriver.GetCapabilities" => {
            reply =
                json!({"Scope": "local", "ConnectivityScope": "global", "GwAllocChecker": true});
        }
        "NetworkDriver.GwAllocCheck" => reply = json!({"SkipIPv4": true, "SkipIPv6": true}),
        "NetworkDriver.AllocateNetwork" => bail!(validate::SWARM_UNSUPPORTED),
        "NetworkDriver.CreateNetwork" => driver.create_network(&parse(body)?).await?,
        "NetworkDriver.DeleteNetwork" => {
            driver.delete_network(&parse::<DeleteNetwork>(body)?.id).await;
        }
        "NetworkDriver.CreateEndpoint" => driver.create_endpoint(&parse(body)?).await?,
        // Without a gateway in this reply, Docker adds docker_gwbridge for egress traffic and
        // published ports.
        "NetworkDriver.Join" => {
            let endpoint = driver.join(&parse(body)?).await?;
            let name = HostVeths::peer_name(&endpoint.key());
            reply = json!({"InterfaceName": {"SrcName": name, "DstPrefix": "eth"}});
            if endpoint.has_multicast_route {
                reply["StaticRoutes"] =
                    json!([{"Destination": MULTICAST_ROUTE, "RouteType": CONNECTED_ROUTE}]);
            }
        }
        // Docker 28 makes this call after it has added docker_gwbridge, and before it starts the process.
        "NetworkDriver.EndpointOperInfo" => {
            driver.finish_join(&parse::<EndpointRequest>(body)?.endpoint_id).await;
        }
        "NetworkDriver.Leave" => driver.leave(&parse::<EndpointRequest>(body)?.endpoint_id).await,
        "NetworkDriver.DeleteEndpoint" => {
            let id = parse::<EndpointRequest>(body)?.endpoint_id;
            driver.expect_release(&id);
            driver.delete_endpoint(&id).await;
        }
        "IpamDriver.ReleasePool"
        | "NetworkDriver.FreeNetwork"
        | "NetworkDriver.ProgramExternalConnectivity"
        | "NetworkDriver.RevokeExternalConnectivity"
        | "NetworkDriver.DiscoverNew"
        | "NetworkDriver.DiscoverDelete" => {}
        _ => return Ok(None),
    }
    Ok(Some(reply))
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> anyhow::Result<T> {
    serde_json::from_slice(body).context("cannot parse Docker's request")
}

/// Answers `RequestPool`, which does not say which network driver will use the pool. No other
/// driver may get the subnet: a bridge would take over its routes.
///
/// Docker 28 and later request a gateway address only for other network drivers, so the driver
/// rejects that request. For a `--subnet`, earlier versions get the pool `0.0.0.0/0`, which Docker's built-in drivers
/// reject. The gateway field then carries the real subnet to `CreateNetwork`.
///
/// Without `--subnet`, the pool is the placeholder, because tools trust the subnet that Docker's API shows. If
/// the placeholder overlaps a route, Docker would reject it and retry forever, so the pool is `0.0.0.0/0` instead.
fn pool_reply(id: PoolId, returns_real_pool: bool, engine_checks_gateway: bool) -> Value {
    let (subnet, id) = (id.subnet, id.to_string());
    if returns_real_pool && engine_checks_gateway {
        return json!({"PoolID": id, "Pool": subnet});
    }
    let pool = if returns_real_pool { subnet } else { Family::of_net(&subnet).default_route() };
    json!({"PoolID": id, "Pool": pool, "Data": {GATEWAY_KEY: subnet}})
}

/// Returns true if a route of the main table other than a default route contains this IPv4 subnet.
fn has_route_to(subnet: IpNet) -> anyhow::Result<bool> {
    let covers = |it: &Route| {
        it.table == RT_TABLE_MAIN && it.dst.prefix_len() > 0 && it.dst.contains(&subnet)
    };
    let request = route::dump(RTM_GETROUTE, Some(Family::V4));
    let found = NetlinkSocket::open(NETLINK_ROUTE)?
        .query(&request, |it| Route::parse(it).filter(covers))?;
    Ok(!found.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::PoolData;

    #[test]
    fn the_subnet_of_a_pool_returns_in_create_network() {
        for subnet in ["10.40.0.0/24", "fd00::/64", "0.1.2.3/32"] {
            for (returns_real_pool, checks_gateway) in [(false, false), (true, false), (true, true)]
            {
                let id = subnet.to_owned().try_into().unwrap();
                let reply = pool_reply(id, returns_real_pool, checks_gateway);
                assert_eq!(reply["Pool"] == subnet, returns_real_pool);
                let data = json!({"Pool": reply["Pool"], "Gateway": reply["Data"][GATEWAY_KEY]});
                let data: PoolData = serde_json::from_value(data).unwrap();
                assert_eq!(data.subnet().to_string(), subnet);
            }
        }
    }
}
