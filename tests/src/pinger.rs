//! A continuous background ping that tracks every request.

use std::net::IpAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use weft_lab::netns::Netns;
use weft_lab::probe::EchoSocket;

use crate::pod::Pod;

/// Packet loss statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PingStats {
    /// Requests sent.
    pub sent: usize,
    /// Sequence numbers (counted from 0) without a reply.
    pub lost: Vec<usize>,
}

impl PingStats {
    /// Returns the largest number of consecutive requests without a reply.
    pub fn longest_gap(&self) -> usize {
        self.lost.chunk_by(|a, b| a + 1 == *b).map(<[usize]>::len).max().unwrap_or(0)
    }
}

/// A running ping. Stops on drop.
#[derive(Debug)]
pub struct Pinger {
    alive: Arc<()>,
    sender: JoinHandle<Result<usize>>,
    receiver: JoinHandle<Result<Vec<bool>>>,
}

impl Pinger {
    /// Pings `to` from `from` every `period`, up to 65,535 times.
    pub fn start(from: &Pod, to: IpAddr, period: Duration) -> Result<Self> {
        Self::start_in(&from.netns(), to, period)
    }

    /// Like [`Self::start`], but from any namespace.
    pub fn start_in(from: &Netns, to: IpAddr, period: Duration) -> Result<Self> {
        let echo = Arc::new(EchoSocket::open(from, to)?);
        let (alive, sending) = (Arc::new(()), Arc::new(()));
        let sent_all = Arc::downgrade(&sending);
        let sender = std::thread::spawn({
            let (echo, alive) = (Arc::clone(&echo), Arc::downgrade(&alive));
            move || {
                let start = Instant::now();
                let mut sent = 0_u32;
                while alive.strong_count() > 0 && sent < u32::from(u16::MAX) {
                    // A failed send also counts as a lost request.
                    let _ = echo.send(sent as u16, 56);
                    sent += 1;
                    std::thread::sleep((period * sent).saturating_sub(start.elapsed()));
                }
                drop(sending);
                Ok(sent as usize)
            }
        });
        let receiver = std::thread::spawn(move || {
            let mut seen = vec![false; usize::from(u16::MAX) + 1];
            let mut idle = Duration::ZERO;
            const READ_TIMEOUT: Duration = Duration::from_millis(100);
            // After the last request, wait for the replies still in flight.
            while sent_all.strong_count() > 0 || idle < Duration::from_secs(1) {
                match echo.receive(READ_TIMEOUT)? {
                    Some(sequence) => {
                        seen[usize::from(sequence)] = true;
                        idle = Duration::ZERO;
                    }
                    None => idle += READ_TIMEOUT,
                }
            }
            Ok(seen)
        });
        Ok(Self { alive, sender, receiver })
    }

    /// Stops the ping and returns the loss statistics.
    pub fn stop(self) -> Result<PingStats> {
        drop(self.alive);
        let sent = self.sender.join().map_err(|_| anyhow!("the sender panicked"))??;
        let seen = self.receiver.join().map_err(|_| anyhow!("the receiver panicked"))??;
        let lost = (0..sent).filter(|sequence| !seen[*sequence]).collect();
        Ok(PingStats { sent, lost })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_gap_counts_consecutive_losses() {
        let gap = |lost: &[usize]| PingStats { sent: 99, lost: lost.to_vec() }.longest_gap();
        assert_eq!((gap(&[]), gap(&[3]), gap(&[1, 2, 5, 6, 7, 9])), (0, 1, 3));
    }
}
