//! An ingress proxy: one pod serves two host names, each backed by its own service on another node.

use std::fmt::Write;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_tests::kubernetes::images::NGINX;
use weft_tests::kubernetes::pods::{self, HTTP_PORT, http_with_host};
use weft_tests::kubernetes::{KubeCluster, KubeNode};
use weft_tests::{Result, wait_until};

use crate::e2e::workloads::{POD_START_TIMEOUT, Service};

const NAME: &str = "ingress";
/// Services, each with one pod of the same name. Their host names end in `.test`.
const SITES: [&str; 2] = ["shop", "news"];
const HOST_PORT: u16 = 8089;
/// The kube-proxy rules of new services may lag behind.
const SERVICE_RULES_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn verify_routing(cluster: &KubeCluster) -> Result<String> {
    let (first, others) = cluster.nodes().split_first().context("no node")?;
    start(cluster, first, others)?;
    let port = Service::fetch(cluster, NAME)?.node_port()?;
    let mut entry_points = vec![(first, HOST_PORT)];
    entry_points.extend(cluster.nodes().iter().map(|node| (node, port)));
    let mut count = 0;
    for family in cluster.families() {
        for (node, port) in &entry_points {
            let at = SocketAddr::new(node.address(*family), *port);
            for site in SITES {
                let host = format!("{site}.test");
                wait_until(&format!("{host} at {at}"), SERVICE_RULES_TIMEOUT, || {
                    let pod = http_with_host(cluster.outside(), at, &host, "/hostname")?;
                    ensure!(pod == site, "{host} was answered by {pod}");
                    Ok(true)
                })?;
                count += 1;
            }
        }
    }
    let pods = [NAME, SITES[0], SITES[1]];
    let mut objects = vec![format!("configmap/{NAME}")];
    objects.extend(pods.iter().flat_map(|name| [format!("pod/{name}"), format!("service/{name}")]));
    cluster.kubectl().delete(&objects.iter().map(String::as_str).collect::<Vec<_>>())?;
    Ok(format!(
        "{count} external requests to the host port and node ports: each host name reached its \
         own pod"
    ))
}

/// Starts nginx on the `first` node and the backends on the `others`.
pub(super) fn start(cluster: &KubeCluster, first: &KubeNode, others: &[KubeNode]) -> Result {
    let mut objects = Vec::new();
    for (site, node) in SITES.into_iter().zip(others) {
        objects.push(pods::pod(site, pods::spec(&pods::server()), Some(node.name())));
        objects.push(pods::service(site, site, &json!({})));
    }
    objects.push(pods::service(NAME, NAME, &json!({"type": "NodePort"})));
    cluster.kubectl().apply(&objects)?;
    let mut spec = pods::spec(&json!({
        "name": "nginx",
        "image": NGINX,
        "args": ["-e", "stderr", "-c", "/etc/nginx/nginx.conf"],
        "ports": [{"containerPort": HTTP_PORT, "hostPort": HOST_PORT}],
        "readinessProbe": {"tcpSocket": {"port": HTTP_PORT}, "periodSeconds": 1},
        "volumeMounts": [{"name": "conf", "mountPath": "/etc/nginx"}],
    }));
    spec["volumes"] = json!([{"name": "conf", "configMap": {"name": NAME}}]);
    cluster.kubectl().apply(&[
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": NAME, "namespace": "default"},
            "data": {"nginx.conf": nginx_config(cluster)?},
        }),
        pods::pod(NAME, spec, Some(first.name())),
    ])?;
    let selector = format!("app in ({NAME},{})", SITES.join(","));
    pods::wait_running(cluster, &selector, 1 + SITES.len(), POD_START_TIMEOUT).map(drop)
}

/// Builds the nginx configuration. Requests are proxied in the address family in which they
/// arrived, so that one family cannot hide a failure of the other.
fn nginx_config(cluster: &KubeCluster) -> Result<String> {
    let mut text = "daemon off;\nuser root;\npid /tmp/nginx.pid;\nevents {}\nhttp {\n\
                    access_log off;\n"
        .to_owned();
    for part in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        writeln!(text, "{part}_temp_path /tmp/{part};")?;
    }
    for site in SITES {
        let service = Service::fetch(cluster, site)?;
        for family in cluster.families() {
            let listen = SocketAddr::new(family.unspecified(), HTTP_PORT);
            let to =
                service.at(*family, 80).context("the ingress needs a cluster IP in each family")?;
            writeln!(
                text,
                "server {{ listen {listen}; server_name {site}.test; \
                 location / {{ proxy_pass http://{to}; }} }}"
            )?;
        }
    }
    Ok(text + "}\n")
}
