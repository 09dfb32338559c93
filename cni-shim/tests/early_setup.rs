//! Tests for the early setup: the veth pair is created before the agent responds, and even before
//! the configuration is read. Whatever the outcome of the ADD, one working pair or none remains.

#![allow(clippy::unwrap_used, reason = "helpers of tests")]

mod rig;

use std::process::Child;

use rig::{Node, eventually, pings, sh};
use serde_json::{Value, json};
use weft_proto::names::host_ifname;

/// Starts an ADD, and returns once its pair exists. The agent has not responded yet.
fn start_pending_add(node: &Node, id: &str, pod: &str) -> Child {
    node.state().hang = true;
    let answered = node.state().requests.len();
    let call = node.add(id, pod).start();
    eventually("a pair while the agent works", || node.kernel().contains(&host_ifname(id, "eth0")));
    assert_eq!(node.state().requests.len(), answered, "the agent has not answered");
    // The pair is not usable yet.
    let inside = sh(&format!("ip -n {pod} -d -o link show eth0; ip -n {pod} -o addr show eth0"));
    assert!(inside.contains("state DOWN") && !inside.contains("inet"), "{inside}");
    call
}

fn index(node: &Node, id: &str) -> u64 {
    index_of(node, &host_ifname(id, "eth0"))
}

fn index_of(node: &Node, name: &str) -> u64 {
    let link: Value = serde_json::from_str(&node.sh(&format!("ip -j link show {name}"))).unwrap();
    link[0]["ifindex"].as_u64().unwrap()
}

/// Returns the next interface index, which counts all devices ever created on the node.
fn next_ifindex(node: &Node) -> u64 {
    node.sh("ip link add count type bridge");
    let count = index_of(node, "count");
    node.sh("ip link del count");
    count
}

fn result_of(call: Child) -> Value {
    let output = call.wait_with_output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    serde_json::from_str(&text).unwrap()
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_pair_is_made_before_the_input_is_there() {
    let mut node = Node::new();
    let pod = node.pod();
    let before = node.kernel();
    let call = node.add("a", &pod).start_without_input();
    eventually("a pair without a configuration", || {
        node.kernel().contains(&host_ifname("a", "eth0"))
    });
    // Close standard input without sending a configuration.
    let output = call.wait_with_output().unwrap();
    let error: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(error["code"], 6, "{error}");
    assert!(node.state().requests.is_empty());
    assert_eq!(node.kernel(), before);
    assert!(!sh(&format!("ip -n {pod} -o link")).contains("eth0"));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn only_an_add_makes_a_pair() {
    let mut node = Node::new();
    let pod = node.pod();
    let before = next_ifindex(&node);
    for verb in ["DEL", "CHECK", "STATUS", "GC", "VERSION", "NONSENSE"] {
        node.call(verb).key("a", "eth0").netns(&pod).output();
    }
    node.add("a", &pod).env("CNI_ARGS", "FOO=bar").fails(4);
    assert_eq!(next_ifindex(&node), before + 1);
    // Control case: a pair that was created does advance the index.
    node.add("a", &pod).conf("cniVersion", json!("3.0.0")).fails(1);
    assert_eq!(next_ifindex(&node), before + 3);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn an_invalid_call_does_not_affect_a_running_pod() {
    let mut node = Node::new();
    let pod = node.pod();
    node.add("a", &pod).ok();
    pings(&pod, "10.47.255.254");
    let before = node.kernel();
    // The same container again, and another container in the same namespace.
    for id in ["a", "b"] {
        node.add(id, &pod).conf("cniVersion", json!("3.0.0")).fails(1);
    }
    assert_eq!(node.kernel(), before);
    pings(&pod, "10.47.255.254");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_early_pair_is_reused_after_a_slow_response() {
    let mut node = Node::new();
    let pod = node.pod();
    let call = start_pending_add(&node, "a", &pod);
    let created = index(&node, "a");
    eventually("lo up while the agent works", || {
        sh(&format!("ip -n {pod} -o link show lo")).contains(",UP")
    });
    // Wait longer than `MAX_SNAPSHOT_AGE`, so that the state is read again.
    std::thread::sleep(std::time::Duration::from_millis(600));
    node.state().hang = false;
    assert_eq!(result_of(call)["ips"][0]["address"], "10.32.0.1/32");
    assert_eq!(index(&node, "a"), created, "no second one was made");
    pings(&pod, "10.47.255.254");
}

/// As happens with `nerdctl run --net weft --net other`.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_default_route_added_concurrently_by_another_plugin_is_kept() {
    let mut node = Node::new();
    let pod = node.pod();
    let call = start_pending_add(&node, "a", &pod);
    let ip = format!("ip -n {pod}");
    sh(&format!(
        "{ip} link add x up type veth peer name y && {ip} addr add 192.0.2.2/24 dev x && \
         {ip} route add default via 192.0.2.1"
    ));
    node.state().hang = false;
    assert_eq!(result_of(call)["routes"][0]["dst"], "10.32.0.0/12");
    assert!(sh(&format!("{ip} route show default")).contains("192.0.2.1"));
    pings(&pod, "10.47.255.254");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_pair_outlives_a_bridge_that_is_replaced_meanwhile() {
    let mut node = Node::new();
    let pod = node.pod();
    let call = start_pending_add(&node, "a", &pod);
    let created = index(&node, "a");
    node.sh("ip link set weft name old");
    node.sh("ip link add weft mtu 1400 type bridge");
    node.sh("ip link set weft up");
    std::thread::sleep(std::time::Duration::from_millis(600));
    node.state().hang = false;
    result_of(call);
    assert_eq!(index(&node, "a"), created);
    pings(&pod, "10.47.255.254");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_rejected_add_deletes_the_early_pair() {
    let mut node = Node::new();
    let pod = node.pod();
    let before = node.kernel();
    let call = start_pending_add(&node, "a", &pod);
    node.state().forced_response =
        Some((503, json!({"error": "full", "message": "no address is free"})));
    node.state().hang = false;
    let output = call.wait_with_output().unwrap();
    let error: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((&error["code"], &error["msg"]), (&json!(11), &json!("no address is free")));
    assert_eq!(node.kernel(), before);
    assert!(!sh(&format!("ip -n {pod} -o link")).contains("eth0"));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn an_agent_that_dies_during_the_request_leaves_no_pair() {
    let mut node = Node::new();
    let pod = node.pod();
    let before = node.kernel();
    let call = start_pending_add(&node, "a", &pod);
    node.stop_agent();
    let output = call.wait_with_output().unwrap();
    assert!(!output.status.success());
    assert_eq!(node.kernel(), before);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_request_is_retried_if_the_agent_restarts_during_it() {
    let mut node = Node::new();
    let pod = node.pod();
    let call = start_pending_add(&node, "a", &pod);
    node.stop_agent();
    node.state().hang = false;
    node.start_agent();
    assert_eq!(result_of(call)["ips"][0]["address"], "10.32.0.1/32");
    pings(&pod, "10.47.255.254");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn leftovers_of_a_killed_add_are_replaced_by_add_and_removed_by_del() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    let before = node.kernel();
    let kill = |mut call: Child| {
        // `ip netns exec` execs the plugin, so this kills the plugin itself.
        call.kill().unwrap();
        call.wait().unwrap();
    };
    let pod = node.pod();
    kill(start_pending_add(&node, "a", &pod));
    let created = index(&node, "a");
    node.stop_agent();
    node.state().hang = false;
    node.start_agent();
    // The same container again, and later another one in the same namespace.
    node.add("a", &pod).ok();
    assert_ne!(index(&node, "a"), created);
    for to in ["10.47.255.254", "fd00:77::fffe"] {
        pings(&pod, to);
    }
    node.stop_agent();
    node.del("a").ok();
    assert_eq!(node.kernel(), before);

    node.start_agent();
    let pod = node.pod();
    kill(start_pending_add(&node, "b", &pod));
    node.stop_agent();
    node.state().hang = false;
    node.start_agent();
    node.add("c", &pod).ok();
    assert!(!node.kernel().contains(&host_ifname("b", "eth0")));
    pings(&pod, "10.47.255.254");

    let pod = node.pod();
    kill(start_pending_add(&node, "d", &pod));
    node.stop_agent();
    node.del("d").ok();
    assert!(!node.kernel().contains(&host_ifname("d", "eth0")));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_agents_response_overrides_the_early_assumptions() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    // The network's MTU and MAC differ from the bridge's, as they do while the agent changes them.
    let mac = "0a:00:00:00:00:07";
    node.state().override_with =
        vec![("mtu".into(), json!(1350)), ("gateway_mac".into(), json!(mac))];
    let pod = node.pod();
    let result = node.add("a", &pod).ok();
    assert_eq!(result["interfaces"][1]["mtu"], 1350);
    let name = host_ifname("a", "eth0");
    let inside = sh(&format!("ip -n {pod} -o link show eth0"));
    let outside = node.sh(&format!("ip -d -o link show {name}"));
    for text in [&inside, &outside] {
        assert!(text.contains("mtu 1350"), "{text}");
    }
    assert!(outside.contains(mac), "{outside}");
    assert_eq!(result["interfaces"][0]["mac"], mac);
    assert!(inside.contains(result["interfaces"][1]["mac"].as_str().unwrap()), "{inside}");
    for to in ["10.47.255.254", "fd00:77::fffe"] {
        pings(&pod, to);
    }

    // The agent returns a different name than the plugin expected.
    let other = host_ifname("somebody", "else");
    node.state().override_with = vec![("host_ifname".into(), json!(other))];
    let pod = node.pod();
    let result = node.add("b", &pod).ok();
    assert_eq!(result["interfaces"][0]["name"], json!(other));
    assert!(!node.kernel().contains(&host_ifname("b", "eth0")), "{}", node.kernel());
    pings(&pod, "10.47.255.254");
}
