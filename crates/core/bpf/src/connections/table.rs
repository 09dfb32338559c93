//! Reads and changes the memory-mapped table while the programs use it.

use std::io::Result;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use weft_netlink::codec::octets;
use weft_proto::Family;

use super::connection::*;
use crate::MappedArray;

pub(super) const PORT_FILTER_BITS: u64 = 20;
const PORT_FILTER_WORDS: usize = (1 << PORT_FILTER_BITS) / 64;
pub(super) const TOTALS_COUNT_SHIFT: u64 = 2;
pub(super) const HASH_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

/// The fields of `struct control`, as indexes of 64-bit words.
#[derive(Debug, Clone, Copy)]
pub(super) enum ControlField {
    Mode,
    ServesServices,
    BridgeIfindex,
    HasAdded,
    Requests,
}

/// Returns the index of the port filter's first word in `struct control`.
pub(super) const fn port_filter_start(family: Family) -> usize {
    ControlField::Requests as usize + bucket_count(family) / 64
}

/// Returns the index of the first word of `totals` in `struct control`.
pub(super) const fn totals_start(family: Family) -> usize {
    port_filter_start(family) + 2 * PORT_FILTER_WORDS
}

/// Returns the size of `struct flow_totals`.
const fn totals_len(family: Family) -> usize {
    32 + 3 * address_len(family)
}

pub(super) const fn control_len(family: Family) -> usize {
    let totals_slots = match family {
        Family::V4 => 1 << 12,
        Family::V6 => 1 << 11,
    };
    8 * totals_start(family) + totals_slots * totals_len(family)
}

/// What the programs do with the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// They forward the connections in it, and leave new ones to conntrack.
    Closed = 0,
    /// They also add new connections.
    Open = 1,
    /// They ignore it.
    Retired = 3,
}

/// A Bloom filter of the client ports that have a conntrack entry. The programs leave connections
/// from these ports to conntrack, so that no connection is tracked twice.
pub struct PortFilter(Vec<u64>);

impl Default for PortFilter {
    fn default() -> Self {
        Self(vec![0; PORT_FILTER_WORDS])
    }
}

impl PortFilter {
    /// Adds a port.
    pub fn insert(&mut self, protocol: u8, client: SocketAddr) {
        let (word, bit) = filter_position(protocol, client);
        self.0[word] |= bit;
    }
}

/// Returns the word and the bit of a port in the filter, like `hash_client` in table.h.
fn filter_position(protocol: u8, client: SocketAddr) -> (usize, u64) {
    let mut key = octets(client.ip());
    key.extend(client.port().to_be_bytes());
    key.extend(u16::from(protocol).to_ne_bytes());
    key.resize(address_len(Family::of(client.ip())), 0);
    let mix = |hash: u64, word: u64| (hash ^ hash >> 32 ^ word).wrapping_mul(HASH_FACTOR);
    let words = key.as_chunks().0.iter().copied().map(u64::from_ne_bytes);
    let position = words.chain([0]).fold(HASH_FACTOR, mix) >> (64 - PORT_FILTER_BITS);
    (position as usize / 64, 1 << (position % 64))
}

/// The connection table of one IP family.
#[derive(Debug)]
pub struct ConnectionTable {
    family: Family,
    slots: MappedArray,
    control: MappedArray,
}

impl ConnectionTable {
    /// Maps the table's two arrays into memory.
    pub fn new(family: Family, slots: &OwnedFd, control: &OwnedFd) -> Result<Self> {
        let slots =
            MappedArray::new(slots, bucket_count(family) * BUCKET_SLOTS * slot_len(family))?;
        Ok(Self { family, slots, control: MappedArray::new(control, control_len(family))? })
    }

    /// Returns the IP family of the connections.
    pub fn family(&self) -> Family {
        self.family
    }

    fn field(&self, field: ControlField) -> &AtomicU64 {
        &self.control.words()[field as usize]
    }

    /// Sets what the programs do with the table.
    pub fn set_mode(&self, mode: Mode) {
        self.field(ControlField::Mode).store(mode as u64, SeqCst);
    }

    /// Tells the programs whether weft's service proxy is on.
    pub fn set_serves_services(&self, serves_services: bool) {
        self.field(ControlField::ServesServices).store(serves_services.into(), SeqCst);
    }

    /// Tells the programs the device on which they inject the copies of DNS responses.
    pub fn set_bridge(&self, ifindex: u32) {
        self.field(ControlField::BridgeIfindex).store(ifindex.into(), SeqCst);
    }

    /// Returns whether a connection was added since the previous call.
    pub fn take_has_added(&self) -> bool {
        self.field(ControlField::HasAdded).swap(0, SeqCst) != 0
    }

    fn slot(&self, index: usize) -> &[AtomicU64] {
        let words = slot_len(self.family) / 8;
        &self.slots.words()[index * words..][..words]
    }

    /// Returns a slot's status. Waits if a program on another CPU is filling the slot.
    fn status(&self, index: usize) -> Status {
        loop {
            let status = Status(self.slot(index)[0].load(SeqCst));
            if !status.has(CONN_CLAIMED) {
                return status;
            }
            std::thread::yield_now();
        }
    }

    /// Returns each connection with the index of its slot.
    pub fn connections(&self) -> impl Iterator<Item = (usize, Connection)> {
        let indexes = 0..bucket_count(self.family) * BUCKET_SLOTS;
        indexes
            .filter(|index| self.status(*index).has(CONN_USED))
            .filter_map(|index| Some((index, self.read(index)?)))
    }

    /// Returns the slots for which the programs have requested a handover since the previous call.
    pub fn take_requests(&self) -> Vec<usize> {
        let words =
            &self.control.words()[ControlField::Requests as usize..port_filter_start(self.family)];
        let mut slots = Vec::new();
        for (at, word) in words.iter().enumerate().filter(|(_, word)| word.load(SeqCst) != 0) {
            let bits = word.swap(0, SeqCst);
            for bucket in (0..64).filter(|bit| bits >> bit & 1 != 0).map(|bit| at * 64 + bit) {
                slots.extend(bucket * BUCKET_SLOTS..(bucket + 1) * BUCKET_SLOTS);
            }
        }
        slots.retain(|index| self.status(*index).is_handover_requested());
        slots
    }

    /// Returns the connection in a slot.
    fn read(&self, index: usize) -> Option<Connection> {
        let mut bytes = [[0; 8]; slot_len(Family::V6) / 8];
        loop {
            for (to, word) in bytes.iter_mut().zip(self.slot(index)) {
                *to = word.load(SeqCst).to_ne_bytes();
            }
            if self.status(index).0.to_ne_bytes() == bytes[0] {
                return Connection::parse(self.family, bytes.as_flattened());
            }
        }
    }

    /// Makes the packets of a connection wait in the handover queue, and returns its final state.
    pub fn begin_handover(&self, index: usize) -> Option<Connection> {
        let request = |status| Status(status).has(CONN_USED).then_some(status | CONN_HANDOVER);
        self.slot(index)[0].try_update(SeqCst, SeqCst, request).ok()?;
        self.read(index)
    }

    /// Sends the packets of a connection, which now has a conntrack entry, to the slow path.
    pub fn finish_handover(&self, index: usize, connection: &Connection) {
        let (word, bit) = filter_position(connection.protocol, connection.client);
        let [recent, _] = &self.port_filter()[word];
        recent.fetch_or(bit, SeqCst);
        self.remove(index, connection.status);
    }

    /// Empties a slot. Returns false, and leaves it alone, if its status has changed.
    pub fn remove(&self, index: usize, status: Status) -> bool {
        self.slot(index)[0].compare_exchange(status.0, 0, SeqCst, SeqCst).is_ok()
    }

    /// Returns the closed connections whose slots the programs have reused since the previous call.
    /// Connections that differ only in the client's port are merged into one item: their number, and
    /// a `Connection` with the sum of their bytes and the status of the newest.
    pub fn take_evicted(&self) -> Vec<(u32, Connection)> {
        let take = |slot: &[AtomicU64]| {
            let claim = |status| Status(status).has(CONN_USED).then_some(CONN_CLAIMED);
            let status = slot[0].try_update(SeqCst, SeqCst, claim).ok()?;
            let words = slot[1..].iter().map(|it| it.load(SeqCst));
            let bytes: Vec<u8> = words.flat_map(u64::to_ne_bytes).collect();
            slot[0].store(0, SeqCst);
            Some((status as u32 >> TOTALS_COUNT_SHIFT, Connection::parse(self.family, &bytes)?))
        };
        let totals = &self.control.words()[totals_start(self.family)..control_len(self.family) / 8];
        totals.chunks_exact(totals_len(self.family) / 8).filter_map(take).collect()
    }

    fn port_filter(&self) -> &[[AtomicU64; 2]] {
        self.control.words()[port_filter_start(self.family)..totals_start(self.family)]
            .as_chunks()
            .0
    }

    /// Starts replacing the port filter. Ports that are added from now on survive the replacement.
    pub fn begin_filter_update(&self) {
        for [recent, tracked] in self.port_filter() {
            let bits = recent.load(SeqCst);
            if bits != 0 {
                tracked.fetch_or(bits, SeqCst);
                recent.fetch_and(!bits, SeqCst);
            }
        }
    }

    /// Replaces the port filter with one that was built after [`Self::begin_filter_update`].
    pub fn finish_filter_update(&self, filter: PortFilter) {
        for ([_, tracked], bits) in self.port_filter().iter().zip(filter.0) {
            tracked.store(bits, SeqCst);
        }
    }
}
