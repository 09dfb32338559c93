//! What an operator reads of a takeover, and the commands that go on.

use weft_host::text::{clean, count};
use weft_proto::api::{NodeTakeover, Stage};
use weft_proto::settings::Takeover;

use crate::status::screen::columns;

/// As it is called where this runs: in a pod somebody else types the command.
fn tool() -> &'static str {
    if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() { "kubectl weft" } else { "agent" }
}

/// The command by which nodes get there.
pub(super) fn command(names: &[&str], wish: Takeover) -> String {
    let option = match wish {
        Takeover::Undo => " --undo",
        Takeover::Finish => " --finish",
        Takeover::Off | Takeover::Wait | Takeover::On => "",
    };
    let names = if names.is_empty() { "--all".to_owned() } else { names.join(" ") };
    format!("{} takeover{option} {names}", tool())
}

/// Where to look for more.
pub(super) fn status_of(name: &str) -> String {
    match tool() {
        "agent" => format!("`agent status` on {name} says more"),
        tool => format!("{tool} --node {name} status"),
    }
}

/// A line for each node, and how to go on.
pub(super) fn table(nodes: &[NodeTakeover]) -> String {
    let mut rows = vec![["NODE", "NETWORK", "PODS", "STATE"].map(str::to_owned)];
    rows.extend(nodes.iter().map(|node| {
        let told = |text: String| if node.stage.is_some() { text } else { "-".to_owned() };
        [
            clean(&node.name),
            clean(node.network.as_deref().unwrap_or("-")),
            told(node.pods.len().to_string()),
            state(node),
        ]
    }));
    let next = next(nodes).map(|next| format!("\n{next}\n")).unwrap_or_default();
    format!("{}{}{next}", columns(&rows), super::notes::lines(nodes))
}

fn state(node: &NodeTakeover) -> String {
    let silent = node.pods.iter().filter(|pod| !pod.answers).count();
    let silent = match silent {
        0 => String::new(),
        silent => format!("; {} did not answer", count(silent, "pod")),
    };
    let problem = node.problem.as_ref().map(|it| clean(&format!("{}; {}", it.message, it.hint)));
    match (node.stage, problem) {
        (None, problem) => problem.unwrap_or_else(|| "its agent does not answer".to_owned()),
        (Some(Stage::None), _) => "has no other network".to_owned(),
        (Some(Stage::Before), _) if !node.obstacles.is_empty() => {
            format!("in the way: {}", clean(&node.obstacles.join("; ")))
        }
        (Some(Stage::Before), _) => format!("can change over with its running pods{silent}"),
        (Some(Stage::Over), None) => {
            let old_agent = node.old_agent.as_ref().filter(|agent| agent.running);
            let old_agent = old_agent.map(|agent| format!("; {}", clean(&agent.message)));
            format!("has changed over{silent}{}", old_agent.unwrap_or_default())
        }
        (Some(Stage::Over), Some(problem)) => format!("has changed over, but {problem}"),
    }
}

/// The next step, if all nodes are ready for it.
pub(super) fn next(nodes: &[NodeTakeover]) -> Option<String> {
    if nodes.iter().any(|node| node.stage.is_none() || !node.obstacles.is_empty()) {
        return None;
    }
    let at = |stage| nodes.iter().find(|node| node.stage == Some(stage));
    if at(Stage::Before).is_some() {
        return Some(format!("to change over: {}", command(&[], Takeover::On)));
    }
    let network = at(Stage::Over)?.network.as_deref().unwrap_or("the old network");
    Some(format!(
        "all nodes have changed over. When you have deleted the DaemonSet of {}: {}",
        clean(network),
        command(&[], Takeover::Finish)
    ))
}

/// What a node has done.
pub(super) fn change(before: &NodeTakeover, wish: Takeover, seconds: u64) -> String {
    let pods = count(before.pods.len(), "pod");
    let network = clean(before.network.as_deref().unwrap_or("another network"));
    if before.stage == Some(Stage::None) {
        return "has no other network".to_owned();
    }
    match (wish, before.stage) {
        (Takeover::On, Some(Stage::Over)) => "has changed over already".to_owned(),
        (Takeover::On, _) => format!("{pods} of {network} changed over in {seconds} s"),
        (Takeover::Finish, _) => format!("{network} is removed"),
        (_, Some(Stage::Before)) => format!("its pods are those of {network}"),
        _ => format!("{pods} went back to {network} in {seconds} s"),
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
    fn a_line_for_each_node_and_the_next_command() {
        let mut nodes = vec![node("n1", Some(Stage::Over)), node("n2", Some(Stage::Before))];
        let text = table(&nodes);
        assert!(text.contains("n2    flannel  0     can change over"), "{text}");
        assert!(text.ends_with("to change over: agent takeover --all\n"), "{text}");
        nodes[1].obstacles.push("ENCRYPTION is on".into());
        let text = table(&nodes);
        assert!(text.contains("in the way: ENCRYPTION is on") && !text.contains("--all"), "{text}");
        nodes[1] = node("n2", None);
        assert!(table(&nodes).contains("does not answer"));
        nodes[1] = node("n2", Some(Stage::None));
        assert!(table(&nodes).contains("agent takeover --finish --all"));
        nodes.remove(0);
        assert_eq!(next(&nodes), None);
    }
}
