//! What a takeover refuses, and what the old network is told when its pods come back.

use std::fs;
use std::net::{IpAddr, TcpListener};
use std::process::Output;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weft_lab::old_network::CACHE;
use weft_lab::pods::{Call, Shim};
use weft_tests::old_network::{self, Old, OldNetwork};
use weft_tests::{Cluster, Node, PATIENCE, wait_until};

/// One node with two pods of another network; its agent has not started.
pub(crate) fn wired(network: OldNetwork) -> Result<(Cluster, Old)> {
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    let old = old_network::wire(&mut cluster, network, 2)?;
    Ok((cluster, old))
}

/// What `agent takeover` says is in the way on a node.
pub(crate) fn obstacles(node: &Node) -> Result<String> {
    report_lines(node, "in the way")
}

/// Returns the notes that `agent takeover` prints on a node.
pub(crate) fn notes(node: &Node) -> Result<String> {
    report_lines(node, "note")
}

fn report_lines(node: &Node, prefix: &str) -> Result<String> {
    let mut command = node.spec().command();
    command.arg("takeover");
    let Output { status, stdout, .. } = node.netns().run(|| command.output())??;
    let said = String::from_utf8_lossy(&stdout);
    ensure!(status.success() != said.contains("\nin the way"), "{status}: {said}");
    Ok(said.lines().filter(|line| line.starts_with(prefix)).collect::<Vec<_>>().join("\n"))
}

/// Sets an environment variable of node 1 for the agent's next start.
pub(crate) fn set_env(cluster: &mut Cluster, name: &str, value: &str) {
    cluster.node_mut(1).spec_mut().env.push((name.to_owned(), value.to_owned()));
}

/// Starts node 1 with `TAKEOVER=on`, and waits until it has installed its CNI configuration.
pub(crate) fn take_over(cluster: &mut Cluster) -> Result<()> {
    set_env(cluster, "TAKEOVER", "on");
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let dir = cluster.node(1).spec().conf_dir();
    wait_until("weft's configuration is active", PATIENCE, || {
        Ok(dir.join("00-weft.conflist").exists() && !dir.join("10-flannel.conflist").exists())
    })
    .map(drop)
}

/// Restarts node 1 with `TAKEOVER=undo`, and waits until the agent has given its pods back.
pub(crate) fn undo(cluster: &mut Cluster) -> Result<()> {
    set_env(cluster, "TAKEOVER", "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(PATIENCE).map(drop)
}

/// Restarts node 1 with `TAKEOVER=finish`, and waits until the old network is removed.
pub(crate) fn finish(cluster: &mut Cluster) -> Result<()> {
    set_env(cluster, "TAKEOVER", "finish");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    let node = cluster.node(1);
    wait_until("the agent runs without the old network", PATIENCE, || {
        let log = node.log();
        Ok(log
            .split_once("is removed from this node")
            .is_some_and(|(_, rest)| rest.contains("agent is up")))
    })?;
    cluster.wait_ready().map(drop)
}

/// Runs the command that an obstacle quotes in backticks.
pub(crate) fn follow_hint(node: &Node, obstacle: &str) -> Result<()> {
    let command =
        obstacle.split('`').nth(1).with_context(|| format!("no command in `{obstacle}`"))?;
    node.exec(&["sh", "-c", command]).map(drop)
}

#[test]
fn canal_is_not_taken_over_under_calicos_agent() -> Result<()> {
    let (cluster, _old) = wired(OldNetwork::Canal)?;
    let node = cluster.node(1);
    let felix = node.netns().run(|| TcpListener::bind("127.0.0.1:9099"))??;
    let said = obstacles(node)?;
    ensure!(said.contains("calico-node runs"), "{said}");
    drop(felix);
    assert_eq!(obstacles(node)?, "");
    // Calico with the same plugins, but routes of its own.
    node.exec(&["ip", "link", "del", "flannel.1"])?;
    let said = obstacles(node)?;
    ensure!(said.contains("no VXLAN device of flannel's"), "{said}");
    Ok(())
}

#[test]
fn what_flannel_encrypts_is_not_sent_in_the_clear() -> Result<()> {
    let (cluster, _old) = wired(OldNetwork::Flannel)?;
    let node = cluster.node(1);
    let policy = |to: &str| {
        let add = format!("ip xfrm policy add src 10.244.1.0/24 dst {to} dir out");
        node.exec(&["sh", "-c", &add])
    };
    policy("192.168.7.0/24")?;
    assert_eq!(obstacles(node)?, "", "the policy is of a VPN");
    policy("10.244.2.0/24")?;
    let said = obstacles(node)?;
    ensure!(said.contains("backend ipsec"), "{said}");
    node.exec(&["ip", "link", "add", "flannel-wg", "type", "bridge"])?;
    let said = obstacles(node)?;
    ensure!(said.contains("backend wireguard"), "{said}");
    Ok(())
}

#[test]
fn what_weave_net_encrypts_is_not_sent_in_the_clear() -> Result<()> {
    let (mut cluster, mut old) = wired(OldNetwork::Weave)?;
    let mut account = old.agents.remove(0).stop().context("it panicked")?;
    account.has_password = true;
    // Under `cargo test`, a child that another test has forked holds these sockets until exec.
    wait_until("the stopped agent's ports to be free", PATIENCE, || {
        let listening = cluster.node(1).exec(&["ss", "-ltun"])?;
        Ok(!listening.contains(":6783 ") && !listening.contains(":6782 "))
    })?;
    let _agent = account.serve(&cluster.node(1).netns())?;
    for mode in ["off", "prefer", "require"] {
        cluster.node_mut(1).spec_mut().env.push(("ENCRYPTION".to_owned(), mode.to_owned()));
        let said = obstacles(cluster.node(1))?;
        ensure!(said.contains("set ENCRYPTION=require") == (mode != "require"), "{mode}: {said}");
    }
    let node = cluster.node(1);
    let said = obstacles(node)?;
    let has_wireguard = node.exec(&["ip", "link", "add", "wg0", "type", "wireguard"]).is_ok();
    ensure!(if has_wireguard { said.is_empty() } else { said.contains("no WireGuard") }, "{said}");
    Ok(())
}

/// Calls the real `host-local` as flannel's plugin does; the address, if it gives one.
pub(crate) fn host_local(
    node: &Node,
    verb: &str,
    container: &str,
    wish: Option<IpAddr>,
) -> Result<Option<IpAddr>> {
    let plugin = Shim { exe: "/usr/lib/cni/host-local".into(), ..node.shim() };
    let ipam = json!({
        "type": "host-local", "subnet": "10.244.1.0/24",
        "dataDir": node.spec().directory.join(CACHE).join("networks")
    });
    let answer = plugin.call(&Call {
        verb,
        container_id: container,
        ifname: "eth0",
        netns: Some("/nowhere".into()),
        args: &wish.map(|ip| format!("IP={ip}")).unwrap_or_default(),
        conf: json!({"cniVersion": "1.0.0", "name": "cbr0", "ipam": ipam}),
    })?;
    Ok(answer.addresses().first().map(ipnet::IpNet::addr))
}

#[test]
fn flannel_and_weft_give_no_address_twice_and_lose_none() -> Result<()> {
    let (mut cluster, old) = wired(OldNetwork::Flannel)?;
    let (ended, living) = (&old.pods[0], &old.pods[1]);
    let notes = cluster.node(1).spec().directory.join(CACHE).join("flannel");
    fs::create_dir_all(&notes)?;
    for pod in &old.pods {
        let given = host_local(cluster.node(1), "ADD", &pod.plan.container_id, Some(pod.address))?;
        assert_eq!(given, Some(pod.address));
        fs::write(notes.join(&pod.plan.container_id), "{}")?;
    }
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let own = cluster.node(1).add_pod()?;
    cluster.node(1).shim().pod("DEL", &ended.plan)?.ok("DEL of an old pod")?;
    cluster.node_mut(1).spec_mut().env.push(("TAKEOVER".to_owned(), "undo".to_owned()));
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(PATIENCE)?;
    let node = cluster.node(1);
    let is_free = |ip: IpAddr| {
        let container = format!("new-{ip}");
        host_local(node, "ADD", &container, Some(ip)).map(|given| given.is_some())
    };
    ensure!(!is_free(living.address)? && !is_free(own.address())?, "an address has two pods");
    ensure!(is_free(ended.address)?, "the address of the pod that is gone stays in use");
    // flannel's plugin passes a DEL on only if it has a note.
    ensure!(notes.join(&own.plan.container_id).exists());
    host_local(node, "DEL", &own.plan.container_id, None)?;
    ensure!(is_free(own.address())?, "the address of weft's pod stays in use");
    Ok(())
}
