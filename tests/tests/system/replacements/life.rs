//! A cluster's life: random subsets of its machines are replaced at once, while the network, the
//! agents and the API server fail.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Cluster, Result, binaries, env, wait_until};

use super::fleet::{Fleet, HEALING_TIMEOUT, NodeFate, Replacement};
use super::{NEW_MACHINE, SAME_MACHINE};

/// Small blocks, so that two clusters would soon assign the same address.
const POD_RANGE: &str = "10.32.0.0/22";
const MAX_NODES: usize = 7;
const MAX_PODS_PER_NODE: usize = 3;
/// Longer than a recovery takes, so that a wrong one can happen during a partition.
const MAX_FAULT_SECONDS: usize = 60;

#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    /// The machine reaches only the API server.
    Partition(usize),
    /// The machine reaches nothing.
    Disconnection(usize),
    AgentDown(usize),
    ApiOutage,
}

impl Fault {
    fn random(rng: &mut SeededRng, nodes: usize) -> Self {
        let number = 1 + rng.below(nodes);
        let all = [
            Self::None,
            Self::Partition(number),
            Self::Disconnection(number),
            Self::AgentDown(number),
            Self::ApiOutage,
        ];
        all[rng.below(all.len())]
    }

    fn begin(self, fleet: &mut Fleet) -> Result {
        if let Self::Partition(number) | Self::Disconnection(number) = self {
            fleet.stop_pings(|ends| ends.contains(&number))?;
        }
        let cluster = &mut fleet.cluster;
        match self {
            Self::None => Ok(()),
            Self::Partition(number) => {
                let gateway = cluster.plan.gateway;
                let rules = format!(
                    "table ip apart {{ chain in {{ type filter hook prerouting priority -400; \
                     iifname eth0 ip saddr != {gateway} drop; }}; }}"
                );
                cluster.node(number).exec(&["nft", &rules]).map(drop)
            }
            Self::Disconnection(number) => cluster.node(number).cut(),
            Self::AgentDown(number) => cluster.node_mut(number).kill9(),
            Self::ApiOutage => cluster.api()?.stop(),
        }
    }

    fn end(self, cluster: &mut Cluster) -> Result {
        match self {
            Self::None => Ok(()),
            Self::Partition(number) => {
                cluster.node(number).exec(&["nft", "delete table ip apart"]).map(drop)
            }
            Self::Disconnection(number) => cluster.node(number).heal(),
            Self::AgentDown(number) => cluster.node_mut(number).start(),
            Self::ApiOutage => cluster.api_mut()?.resume(),
        }
    }
}

fn random_replacement(rng: &mut SeededRng) -> Replacement {
    let fates = [NodeFate::Kept, NodeFate::DeletedFirst, NodeFate::DeletedLate];
    let node = fates[rng.below(fates.len())];
    Replacement { keeps_name: rng.below(2) == 0, keeps_address: rng.below(2) == 0, node }
}

/// Replaces some machines, with one of `versions` each, injects a fault, and waits until the cluster
/// has healed.
fn run_round(fleet: &mut Fleet, rng: &mut SeededRng, versions: &[PathBuf]) -> Result {
    let nodes = fleet.cluster.nodes().len();
    let mut replaced: Vec<usize> = (1..=nodes).collect();
    for _ in 0..rng.below(nodes) {
        replaced.remove(rng.below(replaced.len()));
    }
    fleet.start_pings()?;
    for number in &replaced {
        fleet.power_off(*number)?;
    }
    for (index, number) in replaced.iter().enumerate() {
        // The previous version cannot heal every situation, so one machine gets the last version.
        let version = if index == 0 { versions.len() - 1 } else { rng.below(versions.len()) };
        fleet.cluster.node_mut(*number).use_binaries(&versions[version]);
        let how = random_replacement(rng);
        println!("machine {number}, version {version}: {how:?}");
        fleet.replace(*number, how)?;
    }
    let (fault, seconds) = (Fault::random(rng, nodes), rng.below(MAX_FAULT_SECONDS));
    println!("{fault:?} for {seconds} s");
    fault.begin(fleet)?;
    let end = Instant::now() + Duration::from_secs(u64::try_from(seconds)?);
    while Instant::now() < end {
        fleet.start_pods(MAX_PODS_PER_NODE)?;
        std::thread::sleep(Duration::from_millis(500));
    }
    fault.end(&mut fleet.cluster)?;
    fleet.delete_late_nodes()?;
    if !fleet.abandoned_nodes().is_empty() {
        delete_awaited_nodes(fleet)?;
    }
    println!("healthy after {:.0?}", fleet.wait_healthy()?);
    fleet.wait_only_running_members()?;
    fleet.stop_pings(|_| true)?;
    fleet.delete_extra_pods()
}

/// Waits until the cluster heals, or a node says that it needs to know about a machine whose Node was
/// abandoned. In that case, deletes those Nodes.
fn delete_awaited_nodes(fleet: &mut Fleet) -> Result {
    let mut is_awaited = false;
    wait_until("the cluster to heal, or to ask about a Node", HEALING_TIMEOUT, || {
        let statuses = fleet.cluster.nodes().iter().filter_map(|node| node.status().ok());
        let conditions = statuses.filter(|it| !it.consensus.quorum).flat_map(|it| it.conditions);
        let mut hints = conditions.map(|it| it.hint).filter(|it| it.contains("within a minute"));
        is_awaited = hints.any(|hint| hint.contains("kubectl delete node"));
        Ok(is_awaited || fleet.start_pods(1)? && fleet.check_connected().is_ok())
    })
    .with_context(|| fleet.describe())?;
    if is_awaited {
        println!("the cluster waits for {:?}", fleet.abandoned_nodes());
        fleet.delete_abandoned_nodes()?;
    }
    Ok(())
}

/// Runs a cluster's life. It starts with the first of `versions`.
fn live(test: &str, versions: &[PathBuf]) -> Result {
    let mut rng = SeededRng::new(test);
    let nodes = 1 + rng.below(MAX_NODES);
    println!("{nodes} nodes");
    let builder = Cluster::builder().nodes(nodes).range(POD_RANGE).env("QUARANTINE", "60s");
    let mut fleet = Fleet::start(builder.binaries(&versions[0]))?;
    for round in 1..=env::number("WEFT_LIFE_ROUNDS").unwrap_or(4) {
        run_round(&mut fleet, &mut rng, versions).with_context(|| format!("round {round}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "takes minutes: make test SUITE=life"]
fn any_subset_of_the_machines_is_replaced() -> Result {
    live("life", &[binaries::directory()?])
}

#[test]
#[ignore = "needs an earlier version: make test SUITE=life-mixed"]
fn two_versions_never_form_two_clusters() -> Result {
    live("mixed life", &[binaries::previous()?, binaries::directory()?])
}

/// The range has eight blocks, and each of the seven nodes needs one.
#[test]
#[ignore = "takes half an hour: make test SUITE=life-long"]
fn two_hundred_replacements_leak_no_block() -> Result {
    const REPLACEMENTS: usize = 200;
    const AT_ONCE: usize = 6;
    let builder = Cluster::builder().nodes(MAX_NODES).range("10.32.0.0/26").env("QUARANTINE", "5s");
    let mut fleet = Fleet::start(builder)?;
    for first in (0..REPLACEMENTS).step_by(AT_ONCE) {
        for count in first..REPLACEMENTS.min(first + AT_ONCE) {
            let how = if count % 3 == 0 { NEW_MACHINE } else { SAME_MACHINE };
            fleet.replace(1 + count % MAX_NODES, how)?;
        }
        println!("from replacement {first}: healthy after {:.0?}", fleet.wait_healthy()?);
    }
    fleet.wait_only_running_members()?;
    wait_until("the last quarantine to end", HEALING_TIMEOUT, || {
        Ok(fleet.cluster.node(1).status()?.ipam.quarantined == 0)
    })?;
    let status = fleet.cluster.node(1).status()?;
    ensure!(status.ipam.owners.len() == MAX_NODES, "{:?}", status.ipam.owners);
    ensure!(status.mesh.members.len() < MAX_NODES, "{:?}", status.mesh.members);
    wait_until("the replaced machines to leave the ConfigMap", HEALING_TIMEOUT, || {
        let record = fleet.record()?;
        Ok(record["leaving"].is_null() && record["without-node"].is_null())
    })
    .map(drop)
}
