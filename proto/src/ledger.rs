//! Version 1 of the block ledger's commands, which consensus replicates.
//!
//! These types are written to disk (the consensus log) and to the wire, so they are frozen. To
//! change them, add a variant at the end of an enum; never add a field. The crate `weft-ipam`
//! implements their semantics.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::id::{ClusterId, NodeId, RequestId};

/// One entry of the replicated log. It carries its own timestamp, so applying it is deterministic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Identifies the requester and the request. A retry has the same ID.
    pub request: RequestId,
    /// The leader's clock, in Unix milliseconds. The ledger's own clock never goes backward.
    pub at_ms: u64,
    /// The requested operation.
    pub op: Op,
}

/// An operation on the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    /// Creates the cluster. This is the first command of every ledger.
    #[serde(rename = "Found")]
    Bootstrap {
        /// Generated randomly by the bootstrap node.
        cluster: ClusterId,
        /// The ranges to allocate from. Ranges of the same family must not overlap.
        ranges: Vec<IpNet>,
        /// How long the blocks of an evicted node stay in quarantine before reuse.
        quarantine_ms: u64,
    },
    /// Adds a node, or confirms an existing member. Rejected if `ranges` differ from the cluster's
    /// (the rejection lists them), or if another live node has the name.
    Join {
        /// The joining node.
        node: NodeId,
        /// Node name, unique in the cluster.
        name: String,
        /// The ranges that the node is configured with.
        ranges: Vec<IpNet>,
        /// Evicts the previous holder of the name first. The leader sets this only if that node is
        /// known to be dead.
        replace: bool,
    },
    /// Assigns `count` more blocks of a family to `node`, or fewer if not enough are free.
    Acquire {
        /// New owner.
        node: NodeId,
        /// True for IPv6. The encoding is stored in logs, so this cannot become a
        /// [`crate::Family`].
        ipv6: bool,
        /// Number of whole blocks requested, from 1 to 256.
        count: u32,
    },
    /// Assigns a specific address to `node`, if it is free or the node already owns it. A node
    /// claims its own overlay address, an address requested over HTTP, or the address of a running
    /// pod whose block it lost.
    Claim {
        /// New owner.
        node: NodeId,
        /// The address.
        address: IpAddr,
    },
    /// Returns prefixes that `node` no longer uses, which become free immediately. A node does this
    /// when it leaves the cluster, and with idle fragments.
    Release {
        /// Current owner.
        node: NodeId,
        /// Parts of the owner's blocks.
        prefixes: Vec<IpNet>,
    },
    /// Transfers part of `from`'s blocks to `to`.
    Transfer {
        /// Current owner.
        from: NodeId,
        /// New owner.
        to: NodeId,
        /// Part of one of the current owner's blocks.
        prefix: IpNet,
    },
    /// Permanently removes `node`. Its blocks are quarantined and then freed.
    Evict {
        /// The node to remove.
        node: NodeId,
    },
    /// Adds a range, or widens one to a prefix that contains it.
    Grow {
        /// The new range.
        range: IpNet,
    },
    /// Registers a user of a named network, and creates the network if it does not exist. This
    /// command and the following ones may only be proposed if every member can execute them.
    JoinNetwork {
        /// The user's node.
        node: NodeId,
        /// Name of the user, unique on its node.
        user: String,
        /// Name of the network.
        name: String,
        /// At most one per family, inside the ranges. They must equal an existing network's.
        subnets: Vec<IpNet>,
        /// It must equal an existing network's.
        isolation: Isolation,
    },
    /// Unregisters users of a named network. With its last user there, `node` loses its blocks in
    /// the network. The network is deleted if it has no user left.
    LeaveNetwork {
        /// The users' node.
        node: NodeId,
        /// Name of the user, or `None` for all users on the node.
        user: Option<String>,
        /// Name of the network.
        name: String,
    },
    /// Assigns one address of a network without isolation to `node`, without the consent of its
    /// owner and regardless of quarantine.
    Reassign {
        /// New owner.
        node: NodeId,
        /// The address.
        address: IpAddr,
        /// The owner, or the former owner of a quarantined address, that the proposer knows to have
        /// stopped using it.
        from: NodeId,
        /// The command is rejected if the address was assigned after this position.
        as_of: u64,
    },
}

impl Op {
    /// Returns a command that changes nothing. Committing it proves that there is a quorum.
    pub fn no_op(node: NodeId) -> Self {
        Self::Release { node, prefixes: Vec::new() }
    }
}

/// Which traffic may enter and leave a named network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Isolation {
    /// The network only reserves addresses. Its attachments are part of the default pod network.
    None,
    /// Connections from outside the network, and to the rest of the pod CIDR, are dropped, unless
    /// they use a published port or a Service.
    Isolated,
    /// Nothing is forwarded into or out of the network.
    Internal,
}

/// A part of a pod CIDR, and the node that owns it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Block {
    /// Aligned part of a range.
    pub prefix: IpNet,
    /// The node that may allocate from the block.
    pub owner: NodeId,
    /// Log index of the command that assigned the block to this owner.
    pub epoch: u64,
}

/// The result of one command. Every retry of the command gets the same outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// A command that neither adds a member nor assigns blocks succeeded.
    Done,
    /// `Join` succeeded: the node is a member of this cluster.
    Joined {
        /// The cluster.
        cluster: ClusterId,
    },
    /// `Acquire`, `Claim`, `Transfer` or `Reassign` succeeded: these blocks now belong to the (new) owner.
    Granted(Vec<Block>),
    /// The command was rejected and changed nothing.
    #[serde(rename = "Refused")]
    Rejected(Rejection),
}

/// The reason why the ledger rejected a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// A second `Bootstrap`, for a different cluster.
    #[error("this ledger already belongs to cluster {cluster}")]
    #[serde(rename = "AlreadyFounded")]
    AlreadyBootstrapped {
        /// The cluster.
        cluster: ClusterId,
    },
    /// Any command before `Bootstrap`.
    #[error("the cluster is not bootstrapped yet")]
    #[serde(rename = "NotFounded")]
    NotBootstrapped,
    /// A `Join` with different ranges.
    #[error("IPALLOC_RANGE differs: the cluster uses {}, this node was given {}; set the same value on every node, or grow the range with `agent grow`", format_ranges(.cluster), format_ranges(.given))]
    RangeDiffers {
        /// The cluster's ranges.
        cluster: Vec<IpNet>,
        /// The joining node's ranges.
        given: Vec<IpNet>,
    },
    /// A `Join` with the name of another node.
    #[error(
        "node name `{name}` belongs to node {holder}; two machines must not share a name: set NODE_NAME, or remove the old one with `agent rmpeer {name}`"
    )]
    NameTaken {
        /// The name.
        name: String,
        /// The node that has the name.
        holder: NodeId,
    },
    /// The node is not a member (it never joined, or was evicted).
    #[error("node {node} is not a member of the cluster (evicted, or never joined)")]
    UnknownNode {
        /// The unknown node.
        node: NodeId,
    },
    /// No free block is left. Other nodes may have spare addresses to donate.
    #[error("no free block is left in {}", format_ranges(.ranges))]
    Exhausted {
        /// The ranges that were searched.
        ranges: Vec<IpNet>,
    },
    /// The address or prefix is not entirely owned by the node that claims, releases or transfers
    /// it.
    #[error("{prefix} belongs to {}", owner_text(.owner))]
    NotOwner {
        /// The requested prefix.
        prefix: IpNet,
        /// The actual owner, if any.
        owner: Option<NodeId>,
    },
    /// The address or prefix is in quarantine after its owner was evicted.
    #[error("{prefix} is in quarantine until {until_ms} ms (Unix time)")]
    Quarantined {
        /// The requested prefix.
        prefix: IpNet,
        /// End of the quarantine, in Unix milliseconds.
        until_ms: u64,
    },
    /// The address or range does not fit the cluster's ranges.
    #[error("{prefix} does not fit the cluster's ranges {}: {why}", format_ranges(.ranges))]
    OutOfRange {
        /// The requested prefix.
        prefix: IpNet,
        /// The cluster's ranges.
        ranges: Vec<IpNet>,
        /// Explains the mismatch.
        why: String,
    },
    /// The request is older than those whose outcomes are cached for its node.
    #[error("request {}/{} of node {} is stale: it is too old to be retried", .0.session, .0.seq, .0.node)]
    Stale(RequestId),
    /// The command is invalid (no ranges, a count of zero, a name that is too long).
    #[error("bad request: {0}")]
    Bad(String),
    /// The command conflicts with a named network, or the network conflicts with the ledger.
    #[error("{0}")]
    Network(String),
}

fn owner_text(owner: &Option<NodeId>) -> String {
    owner.map_or_else(|| "no node".to_owned(), |node| format!("node {node}"))
}

/// Formats networks as a comma-separated list, as in `IPALLOC_RANGE`.
pub fn format_ranges(nets: &[IpNet]) -> String {
    nets.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
