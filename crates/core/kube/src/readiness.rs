//! Checks the readiness of an API server without credentials.

use std::net::SocketAddr;
use std::time::Duration;

use tracing::Dispatch;
use tracing::instrument::WithSubscriber;

use crate::access::Access;
use crate::connect::build_client;
use crate::fallback::Connectivity;

const READINESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of an API server, from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    /// It does not respond.
    Unreachable,
    /// It is starting, is shutting down, or has lost etcd.
    NotReady,
    /// `/readyz` succeeds. If it requires credentials, any response counts.
    Ready,
}

impl std::fmt::Display for Readiness {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "unreachable",
            Self::NotReady => "not ready",
            Self::Ready => "ready",
        })
    }
}

/// Requests `/readyz` on a new connection. The certificate is not verified, as in a kubelet's probe.
pub async fn check_readiness(server: SocketAddr) -> Readiness {
    let request = async {
        let url = format!("https://{server}");
        let mut access = Access::new(url.parse().ok()?);
        (access.config.accept_invalid_certs, access.config.root_cert) = (true, Some(Vec::new()));
        let client = build_client(access, &Connectivity::new(&url)).ok()?;
        let request = hyper::Request::get("/readyz").body(kube::client::Body::empty()).ok()?;
        Some(client.send(request).await.ok()?.status().as_u16())
    };
    // The TLS library would warn about the unverified certificate at every check.
    let request = request.with_subscriber(Dispatch::none());
    match tokio::time::timeout(READINESS_TIMEOUT, request).await {
        Ok(Some(200 | 401 | 403)) => Readiness::Ready,
        Ok(Some(_)) => Readiness::NotReady,
        _ => Readiness::Unreachable,
    }
}
