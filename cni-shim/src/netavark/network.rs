//! podman's definition of a network, and its translation to a named network. Pure.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use weft_proto::api::{JoinNetwork, NetworkInfo};
use weft_proto::cni::{CniError, Conf, code};
use weft_proto::ledger::Isolation;

/// Precedes the named network's name in the `network` of podman's leases. No CNI network has such a
/// name, so no GC call covers these leases.
pub(super) const LEASE_PREFIX: &str = "podman/";
/// The keys of `podman network create -o`.
const OPTIONS: [&str; 4] = ["name", "mtu", "dns", "run_dir"];

/// The input and the output of `create`, and a part of the input of `setup` and `teardown`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Network {
    name: String,
    subnets: Option<Vec<Subnet>>,
    #[serde(default)]
    pub internal: bool,
    #[serde(default)]
    ipv6_enabled: bool,
    #[serde(default)]
    dns_enabled: bool,
    options: Option<BTreeMap<String, String>>,
    ipam_options: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Subnet {
    subnet: IpNet,
    #[serde(flatten)]
    others: Map<String, Value>,
}

fn is_set(object: &Map<String, Value>, key: &str) -> bool {
    object.get(key).is_some_and(|value| !value.is_null() && value != "" && *value != json!([]))
}

fn invalid(msg: String) -> CniError {
    CniError::new(code::INVALID_CONFIG, msg)
}

impl Network {
    fn option(&self, key: &str) -> Option<&str> {
        self.options.as_ref()?.get(key).map(String::as_str)
    }

    fn subnets(&self) -> impl Iterator<Item = &Subnet> {
        self.subnets.iter().flatten()
    }

    /// Returns the name of the named network.
    pub(super) fn weft_name(&self) -> &str {
        self.option("name").unwrap_or(&self.name)
    }

    /// Returns true if the containers have DNS names. podman clears `dns_enabled` in every network
    /// whose addresses it does not allocate, so an option records the user's choice.
    pub(super) fn has_dns(&self) -> bool {
        self.option("dns") != Some("false")
    }

    /// Returns the subnets and the isolation with which this node joins or creates the named
    /// network.
    pub(super) fn definition(&self) -> JoinNetwork {
        JoinNetwork {
            subnets: self.subnets().map(|subnet| subnet.subnet.trunc()).collect(),
            isolation: if self.internal { Isolation::Internal } else { Isolation::Isolated },
            choose_subnet: false,
        }
    }

    /// Rejects the flags of `podman network create` that would have no effect.
    pub(super) fn check_supported(&self) -> Result<(), CniError> {
        let in_subnet = |key| self.subnets().any(|subnet| is_set(&subnet.others, key));
        let in_network = |key| is_set(&self.others, key);
        let mut ipam_options = self.ipam_options.iter().flatten();
        let has_ipam = ipam_options.any(|(key, value)| key != "driver" || value != "none");
        let flags = [
            (in_subnet("gateway"), "--gateway", "every container's gateway is its host"),
            (in_subnet("lease_range"), "--ip-range", "the hosts share the whole subnet"),
            (has_ipam, "--ipam-driver", "weft allocates the addresses"),
            (in_network("routes"), "--route", "all routes of a container lead to its host"),
            (in_network("network_interface"), "--interface-name", "the network has no bridge"),
            (in_network("network_dns_servers"), "--dns", "containers use the host's DNS servers"),
        ];
        if let Some((_, flag, reason)) = flags.into_iter().find(|(is_used, ..)| *is_used) {
            return Err(invalid(format!("a weft network does not support {flag}: {reason}")));
        }
        let mut keys = self.options.iter().flat_map(BTreeMap::keys);
        if let Some(key) = keys.find(|key| !OPTIONS.contains(&key.as_str())) {
            let error = invalid(format!("a weft network has no option {key:?}"));
            return Err(error.details(format!("its options are {}", OPTIONS.join(", "))));
        }
        match (self.option("dns"), self.weft_name()) {
            (_, "") => Err(invalid("-o name is empty".to_owned())),
            (None | Some("true" | "false"), _) => Ok(()),
            (Some(dns), _) => Err(invalid(format!("the option dns={dns} is not true or false"))),
        }
    }

    /// Returns true if the user has passed `--ipv6` without an IPv6 subnet.
    pub(super) fn lacks_ipv6_subnet(&self) -> bool {
        self.ipv6_enabled && self.subnets().all(|subnet| subnet.subnet.addr().is_ipv4())
    }

    /// Checks that the `existing` network provides the IPv6 subnet that the user has omitted.
    pub(super) fn check_ipv6(&self, existing: Option<&NetworkInfo>) -> Result<(), CniError> {
        let mut subnets = existing.iter().flat_map(|network| &network.subnets);
        if subnets.any(|subnet| subnet.addr().is_ipv6()) {
            return Ok(());
        }
        let error = invalid(format!("network {:?} has no IPv6 subnet", self.weft_name()));
        Err(error.details(match existing {
            Some(_) => "remove --ipv6",
            None => "add --subnet with a part of the IPv6 pod CIDR (IPALLOC_RANGE)",
        }))
    }

    /// Returns the definition that podman stores for the network that this node has `joined`.
    pub(super) fn complete(mut self, joined: &NetworkInfo) -> Self {
        if !self.dns_enabled {
            let options = self.options.get_or_insert_default();
            options.entry("dns".to_owned()).or_insert_with(|| "false".to_owned());
        }
        let subnet = |subnet: &IpNet| Subnet { subnet: *subnet, others: Map::new() };
        Self {
            subnets: Some(joined.subnets.iter().map(subnet).collect()),
            ipv6_enabled: joined.subnets.iter().any(|subnet| subnet.addr().is_ipv6()),
            // Otherwise podman allocates addresses, and every host starts with the same one.
            ipam_options: Some([("driver".to_owned(), "none".to_owned())].into()),
            ..self
        }
    }

    /// Returns the CNI configuration that corresponds to this network.
    pub(super) fn conf(&self) -> Result<Conf, CniError> {
        let parse_mtu = |text: &str| {
            // 68 is the minimum MTU for IPv4 (RFC 791).
            let mtu = text.parse::<u16>().ok().filter(|mtu| *mtu >= 68);
            mtu.ok_or_else(|| invalid(format!("the option mtu={text} is not an MTU")))
        };
        let conf = json!({
            "cniVersion": "1.1.0",
            "name": "podman",
            "mtu": self.option("mtu").map(parse_mtu).transpose()?,
            "runDir": self.option("run_dir"),
            // netavark chains no plugins that could need the qdisc's slot.
            "fastPath": true,
        });
        let name = format!("{LEASE_PREFIX}{}", self.weft_name());
        Ok(Conf { name, ..Conf::parse(conf.to_string().as_bytes())? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what podman 5.8 passes for `podman network create -d weft app`, with `changes`.
    fn network(changes: &Value) -> Network {
        let mut value = json!({
            "name": "app", "id": "2f25", "driver": "weft", "created": "0001-01-01T00:00:00Z",
            "ipv6_enabled": false, "internal": false, "dns_enabled": true,
        });
        value.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        serde_json::from_value(value).unwrap()
    }

    fn joined(subnets: &[&str]) -> NetworkInfo {
        let subnets = subnets.iter().map(|subnet| subnet.parse().unwrap()).collect();
        NetworkInfo { name: "app".into(), subnets, isolation: Isolation::Isolated, users: vec![] }
    }

    #[test]
    fn podman_stores_the_subnets_of_the_ledger_and_allocates_no_addresses() {
        let network = network(&json!({"labels": {"team": "a"}}));
        assert_eq!(network.check_supported(), Ok(()));
        assert_eq!(
            json!(network.complete(&joined(&["10.40.0.0/24", "fd00::/64"]))),
            json!({
                "name": "app", "id": "2f25", "driver": "weft", "created": "0001-01-01T00:00:00Z",
                "ipv6_enabled": true, "internal": false, "dns_enabled": true,
                "subnets": [{"subnet": "10.40.0.0/24"}, {"subnet": "fd00::/64"}],
                "labels": {"team": "a"}, "options": null, "ipam_options": {"driver": "none"},
            })
        );
    }

    #[test]
    fn options_reach_the_configuration() {
        let options = json!({"name": "shop", "mtu": "1300", "run_dir": "/x"});
        let network = network(&json!({"options": options, "internal": true, "dns_enabled": false}));
        let conf = network.conf().unwrap();
        assert_eq!((conf.name.as_str(), conf.mtu), ("podman/shop", Some(1300)));
        assert_eq!(conf.run_dir.as_deref(), Some("/x"));
        assert_eq!(network.definition().isolation, Isolation::Internal);
        assert!(!network.complete(&joined(&["10.40.0.0/24"])).has_dns());
    }

    #[test]
    fn unsupported_flags_are_named() {
        let subnet = |key: &str| json!({"subnets": [{"subnet": "10.40.0.0/24", key: "10.40.0.1"}]});
        for (changes, expected) in [
            (subnet("gateway"), "--gateway"),
            (subnet("lease_range"), "--ip-range"),
            (json!({"ipam_options": {"driver": "dhcp"}}), "--ipam-driver"),
            (json!({"routes": [{"destination": "10.0.0.0/8"}]}), "--route"),
            (json!({"network_interface": "br0"}), "--interface-name"),
            (json!({"network_dns_servers": ["192.0.2.1"]}), "--dns"),
            (json!({"options": {"vlan": "5"}}), "\"vlan\""),
            (json!({"options": {"dns": "no"}}), "dns=no"),
            (json!({"options": {"mtu": "big"}}), "mtu=big"),
            (json!({"options": {"name": ""}}), "name is empty"),
        ] {
            let network = network(&changes);
            let error = network.check_supported().and(network.conf()).unwrap_err();
            assert!(error.msg.contains(expected), "{error}");
        }
    }

    #[test]
    fn ipv6_needs_a_subnet_from_the_user_or_the_ledger() {
        let network = network(&json!({"ipv6_enabled": true}));
        assert!(network.lacks_ipv6_subnet());
        assert!(network.check_ipv6(None).is_err());
        assert!(network.check_ipv6(Some(&joined(&["10.40.0.0/24"]))).is_err());
        assert!(network.check_ipv6(Some(&joined(&["10.40.0.0/24", "fd00::/64"]))).is_ok());
    }
}
