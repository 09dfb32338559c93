//! The nftables tables of a node with every feature on: their hooks, their repair, and the watches
//! behind them.

use std::net::UdpSocket;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_nftables::layout::Stage;
use weft_proto::api::{Reason, Status};
use weft_tests::apiserver::objects;
use weft_tests::cluster::Builder;
use weft_tests::conditions::{wait_condition, wait_healthy};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::services::service;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use crate::leftovers::ALL_FEATURES;
use crate::load_balancer::lab::resource;

/// Each table, with the start of the names of a base chain and of a set that has elements.
const TABLES: [(&str, &str, &str); 8] = [
    ("inet weft", "forward", "senders4"),
    ("inet weft-policy", "forward", "itself4"),
    ("inet weft-dns", "forward", "clients4-"),
    ("inet weft-services", "prerouting-translated", "cluster-ips4-"),
    ("ip weft-lb", "routing", "addresses-"),
    ("netdev weft-lb", "ingress-", "owned4"),
    ("ip weft-multicast", "early", "senders-"),
    (FLOWS, "input", "requests"),
];
/// Only traffic fills the sets of this table.
const FLOWS: &str = "ip weft-flows";

const DAMAGE: [&str; 5] = [
    "delete table TABLE",
    "add table TABLE { flags dormant; }",
    "add chain TABLE CHAIN { policy drop; }",
    "replace rule TABLE CHAIN handle HANDLE accept",
    "flush set TABLE SET",
];

fn start() -> Result<PolicyLab> {
    start_with(|builder| builder)
}

/// Starts a node with every feature on, and with objects that use them.
pub(crate) fn start_with(change: impl FnOnce(Builder) -> Builder) -> Result<PolicyLab> {
    let mut lab = PolicyLab::start(|builder| {
        let builder = builder.nodes(1).env("POLICY_DNS_SERVERS", "192.0.2.53");
        change(ALL_FEATURES.iter().fold(builder, |builder, (name, value)| builder.env(name, value)))
    })?;
    let spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.9", "ports": [{"port": 80}]});
    let egress_ip = json!({"addresses": ["172.31.117.202"], "namespaceSelector": {}});
    let policy = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": [
        {"action": "Accept", "to": [{"domainNames": ["example.com"]}]},
        {"action": "Deny", "to": [{"networks": ["198.51.100.0/24"]}]}]});
    for object in [
        objects::namespace("shop", &[]),
        service("web", &spec),
        resource("EgressIP", "all", &egress_ip),
        objects::cluster_network_policy("names", policy),
    ] {
        lab.api.put(&object)?;
    }
    lab.add("shop", "web", 1, &[])?;
    wait_until("all tables and their elements", WAIT_TIMEOUT, || {
        send_datagram(&lab)?;
        for (table, _, set) in TABLES {
            let listing = list_set(lab.cluster.node(1), table, set)?;
            let lacks_address = table.ends_with("-lb") && !listing.contains("172.31.117.200");
            let lacks_egress_ip = table.ends_with("-lb") && !listing.contains("172.31.117.202");
            ensure!(
                listing.contains("elements") && !lacks_address && !lacks_egress_ip,
                "{listing}"
            );
        }
        Ok(true)
    })?;
    Ok(lab)
}

/// Sends a datagram for the flow history to record.
fn send_datagram(lab: &PolicyLab) -> Result {
    let node = lab.cluster.node(1);
    let pod = Netns::named(&lab.pods["shop/web"].plan.netns);
    pod.run(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"", (node.plan.address, 9)))??;
    Ok(())
}

/// Returns the kind (`chain`, `set` or `map`) and the name of the first object whose name starts with
/// `prefix`, or equals it if there is such a one.
fn find_object(node: &Node, table: &str, kinds: &[&str], prefix: &str) -> Result<(String, String)> {
    let listing = node.exec(&["nft", "--terse", &format!("list table {table}")])?;
    let objects =
        listing.lines().filter_map(|line| line.trim().strip_suffix(" {")?.split_once(' '));
    let found = objects.filter(|(kind, name)| kinds.contains(kind) && name.starts_with(prefix));
    let (kind, name) =
        found.min_by_key(|(_, name)| name.len()).with_context(|| format!("no {prefix}"))?;
    Ok((kind.to_owned(), name.to_owned()))
}

fn list_set(node: &Node, table: &str, prefix: &str) -> Result<String> {
    let (kind, name) = find_object(node, table, &["set", "map"], prefix)?;
    node.exec(&["nft", &format!("list {kind} {table} {name}")])
}

/// Returns the words of a table's rules and of one set, without generations and in sorted order.
fn contents(node: &Node, table: &str, set: &str) -> Result<Vec<String>> {
    let rules = node.exec(&["nft", "--terse", "--stateless", &format!("list table {table}")])?;
    let elements = if table == FLOWS { String::new() } else { list_set(node, table, set)? };
    // A colon separates a map's name from the port in a NAT statement.
    let words = rules.split([' ', '\t', '\n', ':']).chain(elements.split_whitespace());
    let normalize = |word: &str| match word.trim_end_matches(',').rsplit_once('-') {
        Some((base, generation)) if generation.parse::<u32>().is_ok() => base.to_owned(),
        _ => word.trim_end_matches(',').to_owned(),
    };
    let mut words = Vec::from_iter(words.map(normalize));
    words.sort_unstable();
    Ok(words)
}

fn damage(node: &Node, (table, chain, set): (&str, &str, &str), script: &str) -> Result {
    let (_, chain) = find_object(node, table, &["chain"], chain)?;
    let (kind, set) = find_object(node, table, &["set", "map"], set)?;
    let listing = node.exec(&["nft", "--handle", &format!("list chain {table} {chain}")])?;
    let (_, last_handle) = listing.rsplit_once("# handle ").context("no rule")?;
    let handle = last_handle.split_whitespace().next().context("no handle")?;
    let script = script.replace("flush set", &format!("flush {kind}")).replace("HANDLE", handle);
    let script = script.replace("TABLE", table).replace("CHAIN", &chain).replace("SET", &set);
    node.exec(&["nft", &script]).map(drop)
}

/// Returns the number of a table's repairs, and what the log says about each.
fn repairs(status: &Status, table: &str) -> (u64, String) {
    match table {
        "inet weft" => (status.dataplane.repairs, "restore nftables ruleset".to_owned()),
        "inet weft-policy" => (
            status.policy.as_ref().map_or(0, |policy| policy.table.repairs),
            "reconciled the policy table".to_owned(),
        ),
        _ => (status.table_repairs[table], format!("repairing the nftables table {table}: ")),
    }
}

#[test]
fn every_table_is_repaired_after_every_kind_of_damage() -> Result {
    let lab = start()?;
    let node = lab.cluster.node(1);
    for target @ (table, _, set) in TABLES {
        let intact = contents(node, table, set)?;
        for script in DAMAGE {
            let (before, message) = repairs(&node.status()?, table);
            let logged = node.log().matches(&message).count();
            damage(node, target, script).with_context(|| format!("{table}: {script}"))?;
            wait_until(&format!("the repair of {table} after `{script}`"), WAIT_TIMEOUT, || {
                if table == FLOWS {
                    send_datagram(&lab)?;
                    ensure!(
                        list_set(node, table, set)?.contains("elements"),
                        "no flow is recorded"
                    );
                }
                ensure!(repairs(&node.status()?, table).0 > before, "it is not counted");
                // The logs of repeated repairs are rate-limited.
                let is_logged = node.log().matches(&message).count() > logged || logged >= 4;
                ensure!(is_logged, "it is not logged");
                let current = contents(node, table, set)?;
                let first_difference = current.iter().zip(&intact).find(|(new, old)| new != old);
                ensure!(current == intact, "the table differs: {first_difference:?}");
                Ok(true)
            })?;
        }
    }
    Ok(())
}

#[test]
fn every_base_chain_is_in_the_registry() -> Result {
    let lab = start()?;
    let listing: Value =
        serde_json::from_str(&lab.cluster.node(1).exec(&["nft", "--json", "list chains"])?)?;
    let chains =
        listing["nftables"].as_array().context("no list")?.iter().map(|item| &item["chain"]);
    let base_chains = Vec::from_iter(chains.filter(|chain| chain["hook"].is_string()));
    ensure!(base_chains.len() >= 30, "{base_chains:?}");
    for chain in base_chains {
        let is_at = |stage: &Stage| {
            (chain["name"] == stage.chain() || stage.hook_name() == "ingress")
                && chain["table"] == stage.table()
                && chain["hook"] == stage.hook_name()
                && chain["prio"] == stage.hook().priority
                && chain["type"] == stage.hook().kind
        };
        ensure!(Stage::ALL.iter().any(is_at), "{chain}");
    }
    Ok(())
}

#[test]
fn services_and_their_slices_are_watched_once() -> Result {
    let lab = start()?;
    let watches = lab.api.open_watches();
    for resource in ["services", "endpointslices.discovery.k8s.io"] {
        assert_eq!(watches.get(resource), Some(&1), "{watches:?}");
    }
    Ok(())
}

#[test]
fn a_program_that_keeps_deleting_a_table_is_reported() -> Result {
    let lab = start()?;
    let node = lab.cluster.node(1);
    wait_until("repeated repairs", WAIT_TIMEOUT, || {
        node.exec(&["nft", "delete table ip weft-lb"])?;
        Ok(node.status()?.table_repairs["ip weft-lb"] > 5)
    })?;
    let condition = wait_condition(node, &Reason::KernelFight)?;
    ensure!(condition.message.contains("ip weft-lb"), "{condition:?}");
    Ok(())
}

/// A firewall that reloads a saved ruleset restores the tables that existed when it was saved.
#[test]
fn the_tables_of_features_that_are_off_stay_deleted() -> Result {
    let cluster = Cluster::builder().nodes(1).kubernetes().env("EXPECT_NPC", "0").start()?;
    let node = cluster.node(1);
    for (table, ..) in &TABLES[1..] {
        node.exec(&["nft", &format!("add table {table}")])?;
    }
    wait_until("the tables to be deleted", WAIT_TIMEOUT, || {
        let listing = node.exec(&["nft", "list tables"])?;
        ensure!(listing == "table inet weft\n", "{listing}");
        let counts = node.status()?.table_repairs;
        ensure!(TABLES[1..].iter().all(|(table, ..)| counts.get(*table) == Some(&1)), "{counts:?}");
        Ok(true)
    })?;
    wait_healthy([node])
}
