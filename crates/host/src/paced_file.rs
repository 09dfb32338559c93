//! Writes a file that changes often, with pauses that limit disk wear.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use crate::rate_limit::write_cooldown;
use crate::{lock, machine};

/// The delay after a failed write doubles from the first to the second, or to the file's shortest
/// pause if that is longer.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Replaces the file, and returns its size.
type Write = Box<dyn Fn() -> io::Result<usize> + Send>;

/// Schedules the writes of one file. The caller chooses its path and its format.
pub struct PacedFile {
    min_interval: Duration,
    max_interval: Duration,
    pending: Mutex<Option<Write>>,
    has_pending: Notify,
    /// Set during a write and the pause after a successful one.
    is_pausing: AtomicBool,
    /// Locked during a write.
    is_closed: Mutex<bool>,
    error: Mutex<Option<String>>,
}

impl PacedFile {
    /// Takes the shortest and the longest pause after a write. In between, it grows with the file's size.
    pub fn new(min_interval: Duration, max_interval: Duration) -> Arc<Self> {
        Arc::new(Self {
            min_interval,
            max_interval,
            pending: Mutex::default(),
            has_pending: Notify::new(),
            is_pausing: AtomicBool::new(false),
            is_closed: Mutex::default(),
            error: Mutex::default(),
        })
    }

    /// Makes `write` the next write, in place of one that is still pending. It must replace the file and
    /// return its size. After an error, it is called again.
    pub fn schedule(&self, write: impl Fn() -> io::Result<usize> + Send + 'static) {
        *lock(&self.pending) = Some(Box::new(write));
        self.has_pending.notify_one();
    }

    /// Returns true if a write would have to wait. A caller can then postpone a costly snapshot.
    pub fn is_pausing(&self) -> bool {
        self.is_pausing.load(Ordering::Relaxed)
    }

    /// Does the scheduled writes on a blocking thread. Never returns.
    pub async fn run(self: Arc<Self>) {
        let mut retry_delay = MIN_RETRY_DELAY;
        loop {
            self.has_pending.notified().await;
            let this = self.clone();
            self.is_pausing.store(true, Ordering::Relaxed);
            match machine::blocking(move || this.flush()).await {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(bytes))) => {
                    retry_delay = MIN_RETRY_DELAY;
                    let pause = write_cooldown(bytes).clamp(self.min_interval, self.max_interval);
                    tokio::time::sleep(pause).await;
                }
                _ => {
                    self.is_pausing.store(false, Ordering::Relaxed);
                    tokio::time::sleep(retry_delay).await;
                    retry_delay = MAX_RETRY_DELAY.max(self.min_interval).min(2 * retry_delay);
                    self.has_pending.notify_one();
                }
            }
            self.is_pausing.store(false, Ordering::Relaxed);
        }
    }

    /// Does the pending write now, and returns its size if there was one. This function blocks.
    pub fn flush(&self) -> io::Result<Option<usize>> {
        let is_closed = lock(&self.is_closed);
        let Some(write) = lock(&self.pending).take().filter(|_| !*is_closed) else {
            return Ok(None);
        };
        let result = write();
        *lock(&self.error) = result.as_ref().err().map(ToString::to_string);
        if result.is_err() {
            lock(&self.pending).get_or_insert(write);
        }
        result.map(Some)
    }

    /// Waits for a write in progress, and prevents further ones.
    pub fn close(&self) {
        *lock(&self.is_closed) = true;
    }

    /// Returns the error of the latest write, if it failed.
    pub fn error(&self) -> Option<String> {
        lock(&self.error).clone()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn large_files_are_written_at_a_bounded_rate() {
        for bytes in [200, 20_000, 2_000_000] {
            assert!(
                bytes as f64 / write_cooldown(bytes).as_secs_f64() <= 10_000.0,
                "{bytes} bytes"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_merged_paced_by_size_and_retried() {
        let (file, start) = (PacedFile::new(SECOND, 60 * SECOND), Instant::now());
        let (log, is_full) = (Arc::new(Mutex::new(Vec::new())), Arc::new(Mutex::new(false)));
        let schedule = |name: &'static str, bytes: usize| {
            let (log, is_full) = (log.clone(), is_full.clone());
            file.schedule(move || {
                lock(&log).push(format!("{name}@{}", start.elapsed().as_secs()));
                if *lock(&is_full) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(bytes) }
            });
        };
        tokio::spawn(file.clone().run());
        schedule("large", 100_000);
        sleep(SECOND).await;
        assert!(file.is_pausing());
        schedule("replaced", 1);
        schedule("latest", 1);
        sleep(19 * SECOND).await;
        assert!(!file.is_pausing());
        *lock(&is_full) = true;
        schedule("failing", 1);
        sleep(2 * SECOND).await;
        assert!(file.error().is_some());
        *lock(&is_full) = false;
        sleep(10 * SECOND).await;
        assert_eq!(file.error(), None);
        file.close();
        schedule("closed", 1);
        assert_eq!(file.flush().unwrap(), None);
        assert_eq!(lock(&log).join(" "), "large@0 latest@10 failing@20 failing@21 failing@23");
    }
}
