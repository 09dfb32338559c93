//! Where the local API listens: the port, and the socket file. Both are there before anything
//! else is started, so that who asks meanwhile waits instead of being refused.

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
use super::tcp::{listen, listen_beside};
use crate::api;
use weft_config::Config;
use weft_host::rate_limit::LogDedup;

/// Between two attempts to get the port.
const AGAIN: Duration = Duration::from_secs(5);

/// At least one of them.
#[derive(Debug)]
pub(crate) struct Listeners {
    port: Option<Port>,
    socket: Option<Socket>,
}

impl Listeners {
    pub(crate) async fn open(config: &Config) -> Result<Self> {
        let port = match listen(config.http_addr) {
            Ok(listener) => Some(listener.into_std()?),
            // Who is not root must not keep the network from starting.
            Err(error) if taken_by_others(config.http_addr, &error) => {
                tracing::warn!("{error:#}; going on without it");
                None
            }
            Err(error) => return Err(error),
        };
        // To take its socket file would cut it off from its plugin.
        let path = config.run_dir.join(SOCKET_FILE);
        if UnixStream::connect(&path).await.is_ok() {
            bail!("another agent answers at {}; stop it first", path.display());
        }
        let socket = match api::socket(&config.run_dir) {
            Ok(socket) => Some(socket.into_std()?),
            Err(error) if port.is_some() => {
                tracing::warn!("{error}; the plugin goes by {}", config.http_addr);
                None
            }
            Err(error) => bail!("{error}; nor is {} free", config.http_addr),
        };
        Ok(Self { port, socket })
    }

    /// The same listeners for somebody who serves them for a while.
    pub(crate) fn lend(&self) -> Result<(Option<TcpListener>, Option<UnixListener>)> {
        let port = self.port.as_ref().map(Port::try_clone).transpose()?;
        let socket = self.socket.as_ref().map(Socket::try_clone).transpose()?;
        Self { port, socket }.serve()
    }

    /// For who serves them from now on.
    pub(crate) fn serve(self) -> Result<(Option<TcpListener>, Option<UnixListener>)> {
        let port = self.port.map(TcpListener::from_std).transpose()?;
        Ok((port, self.socket.map(UnixListener::from_std).transpose()?))
    }
}

/// The port is owned by a user other than root, so not by an agent.
fn taken_by_others(address: SocketAddr, error: &anyhow::Error) -> bool {
    let error = error.downcast_ref::<io::Error>();
    error.is_some_and(|e| e.kind() == io::ErrorKind::AddrInUse) && !api::is_roots(address)
}

/// Serves on the port as soon as it is free.
pub(crate) async fn port_later(app: Arc<App>, options: api::ApiOptions) {
    let address = app.config.http_addr;
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => app.condition(Reason::ApiPortTaken, Some(taken(address, &error))),
        }
        tokio::time::sleep(AGAIN).await;
    };
    app.condition(Reason::ApiPortTaken, None);
    let backend = Arc::clone(&app) as Arc<dyn api::backend::Backend>;
    api::serve(Some(listener), None, backend, options, std::future::pending()).await;
}

/// Serves those who only read, at `STATUS_ADDR` and `METRICS_ADDR`. Whoever has such a port, which
/// any process may, must not keep pods from their network.
pub(crate) async fn for_readers(app: Arc<App>, limits: api::Limits, stats: Arc<api::ApiStats>) {
    let (status, metrics) = (app.config.status_addr, app.config.metrics_addr);
    let apart = metrics.filter(|metrics| !status.is_some_and(|status| covers(status, *metrics)));
    let (app, stats) = (&app, &stats);
    let serve = |address: Option<SocketAddr>, variable: &'static str, every: bool| async move {
        let Some(address) = address else { return };
        let port = port_for(app, address, variable).await;
        let backend = Arc::clone(app) as Arc<dyn api::backend::Backend>;
        let forever = std::future::pending();
        api::serve_readers(port, backend, every, limits, Arc::clone(stats), forever).await;
    };
    tokio::join!(serve(status, "STATUS_ADDR", true), serve(apart, "METRICS_ADDR", false));
    // Neither is wanted.
    std::future::pending::<()>().await;
}

/// All that comes to `metrics` comes to `status`, which has the metrics as well.
fn covers(status: SocketAddr, metrics: SocketAddr) -> bool {
    let all = status.ip().is_unspecified() && (status.is_ipv6() || metrics.is_ipv4());
    status.port() == metrics.port() && (all || status.ip() == metrics.ip())
}

/// The port, as soon as it can be had. Each has a condition of its own, under its variable.
async fn port_for(app: &App, address: SocketAddr, variable: &'static str) -> TcpListener {
    loop {
        match listen_beside(address) {
            Ok(listener) => {
                app.condition_of(variable, Reason::PortTaken, None);
                return listener;
            }
            Err(error) => {
                let message = format!("cannot listen on {address}, {variable}: {error}");
                let old = app.before.as_ref().is_some_and(|old| old.may_have(address.port()));
                let condition = if old { port_of_old(message) } else { port_taken(message) };
                app.condition_of(variable, Reason::PortTaken, Some(condition));
            }
        }
        tokio::time::sleep(AGAIN).await;
    }
}

fn port_taken(message: String) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::PortTaken,
        message,
        "find who has the port with `ss -tanp`, or set another one; pods are not affected, and \
         the agent takes it as soon as it is free",
    )
}

/// As long as a network is there that weft has taken over.
fn port_of_old(message: String) -> Condition {
    Condition::new(
        Health::Ok,
        Reason::PortTaken,
        message,
        "leave it: the network before has the port, and the agent takes it when that is removed",
    )
}

/// Serves on a new socket file whenever somebody has removed the one there was: the plugin would
/// find it, or the port, at the next start only.
pub(crate) async fn socket_again(app: Arc<App>, options: api::ApiOptions) {
    let run_dir = &app.config.run_dir;
    let path = run_dir.join(SOCKET_FILE);
    let mut said = LogDedup::default();
    loop {
        removed(&path).await;
        match api::socket(run_dir) {
            Ok(socket) => {
                said.all_over();
                tracing::warn!("{} was removed; it is made anew", path.display());
                let backend = Arc::clone(&app) as Arc<dyn api::backend::Backend>;
                api::serve(None, Some(socket), backend, options.clone(), removed(&path)).await;
            }
            Err(error) => {
                if said.is_news(SOCKET_FILE, &error.to_string(), Instant::now()) {
                    tracing::warn!("{error}; the plugin goes by {}", app.config.http_addr);
                }
            }
        }
    }
}

/// Waits until there is no such file.
async fn removed(path: &Path) {
    loop {
        tokio::time::sleep(AGAIN).await;
        if path.symlink_metadata().is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
            return;
        }
    }
}

fn taken(address: SocketAddr, error: &io::Error) -> Condition {
    Condition::new(
        Health::Degraded,
        Reason::ApiPortTaken,
        format!("another process has {address}, HTTP_ADDR of this agent: {error}"),
        "find that process with `ss -tanp`, and end it: pods start and end meanwhile, but the \
         kubelet's probes fail, and it restarts the agent until the port is free",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::port_of;
    use weft_config::{Config, Flags, MapEnv};
    use weft_testkit::TempDir;

    #[test]
    fn one_listener_for_one_port() {
        let covers =
            |status: &str, metrics: &str| covers(status.parse().unwrap(), metrics.parse().unwrap());
        assert!(covers("[::]:6782", "0.0.0.0:6782") && covers("127.0.0.1:1", "127.0.0.1:1"));
        assert!(!covers("[::]:6785", "[::]:6782"), "another port");
        assert!(!covers("127.0.0.1:6782", "[::]:6782"), "who is outside reads metrics only");
        assert!(!covers("0.0.0.0:6782", "[::]:6782"), "IPv6");
    }

    #[tokio::test]
    async fn who_is_not_root_keeps_no_agent_from_starting() {
        let dir = TempDir::new();
        let run_dir = dir.display().to_string();
        let config = |port: &Port| {
            let address = port.local_addr().unwrap().to_string();
            let env = [("HTTP_ADDR", address.as_str()), ("RUN_DIR", run_dir.as_str())];
            Config::parse(&MapEnv::new(env), &Flags::new()).unwrap()
        };
        let (nobodys, roots) = (port_of(65534), port_of(0));
        let error = Listeners::open(&config(&roots)).await.unwrap_err();
        assert!(error.to_string().contains("another agent"), "{error}");
        let config = config(&nobodys);
        let local = Listeners::open(&config).await.unwrap();
        assert!(local.port.is_none() && local.socket.is_some());
        assert!(Listeners::open(&config).await.is_err(), "an agent answers at the socket");
        drop((local, nobodys));
        let local = Listeners::open(&config).await.unwrap();
        assert!(local.port.is_some() && local.socket.is_some());
    }
}
