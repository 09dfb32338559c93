//! `agent ui`: a port for a browser. It passes the page's requests on to the agent, with the token.
//!
//! Every user of the machine can reach that port, so each path begins with a random key.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::Context;
use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use clap::Args;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use weft_host::machine;

use super::client::{Client, ClientError};
use super::out::Out;
use crate::api::{self, Limits};

#[derive(Debug, Args)]
pub(super) struct UiArgs {
    /// On 127.0.0.1; without it, any that is free
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// End when standard input does: for `kubectl exec -i` and `ssh`, which send no signal
    #[arg(long)]
    until_eof: bool,
}

struct Proxy {
    client: Client,
    key: String,
}

/// Serves until it is ended.
pub(super) fn ui(client: &Client, args: &UiArgs) -> anyhow::Result<ExitCode> {
    // Says at once if there is no agent, or no right to its token.
    client.change("GET", "/healthz", "")?;
    let (ended, end) = oneshot::channel::<()>();
    let mut ended = Some(ended);
    if let Some(ended) = ended.take_if(|_| args.until_eof) {
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
            drop(ended);
        });
    }
    let key = format!("{:032x}", rand::random::<u128>());
    let proxy = Arc::new(Proxy { client: client.clone(), key });
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let served = runtime.block_on(async {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, args.port));
        let listener = TcpListener::bind(address)
            .await
            .with_context(|| format!("cannot listen on {address}; choose another --port"))?;
        Out::default().text(&format!("http://{}/{}/ui", listener.local_addr()?, proxy.key))?;
        let router = Router::new().fallback(get(forward)).with_state(proxy);
        let end = Box::pin(async { drop(end.await) });
        api::listen_for_browser(listener, router, Limits::default(), end).await;
        Ok(ExitCode::SUCCESS)
    });
    // A request may still wait for the agent.
    runtime.shutdown_background();
    served
}

/// What to ask the agent, if `uri` has the key and is one of the page's.
fn target(key: &str, uri: &Uri) -> Option<String> {
    let (given, path) = uri.path().strip_prefix('/')?.split_at_checked(key.len())?;
    let has_key = api::is_secret(key.as_bytes(), given.as_bytes());
    let query = uri.query().unwrap_or_default();
    (has_key && api::ui::PATHS.contains(&path)).then(|| format!("{path}?{query}"))
}

async fn forward(State(proxy): State<Arc<Proxy>>, uri: Uri) -> Response {
    let mut response = match target(&proxy.key, &uri) {
        None => (StatusCode::NOT_FOUND, "open the address that `agent ui` has printed\n")
            .into_response(),
        Some(path) if path.starts_with("/ui?") => api::ui::page_response(),
        Some(path) => {
            let kind =
                if path.starts_with("/v1/explain?") { "text/plain" } else { "application/json" };
            match machine::blocking(move || proxy.client.change("GET", &path, "")).await {
                Ok(Ok(body)) => ([(header::CONTENT_TYPE, kind)], body).into_response(),
                Ok(Err(ClientError::Refused { code, message })) => {
                    let code = StatusCode::from_u16(code).unwrap_or(StatusCode::BAD_GATEWAY);
                    (code, message).into_response()
                }
                Ok(Err(error)) => (StatusCode::BAD_GATEWAY, error.to_string()).into_response(),
                Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            }
        }
    };
    api::ui::private(&mut response);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_pages_requests_with_the_key_are_passed_on() {
        let target = |uri: &str| target("abcd", &uri.parse().unwrap());
        assert_eq!(target("/abcd/v1/flows?pod=a%2Fb").as_deref(), Some("/v1/flows?pod=a%2Fb"));
        for other in [
            "/",
            "/ui",
            "/abc/ui",
            "/abce/ui",
            "/abcde/ui",
            "/abcd/v1/config",
            "/abcd/ui/../report",
        ] {
            assert_eq!(target(other), None, "{other}");
        }
    }
}
