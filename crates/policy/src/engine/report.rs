//! What the engine tells.

use weft_proto::api::PolicyStatus;

use crate::objects::Problem;

/// Established connections that a change forbade.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Established {
    /// Conntrack entries looked at.
    pub looked_at: u64,
    /// Entries dropped.
    pub dropped: u64,
    /// Looks that failed.
    pub failed: u64,
}

/// All of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PolicyReport {
    /// What the API shows, without what only the feed knows.
    pub status: PolicyStatus,
    /// Parts of policies that are not enforced as written.
    pub problems: Vec<Problem>,
    /// Established connections.
    pub established: Established,
    /// Refused packets that the log names.
    pub logged: u64,
}
