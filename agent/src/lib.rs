//! The weft agent: the daemon, its HTTP API, and the command line.

pub mod api;
pub mod cli;
pub(crate) mod conditions;
pub mod daemon;
pub mod diagnose;
pub mod flows;
pub mod kubernetes;
pub mod nodes;
pub mod pods;
pub mod status;
mod takeover;
pub mod ui;
