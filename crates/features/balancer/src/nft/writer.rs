//! Writes the table of one IP family.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::time::Instant;

use ipnet::IpNet;
use weft_layer2::NodeKey;
use weft_netlink::socket::NetlinkError;
use weft_nftables::layout::tables;
use weft_nftables::managed::{ManagedTable, TRANSACTION_ELEMENTS};
use weft_nftables::set::Element;
use weft_nftables::table::TableId;
use weft_proto::Family;

use super::builder::RuleBuilder;
use super::inputs::RuleInputs;
use super::rollback;
use super::sets::{BLOCKED_FLOWS, decode_flow, frontend_elements, set_specs};
use crate::plan::frontends::{BackendChange, Backends, Frontend};
use crate::relay_entries;
use crate::stale_flows::StaleFlows;

pub(crate) const TABLE: &str = tables::BALANCER;

pub(crate) type Frontends = BTreeMap<Frontend, Rc<Backends>>;

pub(crate) struct TableWriter {
    family: Family,
    me: NodeKey,
    table: ManagedTable,
    /// The frontends in the kernel's sets. `None` after an error, and without a table.
    installed: Option<Frontends>,
    stale_flows: StaleFlows,
    /// The forwarded addresses in the kernel's sets, each with its alias.
    aliases: BTreeMap<IpAddr, IpAddr>,
}

impl TableWriter {
    pub(crate) fn open(
        family: Family,
        me: NodeKey,
        stale_flows: StaleFlows,
    ) -> Result<Self, NetlinkError> {
        let table = ManagedTable::adopt(TableId::ip(family, TABLE), set_specs(family))?;
        Ok(Self { family, me, table, installed: None, stale_flows, aliases: BTreeMap::new() })
    }

    /// If another program has changed the table, returns when the repair is due.
    pub(crate) fn detect_damage(&mut self) -> Option<Instant> {
        self.table.detect_damage()
    }

    /// Returns the descriptor that becomes readable when [`Self::detect_damage`] should be called.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.table.fd()
    }

    pub(crate) fn aliases(&self) -> &BTreeMap<IpAddr, IpAddr> {
        &self.aliases
    }

    /// Adds the chain that keeps the table for a rollback out of the way, if the rules relay connections.
    pub(crate) fn add_rollback_signal(&mut self) -> Result<(), NetlinkError> {
        if self.aliases.is_empty() {
            return Ok(());
        }
        self.table.put_chains(vec![rollback::signal_chain(self.table.set_names(), self.family)])
    }

    /// Deletes the relay entries that the rules have found in the way of a connection to a local pod.
    pub(crate) fn unblock_flows(&mut self) -> Result<(), NetlinkError> {
        if self.aliases.is_empty() {
            return Ok(());
        }
        let blocked = self.table.reader().read_elements(BLOCKED_FLOWS)?;
        let tuples = blocked.iter().filter_map(|element| decode_flow(&element.key, self.family));
        relay_entries::delete_by_tuple(tuples.collect())
    }

    /// Deletes the table, if it exists.
    pub(crate) fn remove(&mut self) -> Result<(), NetlinkError> {
        self.installed = None;
        if self.table.remove()? || !self.aliases.is_empty() {
            self.set_aliases(BTreeMap::new());
        }
        Ok(())
    }

    fn set_aliases(&mut self, aliases: BTreeMap<IpAddr, IpAddr>) {
        self.stale_flows.record_aliases(self.family, aliases.clone());
        self.aliases = aliases;
    }

    /// Writes what has changed. After an error or damage, it rebuilds the table.
    pub(crate) fn write(
        &mut self,
        frontends: Frontends,
        shared: BTreeSet<Element>,
        inputs: &RuleInputs,
    ) -> Result<(), NetlinkError> {
        let mut installed = self.installed.take().unwrap_or_default();
        let is_rebuild = self.table.needs_rebuild();
        if is_rebuild {
            self.table.begin_rebuild()?;
            installed.clear();
        }
        self.write_frontends(&installed, &frontends)?;
        let ranges =
            frontends.values().flat_map(|backends| backends.source_ranges.iter().flatten());
        let prefix_lens = ranges.map(IpNet::prefix_len).collect();
        let (family, me) = (self.family, self.me);
        self.table.sync(shared, |names| {
            RuleBuilder::new(names, family, me, inputs).chains(&prefix_lens)
        })?;
        if is_rebuild || self.aliases != inputs.aliases {
            self.set_aliases(inputs.aliases.clone());
        }
        self.installed = Some(frontends);
        Ok(())
    }

    /// Writes those of the changes that concern this table. After an error, call [`Self::write`].
    pub(crate) fn replace_backends(
        &mut self,
        changes: &[BackendChange],
    ) -> Result<(), NetlinkError> {
        let Some(mut installed) = self.installed.take() else { return Ok(()) };
        // If two Services have the same frontend, only the backends of one are installed.
        let (old, new): (Frontends, Frontends) = changes
            .iter()
            .filter(|it| installed.get(&it.frontend).is_some_and(|own| Rc::ptr_eq(own, &it.old)))
            .map(|it| ((it.frontend, it.old.clone()), (it.frontend, it.new.clone())))
            .unzip();
        self.write_frontends(&old, &new)?;
        installed.extend(new);
        self.installed = Some(installed);
        Ok(())
    }

    fn write_frontends(&mut self, old: &Frontends, new: &Frontends) -> Result<(), NetlinkError> {
        let (mut before, mut after) = (BTreeSet::new(), BTreeSet::new());
        let changed = new
            .iter()
            .filter(|(frontend, it)| old.get(frontend) != Some(it))
            .map(|(frontend, _)| frontend);
        for &frontend in changed.chain(old.keys().filter(|it| !new.contains_key(it))) {
            for (elements, frontends) in [(&mut before, old), (&mut after, new)] {
                let Some(backends) = frontends.get(&frontend) else { continue };
                elements.extend(frontend_elements(self.me, frontend, backends));
            }
            let serving = |frontends: &Frontends| {
                frontends.get(&frontend).map_or_default(|backends| backends.serving.clone())
            };
            if !serving(old).is_empty() || !serving(new).is_empty() {
                self.stale_flows.record_change(frontend, serving(new));
            }
            if before.len().max(after.len()) >= TRANSACTION_ELEMENTS {
                self.table
                    .replace_elements(&std::mem::take(&mut before), &std::mem::take(&mut after))?;
            }
        }
        self.table.replace_elements(&before, &after)
    }
}
