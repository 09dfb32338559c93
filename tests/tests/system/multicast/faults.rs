//! Multicast during restarts, failures and a migration.

use std::time::Duration;

use anyhow::{anyhow, ensure};
use weft_proto::api::Reason;
use weft_tests::conditions::{CONDITION_TIMEOUT, wait_condition};
use weft_tests::previous_cni::PreviousCni;
use weft_tests::{Cluster, Result};

use super::sockets::{
    GROUPS, GroupSocket, cluster, join_all, verify_all_groups, wait_copy_rules,
    wait_copy_rules_within,
};
use crate::detours::{drop_between, wait_detour};
use crate::takeover_obstacles::{notes, set_env, take_over, unmigrated_node};

fn restart_with(cluster: &mut Cluster, number: usize, value: &str) -> Result {
    let node = cluster.node_mut(number);
    node.spec_mut().env.push(("MULTICAST".to_owned(), value.to_owned()));
    node.restart().map(drop)
}

/// openshift/origin#23537, antrea#8270
#[test]
fn datagrams_keep_flowing_while_agents_are_down_and_restart() -> Result {
    let mut cluster = cluster(3).start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2, 3])?;
    let all = join_all(&pods, GROUPS[0])?;
    all[0].wait_reaches(&all[1..])?;
    let mut cause_faults = || -> Result {
        cluster.node_mut(3).kill9()?;
        cluster.node_mut(2).kill9()?;
        cluster.node_mut(1).kill9()?;
        // As if n1 had not yet stored n3's address, which it needs to probe n3's kernel.
        let addresses = cluster.node(1).spec().state_dir().join("overlay.json");
        cluster.node(1).exec(&["rm", "-f", &addresses.to_string_lossy()])?;
        cluster.node_mut(1).restart()?;
        cluster.node_mut(2).start()?;
        // A new group proves that the restarted agents have replaced their rules.
        let later = join_all(&pods[..3], GROUPS[1])?;
        later[0].wait_reaches(&later[1..]).map(drop)
    };
    std::thread::scope(|scope| {
        let all = &all;
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let stream = scope.spawn(move || -> Result {
            while stopped.recv_timeout(Duration::from_millis(2))
                == Err(std::sync::mpsc::RecvTimeoutError::Timeout)
            {
                all[0].deliver(&all[1..], 1, 100)?;
            }
            Ok(())
        });
        cause_faults()?;
        drop(stop);
        stream.join().map_err(|_| anyhow!("the sender has panicked"))?
    })?;

    wait_copy_rules(cluster.node(1), 4)?;
    cluster.node(3).cut()?;
    wait_copy_rules_within(cluster.node(1), 3, CONDITION_TIMEOUT)?;
    cluster.node(3).heal()?;
    all[0].wait_reaches(&all[1..]).map(drop)
}

/// antrea#3184
#[test]
fn queries_find_older_members_and_rules_are_repaired_and_removed() -> Result {
    let mut cluster = cluster(2).env("MULTICAST", "off").start()?;
    let pods = cluster.add_pods(1)?;
    // The pod then sends only one unsolicited report, before multicast is on.
    pods[1].netns().exec(&[
        "sysctl",
        "-w",
        "net.ipv4.igmp_qrv=1",
        "net.ipv6.conf.eth0.mldv2_unsolicited_report_interval=1",
    ])?;
    let groups = [join_all(&pods, GROUPS[0])?, join_all(&pods, GROUPS[3])?];
    let wait_delivery =
        || groups.iter().try_for_each(|all| all[0].wait_reaches(&all[1..]).map(drop));
    (1..=2).try_for_each(|it| restart_with(&mut cluster, it, "all"))?;
    wait_delivery()?;
    cluster.node(2).exec(&["nft", "flush ruleset"])?;
    wait_copy_rules(cluster.node(2), 4)?;
    wait_delivery()?;
    restart_with(&mut cluster, 2, "other")?;
    ensure!(
        wait_condition(cluster.node(1), &Reason::MulticastFailed)?
            .message
            .contains("`other` on n2")
    );
    restart_with(&mut cluster, 2, "off")?;
    ensure!(!cluster.node(2).exec(&["nft", "list ruleset"])?.contains("multicast"));
    Ok(())
}

#[test]
fn two_detours_through_one_relay_deliver_each_datagram_once() -> Result {
    let cluster = cluster(4).start()?;
    let pods = cluster.add_pods(1)?;
    let all = join_all(&pods, GROUPS[0])?;
    all[0].wait_reaches(&all[1..])?;
    drop_between(
        &cluster,
        &[(1, 3), (3, 1), (1, 4), (4, 1)].map(|(from, to)| (from, to, "udp dport 6784")),
    )?;
    all[0].wait_reaches(&all[1..])?;
    ensure!([wait_detour(&cluster, 1, 3)?, wait_detour(&cluster, 1, 4)?] == [2, 2]);
    all[3].wait_reaches(&all[..3])?;
    all[3].deliver(&all[..3], 10, 100)?;
    drop(all);
    cluster.nodes().iter().try_for_each(|it| wait_copy_rules(it, 0).map(drop))?;
    verify_all_groups(&pods)
}

/// This is also a cluster of one node (openshift/origin#13768).
#[test]
fn the_pods_of_weave_net_keep_their_groups() -> Result {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Weave)?;
    let all = [0, 1]
        .map(|it| GroupSocket::join(&old.pods[it].netns(), GROUPS[0]))
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    all[0].wait_reaches(&all[1..])?;
    ensure!(notes(cluster.node(1))?.contains("set MULTICAST=all"));
    set_env(&mut cluster, "MULTICAST", "all");
    take_over(&mut cluster)?;
    wait_copy_rules(cluster.node(1), 2)?;
    all[0].wait_reaches(&all[1..])?;
    all[0].deliver(&all[1..], 10, 100).map(drop)
}
