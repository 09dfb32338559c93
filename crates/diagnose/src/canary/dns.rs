//! Knows where pods send their DNS queries, and what the cluster says about those servers.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::time::timeout;
use weft_cluster::leases::{IpamService, own_key};
use weft_host::lock;
use weft_host::rate_limit::TokenBucket;
use weft_kube::Kube;
use weft_kube::services::backends::Backend;
use weft_kube::services::dns::DnsFrontend;
use weft_kube::services::nat::DNS_PORT;
use weft_policy::engine::EngineHandle;
use weft_policy::explain::{Endpoint, ExplainQuery, Reason};
use weft_policy::state::Protocol;
use weft_policy::world::World;
use weft_proto::Family;

use super::host::interface_addresses;

/// The interface on which NodeLocal DNSCache listens.
pub(super) const CACHE_INTERFACE: &str = "nodelocaldns";
/// The age at which the Service is read again while all queries are answered.
const MAX_SERVICE_AGE: Duration = Duration::from_secs(300);
/// The same while no Service is known, for [`INSTALLATION_PERIOD`]. Installers add DNS after the network.
const MAX_ABSENCE_AGE: Duration = Duration::from_secs(10);
const INSTALLATION_PERIOD: Duration = Duration::from_secs(600);
/// Average interval between the lookups that lost queries cause.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
const MAX_LOOKUP_BURST: u32 = 4;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of endpoints, and of local pods, for which network policy is evaluated.
const MAX_POLICY_SAMPLES: usize = 8;

/// Where pods send their queries in one IP family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DnsTarget {
    pub server: SocketAddr,
    /// The canary asks for the name of this address. The cluster's DNS knows it whatever the cluster's domain
    /// is, and so does not forward the query.
    pub cluster_ip: IpAddr,
    pub is_cache: bool,
}

impl DnsTarget {
    pub(super) fn direct(server: SocketAddr) -> Self {
        Self { server, cluster_ip: server.ip(), is_cache: false }
    }
}

/// What network policy lets through to the DNS pods.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Admission {
    /// It admits the canary.
    Open,
    /// It denies the canary, which has no labels, but may admit real pods.
    Selective,
    /// These policies deny the canary and this node's pods.
    Closed(Vec<String>),
}

#[derive(Default)]
struct State {
    /// `None` until the API server has answered.
    frontends: Option<Vec<DnsFrontend>>,
    asked_at: Option<Instant>,
    rate_limit: TokenBucket,
}

pub(super) struct ClusterDns {
    /// `None` if the agent does not run in a pod, or if the path is exempt.
    kube: Option<Kube>,
    policy: Option<EngineHandle>,
    ipam: Arc<IpamService>,
    started: Instant,
    state: Mutex<State>,
}

impl ClusterDns {
    pub(super) fn new(
        kube: Option<Kube>,
        policy: Option<EngineHandle>,
        ipam: Arc<IpamService>,
    ) -> Self {
        Self { kube, policy, ipam, started: Instant::now(), state: Mutex::default() }
    }

    /// Reads the Service, if the last result is too old.
    pub(super) async fn refresh_if_due(&self) {
        let is_due = {
            let state = lock(&self.state);
            let is_absent = state.frontends.as_ref().is_none_or(Vec::is_empty);
            let is_expected_soon = is_absent && self.started.elapsed() < INSTALLATION_PERIOD;
            let max_age = if is_expected_soon { MAX_ABSENCE_AGE } else { MAX_SERVICE_AGE };
            state.asked_at.is_none_or(|at| at.elapsed() >= max_age)
        };
        if is_due {
            self.refresh().await;
        }
    }

    /// Reads the Service because a check has failed, within a rate limit.
    pub(super) async fn refresh_after_loss(&self) {
        let permit =
            lock(&self.state).rate_limit.take(LOOKUP_INTERVAL, MAX_LOOKUP_BURST, Instant::now());
        if permit.is_ok() {
            self.refresh().await;
        }
    }

    async fn refresh(&self) {
        let Some(kube) = &self.kube else { return };
        lock(&self.state).asked_at = Some(Instant::now());
        if let Ok(Ok(frontends)) = timeout(LOOKUP_TIMEOUT, kube.find_dns_service()).await {
            lock(&self.state).frontends = Some(frontends);
        }
    }

    /// Returns true if the API server has said that the cluster has no DNS Service.
    pub(super) fn is_absent(&self) -> bool {
        lock(&self.state).frontends.as_ref().is_some_and(Vec::is_empty)
    }

    /// Returns the Service's frontend in the family of `address`.
    pub(super) fn frontend(&self, address: IpAddr) -> Option<DnsFrontend> {
        let state = lock(&self.state);
        state
            .frontends
            .iter()
            .flatten()
            .find(|it| it.address.is_ipv4() == address.is_ipv4())
            .cloned()
    }

    pub(super) fn targets(&self) -> Vec<DnsTarget> {
        let frontends = lock(&self.state).frontends.clone().unwrap_or_default();
        let cache =
            if frontends.is_empty() { Vec::new() } else { interface_addresses(CACHE_INTERFACE) };
        frontends.iter().map(|frontend| choose_target(frontend.address, &cache)).collect()
    }

    pub(super) fn target(&self, family: Family) -> Option<DnsTarget> {
        self.targets().into_iter().find(|target| Family::of(target.cluster_ip) == family)
    }

    /// Evaluates the ingress policies of the DNS pods, for the canary with this address.
    pub(super) async fn admission(&self, canary: IpAddr) -> Admission {
        let backends = self.frontend(canary).and_then(|it| it.backends).unwrap_or_default();
        let Some(policy) = self.policy.as_ref().filter(|_| !backends.is_empty()) else {
            return Admission::Open;
        };
        let (leases, own) = (self.ipam.leases(), own_key());
        let addresses =
            leases.iter().filter(|it| it.key != own).flat_map(|it| it.addresses.clone());
        let is_client = |pod: &IpAddr| {
            pod.is_ipv4() == canary.is_ipv4() && backends.iter().all(|it| it.address.ip() != *pod)
        };
        let pods = Vec::from_iter(addresses.filter(is_client).take(MAX_POLICY_SAMPLES));
        let evaluation = policy.with_world(move |world| evaluate(world, canary, &pods, &backends));
        let admission = timeout(LOOKUP_TIMEOUT, evaluation).await;
        admission.ok().and_then(Result::ok).unwrap_or(Admission::Selective)
    }
}

/// Prefers a node-local cache. If that also has the ClusterIP, pods use that address.
fn choose_target(service: SocketAddr, cache: &[IpAddr]) -> DnsTarget {
    let in_family = cache.iter().filter(|address| address.is_ipv4() == service.is_ipv4());
    match in_family.min_by_key(|address| **address != service.ip()) {
        Some(address) => DnsTarget {
            server: SocketAddr::new(*address, DNS_PORT),
            cluster_ip: service.ip(),
            is_cache: true,
        },
        None => DnsTarget::direct(service),
    }
}

fn evaluate(world: &World, canary: IpAddr, pods: &[IpAddr], backends: &[Backend]) -> Admission {
    let backends = &backends[..backends.len().min(MAX_POLICY_SAMPLES)];
    let find_denial = |from: IpAddr, to: &Backend| {
        let [from, server] = [from, to.address.ip()].map(Endpoint::Address);
        let query = ExplainQuery::new(from, server, Protocol::Udp, to.address.port());
        let ingress = world.explain(&query).ok()?.ingress;
        (!ingress.allowed).then_some(ingress.reason)
    };
    if backends.iter().all(|backend| find_denial(canary, backend).is_none()) {
        return Admission::Open;
    }
    let mut isolating = Vec::new();
    for (pod, backend) in pods.iter().flat_map(|pod| backends.iter().map(move |it| (*pod, it))) {
        let Some(Reason::NoRule { policies, .. }) = find_denial(pod, backend) else {
            return Admission::Selective;
        };
        isolating = policies.iter().map(ToString::to_string).collect();
    }
    if pods.is_empty() { Admission::Selective } else { Admission::Closed(isolating) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_use_the_cache_at_the_cluster_ip_or_else_at_its_own_address() {
        let service: SocketAddr = "10.96.0.10:53".parse().unwrap();
        let [link_local, ipv6] = ["169.254.20.10", "fd00::a"].map(|it| it.parse().unwrap());
        assert_eq!(choose_target(service, &[ipv6]), DnsTarget::direct(service));
        for (cache, server) in
            [(&[link_local][..], link_local), (&[link_local, service.ip()], service.ip())]
        {
            let target = choose_target(service, cache);
            assert_eq!(
                (target.server.ip(), target.cluster_ip, target.is_cache),
                (server, service.ip(), true)
            );
        }
    }
}
