//! `agent takeover` rejects a step that cannot work, and verifies the other steps with packets.

use std::io::{BufRead, BufReader};
use std::net::{IpAddr, UdpSocket};
use std::process::Stdio;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_lab::http;
use weft_proto::api::takeover::PathKind;
use weft_proto::api::{NodeTakeover, Stage};
use weft_tests::apiserver::objects;
use weft_tests::cluster::Builder;
use weft_tests::previous_cni::{self, PreviousCni, PreviousCniSetup};
use weft_tests::{Cluster, Node, WAIT_TIMEOUT, wait_until};

use crate::takeover::unmigrated_pods;
use crate::takeover_command::{run_takeover, takeover_succeeds, wait_stages};

const FLANNEL: PreviousCni = PreviousCni::Flannel;

/// Starts flannel nodes with one pod each, and agents with `TAKEOVER=wait`.
fn start_waiting_cluster(builder: Builder, nodes: usize) -> Result<(Cluster, PreviousCniSetup)> {
    let builder = builder.nodes(nodes).range(FLANNEL.range()).env("TAKEOVER", "wait");
    let mut cluster = builder.stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, FLANNEL, 1)?;
    (1..=nodes).try_for_each(|number| cluster.node_mut(number).start())?;
    for node in cluster.nodes() {
        wait_until("the agents to discover each other", WAIT_TIMEOUT, || {
            Ok(node.status()?.mesh.members.iter().filter(|it| it.is_alive()).count() >= nodes - 1)
        })?;
    }
    Ok((cluster, old))
}

/// Replaces the test's firewall rule on a node's prerouting hook.
fn set_firewall(node: &Node, rule: &str) -> Result<()> {
    let rules = format!(
        "add table inet test; add chain inet test in {{ type filter hook prerouting priority -500; }}; \
         flush chain inet test in; add rule inet test in {rule}"
    );
    node.exec(&["nft", &rules]).map(drop)
}

/// Runs `agent takeover`, which must fail and print all of `parts`.
fn takeover_fails(node: &Node, arguments: &[&str], parts: &[&str]) -> Result<()> {
    let (code, output) = run_takeover(node, arguments)?;
    ensure!(
        code == Some(1) && parts.iter().all(|part| output.contains(part)),
        "{code:?}: {output}"
    );
    Ok(())
}

#[test]
fn the_check_probes_the_tunnel_port() -> Result<()> {
    let (cluster, old) = start_waiting_cluster(Cluster::builder(), 2)?;
    let (n1, n2) = (cluster.node(1), cluster.node(2));
    set_firewall(n2, "udp dport 6784 drop")?;
    let closed = ["UDP port 6784", "not reachable from n1"];
    takeover_fails(n1, &["--check"], &closed)?;
    takeover_fails(n1, &["--all"], &closed)?;
    ensure!(
        unmigrated_pods(&cluster, &old, 1)? + unmigrated_pods(&cluster, &old, 2)? == 2,
        "a node was migrated"
    );
    // An agent caches its last result for a moment.
    let wait_rejection = |parts: &[&str]| {
        wait_until("the check to fail", WAIT_TIMEOUT, || {
            takeover_fails(n1, &["--check"], parts).map(|()| true)
        })
    };
    set_firewall(n2, "udp dport 6784 meta length > 1480 drop")?;
    wait_rejection(&["packets of 1500 bytes from n1"])?;
    set_firewall(n2, "accept")?;
    let port_holder = n2.netns().run(|| UdpSocket::bind("0.0.0.0:6784"))??;
    wait_rejection(&["cannot use UDP port 6784"])?;
    drop(port_holder);
    wait_until("the check to pass", WAIT_TIMEOUT, || {
        takeover_succeeds(n1, &["--check"]).map(|_| true)
    })
    .map(drop)
}

#[test]
fn a_node_is_not_done_while_the_tunnel_loses_packets() -> Result<()> {
    // Only real VXLAN packets have this first byte, so the check passes.
    verify_takeover_waits(1, "udp dport 6784 @th,64,8 8 drop", "through the tunnel to n1")
}

#[test]
fn a_node_is_not_done_while_the_tunnel_loses_large_packets() -> Result<()> {
    let rule = "udp dport 6784 @th,64,8 8 meta length > 1400 drop";
    verify_takeover_waits(1, rule, "through the tunnel to n1")
}

#[test]
fn a_node_is_not_done_while_unmigrated_nodes_cannot_reach_its_pods() -> Result<()> {
    let rule = "iifname \"weft*\" ip daddr 10.244.3.0/24 drop";
    verify_takeover_waits(2, rule, "from n3 to 10.244.2.10")
}

/// Returns true if a node of a two-node cluster reports its tunnel as verified.
fn is_tunnel_verified(node: &Node) -> Result<bool> {
    let path = format!("/v1/takeover?node={}", node.plan.name);
    let nodes: Vec<NodeTakeover> = node.request("GET", &path, b"")?.json()?;
    let mut paths = nodes.iter().flat_map(|node| &node.paths);
    Ok(paths.find(|path| path.kind == PathKind::Tunnel).context("no tunnel")?.answers)
}

#[test]
fn probes_over_the_previous_network_do_not_verify_the_tunnel() -> Result<()> {
    let (cluster, _old) = start_waiting_cluster(Cluster::builder(), 2)?;
    let n2 = cluster.node(2);
    takeover_succeeds(n2, &["--all"])?;
    let wait_verified = || wait_until("verification", WAIT_TIMEOUT, || is_tunnel_verified(n2));
    wait_verified()?;
    // These routes to n1's subnet are more specific than those of weft's blocks.
    let change_routes = |verb: &str| {
        (0..256).step_by(32).try_for_each(|first| {
            let route = format!("10.244.1.{first}/27 via 10.244.1.0 dev flannel.1 onlink");
            n2.netns().ip(&format!("route {verb} {route}\n"))
        })
    };
    change_routes("add")?;
    // An agent caches its last response for a moment.
    wait_until("the tunnel to be unverified", WAIT_TIMEOUT, || Ok(!is_tunnel_verified(n2)?))?;
    // weft's route returns, but its tunnel is broken. Only replies from before could verify it.
    let rule = "type filter hook input priority 0; udp dport 6784 drop";
    n2.exec(&["nft", &format!("table inet broken {{ chain input {{ {rule}; }}; }}")])?;
    change_routes("del")?;
    let observed_until = Instant::now() + Duration::from_secs(4);
    while Instant::now() < observed_until {
        ensure!(!is_tunnel_verified(n2)?, "a reply from before the route change counts");
        std::thread::sleep(Duration::from_millis(50));
    }
    n2.exec(&["nft", "delete table inet broken"])?;
    wait_verified().map(drop)
}

#[test]
fn direct_routes_are_verified_like_tunnels() -> Result<()> {
    let (cluster, _old) = start_waiting_cluster(Cluster::builder().env("DIRECT_ROUTING", "1"), 2)?;
    let n2 = cluster.node(2);
    takeover_succeeds(n2, &["--all"])?;
    wait_until("verification", WAIT_TIMEOUT, || is_tunnel_verified(n2))?;
    let route = n2.exec(&["ip", "route", "get", "10.244.1.10"])?;
    ensure!(route.contains("dev eth0"), "{route}");
    Ok(())
}

/// Migrates n1, then n2 and n3 with a firewall `rule` on the node `number` that cuts off n2. The
/// command must report `expected` and leave n3 alone until the rule is gone.
fn verify_takeover_waits(number: usize, rule: &str, expected: &str) -> Result<()> {
    let (cluster, old) = start_waiting_cluster(Cluster::builder().kubernetes(), 3)?;
    let n3 = cluster.node(3);
    takeover_succeeds(n3, &["n1"])?;
    set_firewall(cluster.node(number), rule)?;
    let mut command = n3.spec().command();
    command.args(["takeover", "n2", "n3"]).stderr(Stdio::piped());
    let mut child = n3.netns().run(|| command.spawn())??;
    let mut lines = BufReader::new(child.stderr.take().context("no stderr")?).lines();
    // The command eventually gives up, which ends its output.
    let mut printed = lines.by_ref().map_while(Result::ok).inspect(|line| println!("{line}"));
    let reports_loss = |line: &String| line.contains("n2: no answer") && line.contains(expected);
    // The first report may come before a working path has been probed.
    let report = printed.by_ref().filter(reports_loss).nth(1);
    let untouched = unmigrated_pods(&cluster, &old, 3);
    let reopened = set_firewall(cluster.node(number), "accept");
    printed.for_each(drop);
    let status = child.wait()?;
    reopened?;
    let report = report.context("the command did not report the lost packets")?;
    ensure!(report.contains("takeover --undo n2"), "{report}");
    ensure!(untouched? == 1, "n3 was migrated while n2 was cut off");
    ensure!(status.success() && unmigrated_pods(&cluster, &old, 3)? == 0, "{status}");
    Ok(())
}

#[test]
fn the_node_with_the_first_ipv6_subnet_reaches_migrated_nodes() -> Result<()> {
    // This pod CIDR starts with the subnet of n2, whose tunnel has the CIDR's first address.
    const FIRST: &str = "fd00:244:0:2::";
    let builder = Cluster::builder().kubernetes().range(&format!("10.244.0.0/16,{FIRST}/63"));
    let mut cluster = builder.env("TAKEOVER", "wait").stopped().start()?;
    previous_cni::set_up(&mut cluster, PreviousCni::FlannelDualStack, 1)?;
    (2..=3).try_for_each(|number| cluster.node_mut(number).start())?;
    let (n2, n3) = (cluster.node(2), cluster.node(3));
    wait_stages(n2, &[None, Some(Stage::Before), Some(Stage::Before)])?;
    let ping = || n2.exec(&["ping", "-c1", "-w10", "-I", FIRST, "fd00:244:0:3::a"]);
    for name in ["n3", "n2"] {
        takeover_succeeds(n2, &[name])?;
        ping().with_context(|| format!("after the takeover of {name}"))?;
    }
    takeover_succeeds(n2, &["--finish", "n3"])?;
    ping().context("after the finish of n3")?;
    let route = n3.exec(&["ip", "-6", "route", "get", FIRST])?;
    ensure!(!route.contains("anycast"), "{route}");
    Ok(())
}

/// Checks that a finish is rejected with all of `parts`, and that no node has started it.
fn assert_finish_rejected(cluster: &Cluster, parts: &[&str]) -> Result<()> {
    let n1 = cluster.node(1);
    takeover_fails(n1, &["--finish", "--all"], &[&["nothing was removed"], parts].concat())?;
    let nodes: Vec<NodeTakeover> = n1.request("GET", "/v1/takeover", b"")?.json()?;
    ensure!(nodes.iter().all(|it| json!(it.desired) == "on"), "{nodes:?}");
    cluster.nodes().iter().try_for_each(|node| node.exec(&["ip", "link", "show", "cni0"]).map(drop))
}

/// Waits until n1 reports whether the previous plugin's agent is `running` on the last node.
fn wait_old_agent(cluster: &Cluster, running: bool) -> Result<()> {
    wait_until("the old agent's state to be reported", WAIT_TIMEOUT, || {
        let nodes: Vec<NodeTakeover> =
            cluster.node(1).request("GET", "/v1/takeover", b"")?.json()?;
        let last = nodes.last().filter(|it| it.stage.is_some()).context("no response")?;
        Ok(last.old_agent.as_ref().is_some_and(|it| it.running) == running)
    })
    .map(drop)
}

#[test]
fn a_finish_is_rejected_while_flannel_runs_in_a_pod_or_in_k3s() -> Result<()> {
    let (cluster, _old) = start_waiting_cluster(Cluster::builder().kubernetes(), 2)?;
    let (api, n1) = (cluster.api()?, cluster.node(1));
    api.put(&objects::namespace("network", &[]))?;
    let pod = objects::pod("network", "overlay-x").node("n2").host_network();
    let mut pod = pod.running(&[cluster.node(2).plan.address]).build();
    pod["spec"]["containers"][0]["image"] = json!("quay.io/coreos/flannel:v0.14.0");
    pod["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "overlay", "uid": "1"}]);
    api.put(&pod)?;
    takeover_succeeds(n1, &["--all"])?;
    assert_finish_rejected(
        &cluster,
        &["n2: flannel still runs", "-n network delete daemonset overlay"],
    )?;
    let request = json!({"node": "n2", "wish": "finish"}).to_string();
    assert_eq!(n1.request("POST", "/v1/takeover", request.as_bytes())?.code, 409);
    api.delete("pods", "network", "overlay-x")?;
    wait_old_agent(&cluster, false)?;
    let k3s = |args: &str| {
        api.edit("nodes", "", "n2", |node| {
            node["metadata"]["annotations"]["k3s.io/node-args"] = json!(args);
        })
    };
    k3s(r#"["server","--flannel-backend","host-gw"]"#)?;
    wait_old_agent(&cluster, true)?;
    assert_finish_rejected(&cluster, &["n2: flannel still runs", "--flannel-backend=none"])?;
    k3s(r#"["server","--flannel-backend","none"]"#)?;
    wait_old_agent(&cluster, false)?;
    takeover_succeeds(n1, &["--finish", "--all"]).map(drop)
}

#[test]
fn a_finish_is_rejected_while_flannel_maintains_its_rules() -> Result<()> {
    const RESYNC_INTERVAL: Duration = Duration::from_secs(1);
    let (cluster, _old) = start_waiting_cluster(Cluster::builder(), 1)?;
    let node = cluster.node(1);
    takeover_succeeds(node, &["--all"])?;
    node.exec(&["iptables-nft", "-N", "FLANNEL-FWD"])?;
    let (netns, rule) =
        (node.netns(), "FORWARD -m comment --comment 'flanneld forward' -j FLANNEL-FWD");
    let resync = format!("iptables-nft -C {rule} || iptables-nft -A {rule}");
    netns.exec(&["sh", "-c", &resync])?;
    std::thread::scope(|scope| {
        let (_running, stopped) = mpsc::channel::<()>();
        let (netns, resync) = (&netns, &resync);
        scope.spawn(move || {
            while stopped.recv_timeout(RESYNC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Like flanneld, retry after a failure.
                let _ = netns.exec(&["sh", "-c", resync]);
            }
        });
        wait_old_agent(&cluster, true)?;
        assert_finish_rejected(&cluster, &["n1: flannel still runs", "stop flanneld"])
    })?;
    wait_old_agent(&cluster, false)?;
    takeover_succeeds(node, &["--finish", "--all"])?;
    let left = node.exec(&["iptables-nft", "-S"])?;
    ensure!(!left.to_lowercase().contains("flannel"), "{left}");
    Ok(())
}

#[test]
fn too_few_nodes_to_bootstrap_the_cluster_are_rejected() -> Result<()> {
    let (cluster, old) = start_waiting_cluster(Cluster::builder(), 3)?;
    takeover_fails(cluster.node(1), &["n1"], &["nothing was changed", "agent takeover n1 n2"])?;
    assert_eq!(unmigrated_pods(&cluster, &old, 1)?, 1);
    takeover_succeeds(cluster.node(1), &["n1", "n2"])?;
    takeover_succeeds(cluster.node(1), &["n3"]).map(drop)
}

#[test]
fn the_command_waits_for_a_node_that_has_not_joined_the_existing_cluster() -> Result<()> {
    let (cluster, _old) = start_waiting_cluster(Cluster::builder(), 3)?;
    let n3 = cluster.node(3);
    takeover_succeeds(n3, &["n1", "n2"])?;
    wait_stages(n3, &[Some(Stage::Over), Some(Stage::Over), Some(Stage::Before)])?;
    // The first bit marks QUIC's long header, so only the connections after the restart fail.
    set_firewall(n3, "udp dport 6783 @th,64,1 1 drop")?;
    let mut command = n3.spec().command();
    command.args(["takeover", "n3"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = n3.netns().run(|| command.spawn())??;
    let lines = BufReader::new(child.stderr.take().context("no stderr")?).lines();
    // The command eventually gives up, which ends its output.
    let mut printed = lines.map_while(Result::ok).inspect(|line| println!("{line}"));
    let has_waited = printed.any(|line| line.contains("n3: it has not joined the cluster yet"));
    let reopened = set_firewall(n3, "accept");
    printed.for_each(drop);
    let output = child.wait_with_output()?;
    reopened?;
    let report = String::from_utf8_lossy(&output.stdout);
    ensure!(has_waited && !report.contains("not verified yet"), "{report}");
    ensure!(output.status.success(), "{}: {report}", output.status);
    Ok(())
}

/// The cluster's only voter is in standby when the other node migrates.
#[test]
fn a_node_joins_the_cluster_of_a_trial_that_was_rolled_back() -> Result<()> {
    let (cluster, old) = start_waiting_cluster(Cluster::builder().kubernetes(), 2)?;
    let n1 = cluster.node(1);
    let trial = takeover_succeeds(n1, &["n2"])?;
    takeover_succeeds(n1, &["--undo", "n2"])?;
    let migration = takeover_succeeds(n1, &["--all"])?;
    ensure!(!(trial + &migration).contains("not verified yet"), "a verification was postponed");
    assert_eq!((unmigrated_pods(&cluster, &old, 1)?, unmigrated_pods(&cluster, &old, 2)?), (0, 0));
    Ok(())
}

#[test]
fn takeover_routes_need_the_token_and_the_cluster_key() -> Result<()> {
    let (cluster, old) = start_waiting_cluster(Cluster::builder().env("PASSWORD", ""), 2)?;
    let n1 = cluster.node(1);
    let address = n1.spec().http();
    let anonymous =
        n1.netns().run(|| http::request(address, "GET", "/v1/takeover", None, b""))??;
    ensure!(anonymous.code == 403 && !anonymous.text().contains("10.244."), "{}", anonymous.text());
    let nodes: Vec<NodeTakeover> = n1.request("GET", "/v1/takeover", b"")?.json()?;
    let listed = nodes.iter().flat_map(|node| &node.pods).flat_map(|pod| pod.addresses.clone());
    assert_eq!(listed.collect::<Vec<IpAddr>>(), [old.pods[0].address], "only its own pod");
    takeover_fails(n1, &["--all"], &["nothing was changed", "n2: it has no cluster key"])?;
    let request = json!({"node": "n2", "wish": "on"}).to_string();
    assert_eq!(n1.request("POST", "/v1/takeover", request.as_bytes())?.code, 409);
    assert_eq!((unmigrated_pods(&cluster, &old, 1)?, unmigrated_pods(&cluster, &old, 2)?), (1, 1));
    Ok(())
}
