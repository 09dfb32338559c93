//! A continuous stream of short UDP queries that resembles DNS traffic from pods.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use weft_lab::netns::Netns;
use weft_tests::Result;

use crate::e2e::reachability;

const QUERY_INTERVAL: Duration = Duration::from_millis(20);
/// An unanswered query is repeated after this time, to measure when responses resume.
const QUERY_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The C library's resolver tries twice and waits five seconds each time. After that, a pod's
/// lookup fails.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(10);

/// A running stream of queries, each from its own source port.
pub(crate) struct Queries {
    stop: Arc<AtomicBool>,
    client: JoinHandle<Result<(usize, Duration)>>,
}

impl Queries {
    pub(crate) fn start(from: &Netns, server: SocketAddr) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (from, should_stop) = (from.clone(), Arc::clone(&stop));
        let client = std::thread::spawn(move || {
            let (mut query_count, mut longest) = (0, Duration::ZERO);
            while !should_stop.load(Ordering::Relaxed) {
                query_count += 1;
                let start = Instant::now();
                while let Err(error) =
                    reachability::query_udp_within(QUERY_RETRY_INTERVAL, &from, server, "hostname")
                {
                    let waited = start.elapsed();
                    ensure!(
                        waited < RESOLVER_TIMEOUT,
                        "query {query_count}, after {waited:?}: {error:#}"
                    );
                }
                longest = longest.max(start.elapsed());
                std::thread::sleep(QUERY_INTERVAL);
            }
            Ok((query_count, longest))
        });
        Self { stop, client }
    }

    /// Stops the queries. Fails if one was never answered.
    pub(crate) fn stop(self) -> Result<String> {
        self.stop.store(true, Ordering::Relaxed);
        let (query_count, longest) =
            self.client.join().map_err(|_| anyhow!("the query thread panicked"))??;
        Ok(format!("{query_count} queries answered, each within {:.1} s", longest.as_secs_f64()))
    }
}
