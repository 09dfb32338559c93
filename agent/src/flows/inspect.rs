//! The readers of bytes from outside, as the fuzz targets call them.

use std::time::Duration;

use ipnet::IpNet;
use weft_proto::api::flows::Flow;

use super::table::Builder;
use super::{conntrack, gather, local};

/// The flows of these entries of the kernel's table.
pub fn of_entries<'a>(ranges: &[IpNet], entries: impl Iterator<Item = &'a [u8]>) -> Vec<Flow> {
    let mut builder = Builder::new(ranges, None);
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
