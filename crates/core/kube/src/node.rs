//! Reads and patches Node objects, mainly this node's own.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use k8s_openapi::ClusterResourceScope;
use k8s_openapi::api::core::v1::NodeDaemonEndpoints;
use kube::api::{Api, GetParams, Patch, PatchParams};
use kube::core::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use weft_proto::block_record::BlockRecord;
use weft_proto::id::{ClusterId, NodeId};

use super::{ApiPermission, Kube, KubeError};
use weft_host::rate_limit::is_same_message;

/// Annotation that holds the agent's node ID.
pub const NODE_ID: &str = "weft.io/node-id";
/// Annotation that lists the agent's mesh addresses, in order of preference.
pub const UNDERLAY: &str = "weft.io/underlay";
/// Annotation that holds the ID of the cluster that the agent is a member of.
pub const CLUSTER: &str = "weft.io/cluster";
/// Annotation that holds the agent's [`BlockRecord`].
pub const BLOCKS: &str = "weft.io/blocks";
/// Annotation with which the operator selects the cluster that the node should join or stay in.
/// Agents never write it, because a value written by an agent would be meaningless after the API
/// server is restored from a backup.
pub const JOIN: &str = "weft.io/join";
/// The Node condition that, while true, keeps new pods away without evicting any.
const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
/// Reason of the `NetworkUnavailable` condition when an agent sets it to false.
const REASON_UP: &str = "WeftIsUp";
/// `NetworkUnavailable` reason that an agent sets on its own Node when it is running but pods
/// cannot start.
const REASON_NOT_READY: &str = "WeftIsNotReady";
/// `NetworkUnavailable` reason that other nodes' agents set when this node's agent is missing.
pub const REASON_DOWN: &str = "WeftIsDown";

/// The fields of a Node that weft uses. This reduces a 33 KB object to less than 1 KB.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Node {
    /// Standard object metadata.
    #[serde(default)]
    pub metadata: ObjectMeta,
    /// The Node's status.
    #[serde(default)]
    pub status: Status,
}

/// The status fields of a [`Node`] that weft uses.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Status {
    /// The Node's addresses.
    #[serde(default)]
    pub addresses: Vec<Address>,
    /// The Node's conditions.
    #[serde(default)]
    pub conditions: Vec<Condition>,
    /// The ports of the node's daemons.
    #[serde(default, rename = "daemonEndpoints")]
    pub daemon_endpoints: Option<NodeDaemonEndpoints>,
}

/// An entry in a Node's `status.addresses`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Address {
    /// Address type, such as `InternalIP` or `Hostname`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// The IP address or host name.
    #[serde(default)]
    pub address: String,
}

/// A Kubernetes status condition, with the standard fields.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Condition {
    /// Condition type, such as `Ready`.
    #[serde(rename = "type", default)]
    pub kind: String,
    /// `True`, `False` or `Unknown`.
    #[serde(default)]
    pub status: String,
    /// Machine-readable reason.
    #[serde(default)]
    pub reason: String,
    /// Human-readable explanation.
    #[serde(default)]
    pub message: String,
    /// When the status last changed, in RFC 3339 format.
    #[serde(rename = "lastTransitionTime", default)]
    pub since: Option<String>,
}

/// What an agent reports in the `NetworkUnavailable` condition of its own Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkReport {
    /// Leave the condition as it is.
    Unchanged,
    /// Pods can start.
    Up,
    /// Pods have been unable to start for a long time, for this reason.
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
    /// Returns the Node's InternalIPs, in the server's order.
    pub fn internal_ips(&self) -> Vec<IpAddr> {
        let internal = self.status.addresses.iter().filter(|a| a.kind == "InternalIP");
        internal.filter_map(|a| a.address.parse().ok()).collect()
    }

    fn kubelet_port(&self) -> Option<u16> {
        let port = self.status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
        u16::try_from(port).ok().filter(|port| *port != 0)
    }

    /// Returns the ID of the agent that has last annotated the Node.
    pub fn agent_id(&self) -> Option<NodeId> {
        agent_id(&self.metadata)
    }

    /// Returns the blocks that an agent has recorded on the Node.
    pub fn block_record(&self) -> Option<BlockRecord> {
        block_record(&self.metadata)
    }

    /// Returns true if the Node's `Ready` condition is true.
    pub fn is_ready(&self) -> bool {
        self.condition("Ready").is_some_and(|ready| ready.status == "True")
    }

    /// Returns the cluster that the operator wants this node to be in: see [`JOIN`].
    pub fn requested_cluster(&self) -> Option<ClusterId> {
        self.metadata.annotations.as_ref()?.get(JOIN)?.parse().ok()
    }

    /// Returns the `NetworkUnavailable` condition, if present.
    pub fn network_condition(&self) -> Option<&Condition> {
        self.condition(NETWORK_UNAVAILABLE)
    }

    /// Returns the condition of this type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Returns the reason of the `NetworkUnavailable` condition if software other than weft reports
    /// the network as unavailable.
    pub fn foreign_unavailable_reason(&self) -> Option<&str> {
        let current = self.network_condition().filter(|current| current.status == "True")?;
        Some(current.reason.as_str())
            .filter(|reason| ![REASON_NOT_READY, REASON_DOWN].contains(reason))
    }

    /// Returns true if another agent has marked this node's agent as missing.
    pub fn is_marked_down(&self) -> bool {
        self.network_condition()
            .is_some_and(|current| current.status == "True" && current.reason == REASON_DOWN)
    }

    /// Returns a `nodes/status` patch that brings the annotations and the `NetworkUnavailable`
    /// condition to their desired state, or `None` if they already match. `now` is in RFC 3339
    /// format.
    pub fn patch(
        &self,
        annotations: &BTreeMap<&'static str, String>,
        network: &NetworkReport,
        now: &str,
    ) -> Option<Value> {
        let existing = self.metadata.annotations.as_ref();
        let has = |key: &str| existing.and_then(|existing| existing.get(key));
        let changed: BTreeMap<_, _> =
            annotations.iter().filter(|(key, value)| has(key) != Some(*value)).collect();
        let mut patch = json!({});
        if !changed.is_empty() {
            patch["metadata"] = json!({ "annotations": changed });
        }
        if let Some(condition) = self.condition_update(network, now) {
            patch["status"] = json!({ "conditions": [condition] });
        }
        (patch != json!({})).then_some(patch)
    }

    /// Returns the new `NetworkUnavailable` condition, if it needs to change.
    fn condition_update(&self, network: &NetworkReport, now: &str) -> Option<Value> {
        let current = self.network_condition();
        let is = |status: &str| current.is_some_and(|current| current.status == status);
        match network {
            NetworkReport::Unchanged => None,
            NetworkReport::Up if is("False") => None,
            NetworkReport::Up => {
                Some(condition_json("False", REASON_UP, "weft serves pods on this node", Some(now)))
            }
            NetworkReport::Down(why) => {
                let message = format!("weft cannot start pods on this node: {why}");
                let already_reported = |current: &Condition| {
                    current.reason == REASON_NOT_READY
                        && is_same_message(&current.message, &message)
                        || ![REASON_NOT_READY, REASON_DOWN].contains(&current.reason.as_str())
                };
                if is("True") && current.is_some_and(already_reported) {
                    return None;
                }
                let since = (!is("True")).then_some(now);
                Some(condition_json("True", REASON_NOT_READY, &message, since))
            }
        }
    }

    /// Returns the `status` part of a patch that deletes the `NetworkUnavailable` condition, if
    /// weft wrote it.
    pub fn delete_condition_patch(&self) -> Option<Value> {
        self.network_condition().filter(|current| {
            [REASON_UP, REASON_NOT_READY, REASON_DOWN].contains(&current.reason.as_str())
        })?;
        Some(json!({ "conditions": [{ "$patch": "delete", "type": NETWORK_UNAVAILABLE }] }))
    }

    /// Returns a `nodes/status` patch with which another node's agent marks this Node's agent as
    /// missing. The server rejects it if the Node has changed since it was read.
    pub(crate) fn mark_down(&self, message: &str, now: &str) -> Value {
        json!({
            "metadata": { "resourceVersion": self.metadata.resource_version },
            "status": { "conditions": [condition_json("True", REASON_DOWN, message, Some(now))] },
        })
    }
}

/// Builds a `NetworkUnavailable` condition. `since` is the transition time, if the status changes.
fn condition_json(status: &str, reason: &str, message: &str, since: Option<&str>) -> Value {
    let mut condition = json!({ "type": NETWORK_UNAVAILABLE, "status": status, "reason": reason, "message": message });
    if let Some(since) = since {
        condition["lastHeartbeatTime"] = json!(since);
        condition["lastTransitionTime"] = json!(since);
    }
    condition
}

/// Returns the ID of the agent that has last annotated the Node with this metadata.
pub(crate) fn agent_id(node: &ObjectMeta) -> Option<NodeId> {
    node.annotations.as_ref()?.get(NODE_ID)?.parse().ok()
}

/// Returns the record on the Node with this metadata. A Node speaks only for itself, so a record with
/// another name is ignored.
pub(crate) fn block_record(node: &ObjectMeta) -> Option<BlockRecord> {
    let record = BlockRecord::parse(node.annotations.as_ref()?.get(BLOCKS)?)?;
    let successor = agent_id(node).filter(|agent| *agent != record.node);
    (node.name.as_ref() == Some(&record.name)).then_some(BlockRecord { successor, ..record })
}

pub(crate) const GET: ApiPermission = ApiPermission::cluster("get", "nodes");
const PATCH: ApiPermission = ApiPermission::cluster("patch", "nodes/status");

impl Kube {
    /// Returns this node's Node, or `None` if it does not exist. Reads from the API server's cache,
    /// because the agent polls it.
    pub async fn own_node(&self) -> Result<Option<Node>, KubeError> {
        let node = self.node(self.node_name()).await?;
        if let Some(port) = node.as_ref().and_then(Node::kubelet_port) {
            self.inner.kubelet_port.store(port, Ordering::Relaxed);
        }
        Ok(node)
    }

    /// Returns the port of this node's kubelet, or `None` on an external host. Sends no request.
    pub fn kubelet_port(&self) -> Option<u16> {
        (!self.inner.is_external).then(|| self.inner.kubelet_port.load(Ordering::Relaxed))
    }

    /// Returns the named Node, also from the API server's cache.
    pub async fn node(&self, name: &str) -> Result<Option<Node>, KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        let any = GetParams::any();
        match self.request(GET, nodes.get_with(name, &any)).await {
            Ok(node) => Ok(Some(node)),
            Err(KubeError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the named Node, bypassing the API server's cache.
    pub(crate) async fn node_uncached(&self, name: &str) -> Result<Option<Node>, KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        match self.request(GET, nodes.get(name)).await {
            Ok(node) => Ok(Some(node)),
            Err(KubeError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Applies a patch from [`Node::patch`] to this node's Node.
    pub async fn patch_own_node(&self, patch: &Value) -> Result<(), KubeError> {
        self.patch_node(self.node_name(), patch).await
    }

    /// Patches the status of any Node.
    pub(crate) async fn patch_node(&self, name: &str, patch: &Value) -> Result<(), KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        let params = PatchParams::default();
        // The block record is written by itself, and admission may refuse only it, or only the rest.
        let has_blocks = patch["metadata"]["annotations"].get(BLOCKS).is_some();
        let target = if has_blocks { format!("{name} {BLOCKS}") } else { name.to_owned() };
        let patch = Patch::Strategic(patch);
        self.write(PATCH, &target, nodes.patch_status(name, &params, &patch)).await.map(|_| ())
    }
}

/// Returns the current time as the API formats it: RFC 3339, in whole seconds.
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
            found.internal_ips(),
            ["10.0.0.1".parse::<IpAddr>().unwrap(), "fd00::1".parse().unwrap()]
        );
        assert!(node(r#"{"metadata":{"name":"n1"}}"#).internal_ips().is_empty());
    }

    #[test]
    fn only_what_differs_is_patched() {
        let annotations =
            BTreeMap::from([(NODE_ID, "aa".to_owned()), (UNDERLAY, "10.0.0.1".to_owned())]);
        let fresh = node(r#"{"metadata":{"name":"n1"}}"#);
        let patch = fresh.patch(&annotations, &NetworkReport::Unchanged, "t").unwrap();
        assert_eq!(patch["metadata"]["annotations"][UNDERLAY], "10.0.0.1");
        assert_eq!(patch.get("status"), None);
        let patch = fresh.patch(&annotations, &NetworkReport::Up, "t").unwrap();
        assert_eq!(patch["status"]["conditions"][0]["reason"], REASON_UP);
        let up_to_date = node(
            r#"{"metadata":{"annotations":{"weft.io/node-id":"aa","weft.io/underlay":"10.0.0.1",
            "x":"y"}},"status":{"conditions":[{"type":"Ready","status":"True"},
            {"type":"NetworkUnavailable","status":"False","reason":"Other"}]}}"#,
        );
        assert_eq!(up_to_date.patch(&annotations, &NetworkReport::Up, "t"), None);
        assert_eq!(up_to_date.patch(&annotations, &NetworkReport::Unchanged, "t"), None);
    }

    fn node_with_condition(status: &str, reason: &str, message: &str) -> Node {
        let condition = condition_json(status, reason, message, Some("before"));
        serde_json::from_value(json!({ "status": { "conditions": [condition] } })).unwrap()
    }

    /// Returns the status, reason and transition time that the patch would set.
    fn change(current: &Node, network: &NetworkReport) -> Option<[Value; 3]> {
        let mut patch = current.patch(&BTreeMap::new(), network, "now")?;
        let condition = patch["status"]["conditions"][0].take();
        Some(["status", "reason", "lastTransitionTime"].map(|field| condition[field].clone()))
    }

    #[test]
    fn a_ready_agent_clears_network_unavailable_for_any_reason() {
        for reason in ["NoRouteCreated", REASON_DOWN, REASON_NOT_READY] {
            let current = node_with_condition("True", reason, "m");
            assert_eq!(change(&current, &NetworkReport::Up).unwrap(), ["False", REASON_UP, "now"]);
            assert_eq!(change(&current, &NetworkReport::Unchanged), None);
            assert_eq!(current.is_marked_down(), reason == REASON_DOWN);
            assert_eq!(current.delete_condition_patch().is_some(), reason != "NoRouteCreated");
            assert_eq!(current.foreign_unavailable_reason().is_some(), reason == "NoRouteCreated");
        }
    }

    #[test]
    fn cleanup_deletes_only_the_condition_that_weft_has_written() {
        assert!(node_with_condition("False", REASON_UP, "m").delete_condition_patch().is_some());
        assert!(node_with_condition("False", "CalicoIsUp", "m").delete_condition_patch().is_none());
    }

    #[test]
    fn a_node_that_cannot_start_pods_reports_why() {
        let down = NetworkReport::Down("no peer answers for 5s".to_owned());
        assert_eq!(
            change(&node_with_condition("False", REASON_UP, "m"), &down).unwrap(),
            ["True", REASON_NOT_READY, "now"]
        );
        // The agent was marked as missing. It is back, so only the reason changes.
        let still = [json!("True"), json!(REASON_NOT_READY), Value::Null];
        assert_eq!(change(&node_with_condition("True", REASON_DOWN, "m"), &down).unwrap(), still);
        assert_eq!(change(&node_with_condition("True", "NoRouteCreated", "m"), &down), None);
        let reported = "weft cannot start pods on this node: no peer answers for 90s";
        assert_eq!(change(&node_with_condition("True", REASON_NOT_READY, reported), &down), None);
        assert_eq!(
            change(&node_with_condition("True", REASON_NOT_READY, "disk full"), &down).unwrap(),
            still
        );
    }

    #[test]
    fn mark_down_is_conditional_on_the_resource_version() {
        let read = node(r#"{"metadata":{"name":"n1","resourceVersion":"7"}}"#);
        let patch = read.mark_down("its agent is missing", "now");
        assert_eq!(patch["metadata"]["resourceVersion"], "7");
        assert_eq!(patch["status"]["conditions"][0]["status"], "True");
    }

    #[test]
    fn timestamps_use_the_api_format() {
        let now = now();
        assert!(now.len() == 20 && now.ends_with('Z') && now.contains('T'), "{now}");
    }
}
