//! State machine of a list-and-watch: decides which request to send next, and when. Does no I/O.

use std::time::Duration;

use super::super::{AuthProblem, timing};

const INITIAL_WATCH_BACKOFF: Duration = Duration::from_millis(250);
/// Retry interval for a list or watch that has only just begun to get 403 responses. A server that
/// has just started denies all requests until it has loaded its RBAC roles, and then denies none.
const FAST_RETRY_INTERVAL: Duration = Duration::from_millis(1300);
/// How long 403 responses are retried at `FAST_RETRY_INTERVAL`.
const FAST_RETRY_PERIOD: Duration = Duration::from_secs(30);
/// Retry interval for a resource that is not served or is forbidden. In a large cluster, a resource
/// that is not served is retried less often.
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of objects per page of a list.
const MAX_PAGE_SIZE: u32 = 500;
/// Minimum number of objects per page, unless the objects are too large for it.
const MIN_PAGE_SIZE: u32 = 30;
/// Maximum size of a page with several objects. It bounds the memory that large objects can take.
pub(super) const MAX_PAGE_BYTES: u64 = 32 << 20;
/// The factor by which the page size shrinks and grows.
const PAGE_SIZE_STEP: u32 = 4;
/// Response time for one page of a list below which the page size is increased.
const FAST_PAGE_LATENCY: Duration = Duration::from_secs(5);

/// The next request to send to the API server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Query {
    /// One page of the list: the first, or the one after a continue token. If `any` is true, the
    /// server may respond from its cache.
    List { page: Option<String>, any: bool },
    /// Watch for changes since a resource version.
    Watch { from: String },
    /// Check that the server has reached the last known resource version. A server that was
    /// restored from a backup may not have. It would accept a watch from that future version, and
    /// send no events.
    Version,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The resource version or continue token has expired (410), or is ahead of the server.
    Expired(String),
    /// 403: an RBAC rule is missing.
    Forbidden(String),
    /// 404: the resource is not served.
    Absent,
    /// 429 or a similar response: retry after the given delay.
    Busy(String, Duration),
    /// No response, or an unusable one.
    Unavailable(String, Option<AuthProblem>),
}

impl Failure {
    /// Returns the cause if the agent or the server has failed to authenticate.
    pub fn auth_problem(&self) -> Option<AuthProblem> {
        match self {
            Self::Unavailable(_, problem) => *problem,
            _ => None,
        }
    }
}

/// The position and retry state of the list-and-watch of one API collection.
#[derive(Debug, Clone)]
pub(crate) struct Cursor {
    /// Maximum backoff, before jitter.
    max_backoff: Duration,
    /// Resource version up to which all changes have been received.
    resource_version: Option<String>,
    /// Continue token for the next page of a list in progress.
    continue_token: Option<String>,
    /// Number of objects to request per page.
    page_size: u32,
    /// Whether the current list has turned out too large for one response.
    needs_pages: bool,
    /// Whether a list has ever completed. After that, lists must bypass the server's cache, which
    /// could be older than the known state.
    complete: bool,
    failures: u32,
    /// Set after an outage, during which the server may have been rolled back.
    needs_version_check: bool,
    /// Number of consecutive 403 failures, and the total backoff after them.
    denials: u32,
    denied_for: Duration,
    /// Number of 404 failures since the resource last existed. An outage does not reset it, because
    /// it does not make the resource more likely to exist.
    absences: u32,
}

impl Cursor {
    /// Creates a cursor with no position. While the server is down, the backoff grows to
    /// `max_backoff`.
    pub(crate) fn new(max_backoff: Duration) -> Self {
        Self {
            max_backoff,
            resource_version: None,
            continue_token: None,
            page_size: MAX_PAGE_SIZE,
            needs_pages: false,
            complete: false,
            needs_version_check: false,
            failures: 0,
            denials: 0,
            denied_for: Duration::ZERO,
            absences: 0,
        }
    }

    /// Returns the next list or watch request to send.
    pub(crate) fn next_query(&self) -> Query {
        match (&self.resource_version, &self.continue_token) {
            (Some(_), _) if self.needs_version_check => Query::Version,
            (Some(at), _) => Query::Watch { from: at.clone() },
            (None, page) => Query::List { page: page.clone(), any: !self.complete },
        }
    }

    /// Records that a watch ended early, as all watches do when the server goes down.
    pub(crate) fn record_interruption(&mut self) {
        self.needs_version_check = true;
    }

    /// Compares the server's latest resource version, if it reported one, with the known position.
    /// Returns false if the server was rolled back.
    pub(crate) fn check_server_version(&mut self, version: Option<&str>) -> bool {
        self.needs_version_check = false;
        let number = |version: &str| version.parse::<u64>().ok();
        let known = self.resource_version.as_deref().and_then(number);
        version.and_then(number).zip(known).is_none_or(|(newest, known)| newest >= known)
    }

    /// Returns the number of objects to request per page.
    pub(crate) fn page_size(&self) -> u32 {
        self.page_size
    }

    /// Returns true if even a collection that is normally small must be listed in pages.
    pub(crate) fn needs_pages(&self) -> bool {
        self.needs_pages
    }

    /// Returns the size at which a response is abandoned. A single object is always read.
    pub(crate) fn max_page_bytes(&self) -> u64 {
        if self.needs_pages && self.page_size == 1 { u64::MAX } else { MAX_PAGE_BYTES }
    }

    /// Shrinks the pages because the server has not begun to respond in time.
    pub(crate) fn record_slow_page(&mut self) {
        let floor = self.page_size.min(MIN_PAGE_SIZE);
        self.page_size = (self.page_size / PAGE_SIZE_STEP).max(floor);
    }

    /// Shrinks the pages because a response was too large for the memory limit, or for a slow link.
    pub(crate) fn record_oversized_page(&mut self) {
        self.needs_pages = true;
        self.page_size = (self.page_size / PAGE_SIZE_STEP).max(1);
    }

    /// Grows the pages if the last one was quick and small.
    pub(crate) fn record_page_cost(&mut self, time: Duration, bytes: u64) {
        if time < FAST_PAGE_LATENCY && bytes < MAX_PAGE_BYTES / u64::from(PAGE_SIZE_STEP) {
            self.page_size = (self.page_size * PAGE_SIZE_STEP).min(MAX_PAGE_SIZE);
        }
    }

    /// Records a received page. Returns true if it was the last one.
    pub(crate) fn record_page(&mut self, version: &str, next: Option<&str>) -> bool {
        self.reset_failures();
        self.continue_token = next.filter(|token| !token.is_empty()).map(str::to_owned);
        if self.continue_token.is_none() {
            self.resource_version = Some(version.to_owned());
            (self.complete, self.needs_version_check) = (true, false);
            self.needs_pages = false;
        }
        self.continue_token.is_none()
    }

    /// Records a watch event: all changes up to `version` have been received.
    pub(crate) fn record_event(&mut self, version: &str) {
        self.reset_failures();
        if !version.is_empty() {
            self.resource_version = Some(version.to_owned());
        }
    }

    /// Forgets the position, so that a new list follows.
    pub(crate) fn restart_list(&mut self) {
        (self.resource_version, self.continue_token) = (None, None);
        // Bypass the cache next time, because it may be the source of the stale version.
        self.complete = true;
    }

    fn reset_failures(&mut self) {
        (self.failures, self.absences) = (0, 0);
        (self.denials, self.denied_for) = (0, Duration::ZERO);
    }

    /// Records a failure and returns the backoff. `random`, in 0..1, staggers the retries of the
    /// `agents` nodes.
    pub(crate) fn record_failure(
        &mut self,
        failure: &Failure,
        agents: usize,
        random: f64,
    ) -> Duration {
        self.backoff_for(failure, agents, random).max(timing::reconnect_delay(agents, random))
    }

    fn backoff_for(&mut self, failure: &Failure, agents: usize, random: f64) -> Duration {
        let jitter = 0.5 + random.clamp(0.0, 1.0);
        self.needs_version_check |= matches!(failure, Failure::Unavailable(..));
        if matches!(failure, Failure::Expired(_) | Failure::Absent) {
            self.restart_list();
        }
        self.failures = self.failures.saturating_add(1);
        if !matches!(failure, Failure::Forbidden(_)) {
            (self.denials, self.denied_for) = (0, Duration::ZERO);
        }
        match failure {
            Failure::Forbidden(_) => self.forbidden_backoff().mul_f64(jitter),
            Failure::Absent => self.not_found_backoff(agents).mul_f64(jitter),
            Failure::Busy(_, delay) => (*delay).max(self.outage_backoff()).mul_f64(0.5 + jitter),
            Failure::Expired(_) if self.failures == 1 => Duration::ZERO,
            Failure::Expired(_) | Failure::Unavailable(..) => self.outage_backoff().mul_f64(jitter),
        }
    }

    /// Returns the backoff after a 403. It gets long only if the server keeps denying the request.
    fn forbidden_backoff(&mut self) -> Duration {
        self.denials = self.denials.saturating_add(1);
        let slow = if self.denied_for < FAST_RETRY_PERIOD {
            FAST_RETRY_INTERVAL
        } else {
            self.denied_for / 8
        };
        let delay = exponential_backoff(self.denials)
            .min(slow.max(FAST_RETRY_INTERVAL))
            .min(SLOW_RETRY_INTERVAL);
        self.denied_for = self.denied_for.saturating_add(delay);
        delay
    }

    /// Returns the backoff after a 404. A proxy may return 404 while the server starts, so the
    /// first retries are quick. But most clusters never have the resource, so retries then slow
    /// down until all agents together send only a few requests per second.
    fn not_found_backoff(&mut self, agents: usize) -> Duration {
        self.absences = self.absences.saturating_add(1);
        exponential_backoff(self.absences.saturating_mul(2))
            .min(SLOW_RETRY_INTERVAL.max(timing::poll_interval(agents)))
    }

    fn outage_backoff(&self) -> Duration {
        exponential_backoff(self.failures).min(self.max_backoff)
    }
}

/// Returns a backoff that doubles with each consecutive failure.
fn exponential_backoff(times: u32) -> Duration {
    INITIAL_WATCH_BACKOFF.saturating_mul(1 << times.saturating_sub(1).min(16))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const MAX_WATCH_BACKOFF: Duration = Duration::from_secs(15);

    fn list(page: Option<&str>, any: bool) -> Query {
        Query::List { page: page.map(str::to_owned), any }
    }

    fn watch(from: &str) -> Query {
        Query::Watch { from: from.to_owned() }
    }

    #[test]
    fn pages_then_watch() {
        let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
        assert_eq!(cursor.next_query(), list(None, true));
        assert!(!cursor.record_page("7", Some("t")));
        assert_eq!(cursor.next_query(), list(Some("t"), true));
        assert!(cursor.record_page("7", Some("")));
        assert_eq!(cursor.next_query(), watch("7"));
        cursor.record_event("9");
        cursor.record_event("");
        assert_eq!(cursor.next_query(), watch("9"));
    }

    #[test]
    fn page_size_shrinks_after_a_timeout() {
        // Simulates a 40 kB/s link and 8 kB per pod, with a 45 s timeout per page.
        let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
        let (mut tries, mut left) = (0, 2000);
        while left > 0 {
            tries += 1;
            assert!(tries < 30, "{left} pods never arrive");
            let time = Duration::from_millis(u64::from(cursor.page_size()) * 200);
            let arrived = time < Duration::from_secs(45);
            left -= if arrived { cursor.page_size().min(left) } else { 0 };
            match arrived {
                true => cursor.record_page_cost(time, 0),
                false => cursor.record_slow_page(),
            }
        }
        (0..9).for_each(|_| cursor.record_slow_page());
        assert_eq!(cursor.page_size(), MIN_PAGE_SIZE);
        (0..9).for_each(|_| cursor.record_page_cost(Duration::ZERO, 0));
        assert_eq!(cursor.page_size(), MAX_PAGE_SIZE, "the server was only busy");
    }

    #[test]
    fn an_outage_is_resumed_and_only_expiry_lists_again() {
        let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
        cursor.record_page("7", None);
        for failure in [
            Failure::Unavailable("connection refused".into(), None),
            Failure::Busy("slow down".into(), Duration::from_secs(1)),
            Failure::Forbidden("no".into()),
        ] {
            assert!(cursor.record_failure(&failure, 0, 0.5) > Duration::ZERO);
            if cursor.next_query() == Query::Version {
                assert!(cursor.check_server_version(Some("7")));
            }
            assert_eq!(cursor.next_query(), watch("7"), "{failure:?}");
        }
        cursor.record_event("8");
        assert_eq!(cursor.record_failure(&Failure::Expired("gone".into()), 0, 0.5), Duration::ZERO);
        assert_eq!(cursor.next_query(), list(None, false));
        // If a continue token expires between pages, the list restarts, but not in a tight loop.
        cursor.record_page("9", Some("t"));
        cursor.record_failure(&Failure::Expired("gone".into()), 0, 0.5);
        assert!(cursor.record_failure(&Failure::Expired("gone".into()), 0, 0.5) > Duration::ZERO);
        assert_eq!(cursor.next_query(), list(None, false));
    }

    #[test]
    fn a_server_rollback_is_detected() {
        let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
        cursor.record_page("700", None);
        cursor.record_failure(&Failure::Unavailable("connection refused".into(), None), 0, 0.5);
        assert_eq!(cursor.next_query(), Query::Version);
        assert!(!cursor.check_server_version(Some("80")));
        cursor.record_failure(&Failure::Expired("set back".into()), 0, 0.5);
        assert_eq!(cursor.next_query(), list(None, false));
        cursor.record_page("80", None);
        assert_eq!(cursor.next_query(), watch("80"));
        // An interrupted watch may be the only sign of a rollback. One check is enough.
        cursor.record_interruption();
        assert_eq!(cursor.next_query(), Query::Version);
        assert!(cursor.check_server_version(Some("80")));
        assert_eq!(cursor.next_query(), watch("80"));
        // If the server reports no version, assume that there was no rollback.
        cursor.record_interruption();
        assert!(cursor.check_server_version(None));
        assert_eq!(cursor.next_query(), watch("80"));
    }

    #[test]
    fn backoff_grows_and_is_bounded() {
        let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
        let outage = Failure::Unavailable("x".into(), None);
        let mut last = Duration::ZERO;
        for _ in 0..40 {
            let delay = cursor.record_failure(&outage, 0, 0.5);
            assert!(delay >= last && delay <= MAX_WATCH_BACKOFF);
            last = delay;
        }
        assert_eq!(last, MAX_WATCH_BACKOFF);
        cursor.record_event("1");
        assert_eq!(cursor.record_failure(&outage, 0, 0.5), INITIAL_WATCH_BACKOFF);
    }

    #[test]
    fn a_404_is_retried_quickly_at_first_and_then_rarely() {
        let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
        cursor.record_page("7", None);
        for _ in 0..20 {
            cursor.record_failure(&Failure::Unavailable("x".into(), None), 0, 0.5);
        }
        let delays = [(); 6].map(|()| cursor.record_failure(&Failure::Absent, 0, 0.5));
        assert!(delays[0] < Duration::from_secs(1), "{delays:?}");
        assert!(delays.is_sorted() && delays[5] == SLOW_RETRY_INTERVAL, "{delays:?}");
        assert_eq!(cursor.next_query(), list(None, false));
        // An outage does not reset the backoff.
        cursor.record_failure(&Failure::Unavailable("x".into(), None), 0, 0.5);
        assert_eq!(cursor.record_failure(&Failure::Absent, 0, 0.5), SLOW_RETRY_INTERVAL);
        // Thousands of agents each request two API versions.
        let retry = |_, _| cursor.record_failure(&Failure::Absent, 5000, 0.5);
        let delay = (0..9).fold(Duration::ZERO, retry);
        assert!(2.0 * 5000.0 / delay.as_secs_f64() <= 20.0, "{delay:?}");
        // A resource that existed before is retried quickly, even after a server that has just
        // started denied every request.
        cursor.record_page("8", None);
        for _ in 0..9 {
            cursor.record_failure(&Failure::Forbidden("no".into()), 0, 0.5);
        }
        assert!(cursor.record_failure(&Failure::Absent, 0, 0.5) < Duration::from_secs(1));
    }

    #[test]
    fn denials_are_retried_quickly_at_first() {
        let denied = Failure::Forbidden("no".into());
        let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
        // However long the outage was, the first denial after it may clear in a moment.
        for _ in 0..20 {
            cursor.record_failure(&Failure::Unavailable("x".into(), None), 0, 0.5);
        }
        assert_eq!(cursor.record_failure(&denied, 0, 0.5), INITIAL_WATCH_BACKOFF);
        let (mut elapsed, mut requests) = (INITIAL_WATCH_BACKOFF, 1);
        while elapsed < Duration::from_secs(30) {
            let latest = cursor.clone().record_failure(&denied, 0, 1.0);
            assert!(latest <= Duration::from_secs(2), "{latest:?} after {elapsed:?}");
            elapsed += cursor.record_failure(&denied, 0, 0.5);
            requests += 1;
        }
        assert!(requests < 40, "{requests} requests");
        // A role that is granted late is still noticed soon, and one that is never granted costs
        // few requests.
        let mut last = cursor.record_failure(&denied, 0, 0.5);
        assert!(last <= Duration::from_secs(5), "{last:?}");
        while elapsed < Duration::from_secs(3600) {
            last = cursor.record_failure(&denied, 0, 0.5);
            (elapsed, requests) = (elapsed + last, requests + 1);
        }
        assert_eq!(last, SLOW_RETRY_INTERVAL);
        assert!(requests < 150, "{requests} requests in an hour");
        cursor.record_event("1");
        assert_eq!(cursor.record_failure(&denied, 0, 0.5), INITIAL_WATCH_BACKOFF);
    }

    /// Returns the number of requests in each second after an outage of `outage` seconds, for
    /// `agents` that all watched one collection. `known_agents` is the cluster size that they
    /// assume. If `expired_version` is true, they must list again.
    fn requests_after_outage(
        agents: usize,
        known_agents: usize,
        outage: f64,
        expired_version: bool,
    ) -> Vec<usize> {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut seconds = vec![0; 120];
        for _ in 0..agents {
            let mut cursor = Cursor::new(MAX_WATCH_BACKOFF);
            cursor.record_page("7", None);
            let mut at = timing::reconnect_delay(known_agents, rng.random()).as_secs_f64();
            let mut send = |at: f64| seconds[(at - outage) as usize] += 1;
            while at < outage {
                let delay = cursor.record_failure(
                    &Failure::Unavailable("refused".into(), None),
                    known_agents,
                    rng.random(),
                );
                at += delay.as_secs_f64();
            }
            // The version check, then the watch.
            send(at);
            send(at);
            if expired_version {
                let expired = Failure::Expired("too old".into());
                send(
                    at + cursor.record_failure(&expired, known_agents, rng.random()).as_secs_f64(),
                );
            }
        }
        seconds
    }

    #[test]
    fn five_thousand_agents_do_not_reconnect_at_once() {
        for (outage, expired_version) in [(0.0, false), (0.0, true), (3.0, false), (300.0, true)] {
            let peak = |agents| {
                let seconds = requests_after_outage(5000, agents, outage, expired_version);
                let last = seconds.iter().rposition(|count| *count > 0).unwrap_or(0);
                (seconds.into_iter().max().unwrap_or(0), last)
            };
            let ((unstaggered, _), (most, last)) = (peak(0), peak(5000));
            println!(
                "after {outage} s, version expired: {expired_version}: at most {most} requests \
                 per second for {last} s; {unstaggered} without staggering"
            );
            assert!(most <= 900, "{most} in one second");
            assert!(last <= 45, "the last after {last} s");
        }
        // A small cluster has almost no delay.
        assert!(timing::reconnect_delay(5, 1.0) <= Duration::from_millis(20));
    }
}
