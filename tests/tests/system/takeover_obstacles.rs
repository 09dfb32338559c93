//! Obstacles that block a takeover, and the IPAM state that the previous CNI plugin gets back on
//! undo.

use std::fs;
use std::net::{IpAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::process::Output;

use anyhow::{Context, Result, ensure};
use nix::sys::socket::{Shutdown, shutdown};
use serde_json::json;
use weft_lab::cni_cache::CACHE_DIR_NAME;
use weft_lab::pods::{CniCall, Shim};
use weft_tests::previous_cni::{self, PreviousCni, PreviousCniSetup};
use weft_tests::{Cluster, Node, WAIT_TIMEOUT, wait_until};

/// Creates one node with two pods of the previous CNI plugin. Its agent is not started.
pub(crate) fn unmigrated_node(network: PreviousCni) -> Result<(Cluster, PreviousCniSetup)> {
    let cluster = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "on");
    let mut cluster = cluster.stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, network, 2)?;
    Ok((cluster, old))
}

/// Returns the obstacles that `agent takeover` prints on a node.
pub(crate) fn obstacles(node: &Node) -> Result<String> {
    report_lines(node, "blocked")
}

/// Returns the notes that `agent takeover` prints on a node.
pub(crate) fn notes(node: &Node) -> Result<String> {
    report_lines(node, "note")
}

fn report_lines(node: &Node, prefix: &str) -> Result<String> {
    let mut command = node.spec().command();
    command.arg("takeover");
    let Output { status, stdout, .. } = node.netns().run(|| command.output())??;
    let text = String::from_utf8_lossy(&stdout);
    ensure!(status.success() != text.contains("\nblocked"), "{status}: {text}");
    Ok(text.lines().filter(|line| line.starts_with(prefix)).collect::<Vec<_>>().join("\n"))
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
    wait_until("weft's configuration to be active", WAIT_TIMEOUT, || {
        Ok(dir.join("00-weft.conflist").exists() && !dir.join("10-flannel.conflist").exists())
    })
    .map(drop)
}

/// Restarts node 1 with `TAKEOVER=undo`, and waits until the agent has handed its pods back.
pub(crate) fn undo(cluster: &mut Cluster) -> Result<()> {
    set_env(cluster, "TAKEOVER", "undo");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(WAIT_TIMEOUT).map(drop)
}

/// Restarts node 1 with `TAKEOVER=finish`, and waits until the previous CNI plugin is removed.
pub(crate) fn finish(cluster: &mut Cluster) -> Result<()> {
    set_env(cluster, "TAKEOVER", "finish");
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    let node = cluster.node(1);
    wait_until("the agent to run without the previous CNI plugin", WAIT_TIMEOUT, || {
        let log = node.log();
        Ok(log
            .split_once("was removed from this node")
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
fn canal_is_not_taken_over_while_calico_node_runs() -> Result<()> {
    let (cluster, _old) = unmigrated_node(PreviousCni::Canal)?;
    let node = cluster.node(1);
    let felix = node.netns().run(|| TcpListener::bind("127.0.0.1:9099"))??;
    let output = obstacles(node)?;
    ensure!(output.contains("calico-node is running"), "{output}");
    // Closing is not enough while a process that another test has forked holds the socket.
    shutdown(felix.as_raw_fd(), Shutdown::Both)?;
    assert_eq!(obstacles(node)?, "");
    // Plain Calico has the same plugins, but its own routing.
    node.exec(&["ip", "link", "del", "flannel.1"])?;
    let output = obstacles(node)?;
    ensure!(output.contains("no flannel VXLAN device"), "{output}");
    Ok(())
}

#[test]
fn each_calico_policy_in_iptables_nft_or_iptables_legacy_must_be_acknowledged() -> Result<()> {
    let (mut cluster, _old) = unmigrated_node(PreviousCni::Canal)?;
    for (variant, chain, comment) in [
        ("nft", "cali-pi-_a", "Policy shop/knp.default.web ingress"),
        ("nft", "cali-pi-_b", "KubernetesNetworkPolicy shop/db ingress"),
        ("nft", "cali-pri-_c", "Profile kns.shop ingress"),
        ("nft", "cali-pi-_d", "Policy shop/default.web ingress"),
        ("nft", "cali-po-_d", "Policy shop/default.web egress"),
        ("legacy", "cali-po-_e", "GlobalNetworkPolicy lockdown egress"),
        ("nft", "cali-pi-_f", "unnamed"),
    ] {
        let tool = format!("iptables-{variant} -w");
        let script = format!(
            "{tool} -N {chain} && {tool} -A FORWARD -j {chain} && \
             {tool} -A {chain} -m comment --comment cali:hash -m comment --comment '{comment}'"
        );
        cluster.node(1).exec(&["sh", "-c", &script])?;
    }
    let names = ["GlobalNetworkPolicy/lockdown", "_f", "shop/default.web"];
    for (index, name) in names.iter().enumerate() {
        let output = obstacles(cluster.node(1))?;
        ensure!(output.lines().count() == names.len() - index, "{output}");
        ensure!(output.contains(&format!("add {name} to TAKEOVER_IGNORE_POLICIES")), "{output}");
        set_env(&mut cluster, "TAKEOVER_IGNORE_POLICIES", &names[..=index].join(","));
    }
    assert_eq!(obstacles(cluster.node(1))?, "");
    ensure!(notes(cluster.node(1))?.contains("Calico's policy shop/default.web"));
    Ok(())
}

#[test]
fn traffic_that_flannel_encrypts_is_not_sent_in_the_clear() -> Result<()> {
    let (cluster, _old) = unmigrated_node(PreviousCni::Flannel)?;
    let node = cluster.node(1);
    let policy = |to: &str| {
        let add = format!("ip xfrm policy add src 10.244.1.0/24 dst {to} dir out");
        node.exec(&["sh", "-c", &add])
    };
    policy("192.168.7.0/24")?;
    assert_eq!(obstacles(node)?, "", "the xfrm policy belongs to a VPN, not to flannel");
    policy("10.244.2.0/24")?;
    let output = obstacles(node)?;
    ensure!(output.contains("backend ipsec"), "{output}");
    node.exec(&["ip", "link", "add", "flannel-wg", "type", "bridge"])?;
    let output = obstacles(node)?;
    ensure!(output.contains("backend wireguard"), "{output}");
    Ok(())
}

#[test]
fn traffic_that_weave_net_encrypts_is_not_sent_in_the_clear() -> Result<()> {
    let (mut cluster, mut old) = unmigrated_node(PreviousCni::Weave)?;
    let mut account = old.agents.remove(0).stop().context("the fake Weave Net panicked")?;
    account.has_password = true;
    // Under `cargo test`, a child that another test has forked holds these sockets until exec.
    wait_until("the stopped agent's ports to be free", WAIT_TIMEOUT, || {
        let listening = cluster.node(1).exec(&["ss", "-ltun"])?;
        Ok(!listening.contains(":6783 ") && !listening.contains(":6782 "))
    })?;
    let _agent = account.serve(&cluster.node(1).netns())?;
    for mode in ["off", "prefer", "require"] {
        cluster.node_mut(1).spec_mut().env.push(("ENCRYPTION".to_owned(), mode.to_owned()));
        let output = obstacles(cluster.node(1))?;
        ensure!(
            output.contains("set ENCRYPTION=require") == (mode != "require"),
            "{mode}: {output}"
        );
    }
    let node = cluster.node(1);
    let output = obstacles(node)?;
    let has_wireguard = node.exec(&["ip", "link", "add", "wg0", "type", "wireguard"]).is_ok();
    ensure!(
        if has_wireguard { output.is_empty() } else { output.contains("no WireGuard") },
        "{output}"
    );
    Ok(())
}

/// Calls the real `host-local` as flannel's plugin does. Returns the allocated address, if any.
pub(crate) fn host_local(
    node: &Node,
    verb: &str,
    container: &str,
    requested: Option<IpAddr>,
) -> Result<Option<IpAddr>> {
    let plugin = Shim { exe: "/usr/lib/cni/host-local".into(), ..node.shim() };
    let ipam = json!({
        "type": "host-local", "subnet": "10.244.1.0/24",
        "dataDir": node.spec().directory.join(CACHE_DIR_NAME).join("networks")
    });
    let response = plugin.call(&CniCall {
        verb,
        container_id: container,
        ifname: "eth0",
        netns: Some("/nowhere".into()),
        args: &requested.map_or_default(|ip| format!("IP={ip}")),
        conf: json!({"cniVersion": "1.0.0", "name": "cbr0", "ipam": ipam}),
    })?;
    Ok(response.addresses().first().map(ipnet::IpNet::addr))
}

#[test]
fn flannel_and_weft_neither_duplicate_nor_leak_addresses() -> Result<()> {
    let (mut cluster, old) = unmigrated_node(PreviousCni::Flannel)?;
    let (deleted, running) = (&old.pods[0], &old.pods[1]);
    let flannel_cache = cluster.node(1).spec().directory.join(CACHE_DIR_NAME).join("flannel");
    fs::create_dir_all(&flannel_cache)?;
    for pod in &old.pods {
        let allocated =
            host_local(cluster.node(1), "ADD", &pod.plan.container_id, Some(pod.address))?;
        assert_eq!(allocated, Some(pod.address));
        fs::write(flannel_cache.join(&pod.plan.container_id), "{}")?;
    }
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    let own = cluster.node(1).add_pod()?;
    cluster.node(1).shim().pod("DEL", &deleted.plan)?.ok("DEL of an old pod")?;
    cluster.node_mut(1).spec_mut().env.push(("TAKEOVER".to_owned(), "undo".to_owned()));
    cluster.node_mut(1).terminate()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_exit(WAIT_TIMEOUT)?;
    let node = cluster.node(1);
    let is_free = |ip: IpAddr| {
        let container = format!("new-{ip}");
        host_local(node, "ADD", &container, Some(ip)).map(|allocated| allocated.is_some())
    };
    ensure!(
        !is_free(running.address)? && !is_free(own.address())?,
        "an address was allocated to two pods"
    );
    ensure!(is_free(deleted.address)?, "the address of the deleted pod was not released");
    // flannel's plugin delegates a DEL only if it has a cached configuration for the container.
    ensure!(flannel_cache.join(&own.plan.container_id).exists());
    host_local(node, "DEL", &own.plan.container_id, None)?;
    ensure!(is_free(own.address())?, "the address of weft's pod was not released");
    Ok(())
}
