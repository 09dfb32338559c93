//! Fuzzes the inputs of network policy: objects from the API server, and the kernel's messages
//! about packets, connections and sets.

use std::net::SocketAddr;

use serde_json::Value;
use weft_netlink::conntrack::Entry;
use weft_policy::connection::Connection;
use weft_policy::objects::{ClusterPolicy, LocalPod, Namespace, NetworkPolicy, Node, Pod, PodRef};
use weft_policy::world::{Change, Settings, World};
use weft_policy::{nflog, nft};
use weft_proto::settings::{OwnNodePolicy, UnknownPods};

/// Maximum number of problems that are reported for one policy.
const MAX_PROBLEMS: usize = 17;

/// Fuzzes an NFLOG message and the packet in it.
pub(super) fn logged_packet(bytes: &[u8]) {
    if let Some(packet) = nflog::decode(bytes) {
        assert_eq!(packet.from.is_ipv4(), packet.to.is_ipv4());
        assert!(packet.ports.is_none() || matches!(packet.protocol, 6 | 17 | 132));
        assert!(!nflog::protocol_name(packet.protocol).is_empty());
    }
    // Also parse the input as a bare packet.
    let _ = nflog::parse_packet(nflog::Cause::Stray, bytes);
}

/// Fuzzes a conntrack entry.
pub(super) fn connection(bytes: &[u8]) {
    let Some(entry) = Entry::parse(bytes) else { return };
    let connection = Connection::from(&entry);
    assert_eq!(connection.flow.protocol.is_some(), matches!(entry.reply.protocol, 6 | 17 | 132));
    assert_eq!(connection.from, entry.original.source.ip());
    let server = SocketAddr::new(connection.to, connection.flow.port);
    assert_eq!(server, entry.reply.source, "policy applies to the destination after DNAT");
}

/// Fuzzes the sets and elements of weft's own table.
pub(super) fn sets(bytes: &[u8]) {
    if let Some((name, _)) = nft::kernel::parse_set(bytes) {
        assert!(name.len() <= 3 * bytes.len());
    }
    if let Some((key, _)) = nft::kernel::parse_element(bytes) {
        assert!(key.bytes.len() <= bytes.len());
    }
    let _ = nft::kernel::parse_counter(bytes);
}

/// Fuzzes API objects of any kind, one JSON object per line. The policy compiler must accept them
/// all, and reach the same state whether it applies them one by one or as a batch.
pub(super) fn objects(bytes: &[u8]) {
    let lines = || bytes.split(|b| *b == b'\n').take(32);
    let changes = |line: &[u8]| -> Vec<Change> {
        let Ok(value) = serde_json::from_slice::<Value>(line) else { return Vec::new() };
        let kind = value.get("kind").and_then(Value::as_str).unwrap_or_default().to_owned();
        match kind.as_str() {
            "Pod" => serde_json::from_value(value).map(|o: Pod| vec![Change::Pod(o.into())]),
            "Namespace" => {
                serde_json::from_value(value).map(|o: Namespace| vec![Change::Namespace(o)])
            }
            "Node" => serde_json::from_value(value).map(|o: Node| vec![Change::Node(o)]),
            "NetworkPolicy" => serde_json::from_value(value).map(|o: NetworkPolicy| {
                assert!(o.problems.len() <= MAX_PROBLEMS, "problems are bounded");
                vec![Change::Policy(Box::new(o))]
            }),
            "ClusterNetworkPolicy" => serde_json::from_value(value).map(|o: ClusterPolicy| {
                assert!(o.problems.len() <= MAX_PROBLEMS, "problems are bounded");
                vec![Change::ClusterPolicy(Box::new(o))]
            }),
            _ => Ok(Vec::new()),
        }
        .unwrap_or_default()
    };
    let local = || {
        Change::Local(LocalPod {
            id: "a".into(),
            addresses: Box::from([[10, 32, 0, 5].into()]),
            pod: Some(PodRef::new("shop", "web-0")),
            uid: None,
        })
    };
    let settings = Settings {
        unknown: UnknownPods::Deny,
        own_node: OwnNodePolicy::Enforce,
        ipv4: true,
        ipv6: true,
    };
    let mut world = World::new(settings);
    world.apply(local());
    for line in lines() {
        for change in changes(line) {
            world.apply(change);
        }
    }
    let at_once = std::iter::once(local()).chain(lines().flat_map(changes));
    let mut other = World::new(settings);
    other.apply_all(at_once.collect());
    assert!(world.state() == other.state(), "one by one or at once, the state is the same");
    assert!(world.local_pod_statuses().len() <= 1);
    let _ = world.problems();
}
