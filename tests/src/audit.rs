//! Compares a node's actual state with the expected state: leases, interfaces, routes, neighbor
//! entries, nftables set elements and the addresses in the pods' namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use weft_lab::netns::Netns;
use weft_proto::api::LeaseInfo;
use weft_proto::names::{POD_GROUP, is_host_ifname};

use crate::node::Node;
use crate::pod::Pod;
use crate::{WAIT_TIMEOUT, wait_until};

/// Returns the global IPv4 addresses that the kernel reports in a pod's namespace.
pub fn pod_addresses(netns: &Netns) -> Result<BTreeSet<IpAddr>> {
    let text = netns.exec(&["ip", "-o", "-4", "addr", "show", "scope", "global"])?;
    Ok(text.split_whitespace().filter_map(parse_address).collect())
}

fn parse_address(word: &str) -> Option<IpAddr> {
    word.split('/').next()?.parse().ok()
}

/// Returns the leases of pods, keyed by container ID.
pub fn leases(node: &Node) -> Result<BTreeMap<String, LeaseInfo>> {
    let all: Vec<LeaseInfo> = node.request("GET", "/v1/attachments", b"")?.json()?;
    let pods = all.into_iter().filter(|lease| !lease.host_ifname.is_empty());
    Ok(pods.map(|lease| (lease.key.container_id.clone(), lease)).collect())
}

fn ensure_equal<T: Ord + std::fmt::Debug>(
    node: &Node,
    what: &str,
    actual: &BTreeSet<T>,
    expected: &BTreeSet<T>,
) -> Result<()> {
    if actual == expected {
        return Ok(());
    }
    let extra: Vec<_> = actual.difference(expected).collect();
    let missing: Vec<_> = expected.difference(actual).collect();
    bail!("{} of {}: unexpected {extra:?}, missing {missing:?}", what, node.plan.name)
}

/// A host-side veth and the destination address of a route or neighbor entry on it.
type VethEntry = (String, IpAddr);

/// Parses the entries on host-side veths from the output of `ip route` or `ip neigh`.
fn parse_veth_entries(lines: &str) -> BTreeSet<VethEntry> {
    let parse_line = |line: &str| {
        let mut words = line.split_whitespace();
        let ip = words.next()?.parse().ok()?;
        let device = words.skip_while(|word| *word != "dev").nth(1)?;
        is_host_ifname(device).then(|| (device.to_owned(), ip))
    };
    lines.lines().filter_map(parse_line).collect()
}

/// Returns the source addresses that the anti-spoofing rules allow for pods.
fn allowed_sources(node: &Node) -> Result<BTreeSet<IpAddr>> {
    let text = node.exec(&["nft", "list", "set", "inet", "weft", "senders4"])?;
    let words = text.split(|c: char| c.is_whitespace() || c == ',');
    Ok(words.filter_map(|word| word.parse().ok()).collect())
}

/// Verifies that the node has the complete state for exactly these pods, and no leftovers.
pub fn exactly(node: &Node, pods: &[&Pod]) -> Result<()> {
    let leases = leases(node)?;
    let expected: BTreeSet<_> =
        pods.iter().map(|pod| (pod.plan.container_id.clone(), pod.address())).collect();
    let leased = leases
        .iter()
        .flat_map(|(id, lease)| lease.addresses.iter().map(move |ip| (id.clone(), *ip)))
        .collect();
    ensure_equal(node, "leases", &leased, &expected)?;
    let names: BTreeSet<_> = leases.values().map(|lease| lease.host_ifname.clone()).collect();
    ensure_equal(node, "host-side veths", &node.veths()?.into_iter().collect(), &names)?;
    let entries: BTreeSet<VethEntry> = leases
        .values()
        .flat_map(|lease| lease.addresses.iter().map(move |ip| (lease.host_ifname.clone(), *ip)))
        .collect();
    ensure_equal(
        node,
        "routes",
        &parse_veth_entries(&node.exec(&["ip", "-4", "route", "show"])?),
        &entries,
    )?;
    let neighbors = ["ip", "-4", "neigh", "show", "nud", "permanent"];
    ensure_equal(node, "neighbor entries", &parse_veth_entries(&node.exec(&neighbors)?), &entries)?;
    // Each pod may send only from its own address. The rules that enforce this match on the
    // interface group of its host-side veth.
    ensure_equal(
        node,
        "allowed source addresses",
        &allowed_sources(node)?,
        &entries.iter().map(|(_, ip)| *ip).collect(),
    )?;
    let in_group = node.veths_matching(&["group", &POD_GROUP.to_string()])?;
    ensure_equal(
        node,
        "host-side veths in the pod interface group",
        &in_group.into_iter().collect(),
        &names,
    )?;
    for pod in pods {
        let addresses = pod_addresses(&pod.netns())?;
        ensure_equal(
            node,
            &format!("addresses inside {}", pod.plan.name),
            &addresses,
            &[pod.address()].into(),
        )?;
    }
    Ok(())
}

/// Waits until [`exactly`] succeeds for these pods.
pub fn wait_exactly(node: &Node, pods: &[&Pod]) -> Result<Duration> {
    wait_until(&format!("exactly {} pods on {}", pods.len(), node.plan.name), WAIT_TIMEOUT, || {
        exactly(node, pods).map(|()| true)
    })
}
