//! The operator-facing output of `agent takeover`, including the commands to run next.

use weft_host::text::{pluralize, sanitize};
use weft_proto::api::{NodeTakeover, Stage};
use weft_proto::settings::Takeover;
use weft_status::format_columns;

/// Returns the command that the operator types: `kubectl weft` if this process runs in a pod,
/// otherwise `agent`.
fn cli_name() -> &'static str {
    if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() { "kubectl weft" } else { "agent" }
}

/// Returns the command line that runs the `desired` migration step on these nodes.
pub(super) fn takeover_command(names: &[&str], desired: Takeover) -> String {
    let option = match desired {
        Takeover::Undo => " --undo",
        Takeover::Finish => " --finish",
        Takeover::Off | Takeover::Wait | Takeover::On => "",
    };
    let names = if names.is_empty() { "--all".to_owned() } else { names.join(" ") };
    format!("{} takeover{option} {names}", cli_name())
}

/// Returns a hint that says how to get a node's detailed status.
pub(super) fn status_hint(name: &str) -> String {
    match cli_name() {
        "agent" => format!("run `agent status` on {name} for details"),
        tool => format!("{tool} --node {name} status"),
    }
}

/// Returns a table with one row for each node, followed by the next step.
pub(super) fn table(nodes: &[NodeTakeover]) -> String {
    let mut rows = vec![["NODE", "NETWORK", "PODS", "STATE"].map(str::to_owned)];
    rows.extend(nodes.iter().map(|node| {
        let if_known = |text: String| if node.stage.is_some() { text } else { "-".to_owned() };
        [
            sanitize(&node.name),
            sanitize(node.network.as_deref().unwrap_or("-")),
            if_known(node.pods.len().to_string()),
            describe_state(node),
        ]
    }));
    let next = next_step_hint(nodes).map_or_default(|next| format!("\n{next}\n"));
    format!("{}{}{next}", format_columns(&rows), super::notes::lines(nodes))
}

fn describe_state(node: &NodeTakeover) -> String {
    let unresponsive = node.pods.iter().filter(|pod| !pod.answers).count();
    let unresponsive = match unresponsive {
        0 => String::new(),
        unresponsive => format!("; {} did not answer", pluralize(unresponsive, "pod")),
    };
    let problem = node.problem.as_ref().map(|it| sanitize(&format!("{}; {}", it.message, it.hint)));
    match (node.stage, problem) {
        (None, problem) => problem.unwrap_or_else(|| "its agent does not answer".to_owned()),
        (Some(Stage::None), _) => "has no other CNI plugin".to_owned(),
        (Some(Stage::Before), _) if !node.obstacles.is_empty() => {
            format!("blocked: {}", sanitize(&node.obstacles.join("; ")))
        }
        (Some(Stage::Before), _) => format!("can migrate with its running pods{unresponsive}"),
        (Some(Stage::Over), None) => {
            let old_agent = node.old_agent.as_ref().filter(|agent| agent.running);
            let old_agent = old_agent.map(|agent| format!("; {}", sanitize(&agent.message)));
            format!("has migrated{unresponsive}{}", old_agent.unwrap_or_default())
        }
        (Some(Stage::Over), Some(problem)) => format!("has migrated, but {problem}"),
    }
}

/// Returns a hint with the next migration command to run, if all nodes are ready for it.
pub(super) fn next_step_hint(nodes: &[NodeTakeover]) -> Option<String> {
    if nodes.iter().any(|node| node.stage.is_none() || !node.obstacles.is_empty()) {
        return None;
    }
    let find_at_stage = |stage| nodes.iter().find(|node| node.stage == Some(stage));
    if find_at_stage(Stage::Before).is_some() {
        return Some(format!("to migrate: {}", takeover_command(&[], Takeover::On)));
    }
    let network =
        find_at_stage(Stage::Over)?.network.as_deref().unwrap_or("the previous CNI plugin");
    Some(format!(
        "all nodes have migrated. After you have deleted the DaemonSet of {}, run: {}",
        sanitize(network),
        takeover_command(&[], Takeover::Finish)
    ))
}

/// Returns true if the `desired` step is known to fail on this node.
pub(super) fn is_blocked(node: &NodeTakeover, desired: Takeover) -> bool {
    node.stage.is_none() || desired == Takeover::On && !node.obstacles.is_empty()
}

/// Returns a node's line in the output of a dry run.
pub(super) fn describe_planned_step(node: &NodeTakeover, desired: Takeover) -> String {
    let pods = pluralize(node.pods.len(), "pod");
    let network = node.network.as_deref().unwrap_or("the previous CNI plugin");
    let step = match (desired, node.stage) {
        _ if is_blocked(node, desired) => describe_state(node),
        (Takeover::On, Some(Stage::Before)) => format!("would migrate {pods} from {network}"),
        (Takeover::Undo, Some(Stage::Over)) => format!("would roll back {pods} to {network}"),
        (Takeover::Finish, Some(Stage::Over)) => format!("would permanently remove {network}"),
        _ => "needs no change".to_owned(),
    };
    sanitize(&format!("{}  {step}", node.name)) + "\n"
}

/// Describes the step that a node has completed.
pub(super) fn describe_step(before: &NodeTakeover, desired: Takeover, seconds: u64) -> String {
    let pods = pluralize(before.pods.len(), "pod");
    let network = sanitize(before.network.as_deref().unwrap_or("the previous CNI plugin"));
    if before.stage == Some(Stage::None) {
        return "has no other CNI plugin".to_owned();
    }
    match (desired, before.stage) {
        (Takeover::On, Some(Stage::Over)) => "has already migrated".to_owned(),
        (Takeover::On, _) => format!("{pods} migrated from {network} in {seconds} s"),
        (Takeover::Finish, _) => format!("{network} was removed"),
        (_, Some(Stage::Before)) => format!("its pods already use {network}"),
        _ => format!("{pods} rolled back to {network} in {seconds} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, stage: Option<Stage>) -> NodeTakeover {
        let network = stage.filter(|stage| *stage != Stage::None).map(|_| "flannel".to_owned());
        NodeTakeover { name: name.into(), stage, network, ..NodeTakeover::default() }
    }

    #[test]
    fn table_lists_each_node_and_the_next_command() {
        let mut nodes = vec![node("n1", Some(Stage::Over)), node("n2", Some(Stage::Before))];
        let text = table(&nodes);
        assert!(text.contains("n2    flannel  0     can migrate"), "{text}");
        assert!(text.ends_with("to migrate: agent takeover --all\n"), "{text}");
        nodes[1].obstacles.push("ENCRYPTION is on".into());
        let text = table(&nodes);
        assert!(text.contains("blocked: ENCRYPTION is on") && !text.contains("--all"), "{text}");
        nodes[1] = node("n2", None);
        assert!(table(&nodes).contains("does not answer"));
        nodes[1] = node("n2", Some(Stage::None));
        assert!(table(&nodes).contains("agent takeover --finish --all"));
        nodes.remove(0);
        assert_eq!(next_step_hint(&nodes), None);
    }
}
