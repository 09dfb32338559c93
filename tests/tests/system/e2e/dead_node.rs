//! How long Services and CoreDNS keep failing after a node's power cut, with kube-proxy and with weft's
//! proxy.

use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;
use weft_lab::eintr::retry_on_eintr;
use weft_tests::Result;
use weft_tests::kubernetes::kubectl::text;
use weft_tests::kubernetes::pods::{self, PodNetns};
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, Manifest, NodeAgent};
use weft_tests::kubernetes::{Family, KubeCluster};

use super::service_proxy::{set_env, wait_for_rollout, wait_nodes};
use super::workloads::Service;
use super::{CLUSTER_TIMEOUT, is_short};

/// The node that loses power. The control plane is on n1.
const VICTIM: usize = 3;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(20);
/// Shorter than the first retransmission of a SYN, so that every lost packet is a failure.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(900);
/// An outage has ended when no attempt has failed for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(8);
/// A query for the A record of `kubernetes.default.svc.cluster.local`.
const DNS_QUERY: &[u8] = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\
    \x0akubernetes\x07default\x03svc\x07cluster\x05local\0\0\x01\0\x01";

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn services_and_coredns_recover_from_a_power_cut() -> Result {
    let mut report = Report::new("Power cut of a node with Service endpoints");
    let mut cluster = report.required_step("a cluster with kube-proxy", || {
        let subnet = Some("10.244.0.0/16");
        let cluster = KubeCluster::start_with_kubeadm(3, &[weft::image()?], &[Family::V4], subnet)?;
        Manifest::load(cluster.kubectl())?.apply(cluster.kubectl())?;
        cluster.wait_ready(CLUSTER_TIMEOUT)?;
        let spec = pods::spec(&pods::server());
        cluster.kubectl().apply(&[pods::workload("DaemonSet", "web", None, &spec)])?;
        place_coredns(&cluster)?;
        let components = cluster.describe_versions()?;
        Ok((cluster, components))
    })?;
    report.step("kube-proxy", || cut_power(&mut cluster, false));
    report.required_step("replace kube-proxy", || {
        let server = cluster.api(Family::V4);
        set_env(&cluster, &format!("SERVICE_PROXY=on KUBE_APISERVER=https://{server}"))?;
        cluster.kubectl().run(&["-n", "kube-system", "delete", "daemonset", "kube-proxy"])?;
        Ok(((), "SERVICE_PROXY=on".to_owned()))
    })?;
    for round in 1..=if is_short() { 3 } else { 5 } {
        report.step(&format!("weft, round {round}"), || cut_power(&mut cluster, true));
    }
    report.finish()
}

/// Puts one CoreDNS pod on n2, and one on n3.
pub(super) fn place_coredns(cluster: &KubeCluster) -> Result {
    const HOSTNAME: &str = "kubernetes.io/hostname";
    let on_workers = json!({"key": HOSTNAME, "operator": "NotIn", "values": ["n1"]});
    let apart =
        json!({"labelSelector": {"matchLabels": {"placed": "apart"}}, "topologyKey": HOSTNAME});
    let patch = json!({"spec": {"template": {
        "metadata": {"labels": {"placed": "apart"}},
        "spec": {"affinity": {
            "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [{"matchExpressions": [on_workers]}],
            }},
            "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]},
        }},
    }}});
    cluster.kubectl().run(&[
        "-n",
        "kube-system",
        "patch",
        "deployment/coredns",
        "-p",
        &patch.to_string(),
    ])?;
    wait_for_rollout(cluster, "deployment/coredns")
}

fn connect(to: SocketAddr) -> bool {
    TcpStream::connect_timeout(&to, ATTEMPT_TIMEOUT).is_ok()
}

pub(super) fn query(to: SocketAddr) -> bool {
    let exchange = || {
        let (socket, mut response) = (UdpSocket::bind("0.0.0.0:0")?, [0; 512]);
        socket.set_read_timeout(Some(ATTEMPT_TIMEOUT))?;
        socket.send_to(DNS_QUERY, to)?;
        retry_on_eintr(|| socket.recv(&mut response)).map(|_| response)
    };
    // Byte 7 is the low byte of the number of answers.
    exchange().is_ok_and(|response| response[7] == 1)
}

/// Starts attempts at a fixed rate until none has failed for [`QUIET_PERIOD`]. Returns when the last
/// failed one began. The threads of the attempts inherit the caller's network namespace.
pub(super) fn find_last_failure(
    attempt: fn(SocketAddr) -> bool,
    to: SocketAddr,
) -> Result<Option<Instant>> {
    let (start, mut last_failure) = (Instant::now(), None);
    let (failures, failed) = std::sync::mpsc::channel();
    while last_failure.unwrap_or(start).elapsed() < QUIET_PERIOD {
        ensure!(start.elapsed() < CLUSTER_TIMEOUT, "{to} keeps failing");
        let (failures, began) = (failures.clone(), Instant::now());
        std::thread::spawn(move || attempt(to) || failures.send(began).is_ok());
        std::thread::sleep(ATTEMPT_INTERVAL);
        last_failure = failed.try_iter().chain(last_failure).max();
    }
    Ok(last_failure)
}

/// Cuts the power of the victim, measures the outage from a pod on n1, and boots the victim again.
fn cut_power(cluster: &mut KubeCluster, is_weft: bool) -> Result<String> {
    let web_pods = pods::wait_running(cluster, "app=web", 3, CLUSTER_TIMEOUT)?;
    let pod = web_pods.iter().find(|pod| pod.node == "n1").context("no pod on n1")?;
    let client = PodNetns::attach(cluster, pod)?;
    let kube_dns = cluster.kubectl().get(&["-n", "kube-system", "service", "kube-dns"])?;
    let dns = SocketAddr::new(text(&kube_dns, "/spec/clusterIP").parse()?, 53);
    // Each round gets a new cluster IP. kube-proxy leaves the conntrack entries of failed handshakes
    // behind, and a later connection from the same port would follow them.
    cluster.kubectl().apply(&[pods::service("web", "web", &json!({}))])?;
    let web = Service::fetch(cluster, "web")?.at(Family::V4, 80)?;
    // The API server, three web pods, and two CoreDNS pods with three ports each.
    let has_all = |status: &weft_proto::api::services::ServiceProxyStatus| status.endpoints == 10;
    wait_nodes(cluster, "all endpoints", |_, status| {
        Ok(status.services.as_ref().is_none_or(has_all))
    })?;
    let measure = || {
        std::thread::scope(|scope| {
            let client = &client;
            let run =
                |attempt, to| scope.spawn(move || client.run(|| find_last_failure(attempt, to))?);
            let threads = [run(connect as fn(SocketAddr) -> bool, web), run(query, dns)];
            threads.map(|thread| thread.join().ok().context("the client panicked")?)
        })
    };
    for result in measure() {
        result.context("before the power cut")?;
    }

    // The link goes first, because killing the node's processes would send resets.
    cluster.node(VICTIM).cut()?;
    let cut_at = Instant::now();
    let (powered_off, last_failures) = std::thread::scope(|scope| {
        let clients = scope.spawn(measure);
        (cluster.node_mut(VICTIM).power_off(), clients.join())
    });
    powered_off?;
    let [connections, queries] = last_failures.ok().context("the clients panicked")?;
    let seconds = |last: Option<Instant>| {
        last.map(|at| (at - cut_at).as_secs_f64()).context("nothing failed")
    };
    let (connections, queries) = (seconds(connections?)?, seconds(queries?)?);
    if is_weft {
        let status = NodeAgent(cluster.node(1)).status()?.services.context("no proxy")?;
        ensure!(status.skipped_endpoints == 4, "{status:?}");
    }
    cluster.kubectl().delete(&["service/web"])?;
    cluster.node_mut(VICTIM).boot()?;
    cluster.node_mut(VICTIM).wait_booted()?;
    cluster.wait_ready(CLUSTER_TIMEOUT)?;
    wait_for_rollout(cluster, "deployment/coredns")?;
    Ok(format!("connections fail for {connections:.1} s, DNS queries for {queries:.1} s"))
}
