//! Connections to a LoadBalancer IP and from an egress IP survive an upgrade and a rollback.

use std::path::Path;

use weft_tests::conditions::wait_healthy;
use weft_tests::services::held::HeldConnections;
use weft_tests::services::load::Load;
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use crate::load_balancer::egress::{self, EGRESS_IP};
use crate::load_balancer::environment::add_rule;
use crate::load_balancer::lab::{ALL_NODES, Lab, VIP, both_families};
use crate::upgrade::common::Versions;

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn connections_survive_an_upgrade_and_a_rollback() -> Result {
    let Versions { old, new } = Versions::find()?;
    let mut lab = Lab::start_from(Cluster::builder().binaries(&old), &[])?;
    // kube-proxy has this rule. It would drop the replies that are returned to an earlier version.
    for node in lab.cluster.nodes() {
        add_rule(&node.netns(), "forward priority 0", "ct state invalid drop")?;
    }
    lab.create_service()?;
    lab.wait_direct(VIP)?;
    let _server = egress::configure(&lab, EGRESS_IP)?;
    [VIP, EGRESS_IP].into_iter().try_for_each(|ip| lab.move_to(ip, 2))?;
    let load = Load::start(&lab.outside(), &both_families(VIP)?, 40)?;
    let mut held = HeldConnections(Vec::new());
    for version in [&new, &old] {
        for number in ALL_NODES {
            held.0.extend(HeldConnections::open(&lab.outside(), &both_families(VIP)?, 30)?.0);
            for pod in &lab.pods {
                held.0
                    .extend(HeldConnections::open(&pod.netns(), &egress::outside_servers()?, 4)?.0);
            }
            let stall = held.survive(|| replace_agent(&mut lab, number, version))?;
            println!("n{number} runs {}; longest stall {stall:.1?}", version.display());
            // Each node is the owner once, and then n2 again.
            for owner in [number, 2] {
                held.survive(|| {
                    [VIP, EGRESS_IP].into_iter().try_for_each(|ip| lab.move_to(ip, owner))
                })?;
            }
        }
    }
    println!("{} held and {} new connections", held.0.len(), load.stop()?);
    wait_healthy(lab.cluster.nodes())
}

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn connections_survive_a_power_cut_of_an_owner_with_the_other_version() -> Result {
    let Versions { old, new } = Versions::find()?;
    for (owner, others) in [(&old, &new), (&new, &old)] {
        let mut lab = Lab::start_from(Cluster::builder().binaries(others), &[])?;
        lab.create_service()?;
        lab.wait_direct(VIP)?;
        let _server = egress::configure(&lab, EGRESS_IP)?;
        replace_agent(&mut lab, 1, owner)?;
        [VIP, EGRESS_IP].into_iter().try_for_each(|ip| lab.move_to(ip, 1))?;
        let mut held = HeldConnections::open(&lab.outside(), &both_families(VIP)?, 120)?;
        held.0.retain(|it| it.first_reply.server != "a");
        held.0.extend(
            HeldConnections::open(&lab.pods[2].netns(), &egress::outside_servers()?, 20)?.0,
        );
        held.survive(|| lab.power_off(1).and_then(|()| lab.wait_servers(VIP, &[2, 3])))?;
    }
    Ok(())
}

fn replace_agent(lab: &mut Lab, number: usize, version: &Path) -> Result {
    let node = lab.cluster.node_mut(number);
    node.terminate()?;
    node.use_binaries(version);
    node.start()?;
    wait_until("the new rules", WAIT_TIMEOUT, || Ok(lab.status(number)?.synced))?;
    lab.wait_direct(VIP)?;
    lab.pods.iter().try_for_each(|pod| egress::wait_source(&pod.netns(), EGRESS_IP))
}
