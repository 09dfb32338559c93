//! The agent restores kernel objects that other software deletes or changes, without a restart.

use std::time::Instant;

use anyhow::{Context, ensure};
use weft_proto::api::{Health, Reason};
use weft_tests::conditions::{find_condition, wait_condition};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, audit, wait_until};

/// iproute2 cannot flush routes that use nexthop objects (the kernel rejects its request halfway),
/// so they are also deleted one by one.
const FLUSH_ROUTES: &str = "ip route flush proto 117 2>/dev/null
    ip -o route show proto 117 | sed 's/ nhid .*//; s/ dev .*//' |
    while read -r route; do ip route del $route; done
    ip route flush cache";

/// Commands that damage the node's state. `HOST` stands for a pod's host-side veth, and `POD` for
/// the pod's address.
const DAMAGE_COMMANDS: [&str; 16] = [
    "ip link del weft-vx",
    "ip link del weft",
    "ip link set weft down",
    "ip link set weft-vx down",
    FLUSH_ROUTES,
    "ip nexthop flush proto 117",
    "ip neigh flush dev weft-vx nud all",
    "nft flush ruleset",
    "ip addr flush dev weft",
    "ip link set HOST down",
    "ip link set HOST address 02:00:00:00:00:01",
    "ip link set HOST group 0",
    "ip link add other type bridge && ip link set HOST master other",
    "ip route del POD dev HOST",
    "ip neigh del POD dev HOST",
    "echo 0 >/proc/sys/net/ipv4/conf/HOST/forwarding",
];

#[test]
fn deleted_objects_are_restored() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods(2)?;
    cluster.assert_reachable(&pods)?;
    let node = cluster.node(1);
    let outside = cluster.plan.gateway;
    pods[0].wait_ping(outside, WAIT_TIMEOUT)?;
    wait_until("a node in sync", WAIT_TIMEOUT, || Ok(node.status()?.dataplane.in_sync))?;
    let rules = || -> Result<usize> {
        let tables = node.exec(&["nft", "list", "tables"])?;
        Ok(tables.lines().filter(|line| line.ends_with(" weft")).count())
    };
    // IPv4 only, because the kernel manages the IPv6 link-local address.
    let addresses = || -> Result<Vec<String>> {
        let shown = node.exec(&["ip", "-br", "-4", "addr", "show", "dev", "weft"])?;
        Ok(shown.split_whitespace().skip(2).map(str::to_owned).collect())
    };
    let (tables, address) = (rules()?, addresses()?);
    let pid = node.agent()?.pid();
    let (host, pod) = (pods[0].host_veth(), pods[0].address().to_string());

    for damage in DAMAGE_COMMANDS {
        let damage = damage.replace("HOST", &host).replace("POD", &pod);
        let what = damage.lines().next().unwrap_or_default();
        let start = Instant::now();
        node.exec(&["sh", "-c", &damage]).with_context(|| format!("damage: {what}"))?;
        let is_restored = || -> Result<bool> {
            for (from, to) in [(0, 2), (0, 1), (2, 0), (3, 1)] {
                if pods[from].ping(pods[to].address())?.is_none() {
                    return Ok(false);
                }
            }
            // Only masqueraded packets get a reply from outside.
            Ok(pods[1].ping(outside)?.is_some() && rules()? == tables && addresses()? == address)
        };
        wait_until(
            &format!("all traffic to be restored after `{what}`"),
            WAIT_TIMEOUT,
            is_restored,
        )
        .with_context(|| node.log_tail())?;
        let traffic = start.elapsed();
        // Pings do not reveal missing anti-spoofing state, so audit the kernel too.
        audit::wait_exactly(node, &[&pods[0], &pods[1]])
            .with_context(|| format!("after `{what}`"))?;
        let [traffic, all] = [traffic, start.elapsed()].map(|took| took.as_secs_f64() * 1000.0);
        println!("{what}: traffic restored after {traffic:.1} ms, all state after {all:.1} ms");
    }
    ensure!(node.agent()?.pid() == pid, "the agent must not have restarted");
    Ok(())
}

#[test]
fn a_flush_of_the_ruleset_is_reported_but_a_reload_of_the_hosts_table_is_not() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let reload = "table inet filter; delete table inet filter; add table inet filter";
    node.exec(&["nft", reload])?;
    // The repair of a later change shows that the agent has seen the reload.
    node.exec(&["nft", "add chain inet weft stray"])?;
    wait_until("a repair", WAIT_TIMEOUT, || {
        Ok(node.status()?.dataplane.last_repair.is_some_and(|it| it.contains("nftables")))
    })?;
    assert_eq!(find_condition(&node.status()?, &Reason::RulesetFlushed), None);

    node.exec(&["nft", "flush ruleset; add table inet filter"])?;
    assert_eq!(wait_condition(node, &Reason::RulesetFlushed)?.health, Health::Ok);
    Ok(())
}
