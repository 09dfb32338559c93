//! Moving in where another network is: its pods keep their connections, and become weft's.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use weft_lab::old_network::CACHE;
use weft_lab::{http, weaver};
use weft_proto::api::{Condition, Health, Reason};
use weft_tests::old_network::{self, Old, OldNetwork, OldPod};
use weft_tests::pinger::Pinger;
use weft_tests::stream::Steady;
use weft_tests::{Cluster, PATIENCE, wait_until};

/// The chain of flannel's agent for what leaves the pod network.
const RULES: &str = "FLANNEL-POSTRTG";

/// Between two pings, and two words of a connection. Tests run side by side: thirty pairs at ten milliseconds
/// take a whole processor.
const PERIOD: Duration = Duration::from_millis(50);
/// A pause is some milliseconds, or half a second with Weave Net; on a busy machine it may be longer. What
/// lasts longer than this does not end by itself.
const PAUSE: Duration = Duration::from_secs(5);

/// From one pod to another, all the time: a connection, and pings.
pub(crate) struct Traffic {
    what: String,
    stream: Steady,
    pings: Pinger,
}

impl Traffic {
    fn start(from: &OldPod, to: &OldPod) -> Result<Self> {
        let at = SocketAddr::new(to.address, 0);
        Ok(Self {
            what: format!("{} to {}", from.plan.name, to.plan.name),
            stream: Steady::start_every(PERIOD, &from.netns(), &to.netns(), at)?,
            pings: Pinger::start_in(&from.netns(), to.address, PERIOD)?,
        })
    }

    /// No connection may break, and no pair may stay apart. The longest pause.
    fn stop(self) -> Result<Duration> {
        let pings = self.pings.stop()?;
        self.stream.stop().with_context(|| self.what.clone())?;
        let pause = PERIOD * pings.longest_gap() as u32;
        ensure!(pause < PAUSE, "{}: no ping was answered for {pause:?}", self.what);
        Ok(pause)
    }
}

/// From each pod to each other one.
pub(crate) fn everywhere(pods: &[OldPod]) -> Result<Vec<Traffic>> {
    let pairs = pods.iter().flat_map(|from| pods.iter().map(move |to| (from, to)));
    pairs
        .filter(|(from, to)| from.address != to.address)
        .map(|(a, b)| Traffic::start(a, b))
        .collect()
}

pub(crate) fn stop(traffic: Vec<Traffic>) -> Result<()> {
    let (mut longest, mut broken) = (Duration::ZERO, Vec::new());
    // All at once: each waits a second for what may still arrive.
    let ends: Vec<_> =
        traffic.into_iter().map(|pair| std::thread::spawn(move || pair.stop())).collect();
    for end in ends {
        match end.join().map_err(|_| anyhow!("it panicked"))? {
            Ok(pause) => longest = longest.max(pause),
            Err(error) => broken.push(error),
        }
    }
    println!("longest pause: {longest:?}");
    ensure!(broken.is_empty(), "{broken:#?}");
    Ok(())
}

/// Pods that are still wired by the old network.
pub(crate) fn pods_left(cluster: &Cluster, old: &Old, number: usize) -> Result<usize> {
    old.network.pods_left(&cluster.node(number).spec().netns)
}

fn set(cluster: &mut Cluster, number: usize, wish: &str) {
    cluster.node_mut(number).spec_mut().env.push(("TAKEOVER".to_owned(), wish.to_owned()));
}

/// Three nodes with two pods each, all taken over.
fn taken_over(network: OldNetwork) -> Result<(Cluster, Old)> {
    let cluster = Cluster::builder().range(network.range()).env("TAKEOVER", "on").stopped();
    let mut cluster = cluster.start()?;
    let old = old_network::wire(&mut cluster, network, 2)?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    cluster.wait_one_ledger()?;
    Ok((cluster, old))
}

#[test]
fn pods_of_flannel_change_over_node_by_node_and_notice_nothing() -> Result<()> {
    node_by_node(OldNetwork::Flannel)
}

#[test]
fn pods_of_weave_net_change_over_node_by_node_and_notice_nothing() -> Result<()> {
    node_by_node(OldNetwork::Weave)
}

#[test]
fn pods_with_both_families_change_over_node_by_node_and_notice_nothing() -> Result<()> {
    node_by_node(OldNetwork::FlannelDualStack)
}

#[test]
fn pods_of_canal_change_over_node_by_node_and_notice_nothing() -> Result<()> {
    node_by_node(OldNetwork::Canal)
}

fn node_by_node(network: OldNetwork) -> Result<()> {
    let cluster = Cluster::builder().range(network.range()).env("TAKEOVER", "on").stopped();
    let mut cluster = cluster.start()?;
    let old = old_network::wire(&mut cluster, network, 2)?;
    let pods = &old.pods;
    if network == OldNetwork::Flannel {
        // A rule of its agent's, which is of use until all have changed.
        let (node, range) = (cluster.node(1), network.range());
        node.exec(&["iptables-nft", "-t", "nat", "-N", RULES])?;
        let hide = ["-A", RULES, "-s", range, "!", "-d", range, "-j", "MASQUERADE"];
        node.exec(&[&["iptables-nft", "-t", "nat"], &hide[..]].concat())?;
    }
    let before: Vec<String> = pods.iter().map(OldPod::inside).collect::<Result<_>>()?;
    let traffic = everywhere(pods)?;
    // Two can found the cluster. The third still has its old network for a while.
    for number in 1..=2 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    std::thread::sleep(Duration::from_secs(2));
    cluster.node_mut(3).start()?;
    cluster.wait_ready()?;
    cluster.wait_one_ledger()?;
    for number in 1..=3 {
        assert_eq!(
            (pods_left(&cluster, &old, number)?, cluster.node(number).veths()?.len()),
            (0, 2)
        );
    }
    // Whatever they remember of the old network is not needed.
    for pod in pods {
        pod.netns().exec(&["ip", "neigh", "flush", "all"])?;
    }
    std::thread::sleep(Duration::from_secs(1));
    stop(traffic)?;
    let after: Vec<String> = pods.iter().map(OldPod::inside).collect::<Result<_>>()?;
    assert_eq!(before, after);
    // New pods are weft's, and reach the others.
    let new = cluster.add_pods(1)?;
    for new in &new {
        for old in pods {
            new.wait_ping(old.address, PATIENCE)?;
        }
    }
    // A pod that the old plugin has made all the same becomes weft's as well.
    let late = old_network::add_pod(&cluster, network, 1, 77)?;
    wait_until("the late pod is taken over", PATIENCE, || Ok(pods_left(&cluster, &old, 1)? == 0))?;
    new[2].wait_ping(late.address, PATIENCE)?;
    if network == OldNetwork::Flannel {
        weft_comes_first(&cluster)?;
    }
    wait_until("the node is well, with a note", PATIENCE, || {
        let status = cluster.node(1).status()?;
        let old = status.conditions.iter().any(|it| it.reason == Reason::OldNetwork);
        ensure!(status.health == Health::Ok, "{:?}", status.conditions);
        Ok(old)
    })?;
    // The plugin checks and ends pods that the old one has made.
    let shim = cluster.node(1).shim();
    shim.pod("CHECK", &pods[0].plan)?.ok("CHECK of an old pod")?;
    pods[0].netns().exec(&["ip", "-4", "addr", "flush", "dev", "eth0"])?;
    let broken = shim.pod("CHECK", &pods[0].plan)?.message();
    ensure!(broken.contains("has lost address"), "{broken}");
    shim.pod("DEL", &pods[0].plan)?.ok("DEL of an old pod")?;
    let left =
        wait_until("its device is gone", PATIENCE, || Ok(cluster.node(1).veths()?.len() == 3));
    left?;
    if network == OldNetwork::Flannel {
        an_address_of_two_is_named(&cluster, &old, new[0].address())?;
    }
    Ok(())
}

/// The old agent writes its configuration at each start, and runtimes take the first file.
fn weft_comes_first(cluster: &Cluster) -> Result<()> {
    let conf = cluster.node(1).spec().conf_dir();
    fs::write(conf.join("10-flannel.conflist"), "{}")?;
    let files = fs::read_dir(&conf)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    let first = files.iter().min().context("no file")?;
    ensure!(fs::read_to_string(first)?.contains("\"weft\""), "{first:?} comes first");
    Ok(())
}

/// An old plugin does not know which addresses weft has given to pods.
fn an_address_of_two_is_named(cluster: &Cluster, old: &Old, taken: IpAddr) -> Result<()> {
    let IpAddr::V4(taken) = taken else { bail!("no IPv4") };
    let clash = old_network::add_pod(cluster, old.network, 1, usize::from(taken.octets()[3]))?;
    old_network::add_pod(cluster, old.network, 1, 78)?;
    wait_until("one pod is taken over, and the other named", PATIENCE, || {
        let conditions = cluster.node(1).status()?.conditions;
        let named = conditions.iter().any(|it| it.message.contains(&clash.plan.name));
        ensure!(named, "{conditions:?}");
        Ok(pods_left(cluster, old, 1)? == 1)
    })
    .map(drop)
}

/// Removed under a living agent of flannel's, the tunnel would be there again for good.
#[test]
fn flannel_is_not_removed_while_it_runs() -> Result<()> {
    let network = OldNetwork::Flannel;
    let cluster =
        Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on").stopped();
    let mut cluster = cluster.start()?;
    old_network::wire(&mut cluster, network, 1)?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    set(&mut cluster, 1, "finish");
    cluster.node_mut(1).terminate()?;
    let netns = cluster.node(1).netns();
    let remake = "for n in $(seq 100); do ip link add flannel.1 type bridge; sleep 0.1; done; true";
    let agent = std::thread::spawn(move || netns.exec(&["sh", "-c", remake]));
    cluster.node_mut(1).start()?;
    wait_until("flannel is told of", PATIENCE, || {
        let conditions = cluster.node(1).status()?.conditions;
        Ok(conditions.iter().any(|it| it.message.contains("still runs on this node")))
    })?;
    agent.join().map_err(|_| anyhow!("it panicked"))??;
    wait_until("it is gone", PATIENCE, || {
        Ok(!cluster.node(1).exec(&["ip", "-br", "link"])?.contains("flannel"))
    })
    .map(drop)
}

#[test]
fn a_node_can_go_back_and_forth_and_then_flannel_goes() -> Result<()> {
    back_and_forth(OldNetwork::Flannel)
}

#[test]
fn a_node_can_go_back_and_forth_and_then_weave_net_goes() -> Result<()> {
    back_and_forth(OldNetwork::Weave)
}

#[test]
fn a_node_with_both_families_can_go_back_and_forth() -> Result<()> {
    back_and_forth(OldNetwork::FlannelDualStack)
}

#[test]
fn a_node_can_go_back_and_forth_and_then_canal_goes() -> Result<()> {
    back_and_forth(OldNetwork::Canal)
}

fn back_and_forth(network: OldNetwork) -> Result<()> {
    let (mut cluster, mut old) = taken_over(network)?;
    let pods = &old.pods;
    let (new, beside) = (cluster.node(2).add_pod()?, cluster.node(1).add_pod()?);
    let traffic = everywhere(pods)?;
    set(&mut cluster, 1, "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    wait_until("the pods are back on their bridge", PATIENCE, || {
        Ok(pods_left(&cluster, &old, 1)? == 2)
    })?;
    // Without Kubernetes an agent that has nothing to do ends.
    cluster.node_mut(1).wait_exit(PATIENCE)?;
    for pod in &pods[..2] {
        pod.netns().exec(&["ip", "neigh", "flush", "all"])?;
        new.wait_ping(pod.address, PATIENCE)?;
        beside.wait_ping(pod.address, PATIENCE)?;
    }
    let conf = cluster.node(1).spec().conf_dir();
    assert!(conf.join(network.configuration()).exists() && !conf.join("10-weft.conflist").exists());
    set(&mut cluster, 1, "on");
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    wait_until("the pods are weft's again", PATIENCE, || Ok(pods_left(&cluster, &old, 1)? == 0))?;
    cluster.wait_one_ledger()?;
    for number in 1..=3 {
        set(&mut cluster, number, "finish");
        cluster.node_mut(number).terminate()?;
        cluster.node_mut(number).start()?;
        if !old.agents.is_empty() {
            wait_until("its agent, which still runs, is told of", PATIENCE, || {
                let conditions = cluster.node(number).status()?.conditions;
                Ok(conditions.iter().any(|it| it.message.contains("still runs on this node")))
            })?;
            old.agents.clear();
        }
        wait_until("what the old network has left is gone", PATIENCE, || {
            let links = cluster.node(number).exec(&["ip", "-br", "link"])?;
            Ok(["cni0", "flannel", "weave", "vethwe-"].iter().all(|name| !links.contains(name)))
        })?;
    }
    cluster.wait_ready()?;
    std::thread::sleep(Duration::from_secs(1));
    stop(traffic)?;
    for pod in pods {
        pod.netns().exec(&["ip", "neigh", "flush", "all"])?;
        new.wait_ping(pod.address, PATIENCE)?;
    }
    for node in cluster.nodes() {
        let routes = node.exec(&["ip", "route", "show", "root", "10.0.0.0/8", "proto", "boot"])?;
        ensure!(routes.trim().is_empty(), "the old network has left {routes}");
        let noted = fs::read_dir(node.spec().directory.join(CACHE).join("results"))?;
        ensure!(noted.count() == 0, "the runtime still knows the old network");
    }
    Ok(())
}

/// Weave Net's agent does not start beside weft's routes, so who goes back cannot wait for it.
#[test]
fn a_node_goes_back_to_weave_net_though_its_agent_has_ended() -> Result<()> {
    let (mut cluster, mut old) = taken_over(OldNetwork::Weave)?;
    let netns = cluster.node(1).netns();
    let account = old.agents.remove(0).stop().context("it panicked")?;
    // A node is ready as soon as it can accept an ADD, which may be before it has its routes.
    wait_until("weft's routes, which keep that agent from starting", PATIENCE, || {
        Ok(netns.exec(&["ip", "route"])?.contains("10.32.0.0/26"))
    })?;
    set(&mut cluster, 1, "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    wait_until("the pods are back on their bridge", PATIENCE, || {
        Ok(pods_left(&cluster, &old, 1)? == 2)
    })?;
    cluster.node_mut(1).wait_exit(PATIENCE)?;
    let _agent = account.serve(&netns)?;
    // Now it can be told.
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(PATIENCE)?;
    let owned = netns.run(|| http::request(weaver::ADDRESS, "GET", "/ip", None, b""))??.text();
    assert!(!owned.contains("\"weft\"") && owned.matches("containerid").count() == 3, "{owned}");
    Ok(())
}

/// In Kubernetes the agent waits, and a rollout does not wait for it.
#[test]
fn a_node_says_first_what_would_happen() -> Result<()> {
    say_first(OldNetwork::Flannel)
}

#[test]
fn a_node_with_weave_net_says_first_what_would_happen() -> Result<()> {
    say_first(OldNetwork::Weave)
}

fn say_first(network: OldNetwork) -> Result<()> {
    let cluster = Cluster::builder().kubernetes().nodes(1).range(network.range());
    let mut cluster = cluster.env("TAKEOVER", "wait").stopped().start()?;
    let old = old_network::wire(&mut cluster, network, 2)?;
    cluster.node_mut(1).start()?;
    wait_until("the agent tells of the old network", PATIENCE, || {
        let status = cluster.node(1).status()?;
        let told =
            |it: &Condition| it.reason == Reason::OldNetwork && it.message.contains("its 2 pods");
        ensure!(status.conditions.iter().any(told), "{:?}", status.conditions);
        Ok(true)
    })?;
    assert_eq!(cluster.node(1).request("GET", "/status", b"")?.code, 200);
    assert_eq!(pods_left(&cluster, &old, 1)?, 2);
    let traffic = everywhere(&old.pods)?;
    set(&mut cluster, 1, "on");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    wait_until("the pods are weft's", PATIENCE, || Ok(pods_left(&cluster, &old, 1)? == 0))?;
    stop(traffic)
}

/// Whenever the agent is killed, its next life goes on, and pods have their network all the while.
#[test]
fn a_takeover_that_is_cut_off_goes_on() -> Result<()> {
    cut_off(OldNetwork::Flannel)
}

#[test]
fn a_takeover_of_weave_net_that_is_cut_off_goes_on() -> Result<()> {
    cut_off(OldNetwork::Weave)
}

fn cut_off(network: OldNetwork) -> Result<()> {
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    let old = old_network::wire(&mut cluster, network, 12)?;
    let traffic = everywhere(&old.pods[..3])?;
    for millis in [60, 90, 120, 150, 200, 300, 500] {
        cluster.node_mut(1).start()?;
        std::thread::sleep(Duration::from_millis(millis));
        cluster.node_mut(1).kill9()?;
    }
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    assert_eq!((pods_left(&cluster, &old, 1)?, cluster.node(1).veths()?.len()), (0, 12));
    std::thread::sleep(Duration::from_secs(1));
    stop(traffic)
}

/// Weave Net's agent goes on running, and may give out addresses at any time.
#[test]
fn weave_net_and_weft_give_no_address_twice() -> Result<()> {
    let network = OldNetwork::Weave;
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    let old = old_network::wire(&mut cluster, network, 2)?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let own = cluster.node(1).add_pod()?;
    let late = old_network::add_pod(&cluster, network, 1, 0)?;
    wait_until("the late pod is taken over", PATIENCE, || Ok(pods_left(&cluster, &old, 1)? == 0))?;
    cluster.node(1).shim().pod("DEL", &old.pods[0].plan)?.ok("DEL of an old pod")?;
    set(&mut cluster, 1, "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(PATIENCE)?;
    let mut used = BTreeSet::from([own.address(), late.address, old.pods[1].address]);
    for _ in 0..4 {
        let new = old_network::add_pod(&cluster, network, 1, 0)?;
        ensure!(used.insert(new.address), "{} has two pods", new.address);
        own.wait_ping(new.address, PATIENCE)?;
    }
    ensure!(
        used.contains(&old.pods[0].address),
        "the address of the pod that is gone stays in use"
    );
    Ok(())
}
