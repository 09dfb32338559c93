//! A steady ping in the background, every request accounted for.

use std::net::IpAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use weft_lab::netns::Netns;
use weft_lab::probe::Echo;

use crate::pod::Pod;

/// What became of the requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PingStats {
    /// Requests sent.
    pub sent: usize,
    /// Sequence numbers (counted from 0) without a reply.
    pub lost: Vec<usize>,
}

impl PingStats {
    /// Most requests in a row without a reply.
    pub fn longest_gap(&self) -> usize {
        self.lost.chunk_by(|a, b| a + 1 == *b).map(<[usize]>::len).max().unwrap_or(0)
    }
}

/// A running ping; it ends when it is dropped.
#[derive(Debug)]
pub struct Pinger {
    wanted: Arc<()>,
    sender: JoinHandle<Result<usize>>,
    receiver: JoinHandle<Result<Vec<bool>>>,
}

impl Pinger {
    /// Pings `to` from `from` every `period`. At most 65,536 requests.
    pub fn start(from: &Pod, to: IpAddr, period: Duration) -> Result<Self> {
        Self::start_in(&from.netns(), to, period)
    }

    /// The same from any namespace.
    pub fn start_in(from: &Netns, to: IpAddr, period: Duration) -> Result<Self> {
        let echo = Arc::new(Echo::open(from, to)?);
        let (wanted, sending) = (Arc::new(()), Arc::new(()));
        let sent_all = Arc::downgrade(&sending);
        let sender = std::thread::spawn({
            let (echo, wanted) = (Arc::clone(&echo), Arc::downgrade(&wanted));
            move || {
                let start = Instant::now();
                let mut sent = 0_u32;
                while wanted.strong_count() > 0 && sent < u32::from(u16::MAX) {
                    // A send that fails at once is a lost one, too.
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
            let mut quiet = Duration::ZERO;
            const STEP: Duration = Duration::from_millis(100);
            // After the last request, whatever is on its way may arrive.
            while sent_all.strong_count() > 0 || quiet < Duration::from_secs(1) {
                match echo.receive(STEP)? {
                    Some(sequence) => {
                        seen[usize::from(sequence)] = true;
                        quiet = Duration::ZERO;
                    }
                    None => quiet += STEP,
                }
            }
            Ok(seen)
        });
        Ok(Self { wanted, sender, receiver })
    }

    /// Stops, and counts.
    pub fn stop(self) -> Result<PingStats> {
        drop(self.wanted);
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
    fn the_longest_gap_is_in_a_row() {
        let gap = |lost: &[usize]| PingStats { sent: 99, lost: lost.to_vec() }.longest_gap();
        assert_eq!((gap(&[]), gap(&[3]), gap(&[1, 2, 5, 6, 7, 9])), (0, 1, 3));
    }
}
