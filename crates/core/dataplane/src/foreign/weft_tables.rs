//! Finds the nftables tables whose name starts with `weft`, including those of other versions.
//!
//! After a rollback, the tables of a newer feature keep filtering packets with no agent to update
//! them. The agent only reports them, because they may still serve traffic.

use weft_netlink::codec::{attr, be32, nfgen_header, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;
use weft_nftables::batch::Batch;
use weft_nftables::disabled;
use weft_nftables::layout::tables::{API_VIP, NFT_TABLE, PERSISTENT};
use weft_nftables::render::family_name;
use weft_proto::api::{Condition, Reason};

use crate::desired::condition;

/// An nftables table whose name starts with `weft`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WeftTable {
    family: u8,
    name: String,
}

impl WeftTable {
    /// Parses an nftables message about a table. Skips a table that a running process owns, because
    /// the kernel removes it when that process exits.
    pub(crate) fn parse(payload: &[u8]) -> Option<Self> {
        let (family, body) = (*payload.first()?, payload.get(4..)?);
        let name = attr(body, 1).map(text).filter(|name| name.starts_with(NFT_TABLE))?;
        let flags = attr(body, NFTA_TABLE_FLAGS).and_then(be32).unwrap_or(0);
        (flags & NFT_TABLE_F_OWNER == 0).then_some(Self { family, name })
    }

    pub(crate) fn is_unknown(&self) -> bool {
        !PERSISTENT.contains(&self.name.as_str()) && !self.serves_api_vip()
    }

    /// Returns true if the table belongs to a feature that is off.
    pub(crate) fn is_disabled(&self) -> bool {
        disabled::is_registered(&self.name)
    }

    /// Returns true if the table belongs to `agent api-vip`.
    pub fn serves_api_vip(&self) -> bool {
        API_VIP.contains(&self.name.as_str())
    }

    /// Returns the shell command that deletes the table.
    pub fn delete_command(&self) -> String {
        format!("nft delete table {self}")
    }

    /// Deletes the table, if it still exists.
    pub fn delete(&self) -> Result<(), NetlinkError> {
        let mut socket = NetlinkSocket::open(NETLINK_NETFILTER)?;
        let mut batch = Batch::new(&mut socket, &self.name).with_family(self.family);
        batch.remove_table();
        batch.commit()
    }
}

/// Formats the family and the name as `nft` does. Characters that a shell would interpret become `_`.
impl std::fmt::Display for WeftTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let family = family_name(self.family);
        let is_special = |c: char| !c.is_ascii_alphanumeric() && !"-./".contains(c);
        write!(f, "{family} {}", self.name.replace(is_special, "_"))
    }
}

/// Returns the tables of all families whose name starts with `weft`.
pub fn list_weft_tables() -> Result<Vec<WeftTable>, NetlinkError> {
    list(&mut NetlinkSocket::open(NETLINK_NETFILTER)?)
}

fn list(nft: &mut NetlinkSocket) -> Result<Vec<WeftTable>, NetlinkError> {
    nft.retry_or_accept(|nft| {
        let mut tables = Vec::new();
        nft.dump_nft(
            NFT_MSG_GETTABLE,
            |w| nfgen_header(w, 0, 0),
            |_, payload| tables.extend(WeftTable::parse(payload)),
        )?;
        Ok(tables)
    })
}

/// Deletes the tables of the features that are off. Returns a condition if the kernel has `weft` tables
/// that this version does not know or cannot delete.
pub(crate) fn reconcile(nft: &mut NetlinkSocket) -> Result<Option<Condition>, NetlinkError> {
    let mut tables = Vec::new();
    for table in list(nft)? {
        let removal = disabled::remove_if_registered(table.family, &table.name);
        if removal.is_err() || table.is_unknown() {
            tables.push(table);
        }
    }
    if tables.is_empty() {
        return Ok(None);
    }
    let names: Vec<_> = tables.iter().map(ToString::to_string).collect();
    let commands: Vec<_> = tables.iter().map(WeftTable::delete_command).collect();
    Ok(Some(condition(
        Reason::UnknownTable,
        format!(
            "another version of weft left nftables tables that this version does not update: {}",
            names.join(", ")
        ),
        &format!(
            "deploy that version again; or, to stay on this version, reboot this node or run on \
             it: `{}`",
            commands.join("; ")
        ),
    )))
}
