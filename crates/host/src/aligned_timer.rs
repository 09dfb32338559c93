//! Aligns periodic tasks to a common tick, so that an idle agent wakes up once for all of them
//! instead of once for each.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

static START: LazyLock<Instant> = LazyLock::new(now);

/// Returns the current time on tokio's clock, which tests can pause.
fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// Returns the next tick of the given `interval`. All callers share the same ticks. A tick that is
/// less than half an interval away is skipped.
pub fn next(interval: Duration) -> Instant {
    tick_after(*START, now(), interval)
}

/// Sleeps until the tick that [`next`] returns.
pub async fn wait(interval: Duration) {
    tokio::time::sleep_until(next(interval).into()).await;
}

fn tick_after(start: Instant, now: Instant, interval: Duration) -> Instant {
    let elapsed = now.saturating_duration_since(start).as_nanos() % interval.as_nanos().max(1);
    let left = interval.saturating_sub(Duration::from_nanos(u64::try_from(elapsed).unwrap_or(0)));
    now + if left < interval / 2 { left + interval } else { left }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_share_the_same_tick() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let next = |ms, interval| tick_after(start, at(ms), Duration::from_millis(interval));
        assert!([1000, 1001, 1500].into_iter().all(|now| next(now, 1000) == at(2000)));
        assert_eq!(next(1501, 1000), at(3000), "a tick less than half an interval away is skipped");
        assert_eq!(next(1000, 2000), at(2000), "ticks of different intervals coincide");
        assert_eq!(next(2000, 2000), at(4000));
    }
}
