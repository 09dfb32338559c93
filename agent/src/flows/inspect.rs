//! The readers of bytes from outside, as the fuzz targets call them.

use std::time::Duration;

use ipnet::IpNet;
use weft_proto::api::flows::Flow;

use super::table::{Builder, PodNetwork};
use super::{conntrack, gather, local};

/// The flows of these entries of the kernel's table.
pub fn of_entries<'a>(ranges: &[IpNet], entries: impl Iterator<Item = &'a [u8]>) -> Vec<Flow> {
    let network = PodNetwork { ranges: ranges.to_vec(), ..PodNetwork::default() };
    let mut builder = Builder::new(&network, None, 0);
    let fast = weft_dataplane::FlowBytes::new();
    entries
        .filter_map(|entry| conntrack::parse(entry, &fast))
        .for_each(|connection| builder.add(&connection));
    let table = builder.finish(Duration::ZERO);
    table.flows.iter().map(|flow| table.flow(flow)).collect()
}

/// One list of what nodes have answered.
pub fn merged(flows: Vec<Flow>, limit: usize) -> Vec<Flow> {
    let mut flows = gather::merge(flows);
    local::truncate(&mut flows, limit);
    flows
}
