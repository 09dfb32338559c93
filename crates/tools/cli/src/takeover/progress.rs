//! Pure functions that decide the order in which nodes migrate, and when a node has completed its
//! step.

use std::collections::BTreeSet;
use std::net::IpAddr;

use weft_host::text::{join_first, sanitize};
use weft_proto::api::takeover::{PathKind, PathProbe};
use weft_proto::api::{NodeTakeover, Reason, Stage};
use weft_proto::settings::Takeover;
use weft_takeover::mode::mode_name;

use super::screen::takeover_command;
use super::{NodeNames, target_stage};

/// Maximum number of names in a message. The rest are counted.
const MAX_LISTED_NAMES: usize = 5;

/// Returns the selected nodes in the order in which they take the migration step. Unresponsive
/// nodes come last, so that they do not hold up the others. Fails if the step must not start at
/// all.
pub(super) fn plan_order<'a>(
    nodes: &'a [NodeTakeover],
    names: &NodeNames,
    desired: Takeover,
) -> Result<Vec<&'a NodeTakeover>, String> {
    let is_selected = |node: &&NodeTakeover| names.is_empty() || names.contains(&node.name);
    let mut chosen: Vec<&NodeTakeover> = nodes.iter().filter(is_selected).collect();
    // Finishing removes the old tunnels, which would cut off the nodes that have not migrated.
    if desired == Takeover::Finish {
        let unmigrated = |node: &&NodeTakeover| match node.stage {
            Some(stage) => stage == Stage::Before,
            None => names.is_empty(),
        };
        let unmigrated: Vec<&str> =
            nodes.iter().filter(unmigrated).map(|node| node.name.as_str()).collect();
        if !unmigrated.is_empty() {
            return Err(format!(
                "nothing was removed, because these nodes have not migrated: {}",
                join_first(unmigrated.iter(), MAX_LISTED_NAMES)
            ));
        }
    }
    let blocked = |node: &&&NodeTakeover| desired == Takeover::On && !node.obstacles.is_empty();
    let blocked: Vec<String> = chosen
        .iter()
        .filter(blocked)
        .map(|node| format!("{}: {}", node.name, node.obstacles.join("; ")))
        .collect();
    if !blocked.is_empty() {
        return Err(format!(
            "nothing was changed, because the migration is blocked:\n{}",
            blocked.join("\n")
        ));
    }
    chosen.sort_by_key(|node| (node.stage.is_none(), &node.name));
    if desired == Takeover::On {
        check_quorum(nodes, &chosen)?;
    }
    Ok(chosen)
}

/// Returns true if the node has migrated or needs no migration, and does not wait for a cluster.
pub(super) fn is_cluster_member(node: &NodeTakeover) -> bool {
    matches!(node.stage, Some(Stage::Over | Stage::None)) && !node.bootstrapping
}

/// Fails if too few nodes would migrate to bootstrap the cluster. They could not start pods, and
/// the command would wait in vain.
fn check_quorum(nodes: &[NodeTakeover], chosen: &[&NodeTakeover]) -> Result<(), String> {
    let responding = nodes.iter().filter(|node| node.stage.is_some());
    let quorum = responding.map(|node| node.bootstrap_quorum).min().unwrap_or(0);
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
        takeover_command(&names.collect::<Vec<_>>(), Takeover::On)
    };
    Err(format!(
        "nothing was changed: to bootstrap the cluster, {quorum} of the nodes in KUBE_PEERS must \
         migrate together: {hint}"
    ))
}

/// Checks, before `--finish`, that the previous CNI plugin's agent has stopped on the selected
/// nodes. Returns a message if a node's state is still unknown, or an error if such an agent is
/// running.
pub(super) fn check_old_agents(
    nodes: &[NodeTakeover],
    names: &NodeNames,
) -> Result<Option<String>, String> {
    let (mut running, mut unknown) = (Vec::new(), None);
    for node in nodes.iter().filter(|node| names.is_empty() || names.contains(&node.name)) {
        let line = |message: &str| sanitize(&format!("{}: {message}", node.name));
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
    let more = running.len().saturating_sub(MAX_LISTED_NAMES);
    running.truncate(MAX_LISTED_NAMES);
    running.extend((more > 0).then(|| format!("and {more} more nodes")));
    Err(format!(
        "nothing was removed, because the previous CNI plugin is still running:\n{}",
        running.join("\n")
    ))
}

/// Returns why a migrating node's paths to and from other nodes are not verified, or `None` if they
/// are. A TCP probe counts only if it got a reply before the step, because a firewall may always
/// have dropped it.
fn unverified_paths(before: &NodeTakeover, now: &NodeTakeover) -> Option<String> {
    let answered_before =
        |path: &PathProbe| before.paths.contains(&PathProbe { answers: true, ..path.clone() });
    let failed = now.paths.iter().filter(|path| !path.answers);
    let failed = failed.filter(|path| path.kind == PathKind::Tunnel || answered_before(path));
    let describe = |PathProbe { peer, kind, address, .. }: &PathProbe| {
        let address = address.map_or_default(|ip| ip.to_string());
        match kind {
            PathKind::Tunnel => format!("through the tunnel to {peer}"),
            PathKind::Outbound => format!("to {address} on {peer}"),
            PathKind::Inbound => format!("from {peer} to {address}"),
        }
    };
    let failed: Vec<String> = failed.map(describe).collect();
    if !failed.is_empty() {
        return Some(sanitize(&format!(
            "no answer to probes {}",
            join_first(failed.iter(), MAX_LISTED_NAMES)
        )));
    }
    let isolated = now.paths.is_empty() && before.paths.iter().any(|path| path.answers);
    isolated.then(|| "no other node has answered its probes yet".to_owned())
}

/// The progress of a node on the migration step (migrate, undo or finish) that was requested from
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Progress {
    Done,
    /// The step is done, except that the node belongs to no cluster. Bootstrapping one may take more nodes.
    Bootstrapping,
    /// The step is done, but the node's pods do not respond, or packets between nodes are lost.
    PathsUnverified(String),
    Pending {
        message: String,
        hint: String,
    },
    /// A different step has been requested from the node since.
    Superseded(&'static str),
}

/// Evaluates a node's progress on a migration step. `before` is its state when the step was
/// requested.
pub(super) fn evaluate_step(
    before: &NodeTakeover,
    now: &NodeTakeover,
    desired: Takeover,
) -> Progress {
    let pending = |why: String| Progress::Pending { message: why, hint: String::new() };
    let problem = now
        .problem
        .as_ref()
        // A node that rolls back has left the cluster on purpose, but reports that as a problem.
        .filter(|it| {
            desired != Takeover::Undo
                || now.stage.is_none()
                || it.reason == Reason::TakeoverUnfinished
        })
        .map(|it| Progress::Pending { message: sanitize(&it.message), hint: sanitize(&it.hint) });
    let Some(stage) = now.stage else {
        return problem.unwrap_or_else(|| pending("its agent does not answer".to_owned()));
    };
    // A node that is already at the target stage, without any request, stays as it is.
    let is_idle_at_target = now.desired == Takeover::Wait && stage == target_stage(desired);
    if stage != Stage::None
        && now.configured == Takeover::Wait
        && now.desired != desired
        && !is_idle_at_target
    {
        return Progress::Superseded(mode_name(now.desired));
    }
    if stage != target_stage(desired) && stage != Stage::None {
        return problem.unwrap_or_else(|| match now.obstacles.is_empty() {
            true => pending("the step is still in progress".to_owned()),
            false => pending(sanitize(&now.obstacles.join("; "))),
        });
    }
    let unresponsive: BTreeSet<&[IpAddr]> =
        now.pods.iter().filter(|pod| !pod.answers).map(|pod| &pod.addresses[..]).collect();
    let lost: Vec<&str> = before
        .pods
        .iter()
        .filter(|pod| pod.answers && unresponsive.contains(&pod.addresses[..]))
        .map(|pod| pod.name.as_str())
        .collect();
    if !lost.is_empty() {
        let why =
            format!("its pods {} no longer respond", join_first(lost.iter(), MAX_LISTED_NAMES));
        // An undo continues past unverified paths, but must stop if it disconnects local pods.
        return if desired == Takeover::Undo {
            pending(why)
        } else {
            Progress::PathsUnverified(why)
        };
    }
    let verified = unverified_paths(before, now).map_or(Progress::Done, Progress::PathsUnverified);
    // A node that is waiting to migrate has no conditions of its own.
    if stage == Stage::Before {
        return verified;
    }
    if now.bootstrapping {
        return Progress::Bootstrapping;
    }
    match (problem, verified) {
        // The condition probably explains the lost probes.
        (Some(Progress::Pending { message, hint }), Progress::PathsUnverified(paths)) => {
            let separator = if hint.is_empty() { "" } else { "; " };
            Progress::PathsUnverified(format!("{paths}; {message}{separator}{hint}"))
        }
        (Some(problem), _) => problem,
        (None, verified) if now.ready => verified,
        (None, _) => pending("it cannot start pods yet".to_owned()),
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
            configured: Takeover::Wait,
            desired: Takeover::On,
            ready: true,
            ..NodeTakeover::default()
        }
    }

    fn names(list: &[&str]) -> NodeNames {
        list.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn unresponsive_nodes_come_last() {
        let nodes =
            [node("n1", None), node("n3", Some(Stage::Before)), node("n2", Some(Stage::Over))];
        let order = |chosen: &[&str]| -> Vec<String> {
            let plan = plan_order(&nodes, &names(chosen), Takeover::On).unwrap();
            plan.into_iter().map(|node| node.name.clone()).collect()
        };
        assert_eq!(order(&[]), ["n2", "n3", "n1"]);
        assert_eq!(order(&["n3"]), ["n3"]);
    }

    #[test]
    fn only_a_node_that_has_joined_shows_that_the_cluster_exists() {
        for stage in [Stage::Over, Stage::None] {
            let joined = node("n1", Some(stage));
            assert!(is_cluster_member(&joined));
            assert!(!is_cluster_member(&NodeTakeover { bootstrapping: true, ..joined }));
        }
        assert!(!is_cluster_member(&node("n1", Some(Stage::Before))));
        assert!(!is_cluster_member(&node("n1", None)));
    }

    #[test]
    fn migration_does_not_start_if_a_selected_node_is_blocked() {
        let mut nodes = [node("n1", Some(Stage::Before)), node("n2", Some(Stage::Before))];
        nodes[1].obstacles.push("ENCRYPTION is on".into());
        let why = plan_order(&nodes, &names(&[]), Takeover::On).unwrap_err();
        assert!(why.contains("n2: ENCRYPTION is on"), "{why}");
        assert!(plan_order(&nodes, &names(&["n1"]), Takeover::On).is_ok());
        assert!(plan_order(&nodes, &names(&[]), Takeover::Undo).is_ok());
    }

    #[test]
    fn the_old_tunnels_stay_as_long_as_a_node_needs_them() {
        let mut nodes = [node("n1", Some(Stage::Over)), node("n2", Some(Stage::Before))];
        let finish = |nodes: &[NodeTakeover], chosen: &[&str]| {
            plan_order(nodes, &names(chosen), Takeover::Finish).map(|plan| plan.len())
        };
        assert!(finish(&nodes, &["n1"]).unwrap_err().ends_with(": n2"));
        nodes[1].stage = None;
        assert!(finish(&nodes, &[]).is_err(), "an unresponsive node may still need the tunnels");
        assert_eq!(finish(&nodes, &["n1"]), Ok(1), "naming the nodes overrides that");
        nodes[1].stage = Some(Stage::None);
        assert_eq!(finish(&nodes, &[]), Ok(2));
    }

    #[test]
    fn a_step_is_done_when_the_node_is_healthy_and_its_pods_respond() {
        let before = node("n1", Some(Stage::Before));
        let over = node("n1", Some(Stage::Over));
        let on = |now: &NodeTakeover| evaluate_step(&before, now, Takeover::On);
        assert_eq!(on(&over), Progress::Done, "one pod was already unresponsive before the step");
        assert!(matches!(on(&before), Progress::Pending { .. }));
        let mut lost = over.clone();
        lost.pods[0].answers = false;
        let Progress::PathsUnverified(why) = on(&lost) else { panic!("a lost pod is ignored") };
        assert!(why.contains("default/p2"), "{why}");
        let lost = NodeTakeover { stage: Some(Stage::Before), desired: Takeover::Undo, ..lost };
        assert_eq!(
            evaluate_step(&over, &lost, Takeover::Undo),
            Progress::Pending { message: why, hint: String::new() }
        );
        let mut gone = over.clone();
        gone.pods.clear();
        assert_eq!(on(&gone), Progress::Done, "pods can exit at any time");
        assert_eq!(
            on(&NodeTakeover { bootstrapping: true, ..over.clone() }),
            Progress::Bootstrapping
        );
        assert!(matches!(
            on(&NodeTakeover { ready: false, ..over.clone() }),
            Progress::Pending { .. }
        ));
        let problem = Condition::new(Health::Degraded, Reason::DataPath, "lost", "open the port");
        let unhealthy = on(&NodeTakeover { problem: Some(problem), ..over.clone() });
        assert_eq!(
            unhealthy,
            Progress::Pending { message: "lost".into(), hint: "open the port".into() }
        );
        let undone = on(&NodeTakeover { desired: Takeover::Undo, ..over });
        assert_eq!(undone, Progress::Superseded("undo"));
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
            evaluate_step(&before, &now, Takeover::On) == Progress::Done
        };
        for kind in [PathKind::Inbound, PathKind::Outbound] {
            assert!(done(vec![path(kind, true)], vec![path(kind, true)]));
            assert!(!done(vec![path(kind, true)], vec![path(kind, false)]));
            assert!(
                !done(vec![path(kind, true)], vec![]),
                "it has not reached any peer since its restart"
            );
            assert!(done(vec![path(kind, false)], vec![path(kind, false)]), "it never worked");
        }
        assert!(!done(vec![], vec![path(PathKind::Tunnel, false)]));
        assert!(done(vec![], vec![path(PathKind::Tunnel, true)]));
    }

    #[test]
    fn a_condition_does_not_hide_lost_probes() {
        let lost =
            PathProbe { peer: "n2".into(), kind: PathKind::Tunnel, address: None, answers: false };
        let problem = Condition::new(Health::Degraded, Reason::DataPath, "lost", "open the port");
        let now = NodeTakeover {
            paths: vec![lost],
            problem: Some(problem),
            ..node("n1", Some(Stage::Over))
        };
        let expected = "no answer to probes through the tunnel to n2; lost; open the port";
        assert_eq!(
            evaluate_step(&node("n1", Some(Stage::Before)), &now, Takeover::On),
            Progress::PathsUnverified(expected.into())
        );
    }

    #[test]
    fn too_few_nodes_to_bootstrap_are_rejected() {
        let listed = |name| NodeTakeover { bootstrap_quorum: 2, ..node(name, Some(Stage::Before)) };
        let mut nodes = ["n1", "n2", "n3"].map(listed);
        let why = plan_order(&nodes, &names(&["n3"]), Takeover::On).unwrap_err();
        assert!(why.ends_with("takeover n3 n1"), "{why}");
        assert!(plan_order(&nodes, &names(&["n1", "n3"]), Takeover::On).is_ok());
        assert!(
            plan_order(&nodes[..1], &names(&[]), Takeover::On).unwrap_err().contains("start the")
        );
        nodes[0].stage = Some(Stage::Over);
        assert!(plan_order(&nodes, &names(&["n3"]), Takeover::On).is_ok());
    }

    #[test]
    fn a_node_without_a_previous_cni_plugin_is_already_done() {
        let none = NodeTakeover { desired: Takeover::Wait, ..node("n1", Some(Stage::None)) };
        for desired in [Takeover::On, Takeover::Undo, Takeover::Finish] {
            assert_eq!(evaluate_step(&none, &none, desired), Progress::Done);
        }
        // This node never got a request and never migrated.
        let waiting = NodeTakeover { desired: Takeover::Wait, ..node("n1", Some(Stage::Before)) };
        assert_eq!(evaluate_step(&waiting, &waiting, Takeover::Undo), Progress::Done);
    }
}
