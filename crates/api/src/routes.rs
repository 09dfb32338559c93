//! The routing table of each listener, and helpers for parsing requests.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::http::{StatusCode, Uri};
use axum::middleware::{self, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use weft_cluster::leases::BackendError;
use weft_config::ApiCallers;

use crate::backend::Backends;
use crate::guard::guard;
use crate::pending_claims::PendingClaims;
use crate::response::{error_for_path, text};
use crate::stats::ApiStats;
use crate::token::Token;
use crate::{Limits, policy, probes, v1, weave};

/// State that all handlers share.
pub(crate) struct Api {
    pub(crate) backends: Backends,
    /// Set for the local listener, which authorizes its callers. The other listeners are read-only.
    pub(crate) auth: Option<LocalAuth>,
    pub(crate) limits: Limits,
    pub(crate) stats: Arc<ApiStats>,
    /// Address claims that are being retried in the background.
    pub(crate) pending: Arc<PendingClaims>,
}

/// Authorization settings of the local listener.
pub(crate) struct LocalAuth {
    pub(crate) token: Token,
    pub(crate) callers: ApiCallers,
}

impl Api {
    pub(crate) fn new(
        backends: Backends,
        auth: Option<LocalAuth>,
        limits: Limits,
        stats: Arc<ApiStats>,
    ) -> Self {
        Self { backends, auth, limits, stats, pending: Arc::default() }
    }

    /// Fails until this node's address leases are loaded, because a client would mistake an empty
    /// result for the real state.
    pub(crate) fn require_leases(&self) -> Result<(), BackendError> {
        if self.backends.attachments.has_loaded_leases() {
            return Ok(());
        }
        let why = "the agent is starting and has not read its leases yet; `agent status` shows what it \
             is waiting for";
        Err(BackendError::NotReady(why.to_owned()))
    }

    /// Reads a request body of at most `max_len` bytes, subject to the body timeout.
    pub(crate) async fn read_body(
        &self,
        body: Body,
        max_len: usize,
    ) -> Result<Vec<u8>, (StatusCode, String)> {
        let limits = self.limits;
        // Do not wait for a body whose declared length already exceeds the limit.
        let too_long = body.size_hint().lower() > max_len as u64;
        let body = if too_long { Body::empty() } else { body };
        match tokio::time::timeout(limits.body_timeout, to_bytes(body, max_len)).await {
            Ok(Ok(bytes)) if !too_long => Ok(bytes.to_vec()),
            Ok(_) => {
                self.stats.record_rejection("body");
                let message =
                    format!("the request body is longer than {max_len} bytes or was truncated");
                Err((StatusCode::PAYLOAD_TOO_LARGE, message))
            }
            Err(_) => {
                self.stats.record_rejection("body");
                let message =
                    format!("the request body did not arrive within {:?}", limits.body_timeout);
                Err((StatusCode::REQUEST_TIMEOUT, message))
            }
        }
    }
}

fn read_only_routes() -> Router<Arc<Api>> {
    Router::new()
        .route("/status", get(probes::status))
        .route("/status/{part}", get(probes::status_part))
        .route("/report", get(probes::full_report))
        .route("/metrics", get(probes::prometheus))
        .route("/healthz", get(probes::healthz))
        .route("/readyz", get(probes::readyz))
        .merge(super::ui::routes())
}

fn finalize_router(router: Router<Arc<Api>>, api: Arc<Api>) -> Router {
    router
        .fallback(|uri: Uri| async move { not_found(uri.path()) })
        .method_not_allowed_fallback(|uri: Uri| async move { method_not_allowed(uri.path()) })
        // A handler that panics fails only its own connection, not the whole agent: see
        // `weft_host::panics`.
        .layer(from_fn_with_state(Arc::clone(&api), guard))
        .layer(middleware::map_response(close_if_body_unread))
        .with_state(api)
}

/// Closes the connection if the request body was not read completely, because the connection cannot
/// be reused then.
async fn close_if_body_unread(mut response: Response) -> Response {
    let code = response.status();
    if code == StatusCode::PAYLOAD_TOO_LARGE || code == StatusCode::REQUEST_TIMEOUT {
        let close = axum::http::HeaderValue::from_static("close");
        response.headers_mut().insert(axum::http::header::CONNECTION, close);
    }
    response
}

/// Returns the router for the read-only status listener.
pub(crate) fn read_only(api: Arc<Api>) -> Router {
    finalize_router(read_only_routes(), api)
}

/// Returns the router for the metrics listener.
pub(crate) fn metrics_only(api: Arc<Api>) -> Router {
    finalize_router(Router::new().route("/metrics", get(probes::prometheus)), api)
}

/// Returns the router for the local listener, which has all routes.
pub(crate) fn all(api: Arc<Api>) -> Router {
    let router = read_only_routes()
        .route("/ip", get(weave::owned))
        .route("/ip/{id}", post(weave::allocate).get(weave::lookup).delete(weave::release))
        .route("/ip/{id}/{ip}", delete(weave::release_one))
        .route(
            "/ip/{id}/{ip}/{len}",
            put(weave::claim).post(weave::allocate_in).get(weave::lookup_in),
        )
        .route("/ipinfo/defaultsubnet", get(weave::default_subnet))
        .route("/ipinfo/tracker", get(weave::tracker))
        .route("/ring", get(weave::ring))
        .route("/connect", post(weave::connect))
        .route("/forget", post(weave::forget))
        .route("/expose/{ip}/{len}", post(weave::expose))
        .route("/peer", delete(weave::leave))
        .route("/peer/{name}", delete(weave::remove_peer))
        .route("/v1/attachments", post(v1::attach).get(v1::leases))
        .route("/v1/attachments/{container_id}/{ifname}", get(v1::attachment).delete(v1::detach))
        .route("/v1/gc", post(v1::gc))
        .route("/v1/ready", get(v1::ready))
        .route("/v1/status", get(v1::status))
        .route("/v1/cluster", get(v1::cluster))
        .route("/v1/takeover", get(v1::takeover).post(v1::request_takeover))
        .route("/v1/config", get(v1::config))
        .route("/v1/policy", get(policy::status))
        .route("/v1/policy/explain", get(policy::explain))
        .route("/v1/peers/{name}", delete(v1::remove_peer))
        .route("/v1/ranges", post(v1::grow))
        .route("/v1/diagnose", post(super::diagnose::relay))
        .route("/v1/recover", post(v1::recover));
    finalize_router(router, api)
}

/// Returns a 404 response with the text of Go's HTTP server, which Weave Net clients may match.
pub(crate) fn not_found(path: &str) -> Response {
    error_for_path(path, StatusCode::NOT_FOUND, "not_found", "404 page not found")
}

/// Returns a 405 response.
pub(crate) fn method_not_allowed(path: &str) -> Response {
    if path.starts_with("/v1/") {
        let code = StatusCode::METHOD_NOT_ALLOWED;
        return error_for_path(path, code, "bad_request", "method not allowed for this route");
    }
    text(StatusCode::METHOD_NOT_ALLOWED, "").into_response()
}

/// Returns all values of the field `name` in URL-encoded text.
pub(crate) fn form_values(raw: &str, name: &str) -> Vec<String> {
    raw.split('&')
        .filter_map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (url_decode(key) == name).then(|| url_decode(value))
        })
        .collect()
}

/// Returns the first value of a query parameter.
pub(crate) fn query_param(raw: Option<&str>, name: &str) -> Option<String> {
    form_values(raw.unwrap_or_default(), name).into_iter().next()
}

fn url_decode(text: &str) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        let hex = |range: std::ops::Range<usize>| {
            let digits = tail.get(range).and_then(|d| std::str::from_utf8(d).ok())?;
            let is_hex = digits.bytes().all(|b| b.is_ascii_hexdigit());
            is_hex.then(|| u8::from_str_radix(digits, 16).ok()).flatten()
        };
        let (byte, used) = match (first, hex(0..2)) {
            (b'%', Some(byte)) => (byte, 2),
            (b'+', _) => (b' ', 0),
            (other, _) => (*other, 0),
        };
        bytes.push(byte);
        rest = &tail[used..];
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Parses the `?wait=` parameter, which says how long a Weave API request may block. The value is a
/// number of seconds or a duration with a unit, and is capped at one minute.
pub(crate) fn parse_wait(raw: Option<&str>) -> Result<Duration, String> {
    const DEFAULT_WAIT: Duration = Duration::from_secs(10);
    const MAX_WAIT: Duration = Duration::from_secs(60);
    let Some(text) = query_param(raw, "wait") else { return Ok(DEFAULT_WAIT) };
    let parsed = match text.parse::<u64>() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => weft_config::parse_duration(&text).ok(),
    };
    let wait = parsed
        .ok_or_else(|| "wait: expected seconds or a duration, for example 5 or 500ms".to_owned())?;
    Ok(wait.min(MAX_WAIT))
}

#[cfg(test)]
mod unit {
    use super::*;

    #[test]
    fn form_values_are_decoded() {
        assert_eq!(
            form_values("peer=a&x=1&peer=b%3A6783&peer=c+d", "peer"),
            ["a", "b:6783", "c d"]
        );
        assert_eq!(form_values("p%65er=%zz%4", "peer"), ["%zz%4"]);
        assert!(form_values("", "peer").is_empty());
        assert_eq!(query_param(Some("skipNAT"), "skipNAT"), Some(String::new()));
    }

    #[test]
    fn a_wait_has_a_default_and_a_limit() {
        assert_eq!(parse_wait(None), Ok(Duration::from_secs(10)));
        assert_eq!(parse_wait(Some("wait=3")), Ok(Duration::from_secs(3)));
        assert_eq!(parse_wait(Some("wait=250ms")), Ok(Duration::from_millis(250)));
        assert_eq!(parse_wait(Some("wait=9999")), Ok(Duration::from_secs(60)));
        assert!(parse_wait(Some("wait=-1")).is_err());
    }

    proptest::proptest! {
        #[test]
        fn decoding_never_panics(text in "\\PC{0,40}|[%+&=0-9a-f]{0,40}") {
            let _ = form_values(&text, "peer");
            let _ = parse_wait(Some(&text));
        }
    }
}
