//! Coexists with kube-proxy: leaves its ports to it while it runs, removes its rules once it is
//! gone, and detects when it is ready to take over again.

mod rules;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::Sender;
use weft_config::{Config, ServiceProxyMode};
use weft_host::{aligned_timer, lock, machine};
use weft_kube::proxy::{HEALTH_PORT, METRICS_PORT, fetch_has_synced, fetch_node_port_settings};
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::NETLINK_NETFILTER;
use weft_proto::Family;
use weft_proto::api::{Condition, Health, Reason};

use self::rules::Backend;
use crate::engine::{Input, Published};
use crate::health::{Role, Server};
use crate::sysctls;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The poll interval while waiting for kube-proxy to exit. It is shorter than any restart.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long kube-proxy must be down before its rules are removed. A restart takes less time.
const LEFTOVER_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long the health port stays free for a kube-proxy that has just started. It retries every 5
/// s.
const PORT_RELEASE_PERIOD: Duration = Duration::from_secs(7);

pub(crate) struct KubeProxyMonitor {
    config: Arc<Config>,
    state: Published,
    engine: Sender<Input>,
    socket: Arc<Mutex<NetlinkSocket>>,
    health_server: Option<Server>,
    /// Runs only while there is neither a kube-proxy nor any of its rules.
    mode_server: Option<Server>,
    /// Since when there have been rules without a kube-proxy.
    orphaned_since: Option<Instant>,
    /// Doubles with every removal, in case a kube-proxy on unknown ports keeps restoring its rules.
    grace_period: Duration,
}

impl KubeProxyMonitor {
    pub(crate) fn open(
        config: Arc<Config>,
        state: Published,
        engine: Sender<Input>,
    ) -> std::io::Result<Self> {
        Ok(Self {
            config,
            state,
            engine,
            socket: Arc::new(Mutex::new(NetlinkSocket::open(NETLINK_NETFILTER)?)),
            health_server: None,
            mode_server: None,
            orphaned_since: None,
            grace_period: LEFTOVER_GRACE_PERIOD,
        })
    }

    /// Returns when weft's proxy is turned off and kube-proxy can do all of its work.
    pub(crate) async fn run_until_handover(mut self) {
        let is_handing_over = self.config.service_proxy != ServiceProxyMode::On;
        if is_handing_over {
            self.report(Some(handover_condition(START_HINT)));
            // Give the health servers time to start, so that it is known which ports weft holds.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        loop {
            let is_running = !self.holds_both_ports()
                && (self.probe_and_forward_settings().await || fetch_has_synced().await.is_some());
            lock(&self.state.report).is_kube_proxy_running = is_running;
            let found = if is_running && !is_handing_over {
                Ok(Vec::new())
            } else {
                self.find_rules().await
            };
            let failure = found.as_ref().err().map(unreadable_rules_condition);
            let found = found.unwrap_or_default();
            self.share_ports(is_running, !found.is_empty()).await;
            if !is_handing_over {
                let condition = self.remove_leftovers(found).await;
                self.report(failure.or(condition));
            } else if self.is_ready(&found).await {
                if !lock(&self.state.report).holds_health_check_ports {
                    return;
                }
                self.release_node_ports_on_exit().await;
            }
            if self.holds_both_ports() {
                aligned_timer::wait_at_most(POLL_INTERVAL).await;
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns true if requests to kube-proxy's ports would only reach weft's own servers. A
    /// kube-proxy that starts then is detected by its rules.
    fn holds_both_ports(&self) -> bool {
        let is_default = |at: SocketAddr| at.ip().is_unspecified() && at.port() == HEALTH_PORT;
        self.mode_server.is_some()
            && self.health_server.is_some()
            && self.config.service_health_addr.is_some_and(is_default)
    }

    fn report(&self, condition: Option<Condition>) {
        lock(&self.state.report).kube_proxy_condition = condition;
    }

    /// Passes kube-proxy's settings to the engine. Returns false if kube-proxy does not respond.
    async fn probe_and_forward_settings(&self) -> bool {
        let Some(settings) = fetch_node_port_settings().await else { return false };
        if settings.localhost {
            sysctls::disown_route_localnet(&self.config.run_dir);
        }
        let _ = self.engine.send(Input::KubeProxy(settings)).await;
        true
    }

    /// Serves kube-proxy's two ports while it does not need them.
    async fn share_ports(&mut self, is_running: bool, has_rules: bool) {
        // Rules that have just appeared mean that kube-proxy has started, and found its ports
        // taken.
        let has_started = has_rules && self.mode_server.is_some();
        let mut health_error = None;
        if is_running || has_started {
            (self.health_server, self.mode_server) = (None, None);
        } else {
            if let (None, Some(address)) = (&self.health_server, self.config.service_health_addr) {
                match Server::bind(address, Role::NodeHealth, &self.state).await {
                    Ok(server) => self.health_server = Some(server),
                    Err(error) => health_error = Some((address, error)),
                }
            }
            if !has_rules && self.mode_server.is_none() {
                let address = SocketAddr::from((Ipv4Addr::LOCALHOST, METRICS_PORT));
                self.mode_server = Server::bind(address, Role::ProxyMode, &self.state).await.ok();
            }
        }
        lock(&self.state.report).health_addr_error = health_error;
        if is_running {
            self.grace_period = LEFTOVER_GRACE_PERIOD;
        } else if has_started {
            tokio::time::sleep(PORT_RELEASE_PERIOD).await;
        }
    }

    /// Returns true if the running kube-proxy has synced, and has rules in every family in use.
    async fn is_ready(&self, found: &[(Family, Backend)]) -> bool {
        let families = lock(&self.state.table).pools.families();
        let has_rules = |family: &Family| found.iter().any(|(it, _)| it == family);
        !found.is_empty()
            && families.iter().all(has_rules)
            && fetch_has_synced().await == Some(true)
    }

    /// Asks the operator to restart kube-proxy, and frees the health check NodePorts when it exits.
    /// kube-proxy binds them only during a sync, and an idle one syncs once per hour.
    async fn release_node_ports_on_exit(&self) {
        self.report(Some(handover_condition(RESTART_HINT)));
        while lock(&self.state.report).holds_health_check_ports {
            if fetch_has_synced().await.is_none() {
                self.state.release_health_check_ports.notify_waiters();
            }
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
        self.report(Some(handover_condition(START_HINT)));
    }

    async fn find_rules(&self) -> anyhow::Result<Vec<(Family, Backend)>> {
        let socket = self.socket.clone();
        Ok(machine::blocking(move || rules::find(&mut lock(&socket))).await??)
    }

    /// Removes orphaned rules after the grace period. Returns a condition if the operator must do
    /// it.
    async fn remove_leftovers(&mut self, found: Vec<(Family, Backend)>) -> Option<Condition> {
        self.orphaned_since =
            (!found.is_empty()).then(|| self.orphaned_since.unwrap_or_else(Instant::now));
        if self.orphaned_since?.elapsed() < self.grace_period
            || !lock(&self.state.report).is_current()
        {
            return None;
        }
        let socket = self.socket.clone();
        let remove =
            move |(family, backend)| rules::remove(&mut lock(&socket), family, backend).err();
        let mut hints: Vec<String> =
            machine::blocking(|| found.into_iter().filter_map(remove).collect()).await.ok()?;
        if hints.is_empty() {
            tracing::info!("removed the rules of kube-proxy, which no longer runs on this node");
            (self.orphaned_since, self.grace_period) = (None, self.grace_period.saturating_mul(2));
            return None;
        }
        hints.dedup();
        let message = "kube-proxy no longer runs, but its rules still forward the addresses of deleted Services";
        Some(Condition::new(
            Health::Degraded,
            Reason::KubeProxyLeftovers,
            message,
            hints.join("; "),
        ))
    }
}

const START_HINT: &str = "start kube-proxy, or set SERVICE_PROXY=on; if another proxy already serves \
                          Services, set SERVICE_PROXY=force-off";
const RESTART_HINT: &str = "restart kube-proxy, so that it takes over the health check NodePorts: \
                            `kubectl -n kube-system rollout restart daemonset kube-proxy`";

fn handover_condition(hint: &str) -> Condition {
    let message = "SERVICE_PROXY is off, but weft keeps serving Services until kube-proxy is ready on this node";
    Condition::new(Health::Degraded, Reason::ServiceHandover, message, hint)
}

fn unreadable_rules_condition(error: &anyhow::Error) -> Condition {
    let message = format!("cannot check whether kube-proxy has left rules behind: {error}");
    let hint = "`nft list chains | grep -i kube` shows any such rules; the agent keeps retrying";
    Condition::new(Health::Degraded, Reason::KubeProxyLeftovers, message, hint)
}
