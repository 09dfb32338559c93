//! The session number, which identifies one run of the agent.

use std::path::Path;

use anyhow::{Context, Result};
use rand::RngExt;

use weft_host::files;
use weft_host::machine::{self, now_ms};

/// Returns and persists a session number for this run. It is greater than that of every earlier
/// run, even if the clock was set back.
pub fn session(state_dir: &Path) -> Result<u64> {
    let path = state_dir.join("session");
    let last = files::read_json_or_none(&path, "this run is numbered by clock and ledger instead");
    let last: u64 = last.unwrap_or(0);
    // The random increment keeps two machines with the same state directory and no clock from
    // getting the same number.
    let next = last.saturating_add(machine::rng().random_range(1..=1024));
    let session = now_ms().max(next);
    files::replace_json(&path, &session)
        .with_context(|| format!("cannot write {}; is STATE_DIR writable?", path.display()))?;
    Ok(session)
}
