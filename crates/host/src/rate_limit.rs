//! Rate limits and log de-duplication: pure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Bounds how often something is done in the long run: each time has a price in time, and some
/// of it may be owed.
#[derive(Debug, Default)]
pub struct TokenBucket {
    /// By then all of it is paid for.
    paid: Option<Instant>,
}

impl TokenBucket {
    /// How long to wait before it may be done again; `burst` times it may be done at once.
    pub fn wait(&self, price: Duration, burst: u32, now: Instant) -> Duration {
        let owed = self.paid.map_or(Duration::ZERO, |paid| paid.saturating_duration_since(now));
        owed.saturating_sub(price * burst.saturating_sub(1))
    }

    /// It was done.
    pub fn spend(&mut self, price: Duration, now: Instant) {
        self.paid = Some(self.paid.map_or(now, |paid| paid.max(now)) + price);
    }

    /// Spends, or says how long to wait for that.
    pub fn take(&mut self, price: Duration, burst: u32, now: Instant) -> Result<(), Duration> {
        let wait = self.wait(price, burst, now);
        if !wait.is_zero() {
            return Err(wait);
        }
        self.spend(price, now);
        Ok(())
    }
}

/// Pause after writing a file of so many bytes that changes all the time, as one with something of
/// each member does in a large cluster: no disk is to be worn out by that.
pub fn write_pause(bytes: usize) -> Duration {
    Duration::from_micros(100).saturating_mul(u32::try_from(bytes).unwrap_or(u32::MAX))
}

/// Counts what somebody may make happen again and again: told some times at once, then once a
/// minute with how often it was.
#[derive(Debug, Default)]
pub struct LogSampler {
    budget: TokenBucket,
    untold: usize,
}

impl LogSampler {
    const MINUTE: Duration = Duration::from_secs(60);
    const BURST: u32 = 10;

    /// How many there were since this last said so, or `None`: not to be told now.
    pub fn add(&mut self, count: usize, now: Instant) -> Option<usize> {
        self.untold += count;
        self.budget.take(Self::MINUTE, Self::BURST, now).ok()?;
        Some(std::mem::take(&mut self.untold))
    }
}

/// What the log has said of matters that last, and when. There are few of them, by names that are
/// in the program.
#[derive(Debug, Default)]
pub struct LogDedup(BTreeMap<String, Matter>);

#[derive(Debug, Default)]
struct Matter {
    /// What was said last, and when; nothing since it was over.
    said: Option<(String, Instant)>,
    /// For its beginnings.
    budget: TokenBucket,
}

impl LogDedup {
    /// Between two texts of one matter; and between two beginnings of one that comes and goes.
    const PAUSE: Duration = Duration::from_secs(600);
    /// So many beginnings are said at once.
    const BURST: u32 = 10;

    /// True if this is to be said now: the same is said once, what changes now and then.
    pub fn is_news(&mut self, matter: &str, text: &str, now: Instant) -> bool {
        let matter = self.0.entry(matter.to_owned()).or_default();
        let is_news = match &matter.said {
            Some((said, at)) => {
                !alike(said, text) && now.saturating_duration_since(*at) >= Self::PAUSE
            }
            None => matter.budget.take(Self::PAUSE, Self::BURST, now).is_ok(),
        };
        if is_news {
            matter.said = Some((text.to_owned(), now));
        }
        is_news
    }

    /// The matter is over; true if anything was said of it.
    pub fn over(&mut self, matter: &str) -> bool {
        self.0.get_mut(matter).is_some_and(|matter| matter.said.take().is_some())
    }

    /// All matters are over; true if anything was said of one.
    pub fn all_over(&mut self) -> bool {
        self.0.values_mut().filter_map(|matter| matter.said.take()).count() > 0
    }
}

/// The same text but for ages and counts.
pub fn alike(one: &str, other: &str) -> bool {
    fn words(text: &str) -> impl Iterator<Item = &str> {
        text.split_whitespace().filter(|word| !is_number(word))
    }
    one == other || words(one).eq(words(other))
}

/// `12`, `97%`, `1h2m`; not `10.32.0.5`, `n3` or `3-east`.
fn is_number(word: &str) -> bool {
    let word = word.trim_end_matches([',', ';', ':', '.', ')']);
    word.starts_with(|c: char| c.is_ascii_digit())
        && word.chars().all(|c| c.is_ascii_digit() || "dhms%".contains(c))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn second(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    #[test]
    fn a_matter_that_lasts_is_said_now_and_then() {
        let start = Instant::now();
        let mut said = LogDedup::default();
        let texts = ["get nodes: refused", "get secrets: timed out"];
        let lines = (0..=3600_u64).step_by(10).filter(|&s| {
            let text = texts[usize::from(s % 20 == 0)];
            said.is_news("KubernetesAway", text, start + second(s))
        });
        assert!((2..=7).contains(&lines.count()));
        assert!(said.over("KubernetesAway") && !said.over("KubernetesAway"));
        // The same is said once, also where it gets older; and again after it was over.
        let mut lines = 0;
        for s in 0..86_400 {
            lines += u32::from(said.is_news("x", &format!("silent for {s}s"), start + second(s)));
        }
        assert_eq!(lines, 1);
        assert!(said.all_over() && !said.all_over());
        assert!(said.is_news("x", "silent for 1s", start));
    }

    #[test]
    fn a_matter_that_comes_and_goes_fills_no_log() {
        let start = Instant::now();
        let mut said = LogDedup::default();
        let (mut begun, mut ended) = (0, 0);
        for s in (0..86_400).step_by(10) {
            begun += u32::from(said.is_news("x", "no answer", start + second(s)));
            ended += u32::from(said.over("x"));
        }
        assert!((144..=154).contains(&begun), "{begun}");
        assert_eq!(begun, ended, "what was said is taken back");
    }

    #[test]
    fn numbers_that_name_something_are_words() {
        assert!(alike("silent for 1h2m, 3 times", "silent for 59s, 12 times"));
        assert!(!alike("node n3 does not answer", "node n4 does not answer"));
        assert!(!alike("route 10.32.0.0/26", "route 10.32.0.64/26"));
    }

    #[test]
    fn a_fight_is_told_once_a_minute_with_all_of_it() {
        let start = Instant::now();
        let mut tally = LogSampler::default();
        let looks = (0..86_400_000).step_by(640).map(|ms| start + Duration::from_millis(ms));
        let told: Vec<usize> = looks.filter_map(|now| tally.add(2, now)).collect();
        assert!((1440..=1450).contains(&told.len()), "{}", told.len());
        assert_eq!(told[0], 2);
        assert_eq!(told.iter().sum::<usize>() + tally.untold, 2 * 135_000);
    }

    proptest! {
        /// However often something is wanted, so many pass and no more.
        #[test]
        fn the_rate_is_bounded(pauses in prop::collection::vec(0u64..9000, 1..400)) {
            const PRICE: Duration = Duration::from_secs(6);
            const BURST: u32 = 20;
            let start = Instant::now();
            let mut budget = TokenBucket::default();
            let (mut now, mut passed) = (start, 0u32);
            for pause in pauses {
                now += Duration::from_millis(pause);
                if let Err(wait) = budget.take(PRICE, BURST, now) {
                    prop_assert!(wait <= PRICE);
                    now += wait;
                    prop_assert!(budget.take(PRICE, BURST, now).is_ok());
                }
                passed += 1;
                let most = BURST + u32::try_from((now - start).as_secs() / PRICE.as_secs()).unwrap();
                prop_assert!(passed <= most, "{} of {}", passed, most);
            }
        }
    }
}
