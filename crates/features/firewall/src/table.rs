//! Writes the table, and sets the kernel's probation timer.

use std::time::Instant;

use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::{NETLINK_NETFILTER, NFPROTO_INET};
use weft_nftables::expr::Rule;
use weft_nftables::layout::tables::FIREWALL;
use weft_nftables::managed::ManagedTable;
use weft_nftables::table::TableId;
use weft_nftables::{disabled, fib};
use weft_proto::Family;

use crate::cluster::Cluster;
use crate::filter::Filter;
use crate::host::Host;
use crate::nft::{DENIED, KernelSupport, PROBATION, Ruleset, set_specs};
use crate::rules::Rules;

pub(crate) const TABLE: TableId = TableId::inet(FIREWALL);

/// Everything from which the table is written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Contents {
    pub confirmed: Rules,
    /// The rules on probation, and when they expire.
    pub candidate: Option<(Rules, Instant)>,
    pub cluster: Cluster,
    pub host: Host,
}

pub(crate) struct TableWriter {
    table: ManagedTable,
    support: KernelSupport,
    written: Option<Contents>,
}

impl TableWriter {
    pub(crate) fn open() -> Result<Self, NetlinkError> {
        disabled::unregister(FIREWALL);
        let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
        let mut supports = |rule| fib::supports_rule(&mut socket, NFPROTO_INET, rule);
        let support = KernelSupport {
            fib: supports(Rule::default().destination_local()),
            socket: supports(Rule::default().has_bound_socket()),
        };
        Ok(Self { table: ManagedTable::adopt(TABLE, set_specs())?, support, written: None })
    }

    /// Returns true if another program has changed the table. The next write repairs it.
    pub(crate) fn is_damaged(&mut self) -> bool {
        self.table.detect_damage().is_some()
    }

    /// Writes what has changed.
    pub(crate) fn write(&mut self, contents: Contents) -> Result<(), NetlinkError> {
        if self.is_damaged() || self.written.as_ref() != Some(&contents) {
            // The first attempt fails if another program deletes the table meanwhile.
            self.write_once(&contents).or_else(|_| self.write_once(&contents))?;
            self.written = Some(contents);
        }
        Ok(())
    }

    fn write_once(&mut self, contents: &Contents) -> Result<(), NetlinkError> {
        let Contents { confirmed, candidate, cluster, host } = contents;
        let has_same_rules =
            |old: Contents| old.confirmed == *confirmed && old.candidate == *candidate;
        // Only a rebuild changes the elements and the rules at the same instant.
        let must_rebuild =
            !self.written.take().is_some_and(has_same_rules) || self.table.needs_rebuild();
        if must_rebuild {
            self.table.begin_rebuild()?;
        }
        let ruleset = Ruleset {
            confirmed: Filter::new(confirmed, cluster, host),
            candidate: candidate.as_ref().map(|(rules, _)| Filter::new(rules, cluster, host)),
            support: self.support,
        };
        self.table.sync(ruleset.elements(), |names| ruleset.chains(names))?;
        if must_rebuild {
            let remaining =
                candidate.as_ref().map(|(_, end)| end.saturating_duration_since(Instant::now()));
            let keys = Family::ALL.map(|family| vec![family.af_number()]);
            self.table.set_expiring_keys(PROBATION, &keys, remaining.unwrap_or_default())?;
        }
        Ok(())
    }

    /// Returns the number of packets that the table has denied since it was created.
    pub(crate) fn read_denied_packets(&mut self) -> Result<u64, NetlinkError> {
        Ok(self.table.reader().read_elements(DENIED)?.iter().map(|element| element.packets).sum())
    }
}
