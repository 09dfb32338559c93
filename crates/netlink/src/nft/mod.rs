//! nftables over netlink: transactions, rule expressions, and value types for the parts of a table.

pub mod arp;
mod balance;
pub mod batch;
mod ct;
pub mod expr;
pub mod fib;
mod multicast;
pub mod nat;
pub mod ndp;
pub mod queue;
mod steer;
pub mod table;
pub mod trace;
pub mod tunnel;
pub mod tuple;
pub mod types;
