//! What the canary has measured. The canary is wired like a pod, and opens connections as pods do.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Family;

/// The canary's section of a node's status.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CanaryStatus {
    /// The free pod addresses that the canary uses, one per family.
    pub addresses: Vec<IpAddr>,
    /// Why the canary measures nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idle_reason: Option<String>,
    /// The results, sorted by check.
    pub results: Vec<CanaryResult>,
}

/// A path that the connections of pods take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PodPath {
    /// To a pod on the same node.
    Local,
    /// To a pod on another node.
    ToNode,
    /// From a pod on another node.
    FromNode,
    /// To the ClusterIP of the API server.
    Service,
    /// Through SNAT, to the underlay address of another node.
    Egress,
    /// Along the default route, as far as the postrouting hook.
    DefaultRoute,
    /// From an external client, through a LoadBalancer IP or an egress IP, to a pod on another node.
    VirtualIp,
}

impl PodPath {
    /// All paths.
    pub const ALL: [Self; 7] = [
        Self::Local,
        Self::ToNode,
        Self::FromNode,
        Self::Service,
        Self::Egress,
        Self::DefaultRoute,
        Self::VirtualIp,
    ];

    /// Returns the name in JSON, in metrics and in `CANARY_SKIP`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::ToNode => "to-node",
            Self::FromNode => "from-node",
            Self::Service => "service",
            Self::Egress => "egress",
            Self::DefaultRoute => "default-route",
            Self::VirtualIp => "virtual-ip",
        }
    }
}

/// The transport protocol of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl Transport {
    /// Both protocols.
    pub const ALL: [Self; 2] = [Self::Tcp, Self::Udp];
}

/// One kind of connection that the canary tries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CanaryCheck {
    /// The path.
    pub path: PodPath,
    /// The name of the node at the other end, if the path has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// The IP family.
    pub family: Family,
    /// The transport protocol.
    pub protocol: Transport,
}

impl CanaryCheck {
    /// Returns the names of the path, the family and the protocol, as in metrics and in `CANARY_SKIP`.
    pub fn labels(&self) -> [&'static str; 3] {
        let family = if self.family.is_ipv6() { "ipv6" } else { "ipv4" };
        let protocol = if self.protocol == Transport::Tcp { "tcp" } else { "udp" };
        [self.path.as_str(), family, protocol]
    }

    /// Describes the path in words that can follow "connections".
    pub fn describe_path(&self) -> String {
        let peer = self.peer.as_deref().unwrap_or("another node");
        match self.path {
            PodPath::Local => "within the node".to_owned(),
            PodPath::ToNode => format!("to pods on {peer}"),
            PodPath::FromNode => format!("from pods on {peer}"),
            PodPath::Service => "to the API server's Service".to_owned(),
            PodPath::Egress => "out through SNAT".to_owned(),
            PodPath::DefaultRoute => "along the default route".to_owned(),
            PodPath::VirtualIp => format!("through a virtual IP to pods on {peer}"),
        }
    }
}

/// Formats the check as an item of `CANARY_SKIP`, such as `egress/ipv4/udp`.
impl fmt::Display for CanaryCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.labels().join("/"))
    }
}

/// The state of a check, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckState {
    /// The last connection was answered.
    Verified,
    /// There was no answer, but the target does not answer the host either.
    Untested,
    /// There was no answer, and the canary is trying again.
    Retrying,
    /// All recent connections have failed.
    Failing,
}

/// The result of a check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CanaryResult {
    /// What was tried.
    #[serde(flatten)]
    pub check: CanaryCheck,
    /// Whether it works.
    pub state: CheckState,
    /// Where the packets are lost. Of several checks that fail together, only the first is traced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<LossLocation>,
}

/// Where a packet was lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossLocation {
    /// Names the node, and the rule or the last point where the packet was seen.
    pub message: String,
    /// What to do next. Commands are enclosed in backticks, and change nothing.
    pub hint: String,
}
