//! A StatefulSet keeps its addresses through a drain and a node's power cut.

use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_tests::Result;
use weft_tests::kubernetes::pods::{self, HTTP_PORT, PodInfo, PodNetns};
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, Manifest};
use weft_tests::kubernetes::{Family, KubeCluster};

use super::CLUSTER_TIMEOUT;
use super::service_proxy::set_env;
use super::workloads::Service;

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute";

/// Returns the granted range of a family, and the addresses of the two replicas.
fn grant(family: Family) -> (&'static str, [&'static str; 2]) {
    match family {
        Family::V4 => ("10.47.255.0/24", ["10.47.255.10", "10.47.255.11"]),
        Family::V6 => ("fd00:32:0:ffff::/120", ["fd00:32:0:ffff::a", "fd00:32:0:ffff::b"]),
    }
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn a_stateful_set_keeps_its_addresses_through_a_drain_and_a_power_cut() -> Result {
    let mut report = Report::new("Fixed addresses");
    let mut cluster = report.required_step("a cluster with weft's service proxy", || {
        let cluster = KubeCluster::start_without_kube_proxy(3, &[weft::image()?])?;
        let server = format!("https://{}", cluster.api(cluster.families()[0]));
        let manifest = Manifest::load(cluster.kubectl())?.with_ranges(&cluster)?;
        let manifest = manifest.env("SERVICE_PROXY", "on")?.env("KUBE_APISERVER", &server)?;
        manifest.apply(cluster.kubectl())?;
        cluster.wait_ready(CLUSTER_TIMEOUT)?;
        let ranges =
            cluster.families().iter().map(|family| format!("default={}", grant(*family).0));
        set_env(&cluster, &format!("FIXED_ADDRESS_RANGES={}", Vec::from_iter(ranges).join(",")))?;
        let components = cluster.describe_versions()?;
        Ok((cluster, components))
    })?;
    report.required_step("a StatefulSet", || Ok(((), deploy(&cluster)?)))?;
    report.step("an address in use", || request_used_address(&cluster));
    report.step("drain", || drain(&cluster));
    report.step("power cut", || cut_power(&mut cluster));
    report.finish()
}

/// Starts the replicas on the workers, and a client on n1, which also has the control plane.
fn deploy(cluster: &KubeCluster) -> Result<String> {
    let kubectl = cluster.kubectl();
    kubectl.run(&["cordon", "n1"])?;
    let mut set = pods::workload("StatefulSet", "db", Some(2), &pods::spec(&pods::server()));
    let addresses = Vec::from_iter(cluster.families().iter().flat_map(|family| grant(*family).1));
    set["spec"]["serviceName"] = json!("db");
    set["spec"]["template"]["metadata"]["annotations"] =
        json!({"weft.io/podIPs": addresses.join(", ")});
    let first_only = json!({"selector": {"statefulset.kubernetes.io/pod-name": "db-0"}});
    let client = pods::pod("client", pods::spec(&pods::idle()), Some("n1"));
    kubectl.apply(&[set, pods::service("first", "db", &first_only), client])?;
    Ok(format!("db-0 is on {}", verify(cluster, "")?.node))
}

/// Waits until both replicas run outside the node `emptied`. Checks that they have their addresses
/// and answer there, and that db-0 answers through its Service. Returns db-0.
fn verify(cluster: &KubeCluster, emptied: &str) -> Result<PodInfo> {
    let mut replicas = Vec::new();
    let moved = cluster.kubectl().wait("both replicas", CLUSTER_TIMEOUT, || {
        replicas = pods::running(cluster.kubectl(), "app=db")?;
        Ok(replicas.len() == 2 && replicas.iter().all(|pod| pod.node != emptied))
    });
    moved.with_context(|| pods::describe_unready(cluster.kubectl(), "app=db"))?;
    let client = pods::wait_running(cluster, "app=client", 1, CLUSTER_TIMEOUT)?;
    let client = PodNetns::attach(cluster, &client[0])?;
    let (service, mut targets) = (Service::fetch(cluster, "first")?, Vec::new());
    for &family in cluster.families() {
        targets.push((service.at(family, 80)?, "db-0"));
        for (pod, address) in replicas.iter().zip(grant(family).1) {
            let at = pod.at(family, HTTP_PORT)?;
            ensure!(at.ip().to_string() == address, "{pod:?}");
            targets.push((at, &pod.name));
        }
    }
    for (at, name) in targets {
        cluster.kubectl().wait(&format!("{name} at {at}"), CLUSTER_TIMEOUT, || {
            Ok(pods::http(&client, at, "/hostname")? == name)
        })?;
    }
    Ok(replicas.swap_remove(0))
}

fn request_used_address(cluster: &KubeCluster) -> Result<String> {
    let (_, [address, _]) = grant(cluster.families()[0]);
    let mut pod = pods::pod("second", pods::spec(&pods::idle()), Some("n1"));
    pod["metadata"]["annotations"] = json!({"weft.io/podIPs": address});
    cluster.kubectl().apply(&[pod])?;
    cluster.kubectl().wait("the pod's Event", CLUSTER_TIMEOUT, || {
        let description = cluster.kubectl().run(&["describe", "pod", "second"])?;
        Ok(description.contains(&format!("{address} is in use by another pod on node")))
    })?;
    cluster.kubectl().delete(&["pod/second"])?;
    Ok("`kubectl describe pod` says why".to_owned())
}

fn drain(cluster: &KubeCluster) -> Result<String> {
    let (from, start) = (verify(cluster, "")?.node, Instant::now());
    cluster.kubectl().run_long(&["drain", &from, "--ignore-daemonsets"])?;
    let to = verify(cluster, &from)?.node;
    let seconds = start.elapsed().as_secs_f64();
    cluster.kubectl().run(&["uncordon", &from])?;
    Ok(format!("from {from} to {to} in {seconds:.1} s"))
}

fn cut_power(cluster: &mut KubeCluster) -> Result<String> {
    let from = verify(cluster, "")?.node;
    let number: usize = from.trim_start_matches('n').parse()?;
    cluster.node(number).cut()?;
    cluster.node_mut(number).power_off()?;
    let start = Instant::now();
    cluster.kubectl().run(&["taint", "node", &from, OUT_OF_SERVICE])?;
    let to = verify(cluster, &from)?.node;
    let seconds = start.elapsed().as_secs_f64();

    cluster.node_mut(number).boot()?;
    cluster.node_mut(number).wait_booted()?;
    cluster.kubectl().run(&["taint", "node", &from, &format!("{OUT_OF_SERVICE}-")])?;
    cluster.wait_ready(CLUSTER_TIMEOUT)?;
    weft::wait_ready(cluster, CLUSTER_TIMEOUT)?;
    weft::wait_counts_match(cluster, CLUSTER_TIMEOUT)?;
    verify(cluster, &from)?;
    Ok(format!("from {from} to {to} in {seconds:.1} s, and {from} is back"))
}
