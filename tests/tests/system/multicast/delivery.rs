//! Which pods and nodes get a datagram.

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::Result;
use weft_tests::WAIT_TIMEOUT;
use weft_tests::conditions::wait_healthy;
use weft_tests::pod::wait_all_reach;

use super::sockets::{GROUPS, GroupSocket, cluster, join_all, verify_all_groups, wait_copy_rules};

/// Starts counting the datagrams to the first group that arrive in a namespace.
fn count_arrivals(netns: Netns) -> Result<impl Fn() -> Result<String>> {
    netns.exec(&["nft", "table ip count { chain in { type filter hook prerouting priority -500; udp dport 5000 ip daddr 239.255.0.1 udp length > 8 counter; }; }"])?;
    Ok(move || netns.exec(&["nft", "list table ip count"]))
}

#[test]
fn fifty_members_get_each_datagram_once_and_other_nodes_and_pods_get_none() -> Result {
    let cluster = cluster(6).start()?;
    let (pods, others) =
        (cluster.add_pods_on(&[1, 2, 3, 4, 5].repeat(10))?, cluster.add_pods_on(&[1, 2, 6])?);
    let counters =
        [(cluster.node(2).netns(), 100), (cluster.node(6).netns(), 0), (others[1].netns(), 0)]
            .map(|(it, count)| (count_arrivals(it), count));
    let (sender, members) =
        (GroupSocket::open(&others[0].netns(), GROUPS[0])?, join_all(&pods, GROUPS[0])?);
    sender.wait_reaches(&members)?;
    sender.deliver(&members, 100, 100)?;
    for (counter, count) in counters {
        let text = counter?()?;
        ensure!(text.contains(&format!("packets {count} ")), "expected {count}: {text}");
    }
    // weave#3601
    sender.deliver(&members, 40, 10_000)?;
    members.iter().try_for_each(GroupSocket::ensure_silent)
}

fn verify_with(name: &str, value: &str) -> Result {
    let cluster = cluster(2).env(name, value).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    wait_all_reach(&pods, WAIT_TIMEOUT)?;
    verify_all_groups(&pods)?;
    wait_healthy(cluster.nodes())
}

/// One member is on the sender's node (ovn-kubernetes#4457), and policy is off (antrea#3808).
#[test]
fn every_size_arrives_from_the_senders_address() -> Result {
    verify_with("FAST_PATH", "on")
}

#[test]
fn groups_work_with_direct_routing_and_the_fast_path_from_the_first_packet() -> Result {
    verify_with("DIRECT_ROUTING", "1").and_then(|()| verify_with("FAST_PATH", "first-packet"))
}

#[test]
#[ignore = "needs WireGuard: make test-encryption"]
fn groups_work_with_encryption() -> Result {
    verify_with("ENCRYPTION", "require")
}

#[test]
fn joins_and_leaves_need_no_query_and_a_deleted_pod_leaves() -> Result {
    let cluster = cluster(2).start()?;
    let pods = cluster.add_pods_on(&[1, 2, 2])?;
    pods[2].netns().exec(&[
        "sysctl",
        "-w",
        "net.ipv4.conf.eth0.force_igmp_version=2",
        "net.ipv6.conf.eth0.force_mld_version=1",
    ])?;
    // Joins before the first rules would need a query.
    verify_all_groups(&pods)?;
    cluster.nodes().iter().try_for_each(|it| wait_copy_rules(it, 0).map(drop))?;
    for pod in &pods {
        pod.netns().exec(&["nft", "table inet deaf { chain in { type filter hook input priority 0; meta l4proto { 2, 58 } drop; }; }"])?;
    }
    // Each group is joined again after all its members have left (antrea#7140).
    for group in &GROUPS[..2] {
        let (sender, mut members) =
            (GroupSocket::open(&pods[0].netns(), group)?, join_all(&pods[1..], group)?);
        sender.wait_reaches(&members)?;
        members.pop();
        wait_copy_rules(cluster.node(2), 1)?;
        sender.deliver(&members, 3, 100)?;
        members.pop();
        wait_copy_rules(cluster.node(1), 0)?;
    }
    // An IGMPv1 member (antrea#3185), and a sender that starts later (ovn-kubernetes#953).
    pods[1].netns().exec(&["sysctl", "-w", "net.ipv4.conf.eth0.force_igmp_version=1"])?;
    let members = join_all(&pods[1..2], GROUPS[0])?;
    wait_copy_rules(cluster.node(1), 1)?;
    GroupSocket::open(&cluster.node(1).add_pod()?.netns(), GROUPS[0])?.wait_reaches(&members)?;
    pods[1].detach()?;
    wait_copy_rules(cluster.node(1), 0).map(drop)
}
