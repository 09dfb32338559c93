//! Kubernetes: where nodes, founder and key are found, and who is told what.
//!
//! ```text
//! own Node ──► underlay address          ConfigMap weft ──► founder, contacts
//! Secret weft ──► cluster key            Nodes (voters only) ──► evictions
//!                      own Node ◄── condition, annotations, Events
//! ```
//! Decisions are pure: [`founding`], [`contacts`], [`departed`], [`event_queue`], [`mounts`],
//! [`recovery`], most of [`missing_agents`] and `fallback`. Requests are bounded in time and
//! counted by [`Kube::ask`]. Nothing here is needed to carry packets or to serve an ADD.

mod access;
mod ask;
mod book;
pub mod cache;
mod connect;
pub mod contacts;
pub mod departed;
mod endpoints;
pub mod event_queue;
pub mod events;
mod fallback;
pub mod founding;
pub mod host_pods;
mod internal_ips;
mod key;
mod kubeconfig;
pub mod missing_agents;
pub mod mounts;
pub mod node;
pub mod nodes;
mod origin;
mod outage;
pub mod pace;
mod pod_cidr;
mod pod_names;
pub mod proxy;
pub mod record;
pub mod recovery;
mod retry_after;
pub mod service_backends;
pub mod service_names;
mod services;
pub mod watch;

pub use ask::{ApiPermission, KubeError, remedy};
pub use connect::{ConnectError, chain};
pub use outage::Comeback;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_proto::api::{KubernetesRequests, KubernetesStatus};

use book::Book;
use fallback::Reach;
use weft_config::Config;
use weft_host::lock;

/// Name of the ConfigMap and of the Secret.
pub const NAME: &str = "weft";

/// The API server, as this agent sees it. Clones are the same.
#[derive(Clone)]
pub struct Kube {
    inner: Arc<Inner>,
}

struct Inner {
    client: kube::Client,
    server: String,
    reach: Reach,
    /// The file that says who asks, and the mark of what it said.
    kubeconfig: Option<(PathBuf, u64)>,
    namespace: String,
    node: String,
    book: Mutex<Book>,
}

impl Kube {
    /// Finds the API server; `None` where there is none. Nothing is sent yet.
    pub fn find(config: &Config) -> Result<Option<Self>, ConnectError> {
        let Some((client, server, reach, mark)) = connect::client(&config.kubernetes)? else {
            return Ok(None);
        };
        let inner = Inner {
            client,
            server,
            reach,
            kubeconfig: config.kubernetes.kubeconfig.clone().map(|path| (path, mark)),
            namespace: config.kubernetes.namespace.clone(),
            node: config.node_name.clone(),
            book: Mutex::new(Book::new(Instant::now())),
        };
        Ok(Some(Self { inner: Arc::new(inner) }))
    }

    /// A client, for watches of other modules. It is there before the server
    /// answers; rotated tokens are its own matter.
    pub fn client(&self) -> kube::Client {
        self.inner.client.clone()
    }

    /// Name of this node's Node.
    pub fn node_name(&self) -> &str {
        &self.inner.node
    }

    /// Where ConfigMap and Secret are.
    pub fn namespace(&self) -> &str {
        &self.inner.namespace
    }

    /// Address of the server.
    pub fn server(&self) -> &str {
        &self.inner.server
    }

    fn book(&self) -> std::sync::MutexGuard<'_, Book> {
        lock(&self.inner.book)
    }

    /// True if `KUBECONFIG` has another address, other certificates or another token by now: they
    /// are read once, and renewed in place. Blocking.
    pub fn is_renewed(&self) -> bool {
        let kubeconfig = self.inner.kubeconfig.as_ref();
        kubeconfig.is_some_and(|(path, mark)| connect::is_renewed(path, *mark))
    }

    /// How long requests have gone unanswered; `None` while they are answered.
    pub fn away_for(&self) -> Option<Duration> {
        let book = self.book();
        (!book.reachable).then(|| book.since.elapsed())
    }

    /// Tells when the server is back after an outage.
    pub fn comeback(&self) -> Comeback {
        self.inner.reach.comeback()
    }

    /// How long the server still wants to be left alone.
    pub fn rest(&self) -> Duration {
        let again = self.book().again;
        again.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    /// The endpoint that answers in place of the configured address, if one has to, and for how
    /// long tries of that address have failed.
    pub fn fallback(&self) -> Option<(SocketAddr, Duration)> {
        let reachable = self.book().reachable;
        self.inner.reach.fallback().filter(|_| reachable)
    }

    /// What is refused for want of a right, and not only because the server has
    /// just started: what was asked, and the server's words.
    pub fn denied(&self) -> Vec<(ApiPermission, String)> {
        let book = self.book();
        let lasting = book.denied.iter().filter(|(_, denial)| denial.lasts && !denial.stranger);
        lasting.map(|(ask, denial)| (*ask, denial.why.clone())).collect()
    }

    /// The server does not know who asks, and not only because it has just started.
    pub fn stranger(&self) -> Option<KubeError> {
        let book = self.book();
        let found = book.denied.values().find(|denial| denial.lasts && denial.stranger);
        found.map(|denial| KubeError::Unauthorized(denial.why.clone()))
    }

    /// For `agent status`.
    pub fn status(&self, founder: Option<String>) -> KubernetesStatus {
        let book = self.book();
        let (last_error, at) = book.last_error(Instant::now()).unzip();
        KubernetesStatus {
            server: self.inner.server.clone(),
            via: self.inner.reach.via().map(|endpoint| endpoint.to_string()),
            reachable: book.reachable,
            since_s: book.since.elapsed().as_secs(),
            last_answer_s: book.answered.map(|t| t.elapsed().as_secs()),
            founder,
            last_error,
            last_error_s: at.map(|at| at.elapsed().as_secs()),
            requests: book
                .requests
                .iter()
                .map(|((verb, resource, code), count)| KubernetesRequests {
                    verb: (*verb).to_owned(),
                    resource: (*resource).to_owned(),
                    code: code.clone(),
                    count: *count,
                })
                .collect(),
        }
    }
}
