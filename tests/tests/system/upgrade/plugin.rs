//! The plugin of one version with the agent of the other. This happens briefly after an upgrade,
//! and for pods whose DEL was in progress.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, CniOutput, IFNAME, Shim};
use weft_lab::topology::PodPlan;
use weft_proto::names::READY_FILE;
use weft_tests::conditions::wait_status;
use weft_tests::{Cluster, Pod, Result, WAIT_TIMEOUT, audit};

use crate::upgrade::common::{Versions, check_pod};

fn call(shim: &Shim, verb: &str, pod: &PodPlan, conf: Value) -> Result<CniOutput> {
    shim.call(&CniCall {
        verb,
        container_id: &pod.container_id,
        ifname: IFNAME,
        netns: Some(Netns::named(&pod.netns).path()),
        args: "",
        conf,
    })
}

#[test]
#[ignore = "needs binaries of an earlier version: make test-upgrade"]
fn plugin_and_agent_of_different_versions() -> Result {
    let Versions { old, new } = Versions::find()?;
    for (what, agent, shim, own) in
        [("old plugin, new agent", &new, &old, &new), ("new plugin, old agent", &old, &new, &old)]
    {
        let mut cluster = Cluster::builder().nodes(1).binaries(agent).start()?;
        // The agent's own plugin attaches a pod, which the other plugin will check and delete.
        let first = cluster.node(1).add_pod()?;
        cluster.node_mut(1).use_shim(shim);
        let node = cluster.node(1);
        let other = node.shim();
        let second = node.add_pod()?;
        ensure!(
            first.address() != second.address(),
            "{what}: the pods must have different addresses"
        );
        let repeated = Pod::attach(other.clone(), second.plan.clone())?;
        ensure!(
            repeated.address() == second.address(),
            "{what}: a repeated ADD must return the same address"
        );
        first.wait_ping(second.address(), WAIT_TIMEOUT)?;
        audit::wait_exactly(node, &[&first, &second])?;
        for pod in [&first, &second] {
            check_pod(&other, pod)?;
        }

        wait_status(&other).context(what)?;
        let mut gc_conf = other.conf("1.1.0");
        let valid = |pod: &Pod| json!({"containerID": pod.plan.container_id, "ifname": IFNAME});
        gc_conf["cni.dev/valid-attachments"] = json!([valid(&first), valid(&second)]);
        call(&other, "GC", &second.plan, gc_conf.clone())?.ok(what)?;
        audit::wait_exactly(node, &[&first, &second])?;

        call(&other, "DEL", &first.plan, other.conf("1.0.0"))?.ok(what)?;
        first.netns().delete()?;
        audit::wait_exactly(node, &[&second])?;
        // The agent's own plugin must also handle a pod that the other plugin attached.
        cluster.node_mut(1).use_shim(own);
        let node = cluster.node(1);
        check_pod(&node.shim(), &second)?;
        let third = node.add_pod()?;
        gc_conf["cni.dev/valid-attachments"] = json!([valid(&third)]);
        call(&other, "GC", &third.plan, gc_conf)?.ok(what)?;
        // If the GC request does not name the network of its list, the agent keeps attachments that
        // still exist. Delete the pod explicitly.
        call(&other, "DEL", &second.plan, other.conf("1.0.0"))?.ok(what)?;
        audit::wait_exactly(node, &[&third])?;

        // Without an agent, DEL succeeds, STATUS reports an error, and the next agent learns of the
        // deletion.
        cluster.node_mut(1).kill9()?;
        let node = cluster.node(1);
        call(&other, "DEL", &third.plan, other.conf("1.0.0"))?.ok(what)?;
        third.netns().delete()?;
        ensure!(node.veths()?.is_empty(), "{what}: the plugin must remove the veth itself");
        // STATUS tolerates a missing agent while the ready file shows that the node has served pods
        // since it booted.
        let _ = std::fs::remove_file(node.spec().run_dir().join(READY_FILE));
        let down = call(&other, "STATUS", &third.plan, other.conf("1.1.0"))?;
        ensure!(down.exit != Some(0) && down.code().is_some(), "{what}: {down:?}");
        cluster.node_mut(1).restart()?;
        audit::wait_exactly(cluster.node(1), &[])?;
        println!("{what}: ADD, CHECK, STATUS, GC, DEL");
    }
    Ok(())
}
