//! TCP traffic between pods: checksummed bulk transfers, and long-lived connections that must not
//! break.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::socket::{Shutdown, shutdown};
use ring::digest;
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;

use crate::pod::Pod;

const CHUNK_BYTES: usize = 256 * 1024;
const IO_TIMEOUT: Duration = Duration::from_secs(20);
/// Default interval between the messages of a [`SteadyStream`].
const ECHO_INTERVAL: Duration = Duration::from_millis(2);

fn connect_pods(from: &Pod, to: &Pod) -> Result<(TcpStream, TcpStream)> {
    connect_in(&from.netns(), &to.netns(), SocketAddr::new(to.address(), 0), None)
}

/// Listens on `at` in `to` and connects from `from`, either directly or through the address `via`.
/// Returns the client's socket and the server's.
pub fn connect_in(
    from: &Netns,
    to: &Netns,
    at: SocketAddr,
    via: Option<SocketAddr>,
) -> Result<(TcpStream, TcpStream)> {
    let listener = to.run(|| TcpListener::bind(at))??;
    let address = via.unwrap_or(listener.local_addr()?);
    let client = from.run(|| TcpStream::connect_timeout(&address, IO_TIMEOUT))?;
    let client = client.with_context(|| format!("{} cannot connect to {address}", from.name()))?;
    let server = accept_once(&listener)?;
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
    }
    Ok((client, server))
}

/// Accepts one connection, and frees the port. Closing the listener would not do that while another test's
/// child process still has a copy of its descriptor.
pub fn accept_once(listener: &TcpListener) -> Result<TcpStream> {
    let (stream, _) = listener.accept()?;
    shutdown(listener.as_raw_fd(), Shutdown::Both)?;
    Ok(stream)
}

/// Connects to an unused address and verifies that the client gets an ICMP unreachable error rather
/// than a timeout. Returns the time that took.
pub fn expect_unreachable(from: &Netns, to: SocketAddr) -> Result<Duration> {
    let start = Instant::now();
    let result = from.run(|| TcpStream::connect_timeout(&to, IO_TIMEOUT))?;
    let error_kind = result.as_ref().err().map(io::Error::kind);
    let unreachable = error_kind == Some(ErrorKind::HostUnreachable)
        // The ICMPv6 error maps to this error kind.
        || to.is_ipv6() && error_kind == Some(ErrorKind::NetworkUnreachable);
    ensure!(unreachable, "{} to {to}: {result:?}", from.name());
    Ok(start.elapsed())
}

/// Sends `bytes` bytes and compares the SHA-256 on both sides. Returns the throughput in bit/s.
pub fn bulk(from: &Pod, to: &Pod, bytes: usize) -> Result<f64> {
    transfer(connect_pods(from, to)?, bytes)
}

/// Like [`bulk`], but between any two namespaces. The server listens on `at`, and the client
/// connects to `via` if it is given.
pub fn bulk_in(
    from: &Netns,
    to: &Netns,
    at: SocketAddr,
    via: Option<SocketAddr>,
    bytes: usize,
) -> Result<f64> {
    transfer(connect_in(from, to, at, via)?, bytes)
}

fn transfer(streams: (TcpStream, TcpStream), bytes: usize) -> Result<f64> {
    let (mut client, mut server) = streams;
    let start = Instant::now();
    let sender = std::thread::spawn(move || -> Result<digest::Digest> {
        let mut context = digest::Context::new(&digest::SHA256);
        let mut block = vec![0_u8; CHUNK_BYTES];
        let mut sent = 0;
        while sent < bytes {
            // Make all blocks distinct, with none being a shifted copy of another.
            let word = (sent as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            for (at, part) in block.as_chunks_mut::<8>().0.iter_mut().enumerate() {
                part.copy_from_slice(&word.rotate_left(at as u32 % 64).to_le_bytes());
            }
            let part = &block[..CHUNK_BYTES.min(bytes - sent)];
            context.update(part);
            client.write_all(part)?;
            sent += part.len();
        }
        Ok(context.finish())
    });
    let mut context = digest::Context::new(&digest::SHA256);
    let mut block = vec![0_u8; CHUNK_BYTES];
    let mut received = 0;
    loop {
        let length = retry_on_eintr(|| server.read(&mut block))
            .with_context(|| format!("transfer stalled after {received} bytes"))?;
        if length == 0 {
            break;
        }
        context.update(&block[..length]);
        received += length;
    }
    let sent = sender.join().map_err(|_| anyhow!("the sender panicked"))??;
    ensure!(received == bytes, "{received} of {bytes} bytes arrived");
    ensure!(sent.as_ref() == context.finish().as_ref(), "the checksums differ");
    Ok(bytes as f64 * 8.0 / start.elapsed().as_secs_f64())
}

/// A TCP connection that continuously exchanges small messages until it is dropped.
#[derive(Debug)]
pub struct SteadyStream {
    alive: Arc<()>,
    echoed: Arc<AtomicU64>,
    workers: [JoinHandle<Result<()>>; 2],
}

impl SteadyStream {
    /// Connects two pods and echoes a sequence number every 2 ms.
    pub fn start(from: &Pod, to: &Pod) -> Result<Self> {
        Self::spawn(connect_pods(from, to)?, ECHO_INTERVAL)
    }

    /// Like [`Self::start`], but between any two namespaces. `at` is an address in `to`.
    pub fn start_in(from: &Netns, to: &Netns, at: SocketAddr) -> Result<Self> {
        Self::start_every(ECHO_INTERVAL, from, to, at)
    }

    /// Like [`Self::start_in`], but with a custom interval, so that a long-running stream uses
    /// little CPU.
    pub fn start_every(period: Duration, from: &Netns, to: &Netns, at: SocketAddr) -> Result<Self> {
        Self::spawn(connect_in(from, to, at, None)?, period)
    }

    /// Like [`Self::start_in`], but connects through another address, such as a Service's.
    pub fn start_via(from: &Netns, to: &Netns, at: SocketAddr, via: SocketAddr) -> Result<Self> {
        Self::spawn(connect_in(from, to, at, Some(via))?, ECHO_INTERVAL)
    }

    fn spawn(streams: (TcpStream, TcpStream), period: Duration) -> Result<Self> {
        let (mut client, mut server) = streams;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let alive = Arc::new(());
        let echoed = Arc::new(AtomicU64::new(0));
        let echo = std::thread::spawn(move || -> Result<()> {
            let mut buffer = [0; 8];
            while server.read_exact(&mut buffer).is_ok() {
                server.write_all(&buffer)?;
            }
            Ok(())
        });
        let requester = std::thread::spawn({
            let (alive, echoed) = (Arc::downgrade(&alive), Arc::clone(&echoed));
            move || -> Result<()> {
                let mut buffer = [0; 8];
                while alive.strong_count() > 0 {
                    let number = echoed.load(Ordering::Relaxed);
                    client.write_all(&number.to_le_bytes())?;
                    client.read_exact(&mut buffer).context("the stream broke")?;
                    ensure!(
                        buffer == number.to_le_bytes(),
                        "the echoed data differs from the data sent"
                    );
                    echoed.store(number + 1, Ordering::Relaxed);
                    std::thread::sleep(period);
                }
                Ok(())
            }
        });
        Ok(Self { alive, echoed, workers: [requester, echo] })
    }

    /// Returns the number of messages echoed so far.
    pub fn echoed(&self) -> u64 {
        self.echoed.load(Ordering::Relaxed)
    }

    /// Stops the stream and returns the number of messages echoed. Fails if the connection broke at
    /// any point.
    pub fn stop(self) -> Result<u64> {
        drop(self.alive);
        for worker in self.workers {
            worker.join().map_err(|_| anyhow!("a stream worker panicked"))??;
        }
        Ok(self.echoed.load(Ordering::Relaxed))
    }
}
