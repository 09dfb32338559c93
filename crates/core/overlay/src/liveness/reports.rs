//! Spreads the report of a silent kernel from the node's monitors to all nodes.
//!
//! A report only makes its receivers probe the node. Each of them reaches its own verdict.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use rand::seq::IndexedRandom;
use weft_cluster::consensus::ConsensusHandle;
use weft_host::lock;
use weft_host::rate_limit::TokenBucket;
use weft_mesh::MeshHandle;
use weft_mesh::net::{PeerNet, Service};
use weft_proto::frame::{Frame, Message};
use weft_proto::id::NodeId;
use weft_proto::wire::v1::{Failure, SilentKernel};

use super::Liveness;

/// Ends a report that stalled agents would otherwise pass around forever.
pub(super) const MAX_HOPS: u8 = 16;
/// Maximum number of neighbors to which a node passes a report.
pub(super) const MAX_RECIPIENTS: usize = 16;
/// For this long after a report, others about the same node count as duplicates.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(2);
/// Number of reports that a node accepts at once, and the interval between further ones.
const REPORT_BURST: u32 = 64;
const REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// Drops duplicate reports, and limits the rate of the others.
#[derive(Debug, Default)]
pub(super) struct ReportFilter {
    admitted: BTreeMap<NodeId, Instant>,
    budget: TokenBucket,
}

impl ReportFilter {
    pub(super) fn admit(&mut self, node: NodeId, now: Instant) -> bool {
        self.admitted.retain(|_, at| now.saturating_duration_since(*at) < DUPLICATE_WINDOW);
        if self.admitted.contains_key(&node)
            || self.budget.take(REPORT_INTERVAL, REPORT_BURST, now).is_err()
        {
            return false;
        }
        self.admitted.insert(node, now);
        true
    }
}

/// Sends, receives and passes on reports.
pub(crate) struct ReportRelay {
    liveness: Liveness,
    mesh: MeshHandle,
    consensus: ConsensusHandle,
    filter: Mutex<ReportFilter>,
}

impl ReportRelay {
    /// Creates the relay, and registers it with the mesh.
    pub(crate) fn serve(
        liveness: Liveness,
        mesh: &MeshHandle,
        consensus: ConsensusHandle,
    ) -> Arc<Self> {
        let relay =
            Arc::new(Self { liveness, mesh: mesh.clone(), consensus, filter: Mutex::default() });
        mesh.register(&[SilentKernel::KIND], &(relay.clone() as Arc<dyn Service>));
        relay
    }

    /// Reports that this node's probes of `node` are lost.
    pub(super) fn report(&self, node: NodeId) {
        if lock(&self.filter).admit(node, Instant::now()) {
            self.pass_on(SilentKernel { node, hops_left: MAX_HOPS }, self.mesh.me());
        }
    }

    fn receive(&self, report: SilentKernel, from: NodeId) {
        let ledger = self.consensus.ledger();
        let is_relevant = self.liveness.is_monitoring()
            && report.node != self.mesh.me()
            && [from, report.node].iter().all(|node| ledger.member(*node).is_some());
        if is_relevant && lock(&self.filter).admit(report.node, Instant::now()) {
            self.pass_on(report, from);
            lock(&self.liveness.0.detector).record_report(report.node);
            self.liveness.0.reported.notify_one();
        }
    }

    fn pass_on(&self, report: SilentKernel, from: NodeId) {
        let Some(hops_left) = report.hops_left.min(MAX_HOPS).checked_sub(1) else { return };
        let Ok(frame) = Frame::new(&SilentKernel { hops_left, ..report }) else { return };
        let mut neighbors = self.mesh.neighbors();
        neighbors.retain(|node| ![from, report.node].contains(node));
        for node in neighbors.sample(&mut rand::rng(), MAX_RECIPIENTS) {
            self.mesh.notify(*node, frame.clone());
        }
    }
}

impl Service for ReportRelay {
    fn handle(&self, from: NodeId, frame: Frame) -> BoxFuture<'_, Result<Option<Frame>, Failure>> {
        Box::pin(async move {
            self.receive(frame.decode()?, from);
            Ok(None)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_and_floods_are_dropped() {
        let (mut filter, now) = (ReportFilter::default(), Instant::now());
        let node = |number| NodeId([number; 16]);
        assert!(filter.admit(node(0), now));
        assert!(!filter.admit(node(0), now + DUPLICATE_WINDOW / 2));
        let later = now + DUPLICATE_WINDOW;
        assert!(filter.admit(node(0), later));
        let admitted = (1..=255).filter(|number| filter.admit(node(*number), later)).count();
        assert_eq!(admitted, REPORT_BURST as usize - 1);
    }
}
