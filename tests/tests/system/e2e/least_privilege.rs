//! The steps of `docs/policy-suggestions.md` on real Kubernetes: observe, suggest, check and apply.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_tests::kubernetes::KubeCluster;
use weft_tests::kubernetes::kubectl::text;
use weft_tests::kubernetes::pods::{self, HTTP_PORT, PodInfo, PodNetns};
use weft_tests::kubernetes::report::Report;
use weft_tests::kubernetes::weft::{self, Manifest};
use weft_tests::services::echo::{ECHO_PORT, EchoServer};
use weft_tests::{Result, wait_until};

use super::CLUSTER_TIMEOUT;
use super::service_proxy::set_env;

const NAMESPACES: [&str; 3] = ["edge", "shop", "data"];
/// The namespace, name and kind of each workload, and the Services that it uses. [`deploy`] also
/// creates the CronJob `data/backup`, which uses `db`.
const WORKLOADS: [(&str, &str, &str, &[&str]); 9] = [
    ("edge", "gateway", "DaemonSet", &["web", "auth"]),
    ("edge", "auth", "Deployment", &["db"]),
    ("shop", "web", "Deployment", &["cart", "catalog", "checkout"]),
    ("shop", "cart", "Deployment", &["cache"]),
    ("shop", "catalog", "Deployment", &["db", "cache"]),
    ("shop", "checkout", "Deployment", &["cart", "queue"]),
    ("data", "db", "StatefulSet", &[]),
    ("data", "cache", "Deployment", &[]),
    ("data", "queue", "StatefulSet", &[]),
];
const DENIAL_TIMEOUT: Duration = Duration::from_millis(50);

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn suggested_policies_allow_an_application_and_nothing_else() -> Result {
    let mut report = Report::new("From flows to network policies");
    let cluster = report.required_step("ten workloads in three namespaces", || {
        let cluster = KubeCluster::start(3, &[weft::image()?])?;
        Manifest::load(cluster.kubectl())?.with_ranges(&cluster)?.apply(cluster.kubectl())?;
        cluster.wait_ready(CLUSTER_TIMEOUT)?;
        set_env(&cluster, "FLOW_HISTORY=on")?;
        deploy(&cluster)?;
        use_application(&cluster)?;
        let versions = cluster.describe_versions()?;
        Ok((cluster, versions))
    })?;
    let kubectl = cluster.kubectl();
    let suggest = || -> Result<String> {
        let parts = NAMESPACES.map(|it| {
            let output = kubectl.weft_command(&["policy", "suggest", it])?.output()?;
            ensure!(output.status.success(), "{output:?}");
            Ok(String::from_utf8(output.stdout)?)
        });
        Ok(parts.into_iter().collect::<Result<Vec<_>>>()?.join("---\n"))
    };
    let yaml = report.required_step("suggest, check and apply", || {
        let (yaml, file) =
            (suggest()?, cluster.directory().join("policies.yaml").display().to_string());
        std::fs::write(&file, &yaml)?;
        let result = kubectl.weft(&["policy", "check", "-f", &file])?;
        kubectl.run(&["apply", "-f", &file])?;
        Ok((yaml, result))
    })?;
    report.step("the application works after a rollout", || {
        kubectl.run(&["-n", "shop", "rollout", "restart", "deployment"])?;
        use_application(&cluster)?;
        ensure!(suggest()? == yaml, "the suggestion has changed from\n{yaml}");
        Ok("the suggestion is unchanged".to_owned())
    });
    report.step("all other connections are denied", || probe_other_connections(&cluster));
    report.finish()
}

fn deploy(cluster: &KubeCluster) -> Result {
    let mut objects = Vec::from(
        NAMESPACES
            .map(|it| json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": it}})),
    );
    for (namespace, name, kind, _) in WORKLOADS {
        let workload =
            pods::workload(kind, name, (name == "web").then_some(2), &pods::spec(&pods::server()));
        for mut object in [workload, pods::service(name, name, &json!({}))] {
            object["metadata"]["namespace"] = json!(namespace);
            objects.push(object);
        }
    }
    cluster.kubectl().apply(&objects)?;
    let mut container = pods::idle();
    container["command"] = json!(["/bin/busybox"]);
    container["args"] =
        json!(["wget", "-qO-", format!("http://{}/hostname", service_address(cluster, "db")?)]);
    let pod = json!({"spec": {"containers": [container], "restartPolicy": "OnFailure"}});
    cluster.kubectl().apply(&[json!({
"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"namespace": "data", "name": "backup"},
"spec": {"schedule": "* * * * *", "successfulJobsHistoryLimit": 0, "jobTemplate": {"spec": {"template": pod}}},
})]).map(drop)
}

fn service_address(cluster: &KubeCluster, name: &str) -> Result<SocketAddr> {
    let services = cluster.kubectl().items(&[
        "services",
        "-A",
        &format!("--field-selector=metadata.name={name}"),
    ])?;
    Ok(SocketAddr::new(
        text(services.first().context("no Service")?, "/spec/clusterIP").parse()?,
        80,
    ))
}

/// Waits for the rollouts, and returns one pod of each of [`WORKLOADS`].
fn attach_pods(cluster: &KubeCluster) -> Result<Vec<PodNetns>> {
    let attach = |(namespace, name, kind, _): (&str, &str, &str, _)| {
        cluster.kubectl().run_long(&[
            "-n",
            namespace,
            "rollout",
            "status",
            kind,
            name,
            "--timeout=240s",
        ])?;
        let all =
            cluster.kubectl().items(&["pods", "-n", namespace, "-l", &format!("app={name}")])?;
        let pod = all
            .iter()
            .find(|it| it["metadata"]["deletionTimestamp"].is_null())
            .context("no pod")?;
        let [name, uid, node] = ["/metadata/name", "/metadata/uid", "/spec/nodeName"]
            .map(|it| text(pod, it).to_owned());
        PodNetns::attach(cluster, &PodInfo { name, uid, node, addresses: pods::addresses(pod)? })
    };
    WORKLOADS.into_iter().map(attach).collect()
}

/// Makes each workload's connections, and waits for a successful run of the CronJob.
fn use_application(cluster: &KubeCluster) -> Result {
    let last_run = || -> Result<Value> {
        Ok(cluster.kubectl().get(&["-n", "data", "cronjob/backup"])?["status"]["lastSuccessfulTime"].take())
    };
    let clients = attach_pods(cluster)?;
    let previous_run = last_run()?;
    for (client, (.., servers)) in clients.iter().zip(WORKLOADS) {
        for server in servers {
            let to = service_address(cluster, server)?;
            wait_until(&format!("{} to reach {server}", client.pod.name), CLUSTER_TIMEOUT, || {
                Ok(pods::http(client, to, "/hostname")?.starts_with(server))
            })?;
        }
    }
    cluster
        .kubectl()
        .wait("a run of the CronJob", 2 * CLUSTER_TIMEOUT, || Ok(last_run()? != previous_run))
        .map(drop)
}

fn probe_other_connections(cluster: &KubeCluster) -> Result<String> {
    let (all, mut count) = (attach_pods(cluster)?, 0);
    for (server, (_, name, ..)) in all.iter().zip(WORKLOADS) {
        let _unused_port = EchoServer::start(server, name)?;
        for (client, (.., used)) in all.iter().zip(WORKLOADS).filter(|(_, it)| it.1 != name) {
            for to in server
                .pod
                .addresses
                .iter()
                .flat_map(|it| [HTTP_PORT, ECHO_PORT].map(|port| SocketAddr::new(*it, port)))
            {
                let is_allowed = used.contains(&name) && to.port() == HTTP_PORT;
                let result = client.run(|| {
                    TcpStream::connect_timeout(
                        &to,
                        if is_allowed { CLUSTER_TIMEOUT } else { DENIAL_TIMEOUT },
                    )
                })?;
                ensure!(
                    result.is_ok() == is_allowed,
                    "{} to {name} at {to}: {result:?}",
                    client.pod.name
                );
                count += usize::from(!is_allowed);
            }
        }
    }
    Ok(format!("{count} combinations of client, server, IP family and port"))
}
