//! Writes the table of one IP family, and notices when another program changes it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ipnet::IpNet;
use netlink_sys::protocols::NETLINK_NETFILTER;
use weft_layer2::NodeKey;
use weft_netlink::conntrack::{self, Filter};
use weft_netlink::events::{Events, Source};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_nftables::batch::is_for_table;
use weft_nftables::table::{Element, Table};
use weft_proto::Family;

use super::rules::{RuleBuilder, RuleInputs};
use super::sets::{frontend_elements, set_specs};
use crate::plan::frontends::{BackendChange, Backends, Frontend};

pub(crate) const TABLE: &str = "weft-lb";
/// Number of elements at which a transaction is committed. A larger one would delay a pod's ADD.
const TRANSACTION_ELEMENTS: usize = 512;

pub(crate) type Frontends = BTreeMap<Frontend, Rc<Backends>>;

/// The contents of the kernel's sets.
#[derive(Default)]
struct Installed {
    frontends: Frontends,
    shared: BTreeSet<Element>,
}

pub(crate) struct TableWriter {
    pub family: Family,
    me: NodeKey,
    table: Table,
    events: Events,
    /// `None` if the table must be rebuilt, or does not exist.
    installed: Option<Installed>,
    is_damaged: bool,
    /// The UDP frontends whose conntrack entries may lead to a removed endpoint.
    stale_udp: BTreeSet<Frontend>,
}

impl TableWriter {
    pub(crate) fn open(family: Family, me: NodeKey) -> Result<Self, NetlinkError> {
        let table = Table::open(family.af_number(), TABLE, set_specs(family))?;
        Ok(Self {
            family,
            me,
            table,
            events: Events::open(Source::Nftables)?,
            installed: None,
            is_damaged: false,
            stale_udp: BTreeSet::new(),
        })
    }

    /// Reads the notifications, and returns true if another program has changed the table.
    pub(crate) fn is_damaged(&mut self) -> bool {
        let mut saw_change = false;
        let may_have_changed = self.events.drain(&[self.table.port()], |_, payload| {
            saw_change |=
                payload.first() == Some(&self.family.af_number()) && is_for_table(payload, TABLE);
            saw_change
        });
        // Large changes to any table overflow the queue. Rebuilding would overflow the others'.
        self.is_damaged |= saw_change
            || may_have_changed
                && self.installed.is_some()
                && self.table.has_all_rules() != Ok(true);
        self.is_damaged
    }

    /// Deletes the table, and returns whether it existed.
    pub(crate) fn remove(&mut self) -> Result<bool, NetlinkError> {
        (self.installed, self.is_damaged) = (None, false);
        self.table.remove()
    }

    /// Writes what has changed. After an error or damage, it rebuilds the table.
    pub(crate) fn write(
        &mut self,
        frontends: Frontends,
        shared: BTreeSet<Element>,
        inputs: &RuleInputs<'_>,
    ) -> Result<(), NetlinkError> {
        let is_damaged = std::mem::take(&mut self.is_damaged);
        let installed = match self.installed.take().filter(|_| !is_damaged) {
            Some(installed) => installed,
            None => self.table.begin_rebuild().map(|()| Installed::default())?,
        };
        self.write_frontends(&installed.frontends, &frontends)?;
        self.table.replace_elements(&installed.shared, &shared)?;
        let prefix_lens = frontends
            .values()
            .flat_map(|it| it.source_ranges.iter().flatten())
            .map(IpNet::prefix_len)
            .collect();
        let chains = RuleBuilder { table: &self.table, family: self.family, me: self.me }
            .chains(inputs, &prefix_lens);
        self.table.set_chains(chains)?;
        self.installed = Some(Installed { frontends, shared });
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
            .filter(|it| {
                installed.frontends.get(&it.frontend).is_some_and(|own| Rc::ptr_eq(own, &it.old))
            })
            .map(|it| ((it.frontend, it.old.clone()), (it.frontend, it.new.clone())))
            .unzip();
        self.write_frontends(&old, &new)?;
        installed.frontends.extend(new);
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
                self.stale_udp.extend((!backends.serving.is_empty()).then_some(frontend));
            }
            if before.len().max(after.len()) >= TRANSACTION_ELEMENTS {
                self.table
                    .replace_elements(&std::mem::take(&mut before), &std::mem::take(&mut after))?;
                // Every element causes a notification, so the queue would overflow.
                self.is_damaged();
            }
        }
        self.table.replace_elements(&before, &after)
    }

    /// Deletes the UDP conntrack entries of removed endpoints. The service proxy does so too, but
    /// these rules recreate an entry if it is faster.
    pub(crate) fn delete_stale_flows(&mut self) -> Result<(), NetlinkError> {
        let Some(installed) = self.installed.as_ref().filter(|_| !self.stale_udp.is_empty()) else {
            return Ok(());
        };
        let (mut socket, mut stale) = (NetlinkSocket::open(NETLINK_NETFILTER)?, Vec::new());
        conntrack::dump(&mut socket, Filter::Family(self.family), |entry| {
            let frontend =
                Frontend { address: entry.original.destination, protocol: entry.original.protocol };
            if self.stale_udp.contains(&frontend)
                && installed
                    .frontends
                    .get(&frontend)
                    .is_none_or(|it| !it.serving.contains(&entry.reply.source))
            {
                stale.push(entry.key());
            }
        })?;
        conntrack::delete(&mut socket, stale)?.first_error.map_or(Ok(()), Err)?;
        self.stale_udp.clear();
        Ok(())
    }
}
