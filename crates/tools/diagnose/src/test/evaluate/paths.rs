//! Evaluates the paths between nodes, each direction separately.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use weft_host::text::{join_first, pluralize};
use weft_overlay::connect::format_millis;

use super::{Check, CheckResult, MAX_LISTED_NAMES, Test};
use crate::test::ProbeCount;

/// The failure of one direction of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Blocked,
    /// Small probes arrive but full-size probes do not. Holds the largest size that arrived, or 0.
    MtuTooSmall(u32),
    /// Some probes are lost. Holds the loss in percent.
    Lossy(u32),
}

/// Classifies the probe loss in one direction. A single lost probe is ignored, because every
/// network drops a packet occasionally.
pub(super) fn classify_loss(sent: ProbeCount, arrived: ProbeCount) -> Option<Fault> {
    let all = sent.small.saturating_add(sent.large);
    let lost = all.saturating_sub(arrived.small.saturating_add(arrived.large));
    if lost < 2 {
        None
    } else if lost == all {
        Some(Fault::Blocked)
    } else if arrived.large == 0 && arrived.small > sent.small / 2 {
        Some(Fault::MtuTooSmall(arrived.largest))
    } else {
        Some(Fault::Lossy(lost.saturating_mul(100) / all))
    }
}

/// One direction of a path that failed.
pub(super) struct FailedPath<'a> {
    from: &'a str,
    to: &'a str,
    fault: Fault,
    /// The size of a full-size probe on this path.
    size: u32,
    error: Option<&'a str>,
    /// The address family, if only one of the two families failed.
    family: Option<&'static str>,
}

impl FailedPath<'_> {
    /// Returns true if this failure affects small packets between the two nodes.
    pub(super) fn affects(&self, one: &str, other: &str) -> bool {
        let between = [(one, other), (other, one)].contains(&(self.from, self.to));
        between && !matches!(self.fault, Fault::MtuTooSmall(_))
    }
}

pub(super) fn find_failed_paths(test: &Test) -> Vec<FailedPath<'_>> {
    let mut faults = Vec::new();
    for (from, own) in test.participants() {
        for (to, peer) in test.participants() {
            let paths = from.sent.paths.iter();
            let paths: Vec<_> =
                paths.filter(|p| peer.ports.iter().any(|at| at.ip() == p.to)).collect();
            let first = faults.len();
            for path in &paths {
                let source = own.ports.iter().find(|at| at.is_ipv4() == path.to.is_ipv4());
                let arrived =
                    to.arrivals.iter().find(|(ip, _)| Some(*ip) == source.map(SocketAddr::ip));
                let arrived = arrived.map_or_default(|(_, count)| *count);
                faults.extend(classify_loss(path.sent, arrived).map(|fault| FailedPath {
                    from: &from.name,
                    to: &to.name,
                    fault,
                    size: path.sent.largest,
                    error: path.error.as_deref(),
                    family: Some(if path.to.is_ipv4() { "IPv4" } else { "IPv6" }),
                }));
            }
            if faults.len() - first == paths.len() {
                faults[first..].iter_mut().for_each(|failed| failed.family = None);
            }
        }
    }
    faults
}

/// Formats paths like `n1 ↔ n3, n2 → n3; n3 is on all of them`.
fn format_paths(paths: &[&FailedPath<'_>]) -> String {
    let all: BTreeSet<_> = paths.iter().map(|path| (path.from, path.to, path.family)).collect();
    let mut named = Vec::new();
    for (from, to, only) in &all {
        let both = all.contains(&(*to, *from, *only));
        if !both || from < to {
            let family = only.map_or_default(|family| format!(" ({family})"));
            named.push(format!("{from} {} {to}{family}", if both { '↔' } else { '→' }));
        }
    }
    let ends = all.first().into_iter().flat_map(|(from, to, _)| [from, to]);
    let common = ends.filter(|end| all.iter().all(|(from, to, _)| from == *end || to == *end));
    let text = join_first(named.iter(), MAX_LISTED_NAMES);
    match common.collect::<Vec<_>>()[..] {
        [node] => format!("{text}; {node} is on all of them"),
        _ => text,
    }
}

pub(super) fn check_paths(test: &Test, faults: &[FailedPath<'_>]) -> Vec<Check> {
    let paths = || test.participants().flat_map(|(node, _)| &node.sent.paths);
    let Some(size) = paths().map(|path| path.sent.largest).min() else {
        return vec![Check::new(
            "small",
            CheckResult::Skipped,
            "there is no second node to send to".into(),
        )];
    };
    let matching =
        |is: fn(&Fault) -> bool| faults.iter().filter(|it| is(&it.fault)).collect::<Vec<_>>();
    let blocked = matching(|fault| *fault == Fault::Blocked);
    let lossy = matching(|fault| matches!(fault, Fault::Lossy(_)));
    let mtu_limited = matching(|fault| matches!(fault, Fault::MtuTooSmall(_)));
    let figure = |path: &&FailedPath<'_>| match path.fault {
        Fault::MtuTooSmall(figure) | Fault::Lossy(figure) => figure,
        Fault::Blocked => 0,
    };
    let all = pluralize(paths().count(), "path");
    let mut checks = Vec::new();

    if !blocked.is_empty() {
        let mut message = format!("no packet arrives on {}", format_paths(&blocked));
        if let Some((from, error)) = blocked.iter().find_map(|it| Some((it.from, it.error?))) {
            message.push_str(&format!("; the kernel of {from} fails to send them: {error}"));
        }
        let ports: BTreeSet<u16> = test.participants().map(|(_, it)| it.vxlan_port).collect();
        let hint = match ports.first() {
            Some(port) if ports.len() == 1 => format!(
                "open UDP {port} (or the encryption port, if ENCRYPTION is set) in this \
                 direction; the firewall on the nodes must also allow traffic on weft* interfaces"
            ),
            _ => format!(
                "set the same VXLAN_PORT on all nodes, not {}",
                join_first(ports.iter(), MAX_LISTED_NAMES)
            ),
        };
        checks.push(Check::failed("small", message, hint));
    }
    if let Some(worst) = lossy.iter().map(figure).max() {
        let message = format!("packet loss of up to {worst}% on {}", format_paths(&lossy));
        let hint = "run `ip -s link` on these nodes to see whether an interface drops packets; \
             otherwise the loss is in the underlay, for example on a dead link of a bond or ECMP \
             group";
        checks.push(Check::failed("small", message, hint.to_owned()));
    }
    if checks.is_empty() {
        let max_rtt = format_millis(paths().filter_map(|path| path.rtt_us).max().unwrap_or(0));
        let message = format!("packets arrive on {all}; the highest RTT is {max_rtt}");
        checks.push(Check::new("small", CheckResult::Ok, message));
    }

    checks.push(if let Some(first) = mtu_limited.first() {
        let message = format!(
            "packets of {} bytes are lost, and small ones are not, on {}",
            first.size,
            format_paths(&mtu_limited)
        );
        let hint = match mtu_limited.iter().map(figure).filter(|size| *size > 0).min() {
            Some(fits) => format!(
                "packets of {fits} bytes arrive: fix the MTU between the nodes, or set \
                 MTU={fits} on all nodes"
            ),
            None => "fix the MTU between the nodes, or set a smaller MTU on all nodes".to_owned(),
        };
        Check::failed("large", message, hint)
    } else if faults.is_empty() {
        Check::new("large", CheckResult::Ok, format!("packets of {size} bytes arrive on {all}"))
    } else {
        Check::new("large", CheckResult::Skipped, "same result as for small packets".to_owned())
    });
    checks
}
