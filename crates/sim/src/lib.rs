//! Simulated clusters: thousands of nodes of the mesh ([`scale`]), and, in the tests of this crate,
//! deterministic simulation: real code, simulated world, one seed.
//!
//! Consensus with its engine, log and disk format, leases with their journal and transfers,
//! membership, records and the plan of the data plane run as they are. Network, disks, clocks, random
//! numbers and processes are simulated: a run is a function of its schedule.
//!
//! ```text
//!  schedule ─► run ─► world ─► agent (real) ─► mesh (simulated) ─► network
//!               │               │  └► weft_host: clock, random numbers, tasks, files ► disk
//!               └► check ◄──────┘
//! ```

pub mod scale;

#[cfg(test)]
mod action;
#[cfg(test)]
mod agent;
#[cfg(test)]
mod campaign;
#[cfg(test)]
mod check;
#[cfg(test)]
mod copies;
#[cfg(test)]
mod disk;
#[cfg(test)]
mod fork;
#[cfg(test)]
mod host;
#[cfg(test)]
mod kernel;
#[cfg(test)]
mod machine;
#[cfg(test)]
mod mesh;
#[cfg(test)]
mod network;
#[cfg(test)]
mod nodes;
#[cfg(test)]
mod operator;
#[cfg(test)]
mod panics;
#[cfg(test)]
mod pods;
#[cfg(test)]
mod run;
#[cfg(test)]
mod schedule;
#[cfg(test)]
mod shrink;
#[cfg(test)]
mod survivors;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod trace;
#[cfg(test)]
mod world;
