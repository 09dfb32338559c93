//! The engine: objects and leases in, packets judged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use weft_netlink::bypass::NoBypass;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::states::ip;
use super::wires::{Node, is_reset, passes};
use crate::engine::{EngineHandle, PodLookup, PolicyConfig};
use crate::explain::Question;
use crate::objects::{LocalPod, PodRef};
use crate::state::Protocol;
use crate::world::{Change, PodAddressReport, Settings};
use futures_util::future::BoxFuture;
use weft_proto::settings::UnknownPods;
use weft_testkit::{block, eventually};

pub(super) fn read<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

pub(super) fn namespace() -> Change {
    Change::Namespace(read(json!({"metadata": {"name": "default"}})))
}

pub(super) fn pod(n: usize, labels: &Value) -> Change {
    Change::Pod(read(json!({
        "metadata": {"namespace": "default", "name": format!("p{n}"), "uid": format!("u{n}"), "labels": labels},
        "spec": {"nodeName": "node"},
        "status": {"podIPs": [{"ip": format!("10.32.{n}.2")}, {"ip": format!("fd00:{n}::2")}]},
    })))
}

/// To pods labelled `app: web` only from those labelled `role: client`, on TCP port 80.
fn policy() -> Change {
    Change::Policy(read(json!({
        "metadata": {"namespace": "default", "name": "web"},
        "spec": {
            "podSelector": {"matchLabels": {"app": "web"}},
            "ingress": [{
                "from": [{"podSelector": {"matchLabels": {"role": "client"}}}],
                "ports": [{"protocol": "TCP", "port": 80}],
            }],
        },
    })))
}

/// To all pods only from those with one of these labels.
fn closed(to_all_but: &[Value]) -> Change {
    let from = |labels: &Value| json!({"from": [{"podSelector": {"matchLabels": labels}}]});
    let ingress: Vec<Value> = to_all_but.iter().map(from).collect();
    Change::Policy(read(json!({
        "metadata": {"namespace": "default", "name": format!("closed-{}", ingress.len())},
        "spec": {"podSelector": {}, "ingress": ingress},
    })))
}

fn local(n: usize) -> LocalPod {
    LocalPod {
        id: format!("c{n}/eth0").into(),
        addresses: [ip(&format!("10.32.{n}.2")), ip(&format!("fd00:{n}::2"))].into(),
        pod: Some(PodRef::new("default", &format!("p{n}"))),
        uid: Some(format!("u{n}").into()),
    }
}

pub(super) fn locals(numbers: &[usize]) -> Vec<LocalPod> {
    numbers.iter().map(|n| local(*n)).collect()
}

pub(super) fn config() -> PolicyConfig {
    let settings = Settings { unknown: UnknownPods::Deny, ipv4: true, ipv6: true };
    PolicyConfig { settings, drop_established: true }
}

pub(super) fn start(node: &Node, config: PolicyConfig) -> EngineHandle {
    node.ns.run(|| EngineHandle::start(config, Arc::new(NoBypass)).unwrap())
}

fn cluster() -> Vec<Change> {
    let web = json!({"app": "web"});
    let client = json!({"role": "client"});
    vec![namespace(), pod(1, &web), pod(2, &client), pod(3, &json!({})), policy()]
}

fn admit(engine: &EngineHandle, n: usize) {
    let deadline = Duration::from_secs(20);
    block_timed(engine.admit(&format!("c{n}/eth0"), Instant::now() + deadline)).unwrap();
}

/// With a clock: deadlines need one.
fn block_timed<F: Future>(future: F) -> F::Output {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_time().build().unwrap().block_on(future)
}

pub(super) fn settled(engine: &EngineHandle) {
    block(engine.settled()).unwrap();
}

/// Everything known, pods 1 to 3 here.
fn enforcing(node: &Node, config: PolicyConfig) -> EngineHandle {
    let engine = start(node, config);
    engine.local(locals(&[1, 2, 3]));
    engine.changes(cluster());
    engine.synced(true);
    settled(&engine);
    engine
}

#[test]
fn policies_are_enforced_and_followed() {
    let node = Node::new(3);
    let engine = enforcing(&node, config());
    node.check(2, 1, 80, true, false);
    node.check(2, 1, 81, false, false);
    node.check(3, 1, 80, false, false);
    node.check(1, 3, 90, true, true);
    // Relabelled.
    engine.changes(vec![pod(3, &json!({"role": "client"})), pod(2, &json!({}))]);
    settled(&engine);
    node.check(3, 1, 80, true, false);
    node.check(2, 1, 80, false, false);
    // Gone, and with it every restriction: no chain is left.
    engine.changes(vec![Change::PolicyGone("default".into(), "web".into())]);
    settled(&engine);
    node.check(2, 1, 81, true, true);
    assert!(!node.rules().contains("chain in4-"), "{}", node.rules());
}

#[test]
fn refused_packets_are_counted_logged_and_explained() {
    let node = Node::new(3);
    let engine = enforcing(&node, config());
    for _ in 0..3 {
        assert!(!node.tcp(3, 1, 80, false, false));
    }
    eventually("counted and logged", || {
        let report = engine.report();
        let status = report.status;
        let pod = status.pods.iter().find(|p| p.name == "p1");
        let counted = pod.is_some_and(|p| p.ingress.refused >= 3);
        let port = status.refused_ports.iter().any(|p| p.protocol == "tcp" && p.port == 80);
        counted && port && status.refused_in >= 3 && report.logged >= 1
    });
    let report = engine.report();
    let status = report.status;
    let pod = status.pods.iter().find(|p| p.name == "p1").unwrap();
    assert!(pod.ingress.restricted && !pod.egress.restricted);
    assert!(report.logged <= 2, "the same again is not told again");
    assert!(status.table.in_sync && status.enforced && status.table.subjects == 2);
    let [from, to] = ["default/p3", "default/p1"].map(|end| end.parse().unwrap());
    let ask = engine.explain(Question::new(from, to, Protocol::Tcp, 80));
    let explanation = block(ask).unwrap().unwrap();
    assert!(!explanation.allowed && explanation.egress.allowed);
    assert!(engine.conditions().is_empty(), "{:?}", engine.conditions());
}

#[test]
fn a_flushed_table_comes_back_whole() {
    let node = Node::new(3);
    let engine = enforcing(&node, config());
    for script in [
        "flush ruleset",
        "delete chain inet weft-policy forward",
        "add rule inet weft-policy forward accept",
    ] {
        let before = engine.report().status.table.repairs;
        node.ns.sh(&format!("nft {script}"));
        let flushed = std::time::Instant::now();
        eventually("mended", || engine.report().status.table.repairs > before);
        eprintln!("mended and told {:?} after `{script}`", flushed.elapsed());
        node.check(3, 1, 80, false, false);
        node.check(2, 1, 80, true, false);
    }
}

/// Nothing was judged while the table was lost.
#[test]
fn what_began_while_the_table_was_lost_ends() {
    let node = Node::new(3);
    // As if the third pod had reached the first, which it may not.
    let begin = |port: u16| {
        node.ns.sh(&format!(
            "conntrack -I -p tcp -s 10.32.3.2 -d 10.32.1.2 --sport {port} --dport 80 \
             --state ESTABLISHED --timeout 600 2>&1"
        ));
    };
    begin(4000);
    let engine = enforcing(&node, config());
    eventually("the look at the start is over", || engine.report().established.dropped > 0);
    begin(4001);
    node.ns.sh("nft flush ruleset");
    eventually("the other has ended as well", || engine.report().established.dropped > 1);
}

#[test]
fn a_restart_touches_nothing() {
    let node = Node::new(3);
    let engine = enforcing(&node, config());
    let (mut client, mut server) = node.connection(3, 2, false);
    let before = node.rules();
    drop(engine);
    // No agent: as before.
    node.check(3, 1, 80, false, false);
    let engine = start(&node, config());
    engine.local(locals(&[1, 2, 3]));
    settled(&engine);
    // The API server has not answered: as before.
    node.check(3, 1, 80, false, false);
    node.check(2, 1, 80, true, false);
    engine.changes(cluster());
    engine.synced(true);
    settled(&engine);
    eventually("following", || engine.report().status.enforced);
    assert_eq!(engine.report().status.table.transactions, 0);
    let still = |text: &str| -> Vec<String> {
        text.lines().map(|l| l.split(" counter").next().unwrap_or(l).trim().to_owned()).collect()
    };
    let names = |text: &str| -> Vec<String> {
        still(text).into_iter().filter(|l| l.contains("handle") || l.starts_with("chain")).collect()
    };
    assert_eq!(names(&before), names(&node.rules()));
    assert!(passes(&mut client, &mut server, true));
}

#[test]
fn before_the_server_answers_nothing_is_loosened() {
    let node = Node::new(4);
    drop(enforcing(&node, config()));
    let engine = start(&node, config());
    engine.local(locals(&[1, 2, 3]));
    // A new pod of which nothing is known.
    engine.local(locals(&[1, 2, 3, 4]));
    settled(&engine);
    node.check(4, 2, 80, false, false);
    node.check(2, 4, 80, false, false);
    node.check(3, 1, 80, false, false);
    node.check(2, 3, 80, true, true);
    // Some of what the server knows is not all of it.
    engine.changes(vec![namespace(), pod(1, &json!({"app": "web"}))]);
    settled(&engine);
    node.check(3, 1, 80, false, false);
    // Flushed meanwhile, who was restricted is closed.
    let before = engine.report().status.table.repairs;
    node.ns.sh("nft flush ruleset");
    eventually("closed", || engine.report().status.table.repairs > before);
    node.check(2, 1, 80, false, false);
    node.check(2, 3, 80, true, true);
    // A pod that goes takes its elements along.
    engine.local(locals(&[1, 2, 3]));
    settled(&engine);
    assert!(!node.names("10.32.4.2"), "{}", node.rules());
    engine.changes(cluster());
    engine.synced(true);
    settled(&engine);
    node.check(2, 1, 80, true, false);
}

/// Its ADD would hand it over without a network.
#[test]
fn a_pod_that_comes_right_after_a_start_waits_for_the_policies() {
    let node = Node::new(2);
    let engine = start(&node, config());
    engine.local(vec![]);
    engine.local(locals(&[1]));
    settled(&engine);
    block_timed(async {
        let admit = engine.admit("c1/eth0", Instant::now() + Duration::from_secs(20));
        tokio::pin!(admit);
        tokio::select! {
            biased;
            _ = &mut admit => panic!("it is closed"),
            () = std::future::ready(()) => {}
        }
        engine.changes(vec![namespace(), pod(1, &json!({}))]);
        engine.synced(true);
        admit.await.unwrap();
    });
    node.check(1, 2, 80, true, true);
}

/// Memory is older than the kernel: it is for pods that the kernel cannot know.
#[test]
fn memory_judges_new_pods_alone() {
    let node = Node::new(4);
    drop(enforcing(&node, config()));
    let engine = start(&node, config());
    engine.local(locals(&[1, 2, 3]));
    engine.local(locals(&[1, 2, 3, 4]));
    settled(&engine);
    node.check(4, 1, 80, false, false);
    let (web, client) = (json!({"app": "web"}), json!({"role": "client"}));
    let told = |four: &Value| vec![namespace(), pod(1, &web), pod(4, four), policy()];
    let mut memory = told(&client);
    // Two was no client at that time, but three.
    memory.extend([pod(2, &json!({})), pod(3, &client)]);
    engine.remembered(memory);
    settled(&engine);
    let remembered = || {
        node.check(2, 1, 80, true, false);
        node.check(3, 1, 80, false, false);
        node.check(4, 1, 80, true, false);
        node.check(4, 1, 81, false, false);
        node.check(4, 2, 80, true, true);
    };
    remembered();
    assert!(!engine.report().status.enforced);
    // Another agent starts, with the same memory and what the first has made of it.
    drop(engine);
    let engine = start(&node, config());
    engine.local(locals(&[1, 2, 3, 4]));
    engine.remembered(told(&json!({})));
    settled(&engine);
    remembered();
    // Somebody knows better.
    engine.changes(vec![pod(2, &client), pod(3, &client), pod(4, &json!({}))]);
    engine.synced(true);
    settled(&engine);
    node.check(3, 1, 80, true, false);
    node.check(4, 1, 80, false, false);
}

#[test]
fn established_connections_end_unless_kept() {
    for keep in [false, true] {
        let node = Node::new(3);
        let engine = enforcing(&node, PolicyConfig { drop_established: !keep, ..config() });
        engine.changes(vec![Change::PolicyGone("default".into(), "web".into())]);
        settled(&engine);
        for v6 in [false, true] {
            let mut forbidden = node.connection(3, 1, v6);
            let mut other = node.connection(3, 2, v6);
            assert!(passes(&mut forbidden.0, &mut forbidden.1, true));
            engine.changes(vec![policy()]);
            settled(&engine);
            if keep {
                assert!(passes(&mut forbidden.0, &mut forbidden.1, true));
            } else {
                eventually("its entry dropped", || {
                    engine.report().established.dropped > u64::from(v6)
                });
                assert!(is_reset(&mut forbidden.0) && is_reset(&mut forbidden.1));
            }
            assert!(passes(&mut other.0, &mut other.1, true));
            engine.changes(vec![Change::PolicyGone("default".into(), "web".into())]);
            settled(&engine);
        }
    }
}

/// Policies that belong together come one after the other.
#[test]
fn what_the_next_policy_allows_does_not_end() {
    let node = Node::new(3);
    let engine = start(&node, config());
    engine.local(locals(&[1, 2, 3]));
    engine.changes(cluster().into_iter().filter(|it| !matches!(it, Change::Policy(_))).collect());
    engine.synced(true);
    settled(&engine);
    let mut friend = node.connection(2, 1, false);
    let mut stranger = node.connection(3, 1, false);
    for policy in [closed(&[]), closed(&[json!({"role": "client"})])] {
        engine.changes(vec![policy]);
        settled(&engine);
    }
    eventually("the other has ended", || !passes(&mut stranger.0, &mut stranger.1, false));
    assert!(passes(&mut friend.0, &mut friend.1, true), "{}", node.rules());
}

/// Else its connections would end when the agent of another node starts.
#[test]
fn a_pod_whose_address_only_its_node_has_told_is_asked_about_after_a_start() {
    let node = Node::new(0);
    let client = json!({
        "metadata": {"namespace": "default", "name": "p2", "uid": "u2", "labels": {"role": "client"}},
        "spec": {"nodeName": "other"},
    });
    let address = ip("10.32.2.2");
    let live = |more: Option<PodAddressReport>| {
        let engine = start(&node, config());
        engine.local(locals(&[1]));
        let client = Change::Pod(read(client.clone()));
        engine.changes(vec![namespace(), pod(1, &json!({"app": "web"})), client, policy()]);
        engine.changes(more.into_iter().map(Change::PodAddressReport).collect());
        engine.synced(true);
        settled(&engine);
        engine
    };
    let holder = Some((PodRef::new("default", "p2"), None));
    drop(live(Some(PodAddressReport { address, node: "other".into(), holder })));
    assert!(node.names("10.32.2.2"), "{}", node.rules());
    let engine = live(None);
    let asked = async { tokio::time::timeout(Duration::from_secs(20), engine.wanted()).await };
    assert!(block_timed(asked).unwrap().contains(&address));
}

/// Else a pool of connections would hang for a quarter of an hour.
#[test]
fn what_ended_is_reset_also_where_it_is_allowed_again() {
    let node = Node::new(3);
    let engine = enforcing(&node, config());
    engine.changes(vec![closed(&[])]);
    settled(&engine);
    let to = std::net::SocketAddr::new(ip("10.32.1.2"), 80);
    let mut client = node.pods[1].ns.run(|| std::net::TcpStream::connect(to).unwrap());
    engine.changes(vec![Change::PolicyGone("default".into(), "web".into())]);
    settled(&engine);
    eventually("its entry dropped", || engine.report().established.dropped > 0);
    engine.changes(vec![policy()]);
    settled(&engine);
    assert!(is_reset(&mut client), "{}", node.rules());
    assert!(node.tcp(2, 1, 80, false, true));
}

/// The table of a busy node is long, and some pod changes all the time.
#[test]
fn of_one_pod_only_its_own_connections_are_looked_at() {
    const OTHERS: u64 = 50;
    let node = Node::new(3);
    node.ns.sh(&format!(
        "for n in $(seq {OTHERS}); do conntrack -I -p tcp -s 10.9.0.1 -d 10.9.0.2 --sport $n \
         --dport 9 --state ESTABLISHED --timeout 600 2>&1; done"
    ));
    let engine = enforcing(&node, config());
    for (n, address) in ["10.32.1.2", "fd00:1::2"].into_iter().enumerate() {
        engine.changes(vec![pod(2, &json!({"role": "client"}))]);
        settled(&engine);
        let to = std::net::SocketAddr::new(ip(address), 80);
        let _client = node.pods[1].ns.run(|| std::net::TcpStream::connect(to).unwrap());
        engine.changes(vec![pod(2, &json!({}))]);
        settled(&engine);
        eventually("its entry dropped", || engine.report().established.dropped > n as u64);
    }
    let seen = engine.report().established;
    assert!(seen.looked_at < OTHERS && seen.failed == 0, "{seen:?}");
}

/// Knows one pod, and counts how often it is asked.
struct OnePod {
    engine: EngineHandle,
    known: Change,
    asked: AtomicU32,
}

impl PodLookup for OnePod {
    fn lookup<'a>(&'a self, pod: &'a PodRef) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            self.asked.fetch_add(1, Ordering::Relaxed);
            let known = matches!(&self.known, Change::Pod(known) if known.key == *pod);
            if known {
                self.engine.changes(vec![self.known.clone()]);
            }
            known
        })
    }
}

#[test]
fn a_new_pod_is_looked_up_or_closed() {
    let node = Node::new(4);
    let engine = start(&node, config());
    let lookup = Arc::new(OnePod {
        engine: engine.clone(),
        known: pod(3, &json!({"role": "client"})),
        asked: AtomicU32::new(0),
    });
    engine.set_lookup(lookup.clone());
    engine.local(vec![]);
    engine.changes(vec![namespace(), pod(1, &json!({"app": "web"})), policy()]);
    engine.synced(true);
    engine.local(locals(&[1]));
    admit(&engine, 1);
    assert_eq!(lookup.asked.load(Ordering::Relaxed), 0, "it is known");
    engine.local(locals(&[1, 3]));
    admit(&engine, 3);
    assert_eq!(lookup.asked.load(Ordering::Relaxed), 1);
    node.check(3, 1, 80, true, false);
    node.check(1, 3, 90, true, true);
    // Nobody knows that one: closed until somebody does.
    engine.local(locals(&[1, 3, 4]));
    admit(&engine, 4);
    // The only policy is about ingress: egress is nobody's business.
    node.check(4, 3, 80, true, true);
    node.check(3, 4, 80, false, false);
    engine.changes(vec![pod(4, &json!({}))]);
    settled(&engine);
    node.check(3, 4, 80, true, true);
    // Gone: its address is anybody's.
    engine.local(locals(&[1, 3]));
    settled(&engine);
    assert!(!node.names("10.32.4.2"), "{}", node.rules());
}

/// From before the node came into this cluster, say.
#[test]
fn a_pod_with_an_address_of_another_family_is_judged_and_keeps_nobody_waiting() {
    let node = Node::new(4);
    let settings = Settings { ipv6: false, ..config().settings };
    let engine = start(&node, PolicyConfig { settings, ..config() });
    let of_ipv4 = |n| LocalPod { addresses: [ip(&format!("10.32.{n}.2"))].into(), ..local(n) };
    // What policy restricts is the odd one.
    engine.local(vec![local(1), of_ipv4(2)]);
    engine.changes(cluster());
    engine.synced(true);
    settled(&engine);
    node.check(2, 1, 80, true, false);
    node.check(3, 1, 80, false, false);
    // One that comes later is no trouble either.
    engine.local(vec![local(1), of_ipv4(2), of_ipv4(3)]);
    admit(&engine, 3);
    assert!(engine.conditions().is_empty(), "{:?}", engine.conditions());
    engine.local(vec![of_ipv4(2), of_ipv4(3)]);
    settled(&engine);
    assert!(!node.names("fd00:1::2"), "{}", node.rules());
    engine.local(vec![of_ipv4(2), of_ipv4(3), local(4)]);
    engine.changes(vec![pod(4, &json!({"app": "web"}))]);
    admit(&engine, 4);
    node.check(2, 4, 80, true, false);
    node.check(3, 4, 80, false, false);
}

#[test]
fn the_pod_network_grows_by_a_family() {
    let node = Node::new(4);
    let settings = Settings { ipv6: false, ..config().settings };
    let engine = start(&node, PolicyConfig { settings, ..config() });
    let mut before = locals(&[1, 2, 3]);
    before.iter_mut().for_each(|pod| pod.addresses = pod.addresses[..1].into());
    engine.local(before.clone());
    engine.changes(cluster());
    engine.synced(true);
    settled(&engine);
    assert!(!node.rules().contains("fd00:"), "{}", node.rules());
    // Pods of before have IPv4 alone; the one that comes now has both, and is judged by both.
    engine.families(true, true);
    engine.local(before.into_iter().chain([local(4)]).collect());
    engine.changes(vec![pod(4, &json!({"app": "web"}))]);
    admit(&engine, 4);
    node.check(2, 4, 80, true, false);
    node.check(3, 4, 80, false, false);
    eventually("told", || {
        engine.report().status.table.in_sync && engine.report().status.pods.len() == 4
    });
    let table = engine.report().status.table;
    assert_eq!((table.repairs, table.errors.len()), (0, 0), "{table:?}");
}

#[test]
fn switched_off_the_table_goes() {
    let node = Node::new(0);
    drop(enforcing(&node, config()));
    assert!(node.ns.run(crate::engine::remove).unwrap());
    assert!(!node.ns.run(crate::engine::remove).unwrap());
    assert!(!node.ns.sh("nft list ruleset").contains("weft-policy"));
}
