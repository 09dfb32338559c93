//! `agent flows` with `--follow`, `--namespace`, `--port` and `--verdict`.

use std::net::UdpSocket;

use anyhow::ensure;
use serde_json::Value;
use weft_tests::background::Background;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use super::flows::list_flows;
use super::{query_database, start_shop_lab, try_denied_connection};
use crate::diagnose::{agent_command, wait_for_output};

fn start_agent(node: &Node, line: &str) -> Result<Background> {
    node.netns().run(|| Background::start(&mut agent_command(node, line)))?
}

#[test]
fn flows_are_filtered_by_namespace_port_and_verdict() -> Result {
    let lab = start_shop_lab(|builder| builder)?;
    let node = lab.cluster.node(1);
    let follow = start_agent(node, "flows --all -f -n test --verdict denied")?;
    follow.wait_for("Waiting for matching flows")?;
    let stream = query_database(&lab)?;
    try_denied_connection(&lab)?;
    follow.wait_for("DENIED      test/curl → shop/db  5432/tcp  ingress: ")?;
    for (filters, expected) in [
        ("-n shop --port 5432", &["test/curl", "shop/web"][..]),
        ("-n test", &["test/curl"]),
        ("-n shop web", &["shop/web"]),
        ("-n test shop/db", &["test/curl"]),
        ("--port 5432/udp", &[]),
        ("--verdict allowed --limit 1", &["shop/web"]),
        ("--verdict DROPPED,unanswered", &["test/curl"]),
    ] {
        let arguments: Vec<_> = filters.split(' ').chain(["--all"]).collect();
        wait_until(filters, WAIT_TIMEOUT, || {
            let flows = list_flows(node, &arguments)?.flows;
            ensure!(
                flows.iter().map(|it| it.from.label()).collect::<Vec<_>>() == expected,
                "{flows:?}"
            );
            Ok(true)
        })?;
    }
    wait_for_output(node, "flows --all -n sho", 1, &["starts with `sho/`"])?;
    for bad in ["--port 0", "--port 80/http", "--verdict maybe", "-n a/b", "--namespace="] {
        wait_for_output(node, &format!("flows {bad}"), 64, &["invalid value"])?;
    }
    wait_for_output(node, "flows -f --node nowhere", 1, &["nowhere"])?;
    stream.stop().map(drop)
}

#[test]
fn the_port_filter_finds_a_flow_beyond_the_largest_limit() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(2)?;
    pods[0].wait_ping(pods[1].address(), WAIT_TIMEOUT)?;
    let socket = pods[0].netns().run(|| UdpSocket::bind("0.0.0.0:0"))??;
    for port in 10_000..12_100 {
        socket.send_to(&[0; 1000], (pods[1].address(), port))?;
    }
    socket.send_to(b"x", (pods[1].address(), 514))?;
    wait_for_output(cluster.node(1), "flows --port 514", 0, &[" 514/udp"])
}

#[test]
fn follow_prints_each_flow_once_outlasts_a_restart_and_ends_with_its_pipes() -> Result {
    let mut cluster = Cluster::builder().nodes(1).start()?;
    let pods = cluster.add_pods(2)?;
    pods[0].wait_ping(pods[1].address(), WAIT_TIMEOUT)?;
    let socket = pods[0].netns().run(|| UdpSocket::bind("0.0.0.0:0"))??;
    let mut follow = start_agent(cluster.node(1), "flows --follow --until-eof -o json")?;
    socket.send_to(b"x", (pods[1].address(), 53))?;
    follow.wait_for(r#""port":53"#)?;
    cluster.node_mut(1).kill9()?;
    follow.wait_for("note: retrying")?;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    socket.send_to(b"x", (pods[1].address(), 514))?;
    follow.wait_for(r#""port":514"#)?;
    drop(follow.child.stdin.take());
    let (code, text) = follow.finish()?;
    let lines = text.lines().filter_map(|line| line.parse::<Value>().ok());
    let verdicts: Vec<_> = lines
        .filter(|it| it["flow"]["protocol"] == "udp")
        .map(|it| it["verdict"].clone())
        .collect();
    ensure!(code == Some(0) && verdicts == ["unanswered", "allowed"], "{code:?}: {text}");

    // As in `agent flows --follow | head`.
    let (node, (reader, closed_pipe)) = (cluster.node(1), std::io::pipe()?);
    drop(reader);
    let mut child =
        node.netns().run(|| agent_command(node, "flows -f").stdout(closed_pipe).spawn())??;
    let mut ports = (20_000..21_000).cycle();
    let exited = wait_until("the command to exit", WAIT_TIMEOUT, || {
        socket.send_to(b"x", (pods[1].address(), ports.next().unwrap_or_default()))?;
        Ok(child.try_wait()?.is_some_and(|status| status.success()))
    });
    child.kill()?;
    exited.map(drop)
}
