//! The HTTP servers of an agent that is up.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, UnixListener};
use weft_api::backend::Backends;
use weft_config::Config;
use weft_health::Conditions;
use weft_host::pending_tasks::PendingTasks;
use weft_host::rate_limit::LogDedup;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::names::SOCKET_FILE;
use weft_takeover::TakeoverRecord;

use crate::tcp::listen_reuseport;

/// Interval between attempts to bind a port, and between checks that the socket file exists.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What the HTTP servers need.
pub(crate) struct HttpServers {
    pub(crate) config: Arc<Config>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) backends: Backends,
    /// The previous CNI plugin, which may still hold the status and metrics ports.
    pub(crate) previous_cni: Option<TakeoverRecord>,
}

/// Spawns the tasks that serve all HTTP listeners.
pub(crate) fn serve(
    tasks: &mut PendingTasks,
    servers: &Arc<HttpServers>,
    local: (Option<TcpListener>, Option<UnixListener>),
    token: weft_api::Token,
) {
    let backend = servers.backends.clone();
    let limits = weft_api::Limits::default();
    let stats = Arc::new(weft_api::ApiStats::default());
    let options = weft_api::ApiOptions {
        token,
        callers: servers.config.api_callers,
        limits,
        stats: Arc::clone(&stats),
        pending: Arc::default(),
    };
    let (port, socket) = local;
    if port.is_none() {
        tasks.add(serve_when_port_is_free(Arc::clone(servers), options.clone()));
    }
    if socket.is_some() {
        tasks.add(recreate_socket_if_removed(Arc::clone(servers), options.clone()));
    }
    let forever = std::future::pending();
    tasks.add(weft_api::serve(port, socket, backend, options, forever));
    tasks.add(serve_status_and_metrics(Arc::clone(servers), limits, stats));
}

/// Serves the local API on its TCP port as soon as the port is free.
async fn serve_when_port_is_free(servers: Arc<HttpServers>, options: weft_api::ApiOptions) {
    let address = servers.config.http_addr;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => servers
                .conditions
                .set(Reason::ApiPortTaken, Some(api_port_taken_condition(address, &error))),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    servers.conditions.set(Reason::ApiPortTaken, None);
    let backend = servers.backends.clone();
    weft_api::serve(Some(listener), None, backend, options, std::future::pending()).await;
}

/// Serves the read-only routes on `STATUS_ADDR` and `METRICS_ADDR`. Any process can bind these
/// ports, so a conflict must not keep pods from getting their network.
async fn serve_status_and_metrics(
    servers: Arc<HttpServers>,
    limits: weft_api::Limits,
    stats: Arc<weft_api::ApiStats>,
) {
    let (status, metrics) = (servers.config.status_addr, servers.config.metrics_addr);
    let separate_metrics =
        metrics.filter(|metrics| !status.is_some_and(|status| covers(status, *metrics)));
    let (servers, stats) = (&servers, &stats);
    let serve = |address: Option<SocketAddr>, variable: &'static str, all_routes: bool| async move {
        let Some(address) = address else { return };
        let port = bind_with_retry(servers, address, variable).await;
        let backend = servers.backends.clone();
        let forever = std::future::pending();
        weft_api::serve_read_only(port, backend, all_routes, limits, Arc::clone(stats), forever)
            .await;
    };
    tokio::join!(
        serve(status, "STATUS_ADDR", true),
        serve(separate_metrics, "METRICS_ADDR", false)
    );
    // Neither address is configured.
    std::future::pending::<()>().await;
}

/// Returns true if the `status` listener, which also serves metrics, receives every connection to
/// the `metrics` address.
fn covers(status: SocketAddr, metrics: SocketAddr) -> bool {
    let all = status.ip().is_unspecified() && (status.is_ipv6() || metrics.is_ipv4());
    status.port() == metrics.port() && (all || status.ip() == metrics.ip())
}

/// Binds a port, retrying until it is free. Each port has its own condition, keyed by the name of
/// its variable.
async fn bind_with_retry(
    servers: &HttpServers,
    address: SocketAddr,
    variable: &'static str,
) -> TcpListener {
    loop {
        match listen_reuseport(address) {
            Ok(listener) => {
                servers.conditions.set_for(variable, Reason::PortTaken, None);
                return listener;
            }
            Err(error) => {
                let message = format!("cannot listen on {address}, {variable}: {error}");
                let old = servers
                    .previous_cni
                    .as_ref()
                    .is_some_and(|old| old.may_use_port(address.port()));
                let condition = if old {
                    previous_cni_port_condition(message)
                } else {
                    port_taken_condition(message)
                };
                servers.conditions.set_for(variable, Reason::PortTaken, Some(condition));
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn port_taken_condition(message: String) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::PortTaken,
        message,
        "find the process that holds the port with `ss -tanp`, or configure another port; pods \
         are not affected, and the agent binds the port as soon as it is free",
    )
}

/// Builds the condition for a port that the previous CNI plugin may hold until it is removed.
fn previous_cni_port_condition(message: String) -> Condition {
    Condition::new(
        Health::Ok,
        Reason::PortTaken,
        message,
        "no action needed: the previous CNI plugin holds the port, and the agent binds it once \
         that plugin is removed",
    )
}

/// Recreates and serves the Unix socket whenever its file is deleted. Otherwise the plugin would
/// find neither the socket nor the port until the agent's next start.
async fn recreate_socket_if_removed(servers: Arc<HttpServers>, options: weft_api::ApiOptions) {
    let run_dir = &servers.config.run_dir;
    let path = run_dir.join(SOCKET_FILE);
    let mut log_dedup = LogDedup::default();
    loop {
        wait_until_removed(&path).await;
        match weft_api::bind_socket(run_dir) {
            Ok(socket) => {
                log_dedup.resolve_all();
                tracing::warn!("{} was removed; recreated it", path.display());
                let backend = servers.backends.clone();
                weft_api::serve(
                    None,
                    Some(socket),
                    backend,
                    options.clone(),
                    wait_until_removed(&path),
                )
                .await;
            }
            Err(error) => {
                if log_dedup.should_log(SOCKET_FILE, &error.to_string(), Instant::now()) {
                    tracing::warn!(
                        "{error}; the plugin will use {} instead",
                        servers.config.http_addr
                    );
                }
            }
        }
    }
}

/// Waits until `path` no longer exists.
async fn wait_until_removed(path: &Path) {
    loop {
        tokio::time::sleep(RETRY_INTERVAL).await;
        if path.symlink_metadata().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            return;
        }
    }
}

fn api_port_taken_condition(address: SocketAddr, error: &io::Error) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::ApiPortTaken,
        format!("another process is listening on {address}, this agent's HTTP_ADDR: {error}"),
        "find that process with `ss -tanp` and stop it: pods can still start and stop, but the \
         kubelet's probes fail, so it keeps restarting the agent until the port is free",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_listener_covers_the_metrics_address() {
        let covers =
            |status: &str, metrics: &str| covers(status.parse().unwrap(), metrics.parse().unwrap());
        assert!(covers("[::]:6782", "0.0.0.0:6782") && covers("127.0.0.1:1", "127.0.0.1:1"));
        assert!(!covers("[::]:6785", "[::]:6782"), "another port");
        assert!(!covers("127.0.0.1:6782", "[::]:6782"), "remote clients may read only the metrics");
        assert!(!covers("0.0.0.0:6782", "[::]:6782"), "IPv6");
    }
}
