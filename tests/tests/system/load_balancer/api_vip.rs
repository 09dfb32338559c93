//! `agent api-vip`. The test with real API servers is in `e2e::load_balancer`.

use anyhow::{Context, ensure};
use weft_tests::kubernetes::process::Process;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, binaries, wait_until};

use super::lab::wait_ping;

/// kube-vip#732, kube-vip#523
#[test]
fn an_ipv6_address_leaves_a_disconnected_node_and_has_one_owner_when_it_returns() -> Result {
    const ADDRESS: &str = "fd00:99::100";
    let (lan, logs) =
        (Cluster::builder().nodes(2).stopped().start()?, weft_testkit::TempDir::new());
    lan.underlay().ip("addr add fd00:99::1/64 dev br0 nodad\n")?;
    let argv = [&binaries::agent()?.display().to_string(), "api-vip", ADDRESS].map(str::to_owned);
    let mut processes = Vec::new();
    for (node, number) in lan.nodes().iter().zip(1..) {
        node.netns().ip(&format!("addr add fd00:99::1{number}/64 dev eth0 nodad\n"))?;
        processes.push(Process::start(Some(&node.netns()), &logs.join("log"), &argv, &[])?);
    }
    let is_owner = |node: &&Node| {
        node.exec(&["nft", "list table netdev weft-api-vip6"]).is_ok_and(|it| it.contains(ADDRESS))
    };
    let wait_one_owner = || {
        wait_until("one owner", WAIT_TIMEOUT, || {
            Ok(lan.nodes().iter().filter(is_owner).count() == 1)
        })?;
        wait_ping(&lan.underlay(), ADDRESS)
    };
    wait_one_owner()?;
    let owner = lan.nodes().iter().find(is_owner).context("no owner")?;
    // An address on an interface would be subject to duplicate address detection.
    ensure!(!owner.exec(&["ip", "addr"])?.contains(ADDRESS));
    owner.cut()?;
    wait_ping(&lan.underlay(), ADDRESS)?;
    owner.heal()?;
    wait_one_owner()?;
    processes.iter_mut().try_for_each(Process::check)
}
