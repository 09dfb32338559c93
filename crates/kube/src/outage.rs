//! Ends the pauses of all who wait for the API server, once one of them is answered.
//!
//! While nobody answers, everybody's pause grows, to half a minute and more. So after an outage
//! some would go on waiting for a server that has long been back.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use hyper::StatusCode;
use tokio::sync::watch;

use weft_host::lock;

/// A server that has just started refuses what its rules allow, until it has read them.
pub(crate) const WARMING: Duration = Duration::from_secs(25);

/// What requests tell of an outage: pure.
#[derive(Debug, Default)]
struct OutageState {
    away: bool,
    /// When the last outage was over.
    back: Option<Instant>,
    /// Somebody was refused since then.
    refused: bool,
}

impl OutageState {
    /// Takes in the code of an answer, or that there was none. True if it is worth asking again for
    /// whoever was not answered, or refused.
    fn record(&mut self, code: Option<StatusCode>, now: Instant) -> bool {
        match code {
            // It lives, and wants to be asked less.
            Some(StatusCode::TOO_MANY_REQUESTS) => false,
            Some(code) if !code.is_server_error() => self.answered(code, now),
            _ => {
                self.away = true;
                false
            }
        }
    }

    fn answered(&mut self, code: StatusCode, now: Instant) -> bool {
        let returned = std::mem::take(&mut self.away);
        if returned {
            (self.back, self.refused) = (Some(now), false);
        }
        if matches!(code, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            self.refused = true;
            return false;
        }
        let warms = self.back.is_some_and(|back| now < back + WARMING);
        returned || std::mem::take(&mut self.refused) && warms
    }
}

/// What is known of outages of one API server.
#[derive(Debug)]
pub(crate) struct Outages {
    state: Mutex<OutageState>,
    ends: watch::Sender<u64>,
}

impl Default for Outages {
    fn default() -> Self {
        Self { state: Mutex::default(), ends: watch::Sender::new(0) }
    }
}

impl Outages {
    /// Takes in how a request went.
    pub(crate) fn record(&self, code: Option<StatusCode>) {
        if lock(&self.state).record(code, Instant::now()) {
            self.ends.send_modify(|count| *count += 1);
        }
    }

    /// Tells of their ends.
    pub(crate) fn watch(&self) -> Comeback {
        Comeback(self.ends.subscribe())
    }
}

/// Tells when the API server is back after an outage. Clones are independent.
#[derive(Debug, Clone)]
pub struct Comeback(watch::Receiver<u64>);

impl Comeback {
    /// Waits for the end of an outage that ends from now on.
    pub async fn next(&mut self) {
        self.0.mark_unchanged();
        if self.0.changed().await.is_err() {
            // Nobody asks any more.
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_answer_after_an_outage_wakes_the_others_and_no_other_does() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let (ok, busy, broken) = (
            Some(StatusCode::OK),
            Some(StatusCode::TOO_MANY_REQUESTS),
            Some(StatusCode::SERVICE_UNAVAILABLE),
        );
        let mut state = OutageState::default();
        assert!(!state.record(ok, at(0)), "there was no outage");
        for silence in [None, broken] {
            assert!(!state.record(silence, at(10)) && !state.record(busy, at(11)));
            // Something that is not there is an answer, too.
            assert!(state.record(Some(StatusCode::NOT_FOUND), at(12)));
            assert!(!state.record(ok, at(13)));
        }
    }

    #[test]
    fn a_server_that_has_read_its_rules_wakes_whom_it_refused_before() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let (ok, forbidden) = (Some(StatusCode::OK), Some(StatusCode::FORBIDDEN));
        let mut state = OutageState::default();
        state.record(None, at(0));
        assert!(!state.record(forbidden, at(10)), "whoever comes now is refused as well");
        assert!(state.record(ok, at(12)));
        // A right that is missing for good makes nobody ask all the time.
        for s in [40, 50, 60] {
            assert!(!state.record(forbidden, at(s)) && !state.record(ok, at(s + 1)));
        }
    }

    #[tokio::test]
    async fn an_end_of_before_is_no_news() {
        let outages = Outages::default();
        let mut comeback = outages.watch();
        let outage = || {
            outages.record(None);
            outages.record(Some(StatusCode::OK));
        };
        outage();
        let late = tokio::time::timeout(Duration::from_millis(20), comeback.next()).await;
        assert!(late.is_err());
        let (mut waits, ends) = (comeback.clone(), async { outage() });
        tokio::join!(waits.next(), ends);
    }
}
