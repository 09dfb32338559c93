//! The nftables tables `ip weft-lb` and `ip6 weft-lb`. The `inet` family lacks the `dup` expression.

mod builder;
mod canary_rules;
mod egress_rules;
mod previous;
mod reply_samples;
mod return_rules;
mod rules;
mod sets;
mod writer;

pub(crate) use builder::RuleInputs;
pub(crate) use previous::PreviousRules;
pub(crate) use sets::shared_elements;
pub(crate) use writer::{Frontends, TABLE, TableWriter};
