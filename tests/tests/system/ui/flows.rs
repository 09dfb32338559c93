//! `agent flows`, and flows as metrics.

use std::net::UdpSocket;
use std::time::Instant;

use anyhow::{Context, ensure};
use weft_proto::api::flows::Flows;
use weft_tests::apiserver::Verb;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Cluster, Node, PATIENCE, Pod, Result, binaries, stream, wait_until};

use super::{intrude, query_database, shop};

fn run(node: &Node, arguments: &[&str]) -> Result<String> {
    let (agent, run_dir) = (binaries::agent()?, node.spec().run_dir());
    let (agent, run_dir) = (agent.to_string_lossy(), run_dir.to_string_lossy());
    node.exec(&[&[&*agent, "flows", "--run-dir", &run_dir], arguments].concat())
}

fn list(node: &Node, arguments: &[&str]) -> Result<Flows> {
    Ok(serde_json::from_str(&run(node, &[arguments, &["-o", "json"]].concat())?)?)
}

/// From, to, service and whether it was refused.
fn named(lab: &PolicyLab, node: usize, arguments: &[&str]) -> Result<Vec<String>> {
    let flows = list(lab.cluster.node(node), arguments)?.flows.into_iter();
    let words = flows.map(|flow| {
        let service = flow.service.map(|end| format!(" as {}", end.label())).unwrap_or_default();
        let refused = if flow.refused.is_some() { " refused" } else { "" };
        format!("{} > {}{service}{refused}", flow.from.label(), flow.to.label())
    });
    Ok(words.collect())
}

#[test]
fn flows_have_names_and_rates_and_refusals_their_rule() -> Result {
    let mut lab = shop(|builder| builder.env("FLOW_METRICS", "10"))?;
    let stream = query_database(&lab)?;
    intrude(&lab)?;
    let (refused, served) = ("test/curl > shop/db refused", "shop/web > shop/db as shop/postgres");
    wait_until("both, each once", PATIENCE, || {
        let all = named(&lab, 3, &["--all"])?;
        ensure!(all == [refused, served], "{all:?}");
        Ok(true)
    })?;
    // The server's node asks the others who its clients are.
    assert_eq!(named(&lab, 2, &[])?, [refused, "shop/web > shop/db"]);
    assert_eq!(named(&lab, 3, &["--node", "n1"])?, [served]);
    assert_eq!(named(&lab, 1, &["--all", "--refused"])?, [refused]);
    assert_eq!(named(&lab, 1, &["--all", "web"])?, [served]);
    let one = list(lab.cluster.node(1), &["--all", "--limit", "1"])?;
    ensure!(one.flows.len() == 1 && one.truncated, "{one:?}");
    let text = run(lab.cluster.node(1), &["--all"])?;
    println!("{text}");
    ensure!(text.contains("no rule of NetworkPolicy shop/only-web allows it"), "{text}");

    let metrics = lab.cluster.node(1).request("GET", "/metrics", b"")?.text();
    let labels =
        r#"{from="shop/web",to="shop/db",service="shop/postgres",protocol="tcp",port="5432"}"#;
    let value = |name: &str| -> Result<f64> {
        let series = format!("weft_flow_{name}{labels} ");
        Ok(metrics.lines().find_map(|line| line.strip_prefix(&series)).context(series)?.parse()?)
    };
    ensure!(value("open_connections")? == 1.0 && value("received_bytes_per_second")? > 0.0);

    // What is missing is said.
    lab.api.deny(Verb::List, "services");
    lab.cluster.node_mut(3).kill9()?;
    let Flows { flows, notes, .. } = list(lab.cluster.node(2), &["--all"])?;
    ensure!(flows.len() == 2 && notes.len() == 2, "{flows:?} {notes:?}");
    ensure!(notes[0].starts_with("n3: ") && notes[1].starts_with("services have no"), "{notes:?}");
    stream.stop().map(drop)
}

#[test]
fn bytes_are_those_that_were_sent_also_with_ipv6() -> Result {
    const BYTES: u64 = 5_000_000;
    for range in ["10.32.0.0/16", "fd00:32::/64"] {
        let cluster = Cluster::builder().nodes(2).range(range).start()?;
        let pods = cluster.add_pods(1)?;
        cluster.assert_reachable(&pods)?;
        stream::bulk(&pods[0], &pods[1], BYTES as usize)?;
        let flows = list(cluster.node(2), &["--all"])?.flows;
        let tcp: Vec<_> = flows.iter().filter(|flow| flow.protocol == "tcp").collect();
        ensure!(tcp.len() == 1 && tcp[0].from.address == Some(pods[0].address()), "{flows:?}");
        // With headers, and what was sent again.
        let [sent, received] = tcp[0].bytes;
        ensure!((BYTES..BYTES * 2).contains(&sent) && received < BYTES / 10, "{tcp:?}");
        ensure!(flows.iter().any(|flow| flow.protocol.starts_with("icmp")), "{flows:?}");
    }
    Ok(())
}

/// One node whose kernel tracks 50,000 connections, to 1,000 ports.
pub(super) fn crowded() -> Result<(Cluster, Vec<Pod>)> {
    let cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(2)?;
    cluster.assert_reachable(&pods)?;
    cluster.node(1).exec(&["sysctl", "-w", "net.netfilter.nf_conntrack_udp_timeout=900"])?;
    for client in 0..50 {
        let socket = pods[0].netns().run(|| UdpSocket::bind(("0.0.0.0", 20_000 + client)))??;
        for port in 10_000..11_000 {
            socket.send_to(b"x", (pods[1].address(), port))?;
        }
    }
    Ok((cluster, pods))
}

#[test]
fn fifty_thousand_connections_are_listed() -> Result {
    let (cluster, _pods) = crowded()?;
    let (node, start) = (cluster.node(1), Instant::now());
    let before = node.agent()?.rss_kib().context("no memory")?;
    let flows = list(node, &["--limit", "2000"])?.flows;
    let (took, peak) = (start.elapsed(), node.agent()?.peak_kib().context("no memory")?);
    println!("50,000 connections: {took:.2?}, {:.1} MiB more", (peak - before) as f64 / 1024.0);
    let udp: Vec<_> = flows.iter().filter(|flow| flow.protocol == "udp").collect();
    assert_eq!(udp.len(), 1000);
    ensure!(udp.iter().all(|flow| flow.connections == 50 && flow.bytes == [50 * 29, 0]));
    Ok(())
}
