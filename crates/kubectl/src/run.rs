//! Runs a command on the right agent, and adds what only the user's machine knows.

use std::fs::File;
use std::io::{IsTerminal, stdin, stdout};
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, bail, ensure};
use weft_commands::{Cmd, EX_USAGE};

use crate::agents::{AgentPod, Agents, PodState};
use crate::arguments::Invocation;
use crate::exec::{EXIT_BROKEN_PIPE, run_to_end};
use crate::kubectl::{Kubectl, read_output};
use crate::{ui, warn};

/// Returns the agent's exit code. `command` is `None` if the plugin cannot parse the arguments.
pub(crate) fn run(invocation: &Invocation, command: Option<&Cmd>) -> Result<u8> {
    let Invocation { kubectl, cluster_flags, .. } = invocation;
    ensure!(
        invocation.command != "ui" || command.is_some(),
        "usage: kubectl weft ui [--port PORT]"
    );
    ensure!(
        !(command.is_some_and(Cmd::has_binary_output) && stdout().is_terminal()),
        "stdout is a terminal, but this command writes binary data: add `> FILE`"
    );
    let input = open_input(invocation, command)?;
    let agents = Agents::discover(kubectl, invocation.namespace.as_deref())?;
    let pod = select_pod(invocation, &agents)?;
    if let Some(Cmd::Ui(args)) = command {
        return ui::serve(kubectl, pod, args.port);
    }

    let mut exec = pod.exec(kubectl, input.is_some());
    let arguments = &invocation.arguments;
    let (flags, verbatim) =
        arguments.split_at(arguments.iter().take_while(|it| *it != "--").count());
    exec.args(flags).args(implied_flags(invocation, command)).args(verbatim);
    exec.stdin(input.unwrap_or_else(Stdio::inherit));
    let code = run_to_end(exec, command)?;

    match command {
        _ if code == EXIT_BROKEN_PIPE => {}
        Some(known)
            if code == EX_USAGE
                && (matches!(known, Cmd::Flows(_) | Cmd::Trace(_))
                    || invocation.has_flag("--dry-run")) =>
        {
            warn(
                "the agent may be too old for these options: compare `version` and `version --client`",
            );
        }
        // kubectl may exit with 0 when a proxy closes an idle connection.
        _ if follows_flows(invocation, command) && code == 0 => {
            bail!("the connection to {} was closed", pod.name)
        }
        _ if is_cluster_status(invocation, command) => {
            return Ok(code.max(warn_about_unready_pods(&agents, cluster_flags).into()));
        }
        // The agent suggests the next command, but does not know how the cluster was selected.
        _ if invocation.command == "takeover" && !cluster_flags.is_empty() => {
            warn(&format!("add{cluster_flags} to any kubectl command suggested above"));
        }
        _ => {}
    }
    Ok(code)
}

/// Also recognizes the command if it has a flag that only a newer agent knows.
fn is_cluster_status(invocation: &Invocation, command: Option<&Cmd>) -> bool {
    matches!(command, Some(Cmd::Status { all: true, .. }))
        || invocation.command == "status"
            && ["--all", "-a"].iter().any(|it| invocation.has_flag(it))
}

fn follows_flows(invocation: &Invocation, command: Option<&Cmd>) -> bool {
    matches!(command, Some(Cmd::Flows(args)) if args.follow)
        || invocation.command == "flows" && invocation.has_flag("--follow")
}

/// Returns the agent's stdin, if the command reads it.
fn open_input(invocation: &Invocation, command: Option<&Cmd>) -> Result<Option<Stdio>> {
    Ok(match (invocation.file.as_deref(), command) {
        (Some("-"), _) => Some(Stdio::inherit()),
        (Some(path), _) => {
            ensure!(!Path::new(path).is_dir(), "cannot read the file '{path}': it is a directory");
            Some(File::open(path).with_context(|| format!("cannot read the file '{path}'"))?.into())
        }
        (None, Some(Cmd::ImportMetallb)) => {
            ensure!(!stdin().is_terminal(), "pipe MetalLB's objects into this command; see --help");
            Some(Stdio::inherit())
        }
        // No signal reaches the pod, so the end of this pipe is what stops the command.
        (None, _) if follows_flows(invocation, command) => Some(Stdio::piped()),
        _ => None,
    })
}

fn select_pod<'a>(invocation: &Invocation, agents: &'a Agents) -> Result<&'a AgentPod> {
    let Invocation { kubectl, node, command, arguments, .. } = invocation;
    if node.is_some() || command == "takeover" {
        return agents.select(node.as_deref());
    }
    // Only the agent on a pod's own node returns full packets.
    let names = arguments.iter().filter(|word| !word.starts_with(['-', '/']));
    let captured = names.filter_map(|word| word.split_once('/')).find(|(_, pod)| !pod.is_empty());
    if let Some((namespace, pod)) = captured.filter(|_| command == "capture") {
        let get = kubectl.command(&[
            "get",
            "pod",
            "-n",
            namespace,
            "-o",
            "jsonpath={.spec.nodeName}",
            "--",
            pod,
        ]);
        let node = read_output(get, &format!("cannot find the node of {namespace}/{pod}"))?;
        if !node.is_empty() {
            return agents.select(Some(&node));
        }
    }
    agents.select_migrated(kubectl).map_or_else(|| agents.select(None), Ok)
}

/// Returns the flags that the plugin adds to the agent's arguments.
fn implied_flags(invocation: &Invocation, command: Option<&Cmd>) -> Vec<String> {
    let mut flags = Vec::new();
    if invocation.file.is_some() {
        flags.extend(["-f", "-"].map(str::to_owned));
    }
    if invocation.command == "test"
        && !invocation.has_flag("--dns")
        && let Some(address) = find_dns_service(&invocation.kubectl)
    {
        flags.extend(["--dns".to_owned(), address]);
    }
    if let Some(Cmd::Flows(args)) = command {
        // The flows of one arbitrary node would look like those of the whole cluster.
        let has_scope = args.all || args.node.is_some() || invocation.node.is_some();
        if !has_scope && (args.follow || args.has_filter_flags()) {
            flags.push("--all".to_owned());
        } else if !has_scope && (args.refused || args.pod.is_some()) {
            warn("these are the flows of only one node: add --all, or choose a node with --node");
        }
    }
    if follows_flows(invocation, command) && !invocation.has_flag("--until-eof") {
        flags.push("--until-eof".to_owned());
    }
    flags
}

/// Returns the cluster IP of the DNS Service. The agents may not be allowed to read Services, but
/// the user usually is.
fn find_dns_service(kubectl: &Kubectl) -> Option<String> {
    let list = kubectl
        .list(&["services", "-n", "kube-system", "-l", "k8s-app=kube-dns"], "{.spec.clusterIP}");
    let addresses = read_output(list, "cannot list Services").ok()?;
    addresses.split_whitespace().find(|it| *it != "None").map(str::to_owned)
}

/// Warns about agent pods that are not ready, and returns true if there are any. An agent reports
/// only the nodes that it knows, which excludes agents that have never joined.
fn warn_about_unready_pods(agents: &Agents, cluster_flags: &str) -> bool {
    let unready: Vec<_> = agents.pods.iter().filter(|pod| pod.state != PodState::Ready).collect();
    let Some(first) = unready.first() else { return false };
    let nodes: Vec<&str> = unready.iter().map(|pod| pod.node.as_str()).collect();
    warn(&format!(
        "{} of {} agent pods are not ready, and may be missing above. Their nodes: {}",
        nodes.len(),
        agents.pods.len(),
        nodes.join(" ")
    ));
    let flags = format!("{cluster_flags} -n {}", first.namespace);
    warn(&format!("for the cause, run: kubectl weft --node NODE status{flags}"));
    warn(&format!("or, if that pod does not start: kubectl describe pod -l name=weft{flags}"));
    true
}
