//! Whether a first start may take `IPALLOC_RANGE`: it stays for as long as the cluster lives.

use anyhow::{Result, bail};
use ipnet::IpNet;
use weft_proto::ledger::list;

use super::start::was_at_work;
use crate::pods::foreign_addresses;
use crate::takeover;
use weft_config::Config;
use weft_dataplane::takeover::Predecessor;

/// Where pods are to be there may be nothing else, nor anybody whom this node needs. A node that
/// was at work goes on all the same: its cluster has no other range, and the data plane names what
/// is in the way.
pub(crate) fn check_overlaps(config: &Config) -> Result<()> {
    let before = takeover::begin(config)?.map(|record| record.predecessor());
    check_beside(config, before.as_ref())
}

/// The same beside a network whose pods weft takes over.
pub(crate) fn check_beside(config: &Config, before: Option<&Predecessor>) -> Result<()> {
    if was_at_work(config) {
        return Ok(());
    }
    let mut found = weft_dataplane::overlaps(&config.ranges, before)?;
    found.extend(foreign_addresses::inside(foreign_addresses::configured(config), &config.ranges));
    refuse_overlaps(config, &found, "")
}

/// The same for whom this node is connected with. It may do without some of them, so they count
/// only where a cluster may be founded, with a range that nobody has chosen.
pub(crate) fn check_connections(config: &Config) -> Result<()> {
    if was_at_work(config) {
        return Ok(());
    }
    let found =
        foreign_addresses::inside(foreign_addresses::connected_at_first(config), &config.ranges);
    refuse_overlaps(config, &found, "; who sets IPALLOC_RANGE to this one gets it all the same")
}

fn refuse_overlaps(config: &Config, overlaps: &[(IpNet, String)], else_: &str) -> Result<()> {
    if overlaps.is_empty() {
        return Ok(());
    }
    let found: Vec<String> = overlaps.iter().map(|(net, what)| format!("{net} ({what})")).collect();
    let free = free_range(config).map(|net| format!(", as IPALLOC_RANGE={net} is here"));
    bail!(
        "IPALLOC_RANGE {}{} overlaps {} on this host; remove that, or, for a new cluster, choose a \
         range that is free on every node{}{else_}",
        list(&config.ranges),
        config.range_origin().map(|origin| format!(" (from {origin})")).unwrap_or_default(),
        found.join(", "),
        free.unwrap_or_default()
    );
}

/// A range for pods that nothing on this host speaks against.
fn free_range(config: &Config) -> Option<IpNet> {
    const USUAL: [&str; 4] = ["10.32.0.0/12", "10.244.0.0/16", "172.24.0.0/14", "192.168.128.0/17"];
    let used: Vec<_> = foreign_addresses::configured(config)
        .into_iter()
        .chain(foreign_addresses::connected())
        .collect();
    USUAL.iter().filter_map(|net| net.parse().ok()).find(|net| {
        weft_dataplane::overlaps(&[*net], None).is_ok_and(|found| found.is_empty())
            && foreign_addresses::inside(used.clone(), &[*net]).is_empty()
    })
}
