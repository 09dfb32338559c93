//! Settings that several parts of the agent follow.

use serde::{Deserialize, Serialize};

/// Whether pods' packets to other nodes are encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EncryptionMode {
    /// No.
    #[default]
    Off,
    /// Where the other node can do it as well; else they go in the clear.
    Prefer,
    /// Always; else they do not go.
    Require,
}

/// What a local pod may do whose labels are not known yet, in a direction in which a
/// policy of its namespace or of the cluster could apply to it. Where none could, its
/// labels do not matter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnknownPods {
    /// Nothing.
    #[default]
    Deny,
    /// Everything.
    Allow,
}

/// What becomes of the pods of another network on a node where weft starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Takeover {
    /// The start waits until that network is gone, and its pods with it.
    #[default]
    Off,
    /// The same, and it is told what `On` would do.
    Wait,
    /// They are weft's from then on.
    On,
    /// They go back to the network that they came from.
    Undo,
    /// They are weft's for good: what is left of that network is removed.
    Finish,
}
