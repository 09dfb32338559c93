//! A misconfiguration must be reported where operators look: in the pod's log, in an Event of its
//! Node, and by `agent status`.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_tests::Result;
use weft_tests::kubernetes::family::join_families;
use weft_tests::kubernetes::kubectl::text;
use weft_tests::kubernetes::weft::{self, Manifest, NAMESPACE, NodeAgent};
use weft_tests::kubernetes::{Family, KubeCluster, report::Report};

const AGENT_TIMEOUT: Duration = Duration::from_secs(90);
/// Node label that lets two manifests run on different nodes of one cluster.
const LABEL: &str = "weft.test/manifest";

/// Returns a range that contains the cluster's service CIDR.
fn overlapping_range(family: Family) -> &'static str {
    match family {
        Family::V4 => "10.96.0.0/12",
        Family::V6 => "fd00:96::/48",
    }
}

/// Returns a range that overlaps neither the service CIDR nor the pod CIDR.
fn unused_range(family: Family) -> &'static str {
    match family {
        Family::V4 => "10.160.0.0/12",
        Family::V6 => "fd00:160::/48",
    }
}

#[test]
#[ignore = "needs Kubernetes: make e2e"]
fn misconfiguration_is_reported() -> Result {
    let mut report = Report::new("misconfiguration is reported");
    let cluster = report.required_step("a cluster without a CNI plugin", || {
        let cluster = KubeCluster::start(2, &[weft::image()?])?;
        for (node, which) in [("n1", "first"), ("n2", "second")] {
            let label = format!("{LABEL}={which}");
            cluster.kubectl().run(&["label", "node", node, &label])?;
        }
        Ok((cluster, "2 nodes registered".to_owned()))
    })?;
    report.step("service range inside IPALLOC_RANGE", || {
        let ranges = join_families(cluster.families(), overlapping_range);
        first_manifest(&cluster)?.env("IPALLOC_RANGE", &ranges)?.apply(cluster.kubectl())?;
        let service = cluster.families()[0];
        let words = [overlapping_range(service), &service.api_service().to_string()];
        wait_reported(&cluster, "n1", "ServiceOverlap", &words)
    });
    report.step("RBAC permissions for Nodes missing", || {
        uninstall(&cluster)?;
        let mut manifest = first_manifest(&cluster)?;
        let rules = manifest.object_mut("ClusterRole", "weft")?["rules"].as_array_mut();
        rules.context("no rules")?.retain(|rule| !covers_resource(rule, "nodes"));
        manifest.apply(cluster.kubectl())?;
        wait_reported(&cluster, "n1", "KubernetesDenied", &["nodes"])
    });
    report.step("permissions granted: the agent recovers", || {
        first_manifest(&cluster)?.apply(cluster.kubectl())?;
        let elapsed = cluster.kubectl().wait("the agent to become ready", AGENT_TIMEOUT, || {
            NodeAgent(cluster.node(1)).ready()
        })?;
        Ok(format!("ready after {:.0} s", elapsed.as_secs_f64()))
    });
    report.step("a hostPath missing", || {
        uninstall(&cluster)?;
        let manifest = first_manifest(&cluster)?.change(|manifest| {
            let set = manifest.daemonset_mut()?;
            for pointer in
                ["/spec/template/spec/volumes", "/spec/template/spec/containers/0/volumeMounts"]
            {
                let list = set.pointer_mut(pointer).and_then(Value::as_array_mut);
                list.context("no volumes")?.retain(|volume| volume["name"] != "cni-conf");
            }
            Ok(())
        })?;
        manifest.apply(cluster.kubectl())?;
        wait_reported(&cluster, "n1", "HostPathMissing", &["/etc/cni/net.d"])
    });
    report.step("a second manifest with another range", || {
        uninstall(&cluster)?;
        first_manifest(&cluster)?.apply(cluster.kubectl())?;
        cluster
            .kubectl()
            .wait("the first node's agent", AGENT_TIMEOUT, || NodeAgent(cluster.node(1)).ready())?;
        let second = restrict_to_label(Manifest::load(cluster.kubectl())?, "second")?
            .env("IPALLOC_RANGE", &join_families(cluster.families(), unused_range))?
            .change(|manifest| {
                manifest.daemonset_mut()?["metadata"]["name"] = json!("weft-second");
                Ok(())
            })?;
        second.apply(cluster.kubectl())?;
        let both =
            cluster.families().iter().flat_map(|family| [unused_range(*family), family.pod_cidr()]);
        wait_reported(&cluster, "n2", "RefusedByPeer", &both.collect::<Vec<_>>())
    });
    report.step("the second manifest without a range adopts the cluster's", || {
        let second = restrict_to_label(Manifest::load(cluster.kubectl())?, "second")?.change(
            |manifest| {
                manifest.daemonset_mut()?["metadata"]["name"] = json!("weft-second");
                Ok(())
            },
        )?;
        second.apply(cluster.kubectl())?;
        let ready = || NodeAgent(cluster.node(2)).ready();
        let elapsed = cluster.kubectl().wait("the second node's agent", AGENT_TIMEOUT, ready)?;
        Ok(format!("ready after {:.0} s", elapsed.as_secs_f64()))
    });
    report.finish()
}

fn covers_resource(rule: &Value, resource: &str) -> bool {
    rule["resources"].as_array().is_some_and(|all| all.iter().any(|one| one == resource))
}

/// Restricts the manifest to the nodes whose [`LABEL`] has the value `which`.
fn restrict_to_label(manifest: Manifest, which: &str) -> Result<Manifest> {
    manifest.change(|manifest| {
        let set = manifest.daemonset_mut()?;
        set["spec"]["template"]["spec"]["nodeSelector"] = json!({LABEL: which});
        // The two DaemonSets must not adopt each other's pods.
        set["spec"]["selector"]["matchLabels"][LABEL] = json!(which);
        set["spec"]["template"]["metadata"]["labels"][LABEL] = json!(which);
        Ok(())
    })
}

fn first_manifest(cluster: &KubeCluster) -> Result<Manifest> {
    restrict_to_label(Manifest::load(cluster.kubectl())?.with_ranges(cluster)?, "first")
}

/// Deletes the DaemonSet and the ClusterRole, and waits until the pods are gone.
fn uninstall(cluster: &KubeCluster) -> Result {
    let kubectl = cluster.kubectl();
    kubectl.delete(&["daemonset", "weft", "-n", NAMESPACE])?;
    kubectl.delete(&["clusterrole", "weft"])?;
    kubectl.wait("weft's pods to be deleted", AGENT_TIMEOUT, || {
        Ok(kubectl.items(&["pods", "-n", NAMESPACE, "-l", weft::SELECTOR])?.is_empty())
    })?;
    Ok(())
}

/// Waits until the log, an Event and `agent status` all report `reason`, with all of `words`.
fn wait_reported(
    cluster: &KubeCluster,
    node: &str,
    reason: &str,
    words: &[&str],
) -> Result<String> {
    let kubectl = cluster.kubectl();
    let has = |text: &str| text.contains(reason) && words.iter().all(|word| text.contains(word));
    let mut places = Vec::new();
    let waited = kubectl.wait(&format!("{reason} on {node}"), AGENT_TIMEOUT, || {
        places.clear();
        let field = format!("--field-selector=spec.nodeName={node}");
        let pods = kubectl.items(&["pods", "-n", NAMESPACE, "-l", weft::SELECTOR, &field])?;
        let pod = pods.first().map(|pod| text(pod, "/metadata/name").to_owned());
        let pod = pod.with_context(|| format!("no pod of weft on {node}"))?;
        let log = kubectl.run(&["logs", "-n", NAMESPACE, &pod]).unwrap_or_default();
        if log.lines().any(|line| words.iter().all(|word| line.contains(word))) {
            places.push("log");
        }
        let events = kubectl.items(&["events", "-A"])?;
        let event = events.iter().find(|event| {
            text(event, "/reason") == reason
                && text(event, "/involvedObject/name") == node
                && words.iter().all(|word| text(event, "/message").contains(word))
        });
        if event.is_some() {
            places.push("Event");
        }
        // The exit code reflects the severity. Only the output matters here.
        let status =
            kubectl.output(&["exec", "-n", NAMESPACE, &pod, "--", "/usr/bin/agent", "status"])?;
        if has(&String::from_utf8_lossy(&status.stdout)) {
            places.push("status");
        }
        ensure!(places.len() == 3, "reported only in {places:?}");
        Ok(true)
    });
    let elapsed = waited.with_context(|| agent_log(cluster))?;
    Ok(format!("{reason} in {} after {:.0} s", places.join(", "), elapsed.as_secs_f64()))
}

fn agent_log(cluster: &KubeCluster) -> String {
    let arguments = ["logs", "-n", NAMESPACE, "-l", weft::SELECTOR, "--tail=12", "--prefix"];
    cluster.kubectl().run(&arguments).unwrap_or_else(|error| format!("{error:#}"))
}
