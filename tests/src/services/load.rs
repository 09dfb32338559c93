//! Background traffic through Services, none of which may fail.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use weft_lab::netns::Netns;

use super::echo::{Connection, Transport};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);

/// Keeps connections busy and opens new ones, over TCP and UDP. UDP requests are never repeated, so
/// a single lost packet is a failure.
#[derive(Debug)]
pub struct Load {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<usize>>>,
}

impl Load {
    /// Opens `count` long-lived connections from `client`, spread over `targets`.
    pub fn start(client: &Netns, targets: &[SocketAddr], count: usize) -> Result<Self> {
        let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
        let kinds = targets.iter().flat_map(|to| [(Transport::Tcp, *to), (Transport::Udp, *to)]);
        let open = |(transport, to)| -> Result<_> {
            let what = || format!("a new {transport:?} connection to {to}");
            let mut connection =
                Connection::open(transport, to, REQUEST_TIMEOUT).with_context(what)?;
            Ok(((transport, to), connection.request().with_context(what)?, connection))
        };
        let mut held =
            client.run(|| kinds.cycle().take(count).map(open).collect::<Result<Vec<_>>>())??;
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, client) = (stop.clone(), client.clone());
        let exercise = move || -> Result<usize> {
            let mut opened = 0;
            loop {
                let is_last_round = stopped.load(Ordering::Relaxed);
                for (kind, first, connection) in &mut held {
                    let reply = connection
                        .request()
                        .with_context(|| format!("{kind:?} broke: {first:?}"))?;
                    ensure!(reply == *first, "{kind:?} moved from {first:?} to {reply:?}");
                    open(*kind)?;
                    opened += 1;
                    std::thread::sleep(REQUEST_INTERVAL);
                }
                if is_last_round {
                    return Ok(opened);
                }
            }
        };
        let thread = std::thread::spawn(move || {
            client.run(exercise)?.with_context(|| format!("from {}", client.name()))
        });
        Ok(Self { stop, thread: Some(thread) })
    }

    /// Checks every connection once more. Returns the number of new connections, or the first
    /// failure.
    pub fn stop(mut self) -> Result<usize> {
        let thread = self.thread.take().context("already stopped")?;
        drop(self);
        thread.join().map_err(|_| anyhow!("the load thread panicked"))?
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
