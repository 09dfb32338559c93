//! Contacts: the few peer addresses that an agent dials first to join the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use kube::api::{Api, ListParams};
use kube::core::ObjectMeta;
use rand::seq::SliceRandom;
use weft_proto::id::ClusterId;
use weft_proto::names::MESH_PORT;

use super::node::{CLUSTER, Node, UNDERLAY};
use super::{ApiPermission, Kube, KubeError};
use weft_config::is_target;

/// Number of contacts (peer addresses to dial first) that is enough to discover all other nodes
/// through gossip.
pub const TARGET_CONTACT_COUNT: usize = 16;
/// Number of Nodes per list request.
const PAGE_SIZE: u32 = 500;
/// Maximum number of contacts (peer addresses to dial first) that are accepted from any one source.
const MAX_CONTACTS: usize = 64;

/// Parses a list of `HOST` or `HOST:PORT` entries, separated by spaces or commas. Skips malformed
/// entries.
pub fn parse(text: &str) -> Vec<String> {
    text.split([' ', ',', '\n', '\t'])
        .filter(|word| !word.is_empty() && is_target(word))
        .take(MAX_CONTACTS)
        .map(str::to_owned)
        .collect()
}

/// Formats an address and port as a contact, the text that other nodes use to dial this node. The
/// default mesh port is omitted.
pub fn contact(address: IpAddr, port: u16) -> String {
    if port == MESH_PORT { address.to_string() } else { SocketAddr::new(address, port).to_string() }
}

/// Converts a contact (a peer's published address) to a dial target for this node. A contact
/// without a port means [`MESH_PORT`], whereas a target without a port means this node's configured
/// port.
pub fn target(contact: &str, own_port: u16) -> String {
    match contact.parse() {
        Ok(address) if own_port != MESH_PORT => SocketAddr::new(address, MESH_PORT).to_string(),
        _ => contact.to_owned(),
    }
}

/// Returns the contacts (peer addresses) and the cluster ID from the annotations of all Nodes
/// except `own`.
pub fn from_annotations<'a>(
    nodes: impl Iterator<Item = &'a ObjectMeta>,
    own: &str,
) -> (Vec<String>, Option<ClusterId>) {
    let mut contacts = Vec::new();
    let mut clusters: BTreeMap<ClusterId, usize> = BTreeMap::new();
    for meta in nodes.filter(|meta| meta.name.as_deref() != Some(own)) {
        let Some(annotations) = &meta.annotations else { continue };
        if let Some(first) = annotations.get(UNDERLAY).map_or_default(|text| parse(text)).first() {
            contacts.push(first.clone());
        }
        if let Some(cluster) = annotations.get(CLUSTER).and_then(|text| text.parse().ok()) {
            *clusters.entry(cluster).or_default() += 1;
        }
    }
    // If Nodes disagree, some have stale annotations from earlier clusters. The most common ID
    // wins.
    let cluster = clusters.into_iter().max_by_key(|(_, count)| *count).map(|(id, _)| id);
    (contacts, cluster)
}

/// Returns the dial targets to remove and to add to get from `current` to `desired`. Targets that
/// were added by other components are not affected.
pub fn diff_targets(
    current: &BTreeSet<String>,
    desired: &BTreeSet<String>,
) -> (Vec<String>, Vec<String>) {
    let drop = current.difference(desired).cloned().collect();
    let add = desired.difference(current).cloned().collect();
    (drop, add)
}

impl Kube {
    /// Returns up to [`TARGET_CONTACT_COUNT`] contacts (peer addresses) from the Nodes' annotations
    /// in random order, and the cluster ID that the annotations name. Stops paging once it has
    /// enough.
    pub async fn discover_contacts(&self) -> Result<(Vec<String>, Option<ClusterId>), KubeError> {
        let nodes: Api<Node> = Api::all(self.client());
        let mut params = ListParams::default().limit(PAGE_SIZE);
        let (mut found, mut cluster) = (Vec::new(), None);
        loop {
            let page =
                self.request(ApiPermission::LIST_NODES, nodes.list_metadata(&params)).await?;
            let (contacts, cluster_id) =
                from_annotations(page.items.iter().map(|node| &node.metadata), self.node_name());
            found.extend(contacts);
            cluster = cluster.or(cluster_id);
            let next = page.metadata.continue_.filter(|token| !token.is_empty());
            match next {
                Some(token) if found.len() < TARGET_CONTACT_COUNT => {
                    params = params.continue_token(&token);
                }
                _ => break,
            }
        }
        found.shuffle(&mut rand::rng());
        found.truncate(TARGET_CONTACT_COUNT);
        Ok((found, cluster))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn meta(name: &str, annotations: &[(&str, &str)]) -> ObjectMeta {
        ObjectMeta {
            name: Some(name.into()),
            annotations: Some(
                annotations.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
            ),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn contacts_come_from_annotations_of_others() {
        let cluster = "00".repeat(15) + "07";
        let nodes = [
            meta("n1", &[(UNDERLAY, "10.0.0.1")]),
            meta("n2", &[(UNDERLAY, "10.0.0.2,fd00::2"), (CLUSTER, &cluster)]),
            meta("n3", &[(UNDERLAY, "rubbish/"), (CLUSTER, "x")]),
            ObjectMeta::default(),
        ];
        let (contacts, cluster_id) = from_annotations(nodes.iter(), "n1");
        assert_eq!(contacts, ["10.0.0.2"]);
        assert_eq!(cluster_id, cluster.parse().ok());
    }

    #[test]
    fn contacts_are_formatted_and_parsed() {
        assert_eq!(contact("10.0.0.1".parse().unwrap(), 6783), "10.0.0.1");
        assert_eq!(contact("fd00::1".parse().unwrap(), 7000), "[fd00::1]:7000");
        assert_eq!(
            parse(" 10.0.0.1:7000, a/b [fd00::1]:7000"),
            ["10.0.0.1:7000", "[fd00::1]:7000"]
        );
    }

    #[test]
    fn a_contact_without_a_port_means_the_default_mesh_port() {
        for (own_port, expected) in [
            (6783, ["10.0.0.1", "fd00::1", "[fd00::1]:7000"]),
            (7000, ["10.0.0.1:6783", "[fd00::1]:6783", "[fd00::1]:7000"]),
        ] {
            assert_eq!(
                ["10.0.0.1", "fd00::1", "[fd00::1]:7000"].map(|c| target(c, own_port)),
                expected
            );
        }
    }

    proptest! {
        /// Any annotation text yields a bounded list of valid targets.
        #[test]
        fn any_text_is_bounded(text in ".{0,400}") {
            let parsed = parse(&text);
            prop_assert!(parsed.len() <= MAX_CONTACTS && parsed.iter().all(|word| is_target(word)));
        }
    }
}
