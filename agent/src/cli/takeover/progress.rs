//! Which nodes follow in which order, and when the next one's turn is: pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_host::collections::CollectTree;
use weft_host::text::{clean, first_of};
use weft_proto::api::takeover::{PathKind, PathProbe};
use weft_proto::api::{NodeTakeover, Reason, Stage};
use weft_proto::settings::Takeover;

use super::screen::command;
use super::{Names, goal};
use crate::takeover::wish::word;

/// Names in a message; the rest is a number.
const NAMED: usize = 5;

/// The nodes in their order: those that do not answer come last, so that they keep nobody back. An error
/// if nothing is to begin.
pub(super) fn plan<'a>(
    nodes: &'a [NodeTakeover],
    names: &Names,
    wish: Takeover,
) -> Result<Vec<&'a NodeTakeover>, String> {
    let named = |node: &&NodeTakeover| names.is_empty() || names.contains(&node.name);
    let mut chosen: Vec<&NodeTakeover> = nodes.iter().filter(named).collect();
    // Without the old tunnels, they and the others would not reach each other any more.
    if wish == Takeover::Finish {
        let behind = |node: &&NodeTakeover| match node.stage {
            Some(stage) => stage == Stage::Before,
            None => names.is_empty(),
        };
        let behind: Vec<&str> =
            nodes.iter().filter(behind).map(|node| node.name.as_str()).collect();
        if !behind.is_empty() {
            return Err(format!(
                "nothing was removed, as not all nodes have changed over: {}",
                first_of(behind.iter(), NAMED)
            ));
        }
    }
    let blocked = |node: &&&NodeTakeover| wish == Takeover::On && !node.obstacles.is_empty();
    let blocked: Vec<String> = chosen
        .iter()
        .filter(blocked)
        .map(|node| format!("{}: {}", node.name, node.obstacles.join("; ")))
        .collect();
    if !blocked.is_empty() {
        return Err(format!("nothing was changed, as this is in the way:\n{}", blocked.join("\n")));
    }
    chosen.sort_by_key(|node| (node.stage.is_none(), &node.name));
    if wish == Takeover::On {
        check_quorum(nodes, &chosen)?;
    }
    Ok(chosen)
}

/// Refuses to migrate too few nodes to bootstrap the cluster: they could start no pod, and the
/// command would wait in vain.
fn check_quorum(nodes: &[NodeTakeover], chosen: &[&NodeTakeover]) -> Result<(), String> {
    let answering = nodes.iter().filter(|node| node.stage.is_some());
    let quorum = answering.map(|node| node.bootstrap_quorum).min().unwrap_or(0);
    let takes_part = |node: &&NodeTakeover| {
        matches!(node.stage, Some(Stage::Over | Stage::None))
            || chosen.iter().any(|it| it.name == node.name)
    };
    let (joining, others): (Vec<_>, Vec<_>) = nodes.iter().partition(takes_part);
    let missing = quorum.saturating_sub(joining.len());
    if missing == 0 {
        return Ok(());
    }
    let waiting = others.into_iter().filter(|node| node.stage.is_some());
    let more: Vec<&NodeTakeover> = waiting.take(missing).collect();
    let hint = if more.len() < missing {
        "start the agents of the other nodes first".to_owned()
    } else {
        let names = chosen.iter().chain(&more).map(|node| node.name.as_str());
        command(&names.collect::<Vec<_>>(), Takeover::On)
    };
    Err(format!(
        "nothing was changed: to bootstrap the cluster, {quorum} of the nodes in KUBE_PEERS must \
         migrate together: {hint}"
    ))
}

/// Checks before a finish that the old network's agent has stopped on the selected nodes. Returns
/// what is still unknown, or an error if an agent runs.
pub(super) fn old_agents(nodes: &[NodeTakeover], names: &Names) -> Result<Option<String>, String> {
    let (mut running, mut unknown) = (Vec::new(), None);
    for node in nodes.iter().filter(|node| names.is_empty() || names.contains(&node.name)) {
        let line = |message: &str| clean(&format!("{}: {message}", node.name));
        match &node.old_agent {
            Some(agent) if agent.running => running.push(line(&agent.message)),
            Some(agent) => unknown = unknown.or(Some(line(&agent.message))),
            None if node.stage.is_none() && node.obstacles.is_empty() => {
                unknown = unknown.or(Some(line("its agent does not answer")));
            }
            None => {}
        }
    }
    if running.is_empty() {
        return Ok(unknown);
    }
    let more = running.len().saturating_sub(NAMED);
    running.truncate(NAMED);
    running.extend((more > 0).then(|| format!("and {more} more nodes")));
    Err(format!("nothing was removed, because the old network still runs:\n{}", running.join("\n")))
}

/// Says why the node's packets to and from other nodes are not verified. A TCP probe counts only if
/// it was answered before the step, because firewalls may always have dropped it.
fn unverified_paths(before: &NodeTakeover, now: &NodeTakeover) -> Option<String> {
    let answered_before =
        |path: &PathProbe| before.paths.contains(&PathProbe { answers: true, ..path.clone() });
    let failed = now.paths.iter().filter(|path| !path.answers);
    let failed = failed.filter(|path| path.kind == PathKind::Tunnel || answered_before(path));
    let describe = |PathProbe { peer, kind, address, .. }: &PathProbe| {
        let address = address.map(|ip| ip.to_string()).unwrap_or_default();
        match kind {
            PathKind::Tunnel => format!("through the tunnel to {peer}"),
            PathKind::Outbound => format!("to {address} on {peer}"),
            PathKind::Inbound => format!("from {peer} to {address}"),
        }
    };
    let failed: Vec<String> = failed.map(describe).collect();
    if !failed.is_empty() {
        return Some(clean(&format!("no answer to probes {}", first_of(failed.iter(), NAMED))));
    }
    let isolated = now.paths.is_empty() && before.paths.iter().any(|path| path.answers);
    isolated.then(|| "no other node has answered its probes yet".to_owned())
}

/// How far a node is that was asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Progress {
    There,
    /// All but that others have to found the cluster with it.
    Founding,
    /// The step is done, but packets to or from other nodes have not arrived.
    CutOff(String),
    Not {
        why: String,
        help: String,
    },
    /// It is to go somewhere else by now.
    Elsewhere(&'static str),
}

/// `before`: as it was when it was asked.
pub(super) fn progress(before: &NodeTakeover, now: &NodeTakeover, wish: Takeover) -> Progress {
    let not = |why: String| Progress::Not { why, help: String::new() };
    let problem = now
        .problem
        .as_ref()
        // A node that goes back has left the cluster on purpose, and reports that as a problem.
        .filter(|it| {
            wish != Takeover::Undo || now.stage.is_none() || it.reason == Reason::TakeoverUnfinished
        })
        .map(|it| Progress::Not { why: clean(&it.message), help: clean(&it.hint) });
    let Some(stage) = now.stage else {
        return problem.unwrap_or_else(|| not("its agent does not answer".to_owned()));
    };
    // Who is there without having been asked stays as it is.
    let rests = now.wish == Takeover::Wait && stage == goal(wish);
    if stage != Stage::None && now.variable == Takeover::Wait && now.wish != wish && !rests {
        return Progress::Elsewhere(word(now.wish));
    }
    if stage != goal(wish) && stage != Stage::None {
        return problem.unwrap_or_else(|| match now.obstacles.is_empty() {
            true => not("it is not there yet".to_owned()),
            false => not(clean(&now.obstacles.join("; "))),
        });
    }
    let silent: BTreeSet<&[IpAddr]> =
        now.pods.iter().filter(|pod| !pod.answers).map(|pod| &pod.addresses[..]).collect_tree();
    let lost: Vec<&str> = before
        .pods
        .iter()
        .filter(|pod| pod.answers && silent.contains(&pod.addresses[..]))
        .map(|pod| pod.name.as_str())
        .collect();
    if !lost.is_empty() {
        return not(format!("its pods {} do not answer any more", first_of(lost.iter(), NAMED)));
    }
    let verified = unverified_paths(before, now).map_or(Progress::There, Progress::CutOff);
    // A node that waits has no conditions of its own.
    if stage == Stage::Before {
        return verified;
    }
    if now.founding {
        return Progress::Founding;
    }
    match problem {
        Some(problem) => problem,
        None if now.ready => verified,
        None => not("it cannot start pods yet".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::api::{Condition, Health, OldPod};

    use super::*;

    fn node(name: &str, stage: Option<Stage>) -> NodeTakeover {
        let pod = |last| OldPod {
            name: format!("default/p{last}"),
            addresses: vec![[10, 244, 1, last].into()],
            answers: last != 9,
        };
        NodeTakeover {
            name: name.into(),
            stage,
            network: Some("flannel".into()),
            pods: vec![pod(2), pod(9)],
            variable: Takeover::Wait,
            wish: Takeover::On,
            ready: true,
            ..NodeTakeover::default()
        }
    }

    fn names(list: &[&str]) -> Names {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn who_does_not_answer_comes_last() {
        let nodes =
            [node("n1", None), node("n3", Some(Stage::Before)), node("n2", Some(Stage::Over))];
        let order = |chosen: &[&str]| -> Vec<String> {
            let plan = plan(&nodes, &names(chosen), Takeover::On).unwrap();
            plan.into_iter().map(|node| node.name.clone()).collect()
        };
        assert_eq!(order(&[]), ["n2", "n3", "n1"]);
        assert_eq!(order(&["n3"]), ["n3"]);
    }

    #[test]
    fn nothing_begins_with_something_in_the_way() {
        let mut nodes = [node("n1", Some(Stage::Before)), node("n2", Some(Stage::Before))];
        nodes[1].obstacles.push("ENCRYPTION is on".into());
        let why = plan(&nodes, &names(&[]), Takeover::On).unwrap_err();
        assert!(why.contains("n2: ENCRYPTION is on"), "{why}");
        assert!(plan(&nodes, &names(&["n1"]), Takeover::On).is_ok());
        assert!(plan(&nodes, &names(&[]), Takeover::Undo).is_ok());
    }

    #[test]
    fn the_old_tunnels_stay_as_long_as_a_node_needs_them() {
        let mut nodes = [node("n1", Some(Stage::Over)), node("n2", Some(Stage::Before))];
        let finish = |nodes: &[NodeTakeover], chosen: &[&str]| {
            plan(nodes, &names(chosen), Takeover::Finish).map(|plan| plan.len())
        };
        assert!(finish(&nodes, &["n1"]).unwrap_err().ends_with(": n2"));
        nodes[1].stage = None;
        assert!(finish(&nodes, &[]).is_err(), "nobody knows what it needs");
        assert_eq!(finish(&nodes, &["n1"]), Ok(1), "but somebody says so");
        nodes[1].stage = Some(Stage::None);
        assert_eq!(finish(&nodes, &[]), Ok(2));
    }

    #[test]
    fn the_next_turn_is_when_the_node_is_well_and_its_pods_answer() {
        let before = node("n1", Some(Stage::Before));
        let over = node("n1", Some(Stage::Over));
        let on = |now: &NodeTakeover| progress(&before, now, Takeover::On);
        assert_eq!(on(&over), Progress::There, "one pod was silent before");
        assert!(matches!(on(&before), Progress::Not { .. }));
        let mut lost = over.clone();
        lost.pods[0].answers = false;
        let Progress::Not { why, .. } = on(&lost) else { panic!("a pod is lost") };
        assert!(why.contains("default/p2"), "{why}");
        let mut gone = over.clone();
        gone.pods.clear();
        assert_eq!(on(&gone), Progress::There, "pods end at any time");
        assert_eq!(on(&NodeTakeover { founding: true, ..over.clone() }), Progress::Founding);
        assert!(matches!(on(&NodeTakeover { ready: false, ..over.clone() }), Progress::Not { .. }));
        let problem = Condition::new(Health::Degraded, Reason::DataPath, "lost", "open the port");
        let ill = on(&NodeTakeover { problem: Some(problem), ..over.clone() });
        assert_eq!(ill, Progress::Not { why: "lost".into(), help: "open the port".into() });
        let undone = on(&NodeTakeover { wish: Takeover::Undo, ..over });
        assert_eq!(undone, Progress::Elsewhere("undo"));
    }

    #[test]
    fn a_node_is_done_only_when_packets_to_and_from_others_arrive() {
        let path = |kind, answers| PathProbe {
            peer: "n2".into(),
            kind,
            address: (kind != PathKind::Tunnel).then(|| [10, 244, 2, 5].into()),
            answers,
        };
        let done = |before: Vec<PathProbe>, now: Vec<PathProbe>| {
            let before = NodeTakeover { paths: before, ..node("n1", Some(Stage::Before)) };
            let now = NodeTakeover { paths: now, ..node("n1", Some(Stage::Over)) };
            progress(&before, &now, Takeover::On) == Progress::There
        };
        for kind in [PathKind::Inbound, PathKind::Outbound] {
            assert!(done(vec![path(kind, true)], vec![path(kind, true)]));
            assert!(!done(vec![path(kind, true)], vec![path(kind, false)]));
            assert!(!done(vec![path(kind, true)], vec![]), "it has met no peer since its restart");
            assert!(done(vec![path(kind, false)], vec![path(kind, false)]), "it never worked");
        }
        assert!(!done(vec![], vec![path(PathKind::Tunnel, false)]));
        assert!(done(vec![], vec![path(PathKind::Tunnel, true)]));
    }

    #[test]
    fn too_few_nodes_to_bootstrap_are_refused() {
        let listed = |name| NodeTakeover { bootstrap_quorum: 2, ..node(name, Some(Stage::Before)) };
        let mut nodes = ["n1", "n2", "n3"].map(listed);
        let why = plan(&nodes, &names(&["n3"]), Takeover::On).unwrap_err();
        assert!(why.ends_with("takeover n3 n1"), "{why}");
        assert!(plan(&nodes, &names(&["n1", "n3"]), Takeover::On).is_ok());
        assert!(plan(&nodes[..1], &names(&[]), Takeover::On).unwrap_err().contains("start the"));
        nodes[0].stage = Some(Stage::Over);
        assert!(plan(&nodes, &names(&["n3"]), Takeover::On).is_ok());
    }

    #[test]
    fn a_node_without_another_network_is_there() {
        let none = NodeTakeover { wish: Takeover::Wait, ..node("n1", Some(Stage::None)) };
        for wish in [Takeover::On, Takeover::Undo, Takeover::Finish] {
            assert_eq!(progress(&none, &none, wish), Progress::There);
        }
        // Not asked for anything, and never changed over.
        let waits = NodeTakeover { wish: Takeover::Wait, ..node("n1", Some(Stage::Before)) };
        assert_eq!(progress(&waits, &waits, Takeover::Undo), Progress::There);
    }
}
