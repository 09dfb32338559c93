//! Checks on a node's first start that `IPALLOC_RANGE` is usable, because the range cannot be
//! changed for the lifetime of the cluster.

use anyhow::{Result, bail};
use ipnet::IpNet;
use weft_cluster::identity::node_key::has_raft_log;
use weft_config::Config;
use weft_dataplane::takeover::Predecessor;
use weft_proto::ledger::format_ranges;

use crate::foreign_addresses;

/// Fails if the pod CIDR overlaps another network on this host, or contains the address of a host
/// that this node needs. The network of `predecessor`, whose pods weft migrates, does not count. A
/// node that has already run in a cluster starts anyway: its cluster has no other range, and the
/// data plane reports the conflict.
pub fn check_overlaps_with_predecessor(
    config: &Config,
    predecessor: Option<&Predecessor>,
) -> Result<()> {
    if has_raft_log(&config.state_dir) {
        return Ok(());
    }
    let mut found = weft_dataplane::overlaps(&config.ranges, predecessor)?;
    found.extend(foreign_addresses::filter_in_ranges(
        foreign_addresses::configured(config),
        &config.ranges,
    ));
    ensure_no_overlaps(config, &found, "")
}

/// Fails if the pod CIDR contains a host that this node has a connection to. The node may not need
/// all such hosts, so they only count if it may bootstrap a cluster with a range that the operator
/// did not choose.
pub fn check_connections(config: &Config) -> Result<()> {
    if has_raft_log(&config.state_dir) {
        return Ok(());
    }
    let found = foreign_addresses::filter_in_ranges(
        foreign_addresses::connected_at_first_start(config),
        &config.ranges,
    );
    ensure_no_overlaps(
        config,
        &found,
        "; to use this range anyway, set IPALLOC_RANGE to it explicitly",
    )
}

fn ensure_no_overlaps(
    config: &Config,
    overlaps: &[(IpNet, String)],
    extra_hint: &str,
) -> Result<()> {
    if overlaps.is_empty() {
        return Ok(());
    }
    let found: Vec<String> = overlaps.iter().map(|(net, what)| format!("{net} ({what})")).collect();
    let free = free_range(config).map(|net| format!(" (IPALLOC_RANGE={net} is free on this one)"));
    bail!(
        "IPALLOC_RANGE {}{} overlaps {} on this host; remove the conflict or, for a new cluster, \
         choose a range that is free on every node{}{extra_hint}",
        format_ranges(&config.ranges),
        config.range_origin().map_or_default(|origin| format!(" (from {origin})")),
        found.join(", "),
        free.unwrap_or_default()
    );
}

/// Returns a common pod CIDR that conflicts with nothing on this host.
fn free_range(config: &Config) -> Option<IpNet> {
    const CANDIDATES: [&str; 4] =
        ["10.32.0.0/12", "10.244.0.0/16", "172.24.0.0/14", "192.168.128.0/17"];
    let used: Vec<_> = foreign_addresses::configured(config)
        .into_iter()
        .chain(foreign_addresses::connected())
        .collect();
    CANDIDATES.iter().filter_map(|net| net.parse().ok()).find(|net| {
        weft_dataplane::overlaps(&[*net], None).is_ok_and(|found| found.is_empty())
            && foreign_addresses::filter_in_ranges(used.clone(), &[*net]).is_empty()
    })
}
