//! A tiny range is used up to its last address, whichever node requests the addresses.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{bail, ensure};
use ipnet::IpNet;
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{find_condition, wait_condition, wait_no_condition, wait_status};
use weft_tests::{Cluster, Result};

const RANGE: &str = "10.32.1.0/28";

/// The warning must come before an ADD fails, which would be too late.
#[test]
fn low_addresses_are_reported_before_exhaustion() -> Result {
    let cluster = Cluster::builder().nodes(1).range("10.32.0.0/29").start()?;
    let node = cluster.node(1);
    let mut pods = cluster.add_pods(4)?;
    ensure!(find_condition(&node.status()?, &Reason::AddressesLow).is_none(), "one of six is left");
    pods.push(node.add_pod()?);
    let condition = wait_condition(node, &Reason::AddressesLow)?;
    ensure!(condition.message.starts_with("0 addresses are left"), "{condition:?}");
    ensure!(
        condition.health == Health::Degraded && condition.hint.contains("agent grow"),
        "{condition:?}"
    );
    ensure!(node.add_pod().is_err(), "the range has only six addresses");
    // `Exhausted` replaces `AddressesLow`, so one problem raises only one condition.
    ensure!(wait_condition(node, &Reason::Exhausted)?.health == Health::Broken);
    wait_no_condition(node, &Reason::AddressesLow)
}

#[test]
fn every_address_is_handed_out_exactly_once() -> Result {
    let cluster = Cluster::builder().range(RANGE).start()?;
    let range: IpNet = RANGE.parse()?;
    let mut held = BTreeSet::new();
    for node in cluster.nodes() {
        for address in node.status()?.node.overlay {
            ensure!(held.insert(address), "two nodes have {address}");
        }
    }
    println!("the nodes' own addresses: {held:?}");

    let mut pods = Vec::new();
    let mut rejections = vec![None; 3];
    // Add pods round robin, skipping nodes that have been rejected, until all nodes have been.
    while let Some(at) =
        (0..3).filter(|at| rejections[*at].is_none()).min_by_key(|at| (pods.len() + at) % 3)
    {
        match cluster.node(at + 1).add_pod() {
            Ok(pod) => {
                let address = pod.address();
                ensure!(range.contains(&address), "{address} is not in {RANGE}");
                ensure!(held.insert(address), "{address} was handed out twice");
                pods.push(pod);
            }
            Err(error) => rejections[at] = Some(error.to_string()),
        }
        ensure!(pods.len() <= 16, "more pods than addresses");
    }
    let all: BTreeSet<IpAddr> = range.hosts().collect();
    let unused: Vec<_> = all.difference(&held).collect();
    println!("{} pods; rejections: {rejections:#?}", pods.len());
    ensure!(unused.is_empty(), "usable, but never handed out: {unused:?}");
    for rejection in rejections.iter().flatten() {
        ensure!(
            rejection.contains("code 11"),
            "expected code 11, so that the runtime retries: {rejection}"
        );
        ensure!(rejection.contains(RANGE), "the error must name the range: {rejection}");
    }
    cluster.assert_reachable(&pods)?;

    // An exhausted node stays ready and reports `Exhausted`. On a node whose network is not ready,
    // kubelet would stop syncing pods.
    let node = cluster.node(1);
    let last_error = node.add_pod().err().map(|error| error.to_string());
    ensure!(
        last_error.is_some_and(|why| why.contains("code 11")),
        "an ADD beyond the last address must fail with code 11"
    );
    let readiness = node.agent()?.readiness()?;
    ensure!(readiness.ready, "not ready: {:?}", readiness.reasons);
    ensure!(node.request("GET", "/status", b"")?.code == 200, "the agent's pod would not be ready");
    wait_status(&node.shim())?;
    let conditions = node.status()?.conditions;
    ensure!(conditions.iter().any(|c| c.reason == Reason::Exhausted), "{conditions:?}");

    // An address that is released on one node becomes available to another.
    let Some(victim) = pods.iter().position(|pod| pod.plan.name.starts_with("n1")) else {
        bail!("node 1 has no pod")
    };
    let victim = pods.swap_remove(victim);
    victim.detach()?;
    let node = cluster.node(2);
    let mut late = None;
    weft_tests::wait_until("an address after DEL", std::time::Duration::from_secs(40), || {
        late = Some(node.add_pod()?);
        Ok(true)
    })?;
    pods.extend(late);
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods).map(drop)
}
