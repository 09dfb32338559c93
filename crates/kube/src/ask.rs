//! One request: bounded in time, counted, its failure given a name.

use std::future::Future;
use std::time::{Duration, Instant};

use super::book::News;
use super::fallback::NoConnection;
use super::watch::Outcome;
use super::{Kube, connect};

/// How long a request may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// How long a request may take whose answer is not needed.
const HINT: Duration = Duration::from_secs(5);
/// An overloaded server is not waited for longer than this, whatever it says.
const REST: Duration = Duration::from_secs(60);

/// Said of a 401.
const STRANGER: &str =
    "the API server does not know this agent: its certificate or token has expired or is wrong";

/// What to do about a failed request, if something else than to bring the API server back. `why` is
/// the text of the error, since watches and status keep no more of it.
pub fn remedy(why: &str) -> Option<&'static str> {
    if why.contains(STRANGER) {
        return Some("renew it in KUBECONFIG, if that is set; compare `date` on both machines");
    }
    // The words of rustls. A test makes sure that they are still the same.
    let untimely = ["certificate expired", "certificate not valid yet"];
    untimely
        .iter()
        .any(|words| why.contains(words))
        .then_some("check this node's clock (`date`), then the API server's certificate")
}

/// What is asked, as a rule of RBAC would name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiPermission {
    /// `get`, `list`, `create`, `patch`, `update`, `watch`.
    pub verb: &'static str,
    /// API group; empty for the core.
    pub group: &'static str,
    /// `nodes`, `nodes/status`, ….
    pub resource: &'static str,
    /// In the agent's namespace; else cluster-wide.
    pub namespaced: bool,
}

impl ApiPermission {
    /// Of the core group, cluster-wide.
    pub const fn cluster(verb: &'static str, resource: &'static str) -> Self {
        Self { verb, group: "", resource, namespaced: false }
    }

    /// Of the core group, in the agent's namespace.
    pub const fn own(verb: &'static str, resource: &'static str) -> Self {
        Self { verb, group: "", resource, namespaced: true }
    }

    /// Of another group, cluster-wide.
    pub const fn of(verb: &'static str, group: &'static str, resource: &'static str) -> Self {
        Self { verb, group, resource, namespaced: false }
    }

    /// The rule that allows it.
    pub fn rule(&self, namespace: &str) -> String {
        format!(
            "{} rule {{apiGroups: [\"{}\"], resources: [\"{}\"], verbs: [\"{}\"]}}{}",
            if self.namespaced { "Role" } else { "ClusterRole" },
            self.group,
            self.resource,
            self.verb,
            if self.namespaced { format!(" in namespace {namespace}") } else { String::new() }
        )
    }
}

impl std::fmt::Display for ApiPermission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.verb, self.resource)?;
        if self.group.is_empty() { Ok(()) } else { write!(f, ".{}", self.group) }
    }
}

/// Why a request was not granted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KubeError {
    /// No connection: nobody listens there (yet), or no way leads there.
    #[error("{0}")]
    Unconnected(String),
    /// No usable answer: it is too late, or the server is busy or starting.
    #[error("{0}")]
    Unavailable(String),
    /// 403.
    #[error("the API server refuses: {0}")]
    Forbidden(String),
    /// 401.
    #[error("{STRANGER} ({0})")]
    Unauthorized(String),
    /// 404; also a namespace that is going, in which nothing can be made any more.
    #[error("not found: {0}")]
    NotFound(String),
    /// 409: somebody was faster.
    #[error("changed meanwhile: {0}")]
    Conflict(String),
    /// Any other answer.
    #[error("the API server answers {0}: {1}")]
    Other(u16, String),
}

/// True if no connection came about.
fn unconnected(error: &(dyn std::error::Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    causes.any(<dyn std::error::Error>::is::<NoConnection>)
}

/// Nothing is made in a namespace that ends. The API server says it with the code of a
/// missing right, after it has found the right to be there.
fn is_terminating(status: &kube::core::Status) -> bool {
    let mut causes = status.details.iter().flat_map(|details| &details.causes);
    causes.any(|cause| cause.reason == "NamespaceTerminating")
        || status.message.ends_with("because it is being terminated")
}

impl KubeError {
    /// True for an error that waiting may heal and that concerns every request.
    pub fn is_away(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Unconnected(_))
    }

    /// From the client's error, with the code for the books.
    fn of(error: &kube::Error) -> (Self, String) {
        let kube::Error::Api(status) = error else {
            let why = connect::chain(error);
            let error =
                if unconnected(error) { Self::Unconnected(why) } else { Self::Unavailable(why) };
            return (error, "-".to_owned());
        };
        let said = if status.message.is_empty() { &status.reason } else { &status.message };
        let code = status.code;
        let error = match code {
            403 if is_terminating(status) => Self::NotFound(said.clone()),
            401 => Self::Unauthorized(said.clone()),
            403 => Self::Forbidden(said.clone()),
            404 => Self::NotFound(said.clone()),
            409 => Self::Conflict(said.clone()),
            429 | 500..=599 => Self::Unavailable(format!("the API server answers {code}: {said}")),
            _ => Self::Other(code, said.clone()),
        };
        (error, code.to_string())
    }
}

impl Kube {
    /// Makes a request: at most ten seconds, counted, remembered.
    pub async fn ask<T>(
        &self,
        ask: ApiPermission,
        request: impl Future<Output = Result<T, kube::Error>>,
    ) -> Result<T, KubeError> {
        let (result, code) = match tokio::time::timeout(PATIENCE, request).await {
            Ok(Ok(value)) => (Ok(value), "ok".to_owned()),
            Ok(Err(error)) => {
                // Events may have a limit of their own.
                if let Some(rest) = rest(&error).filter(|_| ask.resource != "events") {
                    self.book().again = Instant::now().checked_add(rest);
                }
                let (error, code) = KubeError::of(&error);
                (Err(error), code)
            }
            Err(_) => {
                let why = format!("no answer within {} s", PATIENCE.as_secs());
                (Err(KubeError::Unavailable(why)), "-".to_owned())
            }
        };
        self.note(ask, &code, result.as_ref().err());
        result
    }

    /// Makes a request whose answer helps, but is not needed: at most five seconds,
    /// counted. What goes wrong with it is no fault.
    pub(crate) async fn request_optional<T>(
        &self,
        ask: ApiPermission,
        request: impl Future<Output = Result<T, kube::Error>>,
    ) -> Option<T> {
        self.try_hint(ask, request).await.ok()
    }

    /// The same, with the error.
    pub(crate) async fn try_hint<T>(
        &self,
        ask: ApiPermission,
        request: impl Future<Output = Result<T, kube::Error>>,
    ) -> Result<T, KubeError> {
        let (result, code) = match tokio::time::timeout(HINT, request).await {
            Ok(Ok(value)) => (Ok(value), "ok".to_owned()),
            Ok(Err(error)) => {
                tracing::debug!("{ask}: {error}");
                let (error, code) = KubeError::of(&error);
                (Err(error), code)
            }
            Err(_) => (Err(KubeError::Unavailable("no answer in time".to_owned())), "-".to_owned()),
        };
        self.book().count(ask.verb, ask.resource, &code);
        result
    }

    /// Notes how a request went that somebody else made (a watch).
    pub fn note_outcome(&self, ask: ApiPermission, outcome: Outcome<'_>) {
        let (error, code) = match outcome {
            Outcome::Ok => return self.note(ask, "ok", None),
            Outcome::Failed(error) => KubeError::of(error),
            Outcome::Late => {
                (KubeError::Unavailable("no answer in time".to_owned()), outcome.code())
            }
        };
        self.note(ask, &code, Some(&error));
    }

    /// Counts a request of somebody who looks after its failures himself.
    pub fn count(&self, verb: &'static str, resource: &'static str, code: &str) {
        if code == "-" {
            self.inner.reach.silent();
        }
        self.book().count(verb, resource, code);
    }

    fn note(&self, ask: ApiPermission, code: &str, error: Option<&KubeError>) {
        let server = self.server();
        // Without a code of HTTP nothing was heard: another endpoint may answer.
        if code == "-" {
            self.inner.reach.silent();
        }
        let (news, told) = {
            let (mut book, now) = (self.book(), Instant::now());
            let news = book.note(ask, code, error, now);
            (news, book.tells(news, now))
        };
        if !told {
            return;
        }
        match (news, error) {
            (News::Back, _) => tracing::info!(server, "the API server answers"),
            (News::Gone, Some(error)) => {
                tracing::warn!(server, "the API server does not answer ({ask}): {error}");
            }
            (News::Doubted, Some(error @ KubeError::Unauthorized(_))) => {
                tracing::warn!("{ask}: {error}; a server that has just started may say so, too");
            }
            (News::Refused, Some(error @ KubeError::Unauthorized(_))) => {
                tracing::error!("{ask}: {error}");
            }
            (News::Doubted, Some(error)) => {
                tracing::warn!(
                    "{ask}: {error}; it was granted before: either the server has just started and does \
                     not know its rules yet, or this one was taken away: {}",
                    ask.rule(self.namespace())
                );
            }
            (News::Refused, Some(error)) => {
                tracing::error!("{ask}: {error}; missing: {}", ask.rule(self.namespace()));
            }
            _ => {}
        }
    }
}

/// How long an overloaded server wants to be left alone.
fn rest(error: &kube::Error) -> Option<Duration> {
    let kube::Error::Api(status) = error else { return None };
    let seconds = status.details.as_ref()?.retry_after_seconds;
    let busy = status.code == 429 || status.code >= 500;
    (busy && seconds > 0).then(|| Duration::from_secs(seconds.into()).min(REST))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::access::Access;
    use crate::fallback::Reach;

    #[test]
    fn an_overloaded_server_says_how_long_it_wants_to_rest() {
        let of = |code: u16, seconds: u32| {
            let mut status = kube::core::Status::failure("said", "Reason").with_code(code);
            let details = serde_json::json!({ "retryAfterSeconds": seconds });
            status.details = serde_json::from_value(details).unwrap();
            rest(&kube::Error::Api(status.boxed())).map(|rest| rest.as_secs())
        };
        assert_eq!((of(429, 32), of(503, 1), of(429, 9999)), (Some(32), Some(1), Some(60)));
        assert_eq!((of(429, 0), of(409, 1)), (None, None));
    }

    #[test]
    fn expired_certificates_have_remedies() {
        let stranger = KubeError::Unauthorized("Unauthorized".into()).to_string();
        let hint = remedy(&stranger).unwrap();
        assert!(hint.contains("KUBECONFIG") && !hint.contains("restart"), "{hint}");
        let time = |s| rustls::pki_types::UnixTime::since_unix_epoch(Duration::from_secs(s));
        let (early, late) = (time(1), time(2));
        for error in [
            rustls::CertificateError::ExpiredContext { time: late, not_after: early },
            rustls::CertificateError::NotValidYetContext { time: early, not_before: late },
        ] {
            let why = rustls::Error::InvalidCertificate(error).to_string();
            assert!(remedy(&why).is_some_and(|hint| hint.contains("clock")), "{why}");
        }
        assert_eq!(remedy("connection refused"), None);
    }

    #[tokio::test]
    async fn nobody_listening_is_told_from_no_answer() {
        // A port that was free a moment ago.
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let access = Access::new(format!("http://{free}").parse().unwrap());
        let reach = Reach::new("x");
        let client = connect::through(access, &reach).unwrap();
        let error = client.apiserver_version().await.unwrap_err();
        assert!(matches!(KubeError::of(&error).0, KubeError::Unconnected(_)), "{error:?}");
        reach.remember(&[free]);
        let error = client.apiserver_version().await.unwrap_err();
        let text = KubeError::of(&error).0.to_string();
        assert!(text.contains(&format!("its endpoint {free}")), "{text}");
    }

    #[tokio::test]
    async fn an_endpoint_stands_in_and_what_is_told_of_it() {
        let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap();
        let mute = tokio::spawn(async move {
            loop {
                drop(listener.accept().await);
            }
        });
        let access = Access::new(format!("http://{free}").parse().unwrap());
        let reach = Reach::new("x");
        reach.remember(&[endpoint]);
        let client = connect::through(access, &reach).unwrap();
        let error = client.apiserver_version().await.unwrap_err();
        // It hangs up: that is no want of a connection.
        assert!(matches!(KubeError::of(&error).0, KubeError::Unavailable(_)), "{error:?}");
        assert_eq!(reach.via(), Some(endpoint));
        mute.abort();
    }

    #[tokio::test]
    async fn a_server_that_has_no_answer_is_left_for_the_next_behind_its_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // Each connection leads to another server, and stays there.
        let servers = tokio::spawn(async move {
            for status in ["500 Internal Server Error", "429 Too Many Requests", "200 OK"] {
                let (mut stream, _) = listener.accept().await.unwrap();
                tokio::spawn(async move {
                    let body = r#"{"major":"1","minor":"30","gitVersion":"v1.30.0","gitCommit":"",
                        "gitTreeState":"","buildDate":"","goVersion":"","compiler":"","platform":""}"#;
                    let length = body.len();
                    let answer = format!(
                        "HTTP/1.1 {status}\r\ncontent-type: application/json\r\n\
                         content-length: {length}\r\n\r\n{body}"
                    );
                    let mut asked = [0; 4096];
                    while stream.read(&mut asked).await.is_ok_and(|read| read > 0) {
                        stream.write_all(answer.as_bytes()).await.unwrap();
                    }
                });
            }
        });
        let access = Access::new(format!("http://{address}").parse().unwrap());
        let client = connect::through(access, &Reach::new("x")).unwrap();
        for well in [false, false, true, true] {
            assert_eq!(client.apiserver_version().await.is_ok(), well);
            // A connection that may be used again is ready by then.
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        servers.await.unwrap();
    }

    /// As the API server's flow control answers.
    #[tokio::test]
    async fn an_overloaded_server_is_heard_though_it_says_when_in_a_header_only() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut asked = vec![0; 4096];
            let read = stream.read(&mut asked).await.unwrap();
            let answer = "HTTP/1.1 429 Too Many Requests\r\ncontent-type: text/plain\r\n\
                          retry-after: 32\r\ncontent-length: 5\r\n\r\nlater";
            stream.write_all(answer.as_bytes()).await.unwrap();
            String::from_utf8_lossy(&asked[..read]).to_lowercase()
        });
        let access = Access::new(format!("http://{address}").parse().unwrap());
        let client = connect::through(access, &Reach::new("x")).unwrap();
        let error = client.apiserver_version().await.unwrap_err();
        assert_eq!(rest(&error), Some(Duration::from_secs(32)));
        assert!(KubeError::of(&error).0.to_string().ends_with("429: later"), "{error:?}");
        let asked = server.await.unwrap();
        assert!(asked.contains(concat!("user-agent: weft/", env!("CARGO_PKG_VERSION"))), "{asked}");
    }

    #[test]
    fn answers_get_names() {
        let of = |code: u16| {
            let status = kube::core::Status::failure("said", "Reason").with_code(code).boxed();
            KubeError::of(&kube::Error::Api(status)).0
        };
        assert_eq!(of(403), KubeError::Forbidden("said".into()));
        assert_eq!(of(401), KubeError::Unauthorized("said".into()));
        assert_eq!(of(404), KubeError::NotFound("said".into()));
        assert_eq!(of(409), KubeError::Conflict("said".into()));
        assert!(matches!(of(503), KubeError::Unavailable(_)));
        assert!(matches!(of(429), KubeError::Unavailable(_)));
        assert_eq!(of(422), KubeError::Other(422, "said".into()));
    }

    #[test]
    fn a_namespace_that_ends_is_no_missing_right() {
        let message = "events.events.k8s.io \"db.1\" is forbidden: unable to create new content in \
                       namespace shop because it is being terminated";
        let causes = serde_json::json!([{ "reason": "NamespaceTerminating", "field": "metadata.namespace",
            "message": "namespace shop is being terminated" }]);
        let whole = serde_json::json!({ "status": "Failure", "reason": "Forbidden", "code": 403,
            "message": message, "details": { "name": "db.1", "causes": causes } });
        let (mut no_cause, mut no_message) = (whole.clone(), whole.clone());
        no_cause["details"]["causes"] = serde_json::json!([]);
        no_message["message"] = "said otherwise".into();
        for status in [whole, no_cause, no_message] {
            let status: kube::core::Status = serde_json::from_value(status).unwrap();
            let (error, code) = KubeError::of(&kube::Error::Api(status.boxed()));
            assert!(matches!(error, KubeError::NotFound(_)), "{error:?}");
            assert_eq!(code, "403");
        }
    }
}
