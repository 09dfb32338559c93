//! The input and the output of `setup` and `teardown`, and their translation to CNI. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Value, json};
use weft_proto::api::named_networks::{MAX_NAMES_PER_ATTACHMENT, check_dns_name};
use weft_proto::api::{NetworkRequest, PortMapping};
use weft_proto::cni::{CniError, CniResult, Command, Env, code, network_request};

use super::network::Network;

/// Maximum number of published ports of one container. More would exceed the agent's limit on the
/// size of a request.
const MAX_PORTS: usize = 16_384;

/// A container on one of its networks.
#[derive(Debug, Deserialize)]
pub(super) struct Container {
    container_id: String,
    /// The pod's name, if the container is a pod's infra container.
    container_name: String,
    port_mappings: Option<Vec<PortRange>>,
    pub network: Network,
    network_options: NetworkOptions,
}

#[derive(Debug, Deserialize)]
struct NetworkOptions {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<String>,
    options: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
struct PortRange {
    host_port: u16,
    container_port: u16,
    /// Number of consecutive ports.
    range: u16,
    /// Protocols, separated by commas.
    protocol: String,
    host_ip: String,
}

fn invalid(msg: String) -> CniError {
    CniError::new(code::INVALID_CONFIG, msg)
}

impl Container {
    /// Returns the environment of the corresponding CNI call.
    pub(super) fn env(&self, command: Command, netns: &str) -> Result<Env, CniError> {
        Env::read(|name| match name {
            "CNI_COMMAND" => Some(command.as_str().to_owned()),
            "CNI_CONTAINERID" => Some(self.container_id.clone()),
            "CNI_IFNAME" => Some(self.network_options.interface_name.clone()),
            "CNI_NETNS" => Some(netns.to_owned()),
            _ => None,
        })
    }

    /// Returns the addresses, the MAC and the DNS names that the container requests.
    pub(super) fn request(&self) -> Result<NetworkRequest, CniError> {
        let options = &self.network_options;
        if let Some(key) = options.options.iter().flat_map(BTreeMap::keys).next() {
            return Err(invalid(format!("a container on a weft network has no option {key:?}")));
        }
        let addresses = options.static_ips.clone().unwrap_or_default();
        let mac = options.static_mac.as_deref().filter(|mac| !mac.is_empty());
        let request = network_request(self.network.weft_name(), addresses, mac)?;
        // The agent shows the first name as the container's. podman allows names that DNS does not,
        // and such a container must still start.
        let mut seen = BTreeSet::new();
        let names = std::iter::once(&self.container_name)
            .chain(options.aliases.iter().flatten())
            .filter(|name| self.network.has_dns() && check_dns_name(name).is_ok())
            .map(|name| name.to_ascii_lowercase())
            .filter(|name| seen.insert(name.clone()))
            .take(MAX_NAMES_PER_ATTACHMENT);
        Ok(NetworkRequest { names: names.collect(), ..request })
    }

    /// Returns the published ports, one by one.
    pub(super) fn ports(&self) -> Result<Vec<PortMapping>, CniError> {
        let mut ports = BTreeSet::new();
        for range in self.port_mappings.iter().flatten() {
            for protocol in range.protocol.split(',') {
                ports.extend(range.expand(protocol)?);
                if ports.len() > MAX_PORTS {
                    return Err(invalid(format!("a container can publish {MAX_PORTS} ports")));
                }
            }
        }
        Ok(ports.into_iter().collect())
    }
}

impl PortRange {
    fn expand(&self, protocol: &str) -> Result<Vec<PortMapping>, CniError> {
        if !matches!(protocol, "tcp" | "udp" | "sctp") {
            return Err(invalid(format!("the protocol {protocol:?} is not tcp, udp or sctp")));
        }
        let host_ip = Some(&self.host_ip).filter(|text| !text.is_empty());
        let host_ip = host_ip.map(|text| text.parse::<IpAddr>()).transpose();
        let host_ip = host_ip
            .map_err(|_| invalid(format!("the host IP {:?} is invalid", self.host_ip)))?
            .filter(|address| !address.is_unspecified());
        let mapping = |offset| {
            let port = |first: u16| first.checked_add(offset).filter(|_| first != 0);
            let (host_port, container_port) = (port(self.host_port)?, port(self.container_port)?);
            Some(PortMapping { host_port, container_port, protocol: protocol.to_owned(), host_ip })
        };
        let mappings: Option<Vec<_>> = (0..self.range.max(1)).map(mapping).collect();
        mappings.ok_or_else(|| invalid(format!("the port range at {} is invalid", self.host_port)))
    }
}

/// Returns the output of `setup`. It lists no DNS servers, because podman would use them instead
/// of the user's, and would remove them from `resolv.conf` when any one network is disconnected.
pub(super) fn status(env: &Env, outcome: &CniResult, search_domains: &[String]) -> Value {
    let interface = outcome.interfaces.iter().find(|interface| !interface.sandbox.is_empty());
    let subnets = outcome.ips.iter().map(|ip| json!({"ipnet": ip.address, "gateway": ip.gateway}));
    json!({
        "dns_server_ips": [],
        "dns_search_domains": search_domains,
        "interfaces": {
            &env.key.ifname: {
                "mac_address": interface.map(|interface| &interface.mac),
                "subnets": subnets.collect::<Value>(),
            },
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(options: &Value, ports: &Value) -> Container {
        let mut options = options.clone();
        options["interface_name"] = json!("eth0");
        let value = json!({
            "container_id": "75ab", "container_name": "Web_1", "port_mappings": ports,
            "network": {"name": "app"}, "network_options": options,
        });
        serde_json::from_value(value).unwrap()
    }

    fn ports(ranges: &[(&str, u16, u16, &str)]) -> Result<Vec<String>, CniError> {
        let ranges = ranges.iter().map(|(ip, port, range, protocol)| {
            json!({"host_ip": ip, "host_port": port, "container_port": 80, "range": range,
                "protocol": protocol})
        });
        let ports = container(&json!({}), &ranges.collect()).ports()?;
        let text = |port: PortMapping| {
            let host_ip = port.host_ip.map_or(String::new(), |ip| format!(" on {ip}"));
            format!("{}:{}/{}{host_ip}", port.host_port, port.container_port, port.protocol)
        };
        Ok(ports.into_iter().map(text).collect())
    }

    #[test]
    fn port_ranges_and_protocols_are_expanded() {
        let expanded = ports(&[("", 8080, 2, "tcp,udp"), ("192.0.2.1", 9000, 1, "sctp")]).unwrap();
        assert_eq!(
            expanded.join(", "),
            "8080:80/tcp, 8080:80/udp, 8081:81/tcp, 8081:81/udp, 9000:80/sctp on 192.0.2.1"
        );
        let twice = ports(&[("0.0.0.0", 8080, 1, "tcp"), ("::", 8080, 1, "tcp")]);
        assert_eq!(twice.unwrap(), ["8080:80/tcp"]);
    }

    #[test]
    fn invalid_and_excessive_ports_are_rejected() {
        assert_eq!(ports(&[("", 1000, 16_384, "udp")]).unwrap().len(), MAX_PORTS);
        for range in [
            ("", 1000, 16_385, "udp"),
            ("", 65_535, 2, "tcp"),
            ("", 0, 1, "tcp"),
            ("", 80, 1, "icmp"),
            ("localhost", 80, 1, "tcp"),
        ] {
            assert!(ports(&[range]).is_err(), "{range:?}");
        }
    }

    #[test]
    fn the_request_has_addresses_and_valid_names() {
        let options = json!({
            "aliases": ["api", "web_1", "a..b"], "static_mac": "02:00:00:00:00:07",
            "static_ips": ["10.40.0.9", "fd00::9", "10.40.0.9"],
        });
        assert_eq!(
            json!(container(&options, &Value::Null).request().unwrap()),
            json!({
                "name": "app", "addresses": ["10.40.0.9", "fd00::9"], "mac": "02:00:00:00:00:07",
                "names": ["web_1", "api"],
            })
        );
        let unknown = json!({"options": {"host_interface_name": "x"}});
        assert!(container(&unknown, &Value::Null).request().is_err());
    }

    #[test]
    fn excess_aliases_are_dropped_and_the_name_is_kept() {
        let aliases = Vec::from_iter((0..40).map(|number| format!("alias{number}")));
        let names = container(&json!({"aliases": aliases}), &Value::Null).request().unwrap().names;
        assert_eq!((names.len(), names[0].as_str()), (MAX_NAMES_PER_ATTACHMENT, "web_1"));
    }
}
