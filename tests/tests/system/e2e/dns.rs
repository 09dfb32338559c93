//! Status agrees with a real pod about the real CoreDNS.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_proto::api::canary::{CheckState, PodPath};
use weft_proto::api::{Condition, Reason};
use weft_tests::conditions::find_condition;
use weft_tests::kubernetes::kubectl::text;
use weft_tests::kubernetes::pods::{self, PodNetns};
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, Manifest, NodeAgent};
use weft_tests::kubernetes::{Family, KubeCluster};
use weft_tests::{Result, wait_until};

use super::CLUSTER_TIMEOUT;
use super::dead_node::query;
use super::service_proxy::wait_for_rollout;
use crate::canary::testbed::PARTIAL_LOSS_TIMEOUT;

const DEPLOYMENT: &str = "deployment/coredns";
/// Longer than the canary waits before it reports DNS.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

struct Testbed {
    /// A pod on n1.
    client: PodNetns,
    server: SocketAddr,
    cluster: KubeCluster,
}

impl Testbed {
    fn start() -> Result<Self> {
        let subnet = Some("10.244.0.0/16");
        let cluster = KubeCluster::start_with_kubeadm(2, &[weft::image()?], &[Family::V4], subnet)?;
        Manifest::load(cluster.kubectl())?.apply(cluster.kubectl())?;
        cluster.wait_ready(CLUSTER_TIMEOUT)?;
        let spec = pods::spec(&pods::server());
        cluster.kubectl().apply(&[pods::workload("DaemonSet", "web", None, &spec)])?;
        let web_pods = pods::wait_running(&cluster, "app=web", 2, CLUSTER_TIMEOUT)?;
        let pod = web_pods.iter().find(|pod| pod.node == "n1").context("no pod on n1")?;
        let client = PodNetns::attach(&cluster, pod)?;
        let service = cluster.kubectl().get(&["-n", "kube-system", "service", "kube-dns"])?;
        let server = SocketAddr::new(text(&service, "/spec/clusterIP").parse()?, 53);
        wait_for_rollout(&cluster, DEPLOYMENT)?;
        Ok(Self { client, server, cluster })
    }

    fn kubectl(&self, arguments: &[&str]) -> Result {
        self.cluster.kubectl().run(&[&["-n", "kube-system"], arguments].concat()).map(drop)
    }

    fn resolves(&self) -> Result<bool> {
        self.client.run(|| query(self.server))
    }

    fn find_alarm(&self) -> Result<Option<Condition>> {
        let statuses = self.cluster.nodes().iter().map(|node| NodeAgent(node).status());
        let statuses = statuses.collect::<Result<Vec<_>>>()?;
        Ok(statuses.iter().find_map(|status| find_condition(status, &Reason::PodPathFailing)))
    }

    /// Waits until n1's check has this state, no node reports a failure, and the pod resolves names.
    fn wait_for_working(&self, state: CheckState) -> Result {
        wait_until(&format!("the state {state:?}"), PARTIAL_LOSS_TIMEOUT, || {
            let status = NodeAgent(self.cluster.node(1)).status()?;
            let results = &status.canary.as_ref().context("no canary")?.results;
            ensure!(
                results.iter().any(|it| (it.check.path, it.state) == (PodPath::Dns, state)),
                "{results:?}"
            );
            Ok(self.find_alarm()?.is_none() && self.resolves()?)
        })
        .map(drop)
    }

    /// Waits until n1 names the cause, and a query of the pod fails.
    fn wait_for_failure(&self, cause: &str) -> Result<String> {
        let elapsed = wait_until(cause, PARTIAL_LOSS_TIMEOUT, || {
            let status = NodeAgent(self.cluster.node(1)).status()?;
            let found = find_condition(&status, &Reason::PodPathFailing);
            ensure!(found.as_ref().is_some_and(|it| it.message.contains(cause)), "{found:?}");
            Ok(!self.resolves()?)
        })?;
        Ok(format!("named after {elapsed:.0?}"))
    }

    fn scale_to_zero(&self) -> Result<String> {
        self.kubectl(&["scale", DEPLOYMENT, "--replicas=0"])?;
        let result = self.wait_for_failure("kube-dns has no ready endpoint");
        self.kubectl(&["scale", DEPLOYMENT, "--replicas=2"])?;
        wait_for_rollout(&self.cluster, DEPLOYMENT)?;
        self.wait_for_working(CheckState::Verified)?;
        result
    }

    /// Replaces both pods with ones that have no probes, so that a frozen one stays an endpoint.
    fn restart_without_probes(&self) -> Result<String> {
        let container = json!({"name": "coredns", "livenessProbe": null, "readinessProbe": null});
        let patch = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        self.kubectl(&["patch", DEPLOYMENT, "-p", &patch.to_string()])?;
        let mut alarm = None;
        wait_until("the new pods", CLUSTER_TIMEOUT, || {
            alarm = alarm.take().or(self.find_alarm()?);
            let pods = self.list_dns_pods()?;
            let is_new = |pod: &Value| pod.pointer("/spec/containers/0/readinessProbe").is_none();
            Ok(pods.len() == 2
                && pods.iter().all(|pod| is_new(pod) && text(pod, "/status/phase") == "Running"))
        })?;
        ensure!(alarm.is_none(), "{alarm:?}");
        self.wait_for_working(CheckState::Verified)?;
        Ok("no alarm".to_owned())
    }

    fn list_dns_pods(&self) -> Result<Vec<Value>> {
        self.cluster.kubectl().items(&["-n", "kube-system", "pods", "-l", "k8s-app=kube-dns"])
    }

    fn freeze_one_replica(&self) -> Result<String> {
        let pod = self.list_dns_pods()?.remove(0);
        let node = self.cluster.node(if text(&pod, "/spec/nodeName") == "n1" { 1 } else { 2 });
        let container = text(&pod, "/status/containerStatuses/0/containerID")
            .trim_start_matches("containerd://");
        let signal = |name| {
            node.exec(&["ctr", "--namespace=k8s.io", "task", "kill", "--signal", name, container])
        };
        signal("SIGSTOP")?;
        let result =
            self.wait_for_failure(&format!("the DNS pod at {}", text(&pod, "/status/podIP")));
        signal("SIGCONT")?;
        self.wait_for_working(CheckState::Verified)?;
        result
    }

    /// Without its probes, a CoreDNS that cannot read the API is ready, and answers SERVFAIL.
    fn revoke_permissions(&self) -> Result<String> {
        let bind = |account: &str| {
            let subject =
                json!({"kind": "ServiceAccount", "namespace": "kube-system", "name": account});
            let patch = json!({"subjects": [subject]}).to_string();
            self.kubectl(&[
                "patch",
                "clusterrolebinding/system:coredns",
                "--type=merge",
                "-p",
                &patch,
            ])?;
            // A running CoreDNS answers from its cache.
            self.kubectl(&["rollout", "restart", DEPLOYMENT])?;
            wait_for_rollout(&self.cluster, DEPLOYMENT)
        };
        bind("nobody")?;
        let result =
            self.wait_for_failure("answers SERVFAIL for kubernetes.default.svc.cluster.local");
        bind("coredns")?;
        self.wait_for_working(CheckState::Verified)?;
        result
    }

    /// Restarts n1's kubelet with this `clusterDNS`, and starts a pod there.
    fn set_cluster_dns(&self, server: IpAddr) -> Result {
        let node = self.cluster.node(1);
        let edit = format!("/^clusterDNS:/{{n;s/- .*/- {server}/}}");
        node.exec(&["sed", "-i", &edit, "/var/lib/kubelet/config.yaml"])?;
        node.exec(&["pkill", "-x", "kubelet"])?;
        let name = format!("dns-{}", server.to_string().replace('.', "-"));
        let mut spec = pods::spec(&pods::server());
        spec["nodeName"] = "n1".into();
        self.cluster.kubectl().apply(&[pods::workload("Deployment", &name, Some(1), &spec)])?;
        pods::wait_running(&self.cluster, &format!("app={name}"), 1, CLUSTER_TIMEOUT).map(drop)
    }

    fn misconfigure_kubelet(&mut self) -> Result<String> {
        let (right, wrong) = (self.server, SocketAddr::from(([10, 96, 0, 53], 53)));
        self.set_cluster_dns(wrong.ip())?;
        self.server = wrong;
        let result = self.wait_for_failure(&format!("gives pods the DNS server {}", wrong.ip()));
        self.server = right;
        self.set_cluster_dns(right.ip())?;
        self.wait_for_working(CheckState::Verified)?;
        result
    }

    /// Replaces the Service with one that has its ClusterIP, and then restarts the agents with another setting.
    fn replace_service(&self) -> Result<String> {
        let old = self.cluster.kubectl().get(&["-n", "kube-system", "service", "kube-dns"])?;
        let metadata =
            json!({"namespace": "kube-system", "name": "resolver", "labels": {"app": "resolver"}});
        let new = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": old["spec"]});
        self.kubectl(&["delete", "service", "kube-dns"])?;
        self.cluster.kubectl().apply(&[new])?;
        self.kubectl(&["set", "env", "daemonset/weft", "LEASE_COOLDOWN=31s"])?;
        wait_for_rollout(&self.cluster, "daemonset/weft")?;
        self.wait_for_working(CheckState::Verified)?;
        let start = Instant::now();
        while start.elapsed() < OBSERVATION_PERIOD {
            let alarm = self.find_alarm()?;
            ensure!(alarm.is_none(), "{alarm:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok("no alarm".to_owned())
    }

    fn apply_policy(&self, ingress: &Value) -> Result {
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"namespace": "kube-system", "name": "default-deny"},
            "spec": {"podSelector": {}, "policyTypes": ["Ingress"], "ingress": ingress},
        });
        self.cluster.kubectl().apply(&[policy]).map(drop)
    }

    fn deny_by_default(&self) -> Result<String> {
        self.apply_policy(&json!([]))?;
        let result = self.wait_for_failure("kube-system/default-deny")?;
        let ports = json!([{"protocol": "UDP", "port": 53}]);
        self.apply_policy(&json!([{"from": [{"namespaceSelector": {}}], "ports": ports}]))?;
        self.wait_for_working(CheckState::Untested)?;
        self.apply_policy(&json!([{"ports": ports}]))?;
        self.wait_for_working(CheckState::Verified)?;
        Ok(result)
    }
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn status_names_the_failures_of_coredns() -> Result {
    let mut report = Report::new("The canary and CoreDNS");
    let mut testbed = report.required_step("a cluster with kube-proxy", || {
        let testbed = Testbed::start()?;
        testbed.wait_for_working(CheckState::Verified)?;
        let components = testbed.cluster.describe_versions()?;
        Ok((testbed, components))
    })?;
    report.step("scaled to zero", || testbed.scale_to_zero());
    report.step("a rolling restart", || testbed.restart_without_probes());
    report.step("one of two replicas frozen", || testbed.freeze_one_replica());
    report.step("revoked permissions", || testbed.revoke_permissions());
    report.step("a wrong clusterDNS", || testbed.misconfigure_kubelet());
    report.step("another Service at the same address", || testbed.replace_service());
    report.step("a default-deny policy", || testbed.deny_by_default());
    report.finish()
}
