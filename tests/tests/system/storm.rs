//! API server load with 5,000 Nodes, one pod each, and a few real agents. Counts their requests at
//! startup, when idle, for the first policies, after broken connections and after an outage.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::ensure;
use serde_json::json;
use weft_tests::apiserver::{ApiServer, Counts, Verb, objects};
use weft_tests::conditions::wait_api;
use weft_tests::{Cluster, Result, wait_until};

const OTHER_NODES: usize = 5_000;
/// More than the number of voters, because non-voters must not list Nodes.
const AGENTS: usize = 7;
/// Number of voters in a cluster of five or more nodes.
const VOTERS: u64 = 5;
/// Number of objects per page of a list.
const LIST_PAGE_SIZE: u64 = 500;
/// Requests in one polling round of an agent: Node, Secret and ConfigMap.
const REQUESTS_PER_ROUND: u64 = 3;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn total_watches(api: &ApiServer) -> usize {
    api.open_watches().values().sum()
}

fn watches_of(api: &ApiServer, resource: &str) -> usize {
    api.open_watches().get(resource).copied().unwrap_or(0)
}

/// Creates one Node with a pod.
fn put_node_with_pod(api: &ApiServer, number: usize) -> Result {
    let name = format!("other-{number}");
    api.put(&objects::large_node(&name, "192.0.2.1".parse()?, 10))?;
    let address = IpAddr::from(Ipv4Addr::from(0x0a21_0000 + u32::try_from(number)?));
    api.put(&objects::pod("default", &name).node(&name).running(&[address]).build())?;
    Ok(())
}

/// Checks that each agent listed all pods at most once, in addition to listing its own pods.
fn ensure_pods_listed_once(delta: &Counts) -> Result {
    let limit = AGENTS as u64 * ((OTHER_NODES as u64).div_ceil(LIST_PAGE_SIZE) + 1);
    ensure!(
        delta.of(Verb::List, "pods").requests <= limit,
        "each agent may list pods only once:\n{delta}"
    );
    Ok(())
}

/// Creates the first policies, none of which refers to Nodes. Each agent then needs to know all
/// pods.
fn apply_first_policies(cluster: &Cluster) -> Result {
    let api = cluster.api()?;
    let before = api.counts();
    let no_peers = json!([{"namespaces": {"matchLabels": {"ns": "nobody"}}}]);
    let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}},
        "ingress": [{"action": "Deny", "from": no_peers}]});
    api.put(&objects::cluster_network_policy("all", spec))?;
    api.put(&objects::network_policy("default", "closed", json!({"podSelector": {}})))?;
    wait_until("all pods to be watched", WAIT_TIMEOUT, || {
        Ok(watches_of(api, "pods") >= 2 * AGENTS)
    })?;
    let delta = api.counts().since(&before);
    println!("the first policies, {OTHER_NODES} pods:\n{delta}");
    ensure_pods_listed_once(&delta)
}

/// Checks that all Nodes were listed at most `lists` times, paginated and as metadata only.
fn ensure_node_lists(delta: &Counts, lists: u64) -> Result {
    let nodes = (OTHER_NODES + AGENTS) as u64;
    let seen = delta.of(Verb::List, "nodes");
    ensure!(
        seen.requests <= lists * nodes.div_ceil(LIST_PAGE_SIZE),
        "{lists} lists at most:\n{delta}"
    );
    ensure!(seen.bytes <= lists * nodes * 1024, "metadata only:\n{delta}");
    Ok(())
}

#[test]
fn five_thousand_nodes_cause_no_request_storm() -> Result {
    let mut cluster = Cluster::builder().nodes(AGENTS).kubernetes().stopped().start()?;
    cluster.api()?.raise_priority()?;
    for number in 0..OTHER_NODES {
        put_node_with_pod(cluster.api()?, number)?;
    }

    let before = cluster.api()?.counts();
    for number in 1..=AGENTS {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    wait_until("voters to watch Nodes", WAIT_TIMEOUT, || {
        Ok(watches_of(cluster.api()?, "nodes") as u64 >= VOTERS)
    })?;
    let delta = cluster.api()?.counts().since(&before);
    println!("{AGENTS} agents start, {} Nodes:\n{delta}", OTHER_NODES + AGENTS);
    // One list for each voter, and one for the bootstrap node.
    ensure_node_lists(&delta, VOTERS + 1)?;
    let pods = delta.of(Verb::List, "pods");
    ensure!(
        pods.bytes <= pods.requests * 1024,
        "each agent must list only its own pods, and has none"
    );

    // When idle, the agents send no lists and only a few small requests.
    let rounds = 3 * REQUESTS_PER_ROUND * AGENTS as u64;
    let before = cluster.api()?.counts();
    wait_until("some rounds", WAIT_TIMEOUT, || {
        let delta = cluster.api()?.counts().since(&before);
        Ok(delta.of(Verb::Get, "secrets").requests * REQUESTS_PER_ROUND >= rounds)
    })?;
    let delta = cluster.api()?.counts().since(&before);
    println!("three idle rounds:\n{delta}");
    ensure!(
        delta.of(Verb::List, "nodes").requests == 0,
        "idle agents must not list Nodes:\n{delta}"
    );
    let total = delta.total();
    ensure!(total.requests <= 2 * rounds, "a round is {REQUESTS_PER_ROUND} requests:\n{delta}");
    // The largest response is the agent's own Node.
    ensure!(total.bytes <= total.requests * 8192, "responses must be small:\n{delta}");

    apply_first_policies(&cluster)?;

    // After connections break, the watches resume from their last resource version.
    let before = cluster.api()?.counts();
    let watched = total_watches(cluster.api()?);
    cluster.api()?.close_watches();
    wait_until("the watches to be reestablished", WAIT_TIMEOUT, || {
        let new_watches = cluster.api()?.counts().since(&before).of(Verb::Watch, "nodes");
        Ok(new_watches.requests >= VOTERS && total_watches(cluster.api()?) >= watched)
    })?;
    let delta = cluster.api()?.counts().since(&before);
    println!("connections broke:\n{delta}");
    ensure!(count_lists(&delta) == 0, "watches are resumed:\n{delta}");
    let nodes = watches_of(cluster.api()?, "nodes") as u64;
    ensure!(nodes <= VOTERS, "{nodes} agents watch Nodes, although no policy refers to them");

    // After a short outage, the watches can resume.
    let before = simulate_outage(&mut cluster, watched, false)?;
    let delta = cluster.api()?.counts().since(&before);
    println!("after an outage:\n{delta}");
    ensure!(count_lists(&delta) == 0, "watches are resumed:\n{delta}");

    // After a long outage, their resource versions have been compacted, so the agents must relist.
    let before = simulate_outage(&mut cluster, watched, true)?;
    let delta = cluster.api()?.counts().since(&before);
    println!("after a long outage:\n{delta}");
    ensure_pods_listed_once(&delta)?;
    ensure_node_lists(&delta, VOTERS)
}

/// Counts list requests, except the single-name lists with which each watch gets the server's
/// version.
fn count_lists(delta: &Counts) -> u64 {
    ["nodes", "pods", "networkpolicies.networking.k8s.io"]
        .map(|resource| delta.of(Verb::List, resource).requests)
        .iter()
        .sum()
}

/// Stops the API server until all agents notice, then resumes it. Returns the request counts at the
/// moment it resumes.
fn simulate_outage(cluster: &mut Cluster, watched: usize, long: bool) -> Result<Counts> {
    cluster.api()?.stop()?;
    for node in cluster.nodes() {
        wait_api(node, false)?;
    }
    if long {
        cluster.api()?.compact();
    }
    let before = cluster.api()?.counts();
    cluster.api_mut()?.resume()?;
    for node in cluster.nodes() {
        wait_api(node, true)?;
    }
    wait_until("the watches to be reestablished", WAIT_TIMEOUT, || {
        Ok(total_watches(cluster.api()?) >= watched)
    })?;
    Ok(before)
}
