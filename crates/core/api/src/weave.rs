//! Weave Net-compatible routes, with Weave Net's response texts and status codes. Three behaviors
//! are deliberately not reproduced: waiting indefinitely, responding `cancelled` with status 200,
//! and evicting live or unknown peers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path, RawQuery, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use ipnet::IpNet;
use serde_json::json;
use weft_cluster::leases::BackendError;
use weft_proto::cidr;

use crate::query::{form_values, parse_wait, query_param};
use crate::response::{
    HandlerResult, json as json_response, no_content, ok, plain_error, unavailable, with_timeout,
};
use crate::state::Api;

/// Weave Net's placeholder for "no container ID" in `/ip/{id}` routes. The address itself is then
/// used as the ID.
const NO_ID: &str = "_";
/// Timeout for operations that normally succeed or fail immediately.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum wait for a claim with `noErrorOnUnknown=true`, whose caller wants a prompt response
/// whatever the outcome.
const RELAXED_CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

type ApiState = State<Arc<Api>>;

fn bad_request(message: impl Into<String>) -> Response {
    plain_error(StatusCode::BAD_REQUEST, &message.into())
}

/// Converts a backend error to a response. Weave Net returns 400 for every failure; here, failures
/// that a retry may fix get 503.
fn error_response(error: &BackendError, prefix: &str) -> Response {
    let message = format!("{prefix}{error}");
    match error {
        BackendError::Exhausted(_) | BackendError::NotReady(_) => unavailable(&message),
        BackendError::Internal(_) => plain_error(StatusCode::INTERNAL_SERVER_ERROR, &message),
        _ => bad_request(message),
    }
}

/// Returns the ID under which `address` is stored: `id`, or the address itself if `id` is
/// [`NO_ID`].
fn effective_id(id: String, address: IpAddr) -> String {
    if id == NO_ID { address.to_string() } else { id }
}

fn check_id(id: &str) -> Result<(), String> {
    if id.is_empty() || id.len() > 255 || id.chars().any(|c| c.is_control() || c == ' ') {
        return Err("invalid id: expected 1 to 255 characters without spaces".to_owned());
    }
    Ok(())
}

fn parse_cidr(ip: &str, len: &str) -> Result<IpNet, String> {
    cidr::parse_cidr(&format!("{ip}/{len}"))
        .map_err(|_| format!("invalid CIDR address: {ip}/{len}"))
}

fn parse_subnet(ip: &str, len: &str) -> Result<IpNet, String> {
    let net = parse_cidr(ip, len)?;
    if net.trunc() != net {
        return Err(format!("invalid subnet - bits after network prefix are not all zero: {net}"));
    }
    if net.max_prefix_len() - net.prefix_len() < 2 {
        return Err(format!("invalid subnet - smaller than minimum size 4: {net}"));
    }
    Ok(net)
}

/// `POST /ip/{id}`.
pub(crate) async fn allocate(
    State(api): ApiState,
    Path(id): Path<String>,
    RawQuery(raw): RawQuery,
) -> HandlerResult {
    allocate_from(&api, id, None, raw.as_deref()).await
}

/// `POST /ip/{id}/{ip}/{len}`.
pub(crate) async fn allocate_in(
    State(api): ApiState,
    Path((id, ip, len)): Path<(String, String, String)>,
    RawQuery(raw): RawQuery,
) -> HandlerResult {
    let net = parse_subnet(&ip, &len).map_err(bad_request)?;
    allocate_from(&api, id, Some(net), raw.as_deref()).await
}

async fn allocate_from(
    api: &Api,
    id: String,
    net: Option<IpNet>,
    raw: Option<&str>,
) -> HandlerResult {
    let wait = check_id(&id).and_then(|()| parse_wait(raw)).map_err(bad_request)?;
    let address = with_timeout(wait, api.backends.addresses.allocate(id, net, wait)).await;
    Ok(ok(address.map_err(|error| error_response(&error, ""))?.to_string()))
}

/// `GET /ip/{id}`.
pub(crate) async fn lookup(State(api): ApiState, Path(id): Path<String>) -> Response {
    lookup_response(&api, &id, None)
}

/// `GET /ip/{id}/{ip}/{len}`.
pub(crate) async fn lookup_in(
    State(api): ApiState,
    Path((id, ip, len)): Path<(String, String, String)>,
) -> HandlerResult {
    let net = parse_subnet(&ip, &len).map_err(bad_request)?;
    Ok(lookup_response(&api, &id, Some(net)))
}

fn lookup_response(api: &Api, id: &str, net: Option<IpNet>) -> Response {
    if let Err(error) = api.require_leases() {
        return error_response(&error, "");
    }
    let addresses: Vec<_> =
        api.backends.addresses.lookup(id, net).iter().map(ToString::to_string).collect();
    ok(addresses.join(" "))
}

/// `GET /ip`.
pub(crate) async fn owned(State(api): ApiState) -> Response {
    if let Err(error) = api.require_leases() {
        return error_response(&error, "");
    }
    let owned: Vec<_> = api
        .backends
        .addresses
        .addresses_by_id()
        .into_iter()
        .map(|(id, addrs)| json!({ "containerid": id, "addrs": addrs }))
        .collect();
    json_response(StatusCode::OK, &json!({ "owned": owned }))
}

/// `PUT /ip/{id}/{ip}/{len}`.
pub(crate) async fn claim(
    State(api): ApiState,
    Path((id, ip, len)): Path<(String, String, String)>,
    request: Request,
) -> HandlerResult {
    let fields = read_form(&api, request).await?;
    let raw = Some(fields.as_str());
    let parsed = check_id(&id).and_then(|()| Ok((parse_cidr(&ip, &len)?, parse_wait(raw)?)));
    let (net, wait) = parsed.map_err(bad_request)?;
    let anonymous = id == NO_ID;
    let id = effective_id(id, net.addr());
    // Claims cannot be deferred before the leases are loaded, because nothing would resume them
    // once the agent is up.
    let relaxed = api.backends.attachments.has_loaded_leases()
        && query_param(raw, "noErrorOnUnknown").as_deref() == Some("true");
    let wait = if relaxed { wait.min(RELAXED_CLAIM_TIMEOUT) } else { wait };
    match with_timeout(wait, api.backends.addresses.claim(id.clone(), net, wait)).await {
        Ok(()) => {}
        // An anonymous claim has no ID to compare, so assume that the same container holds the
        // address.
        Err(BackendError::Held(_)) if anonymous => {}
        Err(BackendError::NotReady(_))
            if relaxed && api.pending.add(&api.backends.addresses, &id, net) => {}
        Err(error) => return Err(error_response(&error, "Unable to claim: ")),
    }
    Ok(no_content())
}

/// `DELETE /ip/{id}`.
pub(crate) async fn release(State(api): ApiState, Path(id): Path<String>) -> Response {
    let cancelled = api.pending.cancel(&id, None).await;
    match with_timeout(OPERATION_TIMEOUT, api.backends.addresses.release(&id)).await {
        Ok(0) | Err(BackendError::NotFound(_)) if !cancelled => {
            bad_request(format!("Delete: no addresses for {id}"))
        }
        Ok(_) | Err(BackendError::NotFound(_)) => no_content(),
        Err(error) => error_response(&error, ""),
    }
}

/// `DELETE /ip/{id}/{ip}`.
pub(crate) async fn release_one(
    State(api): ApiState,
    Path((id, ip)): Path<(String, String)>,
) -> Response {
    let Ok(address) = ip.parse::<IpAddr>() else {
        return bad_request(format!("Unable to free: invalid IP address: {ip}"));
    };
    let id = effective_id(id, address);
    let cancelled = api.pending.cancel(&id, Some(address)).await;
    match with_timeout(OPERATION_TIMEOUT, api.backends.addresses.release_one(&id, address)).await {
        Ok(()) => no_content(),
        Err(BackendError::NotFound(_)) if cancelled => no_content(),
        Err(BackendError::NotFound(_)) => {
            bad_request(format!("Unable to free: Free: address {address} not found for {id}"))
        }
        Err(error) => error_response(&error, "Unable to free: "),
    }
}

/// `GET /ipinfo/defaultsubnet`.
pub(crate) async fn default_subnet(State(api): ApiState) -> Response {
    ok(api.backends.addresses.default_subnet().map_or_else(String::new, |net| net.to_string()))
}

/// `GET /ipinfo/tracker`: weft has no range trackers.
pub(crate) async fn tracker() -> Response {
    ok("\n")
}

/// `GET /ring`.
pub(crate) async fn ring(State(api): ApiState, RawQuery(raw): RawQuery) -> HandlerResult {
    let wait = parse_wait(raw.as_deref()).map_err(bad_request)?;
    with_timeout(wait, api.backends.addresses.wait_until_joined(wait))
        .await
        .map_err(|error| error_response(&error, ""))?;
    Ok(ok(""))
}

/// Returns the query string and the form body joined into one string, because Go reads form fields
/// from both.
async fn read_form(api: &Api, request: Request) -> Result<String, Response> {
    let mut fields = request.uri().query().unwrap_or_default().to_owned();
    let body =
        api.read_body(request).await.map_err(|(code, message)| plain_error(code, &message))?;
    let body = String::from_utf8(body).map_err(|_| bad_request("the form is not valid UTF-8"))?;
    fields.push('&');
    fields.push_str(body.trim_end());
    Ok(fields)
}

/// `POST /connect`.
pub(crate) async fn connect(State(api): ApiState, request: Request) -> HandlerResult {
    let fields = read_form(&api, request).await?;
    let replace = form_values(&fields, "replace").iter().any(|value| value == "true");
    let connected = api.backends.cluster.connect(form_values(&fields, "peer"), replace);
    connected.map_err(|error| error_response(&error, ""))?;
    Ok(ok(""))
}

/// `POST /forget`.
pub(crate) async fn forget(State(api): ApiState, request: Request) -> HandlerResult {
    let fields = read_form(&api, request).await?;
    api.backends.cluster.forget(form_values(&fields, "peer"));
    Ok(ok(""))
}

/// `POST /expose/{ip}/{len}`.
pub(crate) async fn expose(
    State(api): ApiState,
    Path((ip, len)): Path<(String, String)>,
    request: Request,
) -> HandlerResult {
    let fields = read_form(&api, request).await?;
    let skip_nat = match form_values(&fields, "skipNAT").first().map(String::as_str) {
        None | Some("" | "false" | "0" | "f" | "F" | "FALSE" | "False") => false,
        Some("true" | "1" | "t" | "T" | "TRUE" | "True") => true,
        // Weave Net also returns 400 here, but exposes the address anyway.
        Some(other) => {
            return Err(bad_request(format!("skipNAT: expected true or false, got {other:?}")));
        }
    };
    let net = parse_cidr(&ip, &len).map_err(bad_request)?;
    let exposed =
        with_timeout(OPERATION_TIMEOUT, api.backends.addresses.expose(net, skip_nat)).await;
    exposed.map_err(|error| error_response(&error, ""))?;
    Ok(no_content())
}

/// `DELETE /peer`.
pub(crate) async fn leave(State(api): ApiState) -> Response {
    match with_timeout(OPERATION_TIMEOUT, api.backends.cluster.leave()).await {
        Ok(()) => no_content(),
        Err(error) => error_response(&error, ""),
    }
}

/// `DELETE /peer/{name}`.
pub(crate) async fn remove_peer(
    State(api): ApiState,
    Path(name): Path<String>,
    RawQuery(raw): RawQuery,
) -> Response {
    let force = query_param(raw.as_deref(), "force").as_deref() == Some("true");
    match with_timeout(OPERATION_TIMEOUT, api.backends.cluster.remove_peer(name.clone(), force))
        .await
    {
        Ok(addresses) => ok(format!("{addresses} IPs taken over from {name}")),
        Err(error @ BackendError::NotFound(_)) => {
            plain_error(StatusCode::NOT_FOUND, &error.to_string())
        }
        Err(error @ BackendError::Conflict(_)) => {
            plain_error(StatusCode::CONFLICT, &error.to_string())
        }
        Err(error) => error_response(&error, ""),
    }
}
