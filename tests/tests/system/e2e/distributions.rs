//! The commands of `docs/distributions.md`, on clusters that imitate k3s, RKE2 and Talos.

use anyhow::{Context, ensure};
use serde_json::json;
use weft_tests::Result;
use weft_tests::kubernetes::distribution::{Distribution, K3S, RKE2, TALOS};
use weft_tests::kubernetes::kubectl::text;
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, Manifest, NodeAgent};
use weft_tests::kubernetes::{Family, KubeCluster, pods};

use super::full_stack::{
    Checkout, commands_under, follow, start_ingress, wait_for_address, wait_full_stack,
};
use super::kubeadm::wait_for_all_pods;
use super::{CLUSTER_TIMEOUT, agent_log_tails, reachability, workloads};

const PAGE: &str = "docs/distributions.md";

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn k3s() -> Result {
    install_and_verify(&K3S)
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn rke2() -> Result {
    install_and_verify(&RKE2)
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn talos() -> Result {
    install_and_verify(&TALOS)
}

fn install_and_verify(distribution: &'static Distribution) -> Result {
    let mut report =
        Report::new(&format!("The full stack on an imitation of {}", distribution.name));
    let commands = commands_under(PAGE, distribution.name)?;
    let values = format!("examples/distributions/{}.yaml", distribution.name.to_lowercase());
    ensure!(commands.iter().any(|command| command.contains(&values)), "{commands:?}");
    let mut cluster =
        report.required_step("a cluster without CNI plugin and kube-proxy", || {
            let cluster = KubeCluster::start_imitation(distribution, 3, &[weft::image()?])?;
            verify_imitation(&cluster, distribution)?;
            let components = cluster.describe_versions()?;
            Ok((cluster, components))
        })?;
    println!("try it: {}", cluster.kubectl().command_line());
    let checkout = Checkout::create(&cluster, &[&values])?;
    report.step("preflight", || {
        let mut manifest = Manifest::load(cluster.kubectl())?;
        let image = text(manifest.daemonset_mut()?, "/spec/template/spec/containers/0/image");
        let output =
            checkout.run(&format!("kubectl weft preflight --image {image} -f {values}"))?;
        Ok(output.lines().last().unwrap_or_default().to_owned())
    });
    for command in &commands {
        report.required_step(&Vec::from_iter(command.split(' ').take(3)).join(" "), || {
            Ok(((), follow(&checkout, command).with_context(|| agent_log_tails(&cluster))?))
        })?;
    }
    report.required_step("workloads", || {
        workloads::apply(&cluster)?;
        start_ingress(&cluster)?;
        Ok(((), format!("a LoadBalancer Service at {}", wait_for_address(&cluster)?)))
    })?;
    report.step("traffic and status", || verify_full_stack(&cluster));
    report.step("addresses and rules", || verify_nodes(&cluster, distribution));
    report.step("reboot of a node", || {
        reboot_last_node(&mut cluster)?;
        verify_nodes(&cluster, distribution)?;
        verify_full_stack(&cluster)
    });
    report.finish()
}

/// Checks that the nodes run containerd 2 and that Pod Security is enforced. Then exempts the
/// namespace of the test workloads, which use host ports.
fn verify_imitation(cluster: &KubeCluster, distribution: &Distribution) -> Result {
    let kubectl = cluster.kubectl();
    for node in kubectl.items(&["nodes"])? {
        let runtime = text(&node, "/status/nodeInfo/containerRuntimeVersion");
        ensure!(runtime.starts_with("containerd://2."), "a node runs {runtime}");
    }
    let mut spec = pods::spec(&pods::idle());
    spec["hostNetwork"] = json!(true);
    let pod = pods::pod("host-network", spec, None);
    kubectl.wait("Pod Security's verdict", CLUSTER_TIMEOUT, || {
        match kubectl.post("/api/v1/namespaces/default/pods?dryRun=All", &pod) {
            Ok(_) => Ok(distribution.pod_security == "privileged"),
            Err(error) if error.to_string().contains(distribution.pod_security) => Ok(true),
            Err(error) => Err(error),
        }
    })?;
    let exemption = "pod-security.kubernetes.io/enforce=privileged";
    kubectl.run(&["label", "namespace/default", exemption]).map(drop)
}

/// Sends packets to pods, Services and the LoadBalancer IP, and requires the status `OK`.
fn verify_full_stack(cluster: &KubeCluster) -> Result<String> {
    wait_for_all_pods(cluster)?;
    let reached = reachability::verify_all(cluster)?;
    let answered = follow(&Checkout::create(cluster, &[])?, "curl http://192.0.2.240/")?;
    wait_full_stack(cluster)?;
    cluster.kubectl().weft(&["status", "--all"])?;
    cluster.kubectl().weft(&["test"])?;
    Ok(format!("{reached}; the LoadBalancer IP {answered}"))
}

/// Checks that weft uses the distribution's pod CIDR, adds no address that the distribution could
/// take for the node's, and needs no rule that its kernel would reject.
fn verify_nodes(cluster: &KubeCluster, distribution: &Distribution) -> Result<String> {
    for node in cluster.nodes() {
        let name = node.name();
        let ranges = NodeAgent(node).status()?.ipam.ranges;
        ensure!(
            ranges == [distribution.pod_cidr.parse::<ipnet::IpNet>()?],
            "{name} uses {ranges:?}"
        );
        let candidates = distribution.node_address_candidates(node)?;
        ensure!(candidates == [node.address(Family::V4)], "{name} could choose {candidates:?}");
        if distribution.lacks_dup {
            let rules = node.exec(&["nft", "list", "ruleset"])?;
            ensure!(!rules.contains("dup to"), "{name} needs nftables' dup: {rules}");
        }
    }
    Ok(format!("pods are in {}, and each node keeps its address", distribution.pod_cidr))
}

/// Reboots a worker, and waits until the API server reports its pods of the new boot.
fn reboot_last_node(cluster: &mut KubeCluster) -> Result {
    let number = cluster.nodes().len();
    cluster.node_mut(number).reboot()?;
    cluster.node_mut(number).wait_booted()?;
    let (kubectl, name) = (cluster.kubectl(), cluster.node(number).name());
    let selector = format!("--field-selector=spec.nodeName={name}");
    kubectl.wait("the node's containers to restart", CLUSTER_TIMEOUT, || {
        let pods = kubectl.items(&["pods", "--all-namespaces", &selector])?;
        Ok(pods.iter().all(|pod| {
            let container = &pod["status"]["containerStatuses"][0];
            container["restartCount"] != 0 && container["ready"] == true
        }))
    })?;
    Ok(())
}
