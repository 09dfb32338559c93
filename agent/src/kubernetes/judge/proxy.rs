//! kube-proxy gives whom it does not take for a pod the node's address on the way to a service.

use ipnet::IpNet;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::ledger::list;
use weft_proto::names::VETH_PREFIX;

use weft_kube::proxy::{Hiding, Settings};

/// The same, and where kube-proxy expects pods: mostly that is the range to take.
pub(crate) fn advised(overlap: Condition, pods: &[IpNet]) -> Condition {
    if pods.is_empty() {
        return overlap;
    }
    let hint = format!("{}; kube-proxy expects pods in {}", overlap.hint, list(pods));
    Condition { hint, ..overlap }
}

/// What kube-proxy takes for pods does not hold the pod network, or nobody keeps his address.
pub(crate) fn hidden(told: &Settings, ranges: &[IpNet]) -> Option<Condition> {
    // There is no pod network yet.
    if ranges.is_empty() {
        return None;
    }
    let faults = told.hiding.iter().map(|how| hiding(how, ranges));
    let faults: Vec<Fault> = faults.chain(outside(&told.pods, ranges)).collect();
    (!faults.is_empty()).then(|| condition(&faults))
}

/// kube-proxy does not take what is in the pod network for pods.
fn strangers(pods: &[IpNet], ranges: &[IpNet]) -> Option<Condition> {
    outside(pods, ranges).map(|fault| condition(&[fault]))
}

/// What is to be the pod network is not where kube-proxy expects pods. Now it can still be any range,
/// and later only grow.
pub(crate) fn strangers_to_be(pods: &[IpNet], ranges: &[IpNet]) -> Option<Condition> {
    let found = strangers(pods, ranges)?;
    let hint =
        format!("set IPALLOC_RANGE to {}, the same on every node; or {}", list(pods), found.hint);
    Some(Condition { health: Health::Broken, hint, ..found })
}

/// The same of a range that is to come: it could not be taken back. Where it is so already for those
/// that are there, one more makes nothing worse.
pub(crate) fn strangers_to_come(pods: &[IpNet], ranges: &[IpNet], range: IpNet) -> Option<String> {
    if strangers(pods, ranges).is_some() {
        return None;
    }
    let hint = strangers(pods, &[range])?.hint;
    let expected = list(pods);
    Some(format!(
        "kube-proxy expects pods in {expected} (clusterCIDR), not in {range}, which could not be taken \
         back: first {hint}"
    ))
}

/// Why kube-proxy takes pods for others.
struct Fault {
    /// What it does.
    why: String,
    /// What to set instead.
    change: String,
}

fn outside(pods: &[IpNet], ranges: &[IpNet]) -> Option<Fault> {
    let range = ranges.iter().find(|range| {
        let family = |net: &&IpNet| net.addr().is_ipv4() == range.addr().is_ipv4();
        let mut known = pods.iter().filter(family).peekable();
        known.peek().is_some() && !known.any(|net| net.contains(*range))
    })?;
    Some(Fault {
        why: format!(
            "expects pods in {} (clusterCIDR), and the pod network is {range}",
            list(pods)
        ),
        change: format!("clusterCIDR to {HOLDING}"),
    })
}

/// Where a range may have been added, or will be, nobody knows a text to copy.
const HOLDING: &str = "a range that holds the whole pod network";

fn hiding(how: &Hiding, ranges: &[IpNet]) -> Fault {
    let by_range = || {
        let is_single = |v4| ranges.iter().filter(|net| net.addr().is_ipv4() == v4).count() < 2;
        let holding =
            if is_single(true) && is_single(false) { list(ranges) } else { HOLDING.to_owned() };
        format!("detectLocalMode to ClusterCIDR and clusterCIDR to {holding}")
    };
    let (why, change) = match how {
        Hiding::Everybody { under } => {
            ("has masqueradeAll set".to_owned(), format!("masqueradeAll (under {under}) to false"))
        }
        Hiding::NodeCidr => (
            "expects pods in the podCIDR of their Node (detectLocalMode NodeCIDR), which weft does not \
             use"
                .to_owned(),
            by_range(),
        ),
        Hiding::Bridge => (
            "expects pods behind a bridge (detectLocalMode BridgeInterface), where weft has none"
                .to_owned(),
            by_range(),
        ),
        Hiding::Prefix(prefix) => (
            format!(
                "expects pods at interfaces named {prefix}… (interfaceNamePrefix), and weft's are named \
                 {VETH_PREFIX}…"
            ),
            format!("interfaceNamePrefix (under detectLocal) to {VETH_PREFIX}"),
        ),
    };
    Fault { why, change }
}

fn condition(faults: &[Fault]) -> Condition {
    let join = |part: fn(&Fault) -> &str, by| faults.iter().map(part).collect::<Vec<_>>().join(by);
    let changes = join(|fault| &fault.change, ", and ");
    // It would help until then.
    let filled = if changes.contains("clusterCIDR to") {
        " (an empty clusterCIDR is filled in again when kubeadm upgrades)"
    } else {
        ""
    };
    Condition::new(
        Health::Degraded,
        Reason::ClusterCidr,
        format!(
            "kube-proxy {}: pods reach services with their node's address, and network policy refuses \
             them",
            join(|fault| &fault.why, ", and ")
        ),
        format!(
            "set kube-proxy's {changes}, and restart it on every node; with kubeadm: `kubectl -n \
             kube-system edit configmap kube-proxy`, then `kubectl -n kube-system rollout restart \
             daemonset kube-proxy`{filled}"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::super::services::service_overlap;
    use super::*;

    #[test]
    fn what_kube_proxy_takes_for_pods_must_hold_the_pod_network() {
        let nets = |text: &str| -> Vec<IpNet> {
            text.split(',').filter(|net| !net.is_empty()).map(|net| net.parse().unwrap()).collect()
        };
        let told = |pods: &str, ranges: &str| strangers(&nets(pods), &nets(ranges));
        let found = told("10.42.0.0/16", "10.32.0.0/12").unwrap();
        assert!(found.message.contains("10.42.0.0/16") && found.message.contains("10.32.0.0/12"));
        assert_eq!(told("", "10.32.0.0/12"), None);
        assert_eq!(told("10.0.0.0/8", "10.32.0.0/12,fd00:10::/48"), None);
        // It has grown.
        assert!(told("10.32.0.0/12", "10.32.0.0/12,10.64.0.0/12").is_some());
        // Before there is a cluster, the range is what to change.
        let at_first = |pods: &str| strangers_to_be(&nets(pods), &nets("10.32.0.0/12"));
        let found = at_first("10.42.0.0/16").unwrap();
        assert_eq!((&found.reason, found.health), (&Reason::ClusterCidr, Health::Broken));
        assert!(found.hint.starts_with("set IPALLOC_RANGE to 10.42.0.0/16,"), "{}", found.hint);
        assert_eq!((at_first(""), at_first("10.0.0.0/8")), (None, None));
        let (pods, now) = (nets("10.32.0.0/12"), nets("10.32.0.0/16"));
        let to_come = |range: &str| strangers_to_come(&pods, &now, range.parse().unwrap());
        let why = to_come("10.64.0.0/12").unwrap();
        assert!(
            why.contains("not in 10.64.0.0/12") && why.contains("first set kube-proxy's"),
            "{why}"
        );
        assert_eq!((to_come("10.40.0.0/16"), to_come("fd00:10::/48")), (None, None));
        let outside = nets("10.128.0.0/16");
        assert_eq!(strangers_to_come(&pods, &outside, outside[0]), None, "it was so before");
        let overlap = || service_overlap(Some("10.43.0.1"), &nets("10.32.0.0/12")).unwrap();
        assert!(advised(overlap(), &nets("10.42.0.0/16")).hint.contains("10.42.0.0/16"));
        assert_eq!(advised(overlap(), &[]), overlap());
    }

    #[test]
    fn every_setting_that_hides_pods_is_named_with_its_remedy() {
        let nets = |nets: &[&str]| nets.iter().map(|net| net.parse().unwrap()).collect::<Vec<_>>();
        let ranges = nets(&["10.32.0.0/12", "fd00:10::/48"]);
        let told = |pods: &[&str], hiding: &[Hiding]| {
            let told = Settings { pods: nets(pods), hiding: hiding.to_vec() };
            assert_eq!(hidden(&told, &[]), None, "there is no pod network");
            hidden(&told, &ranges)
        };
        assert_eq!(told(&["10.0.0.0/8"], &[]), None);
        let everybody = Hiding::Everybody { under: "nftables" };
        for (hiding, why, change) in [
            (&everybody, "masqueradeAll", "masqueradeAll (under nftables) to false,"),
            (
                &Hiding::NodeCidr,
                "detectLocalMode NodeCIDR",
                "detectLocalMode to ClusterCIDR and clusterCIDR to 10.32.0.0/12,fd00:10::/48,",
            ),
            (
                &Hiding::Bridge,
                "BridgeInterface",
                "detectLocalMode to ClusterCIDR and clusterCIDR to",
            ),
            (&Hiding::Prefix("cali".to_owned()), "cali…", "(under detectLocal) to weft,"),
        ] {
            let found = told(&[], std::slice::from_ref(hiding)).unwrap();
            assert_eq!((&found.reason, found.health), (&Reason::ClusterCidr, Health::Degraded));
            assert!(found.message.contains(why), "{}", found.message);
            assert!(found.hint.starts_with("set kube-proxy's "), "{}", found.hint);
            assert!(found.hint.contains(change), "{}", found.hint);
        }
        // It has grown: each family has one place in there.
        let grown = nets(&["10.32.0.0/12", "10.64.0.0/12"]);
        let found =
            hidden(&Settings { pods: vec![], hiding: vec![Hiding::NodeCidr] }, &grown).unwrap();
        assert!(found.hint.contains(HOLDING) && !found.hint.contains("10.64"), "{}", found.hint);
        // Both at once, as one restart is enough.
        let found = told(&["10.42.0.0/16"], std::slice::from_ref(&everybody)).unwrap();
        assert!(found.message.contains("masqueradeAll") && found.message.contains("10.42.0.0/16"));
        assert!(found.hint.contains("to false, and clusterCIDR to a range"), "{}", found.hint);
    }
}
