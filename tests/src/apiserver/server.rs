//! HTTP layer: accepts connections and turns requests into responses.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::SystemTime;

use axum::body::{Body, to_bytes};
use hyper::body::Incoming;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use nix::sys::socket::{Shutdown, shutdown};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc as commands, watch};
use tokio::task::JoinSet;
use weft_lab::apiserver::query::Query;

use super::catalog::{Catalog, Resource};
use super::controls::{Effect, LoggedRequest, RequestStats, Rules};
use super::encode;
use super::error::ApiError;
use super::rbac::{self, Permissions};
use super::request::{Representation, Route, Target, negotiate};
use super::store::Store;
use super::verbs::{self, Verb};
use super::watch::Watch;

/// Maximum request body size, the same as in a real API server.
const MAX_BODY_BYTES: usize = 3 << 20;

/// State shared between the `ApiServer` handle and the connections.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) store: Mutex<Store>,
    pub(super) catalog: Mutex<Catalog>,
    pub(super) rules: Mutex<Rules>,
    pub(super) stats: Mutex<RequestStats>,
    pub(super) token: Option<String>,
    /// `None` allows everything.
    pub(super) permissions: Mutex<Option<Permissions>>,
    /// Publishes the store's revision after each change.
    pub(super) changed: watch::Sender<u64>,
    /// Signals all watches to send a bookmark.
    pub(super) bookmark_signal: watch::Sender<u64>,
    /// Signals all watches to close.
    pub(super) close_signal: watch::Sender<u64>,
}

/// Locks a mutex, ignoring poisoning by a panicked test.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Shared {
    /// Runs `work` on the store and wakes the watches if the revision changed.
    pub(super) fn change<T>(&self, work: impl FnOnce(&mut Store) -> T) -> T {
        let mut store = lock(&self.store);
        let result = work(&mut store);
        let revision = store.revision();
        drop(store);
        self.changed.send_if_modified(|known| std::mem::replace(known, revision) != revision);
        result
    }
}

/// A command for the server thread.
pub(super) enum Command {
    /// Serve on this socket.
    Serve(std::net::TcpListener, mpsc::Sender<std::io::Result<()>>),
    /// Close the socket and all connections.
    Stop(mpsc::Sender<()>),
}

/// Main loop of the server thread. Exits when the command channel is closed.
pub(super) async fn run(shared: Arc<Shared>, mut command_rx: commands::UnboundedReceiver<Command>) {
    let mut listener: Option<TcpListener> = None;
    let mut connections = JoinSet::new();
    loop {
        let accept = async {
            match &listener {
                Some(listener) => listener.accept().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            command = command_rx.recv() => match command {
                Some(Command::Serve(socket, done)) => {
                    let ready = socket.set_nonblocking(true).and_then(|()| TcpListener::from_std(socket));
                    let _ = done.send(ready.map(|ready| listener = Some(ready)));
                }
                Some(Command::Stop(done)) => {
                    // Closing is not enough while a process that another test has forked holds the socket.
                    if let Some(listener) = listener.take() {
                        let _ = shutdown(listener.as_raw_fd(), Shutdown::Both);
                    }
                    connections.shutdown().await;
                    let _ = done.send(());
                }
                None => return,
            },
            accepted = accept => if let Ok((stream, from)) = accepted {
                connections.spawn(serve_connection(Arc::clone(&shared), stream, from));
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(shared: Arc<Shared>, stream: TcpStream, from: SocketAddr) {
    let _ = stream.set_nodelay(true);
    let service = service_fn(move |request| {
        let shared = Arc::clone(&shared);
        async move { Ok::<_, !>(handle_request(&shared, from.ip(), request).await) }
    });
    // Ignore errors, since the client sees them too.
    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
}

fn respond(
    code: u16,
    kind: &str,
    retry_after: Option<u64>,
    body: impl Into<Body>,
) -> Response<Body> {
    let mut builder = Response::builder().status(code).header(CONTENT_TYPE, kind);
    if let Some(seconds) = retry_after {
        builder = builder.header(RETRY_AFTER, seconds);
    }
    builder.body(body.into()).unwrap_or_default()
}

fn error_response(error: &ApiError) -> Response<Body> {
    respond(error.code, "application/json", error.retry_after, error.status().to_string())
}

/// Returns the response for unknown paths. As on a real server, it is not a `Status` object.
fn page_not_found() -> Response<Body> {
    respond(404, "text/plain; charset=utf-8", None, "404 page not found\n")
}

async fn handle_request(
    shared: &Arc<Shared>,
    from: IpAddr,
    request: Request<Incoming>,
) -> Response<Body> {
    let header = |name| {
        let value = request.headers().get(name).and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_owned()
    };
    let bearer = header(AUTHORIZATION);
    let token = bearer.strip_prefix("Bearer ");
    let (route, query) =
        (Route::parse(request.uri().path()), request.uri().query().unwrap_or_default().to_owned());
    let is_public = matches!(route, Some(Route::Health | Route::Version));
    if !is_public && shared.token.as_deref().is_some_and(|expected| token != Some(expected)) {
        return error_response(&ApiError::unauthorized());
    }
    let target = match route {
        Some(Route::Objects(target)) => target,
        Some(Route::Groups) if lock(&shared.rules).denies_discovery() => {
            return error_response(&ApiError::forbidden("get", "/apis", None, ""));
        }
        other => return discovery(&lock(&shared.catalog), other),
    };
    let found = lock(&shared.catalog).find(&target.group, &target.version, &target.plural);
    let scope_matches = |resource: &Resource| match (&target.namespace, &target.name) {
        (Some(_), _) => resource.namespaced,
        (None, Some(_)) => !resource.namespaced,
        (None, None) => true,
    };
    let Some(resource) = found.filter(|resource| scope_matches(resource)) else {
        return page_not_found();
    };
    let query_values = Query::parse(&query);
    let verb = match Verb::from_request(request.method().as_str(), &target, &query_values) {
        Ok(verb) => verb,
        Err(error) => return error_response(&error),
    };
    let mut name = resource.qualified();
    if let Some(subresource) = &target.subresource {
        name = format!("{name}/{subresource}");
    }
    let head = RequestHead {
        verb,
        resource,
        target,
        query: query_values,
        accept: header(ACCEPT),
        content_type: header(CONTENT_TYPE),
        name: name.clone(),
    };
    let user_agent = header(USER_AGENT);
    let response = handle_resource(shared, &head, request).await;
    lock(&shared.stats).record_request(LoggedRequest {
        from,
        verb,
        resource: name,
        namespace: head.target.namespace,
        name: head.target.name,
        query,
        accept: head.accept,
        user_agent,
        code: response.status().as_u16(),
    });
    response
}

/// The parsed head of a resource request.
struct RequestHead {
    verb: Verb,
    resource: Arc<Resource>,
    target: Target,
    query: Query,
    accept: String,
    content_type: String,
    /// `PLURAL.GROUP/SUBRESOURCE`.
    name: String,
}

async fn handle_resource(
    shared: &Arc<Shared>,
    head: &RequestHead,
    request: Request<Incoming>,
) -> Response<Body> {
    let result = try_handle_resource(shared, head, request).await;
    let (response, bytes) = result.unwrap_or_else(|error| {
        let size = error.status().to_string().len();
        (error_response(&error), size)
    });
    lock(&shared.stats).record_bytes(head.verb, &head.name, bytes);
    response
}

/// Returns the response and its body length, which is 0 for a watch.
async fn try_handle_resource(
    shared: &Arc<Shared>,
    head: &RequestHead,
    request: Request<Incoming>,
) -> Result<(Response<Body>, usize), ApiError> {
    let effect = lock(&shared.rules).effect(head.verb, &head.name);
    let namespace = head.target.namespace.as_deref();
    let object = head.target.name.as_deref().unwrap_or_default();
    if let Some(Effect::Delay(time)) = effect {
        tokio::time::sleep(time).await;
    }
    if let Some(Effect::Throttle(seconds)) = effect {
        const BODY: &str = "Too many requests, please try again later.\n";
        let kind = "text/plain; charset=utf-8";
        return Ok((respond(429, kind, Some(seconds), BODY), BODY.len()));
    }
    if let Some(error) = effect.and_then(|e| e.error(head.verb, &head.name, namespace, object)) {
        return Err(error);
    }
    let plural = &head.resource.plural;
    let subresource =
        head.target.subresource.as_ref().map(|subresource| format!("{plural}/{subresource}"));
    let attributes = rbac::Attributes {
        verb: head.verb,
        group: &head.resource.group,
        resource: subresource.as_ref().unwrap_or(plural),
        namespace,
        name: head.target.name.as_deref(),
    };
    if lock(&shared.permissions)
        .as_mut()
        .is_some_and(|permissions| !permissions.authorize(&attributes))
    {
        return Err(ApiError::forbidden(head.verb.as_str(), &head.name, namespace, object));
    }
    let form = negotiate(&head.accept)?;
    if head.verb == Verb::Watch {
        let watch = Watch::open(shared, &head.resource, &head.target, &head.query, form)?;
        return Ok((respond(200, "application/json", None, watch.body()), 0));
    }
    let body = to_bytes(Body::new(request.into_body()), MAX_BODY_BYTES).await;
    let body = body.map_err(|error| ApiError::bad_request(format!("body: {error}")))?;
    let (code, bytes) = execute_request(shared, head, form, &body)?;
    if effect == Some(Effect::LoseResponse) {
        return Err(ApiError::other(504, None));
    }
    let size = bytes.len();
    Ok((respond(code, "application/json", None, bytes), size))
}

fn execute_request(
    shared: &Shared,
    head: &RequestHead,
    form: Representation,
    body: &[u8],
) -> Result<(u16, Vec<u8>), ApiError> {
    let body = match body {
        [] => Value::Null,
        // Reject binary formats by content type rather than with a JSON parse error.
        _ if head.content_type.contains("protobuf") || head.content_type.contains("cbor") => {
            return Err(ApiError::unsupported(&head.content_type));
        }
        body => serde_json::from_slice(body)
            .map_err(|error| ApiError::bad_request(format!("the body is no JSON: {error}")))?,
    };
    let now = timestamp(SystemTime::now());
    let request = verbs::Request {
        verb: head.verb,
        resource: &head.resource,
        target: &head.target,
        query: &head.query,
        content_type: &head.content_type,
        body,
        now: &now,
    };
    let outcome = shared.change(|store| verbs::execute(store, &request))?;
    Ok(encode::response(&outcome, &head.resource, form))
}

fn discovery(catalog: &Catalog, route: Option<Route>) -> Response<Body> {
    let value = match route {
        Some(Route::Health) => return respond(200, "text/plain", None, "ok"),
        Some(Route::Version) => {
            Some(json!({"major": "1", "minor": "30", "gitVersion": "v1.30.0-fake"}))
        }
        Some(Route::Versions) => {
            Some(json!({"kind": "APIVersions", "apiVersion": "v1", "versions": ["v1"]}))
        }
        Some(Route::Groups) => Some(catalog.groups()),
        Some(Route::Group(group)) => catalog.group(&group),
        Some(Route::Resources(group, version)) => catalog.resources(&group, &version),
        Some(Route::Objects(_)) | None => None,
    };
    value.map_or_else(page_not_found, |v| respond(200, "application/json", None, v.to_string()))
}

/// Formats a time as RFC 3339 in UTC, with whole seconds.
pub(super) fn timestamp(time: SystemTime) -> String {
    let seconds = time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.as_secs());
    weft_image::rfc3339(seconds)
}

/// Returns the number of open watches per resource.
pub(super) fn open_watches(shared: &Shared) -> BTreeMap<String, usize> {
    let mut open = lock(&shared.stats).watches.clone();
    open.retain(|_, count| *count > 0);
    open
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn timestamps_are_rfc3339() {
        let table = [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_709_251_199, "2024-02-29T23:59:59Z"),
            (1_735_689_599, "2024-12-31T23:59:59Z"),
        ];
        for (seconds, expected) in table {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            assert_eq!(timestamp(time), expected);
        }
    }
}
