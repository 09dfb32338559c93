//! Machines of a kubeadm cluster that are reinstalled, without any command for weft.

use std::time::Instant;

use anyhow::{Context, ensure};
use weft_tests::Result;
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, NodeAgent};
use weft_tests::kubernetes::{Family, KubeCluster};

use super::kubeadm::apply_manifest;
use super::{CLUSTER_TIMEOUT, agent_log_tails, membership, workloads};

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn workers_are_reinstalled_together_and_then_every_node_in_turn() -> Result {
    let mut report = Report::new("kubeadm, reinstalled machines");
    let mut cluster = report.required_step("kubeadm init and join, and install", || {
        let cluster = KubeCluster::start_with_kubeadm(3, &[weft::image()?], &[Family::V4], None)?;
        apply_manifest(&cluster)?;
        cluster.wait_ready(CLUSTER_TIMEOUT).with_context(|| agent_log_tails(&cluster))?;
        workloads::apply(&cluster)?;
        workloads::wait(&cluster)?;
        let components = cluster.describe_versions()?;
        Ok((cluster, components))
    })?;
    let id = NodeAgent(cluster.node(1)).status()?.node.cluster;
    let steps: [(&str, &[usize], bool); 5] = [
        ("both workers, whose Nodes are deleted", &[2, 3], true),
        ("both workers, whose Nodes are kept", &[2, 3], false),
        ("the first worker", &[2], true),
        ("the second worker", &[3], true),
        ("the control plane", &[1], false),
    ];
    for (title, numbers, deletes_nodes) in steps {
        report.required_step(title, || {
            match numbers {
                [1] => cluster.reinstall_control_plane()?,
                _ => cluster.reinstall_workers(numbers, deletes_nodes)?,
            }
            let joined = Instant::now();
            for number in numbers {
                let agent = NodeAgent(cluster.node(*number));
                let started = cluster.kubectl().wait("a pod to start", CLUSTER_TIMEOUT, || {
                    Ok(agent.leases()?.iter().any(|lease| lease.pod.is_some()))
                });
                started.with_context(|| agent_log_tails(&cluster))?;
                ensure!(agent.status()?.node.cluster == id, "a second cluster has formed");
            }
            let elapsed = joined.elapsed();
            let network = membership::verify_network(&cluster)?;
            Ok(((), format!("pods start {elapsed:.0?} after kubeadm has finished; {network}")))
        })?;
    }
    report.finish()
}
