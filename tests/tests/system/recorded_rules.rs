//! Compares the rules of a dual-stack node with every feature on with a recording, so that a review sees
//! every change to them. `make reference` updates the recording.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::{NETLINK_NETFILTER, NFPROTO_NETDEV};
use weft_nftables::read::{Scope, for_each_raw_rule};
use weft_nftables::render::{family_name, format_rule};
use weft_tests::conditions::wait_healthy;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::services::service;
use weft_tests::{Node, Result, WAIT_TIMEOUT, manifest, wait_until};

use crate::diagnose::wait_for_output;
use crate::firewall::lab::apply_and_confirm;
use crate::load_balancer::lab::resource;
use crate::reference::WRITE_VARIABLE;

const RECORDING: &str = "tests/fixtures/ruleset";
const SETTLING_TIME: Duration = Duration::from_secs(15);

/// Starts a node whose load balancer has addresses in both families.
fn start_dual_stack() -> Result<PolicyLab> {
    let lab = crate::tables::start_with(|builder| {
        let pool = "172.31.117.200-172.31.117.202,fd00:99::200-fd00:99::202";
        builder.range("10.32.0.0/12,fd00:77::/48").env("LOAD_BALANCER_RANGE", pool)
    })?;
    lab.cluster.node(1).netns().ip("addr add fd00:99::11/64 dev eth0 nodad\n")?;
    let spec = json!({"type": "LoadBalancer", "clusterIP": "fd00:96::9", "ports": [{"port": 80}]});
    lab.api.put(&service("web6", &spec))?;
    let addresses = ["172.31.117.202", "fd00:99::202"];
    let spec = json!({"addresses": addresses, "namespaceSelector": {}});
    lab.api.put(&resource("EgressIP", "all", &spec))?;
    wait_healthy(lab.cluster.nodes())?;
    Ok(lab)
}

/// Confirms one version of the node firewall, and puts a narrower one on probation.
fn start_firewall_probation(lab: &PolicyLab) -> Result {
    let put_rules = |admin_from: &[&str]| {
        let spec = json!({
            "mode": "Enforce", "adminFrom": admin_from, "trustedInterfaces": ["wg0", "tailscale*"],
            "allow": [
                {"ports": [80, "8000-8100"]},
                {"protocol": "UDP", "ports": [53], "from": ["198.51.100.0/24", "2001:db8::/32"]},
                {"ports": [443], "to": ["10.32.0.0/12", "fd00:77::/48"]},
                {"protocol": 112, "from": ["172.31.117.0/24"]},
            ],
        });
        lab.api.put(&resource("NodeFirewall", "default", &spec))
    };
    let node = lab.cluster.node(1);
    put_rules(&["172.31.117.0/24", "fd00:99::/64"])?;
    apply_and_confirm(node)?;
    put_rules(&["172.31.117.1"])?;
    wait_for_output(node, "firewall apply --probation 10m", 0, &["on probation"])
}

#[test]
fn the_rules_of_a_complete_node_are_unchanged() -> Result {
    let lab = start_dual_stack()?;
    start_firewall_probation(&lab)?;
    let node = lab.cluster.node(1);
    if std::env::var_os(WRITE_VARIABLE).is_some() {
        // Some rules appear only after the node is healthy, and no status shows when the last one has.
        std::thread::sleep(SETTLING_TIME);
        std::fs::write(manifest::path(RECORDING), read_rules(node)?)?;
    }
    let recorded = manifest::read(RECORDING)?;
    wait_until(
        "the recorded rules; if the change is intended, run `make reference`",
        WAIT_TIMEOUT,
        || {
            let rules = read_rules(node)?;
            let difference = rules.lines().zip(recorded.lines()).find(|(new, old)| new != old);
            ensure!(rules == recorded, "the first difference: {difference:#?}");
            Ok(true)
        },
    )
    .map(drop)
}

/// Returns the node's rules without what differs between runs: handles, the generations of sets, the
/// node's number, and the netdev table, which has MAC addresses.
fn read_rules(node: &Node) -> Result<String> {
    let number = read_node_number(node)?;
    let mut socket = node.netns().run(|| NetlinkSocket::open(NETLINK_NETFILTER))??;
    let mut rules = Vec::new();
    for_each_raw_rule(&mut socket, Scope::ALL, |rule| {
        let mut attributes = rule.attributes.to_vec();
        for word in attributes.as_chunks_mut::<4>().0.iter_mut().filter(|word| **word == number) {
            word.copy_from_slice(b"self");
        }
        let table = format!("{} {}", family_name(rule.family), rule.table());
        rules.extend(format_rule(&table, &attributes).filter(|_| rule.family != NFPROTO_NETDEV));
    })?;
    rules.sort_by_cached_key(|rule| rule.split('#').next().map(str::to_owned));
    let normalize =
        |rule: &String| Vec::from_iter(rule.split(' ').map(normalize_word)).join(" ") + "\n";
    let rules = String::from_iter(rules.iter().map(normalize));
    let placeholder = format!("{:#x}", u32::from_ne_bytes(*b"self"));
    // A kernel without `nft_queue` gets the xtables target instead.
    Ok(rules.replace(&placeholder, "NODE_NUMBER").replace("[target NFQUEUE", "[queue"))
}

fn normalize_word(word: &str) -> String {
    let name = word.trim_end_matches([']', '"']);
    let is_set = word.starts_with('@') || word.starts_with("set=");
    match name.rsplit_once('-') {
        _ if word.starts_with('#') => "|".to_owned(),
        Some((set, generation)) if is_set && generation.parse::<u32>().is_ok() => {
            format!("{set}{}", &word[name.len()..])
        }
        _ => word.to_owned(),
    }
}

/// Returns the load balancer's number for this node, which `nft` prints as a tc priority.
fn read_node_number(node: &Node) -> Result<[u8; 4]> {
    let chain = node.exec(&["nft", "list chain ip weft-lb deliver"])?;
    let priority = chain.split_whitespace().find_map(|word| word.split_once(':'));
    let (major, minor) = priority.context("no tc priority")?;
    Ok((u32::from_str_radix(major, 16)? << 16 | u32::from_str_radix(minor, 16)?).to_ne_bytes())
}
