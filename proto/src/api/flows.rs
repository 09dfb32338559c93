//! `GET /v1/flows`: the traffic flows of pods.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Maximum number of flows in one response.
pub const MAX_FLOWS: usize = 2000;
/// The `direction` of the node firewall's denials.
pub const NODE_DIRECTION: &str = "node";

/// The flows of one node or of all nodes: denied ones first, then failing ones, then the busiest.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Flows {
    /// The flows.
    pub flows: Vec<Flow>,
    /// True if there are more flows than were requested.
    pub truncated: bool,
    /// What is missing from the list, and why.
    pub notes: Vec<String>,
}

/// All connections from one address to one port of another.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Flow {
    /// The node that observed the flow.
    pub node: String,
    /// The client, which opened the connections.
    pub from: FlowEndpoint,
    /// The server, after DNAT.
    pub to: FlowEndpoint,
    /// The original destination, if DNAT changed it.
    pub service: Option<FlowEndpoint>,
    /// `tcp`, `udp`, `sctp`, `icmp`, `icmpv6`, or a number.
    pub protocol: String,
    /// Number of conntrack entries, including those of recently closed connections.
    pub connections: u64,
    /// Number of those connections that are not closed. An attempt without a reply does not count
    /// as open, except for UDP.
    pub open: u64,
    /// Number of those connections that have waited at least a second for their first reply.
    pub unanswered: u64,
    /// True if any of the connections got a reply.
    pub answered: bool,
    /// Bytes sent and received by the client on these connections, including IP headers.
    pub bytes: [u64; 2],
    /// Bytes per second in both directions, between the last two samples.
    pub bytes_per_second: [f64; 2],
    /// Set if network policy or the node firewall denied the flow.
    pub refused: Option<FlowDenial>,
    /// When the newest connection was opened or the last packet was denied, in Unix milliseconds.
    /// Absent if the kernel has no timestamp for one of the connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest_ms: Option<u64>,
    /// For a flow to a multicast group: where its members are, as text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group_members: Option<String>,
}

impl Flow {
    /// Returns true if the node firewall has denied the flow, or would have.
    pub fn is_firewall_denial(&self) -> bool {
        self.refused.as_ref().is_some_and(|denial| denial.direction == NODE_DIRECTION)
    }

    /// Returns true if connections get no reply although one is expected. UDP may be one-way, so
    /// it only counts for DNS, or if the server has replied before.
    pub fn is_failing(&self) -> bool {
        let expects_reply = self.protocol != "udp" || self.answered || self.to.port == Some(53);
        self.unanswered > 0 && expects_reply
    }
}

/// One endpoint of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowEndpoint {
    /// Absent for "others": if a node has too many flows, the remainder is aggregated per pod.
    pub address: Option<IpAddr>,
    /// Absent for the client, and for protocols without ports.
    pub port: Option<u16>,
    /// `namespace/name` of a pod or service, or `node NAME`; absent if not known.
    pub name: Option<String>,
    /// The name that the client last resolved to this address, if its node has seen the answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns_name: Option<String>,
}

impl FlowEndpoint {
    /// Returns the flow endpoint's display text: its name or DNS name, else its address, else "others".
    pub fn label(&self) -> String {
        let address = || self.address.map_or_else(|| "others".to_owned(), |ip| ip.to_string());
        self.name.as_ref().or(self.dns_name.as_ref()).cloned().unwrap_or_else(address)
    }
}

/// Why and how often a flow was denied.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct FlowDenial {
    /// `ingress` or `egress` for network policy, or [`NODE_DIRECTION`].
    pub direction: String,
    /// The rule that denies the flow, or the applicable policies if none of them allows it.
    pub rule: String,
    /// Lower bound on the number of denied packets. During a flood, the kernel reports only some.
    pub packets: u64,
    /// Seconds since the last denied packet.
    pub ago_s: u64,
    /// True if the packets have passed, because the node firewall is in audit mode.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub audit: bool,
}
