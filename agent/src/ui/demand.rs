//! Whether somebody looks.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use weft_host::lock;

/// Holds for a while after each request. One task can wait for it.
#[derive(Default)]
pub(super) struct Demand {
    until: Mutex<Option<Instant>>,
    raised: Notify,
}

impl Demand {
    pub(super) fn raise(&self, lasting: Duration) {
        let before = lock(&self.until).replace(Instant::now() + lasting);
        if before.is_none_or(|until| until <= Instant::now()) {
            self.raised.notify_one();
        }
    }

    pub(super) fn holds(&self) -> bool {
        lock(&self.until).is_some_and(|until| Instant::now() < until)
    }

    /// Returns as soon as it holds. Safe to cancel.
    pub(super) async fn wait(&self) {
        while !self.holds() {
            self.raised.notified().await;
        }
    }
}
