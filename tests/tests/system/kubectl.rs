//! `kubectl weft` picks the right cluster and pod. A stand-in for `kubectl` logs every call.

use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::ensure;
use weft_testkit::TempDir;
use weft_tests::{Result, manifest, stand_ins};

/// Answers `get` from files that hold rows in the plugin's formats, and prints other commands.
const KUBECTL: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
(printf '[%s]' "$@"; echo) >>calls
while case $1 in -*) true ;; *) false ;; esac; do shift; done
case "$*" in
"get daemonsets --all-namespaces "*) cat daemonsets ;;
"get daemonsets -n "*) grep "^$4|" daemonsets || : ;;
"get pods -n "*) sed -n "s/^$4 //p" pods ;;
"get nodes "*) cat nodes ;;
"get pod -n shop "*" db") printf n3 ;;
"get services "*) echo None 10.96.0.10 10.96.0.11 ;;
"exec "*" agent status -o json") echo "\"role\": \"$(cat "role-$4" || echo founding)\"" ;;
"exec -i "*" agent ui --until-eof") echo http://127.0.0.1:41000/key/ui; cat ;;
"port-forward -n net weft-b --address 127.0.0.1 "*:41000)
    here=${7%:*}; echo "Forwarding from 127.0.0.1:${here:-39000} -> 41000" ;;
*" agent status --all") echo "$*" ;;
*) echo "$*"; exit 7 ;;
esac
"#;

/// The agent on n1 runs but is not ready. The other pods only copy weft's label or owner.
const PODS: &str = "\
apps stranger|n1|uid|True||started
net no-owner|n1||True||started
net other-owner|n3|other|True||started
net weft-a|n1|uid|False||started
net weft-b|n2|uid|True||started
net weft-c|n3|uid|True||started
";

struct MockCluster(TempDir);

impl MockCluster {
    fn new() -> Result<Self> {
        let cluster = Self(TempDir::new());
        stand_ins::install(&cluster.0, "kubectl", KUBECTL)?;
        cluster.set("daemonsets", "net|weft|uid|\n")?;
        cluster.set("pods", PODS)?;
        Ok(cluster)
    }

    fn set(&self, file: &str, rows: &str) -> Result {
        Ok(fs::write(self.0.join(file), rows)?)
    }

    /// Runs the plugin. Returns its exit code, and its standard output followed by its errors.
    fn weft(&self, arguments: &[&str]) -> Result<(Option<i32>, String)> {
        self.set("calls", "")?;
        let usual = env::var("PATH").unwrap_or_default();
        let output = Command::new("sh")
            .arg(manifest::path("deploy/kubectl-weft"))
            .args(arguments)
            .env("PATH", format!("{}:{usual}", self.0.display()))
            .stdin(Stdio::null())
            .output()?;
        let said = [output.stdout, output.stderr].concat();
        Ok((output.status.code(), String::from_utf8(said)?.trim_end().to_owned()))
    }

    /// The last run's calls of kubectl, one per line, with each argument in brackets.
    fn calls(&self) -> Result<String> {
        Ok(fs::read_to_string(self.0.join("calls"))?)
    }

    fn expect_exec(&self, arguments: &[&str], pod: &str, command: &str) -> Result {
        let (code, said) = self.weft(arguments)?;
        let expected = format!("exec -n net {pod} -c weft -- agent {command}");
        ensure!(code == Some(7) && said == expected, "{arguments:?}: {code:?}: {said}");
        Ok(())
    }

    fn expect_refusal(&self, arguments: &[&str], reason: &str) -> Result {
        let (code, said) = self.weft(arguments)?;
        ensure!(code == Some(2) && said.contains(reason), "{arguments:?}: {code:?}: {said}");
        ensure!(!self.calls()?.contains("[exec]"), "{arguments:?} ran in a pod");
        Ok(())
    }
}

#[test]
fn it_asks_the_agent_of_the_node_or_one_that_is_ready() -> Result {
    let cluster = MockCluster::new()?;
    for (arguments, pod, command) in [
        (&["test"][..], "weft-b", "test --dns 10.96.0.10"),
        (&["test", "--dns=::1"], "weft-b", "test --dns=::1"),
        (&["capture", "-c", "9", "shop/db"], "weft-c", "capture -c 9 shop/db"),
        (&["--node", "n3", "status"], "weft-c", "status"),
        (&["status", "--node", "n3", "-n", "net"], "weft-c", "status"),
        (&["-nnet", "ps", "--node=n1", "-o", "json"], "weft-a", "ps -o json"),
        (&["flows", "--node", "n3", "-n=net"], "weft-b", "flows --node n3"),
        (&["ps", "--", "--node", "n3"], "weft-b", "ps -- --node n3"),
        (&["status", "--help"], "weft-b", "status --help"),
    ] {
        cluster.expect_exec(arguments, pod, command)?;
    }
    cluster.expect_refusal(&["--node", "n9", "status"], "node n9; those that do: n1 n2 n3")?;

    // With no ready agent, one that runs can still explain. A terminating pod cannot.
    let pods = "net old|n1|uid|True|deleted|started\nnet pending|n2|uid|||\nnet new|n1|uid|False||started\n";
    cluster.set("pods", pods)?;
    cluster.expect_exec(&["status"], "new", "status")?;
    cluster.expect_exec(&["status", "--node", "n1"], "new", "status")
}

#[test]
fn global_flags_reach_every_kubectl_call_and_never_the_agent() -> Result {
    let cluster = MockCluster::new()?;
    for (flags, passed) in [
        (&["--kubeconfig", "/it's a $file"][..], "[--kubeconfig=/it's a $file]"),
        (&["--context=staging"], "[--context=staging]"),
        (&["--cluster", "a", "--user", "b"], "[--cluster=a][--user=b]"),
        (&["-s", "https://api.invalid", "-v6"], "[-s=https://api.invalid][-v=6]"),
        (&["--as-group", "a", "--as-group=b=c"], "[--as-group=a][--as-group=b=c]"),
        (&["--insecure-skip-tls-verify"], "[--insecure-skip-tls-verify]"),
        (&["--password", "secret"], "[--password=secret]"),
    ] {
        for command in [&["takeover", "--all"][..], &["capture", "shop/db"], &["test"], &["ui"]] {
            cluster.weft(command)?;
            let expected = cluster.calls()?;
            let expected: Vec<String> =
                expected.lines().map(|call| format!("{passed}{call}")).collect();
            for position in 0..=command.len() {
                let arguments = [&command[..position], flags, &command[position..]].concat();
                cluster.weft(&arguments)?;
                let calls = cluster.calls()?;
                ensure!(
                    calls.contains("[exec]") && calls.lines().eq(&expected),
                    "{arguments:?}: {calls}"
                );
            }
        }
    }
    for arguments in [&["--node"][..], &["takeover", "--all", "--context", ""], &["--kubeconfig="]]
    {
        cluster.expect_refusal(arguments, "needs a value")?;
    }
    // The commands that the agent suggests would otherwise run on the default cluster.
    let (_, said) =
        cluster.weft(&["takeover", "--all", "--context", "staging", "--token", "secret"])?;
    ensure!(said.contains("add --context 'staging' to") && !said.contains("secret"), "{said}");
    Ok(())
}

#[test]
fn it_runs_only_in_pods_of_the_one_daemonset() -> Result {
    let cluster = MockCluster::new()?;
    cluster.set("daemonsets", "apps|weft|other|\nnet|weft|uid|\n")?;
    cluster.expect_refusal(&["status"], "apps/weft net/weft")?;
    cluster.expect_exec(&["status", "-n", "net"], "weft-b", "status")?;
    cluster.expect_refusal(&["status", "-n", "shop"], "no DaemonSet in namespace shop")?;
    cluster.set("daemonsets", "net|copy|other|\nnet|weft|uid|\n")?;
    cluster.expect_refusal(&["status", "-n", "net"], "net/copy net/weft")?;
    cluster.set("daemonsets", "net|weft|recreated|\n")?;
    cluster.expect_refusal(&["status"], "net/weft has no pod")?;
    cluster.set("daemonsets", "")?;
    cluster.expect_refusal(&[], "is weft installed")
}

#[test]
fn during_a_migration_it_asks_a_migrated_node() -> Result {
    let cluster = MockCluster::new()?;
    cluster.set("daemonsets", "net|weft|uid|TAKEOVER\n")?;
    cluster.set("nodes", "n1=\nn2=\nn3=\n")?;
    cluster.expect_exec(&["flows"], "weft-b", "flows")?;
    cluster.set("role-weft-c", "voter")?;
    // Only n3 has migrated; n2 has migrated and gone back; the user may not list Nodes.
    for nodes in ["n1=\nn2=\nn3=id\n", "n1=\nn2=id\nn3=id\n", ""] {
        cluster.set("nodes", nodes)?;
        cluster.expect_exec(&["flows"], "weft-c", "flows")?;
    }
    cluster.expect_exec(&["--node", "n2", "flows"], "weft-b", "flows")
}

#[test]
fn cluster_status_is_not_ok_while_an_agent_pod_is_not_ready() -> Result {
    let cluster = MockCluster::new()?;
    let (code, said) = cluster.weft(&[])?;
    ensure!(code == Some(1) && said.contains("1 of 3 agent pods are not ready"), "{said}");
    ensure!(said.contains("Their nodes: n1\n"), "{said}");
    cluster.set("pods", &PODS.replace("False", "True"))?;
    let expected = "exec -n net weft-a -c weft -- agent status --all";
    ensure!(cluster.weft(&[])? == (Some(0), expected.to_owned()));
    Ok(())
}

#[test]
fn it_forwards_a_port_to_the_page_and_leaves_nothing_running() -> Result {
    let cluster = MockCluster::new()?;
    // The output ends only when the stand-in for `agent ui` has seen the end of its input.
    for (arguments, port) in [(&["ui"][..], 39000), (&["ui", "--port", "8080"], 8080)] {
        let (code, said) = cluster.weft(arguments)?;
        ensure!(said.starts_with(&format!("http://127.0.0.1:{port}/key/ui\n")), "{said}");
        ensure!(code == Some(2) && said.ends_with("has ended"), "{said}");
    }
    cluster.expect_refusal(&["ui", "now"], "usage")
}
