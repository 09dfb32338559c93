//! Finds the DNS servers of podman's bridge networks.
//!
//! A container on such a network uses only that network's server. netavark does not tell a plugin about the
//! container's other networks, so the resolver intercepts the servers of all of them.

use std::cmp::Reverse;
use std::fs;
use std::net::IpAddr;

use serde::Deserialize;

const NETWORKS_DIR: &str = "/etc/containers/networks";

#[derive(Default, Deserialize)]
#[serde(default)]
struct NetworkFile {
    driver: String,
    created: String,
    dns_enabled: bool,
    subnets: Vec<Subnet>,
}

#[derive(Deserialize)]
struct Subnet {
    gateway: Option<IpAddr>,
}

/// Returns the servers, those of the newest network first.
pub(super) fn dns_servers() -> Vec<IpAddr> {
    let entries = fs::read_dir(NETWORKS_DIR).into_iter().flatten().flatten();
    parse_servers(entries.filter_map(|entry| fs::read(entry.path()).ok()))
}

fn parse_servers(files: impl Iterator<Item = Vec<u8>>) -> Vec<IpAddr> {
    let mut networks: Vec<NetworkFile> =
        files.filter_map(|file| serde_json::from_slice(&file).ok()).collect();
    networks.retain(|network| network.driver == "bridge" && network.dns_enabled);
    networks.sort_by_key(|network| Reverse(network.created.clone()));
    networks
        .iter()
        .flat_map(|network| &network.subnets)
        .filter_map(|subnet| subnet.gateway)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_bridges_with_dns_count_and_the_newest_comes_first() {
        let file = |(number, driver, dns_enabled)| {
            let subnets = json!([{"gateway": format!("10.89.{number}.1")}, {}]);
            let created = format!("2026-01-0{number}T00:00:00Z");
            json!({"driver": driver, "dns_enabled": dns_enabled, "created": created, "subnets": subnets})
                .to_string()
                .into_bytes()
        };
        let networks =
            [(1, "bridge", true), (2, "bridge", false), (3, "weft", true), (4, "bridge", true)];
        let lock_file = Vec::new();
        let servers = parse_servers(networks.map(file).into_iter().chain([lock_file]));
        assert_eq!(format!("{servers:?}"), "[10.89.4.1, 10.89.1.1]");
    }
}
