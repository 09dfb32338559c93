//! TCP connections that are held open through a failure. Half of them are busy, and half are idle.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use weft_lab::netns::Netns;

use super::echo::{Connection, Reply, Transport};
use crate::WAIT_TIMEOUT;

const REQUEST_INTERVAL: Duration = Duration::from_millis(1);

/// Connections to [`EchoServer`](super::echo::EchoServer)s, each with its first reply.
#[derive(Debug)]
pub struct HeldConnections(pub Vec<(Reply, Connection)>);

impl HeldConnections {
    /// Opens `count` connections from `client`, spread over `targets`.
    pub fn open(client: &Netns, targets: &[SocketAddr], count: usize) -> Result<Self> {
        let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE)?;
        setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit)?;
        let open = |to: &SocketAddr| -> Result<_> {
            let mut connection = Connection::open(Transport::Tcp, *to, WAIT_TIMEOUT)
                .with_context(|| format!("cannot connect to {to}"))?;
            Ok((connection.request()?, connection))
        };
        client
            .run(|| targets.iter().cycle().take(count).map(open).collect::<Result<_>>().map(Self))?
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
                    check(&mut self.0[index])?;
                    longest_stall = longest_stall.max(start.elapsed());
                    std::thread::sleep(REQUEST_INTERVAL);
                }
                Ok(())
            });
            let result = fault();
            is_done.store(true, Ordering::Relaxed);
            result.and(busy.join().map_err(|_| anyhow!("the load thread panicked"))?)
        })?;
        self.0.iter_mut().try_for_each(check).map(|()| longest_stall)
    }
}

fn check((first, connection): &mut (Reply, Connection)) -> Result<()> {
    let reply = connection.request().with_context(|| format!("{connection:?} broke: {first:?}"))?;
    ensure!(reply == *first, "the reply changed from {first:?} to {reply:?}");
    Ok(())
}
