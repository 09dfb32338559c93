//! flannel, with its own plugin or, as Canal, with Calico's.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream};
use std::time::Duration;

use anyhow::Result;
use ipnet::IpNet;
use weft_config::Config;
use weft_dataplane::takeover::{device_names, has_ipsec_for};

use super::networks::Kind;
use super::survey::{PAUSE_INSTEAD, Plan};

/// What the names of its tunnels begin with.
pub(super) const TUNNELS: &str = "flannel";
/// Backends that weft does not take over, by their devices.
const BACKENDS: [(&str, &str); 4] = [
    ("flannel-wg", "wireguard"),
    ("flannel-wg-v6", "wireguard"),
    ("flannel.ipip", "ipip"),
    ("flannel0", "udp"),
];
/// Where Felix, Calico's agent, says how it is.
const FELIX_HEALTH: u16 = 9099;
/// Of a subnet of IPv6 a node takes this much for new pods: all would be 2⁵⁸ blocks.
const SPARE_LEN: u8 = 120;

/// Finds the parts of the pod network that this node is to have, and what is in the way.
pub(super) fn judge(kind: Kind, config: &Config, plan: &mut Plan) -> Result<()> {
    if let Some(backend) = other_backend(&device_names()?, has_ipsec_for(&config.ranges)) {
        // All else would only follow from it.
        plan.obstacles = vec![format!(
            "flannel has the backend {backend}, and weft takes over vxlan and host-gw only: \
             {PAUSE_INSTEAD}"
        )];
        return Ok(());
    }
    // When a device gets another name, Felix deletes the pod's route and its tracked connections.
    if kind == Kind::Canal && felix_runs() {
        plan.obstacles.push(
            "Canal's container calico-node runs, and would cut the connections of pods that change over: \
             take it out of the DaemonSet, as docs/moving-in.md says"
                .to_owned(),
        );
    }
    let used: Vec<IpAddr> = plan.pods.iter().flat_map(|pod| pod.alias.addresses.clone()).collect();
    plan.parts = parts(&plan.gateways, &used, &config.ranges);
    Ok(())
}

fn other_backend(devices: &BTreeSet<String>, ipsec: bool) -> Option<&'static str> {
    let found = BACKENDS.into_iter().find(|(device, _)| devices.contains(*device));
    found.map(|(_, backend)| backend).or(ipsec.then_some("ipsec"))
}

/// A whole subnet of IPv4. Of one of IPv6 the beginning, and the blocks of the addresses in use.
fn parts(gateways: &[IpNet], used: &[IpAddr], ranges: &[IpNet]) -> Vec<IpNet> {
    let around = |ip: IpAddr, length: u8| IpNet::new(ip, length).ok().map(|net| net.trunc());
    let mut out = BTreeSet::new();
    for gateway in gateways {
        let least = if gateway.addr().is_ipv6() { SPARE_LEN } else { 0 };
        let Some(first) = around(gateway.addr(), gateway.prefix_len().max(least)) else { continue };
        let Some(range) = ranges.iter().find(|range| range.contains(&first)) else { continue };
        let beyond = used.iter().filter(|ip| gateway.contains(*ip) && !first.contains(*ip));
        out.extend(beyond.filter_map(|ip| around(*ip, weft_ipam::block_len(range))));
        out.insert(first);
    }
    out.into_iter().collect()
}

/// Calico's agent answers on this node.
pub(super) fn felix_runs() -> bool {
    let localhost: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    localhost.into_iter().any(|ip| {
        TcpStream::connect_timeout(&(ip, FELIX_HEALTH).into(), Duration::from_secs(1)).is_ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> Vec<T> {
        text.split(' ').map(|word| word.parse().unwrap()).collect()
    }

    #[test]
    fn a_node_takes_of_ipv6_what_its_pods_need() {
        let found = parts(
            &all("10.244.1.1/24 fd00:0:0:1::1/64"),
            &all("10.244.1.200 fd00:0:0:1::c8 fd00:0:0:1::4242 fd00:0:0:1::4243"),
            &all("10.244.0.0/16 fd00::/56"),
        );
        assert_eq!(found, all("10.244.1.0/24 fd00:0:0:1::/120 fd00:0:0:1::4240/122"));
    }

    #[test]
    fn backends_that_encrypt_or_have_other_tunnels_are_named() {
        let with = |devices: &str, ipsec| other_backend(&all(devices).into_iter().collect(), ipsec);
        assert_eq!(with("eth0 cni0 flannel.1 flannel-v6.1", false), None);
        assert_eq!(with("cni0 flannel-wg", false), Some("wireguard"));
        assert_eq!(with("cni0 flannel0", false), Some("udp"));
        assert_eq!(with("cni0", true), Some("ipsec"));
    }
}
