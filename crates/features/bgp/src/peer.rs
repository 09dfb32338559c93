//! The task of one peer: keeps a session up, and reconnects with backoff.

use std::mem;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::RngExt;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep};
use weft_host::lock;
use weft_host::machine::rng;

use crate::bfd::BfdDriver;
use crate::config::PeerConfig;
use crate::connection::{Connection, Failure};
use crate::routes::Routes;
use crate::session::Session;
use crate::status::{BgpState, PeerState};
use crate::tcp;
use crate::wire::notification::Notification;

const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// A session that lasts this long resets the backoff.
const STABLE_SESSION_DURATION: Duration = Duration::from_secs(10);

/// Runs BGP and BFD until `stop` delivers a Cease. If its sender is dropped instead, the task exits
/// silently, which the router treats as a graceful restart.
pub(crate) async fn run(
    config: &PeerConfig,
    state: &Mutex<PeerState>,
    routes: watch::Receiver<Arc<Routes>>,
    stop: oneshot::Receiver<Notification>,
) {
    let bfd_failure = &Notify::new();
    let mut bfd = BfdDriver::default();
    let mut peer = Peer {
        config,
        state,
        routes,
        bfd_failure,
        connection: None,
        was_established: false,
        last_protocol_error: None,
    };
    let cease = tokio::select! {
        biased;
        cease = stop => cease,
        never = bfd.run(config, state, bfd_failure) => match never {},
        never = peer.run() => match never {},
    };
    let Ok(cease) = cease else { return };
    let close = async {
        if let Some(mut connection) = peer.connection {
            connection.session.shut_down(&cease);
            connection.close().await;
        }
    };
    // BFD stays up until the router has read the Cease. Otherwise the router could record a link
    // failure, and then keep stale routes or delay the next session.
    tokio::select! {
        biased;
        () = close => {}
        never = bfd.run(config, state, bfd_failure) => match never {},
    }
    bfd.shut_down();
}

struct Peer<'a> {
    config: &'a PeerConfig,
    state: &'a Mutex<PeerState>,
    routes: watch::Receiver<Arc<Routes>>,
    bfd_failure: &'a Notify,
    connection: Option<Connection<'a>>,
    was_established: bool,
    /// After an error, routers reject connections for a while, which must not hide that error.
    last_protocol_error: Option<String>,
}

impl Peer<'_> {
    async fn run(&mut self) -> ! {
        let mut backoff = MIN_BACKOFF;
        loop {
            let start = Instant::now();
            let Err(failure) = self.run_session().await;
            if lock(self.state).bgp.is_established && start.elapsed() >= STABLE_SESSION_DURATION {
                backoff = MIN_BACKOFF;
            }
            self.report_failure(failure);
            if let Some(connection) = self.connection.take() {
                connection.close().await;
            }
            sleep(backoff * rng().random_range(75..=100) / 100).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn run_session(&mut self) -> Result<!, Failure> {
        let (stream, local) = tcp::connect(self.config).await.map_err(Failure::Transport)?;
        let mut session = Session::new(self.config, local, !self.was_established, Instant::now());
        session.set_routes(self.routes.borrow_and_update().clone());
        let connection = self.connection.insert(Connection { stream, session });
        let mut bfd_failure = pin!(self.bfd_failure.notified());
        loop {
            let deadline = connection.session.poll(Instant::now()).map_err(Failure::Protocol)?;
            if let Some(established) = connection.session.established_state() {
                self.was_established = true;
                self.last_protocol_error = None;
                let previous = mem::replace(&mut lock(self.state).bgp, established);
                if !previous.is_established {
                    tracing::info!(peer = %self.config.address, "BGP session established");
                }
            }
            tokio::select! {
                result = connection.transfer(deadline) => result?,
                Ok(()) = self.routes.changed() => {
                    connection.session.set_routes(self.routes.borrow_and_update().clone());
                }
                () = &mut bfd_failure => {
                    return Err(Failure::Protocol(connection.session.fail(&Notification::BFD_DOWN)));
                }
            }
        }
    }

    fn report_failure(&mut self, failure: Failure) {
        let problem = match (failure, &self.last_protocol_error) {
            (Failure::Protocol(error), _) => self.last_protocol_error.insert(error).clone(),
            (Failure::Transport(error), Some(cause)) => format!("{cause}; latest retry: {error}"),
            (Failure::Transport(error), None) => error,
        };
        let previous = mem::replace(&mut lock(self.state).bgp, BgpState::down(problem.clone()));
        if previous.problem.as_ref() != Some(&problem) {
            tracing::warn!(peer = %self.config.address, "BGP session is down: {problem}");
        }
    }
}
