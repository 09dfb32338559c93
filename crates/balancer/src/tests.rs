//! Tests of allocation, validation, port shares and the conversion of MetalLB's objects.

use std::collections::BTreeMap;

use serde_json::{Value, from_value, json};
use weft_config::{Config, Flags, MapEnv};

use crate::allocate::allocate;
use crate::api::writer::{service_update, to_json};
use crate::cluster::{ClusterView, Member};
use crate::metallb::convert;
use crate::plan::egress::{port_blocks, update_shares};
use crate::settings::{PORT_BLOCKS, Settings};
use crate::store::Objects;

#[derive(Default)]
struct World {
    objects: Objects,
    settings: Settings,
}

impl World {
    fn put_pool(&mut self, name: &str, spec: &Value) {
        self.objects.pools.insert(
            name.into(),
            from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap(),
        );
    }

    fn add_service(&mut self, name: &str, port: u16, annotations: &Value) {
        let service = json!({
            "metadata": {"name": name, "annotations": annotations},
            "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ports": [{"port": port}]},
        });
        self.objects.services.insert(name.into(), from_value(service).unwrap());
    }

    /// Allocates and writes the status. Returns each Service's address, with `!` for an error.
    fn reconcile(&mut self) -> String {
        let config = Config::parse(&MapEnv::new([("NODE_NAME", "n1")]), &Flags::new())
            .unwrap()
            .load_balancer;
        self.settings = Settings::validate(&config, &self.objects, &[], &self.settings.valid_specs);
        let mut results = Vec::new();
        for (name, it) in allocate(
            &config,
            &self.objects,
            &self.settings,
            &ClusterView::default(),
            &BTreeMap::new(),
        ) {
            let service = self.objects.services.get_mut(&name).unwrap();
            if let Some(update) = service_update(service, Some(&it)) {
                service.status = from_value(to_json(&update)).unwrap();
            }
            assert_eq!(service_update(service, Some(&it)), None);
            let address = String::from_iter(it.addresses.iter().map(ToString::to_string));
            results.push(format!(
                "{name}={}{}",
                address.replace("192.0.2.", ""),
                it.error.map_or("", |_| "!")
            ));
        }
        results.join(" ")
    }
}

/// metallb#321, metallb#1774
#[test]
fn the_holder_keeps_an_address_until_it_is_deleted() {
    let mut world = World::default();
    world.put_pool("lan", &json!({"addresses": ["192.0.2.0/31"]}));
    world.add_service("b", 80, &json!({}));
    assert_eq!(world.reconcile(), "b=1");
    world.add_service("a", 80, &json!({"metallb.universe.tf/loadBalancerIPs": "192.0.2.1"}));
    assert_eq!(world.reconcile(), "a=! b=1");
    world.objects.services.remove("b");
    assert_eq!(world.reconcile(), "a=1");
}

#[test]
fn sharing_needs_the_same_key_and_different_ports() {
    let mut world = World::default();
    world.put_pool("lan", &json!({"addresses": ["192.0.2.1-192.0.2.9"]}));
    for (name, port, key) in
        [("a", 80, "x"), ("b", 81, "x"), ("c", 80, "x"), ("d", 82, "y"), ("e", 83, "")]
    {
        world.add_service(name, port, &json!({"metallb.io/allow-shared-ip": key}));
    }
    assert_eq!(world.reconcile(), "a=1 b=1 c=2 d=3 e=4");
}

#[test]
fn only_a_valid_pool_edit_changes_an_address() {
    let mut world = World::default();
    world.put_pool("lan", &json!({"addresses": ["192.0.2.1"]}));
    world.put_pool("other", &json!({"addresses": ["192.0.2.5"], "namespaces": ["shop"]}));
    world.add_service("a", 80, &json!({}));
    for (range, expected, problems) in [
        ("192.0.2.1", "a=1", 0),
        ("typo", "a=1", 1),
        ("192.0.2.4/30", "a=1", 1),
        ("192.0.2.2", "a=2", 0),
    ] {
        world.put_pool("lan", &json!({"addresses": [range]}));
        assert_eq!((&*world.reconcile(), world.settings.problems.len()), (expected, problems));
    }
}

#[test]
fn another_controllers_addresses_are_adopted_or_left_alone() {
    let mut world = World::default();
    world.put_pool("lan", &json!({"addresses": ["192.0.2.1-192.0.2.9"]}));
    for (name, ip, class) in
        [("a", "192.0.2.7", None), ("b", "192.0.2.70", None), ("c", "192.0.2.1", Some("other"))]
    {
        world.add_service(name, 80, &json!({}));
        let service = world.objects.services.get_mut(name).unwrap();
        service.status = from_value(json!({"loadBalancer": {"ingress": [{"ip": ip}]}})).unwrap();
        service.spec.load_balancer_class = class.map(Into::into);
    }
    world.add_service("d", 80, &json!({}));
    assert_eq!(world.reconcile(), "a=7 b=70! d=2");
}

#[test]
fn port_shares_are_disjoint_and_go_to_the_nodes_that_need_them() {
    for shares in 1..=PORT_BLOCKS {
        assert!((0..shares).flat_map(|it| port_blocks(it, shares)).eq(4..=255));
    }
    let members = ["a", "b", "c"].map(|it| (it.to_owned(), Member::default())).into();
    let cluster = ClusterView { me: "a".into(), members, ..ClusterView::default() };
    for (before, max_nodes, has_pods, after) in [
        ("b", 3, false, "b,a"),
        ("a,b", 2, false, ",b"),
        ("gone,b", 2, true, "a,b"),
        ("c,b", 2, true, "c,b"),
    ] {
        assert_eq!(
            update_shares(
                before.split(',').map(Into::into).collect(),
                max_nodes,
                &cluster,
                has_pods
            )
            .join(","),
            after
        );
    }
}

#[test]
fn metallb_objects_are_converted_unless_a_setting_would_be_lost() {
    let object = |kind, spec| json!({"kind": kind, "metadata": {"name": "x"}, "spec": spec});
    let mut input = json!({"items": [
        object("BGPAdvertisement", json!({"aggregationLength": 32, "communities": ["vpn"]})),
        object("L2Advertisement", json!({"ipAddressPools": ["another"]})),
        object("Community", json!({"communities": [{"name": "vpn", "value": "1:2"}]})),
        object("IPAddressPool", json!({"addresses": ["192.0.2.0/28"]})),
        object("BGPPeer", json!({"peerAddress": "10.0.0.1", "peerASN": 1, "myASN": 2, "holdTime": "1m30s", "password": "secret"})),
    ]});
    let items = &convert(&input).unwrap().list["items"];
    assert_eq!(
        items[0]["spec"],
        json!({"addresses": ["192.0.2.0/28"], "avoidBuggyIPs": false, "announce": ["BGP"], "communities": ["1:2"]})
    );
    assert_eq!(
        items[1]["spec"],
        json!({"address": "10.0.0.1", "asn": 1, "localASN": 2, "holdTimeSeconds": 90, "passwordKey": "x"})
    );
    input["items"][0]["spec"]["aggregationLength"] = json!(24);
    assert!(format!("{:#}", convert(&input).unwrap_err()).contains("aggregationLength"));
}
