//! Why a connection is allowed or refused, in the words of the policies.

mod judge;
mod nearest;
mod question;

use std::fmt;
use std::net::IpAddr;

use serde::Serialize;

pub use nearest::Nearest;
pub use question::{BadEnd, BadPort, End, PortName, Question};

use crate::objects::{PodRef, PolicyRef};
use crate::world::Missing;

/// Why nothing can be explained.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExplainError {
    /// No such pod.
    #[error("pod {0} is not known here; `kubectl get pod` says whether it exists")]
    NoPod(PodRef),
    /// The pod has no address in the pod network.
    #[error("pod {0} has no address yet, or is finished")]
    NoAddress(PodRef),
    /// No pair of addresses of one family.
    #[error("{0} and {1} have no addresses of the same family")]
    Families(String, String),
    /// The destination has no port of this name; those that it has.
    #[error("{0} has no port named `{1}`; {known}", known = ports(.2))]
    NoPort(String, String, Vec<String>),
}

fn ports(named: &[String]) -> String {
    match named {
        [] => "ask for the number instead".to_owned(),
        named => format!("it has {}", named.join(", ")),
    }
}

/// What decides in one direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "by", rename_all = "kebab-case")]
pub enum Reason {
    /// From a pod to itself: NetworkPolicy has no say there, and no ClusterNetworkPolicy decides.
    Itself,
    /// Between a pod and the node it is on: the same. What the node sends is never judged.
    OwnNode,
    /// The end is no pod that is known: no policy applies to it.
    NoPod,
    /// No policy selects the pod in this direction.
    NotSelected,
    /// No NetworkPolicy selects it, and no rule of those ClusterNetworkPolicies
    /// that do is about this connection.
    NotMentioned {
        /// Those policies.
        policies: Vec<PolicyRef>,
    },
    /// A rule decides.
    Rule {
        /// Its policy.
        policy: PolicyRef,
        /// Path of the rule: `spec.ingress[1]`.
        field: String,
        /// Name of the rule, if it has one.
        name: Option<String>,
    },
    /// NetworkPolicies select the pod, and no rule of them allows it.
    NoRule {
        /// Those policies.
        policies: Vec<PolicyRef>,
        /// The rule that comes nearest, if they have any.
        #[serde(skip_serializing_if = "Option::is_none")]
        nearest: Option<Nearest>,
    },
    /// The pod is not known yet.
    Unknown {
        /// What is missing.
        missing: Missing,
    },
}

/// One direction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Side {
    /// Allowed in this direction.
    pub allowed: bool,
    /// Why.
    pub reason: Reason,
    /// NetworkPolicies that isolate the pod in this direction.
    pub isolated_by: Vec<PolicyRef>,
    /// Rules that were asked before and handed on: Pass of the admin tier.
    pub passed: Vec<Reason>,
    /// Pod of this end, if it is one.
    pub pod: Option<PodRef>,
    /// Address of this end.
    pub address: IpAddr,
    /// True if this node enforces this direction, false if another does.
    pub here: bool,
}

impl Side {
    /// Its pod, else its address.
    fn name(&self) -> String {
        self.pod.as_ref().map_or_else(|| self.address.to_string(), ToString::to_string)
    }
}

/// The whole answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Explanation {
    /// Both directions allow it. False if the verdict is unknown.
    pub allowed: bool,
    /// The verdict depends on address translation that weft cannot predict. The notes say why.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unknown: bool,
    /// Leaving the source.
    pub egress: Side,
    /// Reaching the destination.
    pub ingress: Side,
    /// `TCP`, `UDP`, `SCTP`.
    pub protocol: String,
    /// Destination port.
    pub port: u16,
    /// What the ends are to policies, if not what they were named as.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

fn word(allowed: bool) -> &'static str {
    if allowed { "allowed" } else { "refused" }
}

impl Reason {
    /// `allowed: no policy selects shop/front for egress`.
    fn sentence(&self, side: &Side, direction: &str) -> String {
        let pod = side.name();
        let (why, word) = (self.why(&pod, direction), word(side.allowed));
        match self {
            Self::Rule { .. } => format!("{word} by {why}"),
            Self::Unknown { .. } => {
                let unknown = if side.allowed { "allow" } else { "deny" };
                format!("{word}: {why} (POLICY_UNKNOWN={unknown})")
            }
            _ => format!("{word}: {why}"),
        }
    }

    fn why(&self, pod: &str, direction: &str) -> String {
        match self {
            Self::Itself => "no NetworkPolicy comes between a pod and itself".to_owned(),
            Self::OwnNode => "no NetworkPolicy comes between a pod and its own node".to_owned(),
            Self::NoPod => format!("{pod} is not the address of a pod, so no policy applies to it"),
            Self::NotSelected => format!("no policy selects {pod} for {direction}"),
            Self::NotMentioned { policies } => format!(
                "no NetworkPolicy selects {pod} for {direction}, and no rule of {} matches",
                names(policies)
            ),
            Self::Rule { policy, field, name: None } => format!("{policy}, {field}"),
            Self::Rule { policy, field, name: Some(name) } => format!("{policy}, {field} ({name})"),
            Self::NoRule { policies, .. } => format!("no rule of {} allows it", names(policies)),
            Self::Unknown { missing } => match missing {
                Missing::Pod => format!("the labels of {pod} are not known yet"),
                Missing::OtherUid => {
                    format!("what is known of {pod} is about an earlier or later pod of that name")
                }
                Missing::Namespace => format!("the namespace of {pod} is not known yet"),
            },
        }
    }
}

fn names(policies: &[PolicyRef]) -> String {
    let names: Vec<String> = policies.iter().map(ToString::to_string).collect();
    names.join(", ")
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let end = |side: &Side| match &side.pod {
            Some(pod) => format!("{pod} ({})", side.address),
            None => side.address.to_string(),
        };
        writeln!(
            f,
            "{}: {} -> {} {} {}",
            if self.unknown { "UNKNOWN" } else { word(self.allowed) },
            end(&self.egress),
            end(&self.ingress),
            self.protocol,
            self.port
        )?;
        let port = format!("{} {}", self.protocol, self.port);
        let sides =
            [("egress", &self.egress, &self.ingress), ("ingress", &self.ingress, &self.egress)];
        for (name, side, other) in sides {
            writeln!(f, "  {name:<8} {}", side.reason.sentence(side, name))?;
            for passed in &side.passed {
                writeln!(f, "           after Pass by {}", passed.why("", name))?;
            }
            if let Reason::NoRule { nearest, .. } = &side.reason {
                if let Some(nearest) = nearest {
                    let other = other.name();
                    writeln!(f, "           {}", nearest.sentence(&other, &port))?;
                }
            } else if !side.isolated_by.is_empty() {
                writeln!(f, "           isolated by {}", names(&side.isolated_by))?;
            }
            if !side.here && side.pod.is_some() {
                writeln!(f, "           enforced by the agent of that pod's node")?;
            }
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "  note     {note}"))
    }
}

impl Explanation {
    /// Address of the pod at one end, if any, and of the other end.
    pub fn pods(&self) -> impl Iterator<Item = (IpAddr, IpAddr)> {
        let ends = [(&self.egress, &self.ingress), (&self.ingress, &self.egress)];
        let pods = ends.into_iter().filter(|(pod, _)| pod.pod.is_some());
        pods.map(|(pod, other)| (pod.address, other.address))
    }
}
