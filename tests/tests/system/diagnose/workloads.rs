//! The commands share one syntax for the names of pods, workloads and Services.

use anyhow::ensure;
use serde_json::json;
use weft_tests::Result;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;

use super::wait_for_output;

#[test]
fn a_workloads_name_selects_one_of_its_running_pods() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    for (namespace, name, kind, owner) in [
        ("shop", "api-canary", "ReplicaSet", "web-api-5d8f"),
        ("shop", "evicted", "ReplicaSet", "web-5d8f"),
        ("shop", "web-a", "ReplicaSet", "web-5d8f"),
        ("shop", "web-b", "ReplicaSet", "web-5d8f"),
        ("shop", "db-0", "StatefulSet", "db"),
        ("job", "db-0", "StatefulSet", "db"),
        ("job", "backup-x", "Job", "backup-29400000"),
    ] {
        lab.api.put(&objects::namespace(namespace, &[]))?;
        lab.add(namespace, name, 1, &[("pod-template-hash", "5d8f")])?;
        lab.api.edit("pods", namespace, name, |pod| {
            pod["metadata"]["ownerReferences"] = json!([{ "kind": kind, "name": owner }]);
        })?;
    }
    lab.api.edit("pods", "shop", "evicted", |pod| pod["status"]["phase"] = json!("Failed"))?;
    lab.api.edit("pods", "shop", "web-b", |pod| {
        pod["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
    })?;
    lab.api.put(&json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": { "namespace": "shop", "name": "db" },
        "spec": { "clusterIP": "10.96.7.12", "ports": [{ "port": 5432 }] },
    }))?;
    for (ends, code, parts) in [
        ("deploy/web sts/db -n shop", 0, &["has 2 pods; using shop/web-b", "→ shop/db-0"][..]),
        ("deployment.apps/web Deployments/web", 0, &["shop/web-b (", "→ shop/web-a"]),
        ("cronjob/backup shop/statefulset/db", 0, &["job/backup-x (", "→ shop/db-0"]),
        ("-n job db-0 pod/backup-x", 0, &["job/db-0 (", "→ job/backup-x"]),
        // `job` is also the name of a namespace.
        ("job/db-0 job/backup-29400000", 0, &["job/db-0 (", "→ job/backup-x"]),
        ("deploy/web svc/db", 1, &["service shop/db"]),
        // `policy check` prints workloads without their kind.
        ("shop/web job/db", 0, &["shop/web-b (", "→ job/db-0"]),
        ("shop/web shop/db", 1, &["service shop/db"]),
        ("web-a db.shop.svc.cluster.local", 1, &["service shop/db"]),
        ("web-a shop/x", 2, &["a pod `shop/x`", "no Service `shop/x`", "a workload `shop/x`"]),
        ("sts/db web-a", 2, &["several namespaces (job, shop)"]),
        ("ds/db web-a -n shop", 2, &["no running pod belongs to a DaemonSet `shop/db`"]),
        ("svc/db web-a", 2, &["cannot be the source"]),
        ("shop/secret/db web-a", 2, &["unknown kind `secret`"]),
        ("../deploy/web web-a", 2, &["not a valid namespace"]),
    ] {
        wait_for_output(lab.cluster.node(2), &format!("trace {ends} 80/udp"), code, parts)?;
    }
    for (line, code, parts) in [
        ("policy explain shop/web shop/sts/db 80", 0, &["shop/web-b (", "-> shop/db-0"][..]),
        ("policy explain -n job db-0 cj/backup 80", 0, &["job/db-0 (", "-> job/backup-x"]),
        ("policy explain deploy/web svc/db 5432", 2, &["service shop/db"]),
        ("policy explain shop/wbe shop/db-0 80", 2, &["a pod `shop/wbe`"]),
        ("capture deploy/web svc/db --seconds 1", 0, &["Capturing at shop/web-b"]),
        ("capture -n shop svc/db", 2, &["has no endpoints"]),
        ("test n1 --to shop/sts/db:80", 0, &["an answer from shop/sts/db:80"]),
        ("ps deploy/web", 0, &["shop/web-a", "shop/web-b"]),
        ("ps deploy/wbe", 1, &["Deployment `wbe`"]),
    ] {
        wait_for_output(lab.cluster.node(1), line, code, parts)?;
    }

    // The command gets its own /etc/hosts, so it sends no DNS query.
    let (node, hosts) = (lab.cluster.node(1), lab.cluster.directory().join("hosts"));
    let server = lab.cluster.plan.gateway;
    std::fs::write(&hosts, format!("{server} api.example.test\n"))?;
    let script = format!(
        "mount --bind '{}' /etc/hosts && '{}' trace web-a api.example.test 443 --run-dir '{}'",
        hosts.display(),
        node.spec().exe.display(),
        node.spec().run_dir().display()
    );
    let text = node.exec(&["unshare", "--mount", "sh", "-c", &script])?;
    ensure!(text.contains(&format!("→ {server}, TCP 443")), "{text}");
    Ok(())
}
