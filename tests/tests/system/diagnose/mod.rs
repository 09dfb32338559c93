//! Tests of the diagnostic commands, against agents that have only the capabilities that the
//! manifest grants.

mod capture;
mod report;
mod services;
mod terminal;
mod test;
mod trace;
mod workloads;

use std::net::{SocketAddr, UdpSocket};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::cluster::Builder;
use weft_tests::{Cluster, Node, Result, executables};

/// Restarts the agents with only `NET_ADMIN` and `DAC_OVERRIDE`. Later CLI commands are restricted
/// in the same way.
fn drop_capabilities(cluster: &mut Cluster) -> Result {
    let script = cluster.exec_dir().join("confined");
    let exe = cluster.node(1).spec().exe.display().to_string();
    let capabilities = "--bounding-set=-all,+net_admin,+dac_override --inh-caps=-all";
    std::fs::create_dir_all(cluster.exec_dir())?;
    let text = format!("#!/bin/sh\nexec setpriv {capabilities} '{exe}' \"$@\"\n");
    executables::write(&script, &text)?;
    for number in 1..=cluster.nodes().len() {
        cluster.node_mut(number).spec_mut().exe.clone_from(&script);
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", cluster.node(1).agent()?.pid()))?;
    ensure!(status.contains("CapEff:\t0000000000001002"), "{status}");
    Ok(())
}

fn start_confined(builder: Builder) -> Result<Cluster> {
    let mut cluster = builder.stopped().start()?;
    drop_capabilities(&mut cluster)?;
    Ok(cluster)
}

/// The result of a CLI command.
pub(crate) struct CommandOutput {
    pub code: Option<i32>,
    pub(crate) stdout: Vec<u8>,
    /// Standard output and standard error.
    pub text: String,
    elapsed: Duration,
}

impl CommandOutput {
    /// Fails unless the command exited with `code` and its output contains all of `parts`.
    pub(crate) fn assert_output(&self, code: i32, parts: &[&str]) -> Result {
        let missing: Vec<_> = parts.iter().filter(|part| !self.text.contains(**part)).collect();
        let Self { code: got, text, .. } = self;
        ensure!(
            *got == Some(code) && missing.is_empty(),
            "exit code {got:?}, missing from the output: {missing:?}:\n{text}"
        );
        Ok(())
    }
}

pub(crate) fn agent_command(node: &Node, line: &str) -> Command {
    let mut command = node.spec().command();
    command.args(line.split_whitespace());
    command
}

/// Runs `agent LINE` on a node.
pub(crate) fn run_agent(node: &Node, line: &str) -> Result<CommandOutput> {
    let start = Instant::now();
    let output = node.netns().run(|| agent_command(node, line).output())??;
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    Ok(CommandOutput {
        code: output.status.code(),
        stdout: output.stdout,
        text,
        elapsed: start.elapsed(),
    })
}

/// Repeats `agent LINE` until it exits with `code` and its output contains all of `parts`.
pub(crate) fn wait_for_output(node: &Node, line: &str, code: i32, parts: &[&str]) -> Result {
    weft_tests::wait_until(
        &format!("`agent {line}` to print {parts:?}"),
        weft_tests::WAIT_TIMEOUT,
        || {
            let output = run_agent(node, line)?;
            output.assert_output(code, parts)?;
            println!("$ agent {line}      ({:.2?})\n{}", output.elapsed, output.text);
            Ok(true)
        },
    )
    .map(drop)
}

/// Installs a foreign nftables table with one `(hook, rule)` on a node. `None` removes the table.
fn set_foreign_firewall(node: &Node, rule: Option<(&str, &str)>) -> Result {
    let chain = rule.map(|(hook, rule)| {
        format!(
            "table inet other {{ chain wall {{ type filter hook {hook} priority 5; {rule}; }}; }}"
        )
    });
    let table = format!("table inet other; delete table inet other; {}", chain.unwrap_or_default());
    node.exec(&["nft", &table]).map(drop)
}

/// Returns true if the nftables table of a capture or trace exists.
fn has_tap_table(node: &Node) -> Result<bool> {
    Ok(node.exec(&["nft", "list", "tables"])?.contains("weft-tap-"))
}

/// Runs `work` while sending a UDP datagram every 20 ms, each from a new socket.
fn while_sending(
    from: &Netns,
    to: SocketAddr,
    payload: &[u8],
    work: impl FnOnce() -> Result,
) -> Result {
    let (working, done) = channel::<()>();
    let send = move || {
        while done.recv_timeout(Duration::from_millis(20)) == Err(RecvTimeoutError::Timeout) {
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" });
            let _ = socket.and_then(|socket| socket.send_to(payload, to));
        }
    };
    std::thread::scope(|scope| {
        let _working = working;
        scope.spawn(|| from.run(send));
        work()
    })
}
