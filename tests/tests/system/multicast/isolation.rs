//! Namespaces, network policy and limits, and how the commands show them.

use std::slice::from_ref;

use anyhow::ensure;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::objects;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition};
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Cluster, Result, wait_until};

use super::sockets::{DUAL_STACK, GROUPS, GroupSocket};
use crate::diagnose::wait_for_output;
use crate::networks::{self, Container};

/// Starts a cluster with these pods, each given by its namespace, name and node.
fn start(pods: &[(&str, &str, usize)]) -> Result<(PolicyLab, Vec<Netns>)> {
    let (mut lab, mut all) =
        (PolicyLab::start(|it| it.range(DUAL_STACK).env("MULTICAST", "a+b, c"))?, Vec::new());
    for &(namespace, name, node) in pods {
        lab.api.put(&objects::namespace(namespace, &[]))?;
        all.push(Netns::named(lab.add(namespace, name, node, &[("app", name)])?.plan.netns));
    }
    Ok((lab, all))
}

fn join(pods: &[Netns], group: &str) -> Result<Vec<GroupSocket>> {
    pods.iter().map(|it| GroupSocket::join(it, group)).collect()
}

#[test]
fn groups_do_not_cross_into_an_isolated_network() -> Result {
    let cluster = Cluster::builder().nodes(1).env("MULTICAST", "all").start()?;
    networks::create(cluster.node(1), "app --subnet 10.47.1.0/24")?;
    let container = Container::start(cluster.node(1), &json!({"name": "app"}))?;
    let pods = cluster.add_pods_on(&[1, 1])?;
    let all = join(&[container.netns, pods[0].netns(), pods[1].netns()], GROUPS[0])?;
    all[1].wait_reaches(&all[2..])?;
    all[0].send(100)?;
    all[1].deliver(&all[2..], 5, 100)?;
    all.iter().try_for_each(GroupSocket::ensure_silent)
}

#[test]
fn groups_cross_only_the_namespaces_that_are_listed_together() -> Result {
    let (lab, pods) =
        start(&[("a", "x", 1), ("b", "x", 2), ("c", "x", 1), ("c", "y", 2), ("d", "x", 1)])?;
    for group in GROUPS {
        let all = join(&pods, group)?;
        all[0].wait_reaches(&all[1..2])?;
        all[2].wait_reaches(&all[3..4])?;
        all[4].send(100)?;
        all[0].deliver(&all[1..2], 5, 100)?;
        all[2].deliver(&all[3..4], 5, 100)?;
        all.iter().try_for_each(GroupSocket::ensure_silent)?;
    }
    let (node, _members) = (lab.cluster.node(1), join(&pods, GROUPS[0])?);
    wait_for_output(
        node,
        "status multicast",
        0,
        &["2 groups", "a+b", &lab.pods["c/x"].address.to_string(), "n2"],
    )?;
    wait_for_output(node, "flows --all 239.255.0.1", 0, &["a/x", "5000/udp", "; members on n2"])?;
    wait_for_output(
        node,
        "trace a/x 239.255.0.1 5000/udp",
        0,
        &[&lab.pods["b/x"].address.to_string()],
    )?;
    wait_for_output(node, "trace a/x 239.255.0.2 5000/udp", 1, &["with members: none"])?;
    wait_for_output(node, "trace d/x 239.255.0.1 5000/udp", 1, &["MULTICAST=a+b,c"])?;
    ensure!(
        node.request("GET", "/metrics", b"")?.text().contains("weft_multicast_memberships 2\n")
    );
    Ok(())
}

/// weave#2689
#[test]
fn policy_applies_to_the_sender_and_to_each_member() -> Result {
    let (mut lab, pods) = start(&[
        ("a", "feed", 1),
        ("a", "open1", 1),
        ("a", "open2", 2),
        ("a", "shut1", 1),
        ("a", "shut2", 2),
    ])?;
    let groups = [join(&pods, GROUPS[0])?, join(&pods, GROUPS[3])?];
    for all in &groups {
        all[0].wait_reaches(&all[1..])?;
        all[4].wait_reaches(&all[..4])?;
    }
    let apps = |names: &[&str]| json!({"matchExpressions": [{"key": "app", "operator": "In", "values": names}]});
    let ports = |first: u16| json!([{"protocol": "UDP", "port": first, "endPort": first + 3}]);
    let blocks = ["224.0.0.0/4", "ff00::/8"].map(|it| json!({"ipBlock": {"cidr": it}}));
    for (name, spec) in [
        (
            "open",
            json!({"podSelector": apps(&["open1", "open2"]), "ingress": [{"from": [{"podSelector": apps(&["feed", "shut2"])}], "ports": ports(5000)}]}),
        ),
        (
            "shut",
            json!({"podSelector": apps(&["shut1", "shut2"]), "ingress": [{"ports": ports(6000)}], "egress": [{"ports": ports(6000)}]}),
        ),
        ("feed", json!({"podSelector": apps(&["feed"]), "egress": [{"to": blocks}]})),
    ] {
        lab.api.put(&objects::network_policy("a", name, spec))?;
    }
    lab.converge()?;
    lab.cluster.node_mut(2).restart()?;
    lab.converge()?;
    // A new group proves that the restarted agent has replaced its rules.
    let later = join(&pods, GROUPS[1])?;
    later[0].wait_reaches(&later[1..3])?;
    for all in &groups {
        for len in [100, 5000] {
            all[1].send(len)?;
            all[4].send(len)?;
            all[0].deliver(&all[1..3], 5, len)?;
        }
        all.iter().try_for_each(GroupSocket::ensure_silent)?;
    }
    wait_for_output(
        lab.cluster.node(3),
        "trace a/feed 239.255.0.1 5000/udp",
        1,
        &["NetworkPolicy a/shut"],
    )?;
    wait_for_output(lab.cluster.node(2), "flows --refused", 0, &["a member of this group"])
}

#[test]
fn a_pod_with_too_many_groups_is_reported_and_affects_no_other() -> Result {
    let (lab, pods) = start(&[("a", "feed", 2), ("a", "greedy", 1), ("a", "modest", 1)])?;
    let group = |number: u16| format!("239.1.{}.{}:{}", number / 256, number % 256, 6000 + number);
    let members =
        (0..256).map(|it| GroupSocket::join(&pods[1], &group(it))).collect::<Result<Vec<_>>>()?;
    for (number, member) in (0..).zip(&members) {
        GroupSocket::open(&pods[0], &group(number))?.wait_reaches(from_ref(member))?;
    }
    let all = join(&pods, &group(256))?;
    let note = wait_condition(lab.cluster.node(1), &Reason::MulticastLimit)?;
    ensure!(note.health == Health::Ok && note.message.starts_with("a/greedy "), "{note:?}");
    all[0].wait_reaches(&all[2..])?;
    all[0].deliver(&all[2..], 5, 100)?;
    all[1].ensure_silent()?;
    wait_until("an Event on the pod", CONDITION_TIMEOUT, || {
        Ok(lab
            .api
            .events()?
            .iter()
            .any(|it| it.reason == "MulticastLimit" && it.regarding.1 == "greedy"))
    })?;
    drop(members);
    all[0].wait_reaches(&all[1..]).map(drop)
}
