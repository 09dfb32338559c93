//! Agents that are missing, and who of the others says so where Kubernetes looks.
//!
//! Pods that run need no agent. So a kubelet whose agent is away goes on calling its Node ready
//! (STATUS of the plugin), and nobody is evicted. But no new pod can start there. Another member
//! says so: it sets the Node's condition `NetworkUnavailable`, by which Kubernetes keeps new pods
//! away, and evicts none. The agent itself takes that back as soon as it is ready (`node.rs`).
//!
//! All members see the same silence, and one of them is enough. Whose turn it is follows from the
//! ids of those that live, so that they need no leader for it. If that one does nothing, since it
//! does not reach the API server or is of an older version, it is the next one's turn a minute later.
//!
//! Everything up to [`Kube`] is pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::{Duration, Instant};

use k8s_openapi::jiff::Timestamp;
use kube::core::params::ListParams;
use kube::core::{ObjectList, Request};
use serde::Deserialize;
use weft_proto::id::NodeId;

use super::events::Emitter;
use super::node::{Condition, DOWN, NODE_ID, Node, now};
use super::{ApiPermission, Kube, KubeError, pace};
use crate::event_queue::QueuedEvent;

/// The label by which an operator stops an agent, and its value.
const SWITCH: (&str, &str) = ("weft.io/agent", "off");
/// Pods of agents have this label, in the agent's namespace.
const PODS: &str = "name=weft";
/// So many members have a turn.
const TURNS: usize = 5;
/// So many Nodes are looked at in a row, if the agents of a whole room are missing.
const AT_ONCE: usize = 16;
/// An Event that waits for its turn keeps no other Node waiting for longer.
const TELL: Duration = Duration::from_secs(5);

/// How long things last.
#[derive(Debug, Clone, Copy)]
pub struct Times {
    /// An agent is missing after so long a silence. Restarts are over by then.
    pub silence: Duration,
    /// From one member's turn to the next one's.
    pub turn: Duration,
    /// A Node whose agent goes on being missing is looked at again after so long.
    pub again: Duration,
}

impl Default for Times {
    fn default() -> Self {
        Self {
            silence: Duration::from_secs(120),
            turn: Duration::from_secs(60),
            again: Duration::from_secs(300),
        }
    }
}

/// The members of the cluster, as one of them hears them.
#[derive(Debug, Clone, Default)]
pub struct Members {
    /// Those that answer, this one included.
    pub living: BTreeSet<NodeId>,
    /// Those that do not, by name.
    pub silent: BTreeMap<NodeId, String>,
}

impl Members {
    /// Where most are silent, it may be this node that is cut off.
    fn hears_half(&self) -> bool {
        self.living.len() >= self.silent.len()
    }

    /// How many living members have their turn before `me` when this one is missing; `None` if there
    /// are too many. The members are a ring, in which those come first that follow the missing one.
    /// So the work is spread when many are missing.
    fn place(&self, me: NodeId, missing: NodeId) -> Option<u32> {
        let after = self.living.range((Bound::Excluded(missing), Bound::Unbounded));
        let ring = after.chain(self.living.range(..missing)).take(TURNS);
        (0..).zip(ring).find(|(_, node)| **node == me).map(|(place, _)| place)
    }
}

/// A member whose Node is to be looked at.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PendingCheck {
    member: NodeId,
    name: String,
    silent_for: Duration,
    /// An Event is due as well, also if the Node says it already.
    tells: bool,
    /// Half of the members are heard at least.
    sure: bool,
}

#[derive(Debug)]
struct Silence {
    since: Instant,
    looked: Option<Instant>,
    told: Option<Instant>,
}

/// What one member remembers of the silence of others.
#[derive(Debug)]
struct Missing {
    me: NodeId,
    times: Times,
    silent: BTreeMap<NodeId, Silence>,
}

impl Missing {
    fn new(me: NodeId, times: Times) -> Self {
        Self { me, times, silent: BTreeMap::new() }
    }

    /// Whose Nodes this member has to look at now. An Event is told anew after `event`.
    fn due(&mut self, members: &Members, event: Duration, now: Instant) -> Vec<PendingCheck> {
        self.silent.retain(|node, _| members.silent.contains_key(node));
        let mut due = Vec::new();
        for (member, name) in &members.silent {
            let silence = self.silent.entry(*member).or_insert(Silence {
                since: now,
                looked: None,
                told: None,
            });
            let silent_for = now.saturating_duration_since(silence.since);
            let rests = |at: Instant| now.saturating_duration_since(at) < self.times.again;
            if silent_for < self.times.silence || silence.looked.is_some_and(rests) {
                continue;
            }
            let Some(place) = members.place(self.me, *member) else { continue };
            if silent_for >= self.times.silence + self.times.turn * place {
                let recent = |at: Instant| now.saturating_duration_since(at) < event;
                let tells = place == 0 && !silence.told.is_some_and(recent);
                let (name, sure) = (name.clone(), members.hears_half());
                due.push(PendingCheck { member: *member, name, silent_for, tells, sure });
            }
        }
        due.truncate(AT_ONCE);
        due
    }

    /// That Node was looked at; `told`: there is an Event.
    fn checked(&mut self, member: NodeId, told: bool, now: Instant) {
        if let Some(silence) = self.silent.get_mut(&member) {
            silence.looked = Some(now);
            silence.told = if told { Some(now) } else { silence.told };
        }
    }
}

/// What a Node says of its missing agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// There is nothing to say.
    Well,
    /// New pods still come.
    Open,
    /// Somebody has said so already.
    Marked,
}

/// Looks at the Node of a member whose agent fell silent at this moment. There is nothing to say
///
/// - if the Node is not that member's, or not weft's any more;
/// - if its kubelet does not call it ready: then Kubernetes keeps pods away already, and looks
///   after those of a dead machine;
/// - if somebody has said since then that there is a network: the agent itself, which only the mesh
///   does not hear, or another network that has taken weft's place;
/// - if another program says that there is none.
fn assess(node: &Node, member: NodeId, silent_since: Timestamp) -> Finding {
    let notes = node.metadata.annotations.as_ref();
    let is_its_own = notes.and_then(|notes| notes.get(NODE_ID)) == Some(&member.to_string());
    let is_ready = node.state("Ready").is_some_and(|ready| ready.status == "True");
    if !is_its_own || !is_ready {
        return Finding::Well;
    }
    let since = |there: &Condition| there.since.as_ref()?.parse::<Timestamp>().ok();
    match node.network() {
        Some(there) if there.status == "True" => {
            if there.reason == DOWN {
                Finding::Marked
            } else {
                Finding::Well
            }
        }
        Some(there) if since(there).is_some_and(|since| since > silent_since) => Finding::Well,
        _ => Finding::Open,
    }
}

/// An operator has stopped this node's agent.
fn is_switched_off(node: &Node) -> bool {
    let labels = node.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(SWITCH.0)).is_some_and(|value| value == SWITCH.1)
}

/// What is said of a missing agent, and what to do about it.
fn words(node: &Node, name: &str, namespace: &str) -> (String, String) {
    let (label, value) = SWITCH;
    let (what, hint) = if is_switched_off(node) {
        (
            format!("was stopped by the label {label}={value}"),
            format!("`kubectl label node {name} {label}-` starts it again"),
        )
    } else {
        (
            "does not answer".to_owned(),
            format!(
                "`kubectl -n {namespace} get pods -l {PODS} -o wide --field-selector \
                 spec.nodeName={name}` shows its pod, and what that waits for"
            ),
        )
    };
    let keeps = "pods that run here keep their network, but new ones cannot start";
    (format!("weft's agent on this node {what}: {keeps}"), hint)
}

/// As much of a pod as is read.
#[derive(Debug, Clone, Default, Deserialize)]
struct Pod {
    #[serde(default)]
    status: Status,
}

#[derive(Debug, Clone, Default, Deserialize)]
struct Status {
    conditions: Option<Vec<Condition>>,
}

impl Pod {
    fn is_ready(&self) -> bool {
        let mut conditions = self.status.conditions.iter().flatten();
        conditions.any(|condition| condition.kind == "Ready" && condition.status == "True")
    }
}

const LIST: ApiPermission = ApiPermission::cluster("list", "pods");

impl Kube {
    /// Whether the kubelet of this node finds its agent ready; `None` if that runs in no pod, or the
    /// server does not tell.
    async fn is_agent_ready(&self, node: &str) -> Option<bool> {
        let pods = Request::new(format!("/api/v1/namespaces/{}/pods", self.namespace()));
        let which = ListParams::default().labels(PODS).fields(&format!("spec.nodeName={node}"));
        let found = async {
            let request = pods.list(&which).map_err(kube::Error::BuildRequest)?;
            self.client().request::<ObjectList<Pod>>(request).await
        };
        let found = self.request_optional(LIST, found).await?.items;
        (!found.is_empty()).then(|| found.iter().any(Pod::is_ready))
    }

    /// Looks at the Node of a missing agent, and says there what is to be said. True if there is an
    /// Event.
    async fn check_node(&self, events: &Emitter, due: &PendingCheck) -> Result<bool, KubeError> {
        let Some(node) = self.node_now(&due.name).await? else { return Ok(false) };
        let silent_since = Timestamp::now().checked_sub(due.silent_for);
        let finding = assess(&node, due.member, silent_since.unwrap_or(Timestamp::MIN));
        let (message, hint) = words(&node, &due.name, self.namespace());
        match finding {
            Finding::Well => return Ok(false),
            Finding::Marked if !due.tells => return Ok(false),
            Finding::Marked => {}
            Finding::Open => {
                let missing = match self.is_agent_ready(&due.name).await {
                    // It is only the mesh that does not hear it.
                    Some(ready) => !ready,
                    None => due.sure || is_switched_off(&node),
                };
                if !missing {
                    return Ok(false);
                }
                self.patch_node(&due.name, &node.mark_down(&message, &now())).await?;
                tracing::warn!(
                    node = due.name,
                    "its agent is missing: new pods are kept away from it"
                );
            }
        }
        let note = format!("{message}. Do: {hint}");
        let event = QueuedEvent { reason: DOWN.to_owned(), warning: true, note };
        let about = Emitter::node(&due.name);
        let told = tokio::time::timeout(TELL, events.emit(&about, &event)).await;
        Ok(told.is_ok_and(|told| told.is_ok()))
    }
}

/// Looks after the Nodes of missing agents for ever. `members` are those that are heard now; none
/// where this node cannot tell, or must not.
pub async fn watch(
    kube: &Kube,
    events: &Emitter,
    me: NodeId,
    times: Times,
    members: impl Fn() -> Option<Members> + Send,
) {
    let mut missing = Missing::new(me, times);
    let mut failures = 0;
    loop {
        let pause = match failures {
            0 => times.turn / 12,
            _ => pace::after_failures(failures, rand::random()).max(kube.rest()),
        };
        tokio::time::sleep(pause).await;
        let heard = members().unwrap_or_default();
        for due in missing.due(&heard, events.again(), Instant::now()) {
            // The Nodes before it took their time.
            if members().is_none_or(|heard| !heard.silent.contains_key(&due.member)) {
                continue;
            }
            match kube.check_node(events, &due).await {
                Err(error) if error.is_away() => {
                    failures += 1;
                    break;
                }
                // Its kubelet writes to it every few seconds, or the agent itself was faster: the
                // next look tells, and does not wait.
                Err(KubeError::Conflict(_)) => failures = 0,
                looked => {
                    failures = 0;
                    // A right that is missing is told by its own condition.
                    missing.checked(due.member, looked == Ok(true), Instant::now());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::event_queue::AGAIN;

    const TIMES: Times = Times {
        silence: Duration::from_secs(120),
        turn: Duration::from_secs(60),
        again: Duration::from_secs(300),
    };

    fn id(n: u8) -> NodeId {
        NodeId([n; 16])
    }

    fn members(living: &[u8], silent: &[u8]) -> Members {
        Members {
            living: living.iter().map(|n| id(*n)).collect(),
            silent: silent.iter().map(|n| (id(*n), format!("n{n}"))).collect(),
        }
    }

    #[test]
    fn one_member_after_the_other_has_its_turn() {
        let all = members(&[1, 2, 4], &[3]);
        let start = Instant::now();
        let mut first_looks = Vec::new();
        for me in [1, 2, 4] {
            let mut missing = Missing::new(id(me), TIMES);
            let due =
                |s: &u64| !missing.due(&all, AGAIN, start + Duration::from_secs(*s)).is_empty();
            first_looks.push((me, (0..).find(due).unwrap()));
        }
        assert_eq!(first_looks, [(1, 180), (2, 240), (4, 120)]);
    }

    #[test]
    fn a_cluster_of_two_needs_no_majority() {
        let start = Instant::now();
        let mut missing = Missing::new(id(1), TIMES);
        let all = members(&[1], &[2]);
        assert!(missing.due(&all, AGAIN, start).is_empty());
        let due = missing.due(&all, AGAIN, start + TIMES.silence);
        assert_eq!(due.len(), 1);
        assert!(due[0].name == "n2" && due[0].sure && due[0].tells);
        // It was back in between.
        missing.due(&members(&[1, 2], &[]), AGAIN, start + TIMES.silence);
        assert!(missing.due(&all, AGAIN, start + TIMES.silence).is_empty());
    }

    #[test]
    fn a_node_is_looked_at_now_and_then_and_its_events_do_not_vanish() {
        let start = Instant::now();
        let mut missing = Missing::new(id(1), TIMES);
        let all = members(&[1, 3], &[2]);
        // The third has its turn first, and its Events.
        let mut other = Missing::new(id(3), TIMES);
        let (mut looks, mut told) = (0, vec![0]);
        for s in (0..86_400).step_by(5) {
            let now = start + Duration::from_secs(s);
            for due in missing.due(&all, AGAIN, now) {
                assert!(!due.tells);
                missing.checked(due.member, false, now);
                looks += 1;
            }
            for due in other.due(&all, AGAIN, now) {
                told.extend(due.tells.then_some(s));
                other.checked(due.member, due.tells, now);
            }
        }
        assert!((280..=288).contains(&looks), "{looks}");
        assert!(told.windows(2).all(|pair| pair[1] - pair[0] <= 3600), "{told:?}");
    }

    /// The power of a whole hall has failed.
    #[test]
    fn many_missing_agents_are_shared_among_the_living() {
        let (living, silent): (Vec<u8>, Vec<u8>) = (0..=255).partition(|n| n % 4 == 0);
        let all = members(&living, &silent);
        let start = Instant::now();
        let mut sum = 0;
        for me in &living {
            let mut missing = Missing::new(id(*me), TIMES);
            missing.due(&all, AGAIN, start);
            let due = missing.due(&all, AGAIN, start + TIMES.silence).len();
            assert!(due <= AT_ONCE);
            sum += due;
        }
        assert_eq!(sum, silent.len(), "each of them once");
    }

    fn node(conditions: &[(&str, &str, &str, &str)]) -> Node {
        let condition = |(kind, status, reason, since): &(&str, &str, &str, &str)| json!({"type": kind, "status": status, "reason": reason, "lastTransitionTime": since});
        let conditions: Vec<Value> = conditions.iter().map(condition).collect();
        let notes = json!({ NODE_ID: id(3).to_string() });
        let node =
            json!({"metadata": {"annotations": notes}, "status": {"conditions": conditions}});
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn only_a_node_that_still_gets_pods_is_marked() {
        const EARLY: &str = "2026-01-01T10:00:00Z";
        const LATE: &str = "2026-01-01T12:30:00Z";
        let silent_since = "2026-01-01T12:00:00Z".parse().unwrap();
        let found = |conditions: &[_]| assess(&node(conditions), id(3), silent_since);
        let ready = ("Ready", "True", "KubeletReady", EARLY);
        let network = |status, reason, since| ("NetworkUnavailable", status, reason, since);
        assert_eq!(found(&[ready]), Finding::Open);
        assert_eq!(found(&[ready, network("False", "WeftIsUp", EARLY)]), Finding::Open);
        // As of the network that was there before weft.
        assert_eq!(found(&[ready, network("False", "CalicoIsUp", EARLY)]), Finding::Open);
        assert_eq!(found(&[ready, network("True", DOWN, LATE)]), Finding::Marked);
        for (why, conditions) in [
            ("it lives", [ready, network("False", "WeftIsUp", LATE)]),
            ("another network is there", [ready, network("False", "CiliumIsUp", LATE)]),
            ("it says so itself", [ready, network("True", "WeftIsNotReady", EARLY)]),
            ("so does a cloud", [ready, network("True", "NoRouteCreated", EARLY)]),
            ("its kubelet says so", [("Ready", "False", "x", EARLY), network("False", "", EARLY)]),
            ("the machine is off", [("Ready", "Unknown", "x", LATE), network("False", "", EARLY)]),
        ] {
            assert_eq!(found(&conditions), Finding::Well, "{why}");
        }
        assert_eq!(assess(&node(&[ready]), id(4), silent_since), Finding::Well, "another machine");
        assert_eq!(assess(&Node::default(), id(3), silent_since), Finding::Well, "cleaned up");
    }

    #[test]
    fn whoever_stopped_the_agent_is_told_how_to_start_it() {
        let mut node = node(&[]);
        let (message, hint) = words(&node, "n3", "kube-system");
        assert!(message.contains("does not answer: pods that run here keep their network"));
        assert!(hint.contains("`kubectl -n kube-system get pods -l name=weft -o wide"), "{hint}");
        node.metadata.labels = Some([("weft.io/agent".to_owned(), "off".to_owned())].into());
        let (message, hint) = words(&node, "n3", "kube-system");
        assert!(message.contains("was stopped by the label weft.io/agent=off"), "{message}");
        assert!(hint.starts_with("`kubectl label node n3 weft.io/agent-`"), "{hint}");
    }

    #[test]
    fn a_pod_is_ready_if_its_kubelet_says_so() {
        let pod = |status: Value| {
            serde_json::from_value::<Pod>(json!({ "status": status })).unwrap().is_ready()
        };
        assert!(pod(json!({"conditions": [{"type": "Ready", "status": "True"}]})));
        assert!(!pod(json!({"conditions": [{"type": "Ready", "status": "False"}]})));
        assert!(!pod(json!({"conditions": null})) && !pod(json!({})));
    }
}
