//! Measures one real agent with the pods, policies and Services of a large cluster, while pods change.
//!
//! Each workload has 15 pods, a Service and a policy, and each namespace has ten workloads.

use std::net::{IpAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_lab::topology::PodPlan;
use weft_tests::apiserver::{ApiServer, objects};
use weft_tests::stats::{ms, percentile, process_cpu_ticks};
use weft_tests::{Cluster, Pod};

use super::testbed::{Testbed, filler_address, filler_objects, poll_until};
use crate::scale::agents::memory_mib;

const WORKLOAD_COUNTS: [u32; 2] = [1000, 10_000];
const REPLICAS: u32 = 15;
const LOCAL_PODS: u32 = 100;
const CHURN_INTERVAL: Duration = Duration::from_millis(10);
const CPU_WINDOW: Duration = Duration::from_secs(30);
/// An even number, so that each series of changes ends in its initial state.
const CHANGES: usize = 60;
const CHANGE_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn run() -> Result<()> {
    let [small, large] = WORKLOAD_COUNTS.map(measure);
    println!("median time in the large cluster / in the small one");
    for ((name, small), (_, large)) in small?.into_iter().zip(large?) {
        println!(
            "  {name}: {:.2}",
            percentile(&large, 50).div_duration_f64(percentile(&small, 50))
        );
    }
    Ok(())
}

fn namespace_of(workload: u32) -> String {
    format!("space-{}", workload / 10)
}

fn pod_of(workload: u32, name: &str, node: &str) -> objects::PodObject {
    objects::pod(&namespace_of(workload), name)
        .label("app", &format!("app-{}", workload % 10))
        .label("app.kubernetes.io/instance", &format!("instance-{workload}"))
        .label("app.kubernetes.io/managed-by", "Helm")
        .label("pod-template-hash", &format!("{workload:09x}"))
        .port("http", 8080, "TCP")
        .node(node)
}

fn remote_pod(number: u32, address: IpAddr) -> Value {
    let (name, node) = (format!("pod-{number}"), format!("node-{}", number % 500));
    pod_of(number / REPLICAS, &name, &node).running(&[address]).build()
}

/// Admits the workload's namespace, and one workload in each namespace of a team. That is a
/// hundredth of all pods.
fn policy_of(workload: u32) -> Value {
    let app = |number: u32| json!({"matchLabels": {"app": format!("app-{}", number % 10)}});
    let team = json!({"matchLabels": {"team": (workload / 10 % 10).to_string()}});
    let clients = json!([{"podSelector": {}}, {"namespaceSelector": team, "podSelector": app(0)}]);
    let spec = json!({
        "podSelector": app(workload),
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": clients, "ports": [{"port": "http"}]}],
        "egress": [{"to": [{"podSelector": app(workload + 1)}], "ports": [{"port": 8080}]}],
    });
    objects::network_policy(&namespace_of(workload), &format!("policy-{workload}"), spec)
}

fn create_workload(api: &ApiServer, workload: u32) -> Result<()> {
    let team = (workload / 10 % 10).to_string();
    api.put(&objects::namespace(&namespace_of(workload), &[("team", &team)]))?;
    api.put(&policy_of(workload))?;
    let numbers = workload * REPLICAS..(workload + 1) * REPLICAS;
    let pods = numbers.map(|number| remote_pod(number, filler_address(number)));
    pods.chain(filler_objects(workload, REPLICAS)).try_for_each(|it| api.put(&it).map(drop))
}

/// Gives a pod a new address every [`CHURN_INTERVAL`], and updates its EndpointSlice.
fn churn(api: &ApiServer, workloads: u32, is_done: &AtomicBool) -> Result<()> {
    /// A prime, so that all workloads take turns.
    const STRIDE: u32 = 7919;
    let start = Instant::now();
    for step in (0..).take_while(|_| !is_done.load(Relaxed)) {
        let workload = step % workloads * STRIDE % workloads;
        let address = filler_address(workloads * REPLICAS + step);
        let [_, mut slice] = filler_objects(workload, REPLICAS);
        slice["endpoints"][0]["addresses"] = json!([address]);
        api.put(&remote_pod(workload * REPLICAS, address))?;
        api.put(&slice)?;
        std::thread::sleep((CHURN_INTERVAL * step).saturating_sub(start.elapsed()));
    }
    Ok(())
}

/// Starts a local pod of the workload, and returns the time of its CNI ADD.
fn start_pod(cluster: &Cluster, workload: u32) -> Result<(Pod, Duration)> {
    let (api, node) = (cluster.api()?, cluster.node(1));
    let plan = PodPlan { namespace: namespace_of(workload), ..node.sandbox()? };
    api.put(&pod_of(workload, &plan.name, "n1").build())?;
    std::thread::sleep(CHANGE_INTERVAL);
    let start = Instant::now();
    let pod = Pod::attach(node.shim(), plan)?;
    let elapsed = start.elapsed();
    api.put(&pod_of(workload, &pod.plan.name, "n1").running(&[pod.address()]).build())?;
    Ok((pod, elapsed))
}

/// Alternately denies and allows the client's packets to the server, with the object that
/// `object(is_allowed)` returns. Returns the times from each write until a packet shows its effect.
fn time_verdicts(
    api: &ApiServer,
    [client, server]: [&Pod; 2],
    object: impl Fn(bool) -> Value + Sync,
) -> Result<Vec<Duration>> {
    let socket = server.netns().run(|| UdpSocket::bind((server.address(), 0)))??;
    socket.set_nonblocking(true)?;
    // Within a node, the kernel delivers a datagram before `send_to` returns.
    let arrives = || {
        UdpSocket::bind("0.0.0.0:0")?.send_to(&[], socket.local_addr()?)?;
        anyhow::Ok(socket.recv(&mut []).is_ok())
    };
    let time_change = |round: usize| {
        let is_allowed = round.is_multiple_of(2);
        std::thread::sleep(CHANGE_INTERVAL);
        let start = Instant::now();
        api.put(&object(is_allowed))?;
        poll_until(|| Ok(arrives()? == is_allowed))?;
        Ok(start.elapsed())
    };
    client.netns().run(|| {
        poll_until(arrives)?;
        (1..=CHANGES).map(time_change).collect()
    })?
}

/// The name of each kind of change, and its times.
type Timings = [(&'static str, Vec<Duration>); 4];

fn time_changes(testbed: &Testbed) -> Result<Timings> {
    let (api, client) = (testbed.cluster.api()?, testbed.client());
    // Each local pod is in another namespace.
    let started = (0..LOCAL_PODS).map(|number| start_pod(&testbed.cluster, number * 10));
    let (pods, adds): (Vec<_>, Vec<_>) = started.collect::<Result<_>>()?;
    let labeled = |is_allowed: bool| {
        let pod = objects::pod(&client.plan.namespace, &client.plan.name).node("n1");
        pod.label("admitted", &is_allowed.to_string()).running(&[client.address()]).build()
    };
    let policy = |is_allowed: bool| {
        let admitted = json!({"matchLabels": {"admitted": is_allowed.to_string()}});
        let rule = json!({"from": [{"namespaceSelector": {}, "podSelector": admitted}]});
        let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [rule]});
        objects::network_policy(&namespace_of(0), "probe", spec)
    };
    api.put(&objects::namespace(&client.plan.namespace, &[]))?;
    api.put(&labeled(true))?;
    api.put(&policy(true))?;
    let put = |slice: &_| api.put(slice).map(drop);
    Ok([
        ("CNI ADD", adds),
        ("a pod's label", time_verdicts(api, [client, &pods[0]], labeled)?),
        ("a policy", time_verdicts(api, [client, &pods[0]], policy)?),
        ("an endpoint", testbed.time_changes(CHANGES, CHANGE_INTERVAL, put)?),
    ])
}

/// Returns the process's CPU use in percent of a core, which equals its clock ticks per second.
fn measure_cpu(pid: i32) -> Result<f64> {
    let before = process_cpu_ticks(pid)?;
    std::thread::sleep(CPU_WINDOW);
    Ok((process_cpu_ticks(pid)? - before) as f64 / CPU_WINDOW.as_secs_f64())
}

fn measure(workloads: u32) -> Result<Timings> {
    println!("{} pods, {workloads} policies and {workloads} Services", workloads * REPLICAS);
    let mut testbed = Testbed::new(Cluster::builder().nodes(1).kubernetes().start()?)?;
    let api = testbed.cluster.api()?;
    (0..workloads).try_for_each(|workload| create_workload(api, workload))?;
    testbed.probe_objects(0).iter().try_for_each(|object| api.put(object).map(drop))?;
    testbed.restart_agent("on")?;
    testbed.time_until_served_by(0)?;
    let (api, node) = (testbed.cluster.api()?, testbed.cluster.node(1));
    poll_until(|| Ok(node.status().is_ok_and(|it| it.policy.is_some_and(|it| it.synced))))?;
    let pid = node.agent()?.pid();
    println!("  startup: {} ms of the agent's CPU time", process_cpu_ticks(pid)? * 10);

    let is_done = AtomicBool::new(false);
    let (timings, cpu) = std::thread::scope(|scope| {
        let churn = scope.spawn(|| churn(api, workloads, &is_done));
        let result = time_changes(&testbed).and_then(|timings| Ok((timings, measure_cpu(pid)?)));
        is_done.store(true, Relaxed);
        churn.join().ok().context("the thread that changes pods panicked")??;
        result
    })?;
    for (name, times) in &timings {
        let [p50, p99] = [50, 99].map(|rank| ms(percentile(times, rank)));
        println!("  {name}: p50 {p50:.1} ms, p99 {p99:.1} ms");
    }
    let (rss, peak) = (memory_mib(pid, "VmRSS")?, memory_mib(pid, "VmHWM")?);
    println!("  {cpu:.1}% of a core; RSS {rss:.0} MiB, at most {peak:.0} MiB");
    Ok(timings)
}
