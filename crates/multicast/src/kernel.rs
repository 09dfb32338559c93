//! Writes the nftables tables, and notices when another program changes them.

use std::collections::BTreeSet;

use weft_netlink::events::{Events, Source};
use weft_netlink::socket::NetlinkError;
use weft_nftables::batch::is_for_table;
use weft_nftables::table::{Element, Table};
use weft_proto::Family;

use crate::plan::{LocalPod, Plan};
use crate::rules::{RuleBuilder, SENT_BYTES, TABLE, elements, set_specs};

struct FamilyTable {
    family: Family,
    table: Table,
    /// `None` if the table must be rebuilt.
    elements: Option<BTreeSet<Element>>,
}

pub(crate) struct Tables {
    families: [FamilyTable; 2],
    events: Events,
    has_direct_routing: bool,
}

impl Tables {
    pub(crate) fn open(has_direct_routing: bool) -> Result<Self, NetlinkError> {
        let [v4, v6] = Family::ALL.map(|family| {
            // Joins and leaves must not invalidate the fast path's unicast flows.
            Table::open_unreported(family.af_number(), TABLE, set_specs(family))
                .map(|table| FamilyTable { family, table, elements: None })
        });
        Ok(Self {
            families: [v4?, v6?],
            events: Events::open(Source::Nftables)?,
            has_direct_routing,
        })
    }

    /// Returns true if another program has changed a table. The next write then rebuilds it.
    pub(crate) fn detect_damage(&mut self) -> bool {
        let (own_ports, mut is_damaged) =
            (self.families.each_ref().map(|it| it.table.port()), false);
        let has_overflowed = self.events.drain(&own_ports, |_, payload| {
            is_damaged |= is_for_table(payload, TABLE);
            false
        });
        for FamilyTable { table, elements, .. } in &mut self.families {
            is_damaged |= elements
                .take_if(|_| is_damaged || has_overflowed && table.has_all_rules() != Ok(true))
                .is_some();
        }
        is_damaged
    }

    /// Writes what has changed in the tables of these IP families.
    pub(crate) fn write(
        &mut self,
        families: &[Family],
        plan: &Plan,
        pods: &[LocalPod],
    ) -> Result<(), NetlinkError> {
        for FamilyTable { family, table, elements: installed } in
            self.families.iter_mut().filter(|it| families.contains(&it.family))
        {
            let old = installed
                .take()
                .map_or_else(|| table.begin_rebuild().map(|()| BTreeSet::new()), Ok)?;
            let new = elements(*family, plan, pods);
            table.replace_elements(&old, &new)?;
            table.update_chains(
                RuleBuilder { table, family: *family, has_direct_routing: self.has_direct_routing }
                    .chains(plan),
            )?;
            *installed = Some(new);
        }
        Ok(())
    }

    /// Returns the keys and byte counters of the sets `sent`.
    pub(crate) fn read_sent_bytes(&mut self) -> Vec<(Vec<u8>, u64)> {
        let written = self.families.iter_mut().filter(|it| it.elements.is_some());
        written.flat_map(|it| it.table.read_byte_counters(SENT_BYTES).unwrap_or_default()).collect()
    }
}
