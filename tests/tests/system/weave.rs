//! Manual and scripted use of Weave Net's API, against real agents.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, anyhow, ensure};
use ipnet::IpNet;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_lab::pods::CniCall;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT};

/// Allocates an address with `POST /ip/ID/SUBNET/LENGTH`.
pub(crate) fn allocate(node: &Node, id: &str, subnet: &str) -> Result<IpAddr> {
    let response = node.request("POST", &format!("/ip/{id}/{subnet}"), b"")?;
    ensure!(response.code == 200, "{id} in {subnet}: {} {}", response.code, response.text());
    Ok(response.text().parse::<IpNet>()?.addr())
}

#[test]
fn every_node_allocates_addresses_from_a_requested_subnet() -> Result {
    const SUBNET: &str = "10.39.7.0/28";
    let cluster = Cluster::builder().nodes(2).start()?;
    let subnet: IpNet = SUBNET.parse()?;
    let mut held = BTreeSet::new();
    // At first no node owns the subnet. Then the first node owns all of it, and the second has to
    // request a part.
    for (number, id) in [(1, "vm1"), (2, "vm2"), (1, "vm3"), (2, "vm4")] {
        let node = cluster.node(number);
        let address = allocate(node, id, SUBNET)?;
        ensure!(subnet.contains(&address), "{address} is not in {SUBNET}");
        ensure!(held.insert(address), "{address} was handed out twice");
        ensure!(allocate(node, id, SUBNET)? == address, "{id} must get the same address again");
    }
    // Concurrent anonymous allocations from a subnet that no node owns yet.
    let node = cluster.node(1);
    let more = std::thread::scope(|scope| {
        let allocate_one = || allocate(node, "_", "10.39.9.0/28");
        let workers: Vec<_> = (0..8).map(|_| scope.spawn(allocate_one)).collect();
        let results = workers.into_iter().map(|one| one.join().map_err(|_| anyhow!("panicked"))?);
        results.collect::<Result<Vec<IpAddr>>>()
    })?;
    for address in more {
        ensure!(held.insert(address), "{address} was handed out twice");
    }
    println!("{held:?}");
    Ok(())
}

/// Weave Net users' scripts send these requests for any container, including pods, and `weave hide`
/// sends one for the node.
#[test]
fn scripts_can_look_up_but_not_release_pod_and_node_addresses() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let node = cluster.node(1);
    let pod = node.add_pod()?;
    let (id, address, before) = (&pod.plan.container_id, pod.address(), node.status()?);
    let call = |method: &str, path: &str, body: &str| -> Result<(u16, String)> {
        let response = node.request(method, path, body.as_bytes())?;
        Ok((response.code, response.text()))
    };
    for path in [format!("/ip/{id}"), format!("/ip/{id}/10.32.0.0/12")] {
        let (code, text) = call("POST", &path, "")?;
        ensure!(code == 200 && text == format!("{address}/12"), "{path}: {code} {text}");
    }
    let claimed = call("PUT", &format!("/ip/{id}/{address}/12"), "")?;
    ensure!(claimed.0 == 204, "{claimed:?}");
    for path in [format!("/ip/{id}/{address}"), format!("/ip/{id}")] {
        let freed = call("DELETE", &path, "")?;
        ensure!(freed.0 == 204, "{path}: {freed:?}");
    }
    let hidden = call("DELETE", "/ip/weave:expose", "")?;
    ensure!(hidden.0 == 400 && hidden.1.contains("own address"), "{hidden:?}");
    let after = node.status()?;
    ensure!(after.ipam.leases == before.ipam.leases, "{:?}", after.ipam);
    ensure!(after.node.overlay == before.node.overlay, "{:?}", after.node);

    // Invalid peers in a request do not prevent the valid one from being added.
    let connected = call("POST", "/connect", "peer=no!&peer=192.0.2.9&peer=a:0&replace=true")?;
    let named = connected.1.contains("no!") && connected.1.trim_end().lines().count() == 2;
    ensure!(connected.0 == 400 && named, "{connected:?}");
    let targets = node.status()?.mesh.targets;
    ensure!(targets.len() == before.mesh.targets.len() + 1, "{targets:?}");
    let forgotten = call("POST", "/forget", "peer=192.0.2.9:6783")?;
    ensure!(forgotten.0 == 200, "{forgotten:?}");
    ensure!(
        node.status()?.mesh.targets == before.mesh.targets,
        "the forgotten peer is still a target"
    );
    Ok(())
}

/// Like `weave attach`: the container already has a network, and keeps its default route.
#[test]
fn a_container_of_another_network_can_be_attached_manually() -> Result {
    let cluster = Cluster::builder().nodes(2).start()?;
    let pod = cluster.node(2).add_pod()?;
    let node = cluster.node(1);
    let inside = Netns::named(node.sandbox()?.netns);
    for line in [
        "link add eth0 type veth peer name far",
        "addr add 192.0.2.2/24 dev eth0",
        "link set eth0 up",
        "link set far up",
        "route add default via 192.0.2.1",
    ] {
        inside.ip(&format!("{line}\n"))?;
    }
    let sleep = || Command::new("sleep").arg("600").stdin(Stdio::null()).spawn();
    let mut process = inside.run(sleep)??;
    let result = attach_and_detach(node, &pod, &inside, process.id());
    process.kill()?;
    process.wait()?;
    result
}

fn attach_and_detach(node: &Node, pod: &Pod, inside: &Netns, process: u32) -> Result {
    let shim = node.shim();
    let mut conf = shim.conf("1.0.0");
    conf["name"] = json!("by-hand");
    let call = |verb| {
        shim.call(&CniCall {
            verb,
            container_id: "web",
            ifname: "weft0",
            netns: Some(PathBuf::from(format!("/proc/{process}/ns/net"))),
            args: "",
            conf: conf.clone(),
        })
    };
    let before = node.status()?.ipam.leases;
    let response = call("ADD")?.ok("ADD")?;
    let address = response.addresses().first().context("no address")?.addr();
    pod.wait_ping(address, WAIT_TIMEOUT)?;
    let outside = inside.exec(&["ip", "route", "show", "default"])?;
    ensure!(outside.contains("via 192.0.2.1 dev eth0"), "the default route changed: {outside}");
    call("DEL")?.ok("DEL")?;
    node.wait_clean(before, 0).map(drop)
}
