//! The routing table of each listener.

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::{self, from_fn_with_state};
use axum::response::Response;
use axum::routing::{delete, get, post, put};

use crate::guard::guard;
use crate::response::{method_not_allowed, not_found};
use crate::state::Api;
use crate::{diagnose, names, networks, policy, probes, services, ui, v1, weave};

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
        .route("/v1/networks", get(networks::list))
        .route("/v1/networks/{name}", get(networks::get).delete(networks::remove_users))
        .route(
            "/v1/networks/{name}/users/{user}",
            put(networks::join).delete(networks::remove_user),
        )
        .route("/v1/gc", post(v1::gc))
        .route("/v1/ready", get(v1::ready))
        .route("/v1/status", get(v1::status))
        .route("/v1/cluster", get(v1::cluster))
        .route("/v1/takeover", get(v1::takeover).post(v1::request_takeover))
        .route("/v1/config", get(v1::config))
        .route("/v1/policy", get(policy::status))
        .route("/v1/policy/explain", get(policy::explain))
        .route("/v1/policy/check", post(policy::check))
        .route("/v1/peers/{name}", delete(v1::remove_peer))
        .route("/v1/peers/{name}/check", post(v1::check_peer_removal))
        .route("/v1/names", get(names::list))
        .route("/v1/names/follow", post(names::follow))
        .route("/v1/services", get(services::list))
        .route("/v1/ranges", post(v1::grow))
        .route("/v1/ranges/check", post(v1::check_range))
        .route("/v1/diagnose", post(diagnose::relay))
        .route("/v1/recover", post(v1::recover));
    finalize_router(router, api)
}

fn read_only_routes() -> Router<Arc<Api>> {
    Router::new()
        .route("/status", get(probes::status))
        .route("/status/{part}", get(probes::status_part))
        .route("/report", get(probes::full_report))
        .route("/metrics", get(probes::prometheus))
        .route("/healthz", get(probes::healthz))
        .route("/readyz", get(probes::readyz))
        .merge(ui::routes())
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
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::route_label;

    #[test]
    fn every_route_has_a_metrics_label() {
        // A `Router` cannot list its routes, so read them from this file.
        let calls = include_str!("routes.rs").split(".route(").skip(1);
        let paths = calls.filter_map(|call| call.trim_start().strip_prefix("\"/"));
        let paths: Vec<_> =
            paths.map(|rest| format!("/{}", rest.split('"').next().unwrap())).collect();
        assert!(paths.len() > 30, "{paths:?}");
        for path in paths.iter().map(String::as_str).chain(ui::PATHS) {
            assert_ne!(route_label(path), "other", "{path} is missing from `route_label`");
        }
    }
}
