//! Classifies and formats the errors of API requests.

/// Error message for a 401 response.
const UNAUTHORIZED_MESSAGE: &str = "the API server rejects this agent's credentials: its certificate or token has expired or is \
     invalid";

/// Precedes the error of an endpoint that was tried because the configured address is unreachable.
pub(crate) const FALLBACK_LABEL: &str = "fallback endpoint";

/// Returns a hint for a failed request, if the fix is something other than restoring the API
/// server. `why` is the error's text, because that is all that watches and the status keep.
pub fn hint_for_error(why: &str) -> Option<&'static str> {
    if why.contains(UNAUTHORIZED_MESSAGE) {
        return Some(
            "renew the credentials in KUBECONFIG, if it is set; compare `date` on both machines",
        );
    }
    // These are rustls's messages. A test checks that they have not changed.
    let validity_errors = ["certificate expired", "certificate not valid yet"];
    if validity_errors.iter().any(|phrase| why.contains(phrase)) {
        return Some("check this node's clock (`date`), then the API server's certificate");
    }
    let is_wrong_name = why.contains("certificate not valid for name");
    if is_wrong_name && why.contains(FALLBACK_LABEL) {
        return Some(
            "nothing answers at the configured address, and the API server's certificate does not \
             list it: correct KUBE_APISERVER. `kubectl cluster-info` shows the address",
        );
    }
    if is_wrong_name {
        return Some(
            "set KUBE_APISERVER to an address that the API server's certificate lists, or add \
             this address to the certificate (kubeadm: certSANs; k3s: --tls-san)",
        );
    }
    why.contains("invalid peer certificate").then_some(
        "check that KUBE_APISERVER or KUBECONFIG names this cluster's API server, which `kubectl \
         cluster-info` shows, and that no proxy in between terminates TLS",
    )
}

/// Why an API request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KubeError {
    /// No connection could be established: the server is not listening (yet), or there is no route
    /// to it.
    #[error("{0}")]
    ConnectFailed(String),
    /// No usable response: the request timed out, or the server is overloaded or starting.
    #[error("{0}")]
    Unavailable(String),
    /// 403.
    #[error("the API server denied the request: {0}")]
    Forbidden(String),
    /// 401.
    #[error("{UNAUTHORIZED_MESSAGE} ({0})")]
    Unauthorized(String),
    /// 404, or the namespace is terminating and nothing can be created in it.
    #[error("not found: {0}")]
    NotFound(String),
    /// 409: another client wrote the object first.
    #[error("conflicting update: {0}")]
    Conflict(String),
    /// Any other status code.
    #[error("the API server returned {0}: {1}")]
    Other(u16, String),
}

impl KubeError {
    /// Returns true if the error affects every request and may resolve by itself.
    pub fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::ConnectFailed(_))
    }

    /// Converts the client's error, and also returns the status code for the request statistics.
    pub(crate) fn classify(error: &kube::Error) -> (Self, String) {
        let kube::Error::Api(status) = error else {
            let why = format_error_chain(error);
            let error = if is_connect_failure(error) {
                Self::ConnectFailed(why)
            } else {
                Self::Unavailable(why)
            };
            return (error, "-".to_owned());
        };
        let message = if status.message.is_empty() { &status.reason } else { &status.message };
        let code = status.code;
        let error = match code {
            403 if is_terminating(status) => Self::NotFound(message.clone()),
            401 => Self::Unauthorized(message.clone()),
            403 => Self::Forbidden(message.clone()),
            404 => Self::NotFound(message.clone()),
            409 => Self::Conflict(message.clone()),
            429 | 500..=599 => {
                Self::Unavailable(format!("the API server returned {code}: {message}"))
            }
            _ => Self::Other(code, message.clone()),
        };
        (error, code.to_string())
    }
}

/// Returns true if no connection could be established.
pub(crate) fn is_connect_failure(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.any(<dyn std::error::Error>::is::<NoConnection>)
}

/// Returns true if a create request failed because the namespace is terminating. The API server
/// reports this as 403, like a missing permission, although authorization has succeeded.
fn is_terminating(status: &kube::core::Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == "NamespaceTerminating")
        || status.message.ends_with("because it is being terminated")
}

/// Formats an error with its chain of causes, omitting repeated text. The outermost error alone
/// says little.
pub fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let more = error.to_string();
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        cause = error.source();
    }
    text
}

/// None of the API server's addresses accepted a connection.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoConnection(pub(crate) String);
