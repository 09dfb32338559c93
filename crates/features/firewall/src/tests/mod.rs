mod changes;
mod life_cycle;
mod promises;
mod waiting_changes;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use proptest::prelude::*;
use serde_json::{Value, json};
use weft_netlink::route::{Address, Link};
use weft_proto::api::firewall::FirewallMode;

use crate::cluster::Cluster;
use crate::filter::{Filter, Packet};
use crate::host::Host;
use crate::rules::{Loss, Rules};
use crate::source::parse_file;
use crate::spec::{self, Documents};
use crate::usage::Usage;
use crate::{Listener, UsageReport, suggest};

const NO_PORTS: &BTreeSet<u16> = &BTreeSet::new();
const EVERYONE: [&str; 2] = ["0.0.0.0/0", "::/0"];
const MINUTE: Duration = Duration::from_secs(60);
const NODE: [u8; 4] = [192, 0, 2, 1];

fn add_up(documents: &Documents) -> anyhow::Result<Rules> {
    spec::add_up(documents)
}

pub(crate) fn try_parse(mut spec: Value) -> anyhow::Result<Rules> {
    spec.as_object_mut().unwrap().entry("mode").or_insert(json!("Enforce"));
    add_up(&[("default".to_owned(), spec)].into())
}

fn parse(spec: Value) -> Rules {
    try_parse(spec).unwrap()
}

fn host() -> Host {
    Host { addresses: [(NODE.into(), "eth0".to_owned())].into(), ..Host::default() }
}

fn syn(client: u8, port: u16) -> Packet {
    Packet { protocol: 6, to: (NODE, port).into(), from: IpAddr::from([10, 0, 0, client]) }
}

fn admits(rules: &Rules, packet: Packet) -> bool {
    Filter::new(rules, &Cluster::default(), &host()).admit(packet, String::new).is_some()
}

#[test]
fn errors_name_the_field_and_the_fix() {
    let ranges = Vec::from_iter((1..300).map(|port| format!("{port}-400")));
    for (spec, expected) in [
        (json!({"mode": "enforce"}), "Audit or Enforce"),
        (json!({"adminfrom": []}), "unknown field `adminfrom`"),
        (json!({"nodeSelector": {"role": "edge"}}), "nodeSelector: unknown field `role`"),
        (json!({"adminFrom": "10.0.0.1"}), "must be a list"),
        (json!({"adminFrom": ["10.0.0.5/2"]}), "write 0.0.0.0/2 or 10.0.0.5"),
        (json!({"adminPorts": [0]}), "adminPorts[0]"),
        (json!({"trustedInterfaces": ["*"]}), "not an interface name"),
        (json!({"trustedInterfaces": ["wg+"]}), "ends with `*`"),
        (json!({"allow": [{}]}), "need `ports`"),
        (json!({"allow": [{"protocol": 112, "ports": [1]}]}), "must not have"),
        (json!({"allow": [{"protocol": "VRRP"}]}), "or a number"),
        (json!({"allow": [{"ports": [80, 65536]}]}), "allow[0]: ports[1]"),
        (json!({"allow": [{"ports": ["90-80"]}]}), "ends before"),
        (json!({"allow": [{"ports": [80], "from": []}]}), "`from` is empty"),
        (json!({"allow": [{"ports": [80], "from": ["::1"], "to": ["10.0.0.1"]}]}), "IP family"),
        (json!({"allow": [{"ports": ranges}]}), "more than 256"),
    ] {
        let error = format!("{:#}", try_parse(spec).unwrap_err());
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_second_object_neither_ends_enforcement_nor_opens_the_administration_ports() {
    let first = json!({"mode": "Enforce", "adminFrom": ["10.0.0.1"]});
    let second = json!({"mode": "Audit", "allow": [{"ports": [80]}]});
    let rules = add_up(&[("a".to_owned(), first), ("b".to_owned(), second)].into()).unwrap();
    assert_eq!(rules.mode, FirewallMode::Enforce);
    let verdicts = [syn(1, 22), syn(2, 22), syn(2, 80)].map(|packet| admits(&rules, packet));
    assert_eq!(verdicts, [true, false, true]);
}

/// Nodes of different versions compare digests, and a node stores that of the rules which it must not retry.
#[test]
fn the_digest_is_frozen() {
    let every_field = json!({
        "adminFrom": ["192.0.2.0/24", "2001:db8::1"], "adminPorts": [2222], "trustedInterfaces": ["wg*"],
        "allow": [
            {"ports": [80, "8000-8100"], "from": ["198.51.100.0/24"], "to": ["10.32.0.0/12"]},
            {"protocol": "UDP", "ports": [53]},
            {"protocol": 112},
        ],
    });
    let digests = [json!({"mode": "Audit"}), every_field].map(|spec| parse(spec).digest());
    assert_eq!(digests, ["6a02527ba25185e1", "1907d40fba514e12"]);
}

#[test]
fn changes_are_classified_by_what_they_lose() {
    let allow = |ports: &str| json!({"allow": [{"ports": [ports]}]});
    let vpn =
        json!({"trustedInterfaces": ["wg0"], "allow": [{"protocol": "UDP", "ports": [51820]}]});
    for (old, new, loss) in [
        (json!({"mode": "Audit"}), json!({}), Loss::AdminAccess),
        (allow("80"), json!({"mode": "Audit"}), Loss::Nothing),
        (allow("80"), allow("70-90"), Loss::Nothing),
        (allow("70-90"), allow("80"), Loss::OtherAccess),
        (allow("20-30"), json!({}), Loss::AdminAccess),
        (json!({"adminFrom": ["10.0.0.1"]}), json!({"adminFrom": ["10.0.0.0/8"]}), Loss::Nothing),
        (json!({}), json!({"adminFrom": ["0.0.0.0/0"]}), Loss::AdminAccess),
        (json!({"adminPorts": [2222]}), allow("2222"), Loss::AdminAccess),
        (json!({"trustedInterfaces": ["wg0"]}), json!({}), Loss::AdminAccess),
        // talos#13926
        (vpn, json!({"trustedInterfaces": ["wg0"]}), Loss::AdminAccess),
    ] {
        assert_eq!(parse(old.clone()).compare(&parse(new), NO_PORTS), loss, "{old}");
    }
}

#[test]
fn a_file_that_kubectl_would_misread_is_rejected() {
    let object = |spec: &str| {
        format!(
            "apiVersion: weft.io/v1alpha1\nkind: NodeFirewall\nmetadata: {{name: a}}\nspec:\n  mode: Enforce\n{spec}"
        )
    };
    for (text, expected) in [
        (object("").repeat(2), "duplicate"),
        (object("  allow:\n  - ports: [1]\n    ports: [2]\n"), "duplicate"),
        (r#"{"kind": "a"} {"spec": {"allow": [], "allow": []}}"#.to_owned(), "duplicate"),
        (object("  allow: [{ports: [0443]}]"), "octal"),
    ] {
        let error = parse_file(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("Policy"), "{error}");
    }
    let merged = "  allow:\n  - &base {ports: [1], from: [10.0.0.1]}\n  - {<<: *base, ports: [2]}\nstatus: {}";
    assert!(add_up(&parse_file(object(merged).as_bytes()).unwrap()).unwrap().has_tcp_grant(2));
}

#[test]
fn join_ports_are_only_for_named_administrators_and_a_local_egress_ip_opens_nothing() {
    let mut cluster = Cluster { join_ports: [2380].into(), ..Cluster::default() };
    cluster.balancer.egress_ips.insert(NODE.into());
    for (spec, expected) in [
        (json!({}), [false, false]),
        (json!({"adminFrom": ["0.0.0.0/0"]}), [false, false]),
        (json!({"adminFrom": ["10.0.0.1"]}), [true, false]),
    ] {
        let (rules, host) = (parse(spec), host());
        let filter = Filter::new(&rules, &cluster, &host);
        assert_eq!(
            [1, 2].map(|client| filter.admit(syn(client, 2380), String::new).is_some()),
            expected
        );
    }
}

#[test]
fn a_member_reports_only_the_addresses_that_it_connects_from() {
    let (mut links, mut addresses) = (Vec::new(), Vec::new());
    for (index, (name, kind, cidrs)) in (1..).zip([
        ("lo", "", "127.0.0.1/8 10.255.0.1/32"),
        ("eth0", "", "192.0.2.1/24 192.0.2.200/32 fe80::11/64"),
        ("mybridge", "bridge", "172.18.0.1/16"),
        ("veth1", "veth", "fe80::99/64"),
        ("nodelocaldns", "dummy", "169.254.20.10/32"),
        ("kube-ipvs0", "dummy", "10.96.0.1/32"),
        ("tailscale0", "tun", "100.64.0.1/32"),
    ]) {
        links.push(Link { index, name: name.into(), kind: kind.into(), ..Link::default() });
        let cidrs = cidrs.split(' ').map(|cidr| cidr.parse::<ipnet::IpNet>().unwrap());
        addresses.extend(cidrs.map(|it| Address {
            link: index,
            address: it.addr(),
            prefix_len: it.prefix_len(),
            scope: 0,
            flags: 0,
        }));
    }
    let found = Host::from_links(&links, &addresses).source_addresses;
    assert_eq!(json!(found), json!(["10.255.0.1", "100.64.0.1", "192.0.2.1", "fe80::11"]));
}

#[test]
fn a_suggestion_lists_what_listens_and_names_its_sources() {
    let mut node = UsageReport { ssh_ports: [2222].into(), ..UsageReport::default() };
    node.bridges = ["br-apps", "no+name"].map(str::to_owned).into();
    for port in [25, 443, 2222, 30080] {
        node.listeners.insert(Listener {
            protocol: 6,
            port,
            address: None,
            owner: "first\nsecond".to_owned(),
        });
    }
    let (cluster, host) = (Cluster::default(), host());
    node.usage.record(syn(1, 443), &Filter::new(&Rules::default(), &cluster, &host));
    let text = suggest(&[node]);
    assert!(text.contains("[25]") && text.contains("[30080]"), "{text}");
    let expected = json!({"adminFrom": EVERYONE, "adminPorts": [2222], "trustedInterfaces": ["br-apps"],
        "allow": [{"ports": [443], "from": EVERYONE}]});
    assert_eq!(add_up(&parse_file(text.as_bytes()).unwrap()).unwrap(), parse(expected));
}

#[test]
fn a_suggestion_stays_within_the_limits() {
    let (cluster, host, mut node) = (Cluster::default(), host(), UsageReport::default());
    let filter = Filter::new(&Rules::default(), &cluster, &host);
    for port in 1000..1300 {
        node.usage.record(Packet { to: ([10, 32, 0, 5], port).into(), ..syn(1, 0) }, &filter);
    }
    let text = suggest(&[node]);
    assert_eq!(add_up(&parse_file(text.as_bytes()).unwrap()).unwrap().grants.len(), 256);
    assert_eq!(text.matches("beyond a limit").count(), 44);
}

#[test]
fn a_suggestion_opens_public_ports_to_all_and_no_sensitive_port() {
    let documents = Documents::from([("on".to_owned(), json!({"mode": "Audit", "adminFrom": []}))]);
    let (cluster, host, mut usage) = (Cluster::default(), host(), Usage::default());
    let filter = Filter::new(&add_up(&documents).unwrap(), &cluster, &host);
    let suggest_for = |usage: &Usage| {
        let node = UsageReport {
            documents: documents.clone(),
            usage: usage.clone(),
            ..UsageReport::default()
        };
        add_up(&parse_file(suggest(&[node]).as_bytes()).unwrap()).unwrap()
    };
    [syn(1, 22), syn(1, 2379)].into_iter().for_each(|packet| usage.record(packet, &filter));
    assert_eq!(suggest_for(&usage), parse(json!({"adminFrom": []})));
    (1..100).for_each(|client| usage.record(syn(client, 443), &filter));
    usage.record(syn(1, 9100), &filter);
    let allow =
        json!([{"ports": [443], "from": EVERYONE}, {"ports": [9100], "from": ["10.0.0.1"]}]);
    assert_eq!(suggest_for(&usage), parse(json!({"adminFrom": [], "allow": allow})));
    (1..5000).for_each(|port| usage.record(syn(1, port), &filter));
    assert!(usage.is_truncated && usage.servers.len() == 1024);
}

#[test]
fn only_the_bridges_of_engines_without_a_nic_are_private() {
    for (name, port_kind, is_private) in [
        ("docker0", "veth", true),
        ("br-0123456789ab", "veth", true),
        ("virbr0", "tun", true),
        ("virbr0", "", false),
        ("br-wan", "veth", false),
    ] {
        let bridge = Link { index: 1, name: name.into(), kind: "bridge".into(), ..Link::default() };
        let port = Link { index: 2, master: Some(1), kind: port_kind.into(), ..Link::default() };
        let host = Host::from_links(&[bridge, port], &[]);
        assert_eq!(host.private_bridges.contains(name), is_private, "{name}");
    }
}

fn any_rules() -> impl Strategy<Value = Rules> {
    let cidr = || prop::sample::select(vec!["10.0.0.0/30", "10.0.0.2/31", "10.0.0.3", "::/0"]);
    let rule = (21..25, 0..3, cidr())
        .prop_map(|(first, more, from)| json!({"ports": [format!("{first}-{}", first + more)], "from": [from]}));
    (cidr(), prop::collection::vec(rule, 0..3))
        .prop_map(|(admin, allow)| parse(json!({"adminFrom": [admin], "allow": allow})))
}

proptest! {
    #[test]
    fn no_change_loses_more_than_its_class_says(old in any_rules(), new in any_rules()) {
        for packet in (0..5).flat_map(|client| (20..28).map(move |port| syn(client, port))) {
            if admits(&old, packet) && !admits(&new, packet) {
                let least = if packet.to.port() == 22 { Loss::AdminAccess } else { Loss::OtherAccess };
                prop_assert!(old.compare(&new, NO_PORTS) >= least);
            }
        }
    }

    #[test]
    fn any_text_is_accepted_or_gets_a_short_error(text in "[-0-9a-f:./*é ]{0,12}|.{500}") {
        for spec in [
            json!({"adminFrom": [text]}),
            json!({"trustedInterfaces": [text]}),
            json!({"allow": [{"ports": [text]}]}),
            json!({"allow": [{"protocol": text}]}),
            json!({&text: 1}),
        ] {
            let error = try_parse(spec).err().map(|error| format!("{error:#}"));
            prop_assert!(error.unwrap_or_default().chars().count() < 250);
        }
    }
}
