//! Fuzzes the plugin's input from the container runtime, and the kernel messages that the plugin
//! and the agent read.

use std::net::IpAddr;

use weft_netlink::route::{Address, Link, Neighbor, Route};
use weft_proto::attachment::{Alias, AttachmentKey, MAX_ALIAS_LEN};
use weft_proto::cni::{CniError, CniResult, Command, Conf, Env, SpecVersion, parse_args};

fn assert_valid_error(error: &CniError) {
    assert!(error.code > 0 && !error.msg.is_empty());
    let json = serde_json::from_str::<serde_json::Value>(&error.to_json("1.0.0"));
    assert!(json.is_ok_and(|json| json["code"] == error.code));
}

pub(super) fn confs() -> Vec<Vec<u8>> {
    [
        r#"{"cniVersion":"1.0.0","name":"weft","type":"weft","mtu":1400,"hairpinMode":true,"ipam":{"routes":[{"dst":"0.0.0.0/0","gw":"169.254.1.1"}]},"dns":{"nameservers":["10.0.0.1"]},"runtimeConfig":{"portMappings":[{"hostPort":80,"containerPort":8080,"protocol":"tcp","hostIP":"192.0.2.1"}],"bandwidth":{"ingressRate":1000,"ingressBurst":1000,"egressRate":0,"egressBurst":0}},"agentAddr":"127.0.0.1:6784","runDir":"/run/weft","logFile":"/x","disableGC":true}"#,
        r#"{"cniVersion":"1.1.0","name":"weft","cni.dev/valid-attachments":[{"containerID":"a","ifname":"eth0"}],"prevResult":{"cniVersion":"1.1.0","interfaces":[{"name":"eth0","mac":"0a:58:0a:20:00:05","mtu":1450,"sandbox":"/x"}],"ips":[{"address":"10.32.0.5/32","gateway":"169.254.1.1","interface":0}],"routes":[{"dst":"0.0.0.0/0","gw":"169.254.1.1","table":7}],"dns":{}}}"#,
        r#"{"cniVersion":"1.0.0","name":"app","weftNetwork":"app","runtimeConfig":{"ips":["10.40.0.9/24"]},"args":{"cni":{"mac":"02:00:00:00:00:07"}}}"#,
        r#"{"cniVersion":"0.2.0","name":"weft","prevResult":{"cniVersion":"0.2.0","ip4":{"ip":"10.32.0.5/32","gateway":"169.254.1.1","routes":[{"dst":"0.0.0.0/0"}]},"dns":{}}}"#,
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}

/// Fuzzes the network configuration on standard input. A `prevResult` that parses must survive a
/// round trip.
pub(super) fn conf(bytes: &[u8]) {
    let _ = Conf::version_text(bytes);
    let conf = match Conf::parse(bytes) {
        Ok(conf) => conf,
        Err(error) => return assert_valid_error(&error),
    };
    assert!(conf.mtu != Some(0) && !conf.name.is_empty());
    if let Err(error) = conf.network.request(&std::collections::BTreeMap::new()) {
        assert_valid_error(&error);
    }
    let Some(prev) = &conf.prev_result else { return };
    match CniResult::parse(prev) {
        Ok(outcome) => {
            // The newest spec version can express everything, so it must round-trip.
            let encoded = outcome.to_json(SpecVersion::V1_1_0, None);
            // Missing DNS settings are encoded as empty ones.
            match encoded.as_object().map(CniResult::parse) {
                Some(Ok(round_tripped)) => {
                    assert_eq!(CniResult { dns: outcome.dns.clone(), ..round_tripped }, outcome);
                }
                other => unreachable!("{other:?} of {encoded}"),
            }
            for version in [SpecVersion::V0_1_0, SpecVersion::V0_4_0, SpecVersion::V1_0_0] {
                assert!(outcome.to_json(version, Some(prev)).is_object());
            }
        }
        Err(error) => assert_valid_error(&error),
    }
}

pub(super) fn envs() -> Vec<Vec<u8>> {
    let all = "CNI_COMMAND=ADD\nCNI_CONTAINERID=abc-1\nCNI_IFNAME=eth0\nCNI_NETNS=/var/run/netns/x\nCNI_ARGS=IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web-0;K8S_POD_UID=u;X=y";
    let verbs = ["DEL", "CHECK", "STATUS", "GC", "VERSION"];
    let mut out = vec![all.as_bytes().to_vec()];
    out.extend(verbs.map(|verb| all.replace("ADD", verb).into_bytes()));
    out
}

/// Fuzzes the environment, one variable per line. An accepted attachment key must be safe to use in
/// an interface alias and in an API path.
pub(super) fn env(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let vars: std::collections::BTreeMap<_, _> =
        text.lines().filter_map(|line| line.split_once('=')).collect();
    match Env::read(|name| vars.get(name).map(|value| (*value).to_owned())) {
        Ok(env) => {
            if matches!(env.command, Command::Add | Command::Check | Command::Del) {
                let key = env.key;
                assert!((1..=15).contains(&key.ifname.len()) && !key.ifname.contains(['/', ' ']));
                assert!(!key.container_id.is_empty() && !key.container_id.contains(['/', ' ']));
                let addresses = vec![IpAddr::from([255; 4]), IpAddr::from([255; 16])];
                let alias = Alias { key, addresses, pod: None, uid: None, origin: None, mac: None };
                let read = alias.to_text().and_then(|text| Alias::parse(&text));
                assert_eq!(read, Some(alias));
            }
        }
        Err(error) => assert_valid_error(&error),
    }
    if let Err(error) = parse_args(&text) {
        assert_valid_error(&error);
    }
}

pub(super) fn netavark_calls() -> Vec<Vec<u8>> {
    let network = r#"{"name":"app","id":"2f25","driver":"weft","subnets":[{"subnet":"10.40.0.0/24"},{"subnet":"fd00::/64"}],"ipv6_enabled":true,"internal":false,"dns_enabled":true,"options":{"name":"shop","mtu":"1300","run_dir":"/run/weft"},"ipam_options":{"driver":"none"}}"#;
    let container = format!(
        r#"{{"container_id":"75ab","container_name":"web","port_mappings":[{{"container_port":80,"host_ip":"192.0.2.1","host_port":8080,"protocol":"tcp,udp","range":3}}],"network":{network},"network_options":{{"aliases":["www"],"interface_name":"eth0","static_ips":["10.40.0.9"],"static_mac":"02:00:00:00:00:07"}}}}"#
    );
    let resolv_conf = "nameserver 192.0.2.53\nnameserver fe80::1%eth0\nsearch example.com\n";
    [network, &container, resolv_conf].map(|text| text.as_bytes().to_vec()).into()
}

pub(super) fn aliases() -> Vec<Vec<u8>> {
    let key = AttachmentKey { container_id: "abc".to_owned(), ifname: "eth0".to_owned() };
    let alias = Alias {
        key,
        addresses: vec![IpAddr::from([10, 32, 0, 5]), IpAddr::from([0xfd; 16])],
        pod: Some("default/web".to_owned()),
        uid: Some("u-1".to_owned()),
        origin: None,
        mac: None,
    };
    alias.to_text().map(String::into_bytes).into_iter().collect()
}

/// Fuzzes an interface alias, which any privileged process may have written.
pub(super) fn alias(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let Some(alias) = Alias::parse(&text) else { return };
    let Some(round_tripped) = alias.to_text() else { return };
    assert!(round_tripped.len() <= MAX_ALIAS_LEN);
    let read = Alias::parse(&round_tripped);
    let same = read
        .as_ref()
        .is_some_and(|read| read.key == alias.key && read.addresses == alias.addresses);
    assert!(same, "{alias:?} {read:?}");
}

/// Fuzzes the netlink messages that the plugin parses.
pub(super) fn view(bytes: &[u8]) {
    for payload in [bytes, bytes.get(16..).unwrap_or_default()] {
        if let Some(link) = Link::parse(payload) {
            assert!(link.name.len() <= 3 * bytes.len());
        }
        let _ = Address::parse(payload);
        let _ = Route::parse(payload);
        let _ = Neighbor::parse(payload);
    }
}

pub(super) fn zeros() -> Vec<Vec<u8>> {
    vec![vec![0; 64]]
}

/// Encodes one netlink attribute.
fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
    let mut out = [length.to_ne_bytes(), kind.to_ne_bytes()].concat();
    out.extend(value);
    out.resize(out.len().next_multiple_of(4), 0);
    out
}

pub(super) fn nflog_messages() -> Vec<Vec<u8>> {
    let mut v4 = vec![0x45; 28];
    v4[9] = 6;
    let mut v6 = vec![0x60; 56];
    (v6[6], v6[40], v6[41]) = (0, 17, 0);
    let message = |prefix: &str, packet: &[u8]| {
        [vec![0; 4], attribute(10, prefix.as_bytes()), attribute(9, packet)].concat()
    };
    vec![
        message("weft-policy in:\0", &v4),
        message("weft-policy out:\0", &v6),
        message("weft-policy stray:\0", &v4),
    ]
}

pub(super) fn conntrack_entries() -> Vec<Vec<u8>> {
    let tuple = |from: [u8; 4], to: [u8; 4]| {
        let addresses = [attribute(1, &from), attribute(2, &to)].concat();
        let ports = [attribute(1, &[6]), attribute(2, &[0, 80]), attribute(3, &[1, 0])].concat();
        [attribute(1, &addresses), attribute(2, &ports)].concat()
    };
    let (a, b) = ([10, 32, 0, 5], [10, 32, 0, 6]);
    let whole = [attribute(1, &tuple(a, b)), attribute(2, &tuple(b, a)), attribute(12, &[0; 4])];
    vec![whole.concat()]
}
