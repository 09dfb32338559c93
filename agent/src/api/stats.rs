//! Metrics about the HTTP API itself.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use super::pending_claims::PendingClaims;
use weft_host::lock;

/// Upper bounds of the latency histogram buckets, in seconds.
pub const LATENCY_BUCKETS: [f64; 15] =
    [0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 20.0];

/// Counters of the HTTP API, shared by all its listeners.
#[derive(Debug, Default)]
pub struct ApiStats {
    counters: Mutex<StatsSnapshot>,
    /// Set by the listener that accepts claims.
    pub(super) pending: OnceLock<Arc<PendingClaims>>,
}

/// A latency histogram.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Histogram {
    /// Cumulative count for each bound in [`LATENCY_BUCKETS`]. The last element is the total count.
    pub cumulative: [u64; LATENCY_BUCKETS.len() + 1],
    /// Sum of all recorded durations.
    pub sum: Duration,
}

/// The values of all counters at one point in time.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StatsSnapshot {
    /// Number of requests by route, method and status code.
    pub requests: BTreeMap<(&'static str, &'static str, u16), u64>,
    /// Number of requests and connections that were rejected, or abandoned by the client, by
    /// reason.
    pub rejected: BTreeMap<&'static str, u64>,
    /// Latency of CNI ADD.
    pub add: Histogram,
    /// Latency of CNI DEL.
    pub del: Histogram,
    /// Number of open connections.
    pub connections: u64,
    /// Number of address claims that are being retried in the background.
    pub claims: usize,
}

impl Histogram {
    fn record(&mut self, elapsed: Duration) {
        let bounds = LATENCY_BUCKETS.into_iter().chain([f64::INFINITY]);
        for (count, bound) in self.cumulative.iter_mut().zip(bounds) {
            *count += u64::from(elapsed.as_secs_f64() <= bound);
        }
        self.sum = self.sum.saturating_add(elapsed);
    }
}

impl ApiStats {
    /// Records a completed request.
    pub(crate) fn record_request(
        &self,
        route: &'static str,
        method: &'static str,
        code: u16,
        elapsed: Duration,
    ) {
        let mut counters = lock(&self.counters);
        *counters.requests.entry((route, method, code)).or_default() += 1;
        match (route, method) {
            ("/v1/attachments", "POST") => counters.add.record(elapsed),
            ("/v1/attachments", "DELETE") => counters.del.record(elapsed),
            _ => {}
        }
    }

    /// Records a rejected request or connection.
    pub(crate) fn record_rejection(&self, reason: &'static str) {
        *lock(&self.counters).rejected.entry(reason).or_default() += 1;
    }

    pub(super) fn connection_opened(&self) {
        lock(&self.counters).connections += 1;
    }

    pub(super) fn connection_closed(&self) {
        lock(&self.counters).connections -= 1;
    }

    /// Returns the current values of all counters.
    pub fn snapshot(&self) -> StatsSnapshot {
        let claims = self.pending.get().map_or(0, |pending| pending.count());
        StatsSnapshot { claims, ..lock(&self.counters).clone() }
    }
}

/// Maps a path to a route label from a fixed set, so that clients cannot increase the cardinality
/// of the metrics.
pub(super) fn route_label(path: &str) -> &'static str {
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

/// Maps an HTTP method to a label from a fixed set.
pub(super) fn method_label(method: &axum::http::Method) -> &'static str {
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
        assert_eq!(route_label("/ip/abc"), "/ip");
        assert_eq!(route_label("/ipinfo/tracker"), "/ipinfo");
        assert_eq!(route_label("/v1/attachments/a/b"), "/v1/attachments");
        assert_eq!(route_label("/ipx"), "other");
        assert_eq!(route_label("/"), "other");
    }

    #[test]
    fn histogram_is_cumulative() {
        let stats = ApiStats::default();
        for ms in [0, 3, 40, 60_000] {
            stats.record_request("/v1/attachments", "POST", 200, Duration::from_millis(ms));
        }
        let add = stats.snapshot().add;
        assert_eq!((add.cumulative[0], add.cumulative[3], add.cumulative[6]), (1, 2, 3));
        assert_eq!(add.cumulative.last(), Some(&4));
        assert_eq!(add.sum, Duration::from_millis(60_043));
    }
}
