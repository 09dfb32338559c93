//! `kubectl weft` picks the right cluster and pod. A mock `kubectl` logs every call.

mod failover;
mod firewall;
mod help;
mod streams;

use std::process::{Command, Stdio};
use std::{env, fs};

use anyhow::ensure;
use weft_testkit::TempDir;
use weft_tests::{Result, binaries, executables};

/// The mock `kubectl`. It serves `get` from files with rows in the plugin's output formats, and
/// echoes other commands. If the script `agent` exists, it handles every `exec`.
const KUBECTL: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
(printf '[%s]' "$@"; echo) >>calls
while case $1 in -*) true ;; *) false ;; esac; do shift; done
[ "$1" != exec ] || [ ! -e agent ] || exec sh ./agent "$@"
case "$*" in
"config get-contexts -o name") echo arn:prod; echo staging ;;
"get namespaces "*) echo connection refused >&2; exit 1 ;;
"get daemonsets --all-namespaces "*) cat daemonsets ;;
"get daemonsets -n "*) grep "^$4|" daemonsets || : ;;
"get pods -n "*) sed -n "s/^$4 //p" pods ;;
"get nodes "*) cat nodes ;;
"get pod -n shop "*" db") printf n3 ;;
"get pod -n "*" --ignore-not-found "*) ;;
"api-resources -o name") cat api-resources; cat api-errors >&2; exit 1 ;;
"get ciliumnetworkpolicies.cilium.io "*"!=acknowledged "*) echo shop/db ;;
"get globalnetworkpolicies.crd.projectcalico.org "*) echo /deny-all ;;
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
        executables::write(&cluster.0.join("kubectl"), KUBECTL)?;
        cluster.set("daemonsets", "net|weft|uid|\n")?;
        cluster.set("pods", PODS)?;
        cluster.set("api-resources", "nodes\n")?;
        cluster
            .set("api-errors", "error: metrics.k8s.io/v1beta1: stale GroupVersion discovery\n")?;
        Ok(cluster)
    }

    fn set(&self, file: &str, rows: &str) -> Result {
        Ok(fs::write(self.0.join(file), rows)?)
    }

    /// Returns a `PATH` that starts with the mock.
    fn path(&self) -> String {
        format!("{}:{}", self.0.display(), env::var("PATH").unwrap_or_default())
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut command = Command::new(binaries::kubectl_plugin()?);
        command.args(line.split_whitespace()).env("PATH", self.path());
        Ok(command)
    }

    /// Runs the plugin. Returns its exit code, and its stdout followed by its stderr.
    fn weft(&self, arguments: &[&str]) -> Result<(Option<i32>, String)> {
        self.set("calls", "")?;
        let output = self.command("")?.args(arguments).stdin(Stdio::null()).output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.code(), String::from_utf8(text)?.trim_end().to_owned()))
    }

    /// Returns the kubectl calls of the last run, one per line, with each argument in brackets.
    fn calls(&self) -> Result<String> {
        Ok(fs::read_to_string(self.0.join("calls"))?)
    }

    fn expect_exec(&self, arguments: &[&str], pod: &str, command: &str) -> Result {
        let (code, text) = self.weft(arguments)?;
        let expected = format!("exec -n net {pod} -c weft -- agent {command}");
        ensure!(code == Some(7) && text == expected, "{arguments:?}: {code:?}: {text}");
        Ok(())
    }

    fn expect_rejection(&self, arguments: &[&str], reason: &str) -> Result {
        let (code, text) = self.weft(arguments)?;
        ensure!(code == Some(2) && text.contains(reason), "{arguments:?}: {code:?}: {text}");
        ensure!(!self.calls()?.contains("[exec]"), "{arguments:?} ran in a pod");
        Ok(())
    }
}

#[test]
fn it_selects_the_agent_of_the_given_node_or_a_ready_one() -> Result {
    let cluster = MockCluster::new()?;
    for (arguments, pod, command) in [
        (&["test"][..], "weft-b", "test --dns 10.96.0.10"),
        (&["test", "--dns=::1"], "weft-b", "test --dns=::1"),
        (&["capture", "-c", "9", "shop/db"], "weft-c", "capture -c 9 shop/db"),
        (&["--node", "n3", "status"], "weft-c", "status"),
        (&["status", "--node", "n3", "-n", "net"], "weft-c", "status"),
        (&["-nnet", "ps", "--node=n1", "-o", "json"], "weft-a", "ps -o json"),
        (&["-n=net", "flows", "--node", "n3"], "weft-b", "flows --node n3"),
        (&["-n", "net", "flows", "-n", "shop"], "weft-b", "flows -n shop --all"),
        (&["--node", "n3", "flows", "--port=80"], "weft-c", "flows --port=80"),
        (&["trace", "ds/a", "b", "80", "-nshop"], "weft-b", "trace ds/a b 80 -nshop"),
        (&["test", "--", "n1"], "weft-b", "test --dns 10.96.0.10 -- n1"),
        (&["rmpeer", "--", "--node", "n3"], "weft-b", "rmpeer -- --node n3"),
        (&["flows"], "weft-b", "flows --all"),
        (&["flows", "svc/db"], "weft-b", "flows svc/db --all"),
        (&["capture", "db", "-n", "shop"], "weft-c", "capture db -n shop"),
        (&["capture", "shop/pod/db"], "weft-c", "capture shop/pod/db"),
        (&["capture", "deploy/web"], "weft-b", "capture deploy/web"),
        (&["capture", "shop/frontend"], "weft-b", "capture shop/frontend"),
        (&["newer-command", "--help"], "weft-b", "newer-command --help"),
    ] {
        cluster.expect_exec(arguments, pod, command)?;
    }
    cluster
        .expect_rejection(&["--node", "n9", "status"], "node n9; nodes with an agent: n1 n2 n3")?;

    // If no agent is ready, a running one can still report why. A terminating pod cannot.
    let pods = "net old|n1|uid|True|deleted|started\nnet pending|n2|uid|||\nnet new|n1|uid|False||started\n";
    cluster.set("pods", pods)?;
    cluster.expect_exec(&["status"], "new", "status")?;
    cluster.expect_exec(&["status", "--node", "n1"], "new", "status")
}

#[test]
fn a_node_name_needs_no_domain_if_it_is_unique() -> Result {
    let cluster = MockCluster::new()?;
    let nodes = ["a.fra1.example", "b.fra1.example", "b.ams1.example", "c.example", "c"];
    let row = |node| format!("net weft-{node}|{node}|uid|True||started\n");
    cluster.set("pods", &nodes.map(row).concat())?;
    for (name, node) in [("a", nodes[0]), ("b.ams1", nodes[2]), ("c", "c")] {
        cluster.expect_exec(&["--node", name, "status"], &format!("weft-{node}"), "status")?;
    }
    cluster.expect_rejection(&["--node", "b", "status"], "may be b.ams1.example, b.fra1.example")
}

#[test]
fn a_list_from_one_node_says_so() -> Result {
    let cluster = MockCluster::new()?;
    ensure!(cluster.weft(&["ps"])?.1.contains("covers only node n2"));
    let row = |number| format!("net weft-{number}|n{number}|uid|True||started\n");
    cluster.set("pods", &(1..=65).map(row).collect::<String>())?;
    let (_, text) = cluster.weft(&["flows"])?;
    ensure!(text.contains("agent flows\n") && text.contains("covers only node n1"), "{text}");
    Ok(())
}

#[test]
fn the_namespace_after_a_command_reaches_the_agent_unless_it_is_wefts() -> Result {
    let cluster = MockCluster::new()?;
    for (line, command) in [
        ("policy check -n shop", "policy check -n shop"),
        ("policy -nshop explain a b 80", "policy explain a b 80 -n shop"),
        ("-n net policy check -n net", "policy check -n net"),
        ("-n net policy check", "policy check"),
        ("policy suggest shop -n net", "policy suggest shop"),
    ] {
        cluster.expect_exec(&line.split(' ').collect::<Vec<_>>(), "weft-b", command)?;
    }
    let (_, text) = cluster.weft(&["policy", "check", "-n", "net"])?;
    ensure!(text.contains("agent policy check\n") && text.contains("only selects"), "{text}");
    ensure!(!cluster.calls()?.contains("--all-namespaces"));
    Ok(())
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
        cluster.expect_rejection(arguments, "needs a value")?;
    }
    // The commands that the agent suggests would otherwise run on the default cluster.
    let (_, text) =
        cluster.weft(&["takeover", "--all", "--context", "staging", "--token", "secret"])?;
    ensure!(text.contains("add --context 'staging' to") && !text.contains("secret"), "{text}");
    Ok(())
}

#[test]
fn policy_check_reads_its_file_on_this_machine() -> Result {
    let cluster = MockCluster::new()?;
    for flag in [&["-f", "/dev/null"][..], &["--filename=/dev/null"], &["-f-"]] {
        cluster.weft(&[&["policy", "check"], flag].concat())?;
        let calls = cluster.calls()?;
        ensure!(
            calls.contains("[exec][-i]") && calls.contains("[agent][policy][check][-f][-]"),
            "{calls}"
        );
    }
    cluster.expect_rejection(&["policy", "check", "-f", "missing.yaml"], "cannot read")?;
    cluster.expect_rejection(&["policy", "check", "-f"], "cannot read")?;
    cluster.expect_rejection(&["policy", "check", "-f-", "-f-"], "only once")
}

#[test]
fn it_runs_only_in_pods_of_the_one_daemonset() -> Result {
    let cluster = MockCluster::new()?;
    cluster.set("daemonsets", "apps|weft|other|\nnet|weft|uid|\n")?;
    cluster.expect_rejection(&["status"], "apps/weft net/weft")?;
    cluster.expect_exec(&["status", "-n", "net"], "weft-b", "status")?;
    cluster.expect_rejection(&["status", "-n", "shop"], "no DaemonSet in namespace shop")?;
    cluster.set("daemonsets", "net|copy|other|\nnet|weft|uid|\n")?;
    cluster.expect_rejection(&["status", "-n", "net"], "net/copy net/weft")?;
    cluster.set("daemonsets", "net|weft|recreated|\n")?;
    cluster.expect_rejection(&["status"], "net/weft has no pod")?;
    cluster.set("daemonsets", "")?;
    cluster.expect_rejection(&[], "is weft installed")
}

#[test]
fn during_a_migration_it_selects_a_migrated_node() -> Result {
    let cluster = MockCluster::new()?;
    cluster.set("daemonsets", "net|weft|uid|TAKEOVER\n")?;
    cluster.set("nodes", "n1=\nn2=\nn3=\n")?;
    cluster.expect_exec(&["flows"], "weft-b", "flows --all")?;
    cluster.set("role-weft-c", "voter")?;
    // Three cases: only n3 has migrated; n2 has migrated and rolled back; the user may not list
    // Nodes.
    for nodes in ["n1=\nn2=\nn3=id\n", "n1=\nn2=id\nn3=id\n", ""] {
        cluster.set("nodes", nodes)?;
        cluster.expect_exec(&["flows"], "weft-c", "flows --all")?;
    }
    cluster.expect_exec(&["--node", "n2", "flows"], "weft-b", "flows")
}

#[test]
fn cluster_status_is_not_ok_while_an_agent_pod_is_not_ready() -> Result {
    let cluster = MockCluster::new()?;
    let (code, text) = cluster.weft(&[])?;
    ensure!(code == Some(1) && text.contains("1 of 3 agent pods are not ready"), "{text}");
    ensure!(text.contains("Their nodes: n1\n"), "{text}");
    ensure!(cluster.weft(&["status", "--all", "--newer-flag"])?.1.contains("Their nodes: n1"));
    cluster.set("pods", &PODS.replace("False", "True"))?;
    let expected = "exec -n net weft-a -c weft -- agent status --all";
    ensure!(cluster.weft(&[])? == (Some(0), expected.to_owned()));
    Ok(())
}

#[test]
fn it_forwards_a_port_to_the_web_ui_and_leaves_nothing_running() -> Result {
    let cluster = MockCluster::new()?;
    // The output ends only after the mock `agent ui` has read EOF on its stdin.
    for (arguments, port) in [(&["ui"][..], 39000), (&["ui", "--port", "8080"], 8080)] {
        let (code, text) = cluster.weft(arguments)?;
        ensure!(text.starts_with(&format!("http://127.0.0.1:{port}/key/ui\n")), "{text}");
        ensure!(code == Some(2) && text.ends_with("was closed"), "{text}");
    }
    cluster.expect_rejection(&["ui", "now"], "usage")
}

#[test]
fn preflight_sends_a_values_file_to_each_agent_on_stdin() -> Result {
    let cluster = MockCluster::new()?;
    let values = "env: {MTU: 1400, PASSWORD: secret}\ncni: {confDir: /host/only}";
    cluster.set("values.yaml", values)?;
    cluster.set("nodes", "n2|192.0.2.2\nn3|192.0.2.3\n")?;
    cluster.set("agent", r#"case "$*" in "exec -i "*--values=-*) cat ;; esac"#)?;
    let path = cluster.0.join("values.yaml").display().to_string();
    let (code, text) = cluster.weft(&["preflight", "-f", &path])?;
    ensure!(code == Some(0) && text.starts_with(&format!("== n2 n3\n{values}")), "{text}");
    let calls = cluster.calls()?;
    ensure!(!calls.contains("secret") && !calls.contains("/host/only"), "{calls}");
    cluster.set("values.yaml", "MTU=1400")?;
    cluster.expect_rejection(&["preflight", "--values", &path], "is not a values file")
}

#[test]
fn preflight_says_when_it_cannot_discover_the_kinds_of_policy() -> Result {
    let cluster = MockCluster::new()?;
    cluster.set("nodes", "n2|192.0.2.2\n")?;
    cluster.set("agent", "echo OK")?;
    let (code, text) = cluster.weft(&["preflight"])?;
    ensure!(code == Some(0), "an unrelated API is down: {text}");
    for (resources, error) in [("", "Forbidden"), ("nodes\n", "cilium.io/v2: stale GroupVersion")] {
        cluster.set("api-resources", resources)?;
        cluster.set("api-errors", error)?;
        let (code, text) = cluster.weft(&["preflight"])?;
        ensure!(code == Some(2) && text.contains("UNKNOWN  cannot check for policies"), "{text}");
        ensure!(text.contains(error), "{text}");
    }
    Ok(())
}

#[test]
fn preflight_tells_the_agents_about_the_pod_cidr_and_unenforced_policies() -> Result {
    let cluster = MockCluster::new()?;
    let controller_manager = "kube-system kube-controller-manager --cluster-cidr=10.244.0.0/16\n";
    cluster.set("pods", &[PODS, controller_manager].concat())?;
    cluster.set("nodes", "n2|192.0.2.2\n")?;
    // The mock fails to list Antrea's policies.
    let resources = "networkpolicies.networking.k8s.io\nciliumnetworkpolicies.cilium.io\n\
                     globalnetworkpolicies.crd.projectcalico.org\nnetworkpolicies.crd.antrea.io\n";
    cluster.set("api-resources", resources)?;
    cluster.set("agent", "printf '[%s]' \"$@\"")?;
    let (_, text) = cluster.weft(&["preflight"])?;
    let policies = "[--unenforced-policy=CiliumNetworkPolicy shop/db]\
                    [--unenforced-policy=Calico GlobalNetworkPolicy deny-all]\
                    [--unenforced-policy=Antrea NetworkPolicy ?][--brief]";
    ensure!(text.contains("[--cluster-cidr=10.244.0.0/16]") && text.contains(policies), "{text}");

    let older_agent = r#"case "$*" in *--unenforced-policy*)
        echo "error: unexpected argument '--unenforced-policy' found" >&2; exit 64 ;; esac"#;
    cluster.set("agent", older_agent)?;
    let (code, text) = cluster.weft(&["preflight"])?;
    ensure!(code == Some(0) && text.contains("Not checked: the Nodes' podCIDRs"), "{text}");
    Ok(())
}
