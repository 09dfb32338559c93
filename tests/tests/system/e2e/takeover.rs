//! Moving in where flannel is, as docs/moving-in.md says: the pods notice nothing.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::api::Health;
use weft_tests::kubernetes::family::joined;
use weft_tests::kubernetes::kubectl::{list, text};
use weft_tests::kubernetes::pods::{self, HTTP, PodNetns, http};
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, AgentOf, Manifest};
use weft_tests::kubernetes::{Family, KubeCluster, KubeNode, flannel, k3s};
use weft_tests::stream::{self, Steady};
use weft_tests::{Result, manifest};

use crate::e2e::queries::Queries;
use crate::e2e::workloads::{self, BULK, Service};
use crate::e2e::{PATIENCE, disruptions, reach};

/// Host port of the pod `ported`.
const PORTED: u16 = 8089;
/// Where a server outside of the cluster listens.
const OUTSIDE: u16 = 9100;

/// Where the runtime looks for CNI files, which decides how weft is installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CniDirectories {
    Default,
    K3s,
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn flannel_is_taken_over() -> Result {
    migrate(CniDirectories::Default)
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn the_commands_for_k3s_work_with_its_directories() -> Result {
    migrate(CniDirectories::K3s)
}

fn migrate(directories: CniDirectories) -> Result {
    let is_k3s = directories == CniDirectories::K3s;
    let mut report =
        Report::new(&format!("migration from flannel, three nodes, {directories:?} directories"));
    let cluster = report.must("a cluster with flannel", || {
        let cluster = KubeCluster::start(3, &[weft::image()?])?;
        let kind = flannel::install(&cluster)?;
        if is_k3s {
            cluster.nodes().iter().try_for_each(k3s::enable_flannel)?;
        }
        cluster.wait_ready(PATIENCE)?;
        workloads::apply(&cluster)?;
        ported(&cluster)?;
        let pods = workloads::wait(&cluster)?;
        let made_of = cluster.made_of()?;
        Ok((cluster, format!("{} pods, {kind}: {made_of}", pods.len() + 1)))
    })?;
    println!("try it: {}", cluster.kubectl().command_line());
    report.must("services and host ports before", || verify_ports(&cluster))?;
    let before = lives(&cluster)?;
    let traffic = report.must("connections", || {
        let traffic = Traffic::start(&cluster)?;
        let count = traffic.flows.len();
        Ok((traffic, format!("{count}, and queries over UDP")))
    })?;
    let kubectl = cluster.kubectl();
    report.must("takeover --check", || {
        if is_k3s { install_for_k3s(&cluster) } else { install(&cluster) }?;
        let mut said = String::new();
        kubectl.wait("agents that say what would happen", PATIENCE, || {
            said = kubectl.weft(&["takeover", "--check"])?;
            Ok(said.matches("can change over").count() == cluster.nodes().len())
        })?;
        let ports = bridged(&cluster)?;
        ensure!(ports.iter().all(|count| *count > 0), "pods have left their bridge: {ports:?}");
        Ok(((), format!("devices on the bridges: {ports:?}")))
    })?;
    let take_over = || {
        let start = Instant::now();
        kubectl.weft(&["takeover", "--all"])?;
        let took = start.elapsed();
        ensure!(bridged(&cluster)? == [0; 3], "left on the bridges: {:?}", bridged(&cluster)?);
        Ok(((), format!("all pods are weft's after {:.0} s", took.as_secs_f64())))
    };
    report.must("takeover --all", take_over)?;
    report.must("services and host ports after the takeover", || verify_ports(&cluster))?;
    report.must("takeover --undo --all", || {
        kubectl.weft(&["takeover", "--undo", "--all"])?;
        let ports = bridged(&cluster)?;
        ensure!(ports.iter().all(|count| *count > 0), "pods are not back: {ports:?}");
        Ok(((), format!("devices on the bridges: {ports:?}")))
    })?;
    report.must("services and host ports after the undo", || verify_ports(&cluster))?;
    report.must("takeover --all, with a policy", || {
        let pods = workloads::attach(&cluster)?;
        kubectl.apply(&[policy()])?;
        let ((), took) = take_over()?;
        // At once: whoever has run the command counts on it.
        let refused = cluster.families().iter().map(|family| refused(&pods, *family));
        let refused = refused.sum::<Result<usize>>()?;
        kubectl.delete(&["networkpolicy", "single"])?;
        weft::wait_counted(&cluster, PATIENCE)?;
        for node in cluster.nodes() {
            let status = AgentOf(node).status()?;
            ensure!(status.health == Health::Ok, "{}: {:?}", node.name(), status.conditions);
        }
        same(&before, &cluster)?;
        Ok(((), format!("{took}; {refused} connections are denied, the others not")))
    })?;
    report.step("reachability", || reach::all(&cluster));
    report.step("new pods", || new_pods(&cluster));
    if is_k3s {
        report.must("containerd switches to the default directories", || {
            cluster.nodes().iter().try_for_each(k3s::disable_flannel)?;
            cluster.wait_ready(PATIENCE)?;
            verify_ports(&cluster)
        })?;
        report.step("new pods after the switch", || new_pods(&cluster));
    }
    report.must("takeover --finish --all", || {
        flannel::uninstall(&cluster)?;
        kubectl.weft(&["takeover", "--finish", "--all"])?;
        cluster.nodes().iter().try_for_each(nothing_left)?;
        weft::wait_ready(&cluster, PATIENCE)?;
        same(&before, &cluster)?;
        Ok(((), "devices, routes, rules and files are gone".to_owned()))
    })?;
    report.step("reachability without flannel", || reach::all(&cluster));
    report.step("the tunnel uses flannel's interface", || verify_uplink(&cluster));
    report.must("the connections", || Ok(((), traffic.stop()?)))?;
    report.finish()
}

fn verify_ports(cluster: &KubeCluster) -> Result<((), String)> {
    Ok(((), reach::services_and_host_ports(cluster)?))
}

/// Verifies with packet counters that a transfer between nodes crosses the second interface.
fn verify_uplink(cluster: &KubeCluster) -> Result<String> {
    const BYTES: usize = 8 << 20;
    let pods = workloads::attach(cluster)?;
    let to = pods.first().context("no pod")?;
    let from = pods.iter().find(|it| it.pod.node != to.pod.node).context("no pod elsewhere")?;
    let counter = format!("/sys/class/net/{}/statistics/tx_bytes", flannel::UPLINK);
    let sent = || -> Result<usize> {
        Ok(cluster.node_named(&from.pod.node)?.exec(&["cat", &counter])?.trim().parse()?)
    };
    for family in cluster.families() {
        let before = sent()?;
        stream::bulk_in(from, to, to.pod.at(*family, BULK)?, None, BYTES)?;
        let counted = sent()? - before;
        ensure!(counted >= BYTES, "{family}: only {counted} bytes left by {}", flannel::UPLINK);
    }
    Ok(format!("{} MiB of each family left by {}", BYTES >> 20, flannel::UPLINK))
}

/// A pod with a host port that a test can listen behind.
fn ported(cluster: &KubeCluster) -> Result {
    let mut container = pods::idle();
    container["ports"] = json!([{"containerPort": BULK, "hostPort": PORTED}]);
    let more = json!({"type": "NodePort", "ports": [{"port": BULK, "targetPort": BULK}]});
    let objects = [
        pods::pod("ported", pods::spec(&container), Some("n2")),
        pods::service("ported", "ported", &more),
    ];
    cluster.kubectl().apply(&objects)?;
    pods::wait_running(cluster, "app=ported", 1, PATIENCE).map(drop)
}

/// Installs weft, which is to wait.
fn install(cluster: &KubeCluster) -> Result {
    let kubectl = cluster.kubectl();
    Manifest::load(kubectl)?
        .env("IPALLOC_RANGE", &joined(cluster.families(), flannel::pod_cidr))?
        .env("UPLINK", flannel::UPLINK)?
        .env("TAKEOVER", "wait")?
        .apply(kubectl)?;
    kubectl.wait("the rollout", PATIENCE, || disruptions::rolled_out(cluster)).map(drop)
}

/// Installs the chart as the manual does for k3s.
fn install_for_k3s(cluster: &KubeCluster) -> Result {
    for node in cluster.nodes() {
        node.exec(&["cp", "-L", &format!("{}/tuning", k3s::BIN_DIR), "/opt/cni/bin/"])?;
    }
    let kubectl = cluster.kubectl();
    let chart = manifest::path("deploy/chart/weft").display().to_string();
    let pod_cidrs = joined(cluster.families(), flannel::pod_cidr).replace(',', "\\,");
    let values = format!(
        "env.IPALLOC_RANGE={pod_cidrs},env.UPLINK={},env.TAKEOVER=wait,cni.k3sFlannel=true",
        flannel::UPLINK
    );
    let namespace = weft::NAMESPACE;
    kubectl.helm(&["install", "weft", &chart, "--namespace", namespace, "--wait", "--set", &values])
}

/// How many devices are ports of each node's bridge.
fn bridged(cluster: &KubeCluster) -> Result<Vec<usize>> {
    let ports = |node: &KubeNode| node.exec(&["ip", "-o", "link", "show", "master", "cni0"]);
    cluster.nodes().iter().map(|node| Ok(ports(node)?.lines().count())).collect()
}

/// By name: uid, addresses, and the containers with their restarts.
fn lives(cluster: &KubeCluster) -> Result<BTreeMap<String, String>> {
    let pods = cluster.kubectl().items(&["pods", "-n", "default"])?;
    let life = |pod: &Value| {
        let containers = list(pod, "/status/containerStatuses").iter();
        let containers =
            containers.map(|it| format!("{} {}", it["containerID"], it["restartCount"]));
        let (uid, containers) = (text(pod, "/metadata/uid"), containers.collect::<Vec<_>>());
        Ok::<_, anyhow::Error>(format!("{uid} {:?} {containers:?}", pods::addresses(pod)?))
    };
    pods.iter().map(|pod| Ok((text(pod, "/metadata/name").to_owned(), life(pod)?))).collect()
}

fn same(before: &BTreeMap<String, String>, cluster: &KubeCluster) -> Result {
    let now = lives(cluster)?;
    for (name, life) in before {
        ensure!(now.get(name) == Some(life), "{name} was {life}, and is {:?}", now.get(name));
    }
    Ok(())
}

/// Connections and queries that last from flannel's last minutes to weft's first.
struct Traffic {
    flows: Vec<(String, Steady)>,
    queries: Queries,
    // Names of the namespaces in use.
    _pods: Vec<PodNetns>,
}

impl Traffic {
    fn start(cluster: &KubeCluster) -> Result<Self> {
        let mut pods = workloads::attach(cluster)?;
        let ported = pods::running(cluster.kubectl(), "app=ported")?;
        pods.push(PodNetns::attach(cluster, ported.first().context("no pod `ported`")?)?);
        let on = |node: &str, app: &str| {
            let found = pods.iter().find(|it| it.pod.node == node && it.pod.name.starts_with(app));
            found.with_context(|| format!("no pod {app} on {node}"))
        };
        let (to, near, far) = (on("n2", "ported")?, on("n2", "web-")?, on("n1", "web-")?);
        let mut flows = Vec::new();
        for &family in cluster.families() {
            let at = to.pod.at(family, BULK)?;
            let service = Service::of(cluster, "ported")?;
            let node =
                |number: usize, port| SocketAddr::new(cluster.node(number).address(family), port);
            let outside = cluster.outside();
            let cluster_ip = service.at(family, BULK)?;
            let ways: [(&str, &Netns, SocketAddr); 8] = [
                ("on one node", near, at),
                ("from another node", far, at),
                ("by cluster IP, on one node", near, cluster_ip),
                ("by cluster IP, from another node", far, cluster_ip),
                ("by the port of its node", outside, node(2, service.node_port()?)),
                ("by the port of another node", outside, node(3, service.node_port()?)),
                ("by its host port", outside, node(2, PORTED)),
                ("from its own node", cluster.node(2).netns(), at),
            ];
            for (what, from, via) in ways {
                let flow = Steady::start_via(from, to, at, via);
                let what = format!("{what} ({family})");
                flows.push((what.clone(), flow.context(what)?));
            }
            let server = SocketAddr::new(family.control_plane(), OUTSIDE);
            flows.push((
                format!("to the outside ({family})"),
                Steady::start_in(far, outside, server)?,
            ));
        }
        let dns = Service::of(cluster, "web")?.at(cluster.families()[0], 53)?;
        let queries = Queries::start(far, dns);
        Ok(Self { flows, queries, _pods: pods })
    }

    fn stop(self) -> Result<String> {
        let (count, mut broken, mut echoed) = (self.flows.len(), Vec::new(), 0);
        for (what, flow) in self.flows {
            match flow.stop() {
                Ok(words) => echoed += words,
                Err(error) => broken.push(format!("{what}: {error:#}")),
            }
        }
        ensure!(broken.is_empty(), "{}", broken.join("; "));
        Ok(format!("none of {count} broke, {echoed} words; {}", self.queries.stop()?))
    }
}

/// Only `peer` may reach `single`, which flannel has made.
fn policy() -> Value {
    let select = |app: &str| json!({"matchLabels": {"app": app}});
    json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "single", "namespace": "default"},
        "spec": {
            "podSelector": select("single"),
            "ingress": [{"from": [{"podSelector": select("peer")}]}],
        },
    })
}

/// How many pods that policy refuses; an error unless these are all that it should.
fn refused(pods: &[PodNetns], family: Family) -> Result<usize> {
    let to = pods.iter().find(|it| it.pod.name.starts_with("single-")).context("no `single`")?;
    let at = to.pod.at(family, HTTP)?;
    let mut refused = 0;
    for from in pods.iter().filter(|it| it.pod.name != to.pod.name) {
        let (allowed, answer) = (from.pod.name.starts_with("peer-"), http(from, at, "/hostname"));
        ensure!(answer.is_ok() == allowed, "{}: {answer:?}", from.pod.name);
        refused += usize::from(!allowed);
    }
    Ok(refused)
}

/// New pods pass through the chained plugin, reach the old pods, and are reached by them.
fn new_pods(cluster: &KubeCluster) -> Result<String> {
    let set = pods::workload("DaemonSet", "new", None, &pods::spec(&pods::server()));
    cluster.kubectl().apply(&[set])?;
    let new = pods::wait_running(cluster, "app=new", cluster.nodes().len(), PATIENCE)?;
    let mut count = 0;
    for (old, new) in
        workloads::attach(cluster)?.iter().flat_map(|a| new.iter().map(move |b| (a, b)))
    {
        let inside = PodNetns::attach(cluster, new)?;
        let (name, expected) = flannel::TUNED_SYSCTL;
        let value = inside.exec(&["sysctl", "-n", name])?;
        ensure!(value.trim() == expected, "the chained plugin did not run for {}", new.name);
        for family in cluster.families() {
            http(old, new.at(*family, HTTP)?, "/hostname")?;
            http(&inside, old.pod.at(*family, HTTP)?, "/hostname")?;
            count += 2;
        }
    }
    cluster.kubectl().delete(&["daemonset", "new"])?;
    pods::wait_gone(cluster, "app=new", PATIENCE)?;
    Ok(format!("{count} requests answered"))
}

/// But for the empty chains that the plugin `portmap` shares among networks.
fn nothing_left(node: &KubeNode) -> Result {
    let dump_state = format!(
        "ip -brief link; ls /etc/cni/net.d {} /var/lib/cni/*; ip route; ip -6 route; \
         iptables-save; ip6tables-save",
        k3s::CONF_DIR
    );
    let said = node.exec(&["sh", "-c", &dump_state])?;
    let words = ["cni0", "cbr0", "flannel", "FLANNEL", "CNI-DN-"];
    let left: Vec<&str> =
        said.lines().filter(|line| words.iter().any(|word| line.contains(word))).collect();
    ensure!(left.is_empty(), "{}: {left:#?}", node.name());
    Ok(())
}
