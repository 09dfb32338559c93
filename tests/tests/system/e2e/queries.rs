//! Short questions over UDP all the time, as pods ask for names.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use weft_lab::netns::Netns;
use weft_tests::Result;

use crate::e2e::reach;

const PERIOD: Duration = Duration::from_millis(20);
/// A question is asked again after so long, to see when answers are back.
const AGAIN: Duration = Duration::from_millis(200);
/// The C library asks twice, and waits for five seconds each time. Then a pod has no name.
const GIVES_UP: Duration = Duration::from_secs(10);

/// Running questions, each from a port of its own.
pub(crate) struct Queries {
    stop: Arc<AtomicBool>,
    asker: JoinHandle<Result<(usize, Duration)>>,
}

impl Queries {
    pub(crate) fn start(from: &Netns, server: SocketAddr) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let (from, asked_to_stop) = (from.clone(), Arc::clone(&stop));
        let asker = std::thread::spawn(move || {
            let (mut asked, mut longest) = (0, Duration::ZERO);
            while !asked_to_stop.load(Ordering::Relaxed) {
                asked += 1;
                let start = Instant::now();
                while let Err(error) = reach::udp_within(AGAIN, &from, server, "hostname") {
                    let waited = start.elapsed();
                    ensure!(waited < GIVES_UP, "question {asked}, after {waited:?}: {error:#}");
                }
                longest = longest.max(start.elapsed());
                std::thread::sleep(PERIOD);
            }
            Ok((asked, longest))
        });
        Self { stop, asker }
    }

    /// Stops it; fails if a question stayed without an answer.
    pub(crate) fn stop(self) -> Result<String> {
        self.stop.store(true, Ordering::Relaxed);
        let (asked, longest) = self.asker.join().map_err(|_| anyhow!("the asker panicked"))??;
        Ok(format!("{asked} questions answered, each within {:.1} s", longest.as_secs_f64()))
    }
}
