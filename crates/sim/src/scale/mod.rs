//! Simulates thousands of nodes in one thread, for `bench scale` and tests. An event queue drives
//! the real state machines for membership, records and connection density. Time is virtual, and
//! [`wire`] models the network.

mod host;
mod scenarios;
pub mod wire;
mod world;

pub use scenarios::{
    ScenarioResult, converged_cluster, measure_cold_start, measure_crash, measure_heal,
    measure_idle, measure_join,
};
pub use world::World;

#[cfg(test)]
mod tests;
