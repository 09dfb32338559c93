//! The flows that the programs have learned: which of them count, and their bytes.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use weft_host::lock;
use weft_netlink::codec::{ip, u32_at};
use weft_netlink::{UDP, bypass};

use super::kernel::{self, Mapped};
use super::layout::{Layout, State, TABLE_BITS, UDP_BIT, nanoseconds};

/// How long nothing is learned after a change: what is on its way in the kernel then was judged
/// before.
const SETTLES: Duration = Duration::from_millis(20);
/// Without an agent nothing is learned after so long: nobody would notice who must see the packets, or
/// keep connection tracking right.
const LEASE: Duration = Duration::from_secs(10);

/// Only what was learned since the last change counts.
#[derive(Debug, Default)]
pub struct Flows {
    inner: Mutex<Inner>,
}

/// The table of one family.
pub(super) type Table = (Layout, OwnedFd);

#[derive(Debug, Default)]
struct Inner {
    state: Option<Mapped>,
    tables: Arc<[Table]>,
    pauses: usize,
    /// Of the tunnel; before it is known, nothing fits.
    mtu: u32,
    /// What the programs should read there.
    since: u64,
}

impl Inner {
    fn field(&self, field: State) -> Option<&AtomicU64> {
        self.state.as_ref()?.words().get(field as usize / 8)
    }

    /// What was there.
    fn set(&self, field: State, value: u64) -> u64 {
        self.field(field).map_or(value, |field| field.swap(value, Ordering::SeqCst))
    }

    fn void(&mut self) {
        self.since = if self.pauses > 0 { u64::MAX } else { nanoseconds(kernel::now() + SETTLES) };
        self.set(State::Since, self.since);
    }
}

/// Bytes by protocol, source and destination, as packets have them when they come in.
pub type FlowBytes = HashMap<(u8, SocketAddr, SocketAddr), u64>;

impl Flows {
    /// From now on it is about the programs with these maps. Those before do nothing any more.
    pub(super) fn replace(&self, state: Option<Mapped>, tables: Vec<Table>) {
        let mut inner = lock(&self.inner);
        inner.set(State::Until, 0);
        (inner.state, inner.tables) = (state, tables.into());
        inner.void();
    }

    /// Every flow takes the ordinary way again.
    pub fn forget(&self) {
        lock(&self.inner).void();
    }

    /// Tells the programs that the agent is there, the MTUs of the tunnel and the pods, and again what
    /// others have overwritten.
    pub(super) fn renew(&self, mtu: u32, pod_mtu: u32) {
        let mut inner = lock(&self.inner);
        inner.set(State::Since, inner.since);
        inner.set(State::Mtu, mtu.into());
        inner.set(State::PodMtu, pod_mtu.into());
        if std::mem::replace(&mut inner.mtu, mtu) != mtu {
            inner.void();
        }
        inner.set(State::Until, nanoseconds(kernel::now() + LEASE));
    }

    /// The tunnel's device, if small packets may skip it.
    pub(super) fn let_skip(&self, tunnel: Option<u32>) {
        lock(&self.inner).set(State::Tunnel, tunnel.unwrap_or(0).into());
    }

    /// A flow was learned within this time.
    pub(super) fn learned_within(&self, time: Duration) -> bool {
        let last = lock(&self.inner).field(State::Learned).map(|at| at.load(Ordering::Relaxed));
        last.is_some_and(|at| at > 0 && Duration::from_nanos(at) + time >= kernel::now())
    }

    /// Returns whether the current programs have ever learned a flow.
    pub(super) fn has_learned(&self) -> bool {
        self.learned_within(kernel::now())
    }

    /// No packet takes the fast path, and no flow is learned, until this is dropped.
    pub fn pause(&self) -> Pause<'_> {
        let mut inner = lock(&self.inner);
        inner.pauses += 1;
        inner.void();
        Pause(self)
    }

    /// What connection tracking has not counted. The bytes of a flow are lost once it has been idle,
    /// and another has taken its place in the table.
    pub fn bytes(&self) -> std::io::Result<FlowBytes> {
        let mut found = FlowBytes::new();
        if !self.has_learned() {
            return Ok(found);
        }
        let tables = Arc::clone(&lock(&self.inner).tables);
        for (layout, table) in tables.iter() {
            let size = layout.entry() as usize;
            // Only for now: it would count as the agent's memory.
            let table = Mapped::new(table, size << TABLE_BITS)?;
            let entries = table.words().chunks_exact(size / 8);
            found.extend(entries.filter_map(|entry| counted(entry, *layout)));
        }
        Ok(found)
    }
}

fn counted(entry: &[AtomicU64], layout: Layout) -> Option<((u8, SocketAddr, SocketAddr), u64)> {
    let word = |at: i16| entry[at as usize / 8].load(Ordering::Relaxed);
    let bytes = Some(word(layout.bytes())).filter(|bytes| *bytes > 0)?;
    let key: Vec<u8> =
        (0..layout.tuple()).step_by(8).flat_map(|at| word(at).to_ne_bytes()).collect();
    let (addresses, rest) = key.split_at(layout.addresses as usize);
    let (from, to) = addresses.split_at(addresses.len() / 2);
    let port = |at: usize| u16::from_be_bytes([rest[at], rest[at + 1]]);
    let protocol = if u32_at(rest, 4)?.cast_signed() & UDP_BIT == 0 { 6 } else { UDP };
    Some(((protocol, (ip(from)?, port(0)).into(), (ip(to)?, port(2)).into()), bytes))
}

impl bypass::Bypass for Flows {
    fn pause(&self) -> Box<dyn Send + '_> {
        Box::new(Self::pause(self))
    }
}

/// See [`Flows::pause`].
pub struct Pause<'a>(&'a Flows);

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut inner = lock(&self.0.inner);
        inner.pauses -= 1;
        inner.void();
    }
}
