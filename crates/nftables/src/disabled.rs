//! Deletes the tables of features that are off, when another program restores them.
//!
//! A feature that is off removes its tables at startup. A firewall that reloads a saved ruleset can
//! bring them back, and their outdated rules would then filter packets.

use std::collections::BTreeSet;
use std::sync::Mutex;

use weft_host::lock;
use weft_netlink::socket::NetlinkError;

use crate::repairs;
use crate::table::TableId;
use crate::verify::Damage;

static DISABLED_TABLES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());

/// Marks the tables with this name, in any family, for deletion by the data plane. This cannot be undone.
/// Call it after the feature has removed its tables.
pub fn register(name: &'static str) {
    lock(&DISABLED_TABLES).insert(name);
}

/// Returns true if the tables with this name are marked for deletion.
pub fn is_registered(name: &str) -> bool {
    lock(&DISABLED_TABLES).contains(name)
}

/// Deletes a table if its feature is off, and counts that as a repair.
pub fn remove_if_registered(family: u8, name: &str) -> Result<(), NetlinkError> {
    let Some(name) = lock(&DISABLED_TABLES).get(name).copied() else { return Ok(()) };
    let table = TableId { family, name };
    if table.remove()? {
        repairs::record(table, &Damage::FeatureOff);
    }
    Ok(())
}
