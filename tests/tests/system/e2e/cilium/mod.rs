//! The commands of `docs/cilium.md`, on a cluster without kube-proxy that runs an imitation of Cilium.

mod imitation;
mod obstacles;
mod pitfalls;

use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_proto::api::Reason;
use weft_tests::Result;
use weft_tests::kubernetes::kubectl::{list, text};
use weft_tests::kubernetes::pods::{self, HTTP_PORT};
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, Manifest};
use weft_tests::kubernetes::{Family, KubeCluster};

use self::imitation::{CONFLIST, TAINT, add_service_rule};
use super::full_stack::{Checkout, commands_under, wait_full_stack};
use super::kubeadm::wait_for_all_pods;
use super::load_balancer::spare_addresses;
use super::service_proxy::wait_nodes;
use super::workloads::Service;
use super::{CLUSTER_TIMEOUT, agent_log_tails};

const PAGE: &str = "docs/cilium.md";
const EDITED_FILES: &[&str] = &["examples/cilium/values.yaml", "examples/cilium/pools.yaml"];
/// The last byte of the LoadBalancer IP. It is not the pool's first, which weft would assign anyway.
const ADDRESS_HOST: u8 = 205;

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn the_guide_replaces_an_imitation_of_cilium() -> Result {
    let mut report = Report::new("Replace Cilium");
    let mut cluster =
        report.required_step("kubeadm without kube-proxy, and the imitation", || {
            let cluster = KubeCluster::start_with_kubeadm_without_kube_proxy(3, &[weft::image()?])?;
            imitation::install(&cluster)?;
            start_shop(&cluster)?;
            let components = cluster.describe_versions()?;
            Ok((cluster, components))
        })?;
    let mut switch = commands_under(PAGE, "Switch")?;
    let reboot_at = switch.iter().position(|command| command.ends_with("status daemonset/weft"));
    let checks = switch.split_off(reboot_at.context("no command waits for weft")?);

    report.step("preflight names the objects that need Cilium", || obstacles::check(&cluster));
    follow_all(&mut report, &cluster, &commands_under(PAGE, "Prepare")?)?;
    report.required_step("Cilium's taint, on one node", || {
        Ok(((), imitation::taint(&cluster, "n2")?))
    })?;
    let outage_start = Instant::now();
    follow_all(&mut report, &cluster, &switch)?;
    report.required_step("the agents wait", || {
        wait_nodes(&cluster, "RangeOverlap", |_, status| {
            Ok(status.conditions.iter().any(|it| it.reason == Reason::RangeOverlap))
        })?;
        for node in cluster.nodes() {
            ensure!(node.file(CONFLIST).exists(), "{} has lost {CONFLIST}", node.name());
        }
        Ok(((), "RangeOverlap, and Cilium has left its file".to_owned()))
    })?;
    report.required_step("reboot", || {
        reboot(&mut cluster)?;
        let waited = wait_for_shop(&cluster).with_context(|| agent_log_tails(&cluster))?;
        Ok(((), format!("{waited}, after an outage of {:.0?}", outage_start.elapsed())))
    })?;
    report.required_step("all pods, and healthy nodes", || {
        wait_full_stack(&cluster)?;
        Ok(((), format!("{} pods", wait_for_all_pods(&cluster)?)))
    })?;
    follow_all(&mut report, &cluster, &checks)?;
    report.step("a ClusterIP, whose stale rule is gone", || {
        let shop = Service::fetch(&cluster, "shop")?.at(Family::V4, 80)?;
        pods::http(cluster.node(1).netns(), shop, "/hostname")
    });
    follow_all(&mut report, &cluster, &commands_under(PAGE, "Clean up")?)?;
    report.step("leftover and missing CNI files", || pitfalls::check_cni_files(&cluster));
    report.step("a gateway's Services", || pitfalls::check_gateway_services(&cluster));
    report.finish()
}

fn follow_all(report: &mut Report, cluster: &KubeCluster, commands: &[String]) -> Result {
    let checkout = Checkout::create(cluster, EDITED_FILES)?;
    for command in commands {
        let name =
            Vec::from_iter(command.replace(" -n kube-system", "").split(' ').take(3)).join(" ");
        // No later step depends on the result of a check.
        if command.starts_with("kubectl weft") {
            report.step(&name, || follow(cluster, &checkout, command));
        } else {
            report.required_step(&name, || Ok(((), follow(cluster, &checkout, command)?)))?;
        }
    }
    Ok(())
}

/// Runs one command, and checks the failures that the guide announces.
fn follow(cluster: &KubeCluster, checkout: &Checkout<'_>, command: &str) -> Result<String> {
    match Vec::from_iter(command.split(' '))[..] {
        ["kubectl", "weft", "preflight", ..] => {
            let output = fail_preflight(cluster, checkout, command)?;
            println!("{output}");
            let announced = [
                "05-cilium.conflist",
                "10.244.0.0/24",
                "keep the pod CIDR",
                "CiliumNetworkPolicy default/shop",
            ];
            ensure!(!output.contains("depend on Cilium"), "{output}");
            ensure!(announced.iter().all(|cause| output.contains(cause)), "{output}");
            Ok(format!("fails with {announced:?}"))
        }
        ["kubectl", "taint", ..] => {
            let output = checkout.run(&format!("! {command} 2>&1"))?;
            ensure!(output.contains("not found"), "{output}");
            for node in cluster.kubectl().items(&["nodes"])? {
                ensure!(list(&node, "/spec/taints").iter().all(|it| it["key"] != TAINT), "{node}");
            }
            Ok("no node has the taint".to_owned())
        }
        _ => Ok(checkout.run(command)?.lines().last().unwrap_or_default().to_owned()),
    }
}

/// Runs a `preflight` command that must fail, with weft's image for `IMAGE`. Returns its output.
fn fail_preflight(cluster: &KubeCluster, checkout: &Checkout<'_>, command: &str) -> Result<String> {
    let mut manifest = Manifest::load(cluster.kubectl())?;
    let image = text(manifest.daemonset_mut()?, "/spec/template/spec/containers/0/image");
    checkout.run(&format!("! {}", command.replace("IMAGE", image)))
}

/// Reboots the control plane node, and then the others.
fn reboot(cluster: &mut KubeCluster) -> Result {
    for numbers in [1..=1, 2..=3] {
        numbers.clone().try_for_each(|number| cluster.node_mut(number).reboot())?;
        for number in numbers {
            cluster.node_mut(number).wait_booted()?;
        }
        let kubectl = cluster.kubectl();
        kubectl.wait("the API server", CLUSTER_TIMEOUT, || cluster.ready().map(|_| true))?;
    }
    Ok(())
}

fn shop_address(cluster: &KubeCluster) -> IpAddr {
    spare_addresses(cluster, ADDRESS_HOST)[0]
}

fn wait_for_shop(cluster: &KubeCluster) -> Result<String> {
    let address = SocketAddr::new(shop_address(cluster), 80);
    cluster.kubectl().wait("the LoadBalancer IP", CLUSTER_TIMEOUT, || {
        let client: SocketAddr = pods::http(cluster.outside(), address, "/clientip")?.parse()?;
        ensure!(client.ip() == Family::V4.control_plane(), "the pod sees {client}");
        Ok(true)
    })?;
    Ok(format!("{address} answers"))
}

/// Starts a pod behind a Service that has Cilium's class, an address and a policy.
fn start_shop(cluster: &KubeCluster) -> Result {
    let kubectl = cluster.kubectl();
    let spec = json!({"type": "LoadBalancer", "loadBalancerClass": "io.cilium/l2-announcer"});
    kubectl.apply(&[
        pods::workload("Deployment", "shop", Some(1), &pods::spec(&pods::server())),
        pods::service("shop", "shop", &spec),
        json!({
            "apiVersion": "cilium.io/v2", "kind": "CiliumNetworkPolicy",
            "metadata": {"name": "shop", "namespace": "default"},
            "spec": {"endpointSelector": {}, "ingress": [{"fromEntities": ["all"]}]},
        }),
    ])?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": shop_address(cluster)}]}}});
    kubectl.run(&["patch", "service/shop", "--subresource=status", "-p", &status.to_string()])?;
    let shop = pods::wait_running(cluster, "app=shop", 1, CLUSTER_TIMEOUT)?.remove(0);
    let cluster_ip = Service::fetch(cluster, "shop")?.at(Family::V4, 80)?;
    for node in cluster.nodes() {
        add_service_rule(node, cluster_ip.ip(), shop.at(Family::V4, HTTP_PORT)?)?;
    }
    pods::http(cluster.node(1).netns(), cluster_ip, "/hostname")?;
    wait_for_all_pods(cluster).map(drop)
}
