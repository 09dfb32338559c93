//! Reports the repairs of the optional features' nftables tables.

use std::collections::BTreeMap;
use std::time::Instant;

use weft_nftables::layout::tables;
use weft_nftables::{disabled, repairs};
use weft_proto::api::{Condition, Health, Reason};

/// Returns the number of repairs by table.
pub(crate) fn counts() -> BTreeMap<String, u64> {
    repairs::all().into_iter().map(|(table, history)| (table.to_string(), history.count)).collect()
}

/// Returns a condition if another program keeps changing a table. A running service proxy has its own.
pub(crate) fn condition() -> Option<Condition> {
    let mut all = repairs::all();
    all.retain(|table, history| {
        let has_own_condition =
            table.name == tables::SERVICES && !disabled::is_registered(table.name);
        !has_own_condition && history.is_contested(Instant::now())
    });
    let names = Vec::from_iter(all.keys().map(ToString::to_string));
    (!names.is_empty()).then(|| {
        Condition::new(
            Health::Degraded,
            Reason::KernelFight,
            format!("another program keeps changing these nftables tables: {}", names.join(", ")),
            "find and stop that program: `nft monitor | grep generation` shows which it is",
        )
    })
}
