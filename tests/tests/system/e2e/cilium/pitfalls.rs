//! Situations after a change of the CNI plugin that users of other products have reported.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use anyhow::ensure;
use serde_json::{Value, json};
use weft_proto::api::{Health, Reason};
use weft_tests::Result;
use weft_tests::kubernetes::pods::{self, HTTP_PORT, PodInfo, PodNetns};
use weft_tests::kubernetes::{Family, KubeCluster};

use super::imitation::{self, CONFLIST};
use crate::e2e::CLUSTER_TIMEOUT;
use crate::e2e::full_stack::wait_full_stack;
use crate::e2e::load_balancer::spare_addresses;
use crate::e2e::service_proxy::wait_nodes;

/// The last byte of the LoadBalancer IP that the gateway's Services share.
const ADDRESS_HOST: u8 = 206;
const GATEWAY_PORTS: [u16; 2] = [80, 443];

/// A third plugin's file remains on n1, and a Multus that delegates to Cilium on n2. On n3, Cilium has
/// run again and renamed weft's file, and a package upgrade has deleted the plugin.
pub(super) fn check_cni_files(cluster: &KubeCluster) -> Result<String> {
    let cilium = imitation::network();
    let calico = json!({"cniVersion": "0.3.1", "name": "calico", "plugins": [{"type": "calico"}]});
    let multus =
        json!({"cniVersion": "0.3.1", "name": "multus", "type": "multus", "delegates": [cilium]});
    let leftovers = [
        (cluster.node(1).file("etc/cni/net.d/10-calico.conflist"), calico),
        (cluster.node(2).file("etc/cni/net.d/00-multus.conf"), multus),
    ];
    for (path, content) in &leftovers {
        fs::write(path, content.to_string())?;
    }
    let node3 = cluster.node(3);
    let conflist = node3.file("etc/cni/net.d/10-weft.conflist");
    let plugin = node3.file("opt/cni/bin/weft");
    fs::write(node3.file(CONFLIST), cilium.to_string())?;
    fs::rename(&conflist, conflist.with_extension("conflist.cilium_bak"))?;
    fs::remove_file(&plugin)?;
    wait_nodes(cluster, "CniNotFirst, or the restored files", |node, status| {
        let is_reported = status.conditions.iter().any(|it| it.reason == Reason::CniNotFirst);
        Ok(match node.name() {
            "n3" => {
                conflist.exists()
                    && plugin.exists()
                    && !node.file(CONFLIST).exists()
                    && !is_reported
            }
            _ => is_reported && status.health == Health::Broken,
        })
    })?;
    leftovers.iter().try_for_each(|(path, _)| fs::remove_file(path))?;
    wait_full_stack(cluster)?;
    Ok("leftovers are reported, and weft's own files are restored".to_owned())
}

/// Two Services like a gateway controller's share an address, repeat it in `externalIPs`, and have
/// `externalTrafficPolicy: Local`. All nodes have the label that Talos gives to the control plane.
pub(super) fn check_gateway_services(cluster: &KubeCluster) -> Result<String> {
    let kubectl = cluster.kubectl();
    let label = "node.kubernetes.io/exclude-from-external-load-balancers=";
    kubectl.run(&["label", "nodes", "--all", label])?;
    let address = spare_addresses(cluster, ADDRESS_HOST)[0];
    kubectl.apply(&GATEWAY_PORTS.map(|port| gateway_service(address, port)))?;
    let client = PodNetns::attach(cluster, &start_pod(cluster, "client", "n1")?)?;
    for node in ["n2", "n3"] {
        start_pod(cluster, "gateway", node)?;
        for target in GATEWAY_PORTS.map(|port| SocketAddr::new(address, port)) {
            kubectl.wait(&format!("{target} with its pod on {node}"), CLUSTER_TIMEOUT, || {
                let seen: SocketAddr =
                    pods::http(cluster.outside(), target, "/clientip")?.parse()?;
                ensure!(seen.ip() == Family::V4.control_plane(), "the pod sees {seen}");
                pods::http(&client, target, "/hostname")?;
                pods::http(cluster.node(1).netns(), target, "/hostname")?;
                Ok(true)
            })?;
        }
        kubectl.run_long(&["delete", "deployment/gateway", "--cascade=foreground"])?;
    }
    Ok(format!("{address} answers outside, in a pod and on a node, also after its pod has moved"))
}

fn gateway_service(address: IpAddr, port: u16) -> Value {
    let spec = json!({
        "type": "LoadBalancer", "externalTrafficPolicy": "Local", "externalIPs": [address],
        "ipFamilyPolicy": "SingleStack", "ports": [{"port": port, "targetPort": HTTP_PORT}],
    });
    let mut service = pods::service(&format!("gateway-{port}"), "gateway", &spec);
    service["metadata"]["annotations"] =
        json!({"lbipam.cilium.io/ips": address, "lbipam.cilium.io/sharing-key": "gateway"});
    service
}

fn start_pod(cluster: &KubeCluster, name: &str, node: &str) -> Result<PodInfo> {
    let mut spec = pods::spec(&pods::server());
    spec["nodeName"] = json!(node);
    cluster.kubectl().apply(&[pods::workload("Deployment", name, Some(1), &spec)])?;
    Ok(pods::wait_running(cluster, &format!("app={name}"), 1, CLUSTER_TIMEOUT)?.remove(0))
}
