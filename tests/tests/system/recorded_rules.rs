//! Compares the rules of a node with every feature on with a recording, so that a review sees every
//! change to them. `make reference` updates the recording.

use std::time::Duration;

use anyhow::{Context, ensure};
use nix::libc::NETLINK_NETFILTER;
use weft_netlink::socket::NetlinkSocket;
use weft_netlink::uapi::NFPROTO_NETDEV;
use weft_nftables::read::{Scope, for_each_raw_rule};
use weft_nftables::render::{family_name, format_rule};
use weft_tests::conditions::wait_healthy;
use weft_tests::{Node, Result, WAIT_TIMEOUT, manifest, wait_until};

use crate::reference::WRITE_VARIABLE;

const RECORDING: &str = "tests/fixtures/ruleset";
const SETTLING_TIME: Duration = Duration::from_secs(15);

#[test]
fn the_rules_of_a_complete_node_are_unchanged() -> Result {
    let lab = crate::tables::start()?;
    let node = lab.cluster.node(1);
    wait_healthy([node])?;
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
    let mut socket = node.netns().run(|| NetlinkSocket::open(NETLINK_NETFILTER as isize))??;
    let mut rules = Vec::new();
    for_each_raw_rule(&mut socket, Scope::ALL, |rule| {
        let mut attributes = rule.attributes.to_vec();
        for word in attributes.chunks_exact_mut(4).filter(|word| *word == number) {
            word.copy_from_slice(b"self");
        }
        let table = format!("{} {}", family_name(rule.family), rule.table());
        rules.extend(format_rule(&table, &attributes).filter(|_| rule.family != NFPROTO_NETDEV));
    })?;
    rules.sort_by_cached_key(|rule| rule.split('#').next().map(str::to_owned));
    let normalize =
        |rule: &String| Vec::from_iter(rule.split(' ').map(normalize_word)).join(" ") + "\n";
    // A kernel without `nft_queue` gets the xtables target instead.
    Ok(String::from_iter(rules.iter().map(normalize)).replace("[target NFQUEUE]", "[queue]"))
}

fn normalize_word(word: &str) -> String {
    match word.trim_end_matches(']').rsplit_once('-') {
        _ if word.starts_with('#') => "|".to_owned(),
        Some((set, generation)) if set.starts_with('@') && generation.parse::<u32>().is_ok() => {
            format!("{set}]")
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
