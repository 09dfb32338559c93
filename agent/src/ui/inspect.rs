//! The readers of bytes from outside, as the fuzz targets call them.

use weft_host::collections::CollectTree;
use weft_ipam::Ledger;
use weft_proto::api::Status;
use weft_proto::api::network::{Network, NodeReport};
use weft_proto::id::NodeId;

use super::overview::{Reports, overview};
use super::questions::Question;

/// Another node's question, written again.
pub fn question(json: &[u8]) -> Option<Vec<u8>> {
    serde_json::to_vec(&serde_json::from_slice::<Question>(json).ok()?).ok()
}

/// What the page gets of these answers, of up to 256 nodes.
pub fn network(status: &Status, reports: Vec<NodeReport>) -> Network {
    let reports: Reports = (0..=u8::MAX).map(|n| NodeId([n; 16])).zip(reports).collect_tree();
    let names = reports.iter().map(|(id, it)| (*id, it.summary.name.clone())).collect_tree();
    overview(status, &Ledger::new(), &names, &reports)
}
