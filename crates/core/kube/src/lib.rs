//! Kubernetes integration: discovers nodes, the bootstrap node and the cluster key, and publishes
//! the agent's status.
//!
//! ```text
//! own Node ──► underlay address          ConfigMap weft ──► bootstrap node, contacts
//! Secret weft ──► cluster key            Nodes (voters only) ──► evictions
//!                      own Node ◄── condition, annotations, Events
//! ```
//! The decision logic is pure: [`bootstrap`], [`contacts`], [`departed`], [`event_queue`],
//! [`mounts`], [`recovery`], and most of [`missing_agents`] and `fallback`. [`Kube::request`]
//! applies a timeout to requests and counts them. Nothing here is needed to forward packets or to
//! serve a CNI ADD, except in a namespace with fixed addresses ([`pod_addresses`]).

mod access;
pub mod bootstrap;
pub mod cache;
mod cluster_domain;
mod connect;
pub mod contacts;
pub mod departed;
mod endpoints;
mod error;
pub mod event_queue;
pub mod events;
mod expected_nodes;
mod fallback;
pub mod host_pods;
mod internal_ips;
mod json_filter;
mod key;
mod kubeconfig;
mod kubernetes_uid;
pub mod manifest;
pub mod missing_agents;
pub mod mounts;
pub mod node;
pub mod nodes;
pub mod objects;
mod outage;
mod permission;
pub mod pod_addresses;
mod pod_cidr;
mod pod_names;
pub mod probe;
pub mod problem_events;
pub mod protected;
pub mod proxy;
pub mod readiness;
pub mod ready_condition;
pub mod record;
pub mod recovery;
mod refusals;
mod request;
mod request_stats;
pub mod restriction;
mod retry_after;
pub mod services;
pub mod succession;
pub mod timing;
pub mod watch;
pub mod workload_pods;

pub use access::crypto_provider;
pub use connect::ConnectError;
pub use error::{AuthProblem, KubeError, format_error_chain};
pub use outage::OutageEndSignal;
pub use permission::ApiPermission;
pub use refusals::{RefusedWrite, Refuser};

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicU16;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use weft_proto::api::{Condition, KubernetesRequests, KubernetesStatus};

use expected_nodes::ExpectedNodesCache;
use fallback::{Connectivity, Reached};
use request_stats::RequestStats;
use weft_config::{Config, ServiceProxyMode};
use weft_host::lock;

/// Name of weft's ConfigMap and of the Secret with the cluster keys.
pub const OBJECT_NAME: &str = "weft";
const DEFAULT_KUBELET_PORT: u16 = 10250;

/// The agent's handle to the API server. Clones share their state.
#[derive(Clone)]
pub struct Kube {
    inner: Arc<Inner>,
}

struct Inner {
    client: kube::Client,
    server: String,
    connectivity: Connectivity,
    /// Path of the kubeconfig, and the hash of its settings at the time it was read.
    kubeconfig: Option<(PathBuf, u64)>,
    namespace: String,
    node: String,
    is_external: bool,
    /// The port that this node's Node has last named.
    kubelet_port: AtomicU16,
    /// True if the configured address is the ClusterIP that the kubelet gives to every pod.
    uses_cluster_ip: bool,
    depends_on_own_proxy: bool,
    stats: Mutex<RequestStats>,
    watches: watch::WatchRegistry,
    expected_nodes: ExpectedNodesCache,
}

impl Kube {
    /// Creates a client from the configuration, or returns `None` if there is no API server. Does
    /// not send any request.
    pub fn from_config(config: &Config) -> Result<Option<Self>, ConnectError> {
        let Some((client, server, connectivity, hash)) = connect::client(&config.kubernetes)?
        else {
            return Ok(None);
        };
        let uses_cluster_ip = config.kubernetes.service_address_in_use().is_some();
        let inner = Inner {
            client,
            server,
            connectivity,
            kubeconfig: config.kubernetes.kubeconfig.clone().map(|path| (path, hash)),
            namespace: config.kubernetes.namespace.clone(),
            node: config.node_name.clone(),
            is_external: config.kubernetes.is_external,
            kubelet_port: DEFAULT_KUBELET_PORT.into(),
            uses_cluster_ip,
            depends_on_own_proxy: config.service_proxy == ServiceProxyMode::On && uses_cluster_ip,
            stats: Mutex::new(RequestStats::new(Instant::now())),
            watches: watch::WatchRegistry::default(),
            expected_nodes: ExpectedNodesCache::default(),
        };
        Ok(Some(Self { inner: Arc::new(inner) }))
    }

    /// Returns the underlying client, for the watches of other modules. It is available before the
    /// server is reachable, and picks up rotated tokens by itself.
    pub fn client(&self) -> kube::Client {
        self.inner.client.clone()
    }

    /// Returns a client for watches, whose requests are counted in the request statistics.
    pub fn watch_client(&self) -> watch::ObservedClient {
        let counter = self.clone();
        let count = move |verb, resource, outcome: watch::Outcome<'_>| {
            counter.count_request(verb, resource, &outcome.code());
        };
        self.observed_client(Arc::new(count))
    }

    fn observed_client(&self, observer: watch::RequestObserver) -> watch::ObservedClient {
        watch::ObservedClient::new(self.client(), observer)
            .with_outage_end_signal(self.outage_end_signal())
            .with_registry(self.inner.watches.clone())
    }

    /// Returns the conditions for stalled watches and for objects that cannot be decoded.
    pub fn watch_conditions(&self) -> Vec<Condition> {
        self.inner.watches.conditions(tokio::time::Instant::now())
    }

    /// Returns the name of this node's Node object.
    pub fn node_name(&self) -> &str {
        &self.inner.node
    }

    /// Returns the manifest with the RBAC rules that this agent needs.
    pub fn rbac_manifest(&self) -> &'static str {
        if self.inner.is_external { "deploy/external-host.yaml" } else { "deploy/daemonset.yaml" }
    }

    /// Returns the namespace of the `weft` ConfigMap and Secret.
    pub fn namespace(&self) -> &str {
        &self.inner.namespace
    }

    /// Returns the URL of the API server.
    pub fn server(&self) -> &str {
        &self.inner.server
    }

    /// Returns true if the API server's address is a Service that this agent itself is to serve.
    pub fn depends_on_own_proxy(&self) -> bool {
        self.inner.depends_on_own_proxy
    }

    /// Returns true once a request of this run has succeeded through the configured address. If
    /// that is the default ClusterIP, which needs a service proxy, a fallback endpoint also counts.
    pub fn has_reached_configured_server(&self) -> bool {
        match self.inner.connectivity.reached() {
            Reached::Never => false,
            Reached::FallbackEndpoint => self.inner.uses_cluster_ip,
            Reached::ConfiguredAddress => true,
        }
    }

    fn stats(&self) -> std::sync::MutexGuard<'_, RequestStats> {
        lock(&self.inner.stats)
    }

    /// Returns true if `KUBECONFIG` now has a different address, certificates or token. These are
    /// read only once, but may be renewed in place. Blocks on file I/O.
    pub fn has_kubeconfig_changed(&self) -> bool {
        let kubeconfig = self.inner.kubeconfig.as_ref();
        kubeconfig.is_some_and(|(path, hash)| connect::has_kubeconfig_changed(path, *hash))
    }

    /// Returns how long the API server has been unreachable, or `None` if it is reachable.
    pub fn outage_duration(&self) -> Option<Duration> {
        let stats = self.stats();
        (!stats.reachable).then(|| stats.since.elapsed())
    }

    /// Returns what is wrong with the server's certificate, if that causes the current outage.
    pub fn outage_auth_problem(&self) -> Option<AuthProblem> {
        self.stats().outage_auth_problem
    }

    /// Returns a signal that fires when the API server recovers from an outage.
    pub fn outage_end_signal(&self) -> OutageEndSignal {
        self.inner.connectivity.outage_end_signal()
    }

    /// Returns the remaining `Retry-After` delay that an overloaded server requested.
    pub fn retry_after(&self) -> Duration {
        let retry_at = self.stats().retry_at;
        retry_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()))
    }

    /// Returns the endpoint in use instead of the configured address, if any, and how long
    /// connections to that address have been failing.
    pub fn fallback(&self) -> Option<(SocketAddr, Duration)> {
        let reachable = self.stats().reachable;
        self.inner.connectivity.fallback().filter(|_| reachable)
    }

    /// Returns the missing RBAC permissions, each with the server's message. Excludes denials that
    /// may only be due to the server having just started.
    pub fn missing_permissions(&self) -> Vec<(ApiPermission, String)> {
        let stats = self.stats();
        let persistent =
            stats.denied.iter().filter(|(_, denial)| denial.persistent && !denial.unauthenticated);
        persistent.map(|(permission, denial)| (*permission, denial.why.clone())).collect()
    }

    /// Returns the writes that the server keeps refusing although RBAC allows them.
    pub fn refused_writes(&self) -> Vec<RefusedWrite> {
        self.stats().refusals.persistent(Instant::now())
    }

    /// Returns the error if the server rejects this agent's credentials (401), unless that may only
    /// be due to the server having just started.
    pub fn authentication_error(&self) -> Option<KubeError> {
        let stats = self.stats();
        let found =
            stats.denied.values().find(|denial| denial.persistent && denial.unauthenticated);
        found.map(|denial| KubeError::Unauthorized(denial.why.clone()))
    }

    /// Returns the Kubernetes section of `agent status`.
    pub fn status(&self, bootstrapper: Option<String>) -> KubernetesStatus {
        let stats = self.stats();
        let (last_error, at) = stats.last_error(Instant::now()).unzip();
        KubernetesStatus {
            server: self.inner.server.clone(),
            via: self.inner.connectivity.active_endpoint().map(|endpoint| endpoint.to_string()),
            reachable: stats.reachable,
            since_s: stats.since.elapsed().as_secs(),
            last_answer_s: stats.last_response_at.map(|t| t.elapsed().as_secs()),
            bootstrapper,
            last_error,
            last_error_s: at.map(|at| at.elapsed().as_secs()),
            requests: stats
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
