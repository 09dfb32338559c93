//! Services avoid the endpoints on a dead node, and only those.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_proto::api::Reason;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::pod::wait_all_reach;
use weft_tests::seeded_rng::SeededRng;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::services::load::Load;
use weft_tests::services::{endpoint, proxy_status, service, slice, wait_synced};
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, env, wait_until};

use super::lab::{CLUSTER_IP, DualIp, PROBE_TIMEOUT, connect, request, wait_servers};
use crate::diagnose::{run_agent, wait_for_output};

const STICKY_IP: DualIp = DualIp(["10.96.0.11", "fd00:96::11"]);
const SINGLE_IP: DualIp = DualIp(["10.96.0.12", "fd00:96::12"]);
/// The log message that precedes any skipping.
const VERDICT: &str = "has stopped answering";

/// A cluster with the servers `a`, `b` and `c` on n1, n2 and n3, which are the endpoints of `web`.
struct Lab {
    _servers: Vec<EchoServer>,
    pods: Vec<Pod>,
    cluster: Cluster,
}

impl Lab {
    /// `without_failover` lists the nodes that have `SERVICE_FAILOVER=0`.
    fn start(nodes: usize, without_failover: &[usize]) -> Result<Self> {
        let builder = Cluster::builder().nodes(nodes).range("10.32.0.0/12,fd00:77::/48");
        let mut builder = builder.kubernetes().env("SERVICE_PROXY", "on");
        for &number in without_failover {
            builder = builder.node_env(number, "SERVICE_FAILOVER", "0");
        }
        let cluster = builder.start()?;
        let pods = cluster.add_pods_on(&[1, 2, 3])?;
        wait_all_reach(&pods, WAIT_TIMEOUT)?;
        let servers = pods.iter().zip(["a", "b", "c"]);
        let servers = servers.map(|(pod, name)| EchoServer::start(&pod.netns(), name));
        let lab = Self { _servers: servers.collect::<Result<_>>()?, pods, cluster };
        lab.put_service("web", CLUSTER_IP, json!({}), &[1, 2, 3])?;
        lab.wait_servers(1, "abc")?;
        for number in (1..=nodes).filter(|number| !without_failover.contains(number)) {
            let file = lab.cluster.node(number).spec().run_dir().join("liveness.json");
            wait_until("an answer from every kernel", WAIT_TIMEOUT, || {
                let verdicts: Value = weft_host::files::read_json(&file)?.context("no file")?;
                Ok(verdicts["answering"].as_array().map(Vec::len) == Some(nodes - 1))
            })?;
        }
        Ok(lab)
    }

    /// Creates or replaces a Service whose endpoints are the pods on `nodes`.
    fn put_service(&self, name: &str, ip: DualIp, mut spec: Value, nodes: &[usize]) -> Result {
        let ports = |port: u16| {
            json!(
                ["TCP", "UDP"]
                    .map(|protocol| json!({"name": protocol, "protocol": protocol, "port": port}))
            )
        };
        spec["clusterIP"] = json!(ip.0[0]);
        spec["clusterIPs"] = json!(ip.0);
        spec["ports"] = ports(80);
        self.cluster.api()?.put(&service(name, &spec))?;
        for family in Family::ALL {
            let mut endpoints = Vec::new();
            for &number in nodes {
                let addresses = self.pods[number - 1].result.addresses().into_iter();
                let own = addresses.map(|net| net.addr()).filter(|ip| Family::of(*ip) == family);
                endpoints.extend(own.map(|ip| endpoint(ip, &format!("n{number}"))));
            }
            let slice = slice(name, &family.to_string(), &ports(ECHO_PORT), &endpoints);
            self.cluster.api()?.put(&slice)?;
        }
        Ok(())
    }

    fn client(&self, number: usize) -> Netns {
        self.pods[number - 1].netns()
    }

    /// Waits until the pod on a node reaches exactly these servers of `web`.
    fn wait_servers(&self, number: usize, names: &str) -> Result {
        let wait = |family| wait_servers(&self.client(number), CLUSTER_IP.at(family)?, names);
        Family::ALL.into_iter().try_for_each(wait)
    }

    fn assert_no_verdict(&self) -> Result {
        for node in self.cluster.nodes() {
            ensure!(!node.log().contains(VERDICT), "{}", node.log_tail());
        }
        Ok(())
    }
}

/// Returns a UDP flow that has reached `server`, and is busy enough for the fast path.
fn open_flow_to(client: &Netns, to: SocketAddr, server: &str) -> Result<Connection> {
    for _ in 0..100 {
        let mut flow = client.run(|| Connection::open(Transport::Udp, to, PROBE_TIMEOUT))??;
        if (0..100).all(|_| flow.request().is_ok_and(|reply| reply.server == server)) {
            return Ok(flow);
        }
    }
    anyhow::bail!("no flow has reached {server}")
}

fn wait_skipped(node: &Node, count: usize) -> Result<Duration> {
    wait_until(&format!("{count} skipped endpoints"), WAIT_TIMEOUT, || {
        let status = proxy_status(node)?;
        ensure!(status.skipped_endpoints == count, "{status:?}");
        Ok(true)
    })
}

/// Waits until `observer` considers n3's agent dead, and has this result of probing its kernel.
fn wait_kernel_check(observer: &Node, answers: bool) -> Result {
    let waited = wait_until("a check of n3's kernel", WAIT_TIMEOUT, || {
        let members = observer.status()?.mesh.members;
        Ok(members
            .iter()
            .any(|member| member.name == "n3" && member.kernel_answers == Some(answers)))
    });
    waited.map(drop)
}

#[test]
fn a_dead_nodes_endpoints_are_skipped_until_it_returns() -> Result {
    let mut lab = Lab::start(3, &[])?;
    let (client, web, sticky) =
        (lab.client(1), CLUSTER_IP.at(Family::V4)?, STICKY_IP.at(Family::V4)?);
    let affinity = json!({"sessionAffinity": "ClientIP"});
    lab.put_service("single", SINGLE_IP, json!({}), &[3])?;
    lab.put_service("sticky", STICKY_IP, affinity.clone(), &[3])?;
    wait_servers(&client, sticky, "c")?;
    lab.put_service("sticky", STICKY_IP, affinity, &[2, 3])?;
    wait_until("all endpoints", WAIT_TIMEOUT, || {
        Ok(proxy_status(lab.cluster.node(1))?.endpoints == 24)
    })?;
    ensure!(request(&client, sticky)?.server == "c");
    let mut flow = open_flow_to(&client, web, "c")?;

    lab.cluster.node(3).cut()?;
    lab.cluster.node_mut(3).kill9()?;
    // A handshake that has begun with the dead endpoint must succeed with a retransmission.
    let handshake = std::thread::spawn({
        let client = client.clone();
        move || connect(&client, Transport::Tcp, sticky)?.request().context("no reply")
    });
    // Two Services skip `c`, each in two protocols and two families. `single` has no other endpoint.
    let node = lab.cluster.node(1);
    println!("skipped after {:?}", wait_skipped(node, 8)?);
    ensure!(handshake.join().ok().context("the client panicked")??.server == "b");
    wait_until("the UDP flow to move", WAIT_TIMEOUT, || Ok(flow.request()?.server != "c"))?;
    lab.wait_servers(1, "ab")?;
    wait_servers(&client, sticky, "b")?;

    let dead = format!("{}:{ECHO_PORT}", lab.pods[2].address());
    let section = run_agent(node, "status services")?.text;
    ensure!(["default/web", &dead, "n3"].iter().all(|part| section.contains(part)), "{section}");
    wait_for_output(node, "services default/web", 0, &[&format!("{dead} (skipped)")])?;
    let trace = format!("trace {} {} 80", lab.pods[0].address(), web.ip());
    let note = format!("skipping {dead} on the unreachable node n3");
    let traced = run_agent(node, &trace)?.text;
    ensure!(traced.contains(&note), "{traced}");
    let metrics = node.request("GET", "/metrics", b"")?.text();
    ensure!(metrics.contains("weft_service_skipped_endpoints 8"), "{metrics}");

    let load = Load::start(&client, &[web], 8)?;
    lab.cluster.node_mut(1).restart()?;
    wait_synced(lab.cluster.node(1))?;
    load.stop()?;

    lab.cluster.api()?.stop()?;
    lab.cluster.node_mut(1).restart()?;
    wait_skipped(lab.cluster.node(1), 8)?;
    lab.cluster.node(3).heal()?;
    lab.wait_servers(1, "abc")?;
    wait_skipped(lab.cluster.node(1), 0).map(drop)
}

#[test]
fn a_stopped_or_restarted_agent_keeps_its_endpoints() -> Result {
    let mut lab = Lab::start(3, &[])?;
    lab.cluster.node_mut(2).restart()?;
    lab.cluster.node(2).freeze()?;
    lab.cluster.node_mut(3).kill9()?;
    wait_kernel_check(lab.cluster.node(1), true)?;
    lab.wait_servers(1, "abc")?;
    lab.cluster.node(2).thaw()?;
    lab.cluster.node_mut(3).start()?;
    wait_synced(lab.cluster.node(3))?;
    lab.wait_servers(2, "abc")?;
    lab.assert_no_verdict()
}

#[test]
fn an_isolated_node_uses_its_own_endpoints_and_failover_can_be_turned_off() -> Result {
    let lab = Lab::start(3, &[2])?;
    lab.cluster.node(3).cut()?;
    lab.wait_servers(3, "c")?;
    wait_kernel_check(lab.cluster.node(2), false)?;
    let status = proxy_status(lab.cluster.node(2))?;
    ensure!(!status.failover && status.endpoints == 12, "{status:?}");
    lab.cluster.node(3).heal()?;
    lab.wait_servers(3, "abc")
}

/// The mesh notices nothing here, so the two nodes that do not monitor n3 depend on a report.
#[test]
fn a_report_reaches_all_nodes_and_a_firewall_is_recognized() -> Result {
    let lab = Lab::start(5, &[])?;
    let firewall =
        "table inet wall { chain input { type filter hook input priority 0; tcp dport 9 drop; }; }";
    lab.cluster.node(3).exec(&["nft", firewall])?;
    for number in [1, 2, 4, 5] {
        let node = lab.cluster.node(number);
        node.wait_log(&["n3", VERDICT], WAIT_TIMEOUT)?;
        node.wait_log(&["n3", "no longer counts as stopped"], WAIT_TIMEOUT)?;
    }
    lab.wait_servers(1, "abc")?;
    let message = wait_condition(lab.cluster.node(1), &Reason::ProbesBlocked)?.message;
    ensure!(message.contains("tunnel to n3,"), "{message}");
    lab.cluster.node(3).exec(&["nft", "delete table inet wall"])?;
    wait_no_condition(lab.cluster.node(1), &Reason::ProbesBlocked)
}

/// Each agent in turn runs only for a few milliseconds at a time, and some are killed or restarted.
#[test]
#[ignore = "takes an hour, or WEFT_STARVATION_SECONDS"]
fn starved_and_restarted_agents_skip_no_endpoint() -> Result {
    const NODES: usize = 5;
    let (mut lab, mut rng) = (Lab::start(NODES, &[])?, SeededRng::new("starvation"));
    let duration = Duration::from_secs(env::number("WEFT_STARVATION_SECONDS").unwrap_or(3600));
    let (start, mut stalls, mut restarts) = (Instant::now(), 0, 0);
    // These sleeps are the fault, not a wait for a condition.
    let sleep_ms = |ms: usize| std::thread::sleep(Duration::from_millis(ms as u64));
    while start.elapsed() < duration {
        let starved = Vec::from_iter(lab.cluster.nodes().iter().filter(|_| rng.below(3) > 0));
        let longest_stall_ms = [100, 400, 1500, 4000][rng.below(4)];
        let phase = Instant::now();
        while phase.elapsed() < Duration::from_secs(10) {
            starved.iter().try_for_each(|node| node.freeze())?;
            sleep_ms(rng.below(longest_stall_ms));
            starved.iter().try_for_each(|node| node.thaw())?;
            sleep_ms(rng.below(5));
            stalls += starved.len();
        }
        let node = lab.cluster.node_mut(1 + rng.below(NODES));
        if rng.below(2) == 0 {
            node.terminate()?;
        } else {
            node.kill9()?;
        }
        sleep_ms(rng.below(8000));
        node.start()?;
        restarts += 1;
        lab.assert_no_verdict()?;
    }
    println!("{stalls} stalls and {restarts} restarts in {:.0?}", start.elapsed());
    lab.wait_servers(1, "abc")?;
    lab.assert_no_verdict()
}

/// Returns an agent's wakeups, its CPU time in milliseconds, and the packets that its node has sent.
fn read_counters(node: &Node) -> Result<[f64; 3]> {
    let (mut wakeups, mut cpu_ns) = (0.0, 0.0);
    for thread in std::fs::read_dir(format!("/proc/{}/task", node.agent()?.pid()))? {
        let path = thread?.path();
        let read = |name| std::fs::read_to_string(path.join(name)).unwrap_or_default();
        let number =
            |text: Option<&str>| text.and_then(|text| text.trim().parse().ok()).unwrap_or(0.0);
        wakeups += number(
            read("status").lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")),
        );
        cpu_ns += number(read("schedstat").split(' ').next());
    }
    let link: Value =
        serde_json::from_str(&node.exec(&["ip", "-j", "-s", "link", "show", "eth0"])?)?;
    let packets = link[0]["stats64"]["tx"]["packets"].as_f64().context("no packet counter")?;
    Ok([wakeups, cpu_ns / 1e6, packets])
}

#[test]
#[ignore = "a measurement"]
fn print_the_idle_cost() -> Result {
    const WINDOW: Duration = Duration::from_secs(30);
    for without_failover in [&[1, 2, 3, 4, 5][..], &[]] {
        let lab = Lab::start(5, without_failover)?;
        let read_all = || lab.cluster.nodes().iter().map(read_counters).collect::<Result<Vec<_>>>();
        std::thread::sleep(WINDOW / 2);
        let before = read_all()?;
        std::thread::sleep(WINDOW);
        let after = read_all()?;
        let [wakeups, cpu_ms, packets] = [0, 1, 2].map(|index| {
            let total: f64 =
                after.iter().zip(&before).map(|(new, old)| new[index] - old[index]).sum();
            total / after.len() as f64 / WINDOW.as_secs_f64()
        });
        let failover = without_failover.is_empty();
        println!(
            "failover {failover}: {wakeups:.1} wakeups, {cpu_ms:.1} ms of CPU, {packets:.1} packets per node and second"
        );
    }
    Ok(())
}
