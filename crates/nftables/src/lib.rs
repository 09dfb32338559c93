//! nftables over netlink: rule expressions, transactions, and tables that repair themselves.

pub mod batch;
pub mod expr;
pub mod fib;
pub mod table;
pub mod types;
