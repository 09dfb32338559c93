//! Chooses the node's underlay address by `UPLINK`.

use std::net::IpAddr;

use anyhow::{Result, anyhow};
use ipnet::IpNet;
use weft_config::{Config, UplinkSelector};
use weft_host::machine;
use weft_host::text::first_of;
use weft_proto::api::{Condition, Health, Reason};

use crate::daemon::App;

/// Number of host addresses that the error lists when nothing matches.
const MAX_LISTED_ADDRESSES: usize = 12;
const NO_MATCH_HINT: &str = "bring up that interface with an address, or correct UPLINK; where \
    nodes differ, list one entry for each kind of node, as in UPLINK=eth1,ens4";

/// A global address of this host, with the name of its interface.
type HostAddress = (String, IpAddr);

/// Returns the interface and address that `UPLINK` selects on this host, or `None` if `UPLINK` is
/// not set. Fails if no entry matches.
pub(crate) fn resolve(config: &Config) -> Result<Option<HostAddress>> {
    if config.uplink.is_empty() {
        return Ok(None);
    }
    let host = weft_dataplane::global_addresses()?;
    let best = candidates(&config.uplink, &host, &config.ranges).into_iter().next();
    best.map(Some).ok_or_else(|| anyhow!(no_match_message(&config.uplink, &host)))
}

/// Replaces `NODE_IP` with the address that `UPLINK` selects, if `UPLINK` is set.
pub(crate) fn apply(config: &mut Config) -> Result<(), Box<Condition>> {
    let uplink = resolve(config).map_err(|error| {
        let message = format!("{error:#}");
        Box::new(Condition::new(Health::Broken, Reason::NoUnderlay, message, NO_MATCH_HINT))
    })?;
    if let Some((interface, address)) = uplink {
        tracing::info!(interface, %address, "UPLINK selects the underlay address");
        config.set_uplink_address(address);
    }
    Ok(())
}

/// Returns the address that `UPLINK` selects now, unless the one in use is still an equally good
/// match. A floating address that appears on the uplink therefore causes no restart.
pub(crate) async fn replacement(app: &App) -> Option<IpAddr> {
    let host = machine::blocking(weft_dataplane::global_addresses).await.ok()?.ok()?;
    let candidates = candidates(&app.config.uplink, &host, &app.config.ranges);
    let is_in_use = |(_, address): &HostAddress| Some(*address) == app.config.node_ip;
    let (_, best) = candidates.first()?;
    (!candidates.iter().any(is_in_use)).then_some(*best)
}

/// Returns the addresses that the first matching entry selects, best first. Addresses in the pod
/// CIDR belong to another CNI's devices, so they match only if nothing else does.
fn candidates(
    selectors: &[UplinkSelector],
    host: &[HostAddress],
    pod_cidrs: &[IpNet],
) -> Vec<HostAddress> {
    let in_pod_cidr = |address: &IpAddr| pod_cidrs.iter().any(|cidr| cidr.contains(address));
    for allow_pod_cidr in [false, true] {
        for selector in selectors {
            let mut matches = host.to_vec();
            matches.retain(|(interface, address)| {
                selector.matches(interface, *address) && (allow_pod_cidr || !in_pod_cidr(address))
            });
            if matches.iter().any(|(_, address)| address.is_ipv4()) {
                matches.retain(|(_, address)| address.is_ipv4());
            }
            if !matches.is_empty() {
                return matches;
            }
        }
    }
    Vec::new()
}

fn no_match_message(selectors: &[UplinkSelector], host: &[HostAddress]) -> String {
    let selectors: Vec<String> = selectors.iter().map(ToString::to_string).collect();
    let addresses = host.iter().map(|(interface, address)| format!("{interface} {address}"));
    let addresses =
        if host.is_empty() { "none".to_owned() } else { first_of(addresses, MAX_LISTED_ADDRESSES) };
    format!(
        "UPLINK={} matches no interface with an address on this node (addresses: {addresses})",
        selectors.join(",")
    )
}

#[cfg(test)]
mod tests {
    use weft_config::{Flags, MapEnv};

    use super::*;

    #[test]
    fn the_first_entry_that_matches_selects_the_address() {
        let host = [
            ("cni0", "10.32.0.1"),
            ("eth0", "203.0.113.5"),
            ("eth1", "fd00:77::5"),
            ("eth1", "10.77.0.5"),
            ("eth2", "fd00:88::5"),
        ];
        let host = host.map(|(interface, ip)| (interface.to_owned(), ip.parse().unwrap()));
        for (uplink, expected) in [
            ("eth1", Some("10.77.0.5")),
            ("ens4,eth1,eth0", Some("10.77.0.5")),
            ("eth*", Some("203.0.113.5")),
            ("eth2", Some("fd00:88::5")),
            ("fd00:77::/64,eth0", Some("fd00:77::5")),
            ("10.0.0.0/8", Some("10.77.0.5")),
            ("cni0", Some("10.32.0.1")),
            ("ens*,192.168.0.0/16", None),
        ] {
            let config = Config::parse(&MapEnv::new([("UPLINK", uplink)]), &Flags::new()).unwrap();
            let found = candidates(&config.uplink, &host, &config.ranges);
            let found = found.first().map(|(_, address)| address.to_string());
            assert_eq!(found.as_deref(), expected, "UPLINK={uplink}");
        }
    }
}
