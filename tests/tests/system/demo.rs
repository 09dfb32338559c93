//! Tests `make demo` as its user would: in a browser, and by pasting the commands that it prints.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output};
use std::time::Duration;

use anyhow::{Context, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::json;
use weft_lab::cleanup::LabEntry;
use weft_lab::netns::Netns;
use weft_lab::topology::prefix;
use weft_testkit::TempDir;
use weft_tests::browser::Browser;
use weft_tests::{Result, WAIT_TIMEOUT, binaries, wait_until};

use crate::lab::Lab;

/// Longer than the demo's own timeouts, so that a failure shows the demo's message.
const START_TIMEOUT: Duration = Duration::from_secs(180);
const DEFAULT_PORT: u16 = 6780;

/// A namespace that stands for the user's machine, where the demo and the browser run.
pub(crate) struct Host {
    entry: LabEntry,
    netns: Netns,
}

impl Host {
    pub(crate) fn new(what: &str) -> Result<Self> {
        let entry = LabEntry::register(&format!("t{}{what}host", std::process::id()), false)?;
        let host = Self { netns: Netns::named(prefix(&entry.name) + "h"), entry };
        host.netns.create()?;
        Ok(host)
    }

    /// Returns the local addresses of all listening TCP sockets.
    fn listeners(&self) -> Result<Vec<String>> {
        let table = self.netns.exec(&["ss", "-Hltn"])?;
        Ok(table
            .lines()
            .filter_map(|line| line.split_whitespace().nth(3))
            .map(Into::into)
            .collect())
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.entry.remove();
    }
}

/// A running demo. It is started by a relative path, as by `make demo`.
pub(crate) struct Demo<'a> {
    host: &'a Host,
    lab: Lab,
    process: Child,
    output: String,
    _log_dir: TempDir,
}

fn bin_dir() -> Result<PathBuf> {
    Ok(binaries::agent()?.parent().context("the agent is in no directory")?.to_owned())
}

impl<'a> Demo<'a> {
    pub(crate) fn start(host: &'a Host, what: &str) -> Result<Self> {
        let (lab, log_dir) = (Lab::new(what), TempDir::new());
        let log_path = log_dir.join("output");
        let log = File::create(&log_path)?;
        let mut command = lab.command(&["--demo"])?;
        command.arg0("./agent").current_dir(bin_dir()?).env_remove("SUDO_UID").process_group(0);
        command.stdout(log.try_clone()?).stderr(log);
        let mut process = host.netns.run(|| command.spawn())??;
        let mut output = String::new();
        let started = wait_until("the demo to start", START_TIMEOUT, || {
            let has_exited = process.try_wait()?.is_some();
            output = std::fs::read_to_string(&log_path)?;
            Ok(has_exited || output.contains("Press Ctrl-C"))
        });
        println!("{output}\nstarted after {started:?}");
        ensure!(output.contains("Press Ctrl-C"), "the demo did not start");
        Ok(Self { host, lab, process, output, _log_dir: log_dir })
    }

    fn url(&self) -> Result<&str> {
        self.output.split_whitespace().find(|word| word.starts_with("http://")).context("no URL")
    }

    /// Opens the printed URL, and waits for the map.
    pub(crate) fn open_map(&self) -> Result<Browser> {
        let mut page = Browser::start(&self.host.netns)?;
        page.open(self.url()?)?;
        page.wait_text(".totals", &["7 workloads"])?;
        Ok(page)
    }

    fn printed_commands(&self) -> Vec<&str> {
        self.output.lines().map(str::trim).filter(|line| line.starts_with("./agent ")).collect()
    }

    /// Runs the first printed command that contains `part`.
    pub(crate) fn paste_printed(&self, part: &str) -> Result<Output> {
        let command = self.printed_commands().into_iter().find(|command| command.contains(part));
        self.paste(command.with_context(|| format!("no command contains `{part}`"))?)
    }

    /// Runs a shell command. Its standard error is merged into its output.
    fn paste(&self, line: &str) -> Result<Output> {
        let mut shell = Command::new("bash");
        shell.args(["-o", "pipefail", "-c", &format!("exec 2>&1; {line}")]).current_dir(bin_dir()?);
        let output = self.host.netns.run(|| shell.output())??;
        println!("$ {line}\n{}", String::from_utf8_lossy(&output.stdout));
        Ok(output)
    }

    /// Runs a shell command, and checks its exit code and that its output contains all `parts`.
    fn expect(&self, line: &str, code: i32, parts: &[&str]) -> Result {
        let output = self.paste(line)?;
        ensure!(output.status.code() == Some(code), "`{line}`: {}", output.status);
        let text = String::from_utf8_lossy(&output.stdout).to_lowercase();
        ensure!(parts.iter().all(|part| text.contains(part)), "`{line}` did not print {parts:?}");
        Ok(())
    }

    /// Presses Ctrl-C, which signals the whole process group, and checks that nothing is left.
    fn interrupt(mut self) -> Result {
        killpg(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGINT)?;
        wait_until("the demo to exit", WAIT_TIMEOUT, || Ok(self.process.try_wait()?.is_some()))?;
        ensure!(self.process.wait()?.success());
        ensure!(self.host.listeners()?.is_empty(), "a listener is left");
        self.lab.assert_gone()
    }
}

/// Checks that bad input to the demo's commands changes nothing, and that policies can be deleted.
/// `dial` is a connection that the policies of the namespace `data` deny.
fn try_other_commands(demo: &Demo<'_>, dial: &str) -> Result {
    let lab = format!("./agent lab --name {}", demo.lab.name);
    let policy = |name: &str, ingress| {
        json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"namespace": "data", "name": name},
            "spec": {"podSelector": {}, "ingress": [ingress]},
        })
    };
    let allow_all = policy("allow-all", json!({}));
    let invalid = policy("invalid", json!({"from": [{"ipBlock": {"cidr": "nowhere"}}]}));
    let pod = json!({"apiVersion": "v1", "kind": "Pod"});
    for (line, message) in [
        (format!("echo '{allow_all}{invalid}' | {lab} apply -f -"), "nowhere"),
        (format!("echo '{allow_all}{pod}' | {lab} apply -f -"), "only networkpolicies"),
        (format!("true | {lab} apply -f -"), "no objects"),
        (format!("echo '{allow_all}' | {lab} delete -f -"), "no networkpolicy data/allow-all"),
        (format!("{lab} dial reports nothing"), "data/redis"),
        (format!("{lab} power-on"), "all nodes have power"),
        (format!("{lab} n4 status"), "no node n4"),
    ] {
        demo.expect(&line, 1, &[message])?;
    }
    demo.expect(&format!("{lab} n2 policy suggest data | {lab} delete -f -"), 0, &["deleted"])?;
    demo.expect(dial, 0, &["connected"])
}

#[test]
fn the_printed_url_and_commands_work() -> Result {
    let host = Host::new("demo")?;
    let other_program =
        host.netns.run(|| TcpListener::bind((Ipv4Addr::LOCALHOST, DEFAULT_PORT)))??;
    let demo = Demo::start(&host, "demo")?;
    drop(other_program);
    ensure!(demo.output.contains("stand-in") && demo.output.contains("port 6780 is taken"));
    let address = demo.url()?.split('/').nth(2).context("no address")?;
    ensure!(address.starts_with("127.0.0.1:") && host.listeners()? == [address]);
    let without_key =
        host.netns.run(|| weft_lab::http::request(address.parse()?, "GET", "/ui", None, b""))??;
    ensure!(without_key.code == 404);

    let mut page = demo.open_map()?;
    for name in ["frontend", "catalog", "cart", "checkout", "postgres", "redis", "reports"] {
        page.wait_text(".card", &[name])?;
    }
    let [flows, suggest, apply, dial, denials, power_off, power_on, break_firewall] =
        demo.printed_commands()[..]
    else {
        anyhow::bail!("unexpected commands: {:?}", demo.printed_commands());
    };
    demo.expect(flows, 0, &["frontend", "postgres"])?;
    demo.expect(suggest, 0, &["kind: networkpolicy", "5432", "6379"])?;
    demo.expect(apply, 0, &["created", "in effect on 3 nodes"])?;
    demo.expect(dial, 1, &["cannot connect"])?;
    demo.expect(denials, 0, &["reports", "redis", "denied"])?;
    page.wait_text(".totals", &["1 denied"])?;
    try_other_commands(&demo, dial)?;

    demo.expect(power_off, 0, &["is the new owner", "survived"])?;
    page.wait_text("#summary", &["1 silent"])?;
    demo.expect(power_off, 1, &["has no power"])?;
    demo.expect(power_on, 0, &["reconnected"])?;
    wait_until("all nodes to answer", WAIT_TIMEOUT, || {
        Ok(!page.texts("#summary")?.concat().contains("silent"))
    })?;
    demo.expect(break_firewall, 0, &["rule 2 of chain inet hardening forward", "has cleared"])?;
    drop(page);
    demo.interrupt()
}

#[test]
fn options_that_cannot_work_change_nothing() -> Result {
    let lab = Lab::new("demox");
    let other_program = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = other_program.local_addr()?.port().to_string();
    for (arguments, message) in [
        (&["--demo", "--port", &port][..], "choose another --port"),
        (&["--demo", "--keep"], "--keep"),
        (&["--demo", "--nodes", "2"], "--nodes"),
        (&["--demo", "--set", "FLOW_HISTORY=off"], "--demo controls"),
        (&["--port", "0"], "--demo"),
        (&["--demo", "power-off"], "only --name"),
        (&["power-off"], "no lab named"),
        (&["n1"], "name a command"),
        (&["aply"], "neither a node"),
    ] {
        let output = lab.run(arguments)?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(!output.status.success() && error.contains(message), "{arguments:?}");
    }
    lab.assert_gone()
}
