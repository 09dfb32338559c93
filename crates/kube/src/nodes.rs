//! The Nodes of the cluster, watched by voters: names, and which of them last.
//!
//! The watch has metadata only: of thousands of Nodes, more would be dear. Marks that say that a
//! machine is about to go are in the rest. So a Node that matters, as that of a voter, is [looked
//! at](Kube::node_fate) whenever the watch says that something of it has changed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use kube::api::{Api, GetParams, ListParams};
use kube::core::{ObjectMeta, Request};
use serde::Deserialize;
use tokio::sync::mpsc;
use weft_host::collections::CollectTree;
use weft_proto::id::ClusterId;

use super::departed::Nodes;
use super::node::{CLUSTER, Node};
use super::watch::{Asked, Collection, Outcome, Update, Versioned, follow};
use super::{ApiPermission, Kube, KubeError, pace};
use weft_host::lock;

/// Messages between watch and reader: what is beyond waits in the connection.
const QUEUE: usize = 64;
/// Nodes read at once.
const PAGE: u32 = 500;
const PATH: &str = "/api/v1/nodes";
/// Taints that a Node gets right before its machine is removed or turned off: by the Cluster
/// Autoscaler (which waits for five seconds then), by Karpenter, by cloud providers, and by
/// whoever drains machines that a cloud takes back.
const GOING: [&str; 9] = [
    "ToBeDeletedByClusterAutoscaler",
    "karpenter.sh/disrupted",
    "karpenter.sh/disruption",
    "node.cloudprovider.kubernetes.io/shutdown",
    "node.kubernetes.io/out-of-service",
    "cloud.google.com/impending-node-termination",
    "aws-node-termination-handler/spot-itn",
    "aws-node-termination-handler/asg-lifecycle-termination",
    "aws-node-termination-handler/scheduled-maintenance",
];
/// Taints of Nodes that may be removed soon, or not. Cluster API has the last one on all that it is
/// going to replace, and cordons one when its turn has come.
const PERHAPS: [&str; 3] = [
    "DeletionCandidateOfClusterAutoscaler",
    "aws-node-termination-handler/rebalance-recommendation",
    OUTDATED,
];
const OUTDATED: &str = "node.cluster.x-k8s.io/outdated-revision";

/// What a Node says of how long its machine will be there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// It says nothing of that.
    Stays,
    /// It may go soon: it is cordoned, or a candidate for removal.
    MayGo,
    /// It goes now.
    Goes,
}

/// As much of a Node as carries marks.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Marked {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Spec {
    unschedulable: bool,
    taints: Vec<Taint>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Taint {
    key: String,
}

impl Marked {
    fn fate(&self) -> Fate {
        let has = |keys: &[&str]| self.spec.taints.iter().any(|t| keys.contains(&t.key.as_str()));
        let replaced = self.spec.unschedulable && has(&[OUTDATED]);
        if self.metadata.is_ending() || has(&GOING) || replaced {
            Fate::Goes
        } else if self.spec.unschedulable || has(&PERHAPS) {
            Fate::MayGo
        } else {
            Fate::Stays
        }
    }
}

/// As much of a Node as is asked for and read.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
pub struct Named {
    metadata: Metadata,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    name: String,
    resource_version: String,
    deletion_timestamp: Option<String>,
    labels: Option<Labels>,
}

/// Roles of Nodes that stay when others come and go.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default)]
struct Labels {
    #[serde(rename = "node-role.kubernetes.io/control-plane")]
    control_plane: Option<String>,
    #[serde(rename = "node-role.kubernetes.io/master")]
    master: Option<String>,
    #[serde(rename = "node-role.kubernetes.io/etcd")]
    etcd: Option<String>,
}

impl Metadata {
    /// It was deleted, and is there until somebody has removed its machine.
    fn is_ending(&self) -> bool {
        self.deletion_timestamp.is_some()
    }

    fn lasts(&self) -> bool {
        let labels = self.labels.as_ref();
        let roles = labels.map(|labels| [&labels.control_plane, &labels.master, &labels.etcd]);
        roles.is_some_and(|roles| roles.into_iter().any(Option::is_some))
    }
}

impl Versioned for Named {
    fn version(&self) -> &str {
        &self.metadata.resource_version
    }
}

fn note(nodes: &mut Nodes, node: Named) {
    let Metadata { name, .. } = &node.metadata;
    match node.metadata.lasts() {
        true => nodes.lasting.insert(name.clone()),
        false => nodes.lasting.remove(name),
    };
    nodes.names.insert(node.metadata.name);
}

/// Applies what was heard; what is being listed anew shows once it is whole.
fn apply(nodes: &mut Nodes, fresh: &mut Nodes, heard: Update<Named>) {
    match heard {
        Update::Begin(_) => *fresh = Nodes::default(),
        Update::Items(items) => items.into_iter().for_each(|node| note(fresh, node)),
        Update::End(_) => {
            let Nodes { names, lasting, .. } = std::mem::take(fresh);
            let before = std::mem::replace(&mut nodes.names, names);
            nodes.went.extend(before.difference(&nodes.names).cloned());
            nodes.changed.extend(nodes.names.iter().cloned());
            (nodes.lasting, nodes.complete) = (lasting, true);
        }
        Update::Put(node) => {
            nodes.changed.insert(node.metadata.name.clone());
            note(nodes, node);
        }
        Update::Gone(node) => {
            nodes.names.remove(&node.metadata.name);
            nodes.lasting.remove(&node.metadata.name);
            nodes.went.insert(node.metadata.name);
        }
        Update::Answer(_) | Update::Alive(_) | Update::Failed(_) => {}
    }
}

impl Kube {
    /// Follows the Nodes for ever: a list in pages, then changes, from where it stood
    /// when a connection breaks, with growing pauses.
    pub async fn watch_nodes(&self, nodes: &Mutex<Nodes>) {
        let kube = self.clone();
        let note = move |verb, resource, outcome: Outcome<'_>| {
            kube.note_outcome(ApiPermission::cluster(verb, resource), outcome);
        };
        let collection = Collection {
            path: PATH,
            other: None,
            resource: "nodes",
            fields: None,
            large: true,
            metadata_only: true,
            longest: pace::WATCH,
        };
        let (heard, mut hear) = mpsc::channel(QUEUE);
        let listen = async {
            let mut fresh = Nodes::default();
            while let Some(heard) = hear.recv().await {
                apply(&mut lock(nodes), &mut fresh, heard);
            }
        };
        let asked = Asked::new(self.client(), Arc::new(note)).until(self.comeback());
        tokio::join!(follow(asked, collection, heard, |heard| heard), listen);
    }

    /// What a Node says of its machine's future; `None` if there is no such Node.
    pub async fn node_fate(&self, name: &str) -> Result<Option<Fate>, KubeError> {
        let request = Request::new(PATH).get(name, &GetParams::default());
        let found = async {
            let request = request.map_err(kube::Error::BuildRequest)?;
            self.client().request::<Marked>(request).await
        };
        match self.ask(ApiPermission::cluster("get", "nodes"), found).await {
            Ok(node) => Ok(Some(node.fate())),
            Err(KubeError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Every Node, by the latest word, and whether it says that it is in this cluster.
    pub async fn every_node(
        &self,
        cluster: ClusterId,
    ) -> Result<BTreeMap<String, bool>, KubeError> {
        let says = |notes: &BTreeMap<String, String>| notes.get(CLUSTER)?.parse().ok();
        let joined = |node: ObjectMeta| {
            let joined = node.annotations.as_ref().and_then(says) == Some(cluster);
            Some((node.name?, joined))
        };
        Ok(self.list_nodes(joined).await?.into_iter().collect_tree())
    }

    /// The names of all Nodes, by the latest word.
    pub async fn node_names(&self) -> Result<Vec<String>, KubeError> {
        self.list_nodes(|node| node.name).await
    }

    /// What `take` makes of each Node: of thousands, all would be much to keep.
    async fn list_nodes<T>(
        &self,
        take: impl Fn(ObjectMeta) -> Option<T>,
    ) -> Result<Vec<T>, KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        let mut params = ListParams::default().limit(PAGE);
        let mut all = Vec::new();
        loop {
            let page = self
                .ask(ApiPermission::cluster("list", "nodes"), nodes.list_metadata(&params))
                .await?;
            all.extend(page.items.into_iter().filter_map(|node| take(node.metadata)));
            match page.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => params = params.continue_token(&token),
                None => return Ok(all),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use weft_proto::id::NodeId;

    use super::super::departed::{Departed, GRACE, Member};
    use super::*;

    fn named(name: &str) -> Named {
        let text =
            format!(r#"{{"kind":"x","metadata":{{"name":"{name}","resourceVersion":"7"}}}}"#);
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn a_machine_that_is_about_to_go_is_marked_in_many_ways() {
        let mark = |metadata: &str, spec: &str| {
            let text = format!(r#"{{"metadata":{{"name":"n1"{metadata}}},"spec":{{{spec}}}}}"#);
            serde_json::from_str::<Marked>(&text).unwrap().fate()
        };
        let taint = |key: &str| {
            format!(r#""taints":[{{"key":"x"}},{{"key":"{key}","effect":"NoSchedule"}}]"#)
        };
        assert_eq!(mark("", r#""podCIDR":"10.0.0.0/24""#), Fate::Stays);
        assert_eq!(mark("", &taint("node.kubernetes.io/not-ready")), Fate::Stays);
        for key in GOING {
            assert_eq!(mark("", &taint(key)), Fate::Goes, "{key}");
        }
        for key in PERHAPS {
            assert_eq!(mark("", &taint(key)), Fate::MayGo, "{key}");
        }
        let ending = r#","deletionTimestamp":"2026-01-01T00:00:00Z""#;
        assert_eq!(mark(ending, ""), Fate::Goes);
        let cordoned = r#""unschedulable":true"#;
        assert_eq!(mark("", cordoned), Fate::MayGo);
        // Cluster API drains it, to put another one in its place.
        assert_eq!(mark("", &format!("{cordoned},{}", taint(OUTDATED))), Fate::Goes);
    }

    #[test]
    fn servers_are_known_by_their_labels() {
        let mut nodes = Nodes::default();
        let mut put = |labels: &str| {
            let text = format!(r#"{{"metadata":{{"name":"n1","labels":{{{labels}}}}}}}"#);
            let node = serde_json::from_str(&text).unwrap();
            apply(&mut nodes, &mut Nodes::default(), Update::Put(node));
            (nodes.lasting.len(), std::mem::take(&mut nodes.changed).len())
        };
        assert_eq!(put(r#""a":"b""#), (0, 1));
        for role in ["control-plane", "master", "etcd"] {
            assert_eq!(put(&format!(r#""node-role.kubernetes.io/{role}":"""#)), (1, 1), "{role}");
        }
        assert_eq!(put(r#""node-role.kubernetes.io/worker":"""#), (0, 1));
    }

    #[test]
    fn a_new_list_replaces_the_old_one_at_its_end() {
        let (mut nodes, mut fresh) = (Nodes::default(), Nodes::default());
        let mut play = |heard| {
            apply(&mut nodes, &mut fresh, heard);
            (nodes.complete, nodes.names.iter().cloned().collect::<Vec<_>>().join(" "))
        };
        assert_eq!(play(Update::Begin("7".into())), (false, String::new()));
        play(Update::Items(vec![named("a")]));
        assert_eq!(play(Update::End("7".into())), (true, "a".into()));
        assert_eq!(play(Update::Put(named("b"))), (true, "a b".into()));
        assert_eq!(play(Update::Put(named("b"))), (true, "a b".into()));
        // A list that breaks off is begun anew.
        assert_eq!(play(Update::Begin("7".into())), (true, "a b".into()));
        play(Update::Items(vec![named("c")]));
        assert_eq!(play(Update::Begin("7".into())), (true, "a b".into()));
        assert_eq!(play(Update::Items(vec![named("b")])), (true, "a b".into()));
        assert_eq!(play(Update::Alive(None)), (true, "a b".into()));
        assert_eq!(play(Update::End("9".into())), (true, "b".into()));
        assert_eq!(play(Update::Gone(named("b"))), (true, String::new()));
        assert_eq!(named("a").version(), "7");
    }

    #[test]
    fn a_node_that_was_there_only_between_two_looks_is_gone_too() {
        let member = |name: &str| Member { name: name.to_owned(), alive: true };
        let ids = [1, 2].map(|id| NodeId([id; 16]));
        let members = ids.into_iter().zip(["n1", "n2"].map(member)).collect();
        let list = |names: &[&str]| {
            let items = names.iter().copied().map(named).collect();
            vec![Update::Begin("7".into()), Update::Items(items), Update::End("7".into())]
        };
        for goes in [vec![Update::Gone(named("n2"))], list(&["n1"])] {
            let (mut nodes, mut fresh) = (Nodes::default(), Nodes::default());
            let (mut departed, start) = (Departed::default(), Instant::now());
            // This look comes before the list, the next one after the Node was deleted.
            departed.evaluate(&nodes.snapshot(), "n1", &members, start);
            for heard in list(&["n1", "n2"]).into_iter().chain(goes) {
                apply(&mut nodes, &mut fresh, heard);
            }
            let mut alive = |at| departed.evaluate(&nodes.snapshot(), "n1", &members, at).alive;
            assert!(alive(start).is_empty());
            assert_eq!(alive(start + GRACE), ["n2"]);
        }
    }
}
