//! Settings that several components of the agent share.

use serde::{Deserialize, Serialize};

/// Whether pod traffic to other nodes is encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EncryptionMode {
    /// Never encrypt.
    #[default]
    Off,
    /// Encrypt if the other node supports it, and otherwise send plaintext.
    Prefer,
    /// Always encrypt, and drop traffic that cannot be encrypted.
    Require,
}

/// Whether a NetworkPolicy's egress rules apply to connections from a pod to its own node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnNodePolicy {
    /// They apply as to any other destination.
    Enforce,
    /// Only ClusterNetworkPolicies apply.
    Allow,
}

/// How to treat a local pod whose labels are not known yet, in a direction in which a namespace or
/// cluster policy could apply to it. If no policy could apply, its labels do not matter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnknownPods {
    /// Deny all traffic.
    #[default]
    Deny,
    /// Allow all traffic.
    Allow,
}

/// What happens to the pods of the previous CNI plugin on a node where weft starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Takeover {
    /// Startup waits until the previous plugin and its pods are gone.
    #[default]
    Off,
    /// Like `Off`, but also reports what `On` would do.
    Wait,
    /// Migrates the pods to weft.
    On,
    /// Returns the pods to the previous plugin.
    Undo,
    /// Makes the migration permanent and removes what is left of the previous plugin.
    Finish,
}
