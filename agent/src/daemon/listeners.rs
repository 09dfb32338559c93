//! The listeners of the local API: the TCP port and the Unix socket. Both are opened before
//! anything else starts, so that an early client waits instead of getting "connection refused".

use std::io;
use std::net::{SocketAddr, TcpListener as Port};
use std::os::unix::net::UnixListener as Socket;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::names::SOCKET_FILE;

use super::App;
use super::tcp::{listen, listen_reuseport};
use crate::api;
use weft_config::Config;
use weft_host::rate_limit::LogDedup;

/// Interval between attempts to bind a port, and between checks that the socket file exists.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The TCP and Unix listeners. At least one of them is present.
#[derive(Debug)]
pub(crate) struct Listeners {
    port: Option<Port>,
    socket: Option<Socket>,
}

impl Listeners {
    pub(crate) async fn open(config: &Config) -> Result<Self> {
        let port = match listen(config.http_addr) {
            Ok(listener) => Some(listener.into_std()?),
            // An unprivileged process that holds the port must not prevent the network from
            // starting.
            Err(error) if is_held_by_other_user(config.http_addr, &error) => {
                tracing::warn!("{error:#}; continuing without the TCP port");
                None
            }
            Err(error) => return Err(error),
        };
        // Replacing the socket file of a running agent would disconnect that agent from its plugin.
        let path = config.run_dir.join(SOCKET_FILE);
        if UnixStream::connect(&path).await.is_ok() {
            bail!("another agent answers at {}; stop it first", path.display());
        }
        let socket = match api::bind_socket(&config.run_dir) {
            Ok(socket) => Some(socket.into_std()?),
            Err(error) if port.is_some() => {
                tracing::warn!("{error}; the plugin will use {} instead", config.http_addr);
                None
            }
            Err(error) => bail!("{error}; {} is not available either", config.http_addr),
        };
        Ok(Self { port, socket })
    }

    /// Returns duplicates of the listeners, for a temporary server.
    pub(crate) fn duplicate(&self) -> Result<(Option<TcpListener>, Option<UnixListener>)> {
        let port = self.port.as_ref().map(Port::try_clone).transpose()?;
        let socket = self.socket.as_ref().map(Socket::try_clone).transpose()?;
        Self { port, socket }.into_tokio()
    }

    /// Converts the listeners for the server that takes them over permanently.
    pub(crate) fn into_tokio(self) -> Result<(Option<TcpListener>, Option<UnixListener>)> {
        let port = self.port.map(TcpListener::from_std).transpose()?;
        Ok((port, self.socket.map(UnixListener::from_std).transpose()?))
    }
}

/// Returns true if binding failed because a user other than root owns the port, so the owner is not
/// an agent.
fn is_held_by_other_user(address: SocketAddr, error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<io::Error>();
    error.is_some_and(|e| e.kind() == io::ErrorKind::AddrInUse) && !api::is_owned_by_root(address)
}

/// Serves the local API on its TCP port as soon as the port is free.
pub(crate) async fn serve_when_port_is_free(app: Arc<App>, options: api::ApiOptions) {
    let address = app.config.http_addr;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => app.set_condition(
                Reason::ApiPortTaken,
                Some(api_port_taken_condition(address, &error)),
            ),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    app.set_condition(Reason::ApiPortTaken, None);
    let backend = Arc::clone(&app) as Arc<dyn api::backend::Backend>;
    api::serve(Some(listener), None, backend, options, std::future::pending()).await;
}

/// Serves the read-only routes on `STATUS_ADDR` and `METRICS_ADDR`. Any process can bind these
/// ports, so a conflict must not keep pods from getting their network.
pub(crate) async fn serve_status_and_metrics(
    app: Arc<App>,
    limits: api::Limits,
    stats: Arc<api::ApiStats>,
) {
    let (status, metrics) = (app.config.status_addr, app.config.metrics_addr);
    let separate_metrics =
        metrics.filter(|metrics| !status.is_some_and(|status| covers(status, *metrics)));
    let (app, stats) = (&app, &stats);
    let serve = |address: Option<SocketAddr>, variable: &'static str, all_routes: bool| async move {
        let Some(address) = address else { return };
        let port = bind_with_retry(app, address, variable).await;
        let backend = Arc::clone(app) as Arc<dyn api::backend::Backend>;
        let forever = std::future::pending();
        api::serve_read_only(port, backend, all_routes, limits, Arc::clone(stats), forever).await;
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
async fn bind_with_retry(app: &App, address: SocketAddr, variable: &'static str) -> TcpListener {
    loop {
        match listen_reuseport(address) {
            Ok(listener) => {
                app.set_condition_for(variable, Reason::PortTaken, None);
                return listener;
            }
            Err(error) => {
                let message = format!("cannot listen on {address}, {variable}: {error}");
                let old =
                    app.previous_cni.as_ref().is_some_and(|old| old.may_use_port(address.port()));
                let condition = if old {
                    previous_cni_port_condition(message)
                } else {
                    port_taken_condition(message)
                };
                app.set_condition_for(variable, Reason::PortTaken, Some(condition));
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
pub(crate) async fn recreate_socket_if_removed(app: Arc<App>, options: api::ApiOptions) {
    let run_dir = &app.config.run_dir;
    let path = run_dir.join(SOCKET_FILE);
    let mut log_dedup = LogDedup::default();
    loop {
        wait_until_removed(&path).await;
        match api::bind_socket(run_dir) {
            Ok(socket) => {
                log_dedup.resolve_all();
                tracing::warn!("{} was removed; recreated it", path.display());
                let backend = Arc::clone(&app) as Arc<dyn api::backend::Backend>;
                api::serve(None, Some(socket), backend, options.clone(), wait_until_removed(&path))
                    .await;
            }
            Err(error) => {
                if log_dedup.should_log(SOCKET_FILE, &error.to_string(), Instant::now()) {
                    tracing::warn!("{error}; the plugin will use {} instead", app.config.http_addr);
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
    use crate::api::listen_as_user;
    use weft_config::{Config, Flags, MapEnv};
    use weft_testkit::TempDir;

    #[test]
    fn status_listener_covers_the_metrics_address() {
        let covers =
            |status: &str, metrics: &str| covers(status.parse().unwrap(), metrics.parse().unwrap());
        assert!(covers("[::]:6782", "0.0.0.0:6782") && covers("127.0.0.1:1", "127.0.0.1:1"));
        assert!(!covers("[::]:6785", "[::]:6782"), "another port");
        assert!(!covers("127.0.0.1:6782", "[::]:6782"), "remote clients may read only the metrics");
        assert!(!covers("0.0.0.0:6782", "[::]:6782"), "IPv6");
    }

    #[tokio::test]
    async fn an_unprivileged_port_owner_does_not_block_startup() {
        let dir = TempDir::new();
        let run_dir = dir.display().to_string();
        let config = |port: &Port| {
            let address = port.local_addr().unwrap().to_string();
            let env = [("HTTP_ADDR", address.as_str()), ("RUN_DIR", run_dir.as_str())];
            Config::parse(&MapEnv::new(env), &Flags::new()).unwrap()
        };
        let (nobody_port, root_port) = (listen_as_user(65534), listen_as_user(0));
        let error = Listeners::open(&config(&root_port)).await.unwrap_err();
        assert!(error.to_string().contains("another agent"), "{error}");
        let config = config(&nobody_port);
        let local = Listeners::open(&config).await.unwrap();
        assert!(local.port.is_none() && local.socket.is_some());
        assert!(Listeners::open(&config).await.is_err(), "an agent answers at the socket");
        drop((local, nobody_port));
        let local = Listeners::open(&config).await.unwrap();
        assert!(local.port.is_some() && local.socket.is_some());
    }
}
