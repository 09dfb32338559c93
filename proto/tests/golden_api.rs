//! Golden JSON exchanged by the CNI plugin and the agent. Their versions can differ briefly after
//! an upgrade, and for pods created before it. The only allowed change is adding a field with a
//! default.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use weft_proto::api::*;
use weft_proto::attachment::{Alias, AttachmentKey};

const FAILURE_HINT: &str = "the previous version of the plugin or the agent could not parse this: keep the field names, \
     and give new fields a default (ARCHITECTURE.md, Versions)";

fn key() -> AttachmentKey {
    AttachmentKey { container_id: "c1".into(), ifname: "eth0".into() }
}

/// Asserts that `value` serializes to `text` and deserializes from it, even with an unknown field
/// added.
fn assert_frozen<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: &T, text: &str) {
    assert_eq!(serde_json::to_string(value).unwrap(), text, "{FAILURE_HINT}");
    assert_eq!(&serde_json::from_str::<T>(text).unwrap(), value, "{FAILURE_HINT}");
    let more = format!("{},\"later\":[1]}}", &text[..text.len() - 1]);
    assert_eq!(&serde_json::from_str::<T>(&more).unwrap(), value, "{FAILURE_HINT}");
}

#[test]
fn plugin_requests_and_responses_are_frozen() {
    let port = PortMapping {
        host_port: 8080,
        container_port: 80,
        protocol: "tcp".into(),
        host_ip: Some("192.0.2.1".parse().unwrap()),
    };
    assert_frozen(
        &AttachRequest {
            key: key(),
            netns: "/var/run/netns/x".into(),
            args: [("K8S_POD_NAME".to_owned(), "p".to_owned())].into(),
            port_mappings: vec![port.clone()],
            wait_ms: Some(5),
            network: Some("weft".into()),
            named_network: None,
            resolver: None,
        },
        r#"{"container_id":"c1","ifname":"eth0","netns":"/var/run/netns/x","args":{"K8S_POD_NAME":"p"},"port_mappings":[{"hostPort":8080,"containerPort":80,"protocol":"tcp","hostIP":"192.0.2.1"}],"wait_ms":5,"network":"weft"}"#,
    );
    let minimal: AttachRequest =
        serde_json::from_str(r#"{"container_id":"c1","ifname":"eth0"}"#).unwrap();
    assert_eq!((minimal.key, minimal.wait_ms, minimal.port_mappings), (key(), None, vec![]));
    assert_eq!(minimal.network, None);
    let attachment = Attachment {
        key: key(),
        host_ifname: "weft0123456789a".into(),
        mac: "02:00:0a:20:00:05".into(),
        addresses: vec!["10.32.0.5".parse().unwrap()],
        bridge: "weft".into(),
        gateway_mac: "02:00:00:00:00:01".into(),
        mtu: 1450,
        ranges: vec!["10.32.0.0/12".parse().unwrap()],
        hairpin: true,
        existing: false,
        sources: vec!["10.47.255.254".parse().unwrap()],
        subnets: Vec::new(),
        multicast: false,
    };
    assert_frozen(
        &attachment,
        r#"{"container_id":"c1","ifname":"eth0","host_ifname":"weft0123456789a","mac":"02:00:0a:20:00:05","addresses":["10.32.0.5"],"bridge":"weft","gateway_mac":"02:00:00:00:00:01","mtu":1450,"ranges":["10.32.0.0/12"],"hairpin":true,"existing":false,"sources":["10.47.255.254"]}"#,
    );
    // The node has no address of its own yet.
    assert_frozen(
        &Attachment { sources: vec![], ..attachment },
        r#"{"container_id":"c1","ifname":"eth0","host_ifname":"weft0123456789a","mac":"02:00:0a:20:00:05","addresses":["10.32.0.5"],"bridge":"weft","gateway_mac":"02:00:00:00:00:01","mtu":1450,"ranges":["10.32.0.0/12"],"hairpin":true,"existing":false}"#,
    );
    // The format that the next version will send.
    let minimal: Attachment = serde_json::from_str(
        r#"{"container_id":"c1","ifname":"eth0","host_ifname":"weft0123456789a","mac":"02:00:0a:20:00:05","addresses":["10.32.0.5"],"gateway_mac":"02:00:00:00:00:01","mtu":1450,"ranges":["10.32.0.0/12"],"existing":false}"#,
    )
    .unwrap();
    assert_eq!((minimal.key, minimal.mtu), (key(), 1450));
    assert_frozen(
        &LeaseInfo {
            key: key(),
            addresses: vec!["10.32.0.5".parse().unwrap()],
            pod: Some("default/p".into()),
            uid: Some("u".into()),
            since_ms: 7,
            host_ifname: "weft0123456789a".into(),
            port_mappings: vec![port],
            network: Some("weft".into()),
            mac: None,
            names: Vec::new(),
        },
        r#"{"container_id":"c1","ifname":"eth0","addresses":["10.32.0.5"],"pod":"default/p","uid":"u","since_ms":7,"host_ifname":"weft0123456789a","port_mappings":[{"hostPort":8080,"containerPort":80,"protocol":"tcp","hostIP":"192.0.2.1"}],"network":"weft"}"#,
    );
    assert_frozen(
        &GcRequest { keep: vec![key()], network: Some("weft".into()) },
        r#"{"keep":[{"container_id":"c1","ifname":"eth0"}],"network":"weft"}"#,
    );
    // The format from before the plugin distinguished between networks.
    assert_frozen(
        &GcRequest { keep: vec![key()], network: None },
        r#"{"keep":[{"container_id":"c1","ifname":"eth0"}]}"#,
    );
    assert_frozen(
        &GcReply { released: vec![key()] },
        r#"{"released":[{"container_id":"c1","ifname":"eth0"}]}"#,
    );
    assert_frozen(
        &Readiness {
            ready: false,
            connectivity: true,
            transient: false,
            reasons: vec!["r".into()],
        },
        r#"{"ready":false,"connectivity":true,"reasons":["r"]}"#,
    );
    assert_frozen(
        &Readiness { ready: false, connectivity: true, transient: true, reasons: vec![] },
        r#"{"ready":false,"connectivity":true,"passing":true,"reasons":[]}"#,
    );
    assert_frozen(
        &ApiError { error: "exhausted".into(), message: "m".into(), retry_after_ms: Some(9) },
        r#"{"error":"exhausted","message":"m","retry_after_ms":9}"#,
    );
}

/// The alias format must work in all future versions, because a pod's interface keeps the alias it
/// was created with.
#[test]
fn interface_alias_format_is_frozen() {
    let alias = Alias {
        key: key(),
        addresses: vec!["10.32.0.5".parse().unwrap(), "fd00::5".parse().unwrap()],
        pod: Some("default/p".into()),
        uid: Some("u".into()),
        origin: None,
        mac: None,
    };
    let text = "weft1 c1 eth0 10.32.0.5,fd00::5 default/p u";
    assert_eq!(alias.to_text().as_deref(), Some(text), "{FAILURE_HINT}");
    assert_eq!(Alias::parse(text), Some(alias), "{FAILURE_HINT}");
    let later = Alias::parse("weft1 c1 eth0 10.32.0.5 default/p u more").unwrap();
    assert_eq!((later.key, later.uid.as_deref()), (key(), Some("u")));
}
