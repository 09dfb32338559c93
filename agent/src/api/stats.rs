//! What the endpoint counts about itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use super::pending::Pending;
use weft_host::lock;

/// Upper bounds of the latency buckets, seconds.
pub const BUCKETS: [f64; 15] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 20.0];

/// Counters of the endpoint; shared by its listeners.
#[derive(Debug, Default)]
pub struct ApiStats {
    now: Mutex<StatsSnapshot>,
    /// Set by the listener that takes claims.
    pub(super) pending: OnceLock<Arc<Pending>>,
}

/// How long something took.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Histogram {
    /// Counts up to each bound of [`BUCKETS`], cumulative; the last is all.
    pub cumulative: [u64; BUCKETS.len() + 1],
    /// Sum of all.
    pub sum: Duration,
}

/// All counters at one moment.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StatsSnapshot {
    /// By route, method, status code.
    pub requests: BTreeMap<(&'static str, &'static str, u16), u64>,
    /// By reason: what was turned away before any route saw it.
    pub refused: BTreeMap<&'static str, u64>,
    /// CNI ADD.
    pub add: Histogram,
    /// CNI DEL.
    pub del: Histogram,
    /// Open connections.
    pub connections: u64,
    /// Claims that go on after their callers were answered.
    pub claims: usize,
}

impl Histogram {
    fn record(&mut self, took: Duration) {
        let bounds = BUCKETS.into_iter().chain([f64::INFINITY]);
        for (count, bound) in self.cumulative.iter_mut().zip(bounds) {
            *count += u64::from(took.as_secs_f64() <= bound);
        }
        self.sum = self.sum.saturating_add(took);
    }
}

impl ApiStats {
    /// One request was answered.
    pub(crate) fn answered(
        &self,
        route: &'static str,
        method: &'static str,
        code: u16,
        took: Duration,
    ) {
        let mut now = lock(&self.now);
        *now.requests.entry((route, method, code)).or_default() += 1;
        match (route, method) {
            ("/v1/attachments", "POST") => now.add.record(took),
            ("/v1/attachments", "DELETE") => now.del.record(took),
            _ => {}
        }
    }

    /// Something was turned away.
    pub(crate) fn refused(&self, reason: &'static str) {
        *lock(&self.now).refused.entry(reason).or_default() += 1;
    }

    pub(super) fn opened(&self) {
        lock(&self.now).connections += 1;
    }

    pub(super) fn closed(&self) {
        lock(&self.now).connections -= 1;
    }

    /// All counters now.
    pub fn snapshot(&self) -> StatsSnapshot {
        let claims = self.pending.get().map_or(0, |pending| pending.count());
        StatsSnapshot { claims, ..lock(&self.now).clone() }
    }
}

/// The route of a path, from a fixed set: what a client types must not grow the metrics.
pub(super) fn route_of(path: &str) -> &'static str {
    const ROUTES: &[&str] = &[
        "/v1/attachments",
        "/v1/gc",
        "/v1/ready",
        "/v1/status",
        "/v1/config",
        "/v1/peers",
        "/v1/ranges",
        "/v1/recover",
        "/v1/diagnose",
        "/v1/takeover",
        "/v1/network",
        "/v1/node",
        "/v1/flows",
        "/ip",
        "/ipinfo",
        "/ring",
        "/peer",
        "/connect",
        "/forget",
        "/expose",
        "/status",
        "/report",
        "/metrics",
        "/healthz",
        "/readyz",
    ];
    ROUTES
        .iter()
        .find(|route| {
            path.strip_prefix(**route).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        })
        .unwrap_or(&"other")
}

/// The method, from a fixed set.
pub(super) fn method_of(method: &axum::http::Method) -> &'static str {
    ["GET", "POST", "PUT", "DELETE", "HEAD"]
        .into_iter()
        .find(|known| method.as_str() == *known)
        .unwrap_or("other")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_come_from_a_fixed_set() {
        assert_eq!(route_of("/ip/abc"), "/ip");
        assert_eq!(route_of("/ipinfo/tracker"), "/ipinfo");
        assert_eq!(route_of("/v1/attachments/a/b"), "/v1/attachments");
        assert_eq!(route_of("/ipx"), "other");
        assert_eq!(route_of("/"), "other");
    }

    #[test]
    fn histogram_is_cumulative() {
        let stats = ApiStats::default();
        for ms in [0, 3, 40, 60_000] {
            stats.answered("/v1/attachments", "POST", 200, Duration::from_millis(ms));
        }
        let add = stats.snapshot().add;
        assert_eq!((add.cumulative[0], add.cumulative[3], add.cumulative[6]), (1, 2, 3));
        assert_eq!(add.cumulative.last(), Some(&4));
        assert_eq!(add.sum, Duration::from_millis(60_043));
    }
}
