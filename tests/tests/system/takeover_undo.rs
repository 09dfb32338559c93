//! `takeover --undo` restores pods completely, and a second takeover starts from the node's current
//! state.

use std::fs;
use std::io::Read;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use weft_lab::cni_cache::CACHE_DIR_NAME;
use weft_lab::netns::Netns;
use weft_lab::pods::{CniCall, Shim};
use weft_lab::topology::PodPlan;
use weft_proto::api::{LeaseInfo, Reason, Stage};
use weft_tests::previous_cni::{self, OldPod, PreviousCni, PreviousCniSetup};
use weft_tests::{Cluster, Node, WAIT_TIMEOUT, wait_until};

use crate::takeover_command::{takeover_succeeds, wait_stages};

const CONTAINER_PORT: u16 = 80;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts one node with two pods of the previous CNI plugin, and an agent with `TAKEOVER=wait`.
fn start_waiting_node(network: PreviousCni) -> Result<(Cluster, PreviousCniSetup)> {
    let builder = Cluster::builder().nodes(1).range(network.range()).env("TAKEOVER", "wait");
    let mut cluster = builder.stopped().start()?;
    let old = previous_cni::set_up(&mut cluster, network, 2)?;
    cluster.node_mut(1).start()?;
    wait_stages(cluster.node(1), &[Some(Stage::Before)])?;
    Ok((cluster, old))
}

fn port_mappings(host_port: u16) -> Value {
    json!({"portMappings": [
        {"hostPort": host_port, "containerPort": CONTAINER_PORT, "protocol": "tcp"}
    ]})
}

fn call(plugin: &Shim, verb: &str, pod: &PodPlan, conf: Value) -> Result<()> {
    let netns = Some(Netns::named(&pod.netns).path());
    let call =
        CniCall { verb, container_id: &pod.container_id, ifname: "eth0", netns, args: "", conf };
    plugin.call(&call)?.ok(verb).map(drop)
}

/// Runs the real `portmap` plugin for a flannel pod, and updates the runtime's cache to match.
fn portmap(node: &Node, verb: &str, pod: &OldPod, host_port: u16) -> Result<()> {
    let file = format!("results/cbr0-{}-eth0", pod.plan.container_id);
    let file = node.spec().directory.join(CACHE_DIR_NAME).join(file);
    let mut cached: Value = serde_json::from_slice(&fs::read(&file)?)?;
    let mut result = cached["result"].clone();
    result["ips"][0]["interface"] = json!(2);
    let conf = json!({
        "cniVersion": "0.3.1", "name": "cbr0", "type": "portmap",
        "runtimeConfig": port_mappings(host_port), "prevResult": result
    });
    call(&Shim { exe: "/usr/lib/cni/portmap".into(), ..node.shim() }, verb, &pod.plan, conf)?;
    if verb == "DEL" {
        return Ok(fs::remove_file(file)?);
    }
    cached["capabilityArgs"] = port_mappings(host_port);
    Ok(fs::write(file, cached.to_string())?)
}

/// Creates a weft pod with a host port.
fn add_weft_pod(node: &Node, host_port: u16) -> Result<PodPlan> {
    let (plan, shim) = (node.sandbox()?, node.shim());
    let mut conf = shim.conf("1.0.0");
    conf["runtimeConfig"] = port_mappings(host_port);
    call(&shim, "ADD", &plan, conf)?;
    Ok(plan)
}

/// Checks that a connection from outside the node to `host_port` reaches `pod`.
fn check_host_port(cluster: &Cluster, host_port: u16, pod: &PodPlan) -> Result<()> {
    let any = SocketAddr::new(IpAddr::from([0; 4]), CONTAINER_PORT);
    let listener = Netns::named(&pod.netns).run(|| TcpListener::bind(any))??;
    let port = SocketAddr::new(cluster.node(1).plan.address, host_port);
    let client = cluster.underlay().run(|| TcpStream::connect_timeout(&port, CONNECT_TIMEOUT))?;
    let mut client = client.with_context(|| format!("host port {host_port} of {}", pod.name))?;
    listener.set_nonblocking(true)?;
    wait_until("the connection to arrive in the pod", WAIT_TIMEOUT, || {
        Ok(listener.accept().is_ok())
    })?;
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    ensure!(client.read(&mut [0])? == 0, "the pod's FIN did not arrive");
    Ok(())
}

/// Deletes a pod's veth and its `host-local` reservation, as flannel's plugin does.
fn delete_pod(node: &Node, pod: &PodPlan) -> Result<()> {
    for file in fs::read_dir(node.spec().directory.join(CACHE_DIR_NAME).join("networks/cbr0"))? {
        let path = file?.path();
        let holder = fs::read_to_string(&path).unwrap_or_default();
        if holder.lines().next() == Some(pod.container_id.as_str()) {
            fs::remove_file(path)?;
        }
    }
    Netns::named(&pod.netns).ip("link del eth0\n")
}

#[test]
fn host_ports_work_after_every_step() -> Result<()> {
    let (cluster, old) = start_waiting_node(PreviousCni::Flannel)?;
    let (node, kept, deleted) = (cluster.node(1), &old.pods[0], &old.pods[1]);
    portmap(node, "ADD", kept, 8080)?;
    let original = node.exec(&["iptables", "-t", "nat", "-S"])?;
    portmap(node, "ADD", deleted, 8081)?;
    takeover_succeeds(node, &["--all"])?;
    check_host_port(&cluster, 8081, &deleted.plan)?;
    // A weft pod gets the host port of a deleted pod, although portmap still has a rule for it.
    node.shim().pod("DEL", &deleted.plan)?.ok("DEL of an old pod")?;
    let successor = add_weft_pod(node, 8081)?;
    let check_both = || {
        check_host_port(&cluster, 8080, &kept.plan)?;
        check_host_port(&cluster, 8081, &successor)
    };
    check_both()?;
    takeover_succeeds(node, &["--undo", "--all"])?;
    check_both().context("after the undo")?;
    assert_eq!(node.exec(&["iptables", "-t", "nat", "-S"])?, original);
    takeover_succeeds(node, &["--all"])?;
    check_both().context("after the second takeover")?;
    takeover_succeeds(node, &["--finish", "--all"])?;
    check_both().context("after the finish")?;
    let left = node.exec(&["iptables", "-t", "nat", "-S"])?;
    ensure!(!left.contains("CNI-DN-"), "{left}");
    Ok(())
}

#[test]
fn a_second_takeover_forgets_pods_that_were_deleted_meanwhile() -> Result<()> {
    let (cluster, old) = start_waiting_node(PreviousCni::Flannel)?;
    let (node, deleted) = (cluster.node(1), &old.pods[0]);
    portmap(node, "ADD", deleted, 8080)?;
    takeover_succeeds(node, &["--all"])?;
    let new_pod = add_weft_pod(node, 8081)?;
    takeover_succeeds(node, &["--undo", "--all"])?;
    portmap(node, "DEL", deleted, 8080)?;
    delete_pod(node, &deleted.plan)?;
    delete_pod(node, &new_pod)?;
    wait_until("weft's last host port rule to be removed with its pod", WAIT_TIMEOUT, || {
        Ok(!node.exec(&["nft", "list", "tables"])?.contains("inet weft"))
    })?;
    // One successor gets the same address, and both get the same host ports.
    let successors = [(10, 8081), (77, 8080)].map(|(last, host_port)| {
        let pod = previous_cni::add_pod(&cluster, old.network, 1, last)?;
        portmap(node, "ADD", &pod, host_port).map(|()| (pod, host_port))
    });
    takeover_succeeds(node, &["--all"])?;
    let leases: Vec<LeaseInfo> = node.request("GET", "/v1/attachments", b"")?.json()?;
    for removed in [&deleted.plan, &new_pod] {
        ensure!(leases.iter().all(|it| it.key.container_id != removed.container_id), "{leases:?}");
    }
    for successor in successors {
        let (pod, host_port) = successor?;
        check_host_port(&cluster, host_port, &pod.plan)?;
    }
    let conditions = node.status()?.conditions;
    ensure!(conditions.iter().all(|it| it.reason != Reason::HostPortConflict), "{conditions:?}");
    Ok(())
}

#[test]
fn a_host_port_conflict_names_both_pods() -> Result<()> {
    let (cluster, old) = start_waiting_node(PreviousCni::Flannel)?;
    let node = cluster.node(1);
    old.pods.iter().try_for_each(|pod| portmap(node, "ADD", pod, 8080))?;
    takeover_succeeds(node, &["--all"])?;
    wait_until("HostPortConflict to name the port and the pods", WAIT_TIMEOUT, || {
        let conditions = node.status()?.conditions;
        let conflict = conditions.iter().find(|it| it.reason == Reason::HostPortConflict);
        let message = &conflict.with_context(|| format!("{conditions:?}"))?.message;
        let named = |pod: &OldPod| message.contains(&format!("pod default/{}", pod.plan.name));
        ensure!(message.contains("8080") && old.pods.iter().all(named), "{message}");
        Ok(true)
    })
    .map(drop)
}

#[test]
fn an_undo_restores_flannels_bridge_port_settings() -> Result<()> {
    verify_port_settings_restored(PreviousCni::Flannel, "cni0")
}

#[test]
fn an_undo_restores_weave_nets_bridge_port_settings() -> Result<()> {
    verify_port_settings_restored(PreviousCni::Weave, "weave")
}

fn verify_port_settings_restored(network: PreviousCni, bridge: &str) -> Result<()> {
    let (mut cluster, _old) = start_waiting_node(network)?;
    let netns = cluster.node(1).netns();
    let settings = || -> Result<Vec<(String, Value)>> {
        let ports = netns.exec(&["ip", "-j", "-d", "link", "show", "master", bridge])?;
        let ports: Vec<Value> = serde_json::from_str(&ports)?;
        let settings_of = |port: &Value| {
            let data = &port["linkinfo"]["info_slave_data"];
            let values = json!([data["hairpin"], data["guard"], data["cost"]]);
            Some((port["ifname"].as_str()?.to_owned(), values))
        };
        Ok(ports
            .iter()
            .filter_map(settings_of)
            .filter(|(name, _)| name != "vethwe-bridge")
            .collect())
    };
    let ports = settings()?;
    netns.exec(&["bridge", "link", "set", "dev", &ports[0].0, "hairpin", "on"])?;
    netns.exec(&["bridge", "link", "set", "dev", &ports[1].0, "guard", "on", "cost", "7"])?;
    let original = settings()?;
    assert_eq!(original[1].1, json!([false, true, 7]));
    takeover_succeeds(cluster.node(1), &["--all"])?;
    cluster.node_mut(1).restart()?;
    takeover_succeeds(cluster.node(1), &["--undo", "--all"])?;
    assert_eq!(settings()?, original);
    Ok(())
}
