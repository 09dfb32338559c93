//! The cluster's services have addresses of their own, outside the pod network, and of a family that
//! pods have.

use std::net::IpAddr;

use ipnet::IpNet;
use weft_proto::api::{Condition, Health, Reason};
use weft_proto::ledger::list;

/// The cluster's services are inside the pod network to be.
pub(crate) fn service_overlap(host: Option<&str>, ranges: &[IpNet]) -> Option<Condition> {
    let service: IpAddr = host?.parse().ok()?;
    let range = ranges.iter().find(|range| range.contains(&service))?;
    Some(overlap(format!(
        "the pod network {range} contains the address {service} of the API server's service: pods \
         and services would share addresses"
    )))
}

/// The same, by the ranges that the server tells.
pub(crate) fn services_overlap(services: &[IpNet], ranges: &[IpNet]) -> Option<Condition> {
    let (range, service) = clash(services, ranges)?;
    Some(overlap(format!(
        "the pod network {range} overlaps {service}, which the cluster's services use"
    )))
}

/// Either of a pod network with pods in it: it keeps its ranges, and so the services must give way.
pub(crate) fn services_within(
    host: Option<&str>,
    services: &[IpNet],
    ranges: &[IpNet],
) -> Option<Condition> {
    let found = service_overlap(host, ranges).or_else(|| services_overlap(services, ranges))?;
    let server: Option<IpAddr> = host.and_then(|host| host.parse().ok());
    let is_first = |service: &IpNet| server.is_some_and(|server| service.contains(&server));
    let added = clash(services, ranges).map(|(_, service)| service).filter(|net| !is_first(net));
    let hint = match added {
        Some(service) => format!(
            "`kubectl get servicecidrs` tells which one has {service}: `kubectl delete servicecidr NAME`, \
             and make the services anew that have addresses of it: it goes with the last of them"
        ),
        // Kubernetes makes this one anew, and its own service is in there.
        None => {
            "if the API server's --service-cluster-ip-range was changed, put it back; else the pod \
                 network is what must change: remove weft from all nodes, and install it with an \
                 IPALLOC_RANGE outside the services' range"
                .to_owned()
        }
    };
    Some(Condition { hint, ..found })
}

fn clash<'a>(services: &'a [IpNet], ranges: &'a [IpNet]) -> Option<(&'a IpNet, &'a IpNet)> {
    let overlap = |a: &IpNet, b: &IpNet| a.contains(b) || b.contains(a);
    ranges.iter().find_map(|range| {
        services.iter().find(|service| overlap(range, service)).map(|service| (range, service))
    })
}

fn overlap(message: String) -> Condition {
    Condition::new(
        Health::Broken,
        Reason::ServiceOverlap,
        message,
        "choose an IPALLOC_RANGE outside the cluster's service range, the same on every node",
    )
}

/// No pod would have an address of the family that services have. No range: there is no cluster yet.
pub(crate) fn service_family(service: Option<IpAddr>, ranges: &[IpNet]) -> Option<Condition> {
    let service = service?;
    let suits = |range: &IpNet| range.addr().is_ipv4() == service.is_ipv4();
    if ranges.is_empty() || ranges.iter().any(suits) {
        return None;
    }
    let family = if service.is_ipv4() { "IPv4" } else { "IPv6" };
    Some(Condition::new(
        Health::Broken,
        Reason::ServiceFamily,
        format!(
            "the cluster's services have {family} addresses, as {service}, and the pod network {} has \
             none: pods reach no service, and so no DNS",
            list(ranges)
        ),
        format!(
            "for a new cluster, set an IPALLOC_RANGE with {family}, the same on every node; where pods \
             run already, `agent grow` adds an {family} range, and pods that start later have both"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn services_inside_the_range_are_named() {
        let ranges = ["10.96.0.0/12".parse().unwrap()];
        let found = service_overlap(Some("10.96.0.1"), &ranges).unwrap();
        assert!(found.message.contains("10.96.0.0/12") && found.message.contains("10.96.0.1"));
        assert_eq!(service_overlap(Some("10.0.0.1"), &ranges), None);
        assert_eq!(service_overlap(Some("api.example"), &ranges), None);
        assert_eq!(service_overlap(None, &ranges), None);
        let services = ["172.16.0.0/16".parse().unwrap(), "10.100.0.0/16".parse().unwrap()];
        let found = services_overlap(&services, &ranges).unwrap();
        assert!(found.message.contains("10.100.0.0/16"), "{}", found.message);
        assert_eq!(services_overlap(&services[..1], &ranges), None);
    }

    #[test]
    fn where_pods_run_the_services_give_way() {
        let ranges = ["10.32.0.0/12".parse().unwrap()];
        let services = |text: &str| [text.parse::<IpNet>().unwrap()];
        let host = Some("10.96.0.1");
        let added = services("10.40.0.0/16");
        let found = services_within(host, &added, &ranges).unwrap();
        assert!(found.message.contains("10.40.0.0/16") && !found.hint.contains("IPALLOC_RANGE"));
        assert!(found.hint.contains("`kubectl delete servicecidr NAME`"), "{}", found.hint);
        assert_eq!(services_within(None, &added, &ranges), Some(found));
        assert_eq!(services_within(host, &services("10.96.0.0/16"), &ranges), None);
        // Kubernetes would make the first one anew.
        for (host, net) in [("10.0.0.1", "10.0.0.0/8"), ("10.32.0.1", "10.32.0.0/16")] {
            let found = services_within(Some(host), &services(net), &ranges).unwrap();
            assert!(found.hint.contains("--service-cluster-ip-range"), "{}", found.hint);
            assert!(!found.hint.contains("delete"), "{}", found.hint);
        }
        assert!(services_within(Some("10.32.0.1"), &[], &ranges).is_some(), "an old Kubernetes");
    }

    #[test]
    fn pods_without_the_family_of_services_are_told() {
        let [v4, v6]: [IpNet; 2] = ["10.32.0.0/12", "fd00:10::/48"].map(|net| net.parse().unwrap());
        let service = |text: &str| Some(text.parse().unwrap());
        let found = service_family(service("fd00:43::1"), &[v4]).unwrap();
        assert!(found.message.contains("fd00:43::1") && found.message.contains("10.32.0.0/12"));
        assert!(found.hint.contains("IPv6"), "{}", found.hint);
        assert!(service_family(service("10.96.0.1"), &[v6]).unwrap().hint.contains("IPv4"));
        assert_eq!(service_family(service("10.96.0.1"), &[v6, v4]), None);
        assert_eq!(service_family(service("fd00:43::1"), &[]), None);
        assert_eq!(service_family(None, &[v4]), None);
    }
}
