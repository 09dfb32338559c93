//! The simulated underlay: addresses, cut links and packet delays.
//!
//! A single packet is either lost or delivered after a delay. Data on a QUIC stream is
//! retransmitted until it arrives or the caller gives up.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use rand::RngExt;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::NodeRecord;

use super::check::Checker;
use super::host::rng;
use super::trace::Trace;
use crate::mesh::SimMesh;

/// Delay before lost stream data is retransmitted.
const RETRANSMIT_DELAY: Duration = Duration::from_millis(250);

/// Loss, duplication and delay on all links.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkConditions {
    /// Fraction of packets that are lost.
    pub(crate) loss: f64,
    /// Fraction of notifications that are delivered twice.
    pub(crate) duplication: f64,
    /// Fraction of requests whose response is lost, as if the connection had failed.
    pub(crate) response_loss: f64,
    /// Minimum and maximum one-way delay, in microseconds.
    pub(crate) delay_us: (u64, u64),
}

impl Default for LinkConditions {
    fn default() -> Self {
        Self { loss: 0.0, duplication: 0.0, response_loss: 0.0, delay_us: (200, 2_000) }
    }
}

#[derive(Default)]
struct State {
    /// One-way cuts, as pairs of machine numbers.
    cut: BTreeSet<(usize, usize)>,
    conditions: LinkConditions,
    listeners: BTreeMap<IpAddr, Weak<SimMesh>>,
    addresses: BTreeMap<usize, IpAddr>,
    /// The public addresses of machines behind NAT.
    nat_addresses: BTreeMap<usize, IpAddr>,
    disruptions: u64,
    /// The newest record of each node.
    records: BTreeMap<NodeId, Arc<NodeRecord>>,
    delivered: u64,
    lost: u64,
}

/// The network between all machines of a run.
pub(crate) struct Network {
    state: Mutex<State>,
    pub(crate) trace: Arc<Trace>,
    pub(crate) checker: Arc<Checker>,
}

impl Network {
    pub(crate) fn new(trace: Arc<Trace>, checker: Arc<Checker>) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), trace, checker })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the address of a machine, as DNS would.
    pub(crate) fn resolve(&self, machine: usize) -> Option<IpAddr> {
        self.lock().addresses.get(&machine).copied()
    }

    /// Registers the address of a machine.
    pub(crate) fn set_address(&self, machine: usize, ip: IpAddr) {
        self.lock().addresses.insert(machine, ip);
    }

    /// Registers the agent that listens at `ip`.
    pub(crate) fn attach(&self, ip: IpAddr, mesh: &Arc<SimMesh>) {
        self.lock().listeners.insert(ip, Arc::downgrade(mesh));
        self.record_disruption();
    }

    /// Removes the agent that listens at `ip`.
    pub(crate) fn detach(&self, ip: IpAddr) {
        self.lock().listeners.remove(&ip);
        self.record_disruption();
    }

    /// Records an event that may have broken a connection between two agents.
    pub(crate) fn record_disruption(&self) {
        self.lock().disruptions += 1;
    }

    /// Returns the number of disruptions so far. While it is unchanged, connections need no check.
    pub(crate) fn disruption_count(&self) -> u64 {
        self.lock().disruptions
    }

    /// Returns a shared copy of `record`. This saves memory, because every node stores the records
    /// of all others.
    pub(crate) fn intern_record(&self, record: NodeRecord) -> Arc<NodeRecord> {
        let stamp = |record: &NodeRecord| (record.incarnation, record.version);
        let records = &mut self.lock().records;
        match records.get(&record.node) {
            Some(known) if **known == record => Arc::clone(known),
            // The record is outdated, so few nodes will keep it.
            Some(known) if stamp(known) > stamp(&record) => Arc::new(record),
            _ => {
                let record = Arc::new(record);
                records.insert(record.node, Arc::clone(&record));
                record
            }
        }
    }

    pub(crate) fn set_conditions(&self, conditions: LinkConditions) {
        self.lock().conditions = conditions;
    }

    pub(crate) fn conditions(&self) -> LinkConditions {
        self.lock().conditions
    }

    /// Cuts or restores the link in one direction.
    pub(crate) fn set_cut(&self, from: usize, to: usize, on: bool) {
        let mut state = self.lock();
        if on {
            state.cut.insert((from, to));
        } else {
            state.cut.remove(&(from, to));
        }
        state.disruptions += 1;
    }

    /// Puts a machine behind NAT: its packets get the source `ip`, and packets for `ip` are
    /// forwarded to it.
    pub(crate) fn set_nat_address(&self, machine: usize, ip: IpAddr) {
        self.lock().nat_addresses.insert(machine, ip);
        self.record_disruption();
    }

    /// Returns the public address of a machine behind NAT.
    pub(crate) fn nat_address(&self, machine: usize) -> Option<IpAddr> {
        self.lock().nat_addresses.get(&machine).copied()
    }

    /// Returns true if any machine is behind NAT.
    pub(crate) fn has_nat(&self) -> bool {
        !self.lock().nat_addresses.is_empty()
    }

    /// Removes all cuts and NAT, and restores the default link conditions.
    pub(crate) fn heal(&self) {
        let mut state = self.lock();
        state.cut.clear();
        state.nat_addresses.clear();
        state.conditions = LinkConditions::default();
        state.disruptions += 1;
    }

    /// Returns true if any link is cut.
    pub(crate) fn has_cuts(&self) -> bool {
        !self.lock().cut.is_empty()
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.lock().cut.contains(&(from, to))
    }

    /// Returns true if any link to or from the machine is cut.
    pub(crate) fn is_partitioned(&self, number: usize) -> bool {
        self.lock().cut.iter().any(|(from, to)| *from == number || *to == number)
    }

    /// Returns the numbers of delivered and lost packets.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.lock();
        (state.delivered, state.lost)
    }

    /// Sends one packet. Returns the agent that listens at `ip` when it arrives, or `None` if it is
    /// lost.
    pub(crate) async fn send_packet(&self, from: usize, ip: IpAddr) -> Option<Arc<SimMesh>> {
        let delay = {
            let mut state = self.lock();
            let conditions = state.conditions;
            let mut rng = rng();
            if conditions.loss > 0.0 && rng.random_bool(conditions.loss) {
                state.lost += 1;
                None
            } else {
                Some(Duration::from_micros(
                    rng.random_range(conditions.delay_us.0..=conditions.delay_us.1),
                ))
            }
        };
        tokio::time::sleep(delay?).await;
        let mut state = self.lock();
        let behind_nat = state.nat_addresses.iter().find(|(_, seen)| **seen == ip);
        let local_ip =
            behind_nat.and_then(|(machine, _)| state.addresses.get(machine)).unwrap_or(&ip);
        let receiver = state.listeners.get(local_ip).and_then(Weak::upgrade);
        let receiver = receiver.filter(|mesh| !state.cut.contains(&(from, mesh.machine())));
        if receiver.is_some() {
            state.delivered += 1;
        } else {
            state.lost += 1;
        }
        receiver
    }

    /// Like [`Self::send_packet`], but retransmits until the packet arrives or the caller is
    /// canceled.
    pub(crate) async fn send_reliably(&self, from: usize, ip: IpAddr) -> Arc<SimMesh> {
        loop {
            if let Some(mesh) = self.send_packet(from, ip).await {
                return mesh;
            }
            tokio::time::sleep(RETRANSMIT_DELAY).await;
        }
    }

    /// Decides at random whether the response to a request is lost.
    pub(crate) fn should_drop_response(&self) -> bool {
        let rate = self.lock().conditions.response_loss;
        rate > 0.0 && rng().random_bool(rate)
    }

    /// Decides at random whether a notification is delivered twice.
    pub(crate) fn should_duplicate(&self) -> bool {
        let rate = self.lock().conditions.duplication;
        rate > 0.0 && rng().random_bool(rate)
    }
}
