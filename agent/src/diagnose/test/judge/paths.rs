//! Judges the paths between nodes, each direction by itself.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use weft_host::collections::CollectTree;
use weft_host::text::{count, first_of};

use super::{Check, Mark, NAMED, Test};
use crate::diagnose::millis;
use crate::diagnose::test::Count;

/// What is wrong with one direction of a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Blocked,
    /// Small probes arrive and full-size ones do not; the largest size that did, or 0.
    Narrow(u32),
    /// So many percent are lost.
    Lossy(u32),
}

/// A single lost probe is no fault: every network loses one now and then.
pub(super) fn fault(sent: Count, arrived: Count) -> Option<Fault> {
    let all = sent.small.saturating_add(sent.large);
    let lost = all.saturating_sub(arrived.small.saturating_add(arrived.large));
    if lost < 2 {
        None
    } else if lost == all {
        Some(Fault::Blocked)
    } else if arrived.large == 0 && arrived.small > sent.small / 2 {
        Some(Fault::Narrow(arrived.largest))
    } else {
        Some(Fault::Lossy(lost.saturating_mul(100) / all))
    }
}

/// A path with a fault.
pub(super) struct Broken<'a> {
    from: &'a str,
    to: &'a str,
    fault: Fault,
    /// The full size on it.
    size: u32,
    error: Option<&'a str>,
    /// Of which family, if the other one has no fault.
    only: Option<&'static str>,
}

impl Broken<'_> {
    /// It keeps small packets between these two nodes from arriving.
    pub(super) fn joins(&self, one: &str, other: &str) -> bool {
        let between = [(one, other), (other, one)].contains(&(self.from, self.to));
        between && !matches!(self.fault, Fault::Narrow(_))
    }
}

pub(super) fn faults(test: &Test) -> Vec<Broken<'_>> {
    let mut faults = Vec::new();
    for (from, own) in test.stations() {
        for (to, theirs) in test.stations() {
            let paths = from.sent.paths.iter();
            let paths: Vec<_> =
                paths.filter(|p| theirs.ports.iter().any(|at| at.ip() == p.to)).collect();
            let first = faults.len();
            for path in &paths {
                let source = own.ports.iter().find(|at| at.is_ipv4() == path.to.is_ipv4());
                let arrived =
                    to.arrivals.iter().find(|(ip, _)| Some(*ip) == source.map(SocketAddr::ip));
                let arrived = arrived.map(|(_, count)| *count).unwrap_or_default();
                faults.extend(fault(path.sent, arrived).map(|fault| Broken {
                    from: &from.name,
                    to: &to.name,
                    fault,
                    size: path.sent.largest,
                    error: path.error.as_deref(),
                    only: Some(if path.to.is_ipv4() { "IPv4" } else { "IPv6" }),
                }));
            }
            if faults.len() - first == paths.len() {
                faults[first..].iter_mut().for_each(|broken| broken.only = None);
            }
        }
    }
    faults
}

/// `n1 ↔ n3, n2 → n3; n3 is on all of them`.
fn between(paths: &[&Broken<'_>]) -> String {
    let all: BTreeSet<_> = paths.iter().map(|path| (path.from, path.to, path.only)).collect_tree();
    let mut named = Vec::new();
    for (from, to, only) in &all {
        let both = all.contains(&(*to, *from, *only));
        if !both || from < to {
            let family = only.map(|family| format!(" ({family})")).unwrap_or_default();
            named.push(format!("{from} {} {to}{family}", if both { '↔' } else { '→' }));
        }
    }
    let ends = all.first().into_iter().flat_map(|(from, to, _)| [from, to]);
    let common = ends.filter(|end| all.iter().all(|(from, to, _)| from == *end || to == *end));
    let text = first_of(named.iter(), NAMED);
    match common.collect::<Vec<_>>()[..] {
        [node] => format!("{text}; {node} is on all of them"),
        _ => text,
    }
}

pub(super) fn checks(test: &Test, faults: &[Broken<'_>]) -> Vec<Check> {
    let paths = || test.stations().flat_map(|(node, _)| &node.sent.paths);
    let Some(size) = paths().map(|path| path.sent.largest).min() else {
        return vec![Check::new(
            "small",
            Mark::Skipped,
            "there is no second node to send to".into(),
        )];
    };
    let those =
        |is: fn(&Fault) -> bool| faults.iter().filter(|it| is(&it.fault)).collect::<Vec<_>>();
    let blocked = those(|fault| *fault == Fault::Blocked);
    let lossy = those(|fault| matches!(fault, Fault::Lossy(_)));
    let narrow = those(|fault| matches!(fault, Fault::Narrow(_)));
    let figure = |path: &&Broken<'_>| match path.fault {
        Fault::Narrow(figure) | Fault::Lossy(figure) => figure,
        Fault::Blocked => 0,
    };
    let all = count(paths().count(), "path");
    let mut checks = Vec::new();

    if !blocked.is_empty() {
        let mut message = format!("no packet arrives on {}", between(&blocked));
        if let Some((from, error)) = blocked.iter().find_map(|it| Some((it.from, it.error?))) {
            message.push_str(&format!("; the kernel of {from} does not send them: {error}"));
        }
        let ports: BTreeSet<u16> = test.stations().map(|(_, it)| it.vxlan_port).collect_tree();
        let hint = match ports.first() {
            Some(port) if ports.len() == 1 => format!(
                "open UDP {port} (with ENCRYPTION: its port) in this direction; a firewall on the nodes must also let weft* pass"
            ),
            _ => format!(
                "set the same VXLAN_PORT on all nodes, not {}",
                first_of(ports.iter(), NAMED)
            ),
        };
        checks.push(Check::failed("small", message, hint));
    }
    if let Some(worst) = lossy.iter().map(figure).max() {
        let message = format!("packets are lost, up to {worst} %, on {}", between(&lossy));
        let hint = "`ip -s link` on these nodes shows whether a device drops them; else it is the network between, for example one dead link of a bond or ECMP group";
        checks.push(Check::failed("small", message, hint.to_owned()));
    }
    if checks.is_empty() {
        let slowest = millis(paths().filter_map(|path| path.rtt_us).max().unwrap_or(0));
        let message = format!("packets arrive on {all}; the longest round trip is {slowest}");
        checks.push(Check::new("small", Mark::Ok, message));
    }

    checks.push(if let Some(first) = narrow.first() {
        let message = format!(
            "packets of {} bytes are lost, and small ones are not, on {}",
            first.size,
            between(&narrow)
        );
        let hint = match narrow.iter().map(figure).filter(|size| *size > 0).min() {
            Some(fits) => format!(
                "{fits} bytes arrive: correct the MTU between the nodes, or set MTU={fits} on all"
            ),
            None => "correct the MTU between the nodes, or set a smaller MTU on all".to_owned(),
        };
        Check::failed("large", message, hint)
    } else if faults.is_empty() {
        Check::new("large", Mark::Ok, format!("packets of {size} bytes arrive on {all}"))
    } else {
        Check::new("large", Mark::Skipped, "they fare as small ones do".to_owned())
    });
    checks
}
