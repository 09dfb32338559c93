//! Where a list-and-watch stands: what to ask next, and when. Pure.

use std::time::Duration;

use super::super::pace;

/// First pause after a failure.
const START: Duration = Duration::from_millis(250);
/// Between denials at first: a server that has just started denies everything
/// until it has read its roles, and then nothing.
const QUICK: Duration = Duration::from_millis(1300);
/// So long.
const AT_FIRST: Duration = Duration::from_secs(30);
/// How often a resource is asked for that is not served, or not to us; what is not served less
/// often in a large cluster.
const SELDOM: Duration = Duration::from_secs(60);
/// Objects in a page of a list, at most and at least.
const PAGE: u32 = 500;
const SMALL_PAGE: u32 = 30;
/// A page that took less time is followed by a larger one.
const PROMPT: Duration = Duration::from_secs(5);

/// What to ask the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Query {
    /// A page of the list: the first one, or the one after a token. `any`: the
    /// server may answer from its cache.
    List { page: Option<String>, any: bool },
    /// What changed since a resource version.
    Watch { from: String },
    /// Whether the server is at least at the version that is known. One that was restored from
    /// a backup may not be; a watch from its future is accepted, and says nothing.
    Version,
}

/// Why a request was not answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The version or token is not kept any more (410), or not yet known.
    Expired(String),
    /// 403: a rule is missing.
    Forbidden(String),
    /// 404: the resource is not served.
    Absent,
    /// 429 and its like: come back later.
    Busy(String, Duration),
    /// No answer, or one that makes no sense.
    Unavailable(String),
}

/// State of one list-and-watch.
#[derive(Debug, Clone)]
pub(crate) struct Cursor {
    /// Longest pause before jitter.
    longest: Duration,
    /// Resource version up to which everything is known.
    at: Option<String>,
    /// Token of the next page of a list under way.
    page: Option<String>,
    /// Objects in it.
    size: u32,
    /// Some list was complete once: from then on no cache may answer a list,
    /// it could be older than what is known.
    complete: bool,
    failures: u32,
    /// The server was away: it may have been set back.
    doubted: bool,
    /// How many of the last failures, in a row, said 403, and the pauses after them.
    denials: u32,
    denied_for: Duration,
    /// How many failures said 404 since there was something. An outage does not make it more likely
    /// that there is.
    absences: u32,
}

impl Cursor {
    /// Nothing is known; while the server is away, the pauses grow to `longest`.
    pub(crate) fn new(longest: Duration) -> Self {
        Self {
            longest,
            at: None,
            page: None,
            size: PAGE,
            complete: false,
            doubted: false,
            failures: 0,
            denials: 0,
            denied_for: Duration::ZERO,
            absences: 0,
        }
    }

    /// The next request.
    pub(crate) fn ask(&self) -> Query {
        match (&self.at, &self.page) {
            (Some(_), _) if self.doubted => Query::Version,
            (Some(at), _) => Query::Watch { from: at.clone() },
            (None, page) => Query::List { page: page.clone(), any: !self.complete },
        }
    }

    /// A watch ended before its time, as all do if it was the server that went.
    pub(crate) fn broke(&mut self) {
        self.doubted = true;
    }

    /// The newest version that the server has, if it said one; false if it was set back.
    pub(crate) fn newest(&mut self, version: Option<&str>) -> bool {
        self.doubted = false;
        let number = |version: &str| version.parse::<u64>().ok();
        let known = self.at.as_deref().and_then(number);
        version.and_then(number).zip(known).is_none_or(|(newest, known)| newest >= known)
    }

    /// How many objects to ask for in a page.
    pub(crate) fn size(&self) -> u32 {
        self.size
    }

    /// A page took so long; `None`: it has not come in time. Over a slow link one of that size
    /// never would.
    pub(crate) fn took(&mut self, time: Option<Duration>) {
        self.size = match time {
            None => (self.size / 4).max(SMALL_PAGE),
            Some(time) if time < PROMPT => (self.size * 4).min(PAGE),
            Some(_) => self.size,
        };
    }

    /// A page has come; true if it was the last.
    pub(crate) fn page(&mut self, version: &str, next: Option<&str>) -> bool {
        self.answered();
        self.page = next.filter(|token| !token.is_empty()).map(str::to_owned);
        if self.page.is_none() {
            self.at = Some(version.to_owned());
            (self.complete, self.doubted) = (true, false);
        }
        self.page.is_none()
    }

    /// The watch speaks: everything up to this version is known.
    pub(crate) fn seen(&mut self, version: &str) {
        self.answered();
        if !version.is_empty() {
            self.at = Some(version.to_owned());
        }
    }

    fn answered(&mut self) {
        (self.failures, self.absences) = (0, 0);
        (self.denials, self.denied_for) = (0, Duration::ZERO);
    }

    /// A request failed; how long to wait. `random` in 0..1 spreads many nodes, of which
    /// there are `crowd`.
    pub(crate) fn failed(&mut self, failure: &Failure, crowd: usize, random: f64) -> Duration {
        self.pause_after(failure, crowd, random).max(pace::back(crowd, random))
    }

    fn pause_after(&mut self, failure: &Failure, crowd: usize, random: f64) -> Duration {
        let jitter = 0.5 + random.clamp(0.0, 1.0);
        self.doubted |= matches!(failure, Failure::Unavailable(_));
        if matches!(failure, Failure::Expired(_) | Failure::Absent) {
            (self.at, self.page) = (None, None);
            // No cache twice: it might be what is too old.
            self.complete = true;
        }
        self.failures = self.failures.saturating_add(1);
        if !matches!(failure, Failure::Forbidden(_)) {
            (self.denials, self.denied_for) = (0, Duration::ZERO);
        }
        match failure {
            Failure::Forbidden(_) => self.denied().mul_f64(jitter),
            Failure::Absent => self.absent(crowd).mul_f64(jitter),
            Failure::Busy(_, pause) => (*pause).max(self.pause()).mul_f64(0.5 + jitter),
            Failure::Expired(_) if self.failures == 1 => Duration::ZERO,
            Failure::Expired(_) | Failure::Unavailable(_) => self.pause().mul_f64(jitter),
        }
    }

    /// Seldom is for the server that keeps denying.
    fn denied(&mut self) -> Duration {
        self.denials = self.denials.saturating_add(1);
        let slow = if self.denied_for < AT_FIRST { QUICK } else { self.denied_for / 8 };
        let pause = doubled(self.denials).min(slow.max(QUICK)).min(SELDOM);
        self.denied_for = self.denied_for.saturating_add(pause);
        pause
    }

    /// A proxy may say so while the server starts: it is soon asked again. Most clusters never
    /// have it: then seldom, and all agents together make no more than some requests a second.
    fn absent(&mut self, crowd: usize) -> Duration {
        self.absences = self.absences.saturating_add(1);
        doubled(self.absences.saturating_mul(2)).min(SELDOM.max(pace::round(crowd)))
    }

    fn pause(&self) -> Duration {
        doubled(self.failures).min(self.longest)
    }
}

/// Twice as long with each time in a row.
fn doubled(times: u32) -> Duration {
    START.saturating_mul(1 << times.saturating_sub(1).min(16))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    const CAP: Duration = Duration::from_secs(15);

    fn list(page: Option<&str>, any: bool) -> Query {
        Query::List { page: page.map(str::to_owned), any }
    }

    fn watch(from: &str) -> Query {
        Query::Watch { from: from.to_owned() }
    }

    #[test]
    fn pages_then_watch() {
        let mut cursor = Cursor::new(CAP);
        assert_eq!(cursor.ask(), list(None, true));
        assert!(!cursor.page("7", Some("t")));
        assert_eq!(cursor.ask(), list(Some("t"), true));
        assert!(cursor.page("7", Some("")));
        assert_eq!(cursor.ask(), watch("7"));
        cursor.seen("9");
        cursor.seen("");
        assert_eq!(cursor.ask(), watch("9"));
    }

    #[test]
    fn pages_that_do_not_come_in_time_are_followed_by_smaller_ones() {
        // 40 kB/s, and 8 kB for a pod: so many come within 45 s.
        let mut cursor = Cursor::new(CAP);
        let (mut tries, mut left) = (0, 2000);
        while left > 0 {
            tries += 1;
            assert!(tries < 30, "{left} pods never come");
            let time = Duration::from_millis(u64::from(cursor.size()) * 200);
            let came = time < Duration::from_secs(45);
            left -= if came { cursor.size().min(left) } else { 0 };
            cursor.took(came.then_some(time));
        }
        (0..9).for_each(|_| cursor.took(None));
        assert_eq!(cursor.size(), SMALL_PAGE);
        (0..9).for_each(|_| cursor.took(Some(Duration::ZERO)));
        assert_eq!(cursor.size(), PAGE, "the server was only busy");
    }

    #[test]
    fn an_outage_is_resumed_and_only_expiry_lists_again() {
        let mut cursor = Cursor::new(CAP);
        cursor.page("7", None);
        for failure in [
            Failure::Unavailable("connection refused".into()),
            Failure::Busy("slow down".into(), Duration::from_secs(1)),
            Failure::Forbidden("no".into()),
        ] {
            assert!(cursor.failed(&failure, 0, 0.5) > Duration::ZERO);
            if cursor.ask() == Query::Version {
                assert!(cursor.newest(Some("7")));
            }
            assert_eq!(cursor.ask(), watch("7"), "{failure:?}");
        }
        cursor.seen("8");
        assert_eq!(cursor.failed(&Failure::Expired("gone".into()), 0, 0.5), Duration::ZERO);
        assert_eq!(cursor.ask(), list(None, false));
        // A token that expires between pages begins anew, but not in a tight loop.
        cursor.page("9", Some("t"));
        cursor.failed(&Failure::Expired("gone".into()), 0, 0.5);
        assert!(cursor.failed(&Failure::Expired("gone".into()), 0, 0.5) > Duration::ZERO);
        assert_eq!(cursor.ask(), list(None, false));
    }

    #[test]
    fn a_server_that_was_set_back_is_noticed() {
        let mut cursor = Cursor::new(CAP);
        cursor.page("700", None);
        cursor.failed(&Failure::Unavailable("connection refused".into()), 0, 0.5);
        assert_eq!(cursor.ask(), Query::Version);
        assert!(!cursor.newest(Some("80")));
        cursor.failed(&Failure::Expired("set back".into()), 0, 0.5);
        assert_eq!(cursor.ask(), list(None, false));
        cursor.page("80", None);
        assert_eq!(cursor.ask(), watch("80"));
        // A watch that broke may be all that is seen of it. Once asked is enough.
        cursor.broke();
        assert_eq!(cursor.ask(), Query::Version);
        assert!(cursor.newest(Some("80")));
        assert_eq!(cursor.ask(), watch("80"));
        // A server that does not say is taken at its word.
        cursor.broke();
        assert!(cursor.newest(None));
        assert_eq!(cursor.ask(), watch("80"));
    }

    #[test]
    fn pauses_grow_and_are_bounded() {
        let mut cursor = Cursor::new(CAP);
        let away = Failure::Unavailable("x".into());
        let mut last = Duration::ZERO;
        for _ in 0..40 {
            let pause = cursor.failed(&away, 0, 0.5);
            assert!(pause >= last && pause <= CAP);
            last = pause;
        }
        assert_eq!(last, CAP);
        cursor.seen("1");
        assert_eq!(cursor.failed(&away, 0, 0.5), START);
    }

    #[test]
    fn what_is_not_served_is_soon_asked_for_again_and_then_seldom() {
        let mut cursor = Cursor::new(CAP);
        cursor.page("7", None);
        for _ in 0..20 {
            cursor.failed(&Failure::Unavailable("x".into()), 0, 0.5);
        }
        let pauses = [(); 6].map(|()| cursor.failed(&Failure::Absent, 0, 0.5));
        assert!(pauses[0] < Duration::from_secs(1), "{pauses:?}");
        assert!(pauses.is_sorted() && pauses[5] == SELDOM, "{pauses:?}");
        assert_eq!(cursor.ask(), list(None, false));
        // An outage changes nothing about that.
        cursor.failed(&Failure::Unavailable("x".into()), 0, 0.5);
        assert_eq!(cursor.failed(&Failure::Absent, 0, 0.5), SELDOM);
        // Thousands of agents ask for two versions each.
        let ask = |_, _| cursor.failed(&Failure::Absent, 5000, 0.5);
        let pause = (0..9).fold(Duration::ZERO, ask);
        assert!(2.0 * 5000.0 / pause.as_secs_f64() <= 20.0, "{pause:?}");
        // Where there was something, it is soon asked for again, also by a server that has just
        // started and denied everything.
        cursor.page("8", None);
        for _ in 0..9 {
            cursor.failed(&Failure::Forbidden("no".into()), 0, 0.5);
        }
        assert!(cursor.failed(&Failure::Absent, 0, 0.5) < Duration::from_secs(1));
    }

    #[test]
    fn denials_are_asked_about_often_at_first() {
        let denied = Failure::Forbidden("no".into());
        let mut cursor = Cursor::new(CAP);
        // However long it was away: its first denial may be over in a moment.
        for _ in 0..20 {
            cursor.failed(&Failure::Unavailable("x".into()), 0, 0.5);
        }
        assert_eq!(cursor.failed(&denied, 0, 0.5), START);
        let (mut passed, mut asked) = (START, 1);
        while passed < Duration::from_secs(30) {
            let latest = cursor.clone().failed(&denied, 0, 1.0);
            assert!(latest <= Duration::from_secs(2), "{latest:?} after {passed:?}");
            passed += cursor.failed(&denied, 0, 0.5);
            asked += 1;
        }
        assert!(asked < 40, "{asked} requests");
        // A role that comes late is still noticed soon; one that never does costs little.
        let mut last = cursor.failed(&denied, 0, 0.5);
        assert!(last <= Duration::from_secs(5), "{last:?}");
        while passed < Duration::from_secs(3600) {
            last = cursor.failed(&denied, 0, 0.5);
            (passed, asked) = (passed + last, asked + 1);
        }
        assert_eq!(last, SELDOM);
        assert!(asked < 150, "{asked} requests in an hour");
        cursor.seen("1");
        assert_eq!(cursor.failed(&denied, 0, 0.5), START);
    }

    /// Requests in each second after the server is back from an outage of so many seconds,
    /// by agents that all watched one collection; what they had seen may be forgotten.
    fn return_of(agents: usize, crowd: usize, outage: f64, forgotten: bool) -> Vec<usize> {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut seconds = vec![0; 120];
        for _ in 0..agents {
            let mut cursor = Cursor::new(CAP);
            cursor.page("7", None);
            let mut at = pace::back(crowd, rng.random()).as_secs_f64();
            let mut ask = |at: f64| seconds[(at - outage) as usize] += 1;
            while at < outage {
                let pause =
                    cursor.failed(&Failure::Unavailable("refused".into()), crowd, rng.random());
                at += pause.as_secs_f64();
            }
            // The version, and the watch.
            ask(at);
            ask(at);
            if forgotten {
                let expired = Failure::Expired("too old".into());
                ask(at + cursor.failed(&expired, crowd, rng.random()).as_secs_f64());
            }
        }
        seconds
    }

    #[test]
    fn five_thousand_agents_do_not_come_back_at_once() {
        for (outage, forgotten) in [(0.0, false), (0.0, true), (3.0, false), (300.0, true)] {
            let peak = |crowd| {
                let seconds = return_of(5000, crowd, outage, forgotten);
                let last = seconds.iter().rposition(|count| *count > 0).unwrap_or(0);
                (seconds.into_iter().max().unwrap_or(0), last)
            };
            let ((alone, _), (most, last)) = (peak(0), peak(5000));
            println!(
                "after {outage} s, forgotten: {forgotten}: at most {most} a second for {last} s; \
                 {alone} if nobody knew of the others"
            );
            assert!(most <= 900, "{most} in one second");
            assert!(last <= 45, "the last after {last} s");
        }
        // Few have nothing to wait for.
        assert!(pace::back(5, 1.0) <= Duration::from_millis(20));
    }
}
