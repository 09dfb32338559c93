//! The Nodes record the blocks, so a recovery forgets none.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_proto::api::{NetworkInfo, Reason};
use weft_proto::block_record::BlockRecord;
use weft_tests::apiserver::Verb;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition};
use weft_tests::{Cluster, Node, Result, wait_until};

use super::NEW_MACHINE;
use super::fleet::{Fleet, HEALING_TIMEOUT};
use crate::faults::common::add_pods_until_new_block;
use crate::networks::{self, Container};

/// Has blocks of eight addresses.
const POD_RANGE: &str = "10.32.0.0/24";
const BLOCKS: &str = "weft.io/blocks";

fn record_on(cluster: &Cluster, name: &str) -> Result<BlockRecord> {
    let node = cluster.api()?.get("nodes", "", name)?.context("no Node")?;
    let text = node["metadata"]["annotations"][BLOCKS].as_str();
    text.and_then(BlockRecord::parse).context("no record")
}

fn edit_record(cluster: &Cluster, name: &str, change: impl FnOnce(&mut BlockRecord)) -> Result {
    let mut record = record_on(cluster, name)?;
    change(&mut record);
    let write =
        |node: &mut Value| node["metadata"]["annotations"][BLOCKS] = json!(record.to_text());
    cluster.api()?.edit("nodes", "", name, write).map(drop)
}

/// Leases addresses until the node has none left that it may use. Returns the addresses, and the error.
fn lease_all(node: &Node) -> Result<(Vec<String>, String)> {
    let mut addresses = Vec::new();
    loop {
        ensure!(addresses.len() < 16, "the node uses a new block: {addresses:?}");
        let id = format!("filler{}", addresses.len());
        let body = json!({"container_id": id, "ifname": "eth0", "wait_ms": 5000}).to_string();
        let response = node.request("POST", "/v1/attachments", body.as_bytes())?;
        if !response.is_success() {
            return Ok((addresses, response.text()));
        }
        let attachment: Value = response.json()?;
        addresses.push(attachment["addresses"][0].as_str().context("no address")?.to_owned());
    }
}

#[test]
fn a_majority_that_is_cut_off_uses_no_block_that_a_recovery_could_grant_again() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().range(POD_RANGE))?;
    let [second, third] = [2, 3].map(|number| fleet.cluster.node(number).plan.address);
    let rules = format!(
        "table ip apart {{ chain in {{ type filter hook prerouting priority -400; \
         iifname eth0 ip saddr != {{ {second}, {third} }} drop; }}; }}"
    );
    for number in [2, 3] {
        fleet.cluster.node(number).exec(&["nft", &rules])?;
        fleet.mark_unreachable(number)?;
    }
    fleet.cluster.wait_leader(&[2, 3])?;
    let (_, error) = lease_all(fleet.cluster.node(2))?;
    ensure!(error.contains("has recorded them on its Node"), "{error}");

    let first = fleet.cluster.node(1);
    wait_condition(first, &Reason::NoQuorum)?;
    wait_until("a recovery", HEALING_TIMEOUT, || Ok(first.status()?.consensus.quorum))?;
    let mut pods = add_pods_until_new_block(first)?;
    for number in [2, 3] {
        fleet.cluster.node(number).exec(&["nft", "delete table ip apart"])?;
        fleet.register(number)?;
    }
    fleet.wait_healthy()?;
    fleet.cluster.wait_one_ledger()?;
    pods.push(fleet.cluster.node(2).add_pod()?);
    pods.extend(fleet.pods.values().flatten().cloned());
    fleet.cluster.assert_unique(&pods)?;
    fleet.cluster.assert_reachable(&pods).map(drop)
}

/// One survivor becomes the only voter. The other one knows the voters only from gossip.
#[test]
fn both_survivors_have_a_quorum_after_a_recovery_without_the_nodes_that_are_off() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().nodes(5))?;
    for number in 3..=5 {
        fleet.power_off(number)?;
        fleet.mark_unreachable(number)?;
    }
    fleet.wait_noticed()?;
    fleet.wait_healthy().map(drop)
}

#[test]
fn a_majority_that_returns_supersedes_the_recovery_of_a_node_that_is_off() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().range(POD_RANGE))?;
    for number in [2, 3] {
        fleet.power_off(number)?;
        fleet.mark_unreachable(number)?;
    }
    let first = fleet.cluster.node(1);
    wait_condition(first, &Reason::NoQuorum)?;
    wait_until("a recovery", HEALING_TIMEOUT, || Ok(first.status()?.consensus.quorum))?;
    add_pods_until_new_block(first)?;
    let recorded = record_on(&fleet.cluster, "n1")?;
    fleet.power_off(1)?;
    fleet.mark_unreachable(1)?;

    [2, 3].into_iter().try_for_each(|number| fleet.boot(number))?;
    fleet.wait_healthy()?;
    let mut pods = add_pods_until_new_block(fleet.cluster.node(2))?;
    ensure!(record_on(&fleet.cluster, "n2")?.position > recorded.position);
    fleet.boot(1)?;
    fleet.wait_healthy()?;
    fleet.cluster.wait_one_ledger()?;
    let blocks = fleet.cluster.node(1).status()?.ipam.blocks;
    ensure!(blocks.contains(&recorded.blocks[0]), "{blocks:?}");
    pods.extend(fleet.pods.values().flatten().cloned());
    fleet.cluster.assert_unique(&pods)?;
    fleet.cluster.assert_reachable(&pods).map(drop)
}

#[test]
fn a_recovery_waits_for_a_node_without_a_record_and_reports_an_overlap() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().range(POD_RANGE))?;
    let (second, third) = (record_on(&fleet.cluster, "n2")?, record_on(&fleet.cluster, "n3")?);
    for number in [2, 3] {
        fleet.power_off(number)?;
        fleet.mark_unreachable(number)?;
    }
    // An agent that was rolled back has left this record behind.
    edit_record(&fleet.cluster, "n3", |record| record.session -= 1)?;
    let first = fleet.cluster.node(1);
    wait_condition(first, &Reason::NoQuorum)?;
    let reads =
        || Ok::<_, anyhow::Error>(fleet.cluster.api()?.counts().of(Verb::Get, "configmaps"));
    let before = reads()?.requests;
    wait_until("several assessments", CONDITION_TIMEOUT, || Ok(reads()?.requests >= before + 4))?;
    ensure!(fleet.record()?["recovery"].is_null() && fleet.record()?["recovered"].is_null());

    edit_record(&fleet.cluster, "n3", |record| {
        (record.session, record.position) = (third.session, 1000);
        record.blocks.extend(&second.blocks);
    })?;
    fleet.wait_healthy()?;
    wait_until("an Event about the overlap", CONDITION_TIMEOUT, || {
        let events = fleet.cluster.api()?.events()?;
        let mut conflicts = events.iter().filter(|event| event.reason == "BlockConflict");
        Ok(conflicts.any(|event| event.note.contains(&second.blocks[0].to_string())))
    })
    .map(drop)
}

#[test]
fn nodes_get_blocks_while_the_api_server_is_down_or_refuses_the_record() -> Result {
    let mut fleet = Fleet::start(Cluster::builder().range(POD_RANGE))?;
    fleet.cluster.api()?.stop()?;
    add_pods_until_new_block(fleet.cluster.node(2))?;
    fleet.cluster.api_mut()?.resume()?;
    wait_until("the block to be recorded", CONDITION_TIMEOUT, || {
        Ok(record_on(&fleet.cluster, "n2")?.blocks.len() >= 2)
    })?;
    fleet.cluster.api()?.deny(Verb::Patch, "nodes/status");
    add_pods_until_new_block(fleet.cluster.node(3))?;
    // This Node has no record, so a machine that is off is no obstacle.
    fleet.replace(1, NEW_MACHINE)?;
    fleet.cluster.node_mut(1).wait_ready(HEALING_TIMEOUT).map(drop)
}

#[test]
fn pods_networks_and_an_external_host_keep_their_addresses_when_all_ledgers_are_lost() -> Result {
    const HOST: usize = 4;
    let builder = Cluster::builder().nodes(HOST).kubernetes().range(POD_RANGE).stopped();
    let mut cluster = builder.node_env(HOST, "KUBERNETES", "external").start()?;
    cluster.api()?.delete("nodes", "", "n4")?;
    // The host comes first, so that it has a block that the next ledger would grant early.
    for number in [1, HOST, 2, 3] {
        cluster.node_mut(number).start()?;
        cluster.wait_ready()?;
    }
    let mut pods = cluster.add_pods_on(&[1, 2, 3, HOST])?;
    networks::create(cluster.node(2), "web --subnet 10.32.0.224/27")?;
    let container = Container::start(cluster.node(2), &json!({"name": "web"}))?;
    wait_until("the host and the voters to be recorded", CONDITION_TIMEOUT, || {
        let record = cluster.api()?.get("configmaps", "kube-system", "weft")?.context("none")?;
        let host = record["data"]["host-blocks"].as_str().and_then(BlockRecord::parse);
        Ok(host.is_some_and(|host| !host.blocks.is_empty()) && record["data"]["voters"].is_string())
    })?;
    cluster.node(HOST).cut()?;
    for number in 1..=3 {
        cluster.node_mut(number).kill9()?;
        std::fs::remove_dir_all(cluster.node(number).spec().state_dir())?;
    }
    [3, 2, 1].into_iter().try_for_each(|number| cluster.node_mut(number).start())?;
    for number in 1..=3 {
        cluster.node_mut(number).wait_ready(HEALING_TIMEOUT)?;
        wait_until("a quorum", HEALING_TIMEOUT, || {
            Ok(cluster.node(number).status()?.consensus.quorum)
        })?;
        pods.extend(add_pods_until_new_block(cluster.node(number))?);
    }
    cluster.node(HOST).heal()?;
    cluster.wait_one_ledger()?;
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods[..HOST])?;
    let listed: Vec<NetworkInfo> = cluster.node(2).request("GET", "/v1/networks", b"")?.json()?;
    ensure!(listed.len() == 1 && listed[0].users[0].node == "n2", "{listed:?}");
    let second = Container::start(cluster.node(2), &json!({"name": "web"}))?;
    networks::wait_reach(&second.netns, container.addresses().next().context("no address")?)
}
