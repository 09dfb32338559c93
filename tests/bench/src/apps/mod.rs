//! Benchmarks real applications: small [`requests`] and large [`downloads`]. `ROUNDS` sets the number
//! of rounds, 11 by default.

mod downloads;
mod programs;
mod requests;

use anyhow::Result;

use crate::datapath::rounds;
use crate::parts::{Part, run_parts};

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let parts: [Part; 2] = [("requests", requests::run), ("downloads", downloads::run)];
    run_parts("apps", &parts, arguments, rounds(11)?)
}
