//! Whether pods get addresses, and whether leases can be written down.

use weft_proto::api::{Condition, Health, IpamStatus, Reason};

use super::removal;
use crate::daemon::status::run_dir_unwritable;
use weft_cluster::leases::LeaseStats;

/// From this share of all addresses on, in percent, people should add some.
const NEARLY: u64 = 95;

/// Leases cannot be written down. Whoever looks after the files in RUN_DIR may have said so already,
/// and better; or has only found out that there is little room.
pub(crate) fn unwritten(all: &mut Vec<Condition>, stats: &LeaseStats) -> Option<Condition> {
    let why = stats.unwritten.as_deref()?;
    let of_run_dir =
        |c: &Condition| matches!(c.reason, Reason::RunDirRemoved | Reason::RunDirUnwritable);
    if all.iter().any(|c| of_run_dir(c) && c.health == Health::Broken) {
        return None;
    }
    all.retain(|c| !of_run_dir(c));
    Some(run_dir_unwritable(why))
}

/// There is no address for a new pod, for good or for now; or there will soon be none.
pub(crate) fn addresses(
    stats: &LeaseStats,
    ipam: &IpamStatus,
    kubernetes: bool,
) -> Option<Condition> {
    if let Some(why) = &stats.exhausted {
        return Some(Condition::new(
            Health::Broken,
            Reason::Exhausted,
            why.clone(),
            "delete pods, or add a range: `agent grow RANGE` (it cannot be taken back; if kube-proxy \
             has a clusterCIDR, that must hold it). Running pods are not affected",
        ));
    }
    // Without a reason the next block is on its way.
    if let Some(why) = stats.blocked.as_ref().filter(|_| !stats.waiting.is_empty()) {
        return Some(Condition::new(
            Health::Broken,
            Reason::AddressWanted,
            format!("requests that wait for an address: {}: {why}", stats.waiting.len()),
            "see the conditions about quorum and peers, also on the voters",
        ));
    }
    low(ipam, kubernetes)
}

/// Nearly all addresses of the cluster are in use. A pod has one of each family, so the smaller range
/// counts.
fn low(ipam: &IpamStatus, kubernetes: bool) -> Option<Condition> {
    let leases = ipam.owners.iter().map(|owner| u64::from(owner.leases)).sum::<u64>();
    let ranges = [Some(ipam.usable), ipam.ipv6.map(|second| second.usable)];
    let usable = ranges.into_iter().flatten().filter(|usable| *usable > 0).min()?;
    let left = usable.saturating_sub(leases);
    if u128::from(left) * 100 > u128::from(usable) * u128::from(100 - NEARLY) {
        return None;
    }
    let lost: Vec<&str> =
        ipam.owners.iter().filter(|owner| !owner.alive).map(|owner| owner.name.as_str()).collect();
    let remove = match lost[..] {
        [] => String::new(),
        [one] => {
            let command = removal(one, kubernetes);
            format!(". If {one} is gone for good, that frees its own: {command}")
        }
        _ => {
            let command = removal("NAME", kubernetes);
            format!(". Nodes that are gone for good still have some: {command}")
        }
    };
    let left = if left == 1 { "1 address is".to_owned() } else { format!("{left} addresses are") };
    Some(Condition::new(
        Health::Degraded,
        Reason::AddressesLow,
        format!("{left} left for new pods, of {usable} in the whole cluster"),
        format!(
            "add a range before they are used up: `agent grow RANGE` (it cannot be taken back; if \
             kube-proxy has a clusterCIDR, that must hold it){remove}"
        ),
    ))
}
