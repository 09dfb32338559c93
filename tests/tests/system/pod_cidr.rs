//! Without `IPALLOC_RANGE`, a new cluster adopts the pod CIDR of Kubernetes, and an existing one
//! keeps its own.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use ipnet::IpNet;
use serde_json::{Value, json};
use weft_proto::api::Reason;
use weft_tests::apiserver::{Verb, objects};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_condition, wait_healthy};
use weft_tests::previous_cni::{self, PreviousCni};
use weft_tests::{Cluster, Node, Result, wait_until};

const DEFAULT_POD_CIDR: &str = "10.32.0.0/12";
const DUAL_STACK: &str = "10.244.0.0/16,fd00:10:244::/56";

/// Serves kube-proxy's `/configz` on a node's loopback until it is dropped.
struct KubeProxy(Arc<AtomicBool>);

impl KubeProxy {
    fn start(node: &Node, cluster_cidr: &str) -> Result<Self> {
        let listener = node.netns().run(|| TcpListener::bind("127.0.0.1:10249"))??;
        listener.set_nonblocking(true)?;
        let config = json!({ "kubeproxy.config.k8s.io": { "clusterCIDR": cluster_cidr } });
        let stopped = Arc::new(AtomicBool::new(false));
        let proxy = Self(Arc::clone(&stopped));
        std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                let Ok((mut client, _)) = listener.accept() else {
                    std::thread::sleep(Duration::from_millis(10));
                    continue;
                };
                let _ = client.read(&mut [0; 1024]);
                let _ = write!(client, "HTTP/1.0 200 OK\r\n\r\n{config}");
            }
        });
        Ok(proxy)
    }
}

impl Drop for KubeProxy {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn stopped_cluster(nodes: usize) -> Result<Cluster> {
    Cluster::builder().nodes(nodes).kubernetes().range("").stopped().start()
}

fn set_pod_subnet(cluster: &Cluster, pod_subnet: &str) -> Result {
    let yaml = format!("kind: ClusterConfiguration\nnetworking:\n  podSubnet: {pod_subnet}\n");
    let data = [("ClusterConfiguration", yaml.as_str())];
    cluster.api()?.put(&objects::config_map("kube-system", "kubeadm-config", &data)).map(drop)
}

fn set_node_pod_cidrs(cluster: &Cluster, cidrs: &[&str]) -> Result {
    let edited = cluster.api()?.edit("nodes", "", "n1", |node| {
        node["spec"]["podCIDR"] = json!(cidrs[0]);
        node["spec"]["podCIDRs"] = json!(cidrs);
    });
    edited.map(drop)
}

fn start_nodes(cluster: &mut Cluster, numbers: &[usize]) -> Result {
    numbers.iter().try_for_each(|number| cluster.node_mut(*number).start())?;
    cluster.wait_ready().map(drop)
}

/// Checks that pods on these nodes get addresses in `expected` and reach each other.
fn assert_pod_cidr(cluster: &Cluster, numbers: &[usize], expected: &str) -> Result {
    let expected: Vec<IpNet> =
        expected.split(',').map(str::parse).collect::<std::result::Result<_, _>>()?;
    let pods = cluster.add_pods_on(numbers)?;
    for (number, pod) in numbers.iter().zip(&pods) {
        let status = cluster.node(*number).status()?;
        assert_eq!(status.ipam.ranges, expected, "node {number}");
        assert_eq!(find_condition(&status, &Reason::RangeIgnored), None);
        ensure!(expected.iter().any(|cidr| cidr.contains(&pod.address())), "{}", pod.address());
    }
    cluster.assert_reachable(&pods).map(drop)
}

#[test]
fn kubeadms_pod_subnet_is_adopted_and_then_kept() -> Result {
    let mut cluster = stopped_cluster(3)?;
    set_pod_subnet(&cluster, DUAL_STACK)?;
    start_nodes(&mut cluster, &[1, 2])?;
    assert_pod_cidr(&cluster, &[1, 2], DUAL_STACK)?;
    let config: Value = cluster.node(1).request("GET", "/v1/config", b"")?.json()?;
    assert_eq!(config["values"][0]["value"], DUAL_STACK);
    wait_healthy(&cluster.nodes()[..2])?;

    set_pod_subnet(&cluster, "10.100.0.0/16")?;
    start_nodes(&mut cluster, &[3])?;
    cluster.api()?.stop()?;
    cluster.node_mut(1).restart()?;
    cluster.api_mut()?.resume()?;
    assert_pod_cidr(&cluster, &[1, 2, 3], DUAL_STACK)
}

#[test]
fn without_a_pod_cidr_in_kubernetes_the_default_applies() -> Result {
    let mut cluster = stopped_cluster(2)?;
    set_pod_subnet(&cluster, "\"\"")?;
    start_nodes(&mut cluster, &[1, 2])?;
    assert_pod_cidr(&cluster, &[1, 2], DEFAULT_POD_CIDR)
}

/// Node 2 starts while node 1 has claimed the bootstrap but not completed it.
#[test]
fn nodes_that_discover_different_pod_cidrs_agree_on_one() -> Result {
    let mut cluster = stopped_cluster(2)?;
    let _proxies = [
        KubeProxy::start(cluster.node(1), "10.42.0.0/16")?,
        KubeProxy::start(cluster.node(2), "10.44.0.0/16")?,
    ];
    let denial = cluster.api()?.deny(Verb::Update, "configmaps");
    cluster.node_mut(1).start()?;
    cluster.node(1).wait_log(&["agent is up"], CONDITION_TIMEOUT)?;
    cluster.node_mut(2).start()?;
    cluster.node(2).wait_log(&["10.44.0.0/16 from kube-proxy"], CONDITION_TIMEOUT)?;
    cluster.node(2).wait_log(&["agent is up"], CONDITION_TIMEOUT)?;
    cluster.api()?.remove_rule(denial);
    cluster.wait_ready()?;
    assert_pod_cidr(&cluster, &[1, 2], "10.42.0.0/16")
}

#[test]
fn a_first_start_waits_for_kube_proxy_if_the_node_has_a_pod_cidr() -> Result {
    let mut cluster = stopped_cluster(1)?;
    set_node_pod_cidrs(&cluster, &["10.42.0.0/24"])?;
    cluster.node_mut(1).start()?;
    cluster.node(1).wait_log(&["waiting for kube-proxy"], CONDITION_TIMEOUT)?;
    let _proxy = KubeProxy::start(cluster.node(1), "10.42.0.0/16")?;
    cluster.wait_ready()?;
    assert_pod_cidr(&cluster, &[1], "10.42.0.0/16")
}

/// Talos without kube-proxy. The kubelet may publish the static pod after the agent has started.
#[test]
fn a_node_outside_the_default_waits_until_the_controller_manager_shows_the_pod_cidr() -> Result {
    let mut cluster = stopped_cluster(1)?;
    set_node_pod_cidrs(&cluster, &["10.244.1.0/24", "fd00:10:244:1::/64"])?;
    cluster.node_mut(1).start()?;
    let waiting = wait_condition(cluster.node(1), &Reason::ClusterCidr)?;
    ensure!(waiting.message.contains("10.244.1.0/24"), "{waiting:?}");
    cluster.api()?.put(&json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "namespace": "kube-system", "name": "kube-controller-manager-cp",
            "labels": { "component": "kube-controller-manager" },
        },
        "spec": { "hostNetwork": true, "containers": [{
            "name": "main",
            "command": ["kube-controller-manager", format!("--cluster-cidr={DUAL_STACK}")],
        }] },
    }))?;
    cluster.wait_ready()?;
    assert_pod_cidr(&cluster, &[1], DUAL_STACK)
}

/// The default has no IPv6. A kube-proxy without `clusterCIDR` does not end the wait.
#[test]
fn a_node_outside_the_default_waits_for_ipalloc_range() -> Result {
    let mut cluster = stopped_cluster(1)?;
    set_node_pod_cidrs(&cluster, &["10.42.1.0/24", "fd00:10:244:1::/64"])?;
    let _proxy = KubeProxy::start(cluster.node(1), "")?;
    cluster.node_mut(1).start()?;
    let waiting = wait_condition(cluster.node(1), &Reason::ClusterCidr)?;
    ensure!(waiting.hint.starts_with("set IPALLOC_RANGE"), "{waiting:?}");
    let chosen = "10.42.0.0/16,fd00:10:244::/56";
    cluster.node_mut(1).terminate()?;
    chosen.clone_into(&mut cluster.node_mut(1).spec_mut().range);
    start_nodes(&mut cluster, &[1])?;
    assert_pod_cidr(&cluster, &[1], chosen)
}

/// On k3s, the default pod CIDR contains the Service CIDR.
#[test]
fn a_start_that_the_default_blocks_continues_once_kube_proxy_answers() -> Result {
    let mut cluster = stopped_cluster(1)?;
    cluster.api()?.put(&objects::service_cidr(&["10.43.0.0/16"]))?;
    cluster.node_mut(1).start()?;
    wait_condition(cluster.node(1), &Reason::ServiceOverlap)?;
    let _proxy = KubeProxy::start(cluster.node(1), "10.42.0.0/16")?;
    cluster.wait_ready()?;
    assert_pod_cidr(&cluster, &[1], "10.42.0.0/16")
}

#[test]
fn an_api_server_outage_does_not_select_the_default() -> Result {
    let mut cluster = stopped_cluster(1)?;
    set_pod_subnet(&cluster, "10.244.0.0/16")?;
    cluster.api()?.stop()?;
    cluster.node_mut(1).start()?;
    wait_condition(cluster.node(1), &Reason::KubernetesAway)?;
    cluster.api_mut()?.resume()?;
    cluster.wait_ready()?;
    assert_pod_cidr(&cluster, &[1], "10.244.0.0/16")
}

/// Earlier versions write the ConfigMap without the key `pod-cidrs`.
#[test]
fn a_cluster_of_an_earlier_version_keeps_its_pod_cidr() -> Result {
    for (configured, expected) in [("", DEFAULT_POD_CIDR), ("10.50.0.0/16", "10.50.0.0/16")] {
        let mut cluster = stopped_cluster(2)?;
        configured.clone_into(&mut cluster.node_mut(1).spec_mut().range);
        start_nodes(&mut cluster, &[1])?;
        wait_until("the pod CIDR to be recorded", CONDITION_TIMEOUT, || {
            let map = cluster.api()?.get("configmaps", "kube-system", "weft")?;
            Ok(map.context("no ConfigMap")?["data"]["pod-cidrs"] == expected)
        })?;
        cluster.node_mut(1).terminate()?;
        cluster.api()?.edit("configmaps", "kube-system", "weft", |map| {
            map["data"].as_object_mut().map(|data| data.remove("pod-cidrs"));
        })?;
        set_pod_subnet(&cluster, "10.244.0.0/16")?;
        cluster.node_mut(2).start()?;
        cluster.node(2).wait_log(&[DEFAULT_POD_CIDR, "from ConfigMap weft"], CONDITION_TIMEOUT)?;
        cluster.node_mut(1).spec_mut().range.clear();
        start_nodes(&mut cluster, &[1])?;
        assert_pod_cidr(&cluster, &[1, 2], expected)?;
    }
    Ok(())
}

#[test]
fn a_takeover_adopts_flannels_network_despite_a_leftover_weave_bridge() -> Result {
    let network = PreviousCni::Flannel;
    let builder = Cluster::builder().nodes(2).kubernetes().range(network.range());
    let mut cluster = builder.env("TAKEOVER", "on").env("IPALLOC_RANGE", "").stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, network, 1)?;
    assert_ne!(network.range(), DEFAULT_POD_CIDR);
    for node in [1, 2] {
        cluster.node(node).exec(&["ip", "link", "add", "weave", "type", "bridge"])?;
    }
    let net_conf = json!({ "Network": network.range() }).to_string();
    let api = cluster.api()?;
    api.put(&objects::namespace("kube-flannel", &[]))?;
    api.put(&objects::config_map(
        "kube-flannel",
        "kube-flannel-cfg",
        &[("net-conf.json", &net_conf)],
    ))?;
    start_nodes(&mut cluster, &[1, 2])?;
    assert_pod_cidr(&cluster, &[1, 2], network.range())?;
    cluster.node(1).add_pod()?.wait_ping(old.pods[1].address, CONDITION_TIMEOUT).map(drop)
}
