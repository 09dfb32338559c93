//! Tests of the pure parts, from API objects to set elements.

mod failover;
mod tenants;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde::de::DeserializeOwned;
use serde_json::{Value as Json, json};
use weft_config::NodePortAddresses;
use weft_kube::services::{ServiceChanges, ServiceIndex};
use weft_kube::watch::Update;
use weft_netlink::conntrack::Entry;
use weft_netlink::uapi::{IPPROTO_TCP, IPPROTO_UDP};
use weft_testkit::{Ns, TempDir};

use crate::compile::{LocalNode, compile};
use crate::model::CompiledService;
use crate::nft::sets::{Delta, Key, MAX_POOL_SIZE, POOL_SIZE_MASK, PoolId, Value};
use crate::nft::writer::TableWriter;
use crate::settings::node_settings;
use crate::stale::CleanupRequest;
use crate::store::Store;
use crate::table::Table;
use crate::{cache, sysctls};

fn put<T: DeserializeOwned>(object: &Json) -> Update<T> {
    Update::Put(serde_json::from_str(&object.to_string()).unwrap())
}

/// Returns `base` with the top-level fields of `more`.
fn merged(mut base: Json, more: &Json) -> Json {
    base.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    base
}

fn service(spec: &Json) -> Json {
    json!({
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": merged(json!({"clusterIP": "10.96.0.1", "ports": [{"port": 80}]}), spec),
        "status": {"loadBalancer": {"ingress": [
            {"ip": "192.0.2.1"}, {"ip": "192.0.2.2", "ipMode": "Proxy"}, {"hostname": "lb"},
        ]}},
    })
}

fn endpoint(number: usize, more: &Json) -> Json {
    merged(json!({"addresses": [format!("10.32.{}.{}", number / 256, number % 256)]}), more)
}

fn slice(name: &str, endpoints: &[Json]) -> Json {
    json!({
        "metadata": {"namespace": "shop", "name": name, "labels": {"kubernetes.io/service-name": "web"}},
        "ports": [{"port": 8080}, {"port": 8080, "protocol": "UDP"}], "endpoints": endpoints,
    })
}

fn plain_slice(numbers: impl Iterator<Item = usize>) -> [Json; 1] {
    [slice("a", &Vec::from_iter(numbers.map(|number| endpoint(number, &json!({})))))]
}

/// Passes a Service and its slices to the store, as the catalog would.
fn put_service(store: &mut Store, service: &Json, slices: &[Json]) {
    let mut index = ServiceIndex::default();
    let keys = index.update_services(put(service));
    for slice in slices {
        index.update_slices(put(slice));
    }
    let views = keys.into_iter().map(|key| (key.clone(), index.view(&key))).collect();
    store.update_services(ServiceChanges { is_complete: true, views, ..ServiceChanges::default() });
}

fn store(service: &Json, slices: &[Json]) -> Store {
    let addresses = vec![IpAddr::from([172, 16, 0, 1])];
    let mut store = Store::new(LocalNode {
        name: "n1".into(),
        zone: "z1".into(),
        addresses,
        is_external: false,
    });
    put_service(&mut store, service, slices);
    store
}

fn compiled(spec: &Json, slices: &[Json]) -> CompiledService {
    store(&service(spec), slices).compile("shop/web").unwrap()
}

/// Returns the indexes of the endpoints that the policies `Cluster` and `Local` select.
fn selected(endpoints: &[Json]) -> [String; 2] {
    let numbered = Vec::from_iter(endpoints.iter().enumerate().map(|(at, it)| endpoint(at, it)));
    let port = compiled(&json!({}), &[slice("a", &numbered)]).ports.remove(0);
    [port.cluster, port.local]
        .map(|all| all.iter().map(|it| it.ip().to_string().replace("10.32.0.", "")).collect())
}

#[test]
fn an_address_that_two_nodes_claim_counts_as_local() {
    let on = |node: &str| slice(node, &[endpoint(0, &json!({"nodeName": node}))]);
    let port = compiled(&json!({}), &[on("n0"), on("n1"), on("n2")]).ports.remove(0);
    assert_eq!((port.cluster.len(), port.local.len()), (1, 1));
}

#[test]
fn terminating_endpoints_are_the_fallback_of_each_policy() {
    let local = |conditions| json!({"nodeName": "n1", "conditions": conditions});
    let terminating = local(json!({"ready": false, "serving": true, "terminating": true}));
    let stopped = local(json!({"ready": false, "serving": false, "terminating": true}));
    let unready = local(json!({"ready": false}));
    assert_eq!(selected(&[json!({}), terminating.clone(), unready.clone()]), ["0", "1"]);
    assert_eq!(selected(&[stopped.clone(), terminating.clone()]), ["1", "1"]);
    assert_eq!(selected(&[stopped, unready]), ["", ""]);
    let published_not_ready = local(json!({"ready": true, "serving": false}));
    assert_eq!(selected(&[terminating, published_not_ready]), ["1", "1"]);
    assert_eq!(
        selected(&[json!({}), json!({"topology": {"kubernetes.io/hostname": "n1"}})]),
        ["01", "1"]
    );
}

#[test]
fn hints_count_only_if_every_ready_endpoint_has_one_and_one_names_this_node() {
    let zone = |zone| json!({"hints": {"forZones": [{"name": zone}]}});
    let both =
        |node, zone| json!({"hints": {"forNodes": [{"name": node}], "forZones": [{"name": zone}]}});
    for (endpoints, expected) in [
        ([both("n1", "z1"), both("n2", "z1"), both("n3", "z2")], "0"),
        ([both("n4", "z1"), both("n2", "z1"), both("n3", "z2")], "01"),
        ([both("n1", "z1"), zone("z1"), zone("z2")], "01"),
        ([zone("z1"), zone("z2"), json!({})], "012"),
        ([zone("z1"), zone("z2"), json!({"conditions": {"ready": false}})], "0"),
        ([zone("z2"), zone("z2"), zone("z3")], "012"),
    ] {
        assert_eq!(selected(&endpoints)[0], expected, "{endpoints:?}");
    }
}

#[test]
fn slices_are_merged_by_port_name_and_protocol() {
    let one = |number: usize, more| {
        merged(slice(&number.to_string(), &[endpoint(number, &json!({}))]), &more)
    };
    let mut headless = one(9, json!({}));
    headless["metadata"]["labels"]["service.kubernetes.io/headless"] = json!("");
    let slices = [
        slice("0", &[endpoint(1, &json!({"conditions": {"ready": false, "terminating": true}}))]),
        one(1, json!({})),
        one(2, json!({"ports": [{"name": null, "port": 9090}]})),
        one(3, json!({"endpoints": [{"addresses": ["10.32.0.3", "10.32.0.33"]}]})),
        one(4, json!({"ports": [{"name": "other", "port": 1}, {"protocol": "UDP", "port": 1}]})),
        one(5, json!({"ports": [{}]})),
        one(6, json!({"ports": null, "endpoints": null})),
        one(7, json!({"addressType": "FQDN"})),
        one(8, json!({"endpoints": [{"addresses": ["fd00::8"]}]})),
        headless,
    ];
    let found = compiled(&json!({}), &slices);
    assert_eq!(
        format!("{:?}", found.ports[0].cluster),
        "[10.32.0.1:8080, 10.32.0.2:9090, 10.32.0.3:8080]"
    );
    assert!(found.problems.is_empty());
    assert_eq!(found.ports[0].external.len(), 1, "`ipMode: Proxy` and host names are skipped");
}

#[test]
fn services_without_a_cluster_ip_or_of_another_proxy_are_skipped() {
    let mut foreign = service(&json!({}));
    foreign["metadata"]["labels"] = json!({"service.kubernetes.io/service-proxy-name": ""});
    for skipped in
        [foreign, service(&json!({"clusterIP": "None"})), service(&json!({"type": "ExternalName"}))]
    {
        assert_eq!(store(&skipped, &[]).compile("shop/web"), None);
    }
}

#[test]
fn an_invalid_source_range_never_opens_a_service() {
    for (ranges, expected) in [
        (json!([]), "None"),
        (json!(["fd00::/8"]), "None"),
        (json!(["10.0.0.0/8", "0.0.0.0/0"]), "None"),
        (json!([" 10.1.2.3/8", "10.0.0.0/8"]), "Some([10.0.0.0/8])"),
        (json!(["172.16.0.0/24"]), "Some([172.16.0.0/24, 192.0.2.1/32])"),
        (json!(["10.0.0.0/33"]), "Some([])"),
    ] {
        let found = compiled(&json!({"loadBalancerSourceRanges": ranges}), &[]);
        assert_eq!(format!("{:?}", found.ports[0].source_ranges), expected);
    }
}

#[test]
fn an_oversized_service_is_served_up_to_the_limits() {
    let ports = Vec::from_iter((1..=10).map(|port| json!({"port": port})));
    let found = compiled(&json!({"ports": ports}), &plain_slice(0..9000));
    assert_eq!((found.ports.len(), found.ports[0].cluster.len()), (7, MAX_POOL_SIZE));
    assert_eq!(found.problems.len(), 2, "{:?}", found.problems);
}

#[test]
fn source_ranges_without_a_load_balancer_ip_are_not_stored() {
    let pending = merged(
        service(&json!({"loadBalancerSourceRanges": ["10.0.0.0/8"]})),
        &json!({"status": {}}),
    );
    assert_eq!(store(&pending, &[]).compile("shop/web").unwrap().ports[0].source_ranges, None);
}

#[test]
fn a_new_list_deletes_missing_objects_only_at_its_end() {
    let mut index = ServiceIndex::default();
    index.update_services(put(&service(&json!({}))));
    index.update_slices(put(&plain_slice(0..2)[0]));
    let count = |index: &ServiceIndex| {
        compile(&index.view("shop/web").unwrap(), &LocalNode::default()).unwrap().ports[0]
            .cluster
            .len()
    };
    assert!(index.update_slices(Update::Begin(String::new())).is_empty());
    assert_eq!(count(&index), 2);
    assert_eq!(index.update_slices(Update::End(String::new())), ["shop/web"]);
    assert_eq!(count(&index), 0);
    assert!(!store(&service(&json!({})), &[]).is_complete(), "the Node has not been listed");
}

#[test]
fn a_service_cidr_that_overlaps_the_nodes_or_pods_is_not_dropped() {
    let mut store = store(&service(&json!({})), &[]);
    store.update_cidrs(put(
        &json!({"spec": {"cidrs": ["172.16.0.0/16", "10.33.0.0/24", "10.96.0.0/12"]}}),
    ));
    let settings =
        node_settings(&NodePortAddresses::Auto, None, &["10.32.0.0/12".parse().unwrap()], &store);
    assert_eq!(format!("{:?}", settings.service_cidrs), "[10.96.0.0/12]");
}

#[test]
fn one_changed_endpoint_changes_few_elements() {
    let mut table = Table::default();
    let mut update = |numbers: std::ops::Range<usize>| {
        let mut delta = Delta::default();
        table.update(
            "shop/web",
            Some(Arc::new(compiled(&json!({}), &plain_slice(numbers)))),
            &mut delta,
        );
        (delta.removed.len(), delta.added.len())
    };
    update(0..1000);
    assert_eq!(update(0..1000), (0, 0));
    assert_eq!(update(1..1001), (1, 1));
    // The last endpoint fills the gap, and both frontends get the new size.
    assert_eq!(update(2..1001), (4, 3));
}

/// Returns a Service whose addresses often collide with those of others.
fn random_service(rng: &mut StdRng) -> CompiledService {
    let mut pick =
        |values: Json| values[rng.random_range(0..values.as_array().unwrap().len())].clone();
    let spec = json!({
        "clusterIP": pick(json!(["10.96.0.1", "10.96.0.2", "10.96.0.3"])),
        "externalIPs": pick(json!([[], ["10.96.0.1"], ["192.0.2.1", "192.0.2.7"], ["0.0.0.0"]])),
        "ports": [
            {"port": pick(json!([80, 81, 70_000])), "nodePort": pick(json!([0, 30_000]))},
            {"port": 80, "protocol": pick(json!(["UDP", "TCP", "QUIC"])), "nodePort": 30_000},
        ],
        "internalTrafficPolicy": pick(json!(["Local", "Cluster"])),
        "externalTrafficPolicy": pick(json!(["Local", "Cluster"])),
        "sessionAffinity": pick(json!(["None", "ClientIP"])),
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": pick(json!([-1, 60]))}},
        "loadBalancerSourceRanges": pick(json!([[], ["10.0.0.0/8"], ["10.0.0.0/8", "10.0.0.0/9"]])),
    });
    let kinds = json!([{}, {"nodeName": "n1"}, {"addresses": []}, {"addresses": ["x"]}]);
    compiled(
        &spec,
        &[slice("a", &Vec::from_iter((0..5).map(|it| endpoint(it, &pick(kinds.clone())))))],
    )
}

/// Replaces each target by its set of endpoints, so that pool numbers and indexes do not matter.
fn resolve_targets(elements: &BTreeMap<Key, Value>) -> BTreeMap<Key, BTreeSet<String>> {
    let resolve = |key: &Key, value: &Value| match *value {
        Value::Target(target) if target & POOL_SIZE_MASK > 0 => {
            let pool = PoolId { family: key.set().1, bits: target & !POOL_SIZE_MASK };
            let endpoints =
                (0..target & POOL_SIZE_MASK).map(|at| &elements[&Key::Endpoint(pool, at)]);
            endpoints.chain(elements.get(&Key::Timeout(pool))).map(|it| format!("{it:?}")).collect()
        }
        other => BTreeSet::from([format!("{other:?}")]),
    };
    let frontends =
        elements.iter().filter(|(key, _)| !matches!(key, Key::Endpoint(..) | Key::Timeout(_)));
    frontends.map(|(key, value)| (*key, resolve(key, value))).collect()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn incremental_updates_equal_a_fresh_start_and_the_kernel_accepts_them() {
    let ns = Ns::new("services");
    let (mut rng, mut table) = (StdRng::seed_from_u64(36), Table::default());
    let (mut writer, mut elements) = (ns.run(TableWriter::open).unwrap(), BTreeMap::new());
    writer.begin_rebuild().unwrap();
    writer.finish_rebuild(&table.settings, [6784, 6786], false).unwrap();
    for round in 0..1000 {
        let mut delta = Delta::default();
        for _ in 0..rng.random_range(1..4) {
            let name = format!("shop/{}", rng.random_range(0..4));
            let service = CompiledService { name: name.clone(), ..random_service(&mut rng) };
            table.update(&name, rng.random_bool(0.8).then(|| Arc::new(service)), &mut delta);
        }
        for (key, value) in &delta.removed {
            assert_eq!(elements.remove(key), Some(*value), "round {round}");
        }
        for (key, value) in &delta.added {
            assert_eq!(elements.insert(*key, *value), None, "round {round}");
        }
        writer.apply(delta).unwrap();

        let (mut fresh, mut started, mut rebuilt) =
            (Table::default(), Delta::default(), Delta::default());
        fresh.restore(table.snapshot().1, &table.holders());
        for service in table.services() {
            fresh.add_elements(&service.name, &mut started);
            table.add_elements(&service.name, &mut rebuilt);
        }
        assert_eq!(elements, rebuilt.added, "round {round}");
        assert_eq!(resolve_targets(&elements), resolve_targets(&started.added), "round {round}");
        assert_eq!(table.problems(), fresh.problems());
        assert_eq!(table.pools.total_endpoints, fresh.pools.total_endpoints);
    }
}

#[test]
fn only_conntrack_entries_of_a_service_become_stale() {
    let spec =
        json!({"ports": [{"port": 53, "protocol": "UDP", "nodePort": 30_053}, {"port": 80}]});
    let mut table = Table::default();
    table.settings.node_port_cidrs = vec!["0.0.0.0/0".parse().unwrap()];
    let mut is_stale = |endpoints, protocol, to: &str| {
        table.update(
            "shop/web",
            Some(Arc::new(compiled(&spec, &plain_slice(0..endpoints)))),
            &mut Delta::default(),
        );
        let untranslated =
            Entry::new(protocol, SocketAddr::from(([10, 32, 9, 9], 5000)), to.parse().unwrap());
        CleanupRequest::everything().is_stale(
            &untranslated,
            &table,
            &[IpAddr::from([172, 16, 0, 1])].into(),
        )
    };
    assert!(is_stale(1, IPPROTO_UDP, "172.16.0.1:30053"));
    assert!(is_stale(1, IPPROTO_TCP, "10.96.0.1:80"));
    assert!(!is_stale(1, IPPROTO_UDP, "172.16.0.2:30053"), "the same port on another host");
    assert!(!is_stale(1, IPPROTO_UDP, "192.0.2.1:54"), "another port of a shared address");
    assert!(is_stale(0, IPPROTO_UDP, "10.96.0.1:53"), "the client must get a rejection");
}

#[test]
fn conntrack_settings_of_the_operator_are_kept() {
    let values = |cpus, current| {
        Vec::from_iter(sysctls::conntrack_changes(cpus, |_| Some(current)).iter().map(|it| it.1))
    };
    assert_eq!(values(2, 60), [131_072, 32_768, 3600]);
    assert_eq!(values(256, 432_000), [1_048_576, 86_400]);
    assert!(values(8, 2_000_000).is_empty() && values(8, 0).is_empty());
}

#[test]
fn a_cache_file_of_version_1_loads_and_a_damaged_one_is_ignored() {
    let text = r#"{"version":1,"settings":{"node_port_cidrs":["172.16.0.1/32"]},"services":[
        {"name":"shop/web","internal_policy":"Cluster","ports":[{
        "cluster_ip":{"ip":"10.96.0.1","protocol":6,"port":80},
        "external":[["load_balancer",{"ip":"192.0.2.1","protocol":6,"port":80}]],
        "source_ranges":null,"cluster":["10.32.0.0:8080"],"local":[],"serving":[]}]}]}"#;
    let directory = TempDir::new();
    let load = |text: &str| {
        std::fs::write(directory.join(cache::FILE), text).unwrap();
        cache::load(&directory, Arc::default()).map(|(table, _)| table)
    };
    assert_eq!(
        **load(text).unwrap().get("shop/web").unwrap(),
        compiled(&json!({}), &plain_slice(0..1))
    );
    assert!(load(&text[..100]).is_none() && load(&text.replace(":1,", ":2,")).is_none());
}
