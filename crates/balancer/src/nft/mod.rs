//! The nftables tables `ip weft-lb` and `ip6 weft-lb`. The `inet` family lacks the `dup` expression.

mod egress_rules;
mod previous;
mod rules;
mod sets;
mod writer;

pub(crate) use previous::PreviousRules;
pub(crate) use rules::RuleInputs;
pub(crate) use sets::shared_elements;
pub(crate) use writer::{Frontends, TABLE, TableWriter};
