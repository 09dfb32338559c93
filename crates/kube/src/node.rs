//! This node's Node: what is read from it, what is written to it.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::ClusterResourceScope;
use kube::api::{Api, GetParams, Patch, PatchParams};
use kube::core::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_host::collections::CollectTree;
use weft_proto::id::ClusterId;

use super::{ApiPermission, Kube, KubeError};
use weft_host::rate_limit::alike;

/// Annotation: the agent's identity.
pub const NODE_ID: &str = "weft.io/node-id";
/// Annotation: where its mesh listens, best first.
pub const UNDERLAY: &str = "weft.io/underlay";
/// Annotation: the cluster it is a member of.
pub const CLUSTER: &str = "weft.io/cluster";
/// Annotation: the cluster it is to join, or to stay in, by the operator's word. No agent writes
/// it: what agents wrote comes back with a backup of the API server, and means nothing then.
pub const JOIN: &str = "weft.io/join";
/// Type of the condition that keeps new pods away while it is true, and evicts none.
const NETWORK: &str = "NetworkUnavailable";
/// Our reason for its being false.
const UP: &str = "WeftIsUp";
/// That of an agent for its being true: it lives, and no pod can start.
const UNREADY: &str = "WeftIsNotReady";
/// That of other nodes' agents: this one's is missing.
pub const DOWN: &str = "WeftIsDown";

/// As much of a Node as is used: one of 33 KB becomes one of less than 1 KB.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Node {
    /// Metadata.
    #[serde(default)]
    pub metadata: ObjectMeta,
    /// Status.
    #[serde(default)]
    pub status: Status,
}

/// See [`Node`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// Addresses by type.
    #[serde(default)]
    pub addresses: Vec<Address>,
    /// Conditions by type.
    #[serde(default)]
    pub conditions: Vec<Condition>,
}

/// `InternalIP`, `Hostname`, ….
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Address {
    /// Which kind.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// Its text.
    #[serde(default)]
    pub address: String,
}

/// See the field's standard words.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Condition {
    /// Which.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// `True`, `False`, `Unknown`.
    #[serde(default)]
    pub status: String,
    /// Why.
    #[serde(default)]
    pub reason: String,
    /// The same, for people.
    #[serde(default)]
    pub message: String,
    /// Since when it has this status, in RFC 3339.
    #[serde(rename = "lastTransitionTime", default)]
    pub since: Option<String>,
}

/// What an agent says of the network in the condition of its own Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Network {
    /// Nothing: what is there stays.
    Unsaid,
    /// Pods can start.
    Up,
    /// None could start for long, for this reason.
    Down(String),
}

impl kube::Resource for Node {
    type DynamicType = ();
    type Scope = ClusterResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        "Node".into()
    }

    fn group((): &()) -> Cow<'_, str> {
        "".into()
    }

    fn version((): &()) -> Cow<'_, str> {
        "v1".into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        "nodes".into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

impl Node {
    /// Its InternalIPs, in the server's order.
    pub fn internal(&self) -> Vec<IpAddr> {
        let internal = self.status.addresses.iter().filter(|a| a.kind == "InternalIP");
        internal.filter_map(|a| a.address.parse().ok()).collect()
    }

    /// The cluster that it is to be in: see [`JOIN`].
    pub fn told_to_join(&self) -> Option<ClusterId> {
        self.metadata.annotations.as_ref()?.get(JOIN)?.parse().ok()
    }

    /// What it says of its network, if anything.
    pub fn network(&self) -> Option<&Condition> {
        self.state(NETWORK)
    }

    /// The condition of this type.
    pub fn state(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// The reason of a program that is not weft, if that says that there is no network.
    pub fn denies_network(&self) -> Option<&str> {
        let there = self.network().filter(|there| there.status == "True")?;
        Some(there.reason.as_str()).filter(|reason| ![UNREADY, DOWN].contains(reason))
    }

    /// Others have said that this node's agent is missing.
    pub fn was_missed(&self) -> bool {
        self.network().is_some_and(|there| there.status == "True" && there.reason == DOWN)
    }

    /// A patch of `nodes/status` that makes annotations and condition what they should be; `None` if
    /// they are. `now` is in RFC 3339.
    pub fn patch(
        &self,
        notes: &BTreeMap<&'static str, String>,
        network: &Network,
        now: &str,
    ) -> Option<Value> {
        let have = self.metadata.annotations.as_ref();
        let has = |key: &str| have.and_then(|have| have.get(key));
        let news: BTreeMap<_, _> =
            notes.iter().filter(|(key, value)| has(key) != Some(*value)).collect_tree();
        let mut patch = json!({});
        if !news.is_empty() {
            patch["metadata"] = json!({ "annotations": news });
        }
        if let Some(condition) = self.change(network, now) {
            patch["status"] = json!({ "conditions": [condition] });
        }
        (patch != json!({})).then_some(patch)
    }

    /// What of the condition has to change.
    fn change(&self, network: &Network, now: &str) -> Option<Value> {
        let there = self.network();
        let is = |status: &str| there.is_some_and(|there| there.status == status);
        match network {
            Network::Unsaid => None,
            Network::Up if is("False") => None,
            Network::Up => Some(entry("False", UP, "weft serves pods on this node", Some(now))),
            Network::Down(why) => {
                let message = format!("weft can start no pods on this node: {why}");
                let told = |there: &Condition| {
                    there.reason == UNREADY && alike(&there.message, &message)
                        || ![UNREADY, DOWN].contains(&there.reason.as_str())
                };
                if is("True") && there.is_some_and(told) {
                    return None;
                }
                let since = Some(now).filter(|_| !is("True"));
                Some(entry("True", UNREADY, &message, since))
            }
        }
    }

    /// The status of a patch that deletes the condition, if weft has written it.
    pub fn unmarked(&self) -> Option<Value> {
        self.network().filter(|there| [UP, UNREADY, DOWN].contains(&there.reason.as_str()))?;
        Some(json!({ "conditions": [{ "$patch": "delete", "type": NETWORK }] }))
    }

    /// A patch of `nodes/status` by which another node's agent says that this one's is missing. It is
    /// refused if the Node has changed since it was read.
    pub(crate) fn mark_down(&self, message: &str, now: &str) -> Value {
        json!({
            "metadata": { "resourceVersion": self.metadata.resource_version },
            "status": { "conditions": [entry("True", DOWN, message, Some(now))] },
        })
    }
}

/// `since`: from when on it has this status, if that is new.
fn entry(status: &str, reason: &str, message: &str, since: Option<&str>) -> Value {
    let mut condition =
        json!({ "type": NETWORK, "status": status, "reason": reason, "message": message });
    if let Some(since) = since {
        condition["lastHeartbeatTime"] = json!(since);
        condition["lastTransitionTime"] = json!(since);
    }
    condition
}

const GET: ApiPermission = ApiPermission::cluster("get", "nodes");
const PATCH: ApiPermission = ApiPermission::cluster("patch", "nodes/status");

impl Kube {
    /// This node's Node; `None` if it has none. From the server's cache: it is
    /// looked at again and again.
    pub async fn own_node(&self) -> Result<Option<Node>, KubeError> {
        self.node(self.node_name()).await
    }

    /// The Node of this name, in the same way.
    pub async fn node(&self, name: &str) -> Result<Option<Node>, KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        let any = GetParams::any();
        match self.ask(GET, nodes.get_with(name, &any)).await {
            Ok(node) => Ok(Some(node)),
            Err(KubeError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The Node of this name as it is now.
    pub(crate) async fn node_now(&self, name: &str) -> Result<Option<Node>, KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        match self.ask(GET, nodes.get(name)).await {
            Ok(node) => Ok(Some(node)),
            Err(KubeError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// True if there is a Node of this name now, by the latest word.
    pub async fn node_exists(&self, name: &str) -> Result<bool, KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        match self.ask(GET, nodes.get_metadata(name)).await {
            Ok(_) => Ok(true),
            Err(KubeError::NotFound(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Writes a patch made by [`Node::patch`].
    pub async fn patch_own_node(&self, patch: &Value) -> Result<(), KubeError> {
        self.patch_node(self.node_name(), patch).await
    }

    /// Writes a patch of the status of any Node.
    pub(crate) async fn patch_node(&self, name: &str, patch: &Value) -> Result<(), KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        let params = PatchParams::default();
        let patch = Patch::Strategic(patch);
        self.ask(PATCH, nodes.patch_status(name, &params, &patch)).await.map(|_| ())
    }
}

/// This moment as the API writes it, in whole seconds.
pub fn now() -> String {
    let now = jiff::Timestamp::now();
    jiff::Timestamp::from_second(now.as_second()).unwrap_or(now).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(text: &str) -> Node {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn unknown_fields_and_missing_ones_do_not_matter() {
        let found = node(
            r#"{"apiVersion":"v1","kind":"Node","metadata":{"name":"n1","uid":"u"},"spec":{"x":1},
            "status":{"addresses":[{"type":"Hostname","address":"n1"},{"type":"InternalIP",
            "address":"10.0.0.1"},{"type":"InternalIP","address":"fd00::1"},{"type":"InternalIP",
            "address":"?"}],"images":[{"names":["a"]}]}}"#,
        );
        assert_eq!(
            found.internal(),
            ["10.0.0.1".parse::<IpAddr>().unwrap(), "fd00::1".parse().unwrap()]
        );
        assert!(node(r#"{"metadata":{"name":"n1"}}"#).internal().is_empty());
    }

    #[test]
    fn only_what_differs_is_patched() {
        let notes = BTreeMap::from([(NODE_ID, "aa".to_owned()), (UNDERLAY, "10.0.0.1".to_owned())]);
        let fresh = node(r#"{"metadata":{"name":"n1"}}"#);
        let patch = fresh.patch(&notes, &Network::Unsaid, "t").unwrap();
        assert_eq!(patch["metadata"]["annotations"][UNDERLAY], "10.0.0.1");
        assert_eq!(patch.get("status"), None);
        let patch = fresh.patch(&notes, &Network::Up, "t").unwrap();
        assert_eq!(patch["status"]["conditions"][0]["reason"], UP);
        let told = node(
            r#"{"metadata":{"annotations":{"weft.io/node-id":"aa","weft.io/underlay":"10.0.0.1",
            "x":"y"}},"status":{"conditions":[{"type":"Ready","status":"True"},
            {"type":"NetworkUnavailable","status":"False","reason":"Other"}]}}"#,
        );
        assert_eq!(told.patch(&notes, &Network::Up, "t"), None);
        assert_eq!(told.patch(&notes, &Network::Unsaid, "t"), None);
    }

    fn said(status: &str, reason: &str, message: &str) -> Node {
        let condition = entry(status, reason, message, Some("before"));
        serde_json::from_value(json!({ "status": { "conditions": [condition] } })).unwrap()
    }

    /// What the patch changes of the condition: status, reason, and since when.
    fn change(there: &Node, network: &Network) -> Option<[Value; 3]> {
        let mut patch = there.patch(&BTreeMap::new(), network, "now")?;
        let condition = patch["status"]["conditions"][0].take();
        Some(["status", "reason", "lastTransitionTime"].map(|field| condition[field].clone()))
    }

    #[test]
    fn whoever_said_that_there_is_no_network_is_corrected_once_there_is() {
        for reason in ["NoRouteCreated", DOWN, UNREADY] {
            let there = said("True", reason, "m");
            assert_eq!(change(&there, &Network::Up).unwrap(), ["False", UP, "now"]);
            assert_eq!(change(&there, &Network::Unsaid), None);
            assert_eq!(there.was_missed(), reason == DOWN);
            assert_eq!(there.unmarked().is_some(), reason != "NoRouteCreated");
            assert_eq!(there.denies_network().is_some(), reason == "NoRouteCreated");
        }
    }

    #[test]
    fn cleanup_deletes_only_the_condition_that_weft_has_written() {
        assert!(said("False", UP, "m").unmarked().is_some());
        assert!(said("False", "CalicoIsUp", "m").unmarked().is_none());
    }

    #[test]
    fn a_node_that_can_start_no_pods_says_why() {
        let down = Network::Down("no peer answers for 5s".to_owned());
        assert_eq!(change(&said("False", UP, "m"), &down).unwrap(), ["True", UNREADY, "now"]);
        // Missed before: it is back, and there is another reason now.
        let still = [json!("True"), json!(UNREADY), Value::Null];
        assert_eq!(change(&said("True", DOWN, "m"), &down).unwrap(), still);
        assert_eq!(change(&said("True", "NoRouteCreated", "m"), &down), None);
        let told = "weft can start no pods on this node: no peer answers for 90s";
        assert_eq!(change(&said("True", UNREADY, told), &down), None);
        assert_eq!(change(&said("True", UNREADY, "disk full"), &down).unwrap(), still);
    }

    #[test]
    fn a_mark_is_based_on_what_was_read() {
        let read = node(r#"{"metadata":{"name":"n1","resourceVersion":"7"}}"#);
        let patch = read.mark_down("its agent is missing", "now");
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        assert_eq!(patch["status"]["conditions"][0]["status"], "True");
    }

    #[test]
    fn times_are_as_the_api_writes_them() {
        let now = now();
        assert!(now.len() == 20 && now.ends_with('Z') && now.contains('T'), "{now}");
    }
}
