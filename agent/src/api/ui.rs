//! Routes of the page and of `agent flows`, and who may use them.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use weft_cluster::leases::BackendError;
use weft_config::StatusUi;
use weft_proto::api::flows::MAX_FLOWS;

use super::answer::{error_for, ok, v1_error, within};
use super::guard::{check_host, has_token};
use super::routes::{Api, query};
use crate::cli::explanation;
use crate::flows::{Scope, Selection};
use crate::ui::{Document, Observer, page};

const PATIENCE: Duration = Duration::from_secs(20);
const USUAL_LIMIT: usize = 100;
/// A pod's `namespace/name` has at most 317.
const LONGEST_NAME: usize = 320;

/// All that the page needs. They only read.
pub(crate) const PATHS: [&str; 5] = ["/ui", "/v1/network", "/v1/explain", "/v1/node", "/v1/flows"];

pub(super) fn routes() -> Router<Arc<Api>> {
    PATHS.into_iter().fold(Router::new(), |router, path| router.route(path, get(handle)))
}

async fn handle(State(api): State<Arc<Api>>, request: Request) -> Response {
    let uri = request.uri().clone();
    let (path, raw) = (uri.path(), uri.query());
    let Some(observer) = api.backend.observer() else {
        let why = "the agent is not at work yet; `agent status` says what it waits for";
        return error_for(path, StatusCode::SERVICE_UNAVAILABLE, "not_ready", why);
    };
    if let Err(why) = permit(&api, observer.exposure(), &request) {
        return error_for(path, StatusCode::FORBIDDEN, "forbidden", why);
    }
    let mut response = match path {
        "/ui" => page_response(),
        "/v1/explain" => match explanation(&query(raw, "reason").unwrap_or_default()) {
            Some(text) => ok(text),
            None => v1_error(&BackendError::NotFound("reason: no such condition".to_owned())),
        },
        _ => match within(PATIENCE, ask(observer, path, raw)).await {
            Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
            Err(error) => v1_error(&error),
        },
    };
    private(&mut response);
    response
}

/// The page itself.
pub(crate) fn page_response() -> Response {
    let (html, policy) = page::page();
    let kind = (header::CONTENT_TYPE, "text/html; charset=utf-8".to_owned());
    ([kind, (header::CONTENT_SECURITY_POLICY, policy)], Body::from(html)).into_response()
}

/// Keeps an answer out of caches and of other sites' pages.
pub(crate) fn private(response: &mut Response) {
    for (name, value) in [
        ("cache-control", "no-store"),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        response.headers_mut().insert(name, header::HeaderValue::from_static(value));
    }
}

/// Flows, and the pods of other nodes, are for root: the kernel shows them to nobody else either.
fn permit(api: &Api, exposure: StatusUi, request: &Request) -> Result<(), &'static str> {
    let sensitive = ["/v1/node", "/v1/flows"].contains(&request.uri().path());
    match (&api.local, exposure) {
        (Some(local), _) if sensitive && !has_token(&local.token, request) => {
            Err("pods and flows need the local token: open the page with `agent ui`, as root")
        }
        (Some(_), _) => Ok(()),
        (None, StatusUi::Off) => {
            Err("the page is not served here: see STATUS_UI, or use `agent ui`")
        }
        (None, StatusUi::Nodes) if sensitive => {
            Err("pods and flows are not shown here (STATUS_UI=nodes): use `agent ui`")
        }
        (None, _) => check_host(request).map_err(|refusal| refusal.2),
    }
}

async fn ask(observer: &dyn Observer, path: &str, raw: Option<&str>) -> Document {
    match path {
        "/v1/network" => observer.network(number(raw, "after", 0, u64::MAX)?.unwrap_or(0)).await,
        "/v1/node" => {
            let missing = || BackendError::Bad("name: the name of a node is expected".to_owned());
            observer.node(name(raw, "name")?.ok_or_else(missing)?).await
        }
        _ => {
            let (scope, selection) = flows_query(raw)?;
            observer.flows(scope, selection).await
        }
    }
}

fn number(
    raw: Option<&str>,
    key: &str,
    least: u64,
    most: u64,
) -> Result<Option<u64>, BackendError> {
    let read = |text: String| {
        let bad =
            || BackendError::Bad(format!("{key}: a number from {least} to {most} is expected"));
        text.parse().ok().filter(|number| (least..=most).contains(number)).ok_or_else(bad)
    };
    query(raw, key).map(read).transpose()
}

fn name(raw: Option<&str>, key: &str) -> Result<Option<String>, BackendError> {
    match query(raw, key) {
        Some(text) if text.len() > LONGEST_NAME => {
            Err(BackendError::Bad(format!("{key}: at most {LONGEST_NAME} bytes are expected")))
        }
        text => Ok(text.filter(|text| !text.is_empty())),
    }
}

fn flows_query(raw: Option<&str>) -> Result<(Scope, Selection), BackendError> {
    let flag = |key| match query(raw, key).as_deref() {
        None | Some("false") => Ok(false),
        Some("true") => Ok(true),
        Some(_) => Err(BackendError::Bad(format!("{key}: true or false is expected"))),
    };
    let scope = match (name(raw, "node")?, flag("all")?) {
        (Some(_), true) => return Err(BackendError::Bad("node: not with all=true".to_owned())),
        (Some(node), false) => Scope::Node(node),
        (None, true) => Scope::Cluster,
        (None, false) => Scope::Here,
    };
    let limit = number(raw, "limit", 1, MAX_FLOWS as u64)?.map_or(USUAL_LIMIT, |n| n as usize);
    Ok((scope, Selection { pod: name(raw, "pod")?, refused: flag("refused")?, limit }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_for_flows_is_read_or_refused_by_name() {
        let (scope, selection) = flows_query(Some("all=true&pod=shop%2F&limit=7")).unwrap();
        let expected = Selection { pod: Some("shop/".into()), refused: false, limit: 7 };
        assert_eq!((scope, selection), (Scope::Cluster, expected));
        assert_eq!(flows_query(Some("node=&pod=")).unwrap().0, Scope::Here);
        let long = format!("pod={}", "x".repeat(400));
        for bad in ["limit=0", "limit=2001", "limit=x", "refused=1", "node=n1&all=true", &long] {
            let said = flows_query(Some(bad)).unwrap_err().to_string();
            assert_eq!(said.split(':').next(), bad.split('=').next());
        }
    }
}
