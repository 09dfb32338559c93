//! Elects the node that bootstraps the cluster. Does no I/O.
//!
//! The election uses one ConfigMap. The node that creates it holds the claim, and every update is a
//! compare-and-swap. The bootstrap node creates its ledger only while its claim is fresh, and marks
//! the record as bootstrapped (`founded`) before any other node can learn its address. Until then,
//! another node may take over the claim: immediately if it has the same name (the bootstrap node
//! lost its disk), or once the claim has not been renewed for [`CLAIM_TIMEOUT`]. After the record
//! is marked, no node bootstraps again: if all members are gone, a new node
//! [continues their cluster](super::recovery).
//!
//! A claim is fresh for [`MAX_CLAIM_AGE`], which is much shorter than [`CLAIM_TIMEOUT`]. So unless
//! one node's clock runs ten times slower than another's, no node bootstraps on a claim that was
//! taken over. A bootstrap node that was paused in between finds out when it tries to mark the
//! record: the first mark wins, and the loser, which is alone in its cluster, discards its ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ipnet::IpNet;
use weft_proto::block_record::BlockRecord;
use weft_proto::id::{ClusterId, NodeId};

use super::departed::NodeCensus;
use super::recovery::RecoveryRecord;

/// Time without renewal after which another node may take over a node's claim to bootstrap the
/// cluster.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time since a node last renewed its claim in the `weft` ConfigMap for it to bootstrap the
/// cluster.
pub const MAX_CLAIM_AGE: Duration = Duration::from_secs(6);

/// The contents of the `weft` ConfigMap.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Record {
    /// Name of the bootstrap node.
    pub bootstrapper: String,
    /// Node ID of the bootstrap node. It changes if the node loses its disk.
    pub bootstrapper_id: Option<NodeId>,
    /// Whether the ledger has been created.
    pub bootstrapped: bool,
    /// ID of the cluster.
    pub cluster: Option<ClusterId>,
    /// The pod CIDRs that the cluster was bootstrapped with. Empty if an earlier version wrote the
    /// record.
    pub pod_cidrs: Vec<IpNet>,
    /// The pod CIDRs that `agent grow` has added since.
    pub added_cidrs: Vec<IpNet>,
    /// Addresses of voters, as `HOST` or `HOST:PORT`.
    pub contacts: Vec<String>,
    /// Members whose Nodes have been deleted: see [`super::departed`].
    pub leaving: BTreeSet<NodeId>,
    /// Which members have or had a Node. It covers none if an earlier version wrote the record.
    pub census: NodeCensus,
    /// The blocks of the members that have no Node on which to record them.
    pub host_blocks: Vec<BlockRecord>,
    /// The voters, and the state of any recovery from their loss.
    pub votes: RecoveryRecord,
    /// Version of the agent that created the record.
    pub created_by: String,
    /// Counts renewals, so that every write changes the object.
    pub renewals: u64,
}

/// The local node, as a participant in the election of the node that bootstraps the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapCandidate {
    /// Node name.
    pub name: String,
    /// Node ID.
    pub id: NodeId,
    /// The cluster of this node's ledger, or a cluster that is known to exist.
    pub cluster: Option<ClusterId>,
}

/// The next action in the election of the node that bootstraps the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootstrapStep {
    /// Create the record. On a conflict, read it again.
    Create(Record),
    /// Replace the record that was read. On a conflict, read it again.
    Replace(Record),
    /// Create the ledger now.
    Bootstrap,
    /// Another node is bootstrapping the cluster, or the cluster already exists.
    Follow,
    /// The record names a different cluster than this node's ledger.
    ClusterMismatch(ClusterId),
}

/// Returns the next step in the election of the bootstrap node. `unchanged_for` is how long the
/// `weft` ConfigMap has been unchanged, by this node's clock. `fresh` is true if this node wrote
/// its claim within [`MAX_CLAIM_AGE`].
pub fn decide(
    seen: Option<&Record>,
    me: &BootstrapCandidate,
    unchanged_for: Duration,
    fresh: bool,
) -> BootstrapStep {
    let Some(record) = seen else { return BootstrapStep::Create(claim(me, 0)) };
    if record.bootstrapped {
        return match (record.cluster, me.cluster) {
            (Some(theirs), Some(mine)) if theirs != mine => BootstrapStep::ClusterMismatch(theirs),
            _ => BootstrapStep::Follow,
        };
    }
    if me.cluster.is_some() {
        // A cluster already exists. The claim is either the bootstrap node's own unfinished one, or
        // one that must not succeed.
        return BootstrapStep::Replace(Record {
            bootstrapped: true,
            cluster: me.cluster,
            renewals: record.renewals.saturating_add(1),
            ..record.clone()
        });
    }
    let mine = record.bootstrapper_id == Some(me.id);
    if mine && fresh {
        return BootstrapStep::Bootstrap;
    }
    if mine || record.bootstrapper == me.name || unchanged_for >= CLAIM_TIMEOUT {
        return BootstrapStep::Replace(claim(me, record.renewals.saturating_add(1)));
    }
    BootstrapStep::Follow
}

fn claim(me: &BootstrapCandidate, renewals: u64) -> Record {
    Record {
        bootstrapper: me.name.clone(),
        bootstrapper_id: Some(me.id),
        bootstrapped: me.cluster.is_some(),
        cluster: me.cluster,
        created_by: concat!("weft ", env!("CARGO_PKG_VERSION")).to_owned(),
        renewals,
        ..Record::default()
    }
}

/// Returns a ConfigMap entry with a space-separated list, unless the list is empty.
fn list_entry<T: ToString>(
    key: &str,
    items: impl IntoIterator<Item = T>,
) -> Option<(String, String)> {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    (!items.is_empty()).then(|| (key.to_owned(), items.join(" ")))
}

impl Record {
    /// Parses the ConfigMap's data. Malformed entries are treated as absent.
    pub fn read(data: &BTreeMap<String, String>) -> Self {
        let text = |key: &str| data.get(key).map_or_default(|text| text.trim());
        let cidrs = |key: &str| {
            let words = text(key).split_whitespace();
            words.filter_map(|cidr| weft_config::parse_range(cidr).ok()).collect()
        };
        // A census that lacks an exception would cause a wrong eviction, so it is read whole.
        let census = || {
            let without_node = text("without-node").split_whitespace().map(|id| id.parse().ok());
            let up_to = text("census").parse().ok()?;
            Some(NodeCensus { up_to, without_node: without_node.collect::<Option<_>>()? })
        };
        Self {
            bootstrapper: text("founder").to_owned(),
            bootstrapper_id: text("founder-id").parse().ok(),
            bootstrapped: text("founded") == "true",
            cluster: text("cluster").parse().ok(),
            pod_cidrs: cidrs("pod-cidrs"),
            added_cidrs: cidrs("added-cidrs"),
            contacts: super::contacts::parse(text("contacts")),
            leaving: text("leaving").split_whitespace().filter_map(|id| id.parse().ok()).collect(),
            census: census().unwrap_or_default(),
            host_blocks: text("host-blocks").lines().filter_map(BlockRecord::parse).collect(),
            votes: RecoveryRecord::read(data),
            created_by: text("created-by").to_owned(),
            renewals: text("turn").parse().unwrap_or(0),
        }
    }

    /// Serializes the record as ConfigMap data.
    pub fn data(&self) -> BTreeMap<String, String> {
        let mut data = BTreeMap::from([
            ("founder".to_owned(), self.bootstrapper.clone()),
            ("founded".to_owned(), self.bootstrapped.to_string()),
            ("created-by".to_owned(), self.created_by.clone()),
            ("turn".to_owned(), self.renewals.to_string()),
        ]);
        let id = self.bootstrapper_id.map(|id| id.to_string());
        data.extend(id.map(|id| ("founder-id".to_owned(), id)));
        data.extend(self.cluster.map(|id| ("cluster".to_owned(), id.to_string())));
        data.extend(list_entry("pod-cidrs", &self.pod_cidrs));
        data.extend(list_entry("added-cidrs", &self.added_cidrs));
        data.extend(list_entry("contacts", &self.contacts));
        data.extend(list_entry("leaving", &self.leaving));
        data.extend(list_entry("census", Some(self.census.up_to).filter(|up_to| *up_to > 0)));
        data.extend(list_entry("without-node", &self.census.without_node));
        let hosts: Vec<String> = self.host_blocks.iter().filter_map(BlockRecord::to_text).collect();
        data.extend((!hosts.is_empty()).then(|| ("host-blocks".to_owned(), hosts.join("\n"))));
        data.extend(self.votes.data());
        data
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn me(n: u8) -> BootstrapCandidate {
        BootstrapCandidate { name: format!("n{n}"), id: NodeId([n; 16]), cluster: None }
    }

    const EXPIRED_CLAIM_AGE: Duration = CLAIM_TIMEOUT;
    const NEW_CLAIM_AGE: Duration = Duration::ZERO;

    #[test]
    fn one_creates_the_others_follow() {
        let BootstrapStep::Create(record) = decide(None, &me(1), NEW_CLAIM_AGE, false) else {
            panic!()
        };
        assert_eq!((record.bootstrapper.as_str(), record.bootstrapped), ("n1", false));
        assert_eq!(decide(Some(&record), &me(1), NEW_CLAIM_AGE, true), BootstrapStep::Bootstrap);
        assert_eq!(decide(Some(&record), &me(2), NEW_CLAIM_AGE, false), BootstrapStep::Follow);
        assert_eq!(decide(Some(&record), &me(2), NEW_CLAIM_AGE, true), BootstrapStep::Follow);
    }

    #[test]
    fn a_stale_claim_is_renewed_before_bootstrapping() {
        let BootstrapStep::Create(record) = decide(None, &me(1), NEW_CLAIM_AGE, false) else {
            panic!()
        };
        let BootstrapStep::Replace(renewed) = decide(Some(&record), &me(1), NEW_CLAIM_AGE, false)
        else {
            panic!()
        };
        assert_eq!((renewed.bootstrapper_id, renewed.renewals), (record.bootstrapper_id, 1));
    }

    #[test]
    fn a_lost_bootstrap_node_is_replaced() {
        let BootstrapStep::Create(record) = decide(None, &me(1), NEW_CLAIM_AGE, false) else {
            panic!()
        };
        let reinstalled = BootstrapCandidate { id: NodeId([9; 16]), ..me(1) };
        for (candidate, unchanged_for) in [(reinstalled, NEW_CLAIM_AGE), (me(2), EXPIRED_CLAIM_AGE)]
        {
            let BootstrapStep::Replace(taken) =
                decide(Some(&record), &candidate, unchanged_for, false)
            else {
                panic!()
            };
            assert_eq!(
                (taken.bootstrapper, taken.bootstrapper_id),
                (candidate.name, Some(candidate.id))
            );
            assert!(!taken.bootstrapped);
        }
    }

    #[test]
    fn a_bootstrapped_record_is_never_replaced() {
        let cluster = Some(ClusterId([7; 16]));
        let record =
            Record { bootstrapper: "n1".into(), bootstrapped: true, cluster, ..Record::default() };
        for candidate in [me(1), me(2), BootstrapCandidate { cluster, ..me(3) }] {
            assert_eq!(
                decide(Some(&record), &candidate, EXPIRED_CLAIM_AGE, true),
                BootstrapStep::Follow
            );
        }
        let other = BootstrapCandidate { cluster: Some(ClusterId([8; 16])), ..me(2) };
        assert_eq!(
            decide(Some(&record), &other, EXPIRED_CLAIM_AGE, true),
            BootstrapStep::ClusterMismatch(ClusterId([7; 16]))
        );
    }

    #[test]
    fn a_member_restores_a_deleted_record_and_ends_a_false_claim() {
        let member = BootstrapCandidate { cluster: Some(ClusterId([7; 16])), ..me(2) };
        let BootstrapStep::Create(record) = decide(None, &member, NEW_CLAIM_AGE, false) else {
            panic!()
        };
        assert!(record.bootstrapped && record.cluster == member.cluster);
        let BootstrapStep::Create(claim) = decide(None, &me(1), NEW_CLAIM_AGE, false) else {
            panic!()
        };
        let BootstrapStep::Replace(marked) = decide(Some(&claim), &member, NEW_CLAIM_AGE, false)
        else {
            panic!()
        };
        assert!(marked.bootstrapped && marked.cluster == member.cluster);
    }

    proptest! {
        #[test]
        fn record_round_trips(
            founder in "[a-z0-9.-]{1,20}", id: Option<[u8; 16]>, founded: bool,
            cluster: Option<[u8; 16]>, turn: u64, hosts in prop::collection::vec("[a-z][a-z0-9]{0,8}", 0..5),
            leaving in prop::collection::btree_set(any::<[u8; 16]>().prop_map(NodeId), 0..3),
        ) {
            let record = Record {
                bootstrapper: founder, bootstrapper_id: id.map(NodeId), bootstrapped: founded, cluster: cluster.map(ClusterId),
                pod_cidrs: vec!["10.244.0.0/16".parse().unwrap(), "fd00:1::/56".parse().unwrap()],
                added_cidrs: vec!["10.64.0.0/12".parse().unwrap()],
                host_blocks: leaving.iter().map(|node| BlockRecord {
                    cluster: ClusterId(node.0), node: *node, name: "db".into(), session: turn, position: 7,
                    blocks: vec!["10.244.1.0/26".parse().unwrap()], networks: Vec::new(), successor: None,
                }).collect(),
                census: NodeCensus { up_to: turn / 2 + 1, without_node: leaving.clone() },
                contacts: hosts, leaving, created_by: "weft 1".into(), renewals: turn, votes: RecoveryRecord::default(),
            };
            prop_assert_eq!(Record::read(&record.data()), record);
        }

        #[test]
        fn parsing_never_panics(data: BTreeMap<String, String>) {
            let _read = Record::read(&data);
        }
    }
}

#[cfg(test)]
#[path = "bootstrap_tests.rs"]
mod world;
