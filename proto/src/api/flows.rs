//! `GET /v1/flows`: who talks to whom.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Most flows in one answer.
pub const MAX_FLOWS: usize = 2000;

/// Flows of one node or of all: refused ones first, then failing ones, then the busiest.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Flows {
    /// The flows.
    pub flows: Vec<Flow>,
    /// There are more than were asked for.
    pub truncated: bool,
    /// What is missing from the list, and why.
    pub notes: Vec<String>,
}

/// All connections from one address to one port of another.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Flow {
    /// The node that has counted.
    pub node: String,
    /// Who has opened them.
    pub from: End,
    /// Who answers, after destination NAT.
    pub to: End,
    /// What the client has called, if destination NAT has changed it.
    pub service: Option<End>,
    /// `tcp`, `udp`, `sctp`, `icmp`, `icmpv6`, or a number.
    pub protocol: String,
    /// Connections that the kernel tracks, with those that were closed a short while ago.
    pub connections: u64,
    /// Those of them that are not closed. An attempt without a reply is not open, except with UDP.
    pub open: u64,
    /// Those of them that have waited for a first reply for at least a second.
    pub unanswered: u64,
    /// True if one of them has had an answer.
    pub answered: bool,
    /// Bytes from the client and to it, in these connections, with IP headers.
    pub bytes: [u64; 2],
    /// The same for each second between the last two readings.
    pub bytes_per_second: [f64; 2],
    /// Set if network policy has refused it.
    pub refused: Option<Refusal>,
    /// When the newest connection was opened or the last packet was refused, in Unix milliseconds.
    /// Absent if the kernel has no timestamp for one of the connections.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest_ms: Option<u64>,
}

impl Flow {
    /// Returns true if connections get no reply although one is expected. UDP may be one-way, so
    /// it only counts for DNS, or if the server has replied before.
    pub fn is_failing(&self) -> bool {
        let expects_reply = self.protocol != "udp" || self.answered || self.to.port == Some(53);
        self.unanswered > 0 && expects_reply
    }
}

/// One end of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct End {
    /// Absent for "others": where a node has too many flows, the rest is summed up for each pod.
    pub address: Option<IpAddr>,
    /// Absent at the client's end, and for protocols without ports.
    pub port: Option<u16>,
    /// `namespace/name` of a pod or service, or `node NAME`; absent if not known.
    pub name: Option<String>,
}

impl End {
    /// Its name, or else its address.
    pub fn label(&self) -> String {
        let address = || self.address.map_or_else(|| "others".to_owned(), |ip| ip.to_string());
        self.name.clone().unwrap_or_else(address)
    }
}

/// Why and how often a flow was refused.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Refusal {
    /// `ingress` or `egress`.
    pub direction: String,
    /// The rule that refuses it, or the policies of which none allows it.
    pub rule: String,
    /// At least so many packets: the kernel reports only some of a flood.
    pub packets: u64,
    /// Seconds since the last one.
    pub ago_s: u64,
}
