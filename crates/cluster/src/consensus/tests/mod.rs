//! Whole nodes over a mesh in memory.

mod clusters;
mod faults;
mod golden;
mod predating_recovery;
mod removed;
mod world;

pub(crate) use world::{Node, World, until};
