//! While an agent is down, its node keeps its pods, and new pods are scheduled elsewhere.

use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use serde_json::json;
use weft_config::{Config, Flags, MapEnv};
use weft_kube::Kube;
use weft_kube::events::Emitter;
use weft_kube::missing_agents::{Members, MissingAgentTimings, watch};
use weft_lab::pods::{CniCall, Shim};
use weft_proto::id::NodeId;
use weft_proto::names::READY_FILE;
use weft_tests::apiserver::objects::{self, SeenEvent};
use weft_tests::apiserver::{Effect, Verb};
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_status};
use weft_tests::{ApiServer, Cluster, Node, Result, wait_until};

/// Shortened versions of the agent's timings.
const TIMINGS: MissingAgentTimings = MissingAgentTimings {
    grace_period: Duration::from_secs(1),
    turn_delay: Duration::from_secs(12),
    recheck_interval: Duration::from_secs(60),
};

fn node_id(node: &Node) -> Result<NodeId> {
    node.status()?.node.id.parse().ok().context("no node ID")
}

/// Returns the status and reason of the Node's `NetworkUnavailable` condition.
fn network_condition(api: &ApiServer, node: &str) -> Result<(String, String)> {
    let object = api.get("nodes", "", node)?.context("no Node")?;
    let condition = objects::condition(&object, "NetworkUnavailable").context("no condition")?;
    let text = |field: &str| condition[field].as_str().unwrap_or_default().to_owned();
    Ok((text("status"), text("reason")))
}

fn is_marked(api: &ApiServer, node: &str) -> bool {
    network_condition(api, node).is_ok_and(|(status, _)| status == "True")
}

fn wait_network(api: &ApiServer, node: &str, status: &str, reason: &str) -> Result {
    wait_until(&format!("NetworkUnavailable={status} of {node}"), CONDITION_TIMEOUT, || {
        let condition = network_condition(api, node)?;
        if condition != (status.to_owned(), reason.to_owned()) {
            bail!("the condition is {condition:?}");
        }
        Ok(true)
    })?;
    Ok(())
}

/// Runs the missing-agent watcher on behalf of the `living` nodes, with `missing` as the
/// unresponsive member, until `done` returns true.
fn run_watchers(
    cluster: &Cluster,
    living: &[usize],
    missing: (NodeId, &str),
    done: impl Fn() -> bool + Sync,
) -> Result {
    let mut members = Members::default();
    for number in living {
        members.alive.insert(node_id(cluster.node(*number))?);
    }
    members.unresponsive.insert(missing.0, missing.1.to_owned());
    let file = cluster.directory().join("kubeconfig");
    let file = file.to_str().context("a path")?.to_owned();
    let work = async {
        let waits = async {
            while !done() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            // Leave time for any extra requests to show up.
            tokio::time::sleep(TIMINGS.grace_period * 3).await;
        };
        let watchers = members.alive.iter().map(|me| {
            let (file, members) = (file.clone(), members.clone());
            async move {
                let env = MapEnv::new([("KUBECONFIG", file.as_str()), ("NODE_NAME", "looks")]);
                let config = Config::parse(&env, &Flags::new())?;
                let kube = Kube::from_config(&config)?.context("no Kubernetes")?;
                let events = Emitter::new(kube.clone());
                watch(&kube, &events, *me, TIMINGS, || Some(members.clone())).await;
                anyhow::Ok(())
            }
        });
        tokio::select! {
            ended = futures_util::future::try_join_all(watchers) => ended.map(drop),
            waited = tokio::time::timeout(CONDITION_TIMEOUT, waits) => waited.context("the watchers did not act in time"),
        }
    };
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(work)
    };
    cluster.underlay().run(run)?
}

fn cni_status(shim: &Shim) -> Result {
    let conf = shim.conf("1.1.0");
    let call =
        CniCall { verb: "STATUS", container_id: "", ifname: "", netns: None, args: "", conf };
    shim.call(&call)?.ok("STATUS")?;
    Ok(())
}

#[test]
fn a_missing_agent_keeps_its_pods_and_its_node_is_marked_unavailable() -> Result {
    let mut cluster = Cluster::builder().kubernetes().start()?;
    let pods = cluster.add_pods(1)?;
    cluster.wait_one_ledger()?;
    for node in cluster.nodes() {
        wait_network(cluster.api()?, &node.plan.name, "False", "WeftIsUp")?;
    }
    let (shim, missing) = (cluster.node(3).shim(), node_id(cluster.node(3))?);
    wait_status(&shim)?;
    let marks = |api: &ApiServer| {
        let all = api.requests().into_iter().filter(|logged| logged.resource == "nodes/status");
        all.filter(|logged| logged.name.as_deref() == Some("n3")).count()
    };

    cluster.node_mut(3).kill9()?;
    // Backdate the ready file to get the STATUS result that kubelet would see after a day.
    let ready_file = std::fs::File::open(cluster.node(3).spec().run_dir().join(READY_FILE))?;
    ready_file.set_modified(SystemTime::now() - Duration::from_secs(86_400))?;
    cni_status(&shim).context("the Node would be NotReady, and its pods evicted")?;
    cluster.assert_reachable(&pods)?;

    let before = marks(cluster.api()?);
    let api = cluster.api()?;
    // Simulate kubelet updating its Node between the watcher's read and its patch.
    api.inject(Some(Verb::Patch), "nodes/status", Effect::Fail(409, None), Some(1));
    run_watchers(&cluster, &[1, 2], (missing, "n3"), || is_marked(api, "n3"))?;
    ensure!(network_condition(api, "n3")? == ("True".to_owned(), "WeftIsDown".to_owned()));
    let attempts = marks(api) - before;
    ensure!(
        attempts == 2,
        "expected one member to patch and to retry once immediately, got {attempts} requests"
    );
    for others in ["n1", "n2"] {
        ensure!(
            network_condition(api, others)?.0 == "False",
            "{others} has a running agent and must not be marked"
        );
    }
    let events_of_kind = |api: &ApiServer, kind: &str| -> Result<Vec<SeenEvent>> {
        let mut all = api.events()?;
        let about = ("Node".to_owned(), "n3".to_owned());
        all.retain(|e| e.reason == "WeftIsDown" && e.kind == kind && e.regarding == about);
        Ok(all)
    };
    let warnings = events_of_kind(api, "Warning")?;
    ensure!(warnings.len() == 1, "{warnings:?}");
    ensure!(warnings[0].note.contains("new ones cannot start"), "{warnings:?}");

    // The agent clears the mark itself, even if the API server is down when it starts.
    cluster.api()?.stop()?;
    cluster.node_mut(3).restart()?;
    cluster.api_mut()?.resume()?;
    let api = cluster.api()?;
    wait_network(api, "n3", "False", "WeftIsUp")?;
    wait_until("an Event for the recovery", CONDITION_TIMEOUT, || {
        Ok(!events_of_kind(api, "Normal")?.is_empty())
    })?;
    Ok(())
}

/// The mesh is blocked. In a two-node cluster, each node then considers the other unresponsive.
#[test]
fn an_agent_that_is_unreachable_only_in_the_mesh_is_not_missing() -> Result {
    let cluster = Cluster::builder().nodes(2).kubernetes().start()?;
    let api = cluster.api()?;
    wait_network(api, "n2", "False", "WeftIsUp")?;
    let agent = |ready: &str| {
        let pod = objects::pod("kube-system", "weft-x").label("name", "weft").node("n2");
        let mut pod = pod.build();
        pod["status"]["conditions"] = json!([{"type": "Ready", "status": ready}]);
        api.put(&pod)
    };
    let missing = node_id(cluster.node(2))?;
    let pods_queried = || api.requests().iter().any(|logged| logged.query.contains("name%3Dweft"));
    agent("True")?;
    run_watchers(&cluster, &[1], (missing, "n2"), pods_queried)?;
    ensure!(!is_marked(api, "n2"), "n2 must not be marked while its agent pod is ready");
    agent("False")?;
    let marked = || api.events().is_ok_and(|all| all.iter().any(|e| e.reason == "WeftIsDown"));
    run_watchers(&cluster, &[1], (missing, "n2"), marked)?;
    // The agent is alive, so it resets the condition.
    wait_network(api, "n2", "False", "WeftIsUp")
}
