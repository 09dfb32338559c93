//! Routing rules: others', as far as they concern pods, and ours.

use std::fmt::{Display, Formatter};
use std::net::IpAddr;

use ipnet::IpNet;
use nix::libc::{EEXIST, ENOENT, RT_TABLE_MAIN, RTM_DELRULE, RTM_GETRULE, RTM_NEWRULE};
use weft_proto::Family;
use weft_proto::names::{ENCRYPTION_TABLE, RT_PROTOCOL};

use crate::addresses::{TABLE_LOCAL, TABLE_MAIN};
use crate::apply::family;
use weft_netlink::codec::{
    F_ACK, F_CREATE, F_EXCL, FRA_IIFNAME, FRA_PRIORITY, FRA_PROTOCOL, FRA_TABLE, Writer, attr,
    attrs, ip, text, u32_at,
};
use weft_netlink::socket::{Refused, Requests};

const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_FWMASK: u16 = 16;
const FRA_L3MDEV: u16 = 19;
/// It is for everything but what it names.
const INVERTED: u32 = 2;
const TABLE_DEFAULT: u32 = 253;

// What a rule does.
const LOOKUP: u8 = 1;
const BLACKHOLE: u8 = 6;
const PROHIBIT: u8 = 8;

/// A routing rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rule {
    /// The smallest comes first.
    pub(crate) priority: u32,
    /// Only for packets from there.
    pub(crate) from: Option<IpNet>,
    /// Only for packets to there.
    pub(crate) to: Option<IpNet>,
    /// Only for packets that come in by this device; `lo`: that this machine sends.
    pub(crate) iif: Option<String>,
    /// Only for some of these, as those that somebody has marked on purpose.
    pub(crate) special: bool,
    /// The table that it leads to; `None`: it refuses packets.
    pub(crate) table: Option<u32>,
    /// It has weft's number.
    pub(crate) ours: bool,
}

/// A rule of ours: `to RANGE lookup main`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Own {
    pub(crate) priority: u32,
    pub(crate) range: IpNet,
}

impl Display for Own {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        write!(f, "to {} lookup main priority {}", self.range, self.priority)
    }
}

impl Rule {
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let (header, body) = payload.split_at_checked(12)?;
        let number = |kind| attr(body, kind).and_then(|value| u32_at(value, 0));
        let inverted = u32_at(header, 8)? & INVERTED != 0;
        let net = |kind, length| IpNet::new(attr(body, kind).and_then(ip)?, length).ok();
        let table = number(FRA_TABLE).unwrap_or(header[4].into());
        let of_vrf = attrs(body).any(|(kind, _)| kind == FRA_L3MDEV);
        let marked = number(FRA_FWMASK).is_some_and(|mask| mask != 0);
        let decides = header[7] == LOOKUP || (BLACKHOLE..=PROHIBIT).contains(&header[7]);
        Some(Self {
            priority: number(FRA_PRIORITY).unwrap_or_default(),
            from: net(FRA_SRC, header[2]).filter(|_| !inverted),
            to: net(FRA_DST, header[1]).filter(|_| !inverted),
            iif: attr(body, FRA_IIFNAME).map(text).filter(|_| !inverted),
            special: !decides || of_vrf || marked && !inverted,
            table: (header[7] == LOOKUP).then_some(table),
            ours: attr(body, FRA_PROTOCOL) == Some(&[RT_PROTOCOL]),
        })
    }

    /// The kernel's own, which leads to weft's routes.
    pub(crate) fn is_main(&self) -> bool {
        let all = (&self.from, &self.to, &self.iif) == (&None, &None, &None);
        all && !self.special && !self.ours && self.table == Some(TABLE_MAIN)
    }

    /// The rule of ours that it is, if it is one. Those for encryption have another table.
    pub(crate) fn own(&self) -> Option<Own> {
        let range = self.to.filter(|_| self.ours && self.table == Some(TABLE_MAIN))?;
        Some(Own { priority: self.priority, range })
    }

    /// Another's that may decide about packets for pods.
    pub(crate) fn may_lead_past(&self) -> bool {
        let usual = [TABLE_LOCAL, TABLE_MAIN, TABLE_DEFAULT, ENCRYPTION_TABLE];
        !self.ours && !self.special && self.table.is_none_or(|table| !usual.contains(&table))
    }

    /// Where it leads, in words.
    pub(crate) fn place(&self) -> String {
        self.table.map_or_else(|| "that rule".to_owned(), |table| format!("table {table}"))
    }
}

/// All rules of a family.
pub(crate) fn read(kernel: &mut Requests, family: Family) -> Result<Vec<Rule>, Refused> {
    let ask = |w: &mut Writer| w.raw(&[family.number(), 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let mut found = Vec::new();
    kernel.dump(RTM_GETRULE, ask, |_, payload| found.extend(Rule::parse(payload)))?;
    Ok(found)
}

/// Makes one of ours. One that is there is as good.
pub(crate) fn add(kernel: &mut Requests, own: Own) -> Result<(), Refused> {
    write(kernel, RTM_NEWRULE, F_CREATE | F_EXCL, own, EEXIST)
}

pub(crate) fn remove(kernel: &mut Requests, own: Own) -> Result<(), Refused> {
    write(kernel, RTM_DELRULE, 0, own, ENOENT)
}

/// `done`: it is so already.
fn write(kernel: &mut Requests, kind: u16, flags: u16, own: Own, done: i32) -> Result<(), Refused> {
    let to: IpAddr = own.range.network();
    let mut message = Writer::default();
    message.message(kind, flags | F_ACK, kernel.next_seq(), |w| {
        w.raw(&[family(to), own.range.prefix_len(), 0, 0, RT_TABLE_MAIN, 0, 0, LOOKUP]);
        w.raw(&[0; 4]);
        w.attr_ip(FRA_DST, to);
        w.attr_u32(FRA_PRIORITY, own.priority);
        w.attr_u8(FRA_PROTOCOL, RT_PROTOCOL);
    });
    let refused = kernel.send(&message)?.into_iter().find(|why| why.errno != done);
    refused.map_or(Ok(()), Err)
}
