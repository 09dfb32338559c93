//! Named networks: parts of the pod CIDR that only the attachments of one network use.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::Family;
pub use crate::ledger::Isolation;

/// Maximum number of DNS names of one attachment.
pub const MAX_NAMES_PER_ATTACHMENT: usize = 16;

/// Maximum number of [`NetworkRequest::excluded`] addresses.
pub const MAX_EXCLUDED_ADDRESSES: usize = 256;

/// [`AttachRequest::network`](super::AttachRequest::network) of the leases of Docker's containers.
pub const DOCKER_LEASE_NETWORK: &str = "docker";

/// The user that gives the node itself an address in a network. Its lease has the ID of [`host_lease_id`].
pub const HOST_USER: &str = "host";
/// The prefix of [`host_lease_id`].
pub const HOST_LEASE_PREFIX: &str = "weft:host:";

/// Returns the container ID of the lease with the node's own addresses in a network.
pub fn host_lease_id(network: &str) -> String {
    format!("{HOST_LEASE_PREFIX}{network}")
}

/// Maximum length of a DNS name without the trailing dot (RFC 1035).
const MAX_DNS_NAME_LEN: usize = 253;
const MAX_DNS_LABEL_LEN: usize = 63;

/// Validates one of [`NetworkRequest::names`]. Container names may contain underscores.
pub fn check_dns_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    let is_label = |label: &str| {
        (1..=MAX_DNS_LABEL_LEN).contains(&label.len()) && label.bytes().all(is_allowed)
    };
    if name.len() <= MAX_DNS_NAME_LEN && name.split('.').all(is_label) {
        return Ok(());
    }
    let shown: String = name.chars().take(MAX_DNS_NAME_LEN).collect();
    Err(format!(
        "{shown:?} is not a DNS name: it may have {MAX_DNS_NAME_LEN} characters, in labels of 1 to \
         {MAX_DNS_LABEL_LEN} letters, digits, `_` or `-`"
    ))
}

/// Body of `PUT /v1/networks/{name}/users/{user}`, which creates the network if it does not exist,
/// and registers a user of it on this node. Idempotent.
///
/// A user is whatever must keep the network alive, such as `podman` or `docker-ID`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinNetwork {
    /// At most one subnet per family. If this is empty, the network must exist, unless
    /// `choose_subnet` is set.
    #[serde(default, deserialize_with = "crate::cidr::deserialize_list")]
    pub subnets: Vec<IpNet>,
    /// Which traffic may enter and leave the network.
    pub isolation: Isolation,
    /// Whether a new network without `subnets` gets a free one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub choose_subnet: bool,
}

/// One network in the responses under `/v1/networks`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkInfo {
    /// The name, which identifies the network on all nodes.
    pub name: String,
    /// One subnet per family, IPv4 first.
    pub subnets: Vec<IpNet>,
    /// Which traffic may enter and leave the network.
    pub isolation: Isolation,
    /// The users on all nodes.
    pub users: Vec<NetworkUser>,
}

/// A user of a network; see [`JoinNetwork`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkUser {
    /// Name of the user's node.
    pub node: String,
    /// Name of the user.
    pub user: String,
}

/// The part of an [`AttachRequest`](super::AttachRequest) that selects a named network.
///
/// A repeated request keeps the attachment's addresses, adds those that are missing, and replaces
/// its MAC address and names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRequest {
    /// Name of the network, which must have a user on this node.
    pub name: String,
    /// Allocates only this family. The default is each family of the network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub family: Option<Family>,
    /// Specific addresses, at most one per family.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The part of the subnet from which the agent chooses an address, as with Docker's `--ip-range`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::cidr::deserialize_option")]
    pub range: Option<IpNet>,
    /// Addresses that the agent must not choose.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub excluded: Vec<IpAddr>,
    /// Addresses that the agent chooses only if it has no other, and can claim no block.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub avoided: Vec<IpAddr>,
    /// An address that the agent chooses if it is free in one of this node's blocks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preferred: Option<IpAddr>,
    /// MAC address of the container's interface. The default is derived from its first address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// The DNS names under which the other containers in the network find this one. The first is
    /// the container's own name, which commands show.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn requested_subnets_may_have_leading_zeros() {
        let subnets = |subnets: Value| {
            let body = json!({"subnets": subnets, "isolation": "isolated"});
            from_value(body).map(|request: JoinNetwork| json!(request.subnets))
        };
        let accepted = subnets(json!(["010.047.0.0/24", "fd00::/64"])).unwrap();
        assert_eq!(accepted, json!(["10.47.0.0/24", "fd00::/64"]));
        assert!(subnets(json!(["010.256.0.0/24"])).is_err());
        let without_subnets: JoinNetwork = from_value(json!({"isolation": "isolated"})).unwrap();
        assert!(without_subnets.subnets.is_empty());
    }

    #[test]
    fn a_requested_range_may_have_leading_zeros() {
        let range = |body: Value| from_value(body).map(|request: NetworkRequest| request.range);
        let accepted = range(json!({"name": "shop", "range": "010.047.0.0/25"})).unwrap();
        assert_eq!(accepted, Some("10.47.0.0/25".parse().unwrap()));
        assert!(range(json!({"name": "shop", "range": "010.047.0.0"})).is_err());
        assert_eq!(range(json!({"name": "shop", "range": null})).unwrap(), None);
        assert_eq!(range(json!({"name": "shop"})).unwrap(), None);
    }
}
