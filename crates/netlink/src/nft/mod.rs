//! nftables: messages, expressions of rules, and parts of a table as values.

pub mod batch;
mod connection;
pub mod expr;
pub mod fib;
pub mod nat;
pub mod ndp;
pub mod trace;
pub mod tunnel;
pub mod tuple;
pub mod types;
