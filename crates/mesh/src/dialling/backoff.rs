//! When to try, and when again: pure functions of a random number, and of how many there are to try or
//! have failed.

use std::time::Duration;

use super::density::{ACTIVE, FULL_MESH};

/// First pause.
const START: Duration = Duration::from_millis(250);
/// Longest pause before jitter.
pub(crate) const CAP: Duration = Duration::from_secs(15);
/// Growth per failure.
const FACTOR: f64 = 1.6;
/// Time between the first targets of a list, on average.
const PACE: Duration = Duration::from_millis(5);
/// Time between the others of a long list, on average.
const LATER: Duration = Duration::from_millis(100);
/// All targets are tried within this time.
const ALL: Duration = Duration::from_secs(60);

/// Pause before the first attempt at one of `many` targets, of which `random` in 0..1 chooses the place in
/// the row. A few of a long list are enough to hear of all others, and those that are heard of need no
/// connection. If a hundred nodes that start together dialled all at once, slow machines would be busy with
/// handshakes for longer than these may take.
pub fn first_pause(many: usize, random: f64) -> Duration {
    let place = many.saturating_sub(1) as f64 * random.clamp(0.0, 1.0);
    let first = if many > FULL_MESH { place.min(ACTIVE as f64) } else { place };
    PACE.mul_f64(first) + LATER.mul_f64(place - first).min(ALL)
}

/// Pause after `failures` failures in a row (1 = the first). `random` in 0..1
/// spreads it over half to one and a half times the nominal pause, so that
/// many nodes do not knock in step.
pub fn pause(failures: u32, random: f64) -> Duration {
    let exponent = i32::try_from(failures.saturating_sub(1).min(64)).unwrap_or(64);
    let nominal = (START.as_secs_f64() * FACTOR.powi(exponent)).min(CAP.as_secs_f64());
    Duration::from_secs_f64(nominal * (0.5 + random.clamp(0.0, 1.0)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_long_list_is_dialled_slowly_after_the_first_few() {
        let last = |many| first_pause(many, 1.0);
        assert_eq!((last(1), last(FULL_MESH)), (Duration::ZERO, PACE * 15));
        assert!(first_pause(100, 0.08) < PACE * 8, "the first few");
        assert_eq!(last(100), PACE * 8 + LATER * 91);
        assert_eq!(last(5000), PACE * 8 + ALL);
    }

    #[test]
    fn grows_from_start_to_cap() {
        assert_eq!(pause(1, 0.5), START);
        assert_eq!(pause(2, 0.5), Duration::from_millis(400));
        assert_eq!(pause(100, 0.5), CAP);
        assert_eq!(pause(u32::MAX, 0.5), CAP);
    }

    proptest! {
        #[test]
        fn is_bounded_and_monotonic(failures in 0..1000u32, random in 0.0..1.0f64) {
            let now = pause(failures, random);
            prop_assert!(now >= START / 2 && now <= CAP * 3 / 2);
            prop_assert!(pause(failures + 1, random) >= now);
        }
    }
}
