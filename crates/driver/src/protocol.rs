//! The requests of Docker's remote network and IPAM driver protocols, with the fields in use.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ipnet::IpNet;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// The name of both drivers, and of the IPAM driver's only address space.
pub(crate) const DRIVER_NAME: &str = "weft";
/// Prefix of the options that Docker adds itself.
pub(crate) const DOCKER_OPTION_PREFIX: &str = "com.docker.";
/// The option of `RequestAddress` with the endpoint's MAC.
pub(crate) const MAC_OPTION: &str = "com.docker.network.endpoint.macaddress";
/// The key of a pool's gateway, and the `RequestAddressType` of a request for it.
pub(crate) const GATEWAY_KEY: &str = "com.docker.network.gateway";

/// Go encodes an empty map or slice as `null`.
fn null_as_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct RequestPool {
    /// `--subnet`, or empty.
    pub pool: String,
    /// `--ip-range`, or empty.
    pub sub_pool: String,
    /// `--ipam-opt`.
    #[serde(deserialize_with = "null_as_default")]
    pub options: BTreeMap<String, String>,
    pub v6: bool,
}

/// `RequestAddress` and `ReleaseAddress`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddressRequest {
    /// The driver uses a pool's subnet as its ID.
    #[serde(rename = "PoolID")]
    pub pool: IpNet,
    /// Empty if any address will do.
    #[serde(default)]
    pub address: String,
    #[serde(default, deserialize_with = "null_as_default")]
    pub options: BTreeMap<String, String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct CreateNetwork {
    #[serde(rename = "NetworkID")]
    pub id: String,
    #[serde(rename = "Options", default, deserialize_with = "null_as_default")]
    pub options: NetworkOptions,
    #[serde(rename = "IPv4Data", default, deserialize_with = "null_as_default")]
    pub ipv4: Vec<PoolData>,
    #[serde(rename = "IPv6Data", default, deserialize_with = "null_as_default")]
    pub ipv6: Vec<PoolData>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct NetworkOptions {
    /// `-o`.
    #[serde(rename = "com.docker.network.generic", deserialize_with = "null_as_default")]
    pub generic: BTreeMap<String, String>,
    #[serde(rename = "com.docker.network.internal")]
    pub internal: bool,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PoolData {
    #[serde(default)]
    pub address_space: String,
    pool: IpNet,
    #[serde(default)]
    gateway: Option<IpNet>,
}

impl PoolData {
    /// Returns the subnet, which the reply to `RequestPool` may have passed as the gateway.
    pub(crate) fn subnet(&self) -> IpNet {
        self.gateway.filter(|_| self.pool.prefix_len() == 0).unwrap_or(self.pool)
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct DeleteNetwork {
    #[serde(rename = "NetworkID")]
    pub id: String,
}

/// `CreateEndpoint`, `Join`, `Leave` and `DeleteEndpoint`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct EndpointRequest {
    #[serde(rename = "NetworkID")]
    pub network_id: String,
    #[serde(rename = "EndpointID")]
    pub endpoint_id: String,
    /// Only in `CreateEndpoint`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub interface: Interface,
    /// In `CreateEndpoint`, this includes `--driver-opt`.
    #[serde(default, deserialize_with = "null_as_default")]
    pub options: BTreeMap<String, Value>,
    /// The container's network namespace. Only in `Join`.
    #[serde(default)]
    pub sandbox_key: PathBuf,
}

/// The addresses are in CIDR notation, or empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Interface {
    pub address: String,
    #[serde(rename = "AddressIPv6")]
    pub address_ipv6: String,
    pub mac_address: String,
}
