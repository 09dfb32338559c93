//! Fuzz targets for every parser of external input, with the properties that each must satisfy.
//!
//! A target is a function that takes bytes and panics if a property is violated. Two drivers call
//! it. `tests/kept.rs` replays the corpus and mutates it briefly (`make test`). `libfuzzer` runs a
//! coverage-guided search (`make fuzz`).

pub mod corpus;
pub mod mutate;
mod targets;

/// A fuzz target.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The name of the target and of its corpus directory.
    pub name: &'static str,
    /// Runs one input. Panics if a property is violated.
    pub run: fn(&[u8]),
    /// Generates the seed inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Length of the longest input that is worth trying.
    pub longest: usize,
}

/// All targets.
pub const TARGETS: &[Target] = targets::ALL;

/// Finds a target by name.
pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
