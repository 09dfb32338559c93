//! Reads routing rules, to the extent that they affect pods, and adds and removes weft's own.

use std::fmt::{Display, Formatter};
use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc::{EEXIST, ENOENT, RT_TABLE_MAIN, RTM_DELRULE, RTM_GETRULE, RTM_NEWRULE};
use weft_proto::Family;
use weft_proto::names::{ENCRYPTION_TABLE, RT_PROTOCOL};

use crate::addresses::{TABLE_LOCAL, TABLE_MAIN};
use crate::netlink::address_family;
use weft_netlink::codec::{
    FRA_IIFNAME, FRA_PRIORITY, FRA_PROTOCOL, FRA_TABLE, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL,
    Writer, attr, attrs, ip, text, u32_at,
};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};

const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_FWMASK: u16 = 16;
const FRA_L3MDEV: u16 = 19;
/// Flag that makes a rule match everything except what it selects.
const FIB_RULE_INVERT: u32 = 2;
const RT_TABLE_DEFAULT: u32 = 253;

// Rule actions.
const FR_ACT_TO_TBL: u8 = 1;
const FR_ACT_BLACKHOLE: u8 = 6;
const FR_ACT_PROHIBIT: u8 = 8;

/// A routing rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule {
    /// Rules with lower values are evaluated first.
    pub(crate) priority: u32,
    /// The source selector.
    pub(crate) from: Option<IpNet>,
    /// The destination selector.
    pub(crate) to: Option<IpNet>,
    /// The input interface selector. `lo` selects locally generated packets.
    pub(crate) iif: Option<String>,
    /// Whether the rule applies only to special packets, such as those with a mark or in a VRF, or
    /// neither looks up a table nor rejects.
    pub(crate) special: bool,
    /// The table to look up, or `None` if the rule rejects packets.
    pub(crate) table: Option<u32>,
    /// Whether the rule has weft's protocol number.
    pub(crate) ours: bool,
}

/// One of weft's rules: `to RANGE lookup main`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WeftRule {
    pub(crate) priority: u32,
    pub(crate) range: IpNet,
}

impl Display for WeftRule {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "to {} lookup main priority {}", self.range, self.priority)
    }
}

impl Rule {
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (header, body) = payload.split_at_checked(12)?;
        let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
        let inverted = u32_at(header, 8)? & FIB_RULE_INVERT != 0;
        let net = |kind, length| IpNet::new(attr(body, kind).and_then(ip)?, length).ok();
        let table = number(FRA_TABLE).unwrap_or(header[4].into());
        let of_vrf = attrs(body).any(|(kind, _)| kind == FRA_L3MDEV);
        let marked = number(FRA_FWMASK).is_some_and(|mask| mask != 0);
        let decides =
            header[7] == FR_ACT_TO_TBL || (FR_ACT_BLACKHOLE..=FR_ACT_PROHIBIT).contains(&header[7]);
        Some(Self {
            priority: number(FRA_PRIORITY).unwrap_or_default(),
            from: net(FRA_SRC, header[2]).filter(|_| !inverted),
            to: net(FRA_DST, header[1]).filter(|_| !inverted),
            iif: attr(body, FRA_IIFNAME).map(text).filter(|_| !inverted),
            special: !decides || of_vrf || marked && !inverted,
            table: (header[7] == FR_ACT_TO_TBL).then_some(table),
            ours: attr(body, FRA_PROTOCOL) == Some(&[RT_PROTOCOL]),
        })
    }

    /// Returns whether this is the kernel's default rule for table `main`, which has weft's routes.
    pub(crate) fn is_main(&self) -> bool {
        let all = (&self.from, &self.to, &self.iif) == (&None, &None, &None);
        all && !self.special && !self.ours && self.table == Some(TABLE_MAIN)
    }

    /// Returns the rule as a [`WeftRule`] if it is one. weft's encryption rules use another table.
    pub(crate) fn as_weft_rule(&self) -> Option<WeftRule> {
        let range = self.to.filter(|_| self.ours && self.table == Some(TABLE_MAIN))?;
        Some(WeftRule { priority: self.priority, range })
    }

    /// Returns whether this is a foreign rule that may divert pod traffic.
    pub(crate) fn may_divert(&self) -> bool {
        let usual = [TABLE_LOCAL, TABLE_MAIN, RT_TABLE_DEFAULT, ENCRYPTION_TABLE];
        !self.ours && !self.special && self.table.is_none_or(|table| !usual.contains(&table))
    }

    /// Describes where the rule sends packets, for a condition message.
    pub(crate) fn describe_target(&self) -> String {
        self.table.map_or_else(|| "that rule".to_owned(), |table| format!("table {table}"))
    }
}

/// Reads all routing rules of a family.
pub(crate) fn read(kernel: &mut NetlinkSocket, family: Family) -> Result<Vec<Rule>, NetlinkError> {
    let request = |w: &mut Writer| w.raw(&[family.af_number(), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let mut found = Vec::new();
    kernel.dump(RTM_GETRULE, request, |_, payload| found.extend(Rule::parse(payload)))?;
    Ok(found)
}

/// Adds one of weft's rules. Succeeds if it already exists.
pub(crate) fn add(kernel: &mut NetlinkSocket, own: WeftRule) -> Result<(), NetlinkError> {
    write(kernel, RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, own, EEXIST)
}

pub(crate) fn remove(kernel: &mut NetlinkSocket, own: WeftRule) -> Result<(), NetlinkError> {
    write(kernel, RTM_DELRULE, 0, own, ENOENT)
}

/// Sends a rule change. `ignored_errno` is the error which means that nothing needed changing.
fn write(
    kernel: &mut NetlinkSocket,
    kind: u16,
    flags: u16,
    own: WeftRule,
    ignored_errno: i32,
) -> Result<(), NetlinkError> {
    let to: IpAddr = own.range.network();
    let mut message = Writer::default();
    message.message(kind, flags | NLM_F_ACK, kernel.next_seq(), |w| {
        w.raw(&[
            address_family(to),
            own.range.prefix_len(),
            0,
            0,
            RT_TABLE_MAIN,
            0,
            0,
            FR_ACT_TO_TBL,
        ]);
        w.raw(&[0; 4]);
        w.attr_ip(FRA_DST, to);
        w.attr_u32(FRA_PRIORITY, own.priority);
        w.attr_u8(FRA_PROTOCOL, RT_PROTOCOL);
    });
    let failure = kernel.send(&message)?.into_iter().find(|error| error.errno != ignored_errno);
    failure.map_or(Ok(()), Err)
}
