//! Background traffic through Services, none of which may fail.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use weft_lab::netns::Netns;

use super::checked::CheckedConnection;
use super::echo::Transport;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of batches in which all long-lived connections are checked. It keeps a round short on a
/// busy machine: conntrack forgets a new UDP flow after 30 idle seconds, and any proxy may then move it.
const MAX_BATCHES: usize = 48;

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
        let both = targets.iter().flat_map(|to| [(Transport::Tcp, *to), (Transport::Udp, *to)]);
        let mut targets = Vec::from_iter(both).into_iter().cycle();
        let mut held =
            CheckedConnection::open_all(client, targets.clone().take(count), REQUEST_TIMEOUT)?;
        let stop = Arc::new(AtomicBool::new(false));
        let (stopped, client) = (stop.clone(), client.clone());
        let exercise = move || -> Result<usize> {
            let mut opened = 0;
            loop {
                let is_last_round = stopped.load(Ordering::Relaxed);
                let batches = held.chunks_mut(count.div_ceil(MAX_BATCHES));
                for (batch, target) in batches.zip(&mut targets) {
                    batch.iter_mut().try_for_each(CheckedConnection::send)?;
                    batch.iter_mut().try_for_each(CheckedConnection::check_reply)?;
                    CheckedConnection::open(target, REQUEST_TIMEOUT)?;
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
