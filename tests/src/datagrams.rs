//! A background UDP echo flow that tracks every datagram.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use nix::sys::socket::{setsockopt, sockopt};
use weft_lab::eintr::retry_on_eintr;

use crate::pinger::PingStats;
use crate::pod::Pod;

/// Read timeout after which a receiver checks its stop flag.
const READ_TIMEOUT: Duration = Duration::from_millis(100);
/// Time to wait for the last datagrams in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Socket receive buffer size, in the kernel's accounting. Holds thousands of datagrams.
const RECV_BUFFER_BYTES: usize = 8 << 20;

/// A running flow of sequence numbers that the destination pod echoes.
#[derive(Debug)]
pub struct Datagrams {
    stop: Arc<AtomicBool>,
    sender: JoinHandle<usize>,
    receiver: JoinHandle<Result<Vec<bool>>>,
    echo: JoinHandle<Result<()>>,
}

impl Datagrams {
    /// Starts sending one datagram per `period` from `from` to `to`.
    pub fn start(from: &Pod, to: &Pod, period: Duration) -> Result<Self> {
        let bind = |pod: &Pod| -> Result<UdpSocket> {
            let at = SocketAddr::new(pod.address(), 0);
            let socket = pod.netns().run(|| UdpSocket::bind(at))??;
            socket.set_read_timeout(Some(READ_TIMEOUT))?;
            // A reader that is not scheduled for seconds must not cause apparent packet loss.
            setsockopt(&socket, sockopt::RcvBufForce, &RECV_BUFFER_BYTES)?;
            Ok(socket)
        };
        let (client, server) = (bind(from)?, bind(to)?);
        client.connect(server.local_addr()?)?;
        let (stop, drained) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let echo = std::thread::spawn({
            let drained = Arc::clone(&drained);
            move || {
                let mut buffer = [0; 8];
                while !drained.load(Ordering::Relaxed) {
                    if let Ok((length, from)) = server.recv_from(&mut buffer) {
                        server.send_to(&buffer[..length], from)?;
                    }
                }
                Ok(())
            }
        });
        let socket = client.try_clone()?;
        let sender = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || {
                let start = Instant::now();
                let mut sent = 0_usize;
                while !stop.load(Ordering::Relaxed) {
                    // A failed send also counts as a lost datagram.
                    let _ = socket.send(&sent.to_le_bytes());
                    sent += 1;
                    let due = period * u32::try_from(sent).unwrap_or(u32::MAX);
                    std::thread::sleep(due.saturating_sub(start.elapsed()));
                }
                sent
            }
        });
        let receiver = std::thread::spawn({
            let stop = Arc::clone(&stop);
            move || {
                let mut seen = Vec::new();
                let mut buffer = [0; 8];
                // Sum of read timeouts, so that time spent descheduled does not count.
                let mut idle = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) || idle < DRAIN_TIMEOUT {
                    let Ok(8) = retry_on_eintr(|| client.recv(&mut buffer)) else {
                        idle += READ_TIMEOUT;
                        continue;
                    };
                    let number = usize::from_le_bytes(buffer);
                    if seen.len() <= number {
                        seen.resize(number + 1, false);
                    }
                    seen[number] = true;
                    idle = Duration::ZERO;
                }
                drained.store(true, Ordering::Relaxed);
                Ok(seen)
            }
        });
        Ok(Self { stop, sender, receiver, echo })
    }

    /// Stops the flow and returns the loss statistics.
    pub fn stop(self) -> Result<PingStats> {
        self.stop.store(true, Ordering::Relaxed);
        let sent = self.sender.join().map_err(|_| anyhow!("the sender panicked"))?;
        let seen = self.receiver.join().map_err(|_| anyhow!("the receiver panicked"))??;
        self.echo.join().map_err(|_| anyhow!("the echo thread panicked"))??;
        let lost = (0..sent).filter(|number| seen.get(*number) != Some(&true)).collect();
        Ok(PingStats { sent, lost })
    }
}
