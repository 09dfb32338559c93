//! Machines that go from one Kubernetes to another with what they had.

use std::collections::BTreeSet;

use anyhow::{Context, ensure};
use ipnet::IpNet;
use serde_json::{Value, json};
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::{ApiServer, objects};
use weft_tests::conditions::{SOON, wait_condition, wait_no_condition};
use weft_tests::{Cluster, Node, Result, wait_until};

/// Another Kubernetes on the underlay of this one, and its kubeconfig.
fn another(cluster: &Cluster) -> Result<(ApiServer, String)> {
    let api = ApiServer::builder()
        .netns(&cluster.underlay())
        .address((cluster.plan.gateway, 0).into())
        .start()?;
    api.put(&objects::endpoints(api.address()))?;
    let file = cluster.directory().join("other-kubeconfig");
    api.write_kubeconfig(&file)?;
    Ok((api, file.display().to_string()))
}

/// The machine gets a Node there, and its agent is started by that Kubernetes.
fn move_to(api: &ApiServer, kubeconfig: &str, node: &mut Node) -> Result {
    node.terminate()?;
    api.put(&objects::node(&node.plan.name, node.plan.address))?;
    node.spec_mut().env.push(("KUBECONFIG".to_owned(), kubeconfig.to_owned()));
    node.start()
}

fn wait_member(node: &Node, cluster: &str) -> Result {
    wait_until(&format!("{} to be a member of {cluster}", node.plan.name), 2 * SOON, || {
        Ok(node.agent()?.readiness()?.ready && node.status()?.node.cluster == cluster)
    })
    .with_context(|| node.log_tail())
    .map(drop)
}

/// Waits until the node knows which Kubernetes its cluster belongs to.
fn wait_located(node: &Node) -> Result {
    let file = node.spec().state_dir().join("kubernetes.json");
    wait_until("a node to know which Kubernetes this is", SOON, || {
        let known: Value = serde_json::from_str(&std::fs::read_to_string(&file)?)?;
        Ok(known["origin"].is_string())
    })
    .map(drop)
}

/// After `kubeadm reset` of these nodes of three, `kubeadm init` with another pod network.
fn rebuild(moved: &[usize]) -> Result {
    const RANGE: &str = "10.64.0.0/12";
    let mut cluster = Cluster::builder().nodes(4).kubernetes().stopped().start()?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let old = cluster.node(1).status()?.node.cluster;
    for number in moved {
        wait_located(cluster.node(*number))?;
    }
    for number in moved {
        cluster.node_mut(*number).terminate()?;
    }
    let (api, kubeconfig) = another(&cluster)?;
    let range: IpNet = RANGE.parse()?;
    let mut clusters = BTreeSet::new();
    // A new machine comes last.
    for numbers in [moved, &[4][..]] {
        for number in numbers {
            let node = cluster.node_mut(*number);
            RANGE.clone_into(&mut node.spec_mut().range);
            move_to(&api, &kubeconfig, node)?;
        }
        for number in numbers {
            let node = cluster.node(*number);
            wait_until(&format!("{} to be in {RANGE}", node.plan.name), 3 * SOON, || {
                let status = node.status()?;
                let own = status.node.overlay.first().is_some_and(|own| range.contains(own));
                Ok(own && node.agent()?.readiness()?.ready)
            })
            .with_context(|| node.log_tail())?;
            clusters.insert(node.status()?.node.cluster);
        }
    }
    ensure!(clusters.len() == 1 && !clusters.contains(&old), "one new cluster: {clusters:?}");
    let pods = cluster.add_pods_on(&[moved, &[4][..]].concat())?;
    cluster.assert_reachable(&pods).map(drop)
}

#[test]
fn a_kubernetes_built_anew_has_nothing_of_the_old_cluster() -> Result {
    rebuild(&[1, 2, 3])
}

#[test]
fn one_machine_of_another_cluster_founds_a_new_one() -> Result {
    rebuild(&[3])
}

/// As one has whose etcd began anew on an empty disk: it takes the old certificates.
#[test]
fn a_kubernetes_that_has_lost_its_memory_ends_no_cluster() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    wait_located(cluster.node(1))?;
    let (api, kubeconfig) = another(&cluster)?;
    let node = cluster.node_mut(1);
    let old = node.status()?.node.cluster;
    node.terminate()?;
    node.spec_mut().env.push(("KUBECONFIG".to_owned(), kubeconfig));
    node.start()?;
    node.wait_ready(SOON)?;
    // By then it has looked for the record, too.
    wait_condition(node, &Reason::NodeMissing)?;
    node.add_pod()?.detach()?.ok("DEL")?;
    ensure!(node.status()?.node.cluster == old, "it stays what it was");
    ensure!(api.get("configmaps", "kube-system", "weft")?.is_none(), "no record of it here");
    Ok(())
}

/// From a backup of the time before this one was built on the same machines.
#[test]
fn a_kubernetes_of_before_that_comes_back_ends_no_cluster() -> Result {
    const BEFORE: &str = "0123456789abcdef0123456789abcdef";
    let mut cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    wait_located(cluster.node(1))?;
    let mine = cluster.node(1).status()?.node.cluster;
    let mut contacts = String::new();
    wait_until("the record to say where its voters are", SOON, || {
        let record = cluster.api()?.get("configmaps", "kube-system", "weft")?;
        let told = record.as_ref().and_then(|record| record["data"]["contacts"].as_str());
        contacts = told.unwrap_or_default().to_owned();
        Ok(!contacts.is_empty())
    })?;
    let (api, kubeconfig) = another(&cluster)?;
    let record = [
        ("founder", "n1"),
        ("founded", "true"),
        ("cluster", BEFORE),
        ("contacts", contacts.as_str()),
    ];
    api.put(&objects::config_map("kube-system", "weft", &record))?;
    move_to(&api, &kubeconfig, cluster.node_mut(1))?;
    let node = cluster.node(1);
    let said = wait_condition(node, &Reason::ClusterDiffers)?;
    ensure!(said.health == Health::Degraded && said.message.contains(BEFORE), "{said:?}");
    node.add_pod()?.detach()?.ok("DEL")?;
    ensure!(node.status()?.node.cluster == mine, "it stays what it was");
    // The advice works.
    let advice = format!("kubectl annotate --overwrite node --all weft.io/join={mine}");
    ensure!(said.hint.contains(&advice), "{said:?}");
    let mark = |node: &mut Value| node["metadata"]["annotations"]["weft.io/join"] = json!(mine);
    api.edit("nodes", "", "n1", mark)?;
    api.delete("configmaps", "kube-system", "weft")?;
    wait_no_condition(node, &Reason::ClusterDiffers)?;
    wait_until("a record of this cluster", SOON, || {
        let record = api.get("configmaps", "kube-system", "weft")?;
        Ok(record.is_some_and(|record| record["data"]["cluster"] == json!(mine)))
    })
    .map(drop)
}

/// Two clusters behind one address: the other one has a Node of this name, too.
#[test]
fn another_kubernetes_that_answers_a_running_agent_ends_no_cluster() -> Result {
    let mut cluster = Cluster::builder().nodes(1).kubernetes().start()?;
    wait_located(cluster.node(1))?;
    let old = cluster.node(1).status()?.node.cluster;
    let (other, _) = another(&cluster)?;
    let plan = &cluster.node(1).plan;
    other.put(&objects::node(&plan.name, plan.address))?;
    let right = cluster.api()?.backup();
    cluster.api()?.stop()?;
    cluster.api()?.restore(other.backup());
    cluster.api_mut()?.resume()?;
    // Nothing holds it: it has no pods.
    let said = wait_condition(cluster.node(1), &Reason::ClusterDiffers)?;
    ensure!(said.health == Health::Degraded, "{said:?}");
    cluster.node(1).add_pod()?.detach()?.ok("DEL")?;
    ensure!(cluster.node(1).status()?.node.cluster == old, "it stays what it was");
    let record = cluster.api()?.get("configmaps", "kube-system", "weft")?;
    ensure!(record.is_none(), "no record of it there");
    cluster.api()?.stop()?;
    cluster.api()?.restore(right);
    cluster.api_mut()?.resume()?;
    wait_no_condition(cluster.node(1), &Reason::ClusterDiffers)
}

#[test]
fn a_machine_from_another_cluster_joins_the_one_it_is_in() -> Result {
    let mut cluster = Cluster::builder().nodes(4).kubernetes().stopped().start()?;
    for number in 1..=3 {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    // Who never knew which Kubernetes its cluster belongs to has not moved.
    for number in [2, 3] {
        wait_located(cluster.node(number))?;
    }
    let (api, kubeconfig) = another(&cluster)?;
    move_to(&api, &kubeconfig, cluster.node_mut(4))?;
    cluster.node_mut(4).wait_ready(SOON)?;
    let old = cluster.node(1).status()?.node.cluster;
    let new = cluster.node(4).status()?.node.cluster;
    ensure!(old != new, "two clusters: {old}");

    // Drained before it came: nothing holds it.
    move_to(&api, &kubeconfig, cluster.node_mut(2))?;
    // It came with a pod.
    let pod = cluster.node(3).add_pod()?;
    move_to(&api, &kubeconfig, cluster.node_mut(3))?;
    wait_member(cluster.node(2), &new)?;
    let kept = std::fs::read_dir(cluster.node(2).spec().state_dir())?.flatten();
    let kept = kept.filter(|entry| entry.path().join("consensus.redb").exists());
    ensure!(kept.count() == 1, "the old ledger is kept");
    let said = wait_condition(cluster.node(3), &Reason::ClusterDiffers)?;
    ensure!(said.health == Health::Broken && said.message.contains("1 lease"), "{said:?}");
    ensure!(!cluster.node(3).agent()?.readiness()?.ready);
    ensure!(cluster.node(3).add_pod().is_err(), "it would be in the old network");
    let notes = |name: &str| -> Result<Value> {
        let node = api.get("nodes", "", name)?.context("no Node")?;
        Ok(node["metadata"]["annotations"]["weft.io/cluster"].clone())
    };
    ensure!(notes("n3")?.is_null(), "not marked with a cluster that is not here");
    pod.detach()?.ok("DEL")?;
    wait_member(cluster.node(3), &new)?;

    // One that has not moved: etcd was restored from a backup, with a record and marks of agents
    // from before its cluster was founded.
    let here = cluster.api()?;
    here.stop()?;
    for kind in ["secrets", "configmaps"] {
        let theirs = api.get(kind, "kube-system", "weft")?.context("not there")?;
        here.edit(kind, "kube-system", "weft", |own| own["data"] = theirs["data"].clone())?;
    }
    here.edit("nodes", "", "n1", |node| {
        node["metadata"]["annotations"]["weft.io/cluster"] = json!(new);
    })?;
    cluster.api_mut()?.resume()?;
    let said = wait_condition(cluster.node(1), &Reason::ClusterDiffers)?;
    ensure!(said.health == Health::Degraded, "{said:?}");
    ensure!(cluster.node(1).status()?.node.cluster == old, "it stays what it was");
    cluster.node(1).add_pod()?.detach()?.ok("DEL")?;
    // The advice works.
    let advice = format!("kubectl annotate --overwrite node n1 weft.io/join={new}");
    ensure!(said.hint.contains(&advice), "{said:?}");
    let mark = |node: &mut Value| node["metadata"]["annotations"]["weft.io/join"] = json!(new);
    cluster.api()?.edit("nodes", "", "n1", mark)?;
    wait_member(cluster.node(1), &new)?;
    let node = cluster.api()?.get("nodes", "", "n1")?.context("no Node")?;
    ensure!(node["metadata"]["annotations"]["weft.io/join"].is_null(), "said once: {node}");
    let pods = cluster.add_pods(1)?;
    cluster.assert_unique(&pods)?;
    cluster.assert_reachable(&pods).map(drop)
}
