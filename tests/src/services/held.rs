//! TCP connections that are held open through a failure. Half of them are busy, and half are idle.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use weft_lab::netns::Netns;

use super::checked::CheckedConnection;
use super::echo::Transport;
use crate::WAIT_TIMEOUT;

const REQUEST_INTERVAL: Duration = Duration::from_millis(1);

/// Connections to [`EchoServer`](super::echo::EchoServer)s.
#[derive(Debug)]
pub struct HeldConnections(pub Vec<CheckedConnection>);

impl HeldConnections {
    /// Opens `count` connections from `client`, spread over `targets`.
    pub fn open(client: &Netns, targets: &[SocketAddr], count: usize) -> Result<Self> {
        let targets = targets.iter().cycle().take(count).map(|to| (Transport::Tcp, *to));
        CheckedConnection::open_all(client, targets, WAIT_TIMEOUT).map(Self)
    }

    /// Runs `fault` while the first half is busy, and then checks all connections. Returns the
    /// longest time that a busy connection waited for a reply.
    pub fn survive(&mut self, fault: impl FnOnce() -> Result<()>) -> Result<Duration> {
        let (is_done, half) = (AtomicBool::new(false), self.0.len() / 2);
        ensure!(half > 0, "there are no connections");
        let mut longest_stall = Duration::ZERO;
        std::thread::scope(|scope| {
            let busy = scope.spawn(|| {
                for index in (0..half).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let start = Instant::now();
                    self.0[index].check()?;
                    longest_stall = longest_stall.max(start.elapsed());
                    std::thread::sleep(REQUEST_INTERVAL);
                }
                Ok(())
            });
            let result = fault();
            is_done.store(true, Ordering::Relaxed);
            result.and(busy.join().map_err(|_| anyhow!("the load thread panicked"))?)
        })?;
        self.0.iter_mut().try_for_each(CheckedConnection::check).map(|()| longest_stall)
    }
}
