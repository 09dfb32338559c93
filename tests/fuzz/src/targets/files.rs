//! Fuzzes the agent's own state files, which a disk error or a manual edit may have changed.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_cluster::leases::journal::{JournalContents, encode_compacted};
use weft_cluster::leases::pending_transfers::PendingTransfer;
use weft_kube::cache::Cache;
use weft_proto::api::LeaseInfo;
use weft_proto::attachment::AttachmentKey;
use weft_proto::id::NodeId;
use weft_proto::wire::v1::TunnelKey;

fn lease(id: &str) -> LeaseInfo {
    LeaseInfo {
        key: AttachmentKey { container_id: id.to_owned(), ifname: "eth0".to_owned() },
        addresses: vec![[10, 32, 0, 5].into(), IpAddr::from([0xfd; 16])],
        pod: Some("default/web".to_owned()),
        uid: Some("u-1".to_owned()),
        since_ms: 1,
        host_ifname: "weft0123".to_owned(),
        port_mappings: Vec::new(),
        network: Some("weft".to_owned()),
        mac: None,
        names: Vec::new(),
    }
}

pub(super) fn journals() -> Vec<Vec<u8>> {
    let leases = [lease("a"), lease("b")];
    let released = VecDeque::from([lease("c").key]);
    let freed = [([10, 32, 0, 9].into(), 5)];
    let mut whole = encode_compacted(&released, leases.iter(), &freed, false).unwrap_or_default();
    let rebuilding = encode_compacted(&released, leases.iter(), &[], true).unwrap_or_default();
    whole.extend(b"{\"del\":{\"container_id\":\"a\",\"ifname\":\"eth0\"}}\n");
    vec![whole, rebuilding]
}

/// Fuzzes the lease journal. Its contents must survive compaction, and a damaged line must not
/// affect other lines.
pub(super) fn journal(bytes: &[u8]) {
    let found = JournalContents::parse(bytes);
    assert!(found.intact || found.damaged > 0 || bytes.windows(10).any(|w| w == b"rebuilding"));
    assert!(found.leases.len() <= bytes.len());
    for (key, lease) in &found.leases {
        assert_eq!(key, &lease.key);
    }
    let compacted = encode_compacted(&found.released, found.leases.values(), &found.freed, false)
        .unwrap_or_default();
    let reparsed = JournalContents::parse(&compacted);
    assert!(reparsed.intact && reparsed.leases == found.leases && reparsed.freed == found.freed);
    assert_eq!(reparsed.released, found.released);
    // A lease after a damaged line is not lost.
    let mut more = bytes.to_vec();
    more.extend(b"\n{\n");
    let last = lease("the last");
    more.extend(
        encode_compacted(&VecDeque::new(), std::iter::once(&last), &[], false).unwrap_or_default(),
    );
    let more = JournalContents::parse(&more);
    assert!(!more.intact && more.leases.get(&last.key) == Some(&last));
}

type Peers = BTreeMap<NodeId, Vec<IpAddr>>;

fn round_trip<T: Serialize + DeserializeOwned + PartialEq>(bytes: &[u8]) {
    if let Ok(value) = serde_json::from_slice::<T>(bytes) {
        let text = serde_json::to_vec(&value).unwrap_or_default();
        assert!(serde_json::from_slice::<T>(&text).is_ok_and(|reparsed| reparsed == value));
    }
}

pub(super) fn states() -> Vec<Vec<u8>> {
    let node = NodeId([1; 16]);
    let prefix = "10.32.0.0/29".parse();
    let transfers: Vec<_> =
        prefix.into_iter().map(|prefix| PendingTransfer { prefix, to: node }).collect();
    let peers: Peers = BTreeMap::from([(node, vec![IpAddr::from([192, 0, 2, 1])])]);
    let cache = Cache {
        keys: vec!["secret".to_owned()],
        founder: Some("n1".to_owned()),
        contacts: vec!["192.0.2.1:6783".to_owned()],
        addresses: vec![IpAddr::from([192, 0, 2, 1])],
        had_node: [node].into(),
        ..Cache::default()
    };
    let key = TunnelKey {
        identity: [1; 32],
        session: 1,
        version: 1,
        key: Some([2; 32]),
        port: 6786,
        signature: [[3; 32]; 2],
    };
    let json = |bytes: serde_json::Result<Vec<u8>>| bytes.unwrap_or_default();
    vec![
        json(serde_json::to_vec(&transfers)),
        json(serde_json::to_vec(&peers)),
        json(serde_json::to_vec(&cache)),
        json(serde_json::to_vec(&[key])),
    ]
}

/// Fuzzes `promises.json`, `peers.json`, `kubernetes.json` and `tunnel-keys.json`.
pub(super) fn state(bytes: &[u8]) {
    round_trip::<Vec<PendingTransfer>>(bytes);
    round_trip::<Peers>(bytes);
    round_trip::<Cache>(bytes);
    round_trip::<Vec<TunnelKey>>(bytes);
}
