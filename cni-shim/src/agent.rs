//! Client for the agent's API, and the mapping of its responses to CNI errors.

use std::fs;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use weft_proto::api::routes::{Call, Route};
use weft_proto::api::{
    ApiError, AttachRequest, Attachment, GcReply, GcRequest, JoinNetwork, LeaseInfo, NetworkInfo,
    Readiness, TOKEN_HEADER,
};
use weft_proto::attachment::AttachmentKey;
use weft_proto::cni::{CniError, Conf, code};
use weft_proto::names;

use crate::http::{HttpError, Request, Response, Target, encode_segment, exchange};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a restarting agent to come back.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of the agent's response during a CNI DEL. It is short because DEL can complete without
/// the agent.
const DEL_TIMEOUT: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const GC_TIMEOUT: Duration = Duration::from_secs(25);
/// Extra time to receive the agent's response, beyond the time for which the request lets the agent
/// wait.
const RESPONSE_MARGIN: Duration = Duration::from_secs(1);

/// Client for this node's agent.
#[derive(Debug)]
pub(crate) struct Agent {
    address: String,
    run_dir: PathBuf,
    /// The runtime's tracing headers, which are forwarded to the agent.
    trace: Vec<(&'static str, String)>,
}

/// An error from a request to the agent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentError {
    /// The agent did not respond.
    #[error("the weft agent on this node does not answer at {address} ({error})")]
    Unreachable {
        /// The address that was tried.
        address: String,
        /// The underlying error.
        error: HttpError,
    },
    /// The agent responded with an error.
    #[error("{}", .error.message)]
    Rejected {
        /// HTTP status.
        status: u16,
        /// The error from the response body.
        error: ApiError,
    },
    /// The agent rejected the token, or the plugin could not read it.
    #[error("the weft agent rejected the token from {path}{why}")]
    Token {
        /// Token file.
        path: String,
        /// Why the file could not be read. Empty if it was read.
        why: String,
        /// True if the file did not exist when the request was sent.
        missing: bool,
    },
}

impl AgentError {
    /// Returns true if the agent did not respond, or has not loaded its state yet.
    pub(crate) fn is_unavailable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::Rejected { status: 503, .. })
    }

    /// Returns true for the errors that occur during a restart: nothing is listening, the agent
    /// closed the connection, or its token did not exist yet.
    fn is_restarting(&self) -> bool {
        match self {
            Self::Unreachable { error, .. } => {
                matches!(error, HttpError::Refused | HttpError::HungUp)
            }
            Self::Token { missing, .. } => *missing,
            Self::Rejected { .. } => false,
        }
    }

    /// Returns true if the agent does not know the object, or the route.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: 404, .. })
    }
}

impl From<AgentError> for CniError {
    fn from(error: AgentError) -> Self {
        let msg = error.to_string();
        match error {
            AgentError::Unreachable { error: HttpError::Address(_), .. } => {
                Self::new(code::INVALID_CONFIG, msg)
                    .details("correct agentAddr in the configuration")
            }
            AgentError::Unreachable { .. } => Self::new(code::TRY_AGAIN, msg).details(
                "is it running? Check with `kubectl -n kube-system get pods -l name=weft -o wide`, \
                 or without Kubernetes, with `systemctl status weft`",
            ),
            AgentError::Token { why, .. } => {
                let code = if why.is_empty() { code::REJECTED } else { code::IO };
                Self::new(code, msg).details(
                    "runDir in the CNI configuration must be the agent's RUN_DIR, as seen from \
                     the host",
                )
            }
            AgentError::Rejected { status, error } => {
                let retryable = status == 503 || error.retry_after_ms.is_some();
                Self::new(if retryable { code::TRY_AGAIN } else { code::REJECTED }, msg)
                    .details(format!("agent: {} (HTTP {status})", error.error))
            }
        }
    }
}

impl Agent {
    /// Creates a client from the CNI configuration and the environment.
    pub(crate) fn new(conf: &Conf, get: impl Fn(&str) -> Option<String>) -> Self {
        let from_env = || {
            ["WEAVE_HTTP_ADDR", "HTTP_ADDR"].into_iter().find_map(&get).filter(|a| !a.is_empty())
        };
        let trace =
            [("TRACEPARENT", "traceparent"), ("TRACESTATE", "tracestate"), ("BAGGAGE", "baggage")]
                .into_iter()
                .filter_map(|(var, header)| Some((header, get(var)?)))
                .filter(|(_, value)| is_header_value(value))
                .collect();
        Self {
            address: conf
                .agent_addr
                .clone()
                .or_else(from_env)
                .unwrap_or_else(|| names::HTTP_ADDR.to_owned()),
            run_dir: run_dir(conf),
            trace,
        }
    }

    /// Requests addresses for an attachment (a pod's interface). The agent may wait for a free
    /// address.
    pub(crate) fn attach(&self, mut request: AttachRequest) -> Result<Attachment, AgentError> {
        self.decode(&retry_while_restarting(|wait| {
            request.wait_ms = Some(u64::try_from(wait.as_millis()).unwrap_or(0));
            self.request(&Route::Attach.into(), &request, wait + RESPONSE_MARGIN)
        })?)
    }

    /// Returns a named network, or `None` if it does not exist or the agent is too old to know it.
    pub(crate) fn network(&self, name: &str) -> Result<Option<NetworkInfo>, AgentError> {
        let call = Route::GetNetwork.with(&[&encode_segment(name)]);
        match retry_while_restarting(|_| self.request(&call, &(), CHECK_TIMEOUT)) {
            Err(error) if error.is_not_found() => Ok(None),
            result => self.decode(&result?).map(Some),
        }
    }

    /// Registers `user` as a user of a named network on this node, and creates the network if it
    /// does not exist.
    pub(crate) fn join_network(
        &self,
        name: &str,
        user: &str,
        definition: &JoinNetwork,
    ) -> Result<NetworkInfo, AgentError> {
        let call = Route::JoinNetwork.with(&[&encode_segment(name), user]);
        let join = |wait| self.request(&call, definition, wait + RESPONSE_MARGIN);
        self.decode(&retry_while_restarting(join)?)
    }

    /// Asks the agent to release the addresses of an attachment (a pod's interface). An unknown
    /// attachment counts as released.
    pub(crate) fn detach(&self, key: &AttachmentKey) -> Result<(), AgentError> {
        match self.request(&with_key(Route::Detach, key), &(), DEL_TIMEOUT) {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the attachment's lease, if it has one. If the agent cannot tell, the error satisfies
    /// [`AgentError::is_unavailable`].
    pub(crate) fn attachment(&self, key: &AttachmentKey) -> Result<Option<LeaseInfo>, AgentError> {
        match self.request(&with_key(Route::GetAttachment, key), &(), CHECK_TIMEOUT) {
            Err(error) if error.is_not_found() => Ok(None),
            result => self.decode(&result?).map(Some),
        }
    }

    /// Queries whether the agent can serve an ADD, within the time limit for STATUS.
    pub(crate) fn ready(&self) -> Result<Readiness, AgentError> {
        // Leave part of the 200 ms for process startup and exit.
        let timeout = names::CNI_STATUS_TIMEOUT.saturating_sub(Duration::from_millis(40));
        let response = self.send(&Route::Ready.into(), &[], None, timeout)?;
        // The body reports readiness regardless of the HTTP status.
        serde_json::from_slice(&response.body).map_err(|_| self.error_from(&response))
    }

    /// Releases all attachments of `network` except those in `keep`.
    pub(crate) fn gc(
        &self,
        network: &str,
        keep: Vec<AttachmentKey>,
    ) -> Result<GcReply, AgentError> {
        let request = GcRequest { keep, network: Some(network.to_owned()) };
        self.decode(&self.request(&Route::CollectGarbage.into(), &request, GC_TIMEOUT)?)
    }

    fn request(
        &self,
        call: &Call,
        body: &impl serde::Serialize,
        timeout: Duration,
    ) -> Result<Response, AgentError> {
        let body = if call.route.max_body() > 0 {
            serde_json::to_vec(body).unwrap_or_default()
        } else {
            Vec::new()
        };
        let token = self.token();
        // Without a token file the agent probably never ran. Send the request anyway, because a
        // connection error shows that more clearly.
        let credential = token.as_deref().ok().filter(|_| call.route.access().needs_token());
        let response = self.send(call, &body, credential, timeout)?;
        match response.status {
            200..=299 => Ok(response),
            401 | 403 => {
                let path = self.run_dir.join(names::TOKEN_FILE).display().to_string();
                // Use the result from before the request, because the file may exist by now.
                let (why, missing) = match token {
                    Ok(_) => (String::new(), false),
                    Err(error) => (
                        format!(", which cannot be read: {error}"),
                        error.kind() == std::io::ErrorKind::NotFound,
                    ),
                };
                Err(AgentError::Token { path, why, missing })
            }
            _ => Err(self.error_from(&response)),
        }
    }

    fn send(
        &self,
        call: &Call,
        body: &[u8],
        token: Option<&str>,
        timeout: Duration,
    ) -> Result<Response, AgentError> {
        let mut headers = self.trace.clone();
        headers.extend(token.map(|token| (TOKEN_HEADER, token.to_owned())));
        let request =
            Request { method: call.route.method(), path: &call.uri, headers: &headers, body };
        let socket = self.run_dir.join(names::SOCKET_FILE);
        let target = Target { socket: &socket, address: Some(&self.address) };
        exchange(target, &request, CONNECT_TIMEOUT, timeout).map_err(|error| {
            let address =
                if socket.exists() { socket.display().to_string() } else { self.address.clone() };
            AgentError::Unreachable { address, error }
        })
    }

    fn token(&self) -> std::io::Result<String> {
        let token = fs::read_to_string(self.run_dir.join(names::TOKEN_FILE))?.trim().to_owned();
        if is_header_value(&token) {
            return Ok(token);
        }
        Err(std::io::Error::new(
            std::io::ErrorKind::InvalidData,
            "it does not contain a valid token",
        ))
    }

    fn decode<T: DeserializeOwned>(&self, response: &Response) -> Result<T, AgentError> {
        serde_json::from_slice(&response.body).map_err(|_| AgentError::Unreachable {
            address: self.address.clone(),
            error: HttpError::Malformed("it is not the expected JSON; is this weft's agent?"),
        })
    }

    /// Converts an error response, or one that cannot be parsed, into an error.
    fn error_from(&self, response: &Response) -> AgentError {
        let error = serde_json::from_slice(&response.body).unwrap_or_else(|_| ApiError {
            error: "unclear".to_owned(),
            message: format!(
                "the agent at {} answered HTTP {}: {}",
                self.address,
                response.status,
                String::from_utf8_lossy(&response.body)
                    .trim()
                    .chars()
                    .take(200)
                    .collect::<String>()
            ),
            retry_after_ms: None,
        });
        AgentError::Rejected { status: response.status, error }
    }
}

/// Sends an idempotent request, and repeats it while the agent restarts, even if the agent exits
/// during the request. `send` gets the time for which the agent may wait. All of this is bounded by
/// `ADD_TIMEOUT`.
fn retry_while_restarting(
    mut send: impl FnMut(Duration) -> Result<Response, AgentError>,
) -> Result<Response, AgentError> {
    let start = Instant::now();
    let mut backoff = Duration::from_millis(20);
    let mut down_since = None;
    loop {
        let left = names::ADD_TIMEOUT.saturating_sub(start.elapsed());
        let wait = left.saturating_sub(RESPONSE_MARGIN * 2);
        let result = send(wait);
        if !result.as_ref().is_err_and(AgentError::is_restarting) {
            return result;
        }
        let timeout =
            RESTART_TIMEOUT.saturating_sub(down_since.get_or_insert_with(Instant::now).elapsed());
        if backoff >= timeout.min(wait) {
            return result;
        }
        sleep(backoff);
        backoff = (backoff * 2).min(Duration::from_millis(500));
    }
}

/// Returns the error for an agent that does not support named networks.
pub(crate) fn too_old_error(network: &str) -> CniError {
    let msg = format!("the weft agent on this node is too old for the named network {network:?}");
    CniError::new(code::REJECTED, msg).details("upgrade the agent")
}

/// Returns the configured run directory, or the default.
pub(crate) fn run_dir(conf: &Conf) -> PathBuf {
    PathBuf::from(conf.run_dir.as_deref().unwrap_or(names::RUN_DIR))
}

fn with_key(route: Route, key: &AttachmentKey) -> Call {
    route.with(&[&encode_segment(&key.container_id), &encode_segment(&key.ifname)])
}

fn is_header_value(text: &str) -> bool {
    !text.is_empty() && text.len() <= 8192 && text.bytes().all(|b| (0x20..0x7f).contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(status: u16, retry_after_ms: Option<u64>) -> CniError {
        let error = ApiError { error: "x".into(), message: "a sentence".into(), retry_after_ms };
        AgentError::Rejected { status, error }.into()
    }

    #[test]
    fn agent_errors_map_to_cni_codes() {
        assert_eq!(rejected(503, None).code, code::TRY_AGAIN);
        assert_eq!(rejected(500, Some(10)).code, code::TRY_AGAIN);
        assert_eq!(rejected(409, None).code, code::REJECTED);
        assert_eq!(rejected(503, None).msg, "a sentence");
        let token = |why: &str| {
            let (path, why) = ("/x".into(), why.into());
            CniError::from(AgentError::Token { path, why, missing: false })
        };
        assert_eq!(token("").code, code::REJECTED);
        assert_eq!(token(", no").code, code::IO);
        let down = AgentError::Unreachable { address: "a".into(), error: HttpError::Refused };
        assert_eq!(CniError::from(down).code, code::TRY_AGAIN);
    }

    #[test]
    fn header_values_cannot_add_headers() {
        assert!(is_header_value("00-abc-01"));
        assert!(!is_header_value("a\r\nx-weft-token: b") && !is_header_value(""));
    }
}
