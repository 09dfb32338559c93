//! The plugin creates the veth pair while the agent handles the request. In these tests the plugin
//! is killed before the response arrives, or the agent rejects the request.

use std::io::Write;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_lab::pods::{IFNAME, Shim};
use weft_lab::topology::PodPlan;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

/// Starts an ADD without waiting for it to finish.
fn spawn_add(shim: &Shim, pod: &PodPlan) -> Result<Child> {
    let mut plugin = Command::new(&shim.exe);
    plugin
        .env("CNI_COMMAND", "ADD")
        .env("CNI_CONTAINERID", &pod.container_id)
        .env("CNI_IFNAME", IFNAME)
        .env("CNI_NETNS", Netns::named(&pod.netns).path())
        .env("CNI_PATH", "/")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut child = shim.netns.run(|| plugin.spawn())??;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(shim.conf("1.0.0").to_string().as_bytes())?;
    }
    Ok(child)
}

/// Kills an ADD that has created its veth pair and is waiting for the frozen agent.
fn kill_pending_add(node: &Node, pod: &PodPlan) -> Result {
    let list_attached = || node.veths_matching(&["up", "type", "veth"]);
    let (veths_before, attached_before) = (node.veths()?.len(), list_attached()?);
    node.freeze()?;
    let mut plugin = spawn_add(&node.shim(), pod)?;
    let created = wait_until("a veth pair before the agent responds", WAIT_TIMEOUT, || {
        Ok(node.veths()?.len() > veths_before)
    });
    plugin.kill()?;
    plugin.wait()?;
    node.thaw()?;
    created?;
    ensure!(list_attached()? == attached_before, "the veth of the pending ADD is up");
    Ok(())
}

#[test]
fn a_plugin_killed_before_the_response_leaks_nothing() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let leases = node.status()?.ipam.leases;

    // The runtime retries. The agent may not have noticed yet that the first plugin is gone.
    let retried = node.sandbox()?;
    kill_pending_add(node, &retried)?;
    wait_until("an ADD after a killed one", WAIT_TIMEOUT, || {
        Ok(node.shim().pod("ADD", &retried)?.ok("ADD").is_ok())
    })?;
    let retried = Pod::attach(node.shim(), retried)?;
    let other = node.add_pod()?;
    cluster.assert_reachable(&[retried, other])?;

    // The runtime gives up, and the veth pair is deleted with the sandbox. If the agent responded
    // before it noticed that the plugin was gone, it holds a lease, which the DEL releases.
    let abandoned = node.sandbox()?;
    kill_pending_add(node, &abandoned)?;
    ensure!(node.veths()?.len() == 3, "expected a third veth, from the killed plugin");
    node.shim().pod("DEL", &abandoned)?.ok("DEL after a killed ADD")?;
    Netns::named(&abandoned.netns).delete()?;
    node.wait_clean(leases + 2, 2)?;

    // The container keeps running without a network, so the agent removes the veth pair.
    let orphaned = node.sandbox()?;
    kill_pending_add(node, &orphaned)?;
    wait_until("the agent to remove the orphaned veth pair", Duration::from_secs(90), || {
        Ok(node.veths()?.len() == 2)
    })?;
    node.shim().pod("DEL", &orphaned)?.ok("DEL after a killed ADD")?;
    node.wait_clean(leases + 2, 2).map(drop)
}

#[test]
fn concurrent_adds_for_one_pod_yield_one_attachment_or_an_error() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let leases = node.status()?.ipam.leases;
    let pod = node.sandbox()?;
    let shim = node.shim();
    // All plugins send their request while the agent is frozen. When it resumes, it serves one and
    // rejects those that arrive in the meantime.
    node.freeze()?;
    let plugins: Result<Vec<Child>> = (0..4).map(|_| spawn_add(&shim, &pod)).collect();
    let created = wait_until("a veth pair", WAIT_TIMEOUT, || Ok(!node.veths()?.is_empty()));
    node.thaw()?;
    for mut plugin in plugins? {
        plugin.wait()?;
    }
    created?;
    // Whichever ADD won, the runtime's next ADD must succeed.
    let pod = Pod::attach(shim, pod)?;
    let other = node.add_pod()?;
    cluster.assert_reachable(&[pod, other])?;
    node.wait_clean(leases + 2, 2).map(drop)
}

#[test]
fn a_rejected_add_leaves_no_veth_pair() -> Result {
    // The range has addresses for the node itself and a few pods.
    let cluster = Cluster::builder().nodes(1).range("10.32.1.0/29").start()?;
    let node = cluster.node(1);
    let mut pods = Vec::new();
    let rejection = loop {
        match node.add_pod() {
            Ok(pod) => pods.push(pod),
            Err(error) => break error.to_string(),
        }
        ensure!(pods.len() < 8, "more pods than addresses");
    };
    ensure!(rejection.contains("code 11"), "{rejection}");
    ensure!(
        node.veths()?.len() == pods.len(),
        "expected one veth pair per pod: {:?}",
        node.veths()?
    );
    cluster.assert_reachable(&pods).map(drop)
}
