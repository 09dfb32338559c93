//! Reads the sets of a table, and removes it.

use std::collections::BTreeSet;

use weft_netlink::codec::{Writer, attr, attrs, be64, text};
use weft_netlink::socket::{NetlinkError, NetlinkSocket};
use weft_netlink::uapi::*;

use crate::batch::{Batch, attrs_for_table, ignore_enoent};
use crate::set::split_generation;
pub use crate::table_id::TableId;
use crate::verify::{Activity, Structure, read_activity};

impl TableId {
    /// Deletes the table, and returns whether it existed.
    pub fn remove(self) -> Result<bool, NetlinkError> {
        Table::open(self)?.remove()
    }
}

/// A set element as the kernel has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredElement {
    /// The key, with each field padded to four bytes.
    pub key: Vec<u8>,
    /// The milliseconds until the element expires, or 0 if it never does.
    pub remaining_ms: u64,
    /// The bytes that the element's counter has counted, or 0 if it has none.
    pub bytes: u64,
    /// Like `bytes`, for packets.
    pub packets: u64,
}

impl StoredElement {
    fn parse(element: &[u8]) -> Option<Self> {
        let counter = attr(element, NFTA_SET_ELEM_EXPR).and_then(|expr| attr(expr, NFTA_EXPR_DATA));
        let count = |kind| counter.and_then(|data| be64(attr(data, kind)?)).unwrap_or(0);
        Some(Self {
            key: attr(attr(element, NFTA_SET_ELEM_KEY)?, NFTA_DATA_VALUE)?.to_vec(),
            remaining_ms: attr(element, NFTA_SET_ELEM_EXPIRATION).and_then(be64).unwrap_or(0),
            bytes: count(NFTA_COUNTER_BYTES),
            packets: count(NFTA_COUNTER_PACKETS),
        })
    }
}

/// A socket for one table.
pub struct Table {
    pub(crate) socket: NetlinkSocket,
    pub(crate) id: TableId,
}

impl Table {
    /// Opens the socket in the network namespace of the calling thread. Changes nothing.
    pub fn open(id: TableId) -> Result<Self, NetlinkError> {
        Ok(Self { socket: NetlinkSocket::open(NETLINK_NETFILTER)?, id })
    }

    /// Reads the flags, chains and rules.
    pub fn read_structure(&mut self) -> Result<Structure, NetlinkError> {
        self.socket.retry_or_accept(|socket| Structure::read(socket, self.id))
    }

    /// Returns the elements of a set. A missing set counts as empty.
    pub fn read_elements(&mut self, set: &str) -> Result<Vec<StoredElement>, NetlinkError> {
        let lists = self.dump(NFT_MSG_GETSETELEM, Some(set), NFTA_SET_ELEM_LIST_ELEMENTS)?;
        let elements = lists.iter().flat_map(|list| attrs(list));
        Ok(elements.filter_map(|(_, element)| StoredElement::parse(element)).collect())
    }

    /// Returns the keys in all generations of a set.
    pub fn read_keys_of_all_generations(
        &mut self,
        set: &str,
    ) -> Result<Vec<Vec<u8>>, NetlinkError> {
        let mut keys = Vec::new();
        for name in self.read_set_names()? {
            if split_generation(&name).is_some_and(|(base, _)| base == set) {
                keys.extend(self.read_elements(&name)?.into_iter().map(|element| element.key));
            }
        }
        Ok(keys)
    }

    /// Deletes the table, and returns whether it existed.
    pub fn remove(&mut self) -> Result<bool, NetlinkError> {
        if self.socket.retry_or_accept(|socket| read_activity(socket, self.id))? == Activity::Absent
        {
            return Ok(false);
        }
        let mut batch = self.batch();
        batch.remove_table();
        batch.commit()?;
        Ok(true)
    }

    pub(crate) fn batch(&mut self) -> Batch<'_> {
        Batch::new(&mut self.socket, self.id.name).with_family(self.id.family)
    }

    pub(crate) fn read_set_names(&mut self) -> Result<BTreeSet<String>, NetlinkError> {
        Ok(self.dump(NFT_MSG_GETSET, None, NFTA_SET_NAME)?.iter().map(|name| text(name)).collect())
    }

    /// Returns one attribute of each reply about this table.
    fn dump(
        &mut self,
        message: u8,
        set: Option<&str>,
        attribute: u16,
    ) -> Result<Vec<Vec<u8>>, NetlinkError> {
        let query = |w: &mut Writer| {
            self.id.write_query(w);
            if let Some(name) = set {
                w.attr_str(NFTA_SET_ELEM_LIST_SET, name);
            }
        };
        self.socket.retry_or_accept(|socket| {
            let mut values = Vec::new();
            ignore_enoent(socket.dump_nft(message, query, |_, payload| {
                let body = attrs_for_table(payload, self.id.name).unwrap_or_default();
                values.extend(attr(body, attribute).map(<[u8]>::to_vec));
            }))?;
            Ok(values)
        })
    }
}
