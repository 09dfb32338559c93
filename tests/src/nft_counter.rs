//! Reads the counters of the nftables rules that a test has installed.

use anyhow::{Context, Result};
use weft_lab::netns::Netns;

/// The values of an nftables counter.
#[derive(Debug, Clone, Copy)]
pub struct Counter {
    /// The number of packets.
    pub packets: u64,
    /// Their total length.
    pub bytes: u64,
}

/// Returns the first counter in an nftables object, such as `table inet other` or `counter ip proxy seen`.
pub fn read(netns: &Netns, object: &str) -> Result<Counter> {
    let listing = netns.exec(&["nft", &format!("list {object}")])?;
    let value_after = |label: &str| -> Result<u64> {
        let mut words = listing.split_whitespace().skip_while(|word| *word != label);
        Ok(words.nth(1).with_context(|| format!("no counter in {listing}"))?.parse()?)
    };
    Ok(Counter { packets: value_after("packets")?, bytes: value_after("bytes")? })
}
