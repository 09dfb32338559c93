//! The nftables table `inet weft-services`: its sets, its rules, and the code that writes them.

pub(crate) mod rules;
pub(crate) mod sets;
pub(crate) mod writer;

pub(crate) const TABLE: &str = "weft-services";
