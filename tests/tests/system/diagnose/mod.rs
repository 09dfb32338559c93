//! The diagnostic commands, against agents that have no more rights than the manifest gives them.

mod capture;
mod report;
mod services;
mod test;
mod trace;

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::cluster::Builder;
use weft_tests::{Cluster, Node, Result};

/// Starts the agents again with `NET_ADMIN` and `DAC_OVERRIDE` alone; commands then have those, too.
fn confine(cluster: &mut Cluster) -> Result {
    let script = cluster.programs().join("confined");
    let exe = cluster.node(1).spec().exe.display().to_string();
    let rights = "--bounding-set=-all,+net_admin,+dac_override --inh-caps=-all";
    std::fs::create_dir_all(cluster.programs())?;
    std::fs::write(&script, format!("#!/bin/sh\nexec setpriv {rights} '{exe}' \"$@\"\n"))?;
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755))?;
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

fn start(builder: Builder) -> Result<Cluster> {
    let mut cluster = builder.stopped().start()?;
    confine(&mut cluster)?;
    Ok(cluster)
}

/// What a command has done.
struct Ran {
    code: Option<i32>,
    stdout: Vec<u8>,
    /// Standard output and standard error.
    text: String,
    took: Duration,
}

impl Ran {
    /// Fails unless it has ended so, and said all of this.
    fn says(&self, code: i32, parts: &[&str]) -> Result {
        let missing: Vec<_> = parts.iter().filter(|part| !self.text.contains(**part)).collect();
        let Self { code: got, text, .. } = self;
        ensure!(*got == Some(code) && missing.is_empty(), "{got:?}, without {missing:?}:\n{text}");
        Ok(())
    }
}

fn command(node: &Node, line: &str) -> Command {
    let mut command = node.spec().command();
    command.args(line.split_whitespace());
    command
}

/// Runs `agent LINE` on a node.
fn agent(node: &Node, line: &str) -> Result<Ran> {
    let start = Instant::now();
    let output = node.netns().run(|| command(node, line).output())??;
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    Ok(Ran { code: output.status.code(), stdout: output.stdout, text, took: start.elapsed() })
}

/// Runs it until it ends so, and says all of this.
fn wait_says(node: &Node, line: &str, code: i32, parts: &[&str]) -> Result {
    weft_tests::wait_until(
        &format!("`agent {line}` to say {parts:?}"),
        weft_tests::PATIENCE,
        || {
            let ran = agent(node, line)?;
            ran.says(code, parts)?;
            println!("$ agent {line}      ({:.2?})\n{}", ran.took, ran.text);
            Ok(true)
        },
    )
    .map(drop)
}

/// A table of somebody else's on a node, with one rule at a hook; none removes it.
fn firewall(node: &Node, rule: Option<(&str, &str)>) -> Result {
    let chain = rule.map(|(hook, rule)| {
        format!(
            "table inet other {{ chain wall {{ type filter hook {hook} priority 5; {rule}; }}; }}"
        )
    });
    let table = format!("table inet other; delete table inet other; {}", chain.unwrap_or_default());
    node.exec(&["nft", &table]).map(drop)
}

/// The rules of a capture or a trace are there.
fn has_tap(node: &Node) -> Result<bool> {
    Ok(node.exec(&["nft", "list", "tables"])?.contains("weft-tap-"))
}

/// Does `work` while a datagram goes out every 20 ms, each as a new connection.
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
