//! Jobs whose first action is a lookup and a connection, before the kubelet reports their addresses.

use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_proto::api::PolicyStatus;
use weft_tests::apiserver::objects;
use weft_tests::kubernetes::KubeCluster;
use weft_tests::kubernetes::images::TOOLBOX;
use weft_tests::kubernetes::kubectl::text;
use weft_tests::kubernetes::pods::{self, HTTP_PORT, PodNetns};
use weft_tests::kubernetes::weft::{self, NodeAgent};
use weft_tests::{Result, wait_until};

use super::CLUSTER_TIMEOUT;
use super::domain_names::kubernetes::definition;
use super::kubeadm::{DUAL_STACK, DUAL_STACK_POD_SUBNET, apply_manifest};
use super::service_proxy::wait_for_rollout;

const JOBS: usize = 50;
const DENIED_PORT: u16 = 9000;

fn with_app(app: &str) -> Value {
    json!({"matchLabels": {"app": app}})
}

/// Lets only the Jobs reach `db`, and only pods reach CoreDNS. Separates `vault` from the Jobs.
fn policies() -> [Value; 3] {
    let from = |peer| json!([{"from": [peer]}]);
    let db = json!({"podSelector": with_app("db"), "ingress": from(json!({"podSelector": with_app("job")}))});
    let dns = json!({"podSelector": {}, "ingress": from(json!({"namespaceSelector": {}}))});
    let pods = |app| json!({"pods": {"namespaceSelector": {}, "podSelector": with_app(app)}});
    let vault = json!({
        "tier": "Admin", "priority": 1, "subject": pods("vault"),
        "ingress": [{"action": "Deny", "from": [pods("job")]}],
        "egress": [{"action": "Deny", "to": [pods("job")]}],
    });
    [
        objects::network_policy("default", "db", db),
        objects::network_policy("kube-system", "dns", dns),
        objects::cluster_network_policy("vault", vault),
    ]
}

fn job(number: usize, denied: &PodNetns) -> Value {
    let denied =
        denied.pod.addresses.iter().map(|it| SocketAddr::new(*it, DENIED_PORT).to_string());
    let server = format!("db.default.svc.cluster.local.:{HTTP_PORT}");
    let arguments = Vec::from_iter(["job".to_owned(), server].into_iter().chain(denied));
    let mut spec = pods::spec(&json!({"name": "job", "image": TOOLBOX, "args": arguments}));
    spec["nodeName"] = json!(format!("n{}", 2 + number % 2));
    spec["restartPolicy"] = json!("Never");
    json!({
        "apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"namespace": "default", "name": format!("job{number}")},
        "spec": {"backoffLimit": 0, "template": {"metadata": {"labels": {"app": "job"}}, "spec": spec}},
    })
}

fn start_server(cluster: &KubeCluster, name: &str) -> Result<PodNetns> {
    cluster.kubectl().apply(&[pods::pod(name, pods::spec(&pods::server()), Some("n1"))])?;
    let running = pods::wait_running(cluster, &format!("app={name}"), 1, CLUSTER_TIMEOUT)?;
    PodNetns::attach(cluster, &running[0])
}

fn policy_status(cluster: &KubeCluster) -> Result<PolicyStatus> {
    NodeAgent(cluster.node(1)).request("GET", "/v1/policy", b"")?.json()
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn fifty_jobs_get_the_right_verdict_for_their_first_packets() -> Result {
    let subnet = Some(DUAL_STACK_POD_SUBNET);
    let cluster = KubeCluster::start_with_kubeadm(3, &[weft::image()?], DUAL_STACK, subnet)?;
    let kubectl = cluster.kubectl();
    kubectl.apply(&[definition()])?;
    apply_manifest(&cluster)?;
    cluster.wait_ready(CLUSTER_TIMEOUT)?;
    wait_for_rollout(&cluster, "deployment/coredns")?;
    let ports = json!([{"port": HTTP_PORT}]);
    let service = json!({"ipFamilyPolicy": "RequireDualStack", "ports": ports});
    kubectl.apply(&[pods::service("db", "db", &service)])?;
    let (_db, vault) = (start_server(&cluster, "db")?, start_server(&cluster, "vault")?);
    kubectl.apply(&policies())?;
    wait_until("the policies to be enforced", CLUSTER_TIMEOUT, || {
        let pods = policy_status(&cluster)?.pods;
        Ok(pods.iter().filter(|pod| pod.namespace == "default" && pod.ingress.restricted).count()
            == 2)
    })?;
    let socket = vault.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, DENIED_PORT)))??;

    kubectl.apply(&Vec::from_iter((0..JOBS).map(|number| job(number, &vault))))?;
    // The leases show a pod's addresses before its container starts.
    wait_until("the Jobs to end", 2 * CLUSTER_TIMEOUT, || {
        let mut running = 0;
        for node in &cluster.nodes()[1..] {
            let leases = NodeAgent(node).leases()?.into_iter();
            for lease in leases.filter(|it| it.pod.as_ref().is_some_and(|it| it.contains("/job"))) {
                running += 1;
                lease
                    .addresses
                    .iter()
                    .try_for_each(|it| socket.send_to(b"x", (*it, DENIED_PORT)).map(drop))?;
            }
        }
        let has_ended =
            |pod: &&Value| ["Succeeded", "Failed"].contains(&text(pod, "/status/phase"));
        Ok(running == 0
            && kubectl.items(&["pods", "-l", "app=job"])?.iter().filter(has_ended).count() == JOBS)
    })?;

    let mut times = Vec::new();
    for pod in kubectl.items(&["pods", "-l", "app=job"])? {
        let log = kubectl.run(&["logs", text(&pod, "/metadata/name")])?;
        ensure!(text(&pod, "/status/phase") == "Succeeded", "{log}");
        times.push(log.trim().parse::<u64>()?);
    }
    times.sort_unstable();
    println!(
        "lookup and connections: median {} ms, at most {} ms",
        times[JOBS / 2],
        times[JOBS - 1]
    );
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    ensure!(socket.recv(&mut [0]).is_err(), "a Job has reached the vault");
    let pods = policy_status(&cluster)?.pods;
    let find = |name| pods.iter().find(|pod| pod.name == name).context("no such pod");
    let (db, vault) = (find("db")?, find("vault")?);
    ensure!(db.ingress.refused == 0, "{db:?}");
    ensure!(vault.ingress.refused >= 2 * JOBS as u64 && vault.egress.refused > 0, "{vault:?}");
    Ok(())
}
