//! What every part of the agent takes from its surroundings, and small tools that know nothing of
//! networks.
//!
//! [`machine`] (clock, chance, tasks) and [`fs`] are what a simulator replaces.

pub mod active_since;
pub mod aligned_timer;
pub mod collections;
pub mod disk;
pub mod files;
pub mod fs;
pub mod linux;
mod locks;
pub mod lookup;
pub mod machine;
pub mod merge_join;
pub mod panics;
pub mod rate_limit;
pub mod text;

pub use locks::lock;
