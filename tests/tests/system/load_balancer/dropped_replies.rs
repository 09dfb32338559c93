//! Host rules that drop the replies to some clients only, which the canary cannot notice.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_lab::netns::Netns;
use weft_proto::Family;
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{CONDITION_TIMEOUT, find_condition, wait_healthy};
use weft_tests::services::echo::{Connection, Transport};
use weft_tests::{Result, wait_until};

use super::canary::{CHECK_COUNT, wait_verified};
use super::environment::{DISTANT_IP, Environment, Surroundings};
use super::lab::{Lab, VIP};

const OWNER: usize = 1;
const POD_NODE: usize = 2;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

fn start() -> Result<(Lab, Netns)> {
    start_in(&[], OWNER)
}

fn start_in(environment: &[Environment], owner: usize) -> Result<(Lab, Netns)> {
    let lab = Lab::with_twin()?;
    let client = Surroundings::build(&lab.cluster, environment)?.distant_host;
    lab.move_to(VIP, owner)?;
    wait_verified(&lab, CHECK_COUNT)?;
    Ok((lab, client))
}

fn is_answered(client: &Netns, family: Family, transport: Transport) -> Result<bool> {
    let to = VIP.at(family)?;
    Ok(client.run(|| Connection::open(transport, to, REQUEST_TIMEOUT)?.request())?.is_ok())
}

/// Blocks the client in a chain of a node, and then adds the rules that the manual recommends.
fn check_drop_is_reported(
    (lab, client): (Lab, Netns),
    number: usize,
    chain: &str,
    family: Family,
    transport: Transport,
) -> Result {
    let (node, frontend, address) =
        (lab.node(number), VIP.at(family)?, DISTANT_IP.at(family)?.ip());
    let program = if family.is_ipv6() { "ip6tables-nft" } else { "iptables-nft" };
    let insert = |rule: String| node.exec(&["sh", "-c", &format!("{program} -I {rule}")]);

    insert(format!("{chain} -d {address} -j DROP"))?;
    let protocol = format!("{transport:?}").to_uppercase();
    let expected = format!("{protocol} replies from {frontend} to {address},");
    wait_until("the node to report the drop", CONDITION_TIMEOUT, || {
        ensure!(!is_answered(&client, family, transport)?, "the rule has no effect");
        let found = find_condition(&node.status()?, &Reason::RepliesDropped);
        let found = found.context("a false all-clear")?;
        ensure!(found.health == Health::Degraded && found.message.contains(&expected), "{found:?}");
        Ok(true)
    })?;

    insert(format!("FORWARD -m conntrack --ctorigdst {} --ctdir REPLY -j ACCEPT", frontend.ip()))?;
    insert(format!("OUTPUT -s {} -m conntrack --ctstate UNTRACKED -j ACCEPT", frontend.ip()))?;
    wait_until("the condition to end under traffic", CONDITION_TIMEOUT, || {
        Ok(is_answered(&client, family, transport)?
            && find_condition(&node.status()?, &Reason::RepliesDropped).is_none())
    })?;
    wait_healthy(lab.cluster.nodes())
}

#[test]
fn an_output_rule_on_the_owner_is_reported() -> Result {
    check_drop_is_reported(start()?, OWNER, "OUTPUT", Family::V6, Transport::Tcp)
}

#[test]
fn an_output_rule_on_the_pods_node_is_reported() -> Result {
    check_drop_is_reported(start()?, POD_NODE, "OUTPUT", Family::V4, Transport::Udp)
}

#[test]
fn a_forward_rule_on_the_pods_node_is_reported() -> Result {
    check_drop_is_reported(start()?, POD_NODE, "FORWARD", Family::V6, Transport::Tcp)
}

#[test]
fn a_dropped_reply_to_the_gateway_of_another_nic_is_reported() -> Result {
    let setup = start_in(&[Environment::TwoNics], POD_NODE)?;
    check_drop_is_reported(setup, POD_NODE, "OUTPUT", Family::V4, Transport::Tcp)
}

#[test]
fn a_reply_that_leaves_directly_from_the_pods_node_counts_as_sent() -> Result {
    let (lab, client) = start()?;
    lab.move_to(VIP, POD_NODE)?;
    wait_until("the reply to be recorded", CONDITION_TIMEOUT, || {
        ensure!(is_answered(&client, Family::V4, Transport::Udp)?, "no reply");
        let sent = lab.node(POD_NODE).exec(&["nft", "list set ip weft-lb sent-replies"])?;
        Ok(sent.contains(DISTANT_IP.0[0]))
    })
    .map(drop)
}

#[test]
fn a_banned_client_is_not_sampled() -> Result {
    let (lab, client) = start()?;
    let (owner, address) = (lab.node(OWNER), DISTANT_IP.0[0]);
    let is_sampled = || -> Result<bool> {
        Ok(owner.exec(&["nft", "list set ip weft-lb sampled-replies"])?.contains(address))
    };
    for (ban, [add, delete]) in [
        (format!("ip route % blackhole {address}"), ["add", "del"]),
        (format!("iptables-nft -t raw % PREROUTING -s {address} -j DROP"), ["-I", "-D"]),
    ] {
        owner.exec(&["sh", "-c", &ban.replace('%', add)])?;
        ensure!(!is_answered(&client, Family::V4, Transport::Udp)?, "no effect: {ban}");
        ensure!(!is_sampled()?, "{ban}");
        owner.exec(&["sh", "-c", &ban.replace('%', delete)])?;
    }
    wait_until("a reply", CONDITION_TIMEOUT, || is_answered(&client, Family::V4, Transport::Udp))?;
    ensure!(is_sampled()?, "the reply was not sampled");
    Ok(())
}
