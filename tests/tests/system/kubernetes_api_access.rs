//! The agent against a mock API server: fallback endpoints, denied requests, and overlaps of the
//! pod CIDR with Services and routes.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use anyhow::{Context, ensure};
use weft_lab::netns::Netns;
use weft_proto::api::{Health, KubernetesStatus, Reason};
use weft_tests::apiserver::{Effect, Verb, objects};
use weft_tests::conditions::{
    CONDITION_TIMEOUT, find_condition, wait_api, wait_condition, wait_no_condition,
};
use weft_tests::{Cluster, Node, Result, binaries, wait_until};

fn kubernetes_status(node: &Node) -> Result<KubernetesStatus> {
    node.status()?.kubernetes.context("no Kubernetes in the status")
}

/// A TCP forwarder that simulates a Service address served by kube-proxy.
struct Proxy {
    stop: Arc<AtomicBool>,
    open: Arc<Mutex<Vec<TcpStream>>>,
    address: SocketAddr,
    netns: Netns,
    thread: Option<JoinHandle<()>>,
}

impl Proxy {
    fn start(netns: &Netns, address: SocketAddr, to: SocketAddr) -> Result<Self> {
        let listener = netns.run(|| TcpListener::bind(address))??;
        let stop = Arc::new(AtomicBool::new(false));
        let open: Arc<Mutex<Vec<TcpStream>>> = Arc::default();
        let (inside, stopped, streams) = (netns.clone(), Arc::clone(&stop), Arc::clone(&open));
        let thread = std::thread::spawn(move || {
            while let Ok((client, _)) = listener.accept() {
                if stopped.load(Ordering::Relaxed) {
                    return;
                }
                let Ok(Ok(server)) = inside.run(|| TcpStream::connect(to)) else { continue };
                // If forwarding cannot start, the connection fails, which the agent detects.
                let _ = spawn_copy(&client, &server).and_then(|()| spawn_copy(&server, &client));
                streams.lock().unwrap_or_else(PoisonError::into_inner).extend([client, server]);
            }
        });
        Ok(Self { stop, open, address, netns: netns.clone(), thread: Some(thread) })
    }
}

fn spawn_copy(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    std::thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let address = self.address;
        // Unblock `accept`, so that the thread sees the stop flag.
        let _ = self.netns.run(|| TcpStream::connect(address));
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
        for stream in self.open.lock().unwrap_or_else(PoisonError::into_inner).drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

#[test]
fn the_agent_falls_back_to_endpoints_if_the_service_address_is_dead() -> Result {
    let mut cluster = Cluster::builder().kubernetes().start()?;
    let mut pods = cluster.add_pods(1)?;
    cluster.wait_one_ledger()?;
    let real = cluster.api()?.address();
    for node in cluster.nodes() {
        let file = node.spec().state_dir().join("kubernetes.json");
        wait_until("the endpoints to be saved", CONDITION_TIMEOUT, || {
            Ok(std::fs::read_to_string(&file)?.contains(&real.to_string()))
        })?;
        ensure!(
            kubernetes_status(node)?.via.is_none(),
            "no fallback is needed while the configured address responds"
        );
    }

    // A service address without kube-proxy: nothing listens there.
    let dead = SocketAddr::new(real.ip(), 1);
    let file = cluster.directory().join("kubeconfig");
    let text = cluster.api()?.kubeconfig();
    std::fs::write(&file, text.replace(&real.to_string(), &dead.to_string()))?;
    // A node that becomes a voter also lists Nodes, which would distort the count.
    wait_until("all voters to watch Nodes", CONDITION_TIMEOUT, || {
        Ok(cluster.api()?.open_watches().get("nodes").is_some_and(|open| *open >= 3))
    })?;
    let before = cluster.api()?.counts();
    for number in 1..=3 {
        cluster.node_mut(number).restart()?;
    }
    for node in cluster.nodes() {
        wait_until("the agent to reach the API server", CONDITION_TIMEOUT, || {
            let found = kubernetes_status(node)?;
            Ok(found.reachable && found.via == Some(real.to_string()))
        })
        .with_context(|| node.log_tail())?;
        ensure!(
            kubernetes_status(node)?.server.contains(&dead.to_string()),
            "the status must show the configured server"
        );
        ensure!(
            find_condition(&node.status()?, &Reason::KubernetesAway).is_none(),
            "KubernetesAway must not be raised"
        );
    }
    let program = binaries::agent()?;
    let program = program.to_str().context("a path")?;
    let screen = cluster.node(1).exec(&["sh", "-c", &format!("{program} status || true")])?;
    ensure!(screen.contains(&format!("through its endpoint {real}")), "{screen}");
    // The fallback works: the agents see a change of the Secret.
    cluster.api()?.edit("secrets", "kube-system", "weft", |secret| {
        // The new key is "new!!" plus a newline, in base64.
        let old = secret["data"]["key"].as_str().unwrap_or_default().to_owned();
        secret["data"]["key"] = serde_json::json!(format!("bmV3ISEK{old}"));
    })?;
    for node in cluster.nodes() {
        node.wait_log(&["the cluster key has changed"], CONDITION_TIMEOUT)?;
    }
    pods.extend(cluster.add_pods(1)?);
    cluster.assert_reachable(&pods)?;

    // Once kube-proxy starts, new connections use the Service address again.
    let proxy = Proxy::start(&cluster.underlay(), dead, real)?;
    for node in cluster.nodes() {
        wait_until("the agent to go back to the service address", 3 * CONDITION_TIMEOUT, || {
            let found = kubernetes_status(node)?;
            Ok(found.reachable && found.via.is_none())
        })
        .with_context(|| node.log_tail())?;
    }
    let delta = cluster.api()?.counts().since(&before);
    println!("three agent restarts, with fallback to an endpoint and back:\n{delta}");
    ensure!(delta.of(Verb::List, "nodes").requests <= 3, "a list per restart at most:\n{delta}");
    drop(proxy);
    for node in cluster.nodes() {
        wait_until("the agent to fall back to the endpoint again", CONDITION_TIMEOUT, || {
            Ok(kubernetes_status(node)?.via == Some(real.to_string()))
        })?;
    }
    Ok(())
}

#[test]
fn a_denial_that_does_not_block_the_startup_is_not_reported_as_its_cause() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().stopped().start()?;
    let api = cluster.api()?;
    // The agent can start without its Node, but not without the key.
    api.deny(Verb::Get, "nodes");
    let slow_key = api.inject(Some(Verb::Get), "secrets", Effect::Delay(CONDITION_TIMEOUT), None);
    cluster.node_mut(1).start()?;
    let node = cluster.node(1);
    node.wait_log(&["ERROR", "get nodes", "missing: "], CONDITION_TIMEOUT)?;
    let status = node.status()?;
    ensure!(status.health == Health::Broken, "it cannot serve pods: {:?}", status.conditions);
    let reasons = node.agent()?.readiness()?.reasons;
    ensure!(!reasons.concat().contains("get nodes"), "{reasons:?}");

    cluster.api()?.remove_rule(slow_key);
    cluster.wait_ready()?;
    let denial = wait_condition(cluster.node(1), &Reason::KubernetesDenied)?;
    ensure!(denial.health == Health::Degraded, "{denial:?}");
    ensure!(denial.message.contains("get nodes"), "{denial:?}");
    Ok(())
}

#[test]
fn transient_denials_after_an_api_server_restart_raise_no_condition() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    let node = cluster.node(1);
    wait_until("the key to be read", CONDITION_TIMEOUT, || {
        Ok(cluster.api()?.counts().of(Verb::Get, "secrets").requests > 1)
    })?;
    // Right after a restart, the API server has not loaded its RBAC rules yet.
    cluster.api()?.stop()?;
    let rule = cluster.api()?.deny(Verb::Get, "secrets");
    wait_api(node, false)?;
    cluster.api_mut()?.resume()?;
    let node = cluster.node(1);
    node.wait_log(&["WARN", "get secrets", "it was granted before"], CONDITION_TIMEOUT)?;
    ensure!(find_condition(&node.status()?, &Reason::KubernetesDenied).is_none());
    let api = cluster.api()?;
    api.remove_rule(rule);
    let granted = || -> u64 {
        let count = api.counts().of(Verb::Get, "secrets");
        count.requests - count.rejected
    };
    let before = granted();
    wait_until("the key to be read again", CONDITION_TIMEOUT, || Ok(granted() > before))?;
    ensure!(!node.log().contains("missing: "), "{}", node.log_tail());
    ensure!(!api.events()?.iter().any(|event| event.reason == "KubernetesDenied"));

    // Now revoke the permission permanently.
    api.deny(Verb::Get, "secrets");
    let condition = wait_condition(node, &Reason::KubernetesDenied)?;
    ensure!(condition.hint.contains("secrets"), "{condition:?}");
    node.wait_log(&["ERROR", "get secrets", "missing: Role rule"], CONDITION_TIMEOUT)?;
    wait_until("an Event on the Node", CONDITION_TIMEOUT, || {
        Ok(api.events()?.iter().any(|event| event.reason == "KubernetesDenied"))
    })?;
    Ok(())
}

#[test]
fn a_service_cidr_inside_the_pod_cidr_is_reported() -> Result {
    const SERVICES: &str = "10.40.0.0/16";
    let mut cluster = Cluster::builder().nodes(2).kubernetes().stopped().start()?;
    cluster.api()?.put(&objects::service_cidr(&[SERVICES, "fd00:5::/112"]))?;
    cluster.node_mut(1).start()?;
    let node = cluster.node(1);
    let condition = wait_condition(node, &Reason::ServiceOverlap)?;
    ensure!(
        condition.health == Health::Broken,
        "the overlap must block a first start: {condition:?}"
    );
    ensure!(
        condition.message.contains(SERVICES) && condition.message.contains("10.32.0.0/12"),
        "{condition:?}"
    );
    ensure!(!node.agent()?.readiness()?.ready);
    node.wait_log(&["WARN", SERVICES, "10.32.0.0/12"], CONDITION_TIMEOUT)?;
    let api = cluster.api()?;
    wait_until("an Event on the Node", CONDITION_TIMEOUT, || {
        let about = ("Node".to_owned(), "n1".to_owned());
        Ok(api.events()?.iter().any(|event| {
            event.reason == "ServiceOverlap" && event.kind == "Warning" && event.regarding == about
        }))
    })?;
    // Once the overlap is fixed, startup continues.
    api.edit("servicecidrs", "", "kubernetes", |object| {
        object["spec"]["cidrs"] = serde_json::json!(["10.96.0.0/16"]);
    })?;
    cluster.node_mut(1).wait_ready(2 * CONDITION_TIMEOUT)?;
    wait_no_condition(cluster.node(1), &Reason::ServiceOverlap)?;

    // A node that is already a member reports the overlap and keeps working.
    cluster.api()?.put(&objects::service_cidr(&["10.0.0.0/8"]))?;
    cluster.node_mut(1).restart()?;
    let condition = wait_condition(cluster.node(1), &Reason::ServiceOverlap)?;
    ensure!(condition.message.contains("10.0.0.0/8"), "{condition:?}");
    let pods = cluster.add_pods_on(&[1, 1])?;
    cluster.assert_reachable(&pods)?;

    // Kubernetes before 1.33 has no ServiceCIDR resource.
    cluster.api()?.serve("servicecidrs.networking.k8s.io", false);
    cluster.node_mut(2).start()?;
    cluster.node_mut(2).wait_ready(CONDITION_TIMEOUT)?;
    ensure!(find_condition(&cluster.node(2).status()?, &Reason::ServiceOverlap).is_none());
    let log = cluster.node(2).log();
    ensure!(!log.contains("servicecidrs"), "the missing resource must not be logged:\n{log}");
    Ok(())
}

/// The API server is on another subnet, so no route of the node reveals the overlap. The route to
/// the pod CIDR would make it unreachable.
#[test]
fn an_api_server_inside_the_pod_cidr_blocks_a_first_start() -> Result {
    const OVERLAPPING_IP: &str = "10.40.0.5";
    let mut cluster = Cluster::builder().nodes(1).kubernetes().stopped().start()?;
    let real = cluster.api()?.address();
    cluster.api()?.put(&objects::endpoints(SocketAddr::new(OVERLAPPING_IP.parse()?, 6443)))?;
    cluster.node_mut(1).start()?;
    let condition = wait_condition(cluster.node(1), &Reason::RangeOverlap)?;
    ensure!(
        condition.health == Health::Broken && condition.message.contains(OVERLAPPING_IP),
        "{condition:?}"
    );
    let routes = cluster.node(1).exec(&["ip", "route"])?;
    ensure!(!routes.contains("10.32.0.0/12"), "{routes}");
    // The API server moves out of the pod CIDR.
    cluster.api()?.put(&objects::endpoints(real))?;
    cluster.node_mut(1).wait_ready(2 * CONDITION_TIMEOUT).map(drop)
}

#[test]
fn routes_into_the_pod_cidr_block_only_a_first_start() -> Result {
    const OVERLAPPING_CIDR: &str = "10.40.0.0/16";
    let mut cluster = Cluster::builder().nodes(2).kubernetes().stopped().start()?;
    let gateway = cluster.plan.gateway;
    let routes =
        format!("route add 10.0.0.0/8 via {gateway}\nroute add {OVERLAPPING_CIDR} via {gateway}\n");
    let remove = format!("route del {OVERLAPPING_CIDR}\n");
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_ready(CONDITION_TIMEOUT)?;
    for node in cluster.nodes() {
        node.netns().ip(&routes)?;
    }
    cluster.node_mut(1).restart()?;
    let condition = wait_condition(cluster.node(1), &Reason::RouteOverlap)?;
    ensure!(condition.message.contains(OVERLAPPING_CIDR), "{condition:?}");

    cluster.node_mut(2).start()?;
    let condition = wait_condition(cluster.node(2), &Reason::RangeOverlap)?;
    ensure!(
        condition.health == Health::Broken && condition.message.contains(OVERLAPPING_CIDR),
        "{condition:?}"
    );
    ensure!(
        !condition.message.contains("10.0.0.0/8"),
        "a less specific route is harmless: {condition:?}"
    );
    ensure!(!cluster.node(2).agent()?.readiness()?.ready);
    // Once the route is removed, both nodes recover without a restart.
    for node in cluster.nodes() {
        node.netns().ip(&remove)?;
    }
    cluster.node_mut(2).wait_ready(CONDITION_TIMEOUT)?;
    wait_no_condition(cluster.node(1), &Reason::RouteOverlap)?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods).map(drop)
}
