//! Tests of `agent capture`. tcpdump parses its output.

use std::io::Write;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use weft_tests::stream::{self, SteadyStream};
use weft_tests::{Cluster, Result, WAIT_TIMEOUT, wait_until};

use super::{
    CommandOutput, agent_command, has_tap_table, run_agent, start_confined, while_sending,
};

const PAYLOAD: &str = "for-this-node-only";

/// Decodes the captured file with tcpdump and returns one line per packet.
fn tcpdump(capture_output: &CommandOutput) -> Result<Vec<String>> {
    let mut tcpdump = Command::new("tcpdump");
    tcpdump
        .args(["-nq", "-r", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut tcpdump = tcpdump.spawn().context("tcpdump")?;
    let (mut input, file) =
        (tcpdump.stdin.take().context("no input")?, capture_output.stdout.clone());
    std::thread::spawn(move || input.write_all(&file));
    let output = tcpdump.wait_with_output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.lines().map(str::to_owned).collect())
}

fn count_payloads(capture_output: &CommandOutput) -> usize {
    capture_output.text.matches(PAYLOAD).count()
}

#[test]
fn captures_full_packets_locally_and_only_headers_on_other_nodes() -> Result {
    let mut cluster = start_confined(Cluster::builder().nodes(2))?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    let (here, there) = (pods[0].address(), pods[1].address());
    let node = cluster.node(1);
    while_sending(&pods[0].netns(), (there, 7000).into(), PAYLOAD.as_bytes(), || {
        let sent = format!("> {there}.7000: UDP, length {}", PAYLOAD.len());
        let name = format!("lab/{}", pods[0].plan.name);
        let own = run_agent(node, &format!("capture {name} --port 7000 -c 5"))?;
        own.assert_output(0, &["whole packets.", "5 packets captured."])?;
        let lines = tcpdump(&own)?;
        ensure!(lines.len() == 5 && lines.iter().all(|line| line.ends_with(&sent)), "{lines:?}");
        ensure!(count_payloads(&own) == 5);

        let other = run_agent(node, &format!("capture {there} {here} -c 20"))?;
        other.assert_output(0, &["headers only; for whole packets run this on n2"])?;
        let lines = tcpdump(&other)?;
        ensure!(
            count_payloads(&other) == 0 && lines.iter().any(|line| line.ends_with(&sent)),
            "{lines:?}"
        );

        let both =
            run_agent(node, &format!("capture {here} {there} --both --port 7000 --seconds 1"))?;
        let lines = tcpdump(&both)?;
        println!("{}", lines[..4].join("\n"));
        ensure!((1..lines.len()).contains(&count_payloads(&both)), "not from both ends: {lines:?}");
        let no_match = run_agent(node, &format!("capture {here} 192.0.2.1 --seconds 1"))?;
        no_match.assert_output(0, &["0 packets captured"])?;
        ensure!(tcpdump(&no_match)?.is_empty());
        Ok(())
    })?;
    run_agent(node, "capture 192.0.2.1")?.assert_output(2, &["is not a pod"])?;

    // More traffic than the capture can handle neither harms the agent nor corrupts the file.
    let flood = std::thread::scope(|scope| {
        let capture = scope.spawn(|| run_agent(node, &format!("capture {here} --seconds 2")));
        while !capture.is_finished() {
            stream::bulk(&pods[0], &pods[1], 16 << 20)?;
        }
        capture.join().map_err(|_| anyhow::anyhow!("the capture thread panicked"))?
    })?;
    ensure!(flood.code == Some(0) && tcpdump(&flood)?.len() > 10);
    println!(
        "{} bytes: {}",
        flood.stdout.len(),
        flood.text.rsplit("Capturing").next().unwrap_or_default()
    );

    // No rules remain if the command or the agent is killed.
    for kills_agent in [false, true] {
        let node = cluster.node(1);
        wait_until("the last capture to end", WAIT_TIMEOUT, || Ok(!has_tap_table(node)?))?;
        let mut capture = agent_command(node, &format!("capture {here}"));
        let mut capture = node.netns().run(|| capture.stdout(Stdio::null()).spawn())??;
        let started =
            wait_until("the capture rules to be installed", WAIT_TIMEOUT, || has_tap_table(node));
        if kills_agent {
            cluster.node_mut(1).kill9()?;
        }
        capture.kill()?;
        capture.wait()?;
        started?;
        wait_until("the capture rules to be removed", WAIT_TIMEOUT, || {
            Ok(!has_tap_table(cluster.node(1))?)
        })?;
    }
    Ok(())
}

#[test]
fn captures_connections_on_the_fast_path() -> Result {
    let cluster = Cluster::builder().nodes(1).env("FAST_PATH", "auto").start()?;
    let (pods, node) = (cluster.add_pods(2)?, cluster.node(1));
    cluster.assert_reachable(&pods)?;
    wait_until("the fast path", WAIT_TIMEOUT, || {
        Ok(node.status()?.dataplane.fast_path.starts_with("on"))
    })?;
    let connection = SteadyStream::start(&pods[0], &pods[1])?;
    wait_until("some echoes", WAIT_TIMEOUT, || Ok(connection.echoed() > 20))?;
    // On the fast path, nftables rules see only one packet every ten seconds.
    let capture_output =
        run_agent(node, &format!("capture {} -c 20 --seconds 20", pods[0].address()))?;
    capture_output.assert_output(0, &["20 packets captured"])?;
    connection.stop().map(drop)
}
