//! The section "Gateway API" of `docs/full-stack.md`, with the real Traefik and a power cut.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use weft_http::Request;
use weft_tests::kubernetes::images::NGINX;
use weft_tests::kubernetes::kubectl::{text, write_json};
use weft_tests::kubernetes::pods::{self, HTTP_PORT};
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::{KubeCluster, weft};
use weft_tests::{Result, manifest};

use super::dead_node::{ATTEMPT_TIMEOUT, find_last_failure};
use super::full_stack::{
    Checkout, PAGE, VALUES_FILES, commands_under, shell_lines_under, wait_full_stack,
};
use super::service_proxy::wait_nodes;
use super::{CLUSTER_TIMEOUT, custom_resources};

const GROUP: &str = "gateway.networking.k8s.io";
/// The kinds that Traefik watches, by version.
const V1_KINDS: [[&str; 3]; 6] = [
    ["GatewayClass", "gatewayclasses", "Cluster"],
    ["Gateway", "gateways", "Namespaced"],
    ["HTTPRoute", "httproutes", "Namespaced"],
    ["GRPCRoute", "grpcroutes", "Namespaced"],
    ["TLSRoute", "tlsroutes", "Namespaced"],
    ["BackendTLSPolicy", "backendtlspolicies", "Namespaced"],
];
const V1BETA1_KINDS: [[&str; 3]; 1] = [["ReferenceGrant", "referencegrants", "Namespaced"]];
const TRAEFIK_IMAGE: &str = "weft.test/traefik:1";
/// The port of the entry point `web` in Traefik's chart.
const ENTRY_POINT_PORT: u16 = 8000;
/// The node that loses power. The control plane is on n1.
const VICTIM: usize = 3;
const OUTAGE_TARGET_SECS: u64 = 3;

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn traefik_serves_a_route_through_a_power_cut() -> Result {
    let mut report = Report::new("Gateway API with Traefik");
    let mut cluster = report.required_step("the full stack, and a backend", || {
        let cluster = KubeCluster::start_with_kubeadm_without_kube_proxy(3, &[weft::image()?])?;
        cluster.import_traefik(TRAEFIK_IMAGE)?;
        let commands = commands_under(PAGE, "New cluster")?;
        let install = commands.iter().find(|command| command.starts_with("helm install weft"));
        Checkout::create(&cluster, VALUES_FILES)?
            .run(install.context("no command installs weft")?)?;
        cluster.wait_ready(CLUSTER_TIMEOUT)?;
        start_backend(&cluster)?;
        let components = cluster.describe_versions()?;
        Ok((cluster, components))
    })?;
    let checkout = Checkout::create(&cluster, VALUES_FILES)?;
    for command in shell_lines_under(PAGE, "Gateway API")? {
        let name = Vec::from_iter(command.split(' ').take(3)).join(" ");
        report.required_step(&name, || Ok(((), follow(&cluster, &checkout, &command)?)))?;
    }
    let address = report.required_step("the Gateway's status", || {
        let mut address = String::new();
        cluster.kubectl().wait("the Gateway's address", CLUSTER_TIMEOUT, || {
            let gateway = cluster.kubectl().get(&["-n", "traefik", "gateway/public"])?;
            text(&gateway, "/status/addresses/0/value").clone_into(&mut address);
            Ok(!address.is_empty())
        })?;
        wait_full_stack(&cluster)?;
        Ok((SocketAddr::new(address.parse()?, 80), address))
    })?;
    report.step("power cut", || cut_power(&mut cluster, address));
    report.finish()
}

/// Runs one command of the guide, or its stand-in if it needs the Internet.
fn follow(cluster: &KubeCluster, checkout: &Checkout<'_>, command: &str) -> Result<String> {
    match Vec::from_iter(command.split(' '))[..] {
        ["kubectl", .., "-f", url] if url.starts_with("https://") => {
            install_crds(cluster, checkout, command, url)
        }
        ["helm", "upgrade", "traefik", ..] => {
            start_traefik(cluster)?;
            Ok("stand-in for the chart: the real Traefik, with the example's values".to_owned())
        }
        ["kubectl", "apply", ..] => Ok(checkout.run(command)?.trim().replace('\n', ", ")),
        ["curl", ..] => {
            let waited = cluster.kubectl().wait("the route", CLUSTER_TIMEOUT, || {
                let answer = checkout.run(command)?;
                ensure!(answer == "shop", "unexpected answer: {answer}");
                Ok(true)
            })?;
            Ok(format!("answered after {waited:.1?}"))
        }
        _ => bail!("the test does not know the command `{command}`"),
    }
}

/// Checks that `command` installs the manifest at `url` only while the cluster has no Gateway API CRDs.
/// A ConfigMap stands in for that manifest.
fn install_crds(
    cluster: &KubeCluster,
    checkout: &Checkout<'_>,
    command: &str,
    url: &str,
) -> Result<String> {
    let (kubectl, file) = (cluster.kubectl(), cluster.directory().join("gateway-api.json"));
    let stand_in =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "release"}});
    write_json(&file, &stand_in)?;
    let installs_manifest = || -> Result<bool> {
        checkout.run(&command.replace(url, &file.to_string_lossy()))?;
        Ok(kubectl.run(&["delete", "configmap/release", "--ignore-not-found"])?.contains("deleted"))
    };
    ensure!(installs_manifest()?, "a cluster without the CRDs does not get them");
    custom_resources::define(kubectl, GROUP, "v1", &V1_KINDS)?;
    custom_resources::define(kubectl, GROUP, "v1beta1", &V1BETA1_KINDS)?;
    ensure!(!installs_manifest()?, "the manifest is installed over existing CRDs");
    Ok("stand-in: CRDs without schemas, which a second run leaves alone".to_owned())
}

/// Returns a Deployment with one pod on n2, and one on n3.
fn deployment_on_workers(name: &str, mut spec: Value) -> Value {
    const HOSTNAME: &str = "kubernetes.io/hostname";
    let on_workers = json!({"key": HOSTNAME, "operator": "NotIn", "values": ["n1"]});
    let apart = json!({"labelSelector": {"matchLabels": {"app": name}}, "topologyKey": HOSTNAME});
    spec["affinity"] = json!({
        "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {
            "nodeSelectorTerms": [{"matchExpressions": [on_workers]}],
        }},
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]},
    });
    pods::workload("Deployment", name, Some(2), &spec)
}

/// Starts nginx, which lets Traefik reuse its connections, as most real backends do.
fn start_backend(cluster: &KubeCluster) -> Result {
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|part| format!("{part}_temp_path /tmp/{part};"))
        .concat();
    let config = format!(
        "daemon off; user root; pid /tmp/nginx.pid; events {{}} http {{ access_log off; \
         {temp_paths} server {{ listen {HTTP_PORT}; return 200 shop; }} }}"
    );
    let script = "echo \"$0\" >/tmp/nginx.conf && exec nginx -e stderr -c /tmp/nginx.conf";
    let spec = pods::spec(&json!({
        "name": "nginx", "image": NGINX, "command": ["sh", "-c", script, config],
        "readinessProbe": {"tcpSocket": {"port": HTTP_PORT}, "periodSeconds": 1},
    }));
    let service = pods::service("shop", "shop", &json!({}));
    cluster.kubectl().apply(&[deployment_on_workers("shop", spec), service])?;
    pods::wait_running(cluster, "app=shop", 2, CLUSTER_TIMEOUT).map(drop)
}

/// Creates the objects that matter of Traefik's chart, and passes the example's settings as flags.
fn start_traefik(cluster: &KubeCluster) -> Result {
    let values = manifest::documents("examples/full-stack/traefik.yaml")?.remove(0);
    ensure!(values["deployment"]["replicas"] == 2, "{values}");
    let provider = values["providers"]["kubernetesGateway"].as_object().context("no provider")?;
    let flag = |name: &str, value: &Value| format!("--providers.kubernetesgateway.{name}={value}");
    let mut arguments = Vec::from_iter(provider.iter().map(|(name, value)| flag(name, value)));
    arguments.extend([
        format!("--entrypoints.web.address=:{ENTRY_POINT_PORT}"),
        "--providers.kubernetesgateway.statusaddress.service.name=traefik".to_owned(),
        "--providers.kubernetesgateway.statusaddress.service.namespace=default".to_owned(),
        "--global.checknewversion=false".to_owned(),
        "--global.sendanonymoususage=false".to_owned(),
    ]);
    let mut spec = pods::spec(&json!({
        "name": "traefik", "image": TRAEFIK_IMAGE, "command": ["traefik"], "args": arguments,
        "readinessProbe": {"tcpSocket": {"port": ENTRY_POINT_PORT}, "periodSeconds": 1},
    }));
    spec["serviceAccountName"] = json!("traefik");
    let ports = json!([{"port": 80, "targetPort": ENTRY_POINT_PORT}]);
    let kubectl = cluster.kubectl();
    kubectl.run(&["create", "namespace", "traefik"])?;
    kubectl.run(&["create", "serviceaccount", "traefik"])?;
    let binding = ["--clusterrole=cluster-admin", "--serviceaccount=default:traefik"];
    kubectl.run(&[&["create", "clusterrolebinding", "traefik"][..], &binding].concat())?;
    kubectl.apply(&[
        deployment_on_workers("traefik", spec),
        pods::service("traefik", "traefik", &json!({"type": "LoadBalancer", "ports": ports})),
        json!({
            "apiVersion": format!("{GROUP}/v1"), "kind": "GatewayClass",
            "metadata": {"name": "traefik"},
            "spec": {"controllerName": "traefik.io/gateway-controller"},
        }),
    ])?;
    pods::wait_running(cluster, "app=traefik", 2, CLUSTER_TIMEOUT).map(drop)
}

fn request(to: SocketAddr) -> bool {
    weft_http::connect(to, ATTEMPT_TIMEOUT, ATTEMPT_TIMEOUT).is_ok_and(|stream| {
        let response = Request::new("GET", "shop.example.com", "/").send_blocking(stream);
        response.is_ok_and(|response| response.code == 200 && response.text() == "shop")
    })
}

/// Cuts the power of the node that has the address, a Traefik pod and a backend pod.
fn cut_power(cluster: &mut KubeCluster, address: SocketAddr) -> Result<String> {
    cluster.kubectl().run(&["cordon", "n1", "n2"])?;
    wait_nodes(cluster, "n3 to own the address", |_, status| {
        let mut addresses = status.load_balancer.iter().flat_map(|it| &it.addresses);
        Ok(addresses.any(|it| it.owner.as_deref() == Some("n3")))
    })?;
    let client = cluster.outside().clone();
    let measure = || client.run(|| find_last_failure(request, address))?;
    measure().context("before the power cut")?;

    // The link goes first, because killing the node's processes would send resets.
    cluster.node(VICTIM).cut()?;
    let cut_at = Instant::now();
    let (powered_off, last_failure) = std::thread::scope(|scope| {
        let requests = scope.spawn(measure);
        (cluster.node_mut(VICTIM).power_off(), requests.join())
    });
    powered_off?;
    let last_failure = last_failure.ok().context("the client panicked")??;
    let outage = (last_failure.context("nothing failed")? - cut_at).as_secs_f64();
    // Otherwise Kubernetes has ended the outage, by removing the dead node's endpoints.
    ensure!(
        cluster.ready()?.len() == 3,
        "requests failed for {outage:.1} s, until n3 was NotReady"
    );
    Ok(format!("requests fail for {outage:.1} s (target: {OUTAGE_TARGET_SECS} s)"))
}
