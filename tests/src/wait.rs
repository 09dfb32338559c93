//! Polling for conditions, which is the only way a test may wait.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Default timeout of tests. It is long enough for a busy machine, but shorter than the agent's 30
/// s full resync interval, so that a resync cannot hide a missed event.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(25);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Upper bound on how long one sleep between polls takes on a busy machine.
const STALL_THRESHOLD: Duration = Duration::from_millis(200);

/// Returns how long the whole machine was stalled, given the actual duration of one sleep.
fn stall_time(slept: Duration) -> Duration {
    slept.saturating_sub(STALL_THRESHOLD)
}

/// Returns the pause before the next poll. Long waits poll less often, because most conditions query an
/// agent or start a process. The pause adds at most 20 ms or 5% to the measured time.
fn poll_interval(waited: Duration) -> Duration {
    (waited / 20).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Polls until `condition` returns true, and returns the time waited. An error from `condition`
/// counts as false and is reported on timeout. Time during which the whole machine was stalled does
/// not count toward the timeout.
pub fn wait_until(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<Duration> {
    let (start, mut stalled_for) = (Instant::now(), Duration::ZERO);
    loop {
        let last = condition();
        match last {
            Ok(true) => return Ok(start.elapsed()),
            _ if start.elapsed() < timeout + stalled_for => {
                let sleep_start = Instant::now();
                std::thread::sleep(poll_interval(start.elapsed()));
                stalled_for += stall_time(sleep_start.elapsed());
            }
            Ok(false) => bail!("timed out after {timeout:?} waiting for: {what}"),
            Err(error) => {
                bail!("timed out after {timeout:?} waiting for: {what}; last error: {error:#}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_shown_when_time_runs_out() {
        let error = wait_until("godot", Duration::ZERO, || bail!("not today")).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("godot") && text.contains("not today"), "{text}");
        assert!(wait_until("now", Duration::ZERO, || Ok(true)).is_ok());
    }

    #[test]
    fn machine_stall_does_not_count_toward_the_timeout() {
        assert_eq!(stall_time(2 * MAX_POLL_INTERVAL), Duration::ZERO);
        assert_eq!(stall_time(STALL_THRESHOLD + WAIT_TIMEOUT), WAIT_TIMEOUT);
    }
}
