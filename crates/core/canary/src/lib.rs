//! The canary: a pod made of a veth pair and a packet socket. It opens new connections along the paths
//! that pods use, so that status notices an outage whatever its cause. See docs/design/canary.md.
//!
//! ```text
//! peers, dns ─► plan ─► round ─┬► measure ─┬► prober ─► attempt ─┬► socket ─► endpoint (veth pair)
//!                              │           │                     └► host, listener (TCP sockets)
//!                              │           ├► offload ─► burst
//!                              │           └► expected ─► rule
//!                              ├► verdicts ─► history, loss, budget ─► status, condition
//!                              ├► blame ─► locate, wire ─► explain, remedy, causes, dns_causes
//!                              └► fragmentation
//! ```
//!
//! The public modules observe packets, routes and DNS servers. The diagnostic commands use them too.

mod attempt;
mod blame;
mod budget;
mod burst;
mod causes;
mod condition;
mod dns;
mod dns_causes;
pub mod dns_message;
mod dns_policy;
pub mod dns_query;
mod endpoint;
mod expected;
mod explain;
mod fallback;
mod fragmentation;
mod history;
mod host;
mod host_rules;
pub mod kernel;
mod listener;
mod locate;
mod loss;
mod measure;
pub mod nftrace;
mod offload;
mod packet;
mod peers;
mod plan;
mod prober;
mod remedy;
mod round;
mod rule;
mod sample;
mod socket;
mod state_file;
pub mod tap;
mod verdicts;
mod wire;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use futures_util::future::OptionFuture;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, sleep_until, timeout};
use weft_cluster::consensus::ConsensusHandle;
use weft_cluster::leases::IpamService;
use weft_config::Config;
use weft_dataplane::virtual_ip_probes::VirtualIpProbes;
use weft_dataplane::{DataplaneHandle, canary_link};
use weft_host::lock;
use weft_host::pending_tasks::PendingTasks;
use weft_kube::Kube;
use weft_mesh::MeshHandle;
use weft_mesh::net::PeerNet;
use weft_netlink::packet_socket::ReceivedFrame;
use weft_overlay::connect::Outcome;
use weft_overlay::monitor::OverlayMonitor;
use weft_pods::PodResolver;
use weft_policy::engine::EngineHandle;
use weft_proto::api::Condition;
use weft_proto::api::canary::{CanaryResult, CanaryStatus, CheckState, PodPath};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::NodeRecord;

pub use self::condition::condition;
use self::dns::ClusterDns;
use self::dns_query::{host_resolves_external_name, query_upstream};
use self::endpoint::Endpoint;
pub use self::endpoint::RecentAddresses;
use self::expected::ExpectedChecks;
use self::fragmentation::Fragmentation;
use self::listener::TransferListeners;
use self::peers::RecentPeers;
use self::prober::{MAX_CONCURRENT_REQUESTS, Prober};
use self::round::Rounds;
use self::tap::Taps;
use self::verdicts::Verdicts;

/// The interval between rounds while nothing changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The first interval after a start or a change of peers. It doubles with each round.
const INITIAL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause between rounds while a check fails, or loses some of its flows.
const FAILING_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum pause between rounds. It gives a batch of host changes time to finish.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// Changes to the host or the peers start at most one round in this time.
const MIN_TRIGGER_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout of a round for `agent test`, which allows six seconds for the whole step.
const TEST_TIMEOUT: Duration = Duration::from_millis(4500);

/// The most overlay addresses in a test that measures loss rates. More nodes at once could overload a server.
const MAX_RATED_PARTICIPANTS: usize = 64;

/// What the canary needs from the rest of the agent.
pub struct CanaryInputs {
    /// The agent's configuration.
    pub config: Arc<Config>,
    /// The connections to the other agents.
    pub mesh: MeshHandle,
    /// This node's replica of the ledger.
    pub consensus: ConsensusHandle,
    /// Knows which addresses are free.
    pub ipam: Arc<IpamService>,
    /// Reports changes to the host.
    pub dataplane: DataplaneHandle,
    /// Knows which tunnels are down.
    pub monitor: Arc<OverlayMonitor>,
    /// The client for the API server, if this node is in Kubernetes.
    pub kube: Option<Kube>,
    /// Knows whether network policy admits the canary to the DNS pods.
    pub policy: Option<EngineHandle>,
    /// The DNS configuration of the newest pod.
    pub last_resolver: watch::Receiver<Option<PodResolver>>,
    /// The state that is shared with the load balancer.
    pub virtual_ips: VirtualIpProbes,
    /// Whether a previous CNI plugin remains, which may use addresses that weft considers free.
    pub is_migrating: bool,
}

/// The handle to this node's canary.
pub struct Canary {
    /// `None` if the canary is off.
    rounds: Option<Rounds>,
    status: Mutex<CanaryStatus>,
    /// What the last two rounds have both found.
    fragmentation: Mutex<Option<Fragmentation>>,
    /// Signals that `agent test` has verified a check that is in backoff, or has found a faulty NIC.
    test_differs: Notify,
}

fn idle_status(reason: impl Into<String>) -> CanaryStatus {
    CanaryStatus { idle_reason: Some(reason.into()), ..CanaryStatus::default() }
}

impl Canary {
    /// Starts the canary. If it is off, removes what an earlier run has left.
    pub fn start(inputs: CanaryInputs, tasks: &mut PendingTasks) -> Arc<Self> {
        let CanaryInputs {
            config,
            mesh,
            consensus,
            ipam,
            dataplane,
            monitor,
            kube,
            policy,
            last_resolver,
            virtual_ips,
            is_migrating,
        } = inputs;
        let expected = ExpectedChecks::open(&config);
        let dns = ClusterDns::open(&config, kube.clone(), policy, ipam.clone());
        if is_migrating || config.canary_skip.is_all() {
            if let Err(error) = canary_link::remove() {
                tracing::warn!(%error, "cannot remove the canary's veth pair");
            }
            let reason =
                if is_migrating { "a migration is in progress" } else { "CANARY_SKIP is all" };
            prober::serve(&mesh, Weak::new());
            tasks.add(async move {
                expected.record(&CanaryStatus::default()).await;
                std::future::pending::<()>().await;
            });
            return Self::new(None, reason);
        }
        let endpoint = Endpoint::new(ipam.clone(), consensus.clone(), virtual_ips.canary_addresses);
        tasks.add(endpoint.clone().follow_addresses());
        tasks.add(endpoint.clone().serve());
        let permits = Semaphore::new(MAX_CONCURRENT_REQUESTS);
        if let Some(dns) = &dns {
            tasks.add(dns.clone().follow_pods(last_resolver));
        }
        let prober = Arc::new(Prober {
            config,
            mesh,
            consensus,
            ipam: ipam.clone(),
            endpoint,
            dataplane,
            taps: Taps::default(),
            permits,
            listeners: TransferListeners::default(),
            expected,
            virtual_ips: virtual_ips.paths.subscribe(),
        });
        prober::serve(&prober.mesh, Arc::downgrade(&prober));
        let (api_check, fallback) = Default::default();
        let rounds = Rounds { prober, monitor, kube, api_check, dns, fallback };
        let canary = Self::new(Some(rounds), "starting");
        tasks.add(canary.clone().run(ipam));
        canary
    }

    fn new(rounds: Option<Rounds>, idle_reason: &str) -> Arc<Self> {
        Arc::new(Self {
            rounds,
            status: idle_status(idle_reason).into(),
            fragmentation: Mutex::default(),
            test_differs: Notify::new(),
        })
    }

    /// Returns the results of the last round.
    pub fn status(&self) -> CanaryStatus {
        lock(&self.status).clone()
    }

    /// Returns the conditions for what has failed in the last round.
    pub fn conditions(&self) -> Vec<Condition> {
        let fragmentation = lock(&self.fragmentation).as_ref().map(Fragmentation::condition);
        let fallback = self.rounds.as_ref().and_then(|rounds| rounds.fallback.note());
        condition(&lock(&self.status)).into_iter().chain(fragmentation).chain(fallback).collect()
    }

    /// Returns the addresses that the canary has used recently, whose flows are not those of a pod.
    pub fn recent_addresses(&self) -> RecentAddresses {
        self.rounds.as_ref().map_or_default(|it| it.prober.endpoint.recent_addresses())
    }

    /// Runs a separate round for `agent test`, with the nodes that have one of these overlay addresses.
    pub async fn test(&self, participants: &[IpAddr]) -> CanaryStatus {
        let Some(rounds) = &self.rounds else { return self.status() };
        let mut candidates = rounds.candidates();
        candidates.retain(|record| record.overlay.iter().any(|it| participants.contains(it)));
        let mut known = self.status().results;
        known.retain(|_| participants.len() <= MAX_RATED_PARTICIPANTS);
        let (mut peers, mut verdicts) =
            (RecentPeers::default(), Verdicts::for_single_round(&known));
        match timeout(TEST_TIMEOUT, rounds.run(&candidates, &mut peers, &mut verdicts)).await {
            Ok(result) => {
                let status = result.unwrap_or_else(idle_status);
                let is_open = |closed: &CanaryResult| {
                    status
                        .results
                        .iter()
                        .any(|it| it.check == closed.check && it.state == CheckState::Verified)
                };
                let known = self.status().results;
                let is_nic_faulty = |it: &CanaryResult| {
                    (it.check.path, it.state) == (PodPath::Offload, CheckState::Failing)
                };
                if known.iter().filter(|it| it.state == CheckState::Untested).any(is_open)
                    || status.results.iter().any(is_nic_faulty)
                {
                    self.test_differs.notify_one();
                }
                status
            }
            // An earlier failure still counts, but an earlier success must not pass the test.
            Err(_) if self.status().results.iter().any(|it| it.state >= CheckState::Lossy) => {
                self.status()
            }
            Err(_) => idle_status("its round timed out"),
        }
    }

    /// Asks the pods' DNS server for an external name, for `agent test`. The cluster may have no internet
    /// access on purpose, so this returns `None` unless pods may use the default route, or the host's own
    /// resolver answers.
    pub async fn test_upstream_dns(&self) -> Option<(SocketAddr, Outcome)> {
        let (rounds, results) = (self.rounds.as_ref()?, self.status().results);
        // There is no result if the check is exempt.
        let routes = results.iter().filter(|it| it.check.path == PodPath::DefaultRoute);
        let has_route = routes.map(|it| it.state).min()? == CheckState::Verified;
        let (target, own) = (rounds.dns.as_ref()?.target()?, rounds.prober.ipam.own_addresses());
        let (outcome, is_expected) =
            tokio::join!(query_upstream(&own, target.server(), &target.query), async {
                has_route || host_resolves_external_name().await
            });
        Some((target.server(), outcome.filter(|_| is_expected)?))
    }

    async fn run(self: Arc<Self>, ipam: Arc<IpamService>) {
        let Some(rounds) = &self.rounds else { return };
        let mesh = &rounds.prober.mesh;
        ipam.wait_admitted().await;
        // A probe that passes the previous run's rules would open the rollout gate for a wrong setting.
        if rounds
            .prober
            .dataplane
            .watch_settings_applied()
            .wait_for(|applied| *applied)
            .await
            .is_err()
        {
            return;
        }
        let (mut host_changes, mut views) = (rounds.prober.dataplane.watch_host(), mesh.watch());
        let (mut verdicts, mut backoff) = (Verdicts::default(), INITIAL_INTERVAL);
        let (mut peers, mut last_fragmentation) = (RecentPeers::default(), None);
        let mut virtual_ips = rounds.prober.virtual_ips.clone();
        loop {
            if host_changes.borrow_and_update().has_changed() {
                verdicts.record_host_change(Instant::now());
            }
            let (started, candidates) = (Instant::now(), rounds.candidates());
            let result = rounds.run(&candidates, &mut peers, &mut verdicts).await;
            let status = result.unwrap_or_else(|reason| {
                verdicts.forget_checks();
                idle_status(reason)
            });
            rounds.prober.expected.record(&status).await;
            OptionFuture::from(rounds.dns.as_ref().map(|dns| dns.save())).await;
            let found = rounds.find_fragmentation(&peers);
            let is_failing = verdicts.has_losses() || found != last_fragmentation;
            *lock(&self.fragmentation) = found.clone().filter(|_| last_fragmentation.is_some());
            // The results could open the rollout gate before the next round confirms the fragmentation.
            if found.is_none() || last_fragmentation.is_some() {
                *lock(&self.status) = status;
            }
            last_fragmentation = found;
            let have_peers_changed = peers.forget_settled(&verdicts);
            if have_peers_changed {
                backoff = INITIAL_INTERVAL;
            }
            if have_peers_changed || verdicts.is_confirming() {
                sleep(MIN_PAUSE).await;
                continue;
            }
            let peers_change = async {
                while preferred_sessions(&rounds.candidates()) == preferred_sessions(&candidates) {
                    views.changed().await.ok()?;
                }
                Some(())
            };
            let due = verdicts.time_until_due(Instant::now()).max(MIN_PAUSE);
            let pause = due.min(if is_failing { FAILING_INTERVAL } else { backoff });
            let new_resolver =
                OptionFuture::from(rounds.dns.as_ref().map(|dns| dns.changed.notified()));
            tokio::select! {
                () = sleep(pause) => {
                    backoff = IDLE_INTERVAL.min(backoff * 2);
                    continue;
                }
                Ok(()) = host_changes.changed() => verdicts.record_host_change(Instant::now()),
                Some(()) = peers_change => backoff = INITIAL_INTERVAL,
                Ok(()) = virtual_ips.changed() => backoff = INITIAL_INTERVAL,
                Some(()) = new_resolver => {}
                () = self.test_differs.notified() => verdicts.end_backoffs(),
            }
            let earliest = started + MIN_TRIGGER_INTERVAL.min(backoff);
            sleep_until(earliest.max(Instant::now() + MIN_PAUSE).into()).await;
        }
    }
}

fn preferred_sessions(candidates: &[Arc<NodeRecord>]) -> Vec<(NodeId, u64)> {
    candidates.iter().take(plan::MAX_PEERS).map(|it| (it.node, it.incarnation)).collect()
}

/// Decodes a frame and a request from another node, for the fuzz target. Returns the frame, encoded again.
pub fn reencode_frame(bytes: &[u8]) -> Option<Vec<u8>> {
    let _ = serde_json::from_slice::<prober::Request>(bytes);
    burst::acknowledge(ReceivedFrame { bytes, is_checksum_trusted: false });
    packet::Packet::decode(bytes).map(packet::Packet::encode)
}
