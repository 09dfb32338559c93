//! Compares weft with the real kube-proxy in nftables mode. They run one after the other, on the
//! same node and against the same real API server.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_lab::http;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::kubernetes::ApiServer;
use weft_tests::kubernetes::binaries::Binaries;
use weft_tests::kubernetes::kubectl::{kubeconfig, text, write_json};
use weft_tests::kubernetes::process::Process;
use weft_tests::ratios::{self, Ratio, Threshold};
use weft_tests::stats::{ms, percentile};
use weft_tests::{Cluster, WAIT_TIMEOUT, wait_until};

use super::testbed::{Testbed, filler_objects, resident_mib};

const SERVICES: u32 = 5000;
const ENDPOINTS_PER_SERVICE: u32 = 10;
const WRITER_THREADS: u32 = 8;
const ENDPOINT_CHANGES: usize = 100;
/// The pause between changes. kube-proxy would delay a change that follows within a second.
const CHANGE_INTERVAL: Duration = Duration::from_millis(1100);
/// The default address of `kubectl proxy`, through which the benchmark writes objects.
const KUBECTL_PROXY_ADDRESS: &str = "127.0.0.1:8001";

pub(super) fn run() -> Result<()> {
    let binaries = Binaries::all()?;
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let outside = cluster.underlay();
    outside.ip("link set lo up\n")?;
    let api = ApiServer::start_in(&outside, cluster.plan.gateway)?;
    let config = api.directory().join("kubeconfig");
    write_json(&config, &kubeconfig(&api.url(), &api.certificate(), &api.token()))?;
    let start = |netns: &Netns, program: &str, arguments: &str| {
        let mut argv = vec![binaries.path(program).display().to_string()];
        argv.extend(arguments.split(' ').map(str::to_owned));
        argv.push(format!("--kubeconfig={}", config.display()));
        Process::start(Some(netns), &api.directory().join(format!("{program}.log")), &argv, &[])
    };
    let _kubectl_proxy = start(&outside, "kubectl", "proxy")?;
    let node = objects::node("n1", cluster.node(1).plan.address);
    wait_until("the Node", WAIT_TIMEOUT, || write(&outside, "POST", &node).map(|()| true))?;
    cluster
        .node_mut(1)
        .spec_mut()
        .env
        .push(("KUBECONFIG".to_owned(), config.display().to_string()));
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let mut testbed = Testbed::new(cluster)?;
    testbed.probe_objects(0).iter().try_for_each(|object| write(&outside, "POST", object))?;
    create_fillers(&outside)?;

    let idle_mib = testbed.agent_mib()?;
    testbed.restart_agent("on")?;
    let weft = measure("weft", &testbed, || Ok(testbed.agent_mib()? - idle_mib))?;
    testbed.restart_agent("force-off")?;
    testbed.cluster.wait_ready()?;
    let arguments = "--proxy-mode=nftables --hostname-override=n1 --cluster-cidr=10.32.0.0/12 --conntrack-max-per-core=0";
    let process = start(&testbed.cluster.node(1).netns(), "kube-proxy", arguments)?;
    let kube_proxy = measure("kube-proxy", &testbed, || resident_mib(process.id()))?;

    let goals = [("ready", 25.0), ("change_p99", 200.0), ("memory", 2.0)];
    let ratios = Vec::from_iter(goals.into_iter().enumerate().map(|(at, (name, goal))| Ratio {
        name: name.to_owned(),
        what: format!("{name}: kube-proxy / weft"),
        rounds: vec![kube_proxy[at] / weft[at]],
        threshold: Threshold::AtLeast(goal),
        slack: 0.5,
    }));
    ratios::print(&ratios);
    ratios::write(
        &ratios::path("services"),
        &ratios,
        &json!({"weft": weft, "kube-proxy": kube_proxy}),
    )
}

/// Measures a proxy that has just been started. Returns the milliseconds until it is ready, the
/// 99th percentile of a change, and its memory in MiB.
fn measure(
    name: &str,
    testbed: &Testbed,
    memory_mib: impl Fn() -> Result<f64>,
) -> Result<[f64; 3]> {
    let ready = ms(testbed.time_until_served_by(0)?);
    println!("{name}: ready after {ready:.0} ms");
    let put = |slice: &Value| write(&testbed.cluster.underlay(), "PUT", slice);
    let changes = testbed.time_changes(ENDPOINT_CHANGES, CHANGE_INTERVAL, put)?;
    let [median, p99] = [50, 99].map(|rank| ms(percentile(&changes, rank)));
    println!("{name}: endpoint change: p50 {median:.1} ms, p99 {p99:.1} ms");
    let memory = memory_mib()?;
    println!("{name}: {memory:.1} MiB of added resident memory");
    Ok([ready, p99, memory])
}

fn create_fillers(netns: &Netns) -> Result<()> {
    println!("creating {SERVICES} Services with {ENDPOINTS_PER_SERVICE} endpoints each");
    let create_share = |first| {
        let indexes = (first..SERVICES).step_by(WRITER_THREADS as usize);
        let mut objects = indexes.flat_map(|index| filler_objects(index, ENDPOINTS_PER_SERVICE));
        objects.try_for_each(|object| write(netns, "POST", &object))
    };
    std::thread::scope(|scope| {
        let threads =
            Vec::from_iter((0..WRITER_THREADS).map(|it| scope.spawn(move || create_share(it))));
        threads.into_iter().try_for_each(|it| it.join().ok().context("a writer panicked")?)
    })
}

/// Creates an object with `POST`, or replaces it with `PUT`.
fn write(netns: &Netns, method: &str, object: &Value) -> Result<()> {
    let collection = match text(object, "/kind") {
        "Node" => "/api/v1/nodes",
        "Service" => "/api/v1/namespaces/default/services",
        _ => "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices",
    };
    let path = if method == "PUT" {
        format!("{collection}/{}", text(object, "/metadata/name"))
    } else {
        collection.to_owned()
    };
    let (address, body) = (KUBECTL_PROXY_ADDRESS.parse()?, object.to_string());
    let response = netns.run(|| http::request(address, method, &path, None, body.as_bytes()))??;
    ensure!(response.is_success(), "{method} {path}: {}", response.text());
    Ok(())
}
