//! Words the causes that a trace does not show. Performs no I/O.

use weft_host::text::join_first;
use weft_proto::Family;
use weft_proto::api::canary::{Attempts, LossLocation};

use super::explain::{Evidence, Finding};
use super::loss::{Flow, Pattern, Response};

pub(super) const MAX_LISTED_NAMES: usize = 4;

fn location(message: impl Into<String>, hint: impl Into<String>) -> LossLocation {
    LossLocation { message: message.into(), hint: hint.into() }
}

pub(super) fn lost_default_route(node: &str, family: Family) -> Finding {
    let (version, ip) = (family.version(), if family.is_ipv6() { "ip -6" } else { "ip" });
    Finding::new(
        Evidence::Node,
        format!("The IPv{version} default route of {node} is gone"),
        format!(
            "restore it in the host's network configuration, or in the DHCP server or router that provides \
             it. On {node}, `{ip} route show default; {ip} rule` shows what is left"
        ),
    )
}

/// Explains a transfer that fails while the canary's own SYN to the same listener is answered. `uplink` is this node's.
pub(super) fn broken_offload(node: &str, peer: &str, uplink: &str, flows: &[Flow]) -> Finding {
    if flows.iter().any(|flow| flow.response == Response::Retransmitted) {
        return Finding::new(
            Evidence::Forwarded,
            format!("Single packets reach {peer}, but those that the NIC has to segment are lost"),
            format!(
                "turn off segmentation offload for tunnels on {node}: `ethtool -K {uplink} \
                 tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off`. Make it permanent, as \
                 docs/troubleshooting.md describes"
            ),
        );
    }
    let finding = Finding::new(
        Evidence::Forwarded,
        format!(
            "Packets with a complete checksum pass between {node} and {peer}, but those whose checksum is left to the NIC are lost"
        ),
        format!(
            "turn off checksum offload on {node}: `ethtool -K {uplink} tx off`. If that does not help, do the \
             same on {peer}. Make it permanent, as docs/troubleshooting.md describes"
        ),
    );
    Finding { suspects_checksum: true, ..finding }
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
