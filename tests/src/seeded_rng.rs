//! Seeded random numbers, so that a failing run can be reproduced.

use crate::env;

/// A small generator (SplitMix64).
#[derive(Debug, Clone)]
pub struct SeededRng(u64);

impl SeededRng {
    /// Creates a generator seeded from `WEFT_SEED`, or from the clock if that is unset. Prints the
    /// seed.
    pub fn new(test: &str) -> Self {
        let seed = env::number("WEFT_SEED").unwrap_or_else(|| {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
            now.map_or(1, |now| u64::from(now.subsec_nanos()))
        });
        println!("{test}: WEFT_SEED={seed} reproduces this run");
        Self(seed)
    }

    /// Creates a generator with the given seed.
    pub fn seeded(seed: u64) -> Self {
        Self(seed)
    }

    /// Derives an independent generator, for use on another thread.
    pub fn split(&mut self) -> Self {
        Self(self.next_u64())
    }

    /// Returns a random `u64`.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = self.0;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ (word >> 31)
    }

    /// Returns a random number in `0..end`.
    pub fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.next_u64() % end.max(1) as u64).unwrap_or(0)
    }
}
