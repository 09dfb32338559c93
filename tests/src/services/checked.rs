//! Connections that must keep their server and their source address.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use weft_host::rlimit::raise_file_limit;
use weft_lab::netns::Netns;

use super::echo::{Connection, Reply, Transport};

type Target = (Transport, SocketAddr);

/// A connection to an [`EchoServer`](super::echo::EchoServer) whose replies must not change.
#[derive(Debug)]
pub struct CheckedConnection {
    /// The client's socket.
    pub connection: Connection,
    /// The reply that all later ones must equal.
    pub first_reply: Reply,
    target: Target,
    last_used: Instant,
}

impl CheckedConnection {
    /// Connects from the calling thread's namespace, and makes the first request.
    pub(super) fn open(target @ (transport, to): Target, timeout: Duration) -> Result<Self> {
        Self::start(target, Connection::open(transport, to, timeout))
    }

    /// Makes the first request on a connection that was just opened.
    fn start(target @ (transport, to): Target, opened: io::Result<Connection>) -> Result<Self> {
        let what = || format!("a new {transport:?} connection to {to}");
        let mut connection = opened.with_context(what)?;
        let first_reply = connection.request().with_context(what)?;
        Ok(Self { connection, first_reply, target, last_used: Instant::now() })
    }

    /// Opens a long-lived connection from `client` to each target. Raises the limit on open files first.
    pub(super) fn open_all(
        client: &Netns,
        targets: impl Iterator<Item = Target> + Send,
        timeout: Duration,
    ) -> Result<Vec<Self>> {
        raise_file_limit()?;
        let open = |target @ (transport, to): Target| {
            Self::start(target, Connection::open_long_lived(transport, to, timeout))
        };
        client.run(|| targets.map(open).collect())?
    }

    /// Makes a request, and checks the reply.
    pub(super) fn check(&mut self) -> Result<()> {
        self.send()?;
        self.check_reply()
    }

    pub(super) fn send(&mut self) -> Result<()> {
        self.connection.send().with_context(|| self.describe("broke"))
    }

    pub(super) fn check_reply(&mut self) -> Result<()> {
        let reply = self.connection.receive().with_context(|| self.describe("broke"))?;
        ensure!(reply == self.first_reply, self.describe(&format!("moved to {reply:?}")));
        self.last_used = Instant::now();
        Ok(())
    }

    fn describe(&self, failure: &str) -> String {
        let Self { connection, first_reply, target: (_, to), last_used } = self;
        let idle = last_used.elapsed();
        format!(
            "{connection:?} to {to} with {first_reply:?} {failure}, {idle:.1?} after its last reply"
        )
    }
}
