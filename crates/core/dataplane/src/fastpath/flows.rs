//! Controls which of the learned flows are valid, and reads their byte counters.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use weft_bpf::MappedArray;
use weft_bpf::layout::{Layout, StateField, TABLE_ENTRIES, UDP_BIT, nanoseconds};
use weft_host::lock;
use weft_netlink::bypass;
use weft_netlink::codec::{ip, u32_at};
use weft_netlink::conntrack::Entry;
use weft_netlink::uapi::IPPROTO_UDP;

use super::attach::Change;
use super::handover::{Connections, FlowHistory, FlowKey, export};
use super::tunnel_bypass::TunnelBypass;

/// Time after a configuration change during which the fast path learns no flows, because packets
/// that are in flight in the kernel were handled under the old configuration.
const LEARN_HOLDOFF: Duration = Duration::from_millis(20);
/// Time after the agent's last heartbeat at which the eBPF programs stop learning flows. Without an
/// agent, nothing would detect packet captures and other observers, or correct the conntrack
/// entries.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to the eBPF maps of the fast path. Only flows learned since the last configuration
/// change are valid.
#[derive(Debug, Default)]
pub struct Flows {
    inner: Mutex<Inner>,
}

/// The flow table of one IP family.
pub(super) type FlowTable = (Layout, OwnedFd);

#[derive(Debug, Default)]
struct Inner {
    state: Option<MappedArray>,
    tables: Arc<[FlowTable]>,
    connections: Option<Arc<Connections>>,
    pauses: usize,
    /// The MTU of the tunnel. It is 0 until known, so no packet fits.
    mtu: u32,
    /// The desired value of `StateField::ValidFrom`.
    valid_from: u64,
}

impl Inner {
    fn field(&self, field: StateField) -> Option<&AtomicU64> {
        self.state.as_ref()?.words().get(field as usize / 8)
    }

    /// Sets a field of the state that is shared with the eBPF programs, and returns its previous
    /// value.
    fn set(&self, field: StateField, value: u64) -> u64 {
        self.field(field).map_or(value, |field| field.swap(value, Ordering::SeqCst))
    }

    fn invalidate(&mut self) {
        self.valid_from =
            if self.pauses > 0 { u64::MAX } else { nanoseconds(weft_bpf::now() + LEARN_HOLDOFF) };
        self.set(StateField::ValidFrom, self.valid_from);
    }
}

/// Byte counts by protocol, source and destination, as the packets have them at ingress.
pub type FlowBytes = HashMap<(u8, SocketAddr, SocketAddr), u64>;

impl Flows {
    /// Switches to the maps of newly loaded programs, and disables the previous programs.
    pub(super) fn replace(
        &self,
        state: Option<MappedArray>,
        tables: Vec<FlowTable>,
        connections: Option<Connections>,
    ) {
        self.retire_connections();
        let mut inner = lock(&self.inner);
        inner.set(StateField::ValidUntil, 0);
        (inner.state, inner.tables) = (state, tables.into());
        inner.connections = connections.map(Arc::new);
        inner.invalidate();
    }

    /// Returns the connection tables, if `FAST_PATH=first-packet` is in effect.
    pub(super) fn connections(&self) -> Option<Arc<Connections>> {
        lock(&self.inner).connections.clone()
    }

    /// Hands all connections over to conntrack, and stops using the connection tables. Call this
    /// before the agent exits, because the next one may be of a release that cannot read them.
    pub fn retire_connections(&self) {
        let Some(connections) = self.connections() else { return };
        let _pause = self.hand_over_all(&connections);
        connections.retire();
        if let Err(error) = export::detach_from_bridge() {
            tracing::debug!(%error, "fast path: cannot remove the export programs");
        }
    }

    /// Empties the connection tables, which stay empty until the result is dropped.
    fn hand_over_all(&self, connections: &Connections) -> PauseGuard<'_> {
        let pause = self.pause();
        connections.hand_over_selected(&|_| true);
        pause
    }

    /// Calls `each` for the connections in the connection tables, and returns the counters of those
    /// that have left them. `total_bytes` includes both. Handovers wait until this returns.
    pub fn snapshot(&self, each: &mut dyn FnMut(&Entry)) -> HashMap<FlowKey, FlowHistory> {
        self.connections().map_or_default(|connections| connections.snapshot(each))
    }

    /// Prepares the connection tables for a change to a device's programs. Keep the result until the
    /// change is done.
    pub(super) fn prepare_filter_change(&self, change: Change) -> Option<PauseGuard<'_>> {
        let connections = self.connections()?;
        if change == Change::Detach {
            return Some(self.hand_over_all(&connections));
        }
        connections.with_admission(|it| {
            (it.is_attached, it.attach_generation) = (false, it.attach_generation + 1);
        });
        None
    }

    /// Invalidates all learned flows, so that they take the slow path again.
    pub fn invalidate(&self) {
        lock(&self.inner).invalidate();
    }

    /// Sends the eBPF programs a heartbeat with the MTUs of the tunnel and the pods. Also restores
    /// state that another process has overwritten.
    pub(super) fn heartbeat(&self, mtu: u32, pod_mtu: u32) {
        let mut inner = lock(&self.inner);
        inner.set(StateField::ValidFrom, inner.valid_from);
        inner.set(StateField::TunnelMtu, mtu.into());
        inner.set(StateField::PodMtu, pod_mtu.into());
        if std::mem::replace(&mut inner.mtu, mtu) != mtu {
            inner.invalidate();
        }
        inner.set(StateField::ValidUntil, nanoseconds(weft_bpf::now() + HEARTBEAT_TIMEOUT));
    }

    /// Lets packets bypass the VXLAN device. `None` disables the bypass.
    pub(super) fn set_tunnel_bypass(&self, bypass: Option<&TunnelBypass>) {
        let inner = lock(&self.inner);
        let ports = bypass.and_then(|it| it.source_ports.clone()).unwrap_or(0..=0);
        inner.set(StateField::MinSourcePort, (*ports.start()).into());
        inner.set(StateField::MaxSourcePort, (*ports.end()).into());
        inner.set(StateField::TunnelIfindex, bypass.map_or(0, |it| it.ifindex.into()));
    }

    /// Returns whether a flow was learned within the last `time`.
    pub(super) fn learned_within(&self, time: Duration) -> bool {
        let last =
            lock(&self.inner).field(StateField::LastLearned).map(|at| at.load(Ordering::Relaxed));
        last.is_some_and(|at| at > 0 && Duration::from_nanos(at) + time >= weft_bpf::now())
    }

    /// Returns whether the current programs have ever learned a flow.
    pub(super) fn has_learned(&self) -> bool {
        self.learned_within(weft_bpf::now())
    }

    /// Disables fast forwarding and learning until the returned guard is dropped.
    pub fn pause(&self) -> PauseGuard<'_> {
        let mut inner = lock(&self.inner);
        inner.pauses += 1;
        inner.invalidate();

        PauseGuard(self)
    }

    /// Returns the bytes of each flow that took the fast path, which conntrack has not counted. The
    /// count of a flow is lost once it has been idle and another flow has taken its slot in the
    /// table.
    pub fn bytes(&self) -> std::io::Result<FlowBytes> {
        let mut found = FlowBytes::new();
        if !self.has_learned() {
            return Ok(found);
        }
        let tables = Arc::clone(&lock(&self.inner).tables);
        for (layout, table) in tables.iter() {
            // Map the table only briefly, because it counts toward the agent's memory usage.
            let table = MappedArray::new(table, layout.entry_len * TABLE_ENTRIES)?;
            let entries = table.words().chunks_exact(layout.entry_len / 8);
            found.extend(entries.filter_map(|entry| parse_byte_count(entry, *layout)));
        }
        Ok(found)
    }
}

fn parse_byte_count(
    entry: &[AtomicU64],
    layout: Layout,
) -> Option<((u8, SocketAddr, SocketAddr), u64)> {
    let word = |at: usize| entry[at / 8].load(Ordering::Relaxed);
    let bytes = Some(word(layout.byte_count)).filter(|bytes| *bytes > 0)?;
    let key: Vec<u8> =
        (0..layout.key_len).step_by(8).flat_map(|at| word(at).to_ne_bytes()).collect();
    let (addresses, rest) = key.split_at(layout.addrs_len);
    let (from, to) = addresses.split_at(addresses.len() / 2);
    let port = |at: usize| u16::from_be_bytes([rest[at], rest[at + 1]]);
    let protocol = if u32_at(rest, 4)? & UDP_BIT == 0 { 6 } else { IPPROTO_UDP };
    Some(((protocol, (ip(from)?, port(0)).into(), (ip(to)?, port(2)).into()), bytes))
}

impl bypass::Bypass for Flows {
    fn pause(&self) -> Box<dyn Send + '_> {
        Box::new(Self::pause(self))
    }

    fn invalidate(&self) {
        Self::invalidate(self);
    }

    fn hand_over(&self, select: &dyn Fn(&Entry) -> bool) {
        self.connections().inspect(|it| it.hand_over_selected(select));
    }

    fn for_each_connection(&self, each: &mut dyn FnMut(&Entry)) {
        if let Some(connections) = self.connections() {
            connections.entries().for_each(|entry| each(&entry));
        }
    }
}

/// The guard that [`Flows::pause`] returns.
pub struct PauseGuard<'a>(&'a Flows);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        let mut inner = lock(&self.0.inner);
        inner.pauses -= 1;
        inner.invalidate();
    }
}
