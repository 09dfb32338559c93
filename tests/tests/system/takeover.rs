//! Migration from another CNI plugin: its pods keep their connections and are managed by weft
//! afterward.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use weft_lab::cni_cache::CACHE_DIR_NAME;
use weft_lab::{http, weaver};
use weft_proto::api::{Condition, Health, Reason};
use weft_tests::pinger::Pinger;
use weft_tests::previous_cni::{self, OldPod, PreviousCni, PreviousCniSetup};
use weft_tests::stream::SteadyStream;
use weft_tests::{Cluster, WAIT_TIMEOUT, wait_until};

/// The iptables chain in which flanneld masquerades egress traffic.
const FLANNEL_NAT_CHAIN: &str = "FLANNEL-POSTRTG";

/// Interval between pings, and between writes on a connection. Tests run in parallel, and thirty
/// pairs at 10 ms would use a whole CPU.
const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// Longest acceptable outage. An outage normally lasts a few milliseconds, or half a second with
/// Weave Net, and longer on a busy machine. One that exceeds this limit is permanent.
const MAX_OUTAGE: Duration = Duration::from_secs(5);

/// Continuous traffic from one pod to another: a TCP connection and pings.
pub(crate) struct Traffic {
    what: String,
    stream: SteadyStream,
    pings: Pinger,
}

impl Traffic {
    fn start(from: &OldPod, to: &OldPod) -> Result<Self> {
        let at = SocketAddr::new(to.address, 0);
        Ok(Self {
            what: format!("{} to {}", from.plan.name, to.plan.name),
            stream: SteadyStream::start_every(SEND_INTERVAL, &from.netns(), &to.netns(), at)?,
            pings: Pinger::start_in(&from.netns(), to.address, SEND_INTERVAL)?,
        })
    }

    /// Stops the traffic and returns the longest outage. Fails if the connection broke or an outage
    /// reached `MAX_OUTAGE`.
    fn stop(self) -> Result<Duration> {
        let pings = self.pings.stop()?;
        self.stream.stop().with_context(|| self.what.clone())?;
        let outage = SEND_INTERVAL * pings.longest_gap() as u32;
        ensure!(outage < MAX_OUTAGE, "{}: no ping was answered for {outage:?}", self.what);
        Ok(outage)
    }
}

/// Starts traffic from each pod to every other pod.
pub(crate) fn start_all_pairs(pods: &[OldPod]) -> Result<Vec<Traffic>> {
    let pairs = pods.iter().flat_map(|from| pods.iter().map(move |to| (from, to)));
    pairs
        .filter(|(from, to)| from.address != to.address)
        .map(|(a, b)| Traffic::start(a, b))
        .collect()
}

pub(crate) fn stop_traffic(traffic: Vec<Traffic>) -> Result<()> {
    let (mut longest, mut broken) = (Duration::ZERO, Vec::new());
    // Stop all pairs in parallel, because each waits a second for packets in flight.
    let threads: Vec<_> =
        traffic.into_iter().map(|pair| std::thread::spawn(move || pair.stop())).collect();
    for thread in threads {
        match thread.join().map_err(|_| anyhow!("a traffic thread panicked"))? {
            Ok(outage) => longest = longest.max(outage),
            Err(error) => broken.push(error),
        }
    }
    println!("longest outage: {longest:?}");
    ensure!(broken.is_empty(), "{broken:#?}");
    Ok(())
}

/// Returns the number of the node's pods that are still attached to the previous CNI plugin's
/// network.
pub(crate) fn unmigrated_pods(
    cluster: &Cluster,
    old: &PreviousCniSetup,
    number: usize,
) -> Result<usize> {
    old.network.count_unmigrated_pods(&cluster.node(number).spec().netns)
}

fn set_takeover(cluster: &mut Cluster, number: usize, mode: &str) {
    cluster.node_mut(number).spec_mut().env.push(("TAKEOVER".to_owned(), mode.to_owned()));
}

/// Starts three nodes with two pods each, and migrates them all.
fn start_migrated_cluster(network: PreviousCni) -> Result<(Cluster, PreviousCniSetup)> {
    let cluster = Cluster::builder().range(network.range()).env("TAKEOVER", "on").stopped();
    let mut cluster = cluster.start()?;
    let old = previous_cni::set_up(&mut cluster, network, 2)?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    cluster.wait_one_ledger()?;
    Ok((cluster, old))
}

#[test]
fn flannel_pods_migrate_node_by_node_without_disruption() -> Result<()> {
    migrate_node_by_node(PreviousCni::Flannel)
}

#[test]
fn weave_net_pods_migrate_node_by_node_without_disruption() -> Result<()> {
    migrate_node_by_node(PreviousCni::Weave)
}

#[test]
fn dual_stack_pods_migrate_node_by_node_without_disruption() -> Result<()> {
    migrate_node_by_node(PreviousCni::FlannelDualStack)
}

#[test]
fn canal_pods_migrate_node_by_node_without_disruption() -> Result<()> {
    migrate_node_by_node(PreviousCni::Canal)
}

fn migrate_node_by_node(network: PreviousCni) -> Result<()> {
    let cluster = Cluster::builder().range(network.range()).env("TAKEOVER", "on").stopped();
    let mut cluster = cluster.start()?;
    let old = previous_cni::set_up(&mut cluster, network, 2)?;
    let pods = &old.pods;
    if network == PreviousCni::Flannel {
        // flanneld's masquerade rule, which is needed until all nodes have migrated.
        let (node, range) = (cluster.node(1), network.range());
        node.exec(&["iptables-nft", "-t", "nat", "-N", FLANNEL_NAT_CHAIN])?;
        let masquerade =
            ["-A", FLANNEL_NAT_CHAIN, "-s", range, "!", "-d", range, "-j", "MASQUERADE"];
        node.exec(&[&["iptables-nft", "-t", "nat"], &masquerade[..]].concat())?;
    }
    let before: Vec<String> = pods.iter().map(OldPod::network_state).collect::<Result<_>>()?;
    let traffic = start_all_pairs(pods)?;
    // Two nodes can bootstrap the cluster. The third stays on the previous CNI plugin for a while.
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
            (unmigrated_pods(&cluster, &old, number)?, cluster.node(number).veths()?.len()),
            (0, 2)
        );
    }
    // The pods must not depend on neighbor entries from before the migration.
    for pod in pods {
        pod.netns().exec(&["ip", "neigh", "flush", "all"])?;
    }
    std::thread::sleep(Duration::from_secs(1));
    stop_traffic(traffic)?;
    let after: Vec<String> = pods.iter().map(OldPod::network_state).collect::<Result<_>>()?;
    assert_eq!(before, after);
    // New pods are attached by weft and reach the migrated ones.
    let new = cluster.add_pods(1)?;
    for new in &new {
        for old in pods {
            new.wait_ping(old.address, WAIT_TIMEOUT)?;
        }
    }
    // A pod that the previous plugin attaches after the migration is migrated too.
    let late = previous_cni::add_pod(&cluster, network, 1, 77)?;
    wait_until("the late pod to be migrated", WAIT_TIMEOUT, || {
        Ok(unmigrated_pods(&cluster, &old, 1)? == 0)
    })?;
    new[2].wait_ping(late.address, WAIT_TIMEOUT)?;
    if network == PreviousCni::Flannel {
        assert_weft_conflist_first(&cluster)?;
    }
    wait_until("health Ok with an OldNetwork condition", WAIT_TIMEOUT, || {
        let status = cluster.node(1).status()?;
        let old = status.conditions.iter().any(|it| it.reason == Reason::OldNetwork);
        ensure!(status.health == Health::Ok, "{:?}", status.conditions);
        Ok(old)
    })?;
    // weft's plugin handles CHECK and DEL for pods that the previous plugin attached.
    let shim = cluster.node(1).shim();
    shim.pod("CHECK", &pods[0].plan)?.ok("CHECK of an old pod")?;
    pods[0].netns().exec(&["ip", "-4", "addr", "flush", "dev", "eth0"])?;
    let broken = shim.pod("CHECK", &pods[0].plan)?.message();
    ensure!(broken.contains("has lost address"), "{broken}");
    shim.pod("DEL", &pods[0].plan)?.ok("DEL of an old pod")?;
    let left = wait_until("its veth to be deleted", WAIT_TIMEOUT, || {
        Ok(cluster.node(1).veths()?.len() == 3)
    });
    left?;
    if network == PreviousCni::Flannel {
        assert_duplicate_address_reported(&cluster, &old, new[0].address())?;
    }
    Ok(())
}

/// Verifies that weft's conflist stays first. flannel rewrites its configuration at each start, and
/// runtimes use the first file.
fn assert_weft_conflist_first(cluster: &Cluster) -> Result<()> {
    let conf = cluster.node(1).spec().conf_dir();
    fs::write(conf.join("10-flannel.conflist"), "{}")?;
    let files = fs::read_dir(&conf)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
    let first = files.iter().min().context("no file")?;
    ensure!(fs::read_to_string(first)?.contains("\"weft\""), "{first:?} comes first");
    Ok(())
}

/// Verifies that a duplicate address is reported. The previous plugin does not know which addresses
/// weft has leased.
fn assert_duplicate_address_reported(
    cluster: &Cluster,
    old: &PreviousCniSetup,
    taken: IpAddr,
) -> Result<()> {
    let IpAddr::V4(taken) = taken else { bail!("no IPv4") };
    let clash = previous_cni::add_pod(cluster, old.network, 1, usize::from(taken.octets()[3]))?;
    previous_cni::add_pod(cluster, old.network, 1, 78)?;
    wait_until("one pod to be migrated and the other to be reported", WAIT_TIMEOUT, || {
        let conditions = cluster.node(1).status()?.conditions;
        let named = conditions.iter().any(|it| it.message.contains(&clash.plan.name));
        ensure!(named, "{conditions:?}");
        Ok(unmigrated_pods(cluster, old, 1)? == 1)
    })
    .map(drop)
}

/// If the tunnel were removed while flanneld runs, flanneld would recreate it and it would stay
/// forever.
#[test]
fn flannel_is_not_removed_while_it_runs() -> Result<()> {
    let network = PreviousCni::Flannel;
    let cluster =
        Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on").stopped();
    let mut cluster = cluster.start()?;
    previous_cni::set_up(&mut cluster, network, 1)?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    set_takeover(&mut cluster, 1, "finish");
    cluster.node_mut(1).terminate()?;
    let netns = cluster.node(1).netns();
    let remake = "for n in $(seq 100); do ip link add flannel.1 type bridge; sleep 0.1; done; true";
    let agent = std::thread::spawn(move || netns.exec(&["sh", "-c", remake]));
    cluster.node_mut(1).start()?;
    wait_until("the running flanneld to be reported", WAIT_TIMEOUT, || {
        let conditions = cluster.node(1).status()?.conditions;
        Ok(conditions.iter().any(|it| it.message.contains("still runs on this node")))
    })?;
    agent.join().map_err(|_| anyhow!("the fake flanneld panicked"))??;
    wait_until("flannel's interfaces to be removed", WAIT_TIMEOUT, || {
        Ok(!cluster.node(1).exec(&["ip", "-br", "link"])?.contains("flannel"))
    })
    .map(drop)
}

#[test]
fn a_flannel_node_can_undo_redo_and_finish_the_migration() -> Result<()> {
    undo_redo_and_finish(PreviousCni::Flannel)
}

#[test]
fn a_weave_net_node_can_undo_redo_and_finish_the_migration() -> Result<()> {
    undo_redo_and_finish(PreviousCni::Weave)
}

#[test]
fn a_dual_stack_node_can_undo_redo_and_finish_the_migration() -> Result<()> {
    undo_redo_and_finish(PreviousCni::FlannelDualStack)
}

#[test]
fn a_canal_node_can_undo_redo_and_finish_the_migration() -> Result<()> {
    undo_redo_and_finish(PreviousCni::Canal)
}

fn undo_redo_and_finish(network: PreviousCni) -> Result<()> {
    let (mut cluster, mut old) = start_migrated_cluster(network)?;
    let pods = &old.pods;
    let (new, neighbor) = (cluster.node(2).add_pod()?, cluster.node(1).add_pod()?);
    let traffic = start_all_pairs(pods)?;
    set_takeover(&mut cluster, 1, "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    wait_until("the pods to be back on their bridge", WAIT_TIMEOUT, || {
        Ok(unmigrated_pods(&cluster, &old, 1)? == 2)
    })?;
    // Outside of Kubernetes, an agent with nothing to do exits.
    cluster.node_mut(1).wait_exit(WAIT_TIMEOUT)?;
    for pod in &pods[..2] {
        pod.netns().exec(&["ip", "neigh", "flush", "all"])?;
        new.wait_ping(pod.address, WAIT_TIMEOUT)?;
        neighbor.wait_ping(pod.address, WAIT_TIMEOUT)?;
    }
    let conf = cluster.node(1).spec().conf_dir();
    assert!(conf.join(network.conflist_name()).exists() && !conf.join("10-weft.conflist").exists());
    set_takeover(&mut cluster, 1, "on");
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    wait_until("the pods to be migrated again", WAIT_TIMEOUT, || {
        Ok(unmigrated_pods(&cluster, &old, 1)? == 0)
    })?;
    cluster.wait_one_ledger()?;
    for number in 1..=3 {
        set_takeover(&mut cluster, number, "finish");
        cluster.node_mut(number).terminate()?;
        cluster.node_mut(number).start()?;
        if !old.agents.is_empty() {
            wait_until("the previous plugin's running agent to be reported", WAIT_TIMEOUT, || {
                let conditions = cluster.node(number).status()?.conditions;
                Ok(conditions.iter().any(|it| it.message.contains("still runs on this node")))
            })?;
            old.agents.clear();
        }
        // The agent removes the interfaces first, and this record last.
        let record = cluster.node(number).spec().state_dir().join("takeover.json");
        wait_until("the migration to be finished", WAIT_TIMEOUT, || Ok(!record.exists()))?;
        let links = cluster.node(number).exec(&["ip", "-br", "link"])?;
        let old_names = ["cni0", "flannel", "weave", "vethwe-"];
        ensure!(old_names.iter().all(|name| !links.contains(name)), "interfaces remain: {links}");
    }
    cluster.wait_ready()?;
    std::thread::sleep(Duration::from_secs(1));
    stop_traffic(traffic)?;
    for pod in pods {
        pod.netns().exec(&["ip", "neigh", "flush", "all"])?;
        new.wait_ping(pod.address, WAIT_TIMEOUT)?;
    }
    for node in cluster.nodes() {
        let routes = node.exec(&["ip", "route", "show", "root", "10.0.0.0/8", "proto", "boot"])?;
        ensure!(routes.trim().is_empty(), "routes of the previous plugin remain: {routes}");
        let cached = fs::read_dir(node.spec().directory.join(CACHE_DIR_NAME).join("results"))?;
        ensure!(
            cached.count() == 0,
            "the runtime's cache still has results of the previous plugin"
        );
    }
    Ok(())
}

/// Weave Net's agent does not start while weft's routes exist, so an undo cannot wait for it.
#[test]
fn undo_restores_weave_net_although_its_agent_has_exited() -> Result<()> {
    let (mut cluster, mut old) = start_migrated_cluster(PreviousCni::Weave)?;
    let netns = cluster.node(1).netns();
    let account = old.agents.remove(0).stop().context("the fake Weave Net panicked")?;
    // A node is ready as soon as it can accept an ADD, which may be before it has its routes.
    wait_until("weft's routes, which keep Weave Net's agent from starting", WAIT_TIMEOUT, || {
        Ok(netns.exec(&["ip", "route"])?.contains("10.32.0.0/26"))
    })?;
    set_takeover(&mut cluster, 1, "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    wait_until("the pods to be back on their bridge", WAIT_TIMEOUT, || {
        Ok(unmigrated_pods(&cluster, &old, 1)? == 2)
    })?;
    cluster.node_mut(1).wait_exit(WAIT_TIMEOUT)?;
    let _agent = account.serve(&netns)?;
    // Now weft can hand the addresses back to Weave Net's agent.
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(WAIT_TIMEOUT)?;
    let owned = netns.run(|| http::request(weaver::API_ADDR, "GET", "/ip", None, b""))??.text();
    assert!(!owned.contains("\"weft\"") && owned.matches("containerid").count() == 3, "{owned}");
    Ok(())
}

/// In Kubernetes, a waiting agent keeps running and reports ready, so that it does not block a
/// rollout.
#[test]
fn a_waiting_flannel_node_previews_the_migration() -> Result<()> {
    preview_then_migrate(PreviousCni::Flannel)
}

#[test]
fn a_waiting_weave_net_node_previews_the_migration() -> Result<()> {
    preview_then_migrate(PreviousCni::Weave)
}

fn preview_then_migrate(network: PreviousCni) -> Result<()> {
    let cluster = Cluster::builder().kubernetes().nodes(1).range(network.range());
    let mut cluster = cluster.env("TAKEOVER", "wait").stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, network, 2)?;
    cluster.node_mut(1).start()?;
    wait_until("the agent to report the previous CNI plugin", WAIT_TIMEOUT, || {
        let status = cluster.node(1).status()?;
        let is_reported =
            |it: &Condition| it.reason == Reason::OldNetwork && it.message.contains("its 2 pods");
        ensure!(status.conditions.iter().any(is_reported), "{:?}", status.conditions);
        Ok(true)
    })?;
    assert_eq!(cluster.node(1).request("GET", "/status", b"")?.code, 200);
    assert_eq!(unmigrated_pods(&cluster, &old, 1)?, 2);
    let traffic = start_all_pairs(&old.pods)?;
    set_takeover(&mut cluster, 1, "on");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    wait_until("the pods to be migrated", WAIT_TIMEOUT, || {
        Ok(unmigrated_pods(&cluster, &old, 1)? == 0)
    })?;
    stop_traffic(traffic)
}

/// Whenever the agent is killed, its next run resumes the migration, and the pods stay connected
/// throughout.
#[test]
fn an_interrupted_takeover_resumes() -> Result<()> {
    interrupt_repeatedly(PreviousCni::Flannel)
}

#[test]
fn an_interrupted_takeover_of_weave_net_resumes() -> Result<()> {
    interrupt_repeatedly(PreviousCni::Weave)
}

fn interrupt_repeatedly(network: PreviousCni) -> Result<()> {
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, network, 12)?;
    let traffic = start_all_pairs(&old.pods[..3])?;
    for millis in [60, 90, 120, 150, 200, 300, 500] {
        cluster.node_mut(1).start()?;
        std::thread::sleep(Duration::from_millis(millis));
        cluster.node_mut(1).kill9()?;
    }
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    assert_eq!((unmigrated_pods(&cluster, &old, 1)?, cluster.node(1).veths()?.len()), (0, 12));
    std::thread::sleep(Duration::from_secs(1));
    stop_traffic(traffic)
}

/// Weave Net's agent keeps running and may allocate addresses at any time.
#[test]
fn weave_net_and_weft_never_allocate_the_same_address() -> Result<()> {
    let network = PreviousCni::Weave;
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, network, 2)?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let own = cluster.node(1).add_pod()?;
    let late = previous_cni::add_pod(&cluster, network, 1, 0)?;
    wait_until("the late pod to be migrated", WAIT_TIMEOUT, || {
        Ok(unmigrated_pods(&cluster, &old, 1)? == 0)
    })?;
    cluster.node(1).shim().pod("DEL", &old.pods[0].plan)?.ok("DEL of an old pod")?;
    set_takeover(&mut cluster, 1, "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(WAIT_TIMEOUT)?;
    let mut used = BTreeSet::from([own.address(), late.address, old.pods[1].address]);
    for _ in 0..4 {
        let new = previous_cni::add_pod(&cluster, network, 1, 0)?;
        ensure!(used.insert(new.address), "{} was allocated to two pods", new.address);
        own.wait_ping(new.address, WAIT_TIMEOUT)?;
    }
    ensure!(used.contains(&old.pods[0].address), "the address of the deleted pod was not released");
    Ok(())
}
