//! The DNS names of containers, as the agent serves them to the resolver.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A domain that the resolver never forwards. It answers `NAME.weft.internal` like `NAME`.
pub const SEARCH_DOMAIN: &str = "weft.internal";
/// Maximum number of DNS servers whose queries the resolver intercepts for one endpoint.
pub const MAX_INTERCEPTED_SERVERS: usize = 16;
/// How long `POST /v1/names/follow` waits for a change.
pub const FOLLOW_TIMEOUT: Duration = Duration::from_secs(30);

/// The names of one address. `GET /v1/names` returns a list of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRecord {
    /// The container's address.
    pub address: IpAddr,
    /// The named network that contains the address.
    pub network: String,
    /// Name of the container's node.
    pub node: String,
    /// The names, in lowercase.
    pub names: Vec<String>,
}

/// A version of an agent's name table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameCursor {
    /// Identifies the run of the agent.
    pub session: u64,
    /// Number of changes in that run.
    pub version: u64,
}

/// Body of `POST /v1/names/follow`, which responds as soon as the table is newer than `after`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowNames {
    /// The version that the resolver has.
    #[serde(default)]
    pub after: Option<NameCursor>,
    /// Why the resolver cannot serve some container, for `agent status`.
    #[serde(default)]
    pub problem: Option<String>,
}

/// The response to [`FollowNames`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameChanges {
    /// The version that results from these changes.
    pub cursor: NameCursor,
    /// Whether `records` is the entire table.
    pub is_snapshot: bool,
    /// The new and the changed records.
    pub records: Vec<NameRecord>,
    /// The addresses that have lost their record.
    pub removed: Vec<IpAddr>,
}

/// A container's interface in a named network, for which the resolver answers queries. It is also
/// the body of `PUT /v1/resolver/{id}` on the socket of `weft-driver`, and the content of a file in
/// [`PODMAN_RESOLVERS_DIR`](crate::names::PODMAN_RESOLVERS_DIR).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolverEndpoint {
    /// The path at which the container's network namespace is mounted.
    pub netns: PathBuf,
    /// Name of the network.
    pub network: String,
    /// The DNS servers in the container's `resolv.conf`.
    pub servers: Vec<IpAddr>,
    /// The names that only this container sees.
    #[serde(default)]
    pub view: NameView,
}

/// What a container's engine adds to the names of a network, for this container alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameView {
    /// The engine's own name for the network, which also qualifies names.
    pub domain: Option<String>,
    /// Maps the alias of each link to the name that it stands for, both in lowercase.
    pub links: BTreeMap<String, String>,
    /// The network's position in the order in which the engine searches the container's networks.
    pub position: usize,
    /// The names that the engine finds in another driver's network, before those of this network.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub shadowed_names: BTreeSet<String>,
    /// The aliases of the container's links in the other drivers' networks that precede this one.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub shadowed_links: BTreeSet<String>,
    /// True until the engine has described the container.
    pub is_pending: bool,
}

impl NameView {
    /// Adds the view of another of the engine's networks that is the same weft network.
    pub fn merge(&mut self, mut other: Self) {
        if other.position < self.position {
            std::mem::swap(self, &mut other);
        }
        self.links.append(&mut other.links);
        self.domain = self.domain.take().or(other.domain);
        self.is_pending |= other.is_pending;
    }
}
