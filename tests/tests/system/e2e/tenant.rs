//! A namespace user sends seeded extreme objects of every watched kind through the real API server.

use anyhow::ensure;
use serde_json::{Value, json};
use weft_tests::Result;
use weft_tests::apiserver::objects;
use weft_tests::kubernetes::kubectl::Kubectl;
use weft_tests::kubernetes::weft::{self, Manifest, NAMESPACE};
use weft_tests::kubernetes::{KubeCluster, pods};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::services::held::HeldConnections;

use super::every_feature::EveryFeature;
use super::service_proxy::wait_for_rollout;

const TENANT: &str = "apps";
const OBJECTS_PER_KIND: usize = 8;
/// The ports of the control plane, of weft and of the other namespace's servers.
const TARGET_PORTS: [u16; 7] = [443, 2379, 6443, 6783, 6784, 7070, 10250];

fn choose<T: Clone>(rng: &mut SeededRng, items: &[T]) -> T {
    items[rng.below(items.len())].clone()
}

/// Returns a kubectl with the `edit` role in one namespace. It can also write EndpointSlices, as
/// that role could before Kubernetes 1.22.
fn create_tenant(cluster: &KubeCluster) -> Result<Kubectl> {
    let group = "rbac.authorization.k8s.io";
    let object = |version: &str, kind: &str, name: &str, mut fields: Value| {
        (fields["apiVersion"], fields["kind"]) = (json!(version), json!(kind));
        fields["metadata"] = json!({"namespace": TENANT, "name": name});
        fields
    };
    let binding = |kind, name| {
        let subjects = json!([{"kind": "ServiceAccount", "namespace": TENANT, "name": "user"}]);
        let fields = json!({"roleRef": {"apiGroup": group, "kind": kind, "name": name}, "subjects": subjects});
        object(&format!("{group}/v1"), "RoleBinding", name, fields)
    };
    let rule =
        json!({"apiGroups": ["discovery.k8s.io"], "resources": ["endpointslices"], "verbs": ["*"]});
    cluster.kubectl().apply(&[
        objects::namespace(TENANT, &[]),
        object("v1", "ServiceAccount", "user", json!({})),
        object(&format!("{group}/v1"), "Role", "slices", json!({"rules": [rule]})),
        binding("ClusterRole", "edit"),
        binding("Role", "slices"),
    ])?;
    cluster.kubectl_as("tenant", &cluster.kubectl().service_account_token(TENANT, "user")?)
}

fn extreme_service(rng: &mut SeededRng, addresses: &[String]) -> Value {
    let count = choose(rng, &[0, 100, 3000]);
    let numbers = TARGET_PORTS.into_iter().chain(20_000..20_000 + count);
    let protocol = choose(rng, &["TCP", "TCP", "UDP", "SCTP"]);
    let ports = Value::from_iter(
        numbers.map(|port| json!({"name": format!("p{port}"), "port": port, "protocol": protocol})),
    );
    let ranges = Value::from_iter(
        (0..choose(rng, &[0, 300])).map(|n| format!("10.{}.{}.0/24", n / 256, n % 256)),
    );
    let spec = json!({
        "type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": ports,
        "loadBalancerSourceRanges": ranges, "externalIPs": addresses, "ipFamilyPolicy": "PreferDualStack",
        "sessionAffinity": choose(rng, &["None", "ClientIP"]),
    });
    let annotation =
        choose(rng, &["address-pool", "allow-shared-ip", "loadBalancerIPs", "forwarding"]);
    let value = choose(rng, &["\u{1b}[2J\n".to_owned(), "x".repeat(200_000), addresses[0].clone()]);
    let metadata = json!({"annotations": {format!("weft.io/{annotation}"): value}});
    json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
}

fn extreme_slice(rng: &mut SeededRng, service: &str) -> Value {
    let (address_type, prefix) = choose(rng, &[("FQDN", "127.0"), ("IPv4", "10.250")]);
    let endpoint = |n| json!({"addresses": [format!("{prefix}.{}.{}", n / 256, n % 256)], "nodeName": "nowhere"});
    let ports = TARGET_PORTS.map(|port| json!({"name": format!("p{port}"), "port": 6784}));
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"labels": {"kubernetes.io/service-name": service}}, "addressType": address_type,
        "ports": ports, "endpoints": Value::from_iter((1..=choose(rng, &[1, 1000])).map(endpoint)),
    })
}

fn extreme_pod(rng: &mut SeededRng) -> Value {
    let mut container = pods::idle();
    let port = |n| json!({"name": format!("p{n}"), "containerPort": n});
    container["ports"] = (1..=choose(rng, &[1, 2000])).map(port).collect();
    let mut pod = pods::pod("x", pods::spec(&container), None);
    // The label of the other namespace's servers.
    let labels = (0..choose(rng, &[0, 3000])).map(|n| (format!("l{n}"), "v"));
    pod["metadata"]["labels"] = labels.chain([("app".to_owned(), "peer")]).collect();
    pod
}

fn extreme_policy(rng: &mut SeededRng) -> Value {
    let rule = |n: u16| {
        let selector =
            json!({"matchExpressions": [{"key": format!("l{n}"), "operator": "DoesNotExist"}]});
        let block = json!({"ipBlock": {"cidr": format!("10.{}.{}.0/24", n / 256, n % 256)}});
        json!({"from": [{"podSelector": selector, "namespaceSelector": {}}, block], "ports": [{"port": n}]})
    };
    let rules = Value::from_iter((1..=choose(rng, &[1, 100, 3000])).map(rule));
    objects::network_policy(TENANT, "x", json!({"podSelector": {}, "ingress": rules}))
}

/// Creates an object, and then nests its `managedFields`.
fn create(tenant: &Kubectl, rng: &mut SeededRng, name: &str, mut object: Value) -> Result {
    (object["metadata"]["namespace"], object["metadata"]["name"]) = (json!(TENANT), json!(name));
    let (version, kind) = (
        object["apiVersion"].as_str().unwrap_or_default(),
        object["kind"].as_str().unwrap_or_default(),
    );
    let resource = format!("{}s", kind.to_lowercase()).replace("ys", "ies");
    let root = if version == "v1" { "api" } else { "apis" };
    tenant.post(&format!("/{root}/{version}/namespaces/{TENANT}/{resource}"), &object)?;
    let depth = choose(rng, &[150, 1000]);
    let patch = format!(
        r#"[{{"op": "add", "path": "/metadata/managedFields/-", "value": {{"manager": "m", "operation": "Update",
        "apiVersion": "{version}", "fieldsType": "FieldsV1", "fieldsV1": {}{{}}{}}}}}]"#,
        r#"{"f:a":"#.repeat(depth),
        "}".repeat(depth)
    );
    tenant.run(&["-n", TENANT, "patch", &resource, name, "--type=json", "-p", &patch]).map(drop)
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn extreme_objects_affect_neither_other_namespaces_nor_the_nodes() -> Result {
    let cluster = KubeCluster::start_without_kube_proxy(3, &[weft::image()?])?;
    let manifest = Manifest::load(cluster.kubectl())?;
    let lab = EveryFeature::install(cluster, manifest)?;
    let (cluster, mut rng) = (&lab.cluster, SeededRng::new("tenant"));
    let tenant = create_tenant(cluster)?;
    let family = cluster.families()[0];
    let victims = [
        lab.balancer_ips(),
        lab.cluster_ips.clone(),
        lab.pod_ips("single")?,
        vec![cluster.api(family)],
    ];
    let nodes = cluster.nodes().iter().map(|node| node.address(family));
    let addresses = victims.into_iter().flatten().map(|victim| victim.ip()).chain(nodes);
    let addresses = Vec::from_iter(addresses.map(|address| address.to_string()));

    let mut held = HeldConnections::open(cluster.outside(), &lab.balancer_ips(), 20)?;
    held.0.extend(HeldConnections::open(lab.pod("web")?, &lab.cluster_ips, 20)?.0);
    held.survive(|| {
        for number in 0..OBJECTS_PER_KIND {
            let name = format!("x{number}");
            let all = [
                extreme_service(&mut rng, &addresses),
                extreme_slice(&mut rng, &name),
                extreme_pod(&mut rng),
                extreme_policy(&mut rng),
            ];
            all.into_iter().try_for_each(|object| create(&tenant, &mut rng, &name, object))?;
        }
        lab.allow_only("peer")?;
        lab.wait_working()?;
        // Restarted agents meet the objects in lists and in their files.
        cluster.kubectl().run(&["-n", NAMESPACE, "rollout", "restart", "daemonset/weft"])?;
        wait_for_rollout(cluster, "daemonset/weft")?;
        lab.allow_only("web")?;
        lab.wait_working()
    })?;
    let status = cluster.kubectl().weft(&["status"])?;
    println!("{status}");
    ensure!(status.contains("Service apps/") && !status.contains('\u{1b}'), "{status:?}");
    Ok(())
}
