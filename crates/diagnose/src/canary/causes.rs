//! Words the causes that a trace does not show. Performs no I/O.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use weft_host::text::join_first;
use weft_kube::services::dns::{DNS_SELECTOR, DnsFrontend};
use weft_proto::Family;
use weft_proto::api::canary::{Attempts, LossLocation};

use super::dns::{CACHE_INTERFACE, DnsTarget};
use super::loss::{Flow, Pattern, Response};

const MAX_LISTED_NAMES: usize = 4;

fn location(message: impl Into<String>, hint: impl Into<String>) -> LossLocation {
    LossLocation { message: message.into(), hint: hint.into() }
}

fn list_dns_pods_command() -> String {
    format!("`kubectl -n kube-system get pod -l {DNS_SELECTOR} -o wide`")
}

pub(super) fn lost_default_route(node: &str, family: Family) -> LossLocation {
    let (version, ip) = (family.version(), if family.is_ipv6() { "ip -6" } else { "ip" });
    location(
        format!("The IPv{version} default route of {node} is gone"),
        format!(
            "restore it in the host's network configuration, or in the DHCP server or router that provides \
             it. On {node}, `{ip} route show default; {ip} rule` shows what is left"
        ),
    )
}

pub(super) fn deleted_dns_service() -> LossLocation {
    location(
        "The cluster's DNS Service is gone",
        format!(
            "create it again. `kubectl -n kube-system get service,pod -l {DNS_SELECTOR}` shows what is left"
        ),
    )
}

pub(super) fn closed_dns_pods(policies: &[String]) -> LossLocation {
    let policies = join_first(policies.iter(), MAX_LISTED_NAMES);
    location(
        format!("No rule of {policies} lets the pods of this node reach the DNS pods"),
        "add an ingress rule for UDP and TCP port 53 of the DNS pods. `kubectl -n kube-system describe \
         networkpolicy` shows the rules",
    )
}

/// Explains why no query is answered, if the Service or the responses show it.
pub(super) fn explain_dns_outage(
    node: &str,
    target: &DnsTarget,
    frontend: &DnsFrontend,
    flows: &[Flow],
) -> Option<LossLocation> {
    let endpoints = BTreeSet::from_iter(flows.iter().filter_map(|flow| flow.translation.endpoint));
    let (service, list_pods) = (&frontend.service, list_dns_pods_command());
    if frontend.backends.as_ref().is_some_and(Vec::is_empty) {
        return Some(location(
            format!("The Service {service} has no ready endpoint"),
            format!("start the DNS pods, or find out why they are not ready: {list_pods}"),
        ));
    }
    if flows.iter().any(|flow| flow.response == Response::ServerFailure) {
        let (server, app) = if target.is_cache {
            ("node-local cache", "k8s-app=node-local-dns")
        } else {
            ("DNS server", DNS_SELECTOR)
        };
        return Some(location(
            format!(
                "The {server} answers SERVFAIL when asked for the name of {}",
                target.cluster_ip
            ),
            format!("its log says what it cannot reach: `kubectl -n kube-system logs -l {app}`"),
        ));
    }
    find_stale_rule(node, frontend, &endpoints)
}

fn find_stale_rule(
    node: &str,
    frontend: &DnsFrontend,
    endpoints: &BTreeSet<SocketAddr>,
) -> Option<LossLocation> {
    let backends = frontend.backends.as_ref()?;
    let stale =
        endpoints.iter().find(|endpoint| backends.iter().all(|it| it.address != **endpoint))?;
    let service = &frontend.service;
    Some(location(
        format!(
            "On {node}, a stale Service rule sends queries to {stale}, which is not a ready endpoint of {service}"
        ),
        format!(
            "check that kube-proxy runs on {node} and reaches the API server: `kubectl -n kube-system get pod \
             -o wide`; with SERVICE_PROXY=on, run `agent services {service}` there"
        ),
    ))
}

/// Explains queries that this node has sent on, to a cache or to `endpoints`.
pub(super) fn silent_dns_server(
    node: &str,
    target: &DnsTarget,
    frontend: &DnsFrontend,
    endpoints: &BTreeSet<SocketAddr>,
) -> Option<LossLocation> {
    if target.is_cache {
        return Some(location(
            format!("The node-local DNS cache on {node} does not answer at {}", target.server),
            format!(
                "check its pod: `kubectl -n kube-system get pod -o wide --field-selector spec.nodeName={node}`. \
                 If you have uninstalled the cache, delete its interface {CACHE_INTERFACE}"
            ),
        ));
    }
    if endpoints.is_empty() {
        return None;
    }
    let describe = |endpoint: &SocketAddr| {
        let backend = frontend.backends.iter().flatten().find(|it| it.address == *endpoint);
        let place = backend.and_then(|it| it.node.as_ref()).map(|node| format!(" on {node}"));
        format!("{}{}", endpoint.ip(), place.unwrap_or_default())
    };
    let pods = join_first(endpoints.iter().map(describe), MAX_LISTED_NAMES);
    let silent = location(
        format!("No answer comes from the DNS pod at {pods}"),
        format!(
            "find that pod with {}, and restart it. If it is healthy, run `agent status` on its node",
            list_dns_pods_command()
        ),
    );
    Some(find_stale_rule(node, frontend, endpoints).unwrap_or(silent))
}

/// Explains a transfer that fails while the canary's own packets pass. `uplink` is this node's.
pub(super) fn broken_offload(node: &str, peer: &str, uplink: &str, flows: &[Flow]) -> LossLocation {
    if flows.iter().any(|flow| flow.response == Response::Retransmitted) {
        return location(
            format!("Single packets reach {peer}, but those that the NIC has to segment are lost"),
            format!(
                "turn off segmentation offload for tunnels on {node}: `ethtool -K {uplink} \
                 tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off`. Make it permanent, as \
                 docs/troubleshooting.md describes"
            ),
        );
    }
    location(
        format!(
            "Packets with a complete checksum pass between {node} and {peer}, but those whose checksum is left to the NIC are lost"
        ),
        format!(
            "turn off checksum offload on {node}: `ethtool -K {uplink} tx off`. If that does not help, do the \
             same on {peer}. Make it permanent, as docs/troubleshooting.md describes"
        ),
    )
}

/// Explains partial loss. `dns_cause` is for the endpoints of the DNS Service.
pub(super) fn explain_partial_loss(
    node: &str,
    Attempts { sent, lost, .. }: Attempts,
    pattern: &Pattern,
    dns_cause: Option<LossLocation>,
) -> LossLocation {
    let LossLocation { message, hint } = dns_cause.unwrap_or_else(|| match pattern {
        Pattern::Endpoints(endpoints) => location(
            format!("No answer comes from the endpoint {}", join_first(endpoints.iter(), MAX_LISTED_NAMES)),
            format!(
                "check that this server runs, and that {node} may reach it. `kubectl get endpointslices -n \
                 default -l kubernetes.io/service-name=kubernetes` lists the endpoints"
            ),
        ),
        Pattern::SourcePorts(first, last) => location(
            format!("After SNAT, all of them had source ports from {first} to {last}, and the others did not"),
            "set MASQUERADE_PORTS=keep, which uses the same ephemeral ports as the host. Or let the firewall \
             in front of the nodes admit replies to all ports from 1024",
        ),
        Pattern::Unknown => location(
            "The losses follow neither an endpoint nor a source port",
            format!(
                "look for a rate limit, a full conntrack table or a faulty link on {node}: `nft list ruleset; \
                 conntrack -S; ip -s link`. `agent test` measures the tunnels"
            ),
        ),
    });
    location(format!("{lost} of the last {sent} attempts got no answer. {message}"), hint)
}
