//! `agent capture`, read by tcpdump.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use weft_tests::stream::{self, Steady};
use weft_tests::{Cluster, PATIENCE, Result, wait_until};

use super::{Ran, agent, command, has_tap, start, while_sending};

const PAYLOAD: &str = "for-this-node-only";

/// A line for each packet.
fn tcpdump(ran: &Ran) -> Result<Vec<String>> {
    let mut tcpdump = Command::new("tcpdump");
    tcpdump
        .args(["-nq", "-r", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut tcpdump = tcpdump.spawn().context("tcpdump")?;
    let (mut input, file) = (tcpdump.stdin.take().context("no input")?, ran.stdout.clone());
    std::thread::spawn(move || input.write_all(&file));
    let output = tcpdump.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

fn payloads(ran: &Ran) -> usize {
    ran.text.matches(PAYLOAD).count()
}

#[test]
fn it_has_whole_packets_of_its_own_node_and_headers_of_others() -> Result {
    let mut cluster = start(Cluster::builder().nodes(2))?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (here, there) = (pods[0].address(), pods[1].address());
    let node = cluster.node(1);
    while_sending(&pods[0].netns(), (there, 7000).into(), PAYLOAD.as_bytes(), || {
        let sent = format!("> {there}.7000: UDP, length {}", PAYLOAD.len());
        let name = format!("lab/{}", pods[0].plan.name);
        let own = agent(node, &format!("capture {name} --port 7000 -c 5"))?;
        own.says(0, &["whole packets.", "5 packets captured."])?;
        let lines = tcpdump(&own)?;
        ensure!(lines.len() == 5 && lines.iter().all(|line| line.ends_with(&sent)), "{lines:?}");
        ensure!(payloads(&own) == 5);

        let other = agent(node, &format!("capture {there} {here} -c 20"))?;
        other.says(0, &["headers only; for whole packets run this on n2"])?;
        let lines = tcpdump(&other)?;
        ensure!(
            payloads(&other) == 0 && lines.iter().any(|line| line.ends_with(&sent)),
            "{lines:?}"
        );

        let both = agent(node, &format!("capture {here} {there} --both --port 7000 --seconds 1"))?;
        let lines = tcpdump(&both)?;
        println!("{}", lines[..4].join("\n"));
        ensure!((1..lines.len()).contains(&payloads(&both)), "not from both ends: {lines:?}");
        let nobody = agent(node, &format!("capture {here} 192.0.2.1 --seconds 1"))?;
        nobody.says(0, &["0 packets captured"])?;
        ensure!(tcpdump(&nobody)?.is_empty());
        Ok(())
    })?;
    agent(node, "capture 192.0.2.1")?.says(2, &["is no pod"])?;

    // More than it can take harms neither agent nor file.
    let flood = std::thread::scope(|scope| {
        let capture = scope.spawn(|| agent(node, &format!("capture {here} --seconds 2")));
        while !capture.is_finished() {
            stream::bulk(&pods[0], &pods[1], 16 << 20)?;
        }
        capture.join().map_err(|_| anyhow::anyhow!("it has panicked"))?
    })?;
    ensure!(flood.code == Some(0) && tcpdump(&flood)?.len() > 10);
    println!(
        "{} bytes: {}",
        flood.stdout.len(),
        flood.text.rsplit("Capturing").next().unwrap_or_default()
    );

    // Nothing stays if the command is killed, or the agent.
    for kills_agent in [false, true] {
        let node = cluster.node(1);
        wait_until("the last capture to end", PATIENCE, || Ok(!has_tap(node)?))?;
        let mut capture = command(node, &format!("capture {here}"));
        let mut capture = node.netns().run(|| capture.stdout(Stdio::null()).spawn())??;
        let began = wait_until("its rules", PATIENCE, || has_tap(node));
        if kills_agent {
            cluster.node_mut(1).kill9()?;
        }
        capture.kill()?;
        capture.wait()?;
        began?;
        wait_until("its rules to go", PATIENCE, || Ok(!has_tap(cluster.node(1))?))?;
    }
    Ok(())
}

#[test]
fn it_sees_connections_that_take_the_fast_path() -> Result {
    let cluster = Cluster::builder().nodes(1).env("FAST_PATH", "auto").start()?;
    let (pods, node) = (cluster.add_pods(2)?, cluster.node(1));
    cluster.assert_reachable(&pods)?;
    wait_until("the fast path", PATIENCE, || {
        Ok(node.status()?.dataplane.fast_path.starts_with("on"))
    })?;
    let talk = Steady::start(&pods[0], &pods[1])?;
    wait_until("some echoes", PATIENCE, || Ok(talk.echoed() > 20))?;
    // On the fast path, rules see one packet in ten seconds.
    let ran = agent(node, &format!("capture {} -c 20 --seconds 20", pods[0].address()))?;
    ran.says(0, &["20 packets captured"])?;
    talk.stop().map(drop)
}
