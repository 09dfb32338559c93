//! Tests for each CNI verb against a real kernel.

#![allow(clippy::unwrap_used, reason = "helpers of tests")]

mod rig;

use std::time::{Duration, SystemTime};

use rig::{Node, eventually, pings, sh};
use serde_json::{Value, json};
use weft_proto::names::{POD_GROUP, READY_FILE, bridge_mac, format_mac, host_ifname};

const VERSIONS: [&str; 7] = ["0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn results_of_every_version() {
    let mut node = Node::new();
    for version in VERSIONS {
        let pod = node.pod();
        let id = format!("c{}", version.replace('.', "-"));
        let result = node
            .add(&id, &pod)
            .conf("cniVersion", json!(version))
            .conf("dns", json!({"nameservers": ["10.96.0.10"]}))
            .ok();
        assert_eq!(result["cniVersion"], version);
        assert_eq!(result["dns"]["nameservers"][0], "10.96.0.10");
        let default = json!([{"dst": "0.0.0.0/0", "gw": "169.254.1.1"}]);
        let address = if version < "0.3" {
            assert!(result.get("ips").is_none());
            assert_eq!(result["ip4"]["routes"], default);
            assert_eq!(result["ip4"]["gateway"], "169.254.1.1");
            result["ip4"]["ip"].clone()
        } else {
            let interfaces = result["interfaces"].as_array().unwrap();
            assert_eq!(interfaces[0]["name"], host_ifname(&id, "eth0"));
            assert!(interfaces[0].get("sandbox").is_none());
            assert_eq!(interfaces[1]["name"], "eth0");
            assert_eq!(interfaces[1]["sandbox"], format!("/run/netns/{pod}"));
            assert!(interfaces[1]["mac"].as_str().unwrap().starts_with("0a:58:"));
            assert_eq!(interfaces[1].get("mtu"), (version == "1.1.0").then_some(&json!(1400)));
            let ip = &result["ips"][0];
            assert_eq!(ip["interface"], 1);
            assert_eq!(ip.get("version"), (version < "1.0").then_some(&json!("4")));
            assert_eq!(result["routes"], default);
            ip["address"].clone()
        };
        let address = address.as_str().unwrap().strip_suffix("/32").unwrap().to_owned();
        pings(&node.namespace, &address);
        pings(&pod, "10.47.255.254");
        let del = node.del(&id).netns(&pod).conf("cniVersion", json!(version));
        assert!(del.conf("prevResult", result).output().stdout.is_empty());
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_first_packet_after_add_reaches_the_pod() {
    for _ in 0..3 {
        let mut node = Node::new();
        let pod = node.pod();
        // This gives both ends of the veth the same index. The kernel then defers the activation
        // for up to a second, as it does for any veth on a busy node.
        sh(&format!("ip -n {pod} link add filler type bridge"));
        node.add("a", &pod).ok();
        node.sh("ping -c1 -W5 10.32.0.1");
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn pods_reach_each_other_and_the_host_veth_is_configured() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    let (a, b) = (node.pod(), node.pod());
    sh(&format!(
        "ip netns exec {a} sysctl -qw net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1 &&
         ip -n {a} link set lo up"
    ));
    node.add("a", &a).ok();
    let args = "IgnoreUnknown=1;K8S_POD_NAMESPACE=default;K8S_POD_NAME=web;X=y";
    node.add("b", &b).env("CNI_ARGS", args).env("TRACEPARENT", "00-1-2-01").ok();
    assert!(node.state().headers.contains("traceparent: 00-1-2-01"));
    assert_eq!(node.state().leases["b/eth0"].1["args"]["K8S_POD_NAME"], "web");
    assert_eq!(node.state().leases["b/eth0"].1["network"], "weft");
    for to in ["10.32.0.2", "fd00:77::2", "::1", "fd00:77::1"] {
        pings(&a, to);
    }
    let name = host_ifname("b", "eth0");
    let link: Value =
        serde_json::from_str(&node.sh(&format!("ip -j -d link show {name}"))).unwrap();
    let link = &link[0];
    assert_eq!(link["ifalias"], "weft1 b eth0 10.32.0.2,fd00:77::2 default/web");
    assert_eq!((&link["master"], &link["mtu"]), (&Value::Null, &json!(1400)));
    assert_eq!(link["group"], POD_GROUP.to_string());
    assert_eq!(link["address"], format_mac(bridge_mac("test")));
    assert_eq!((&link["inet6_addr_gen_mode"], &link["operstate"]), (&json!("none"), &json!("UP")));
    let conf = format!("net.ipv4.conf.{name}");
    let set = node.sh(&format!("sysctl -n {conf}.forwarding {conf}.rp_filter {conf}.arp_ignore"));
    assert_eq!(set, "1\n0\n8\n");
    let kernel = node.kernel();
    for text in [
        format!("10.32.0.2 dev {name} scope link src 10.47.255.254"),
        format!("fd00:77::2 dev {name} src fd00:77::fffe"),
        format!("10.32.0.2 dev {name} lladdr 0a:58:0a:20:00:02"),
        format!("fd00:77::2 dev {name} lladdr 0a:58:0a:20:00:02"),
    ] {
        assert!(kernel.contains(&text), "{text}: {kernel}");
    }
    let inside = sh(&format!("ip -n {b} -o addr; ip -n {b} route; ip -n {b} neigh"));
    for text in [
        "10.32.0.2/32",
        "fd00:77::2/128",
        "default via 169.254.1.1 dev eth0",
        "169.254.1.1 dev eth0 lladdr",
    ] {
        assert!(inside.contains(text), "{text}: {inside}");
    }
    assert!(inside.contains("fd00:77::2/128 scope global nodad"), "{inside}");
    // The kernel's own local route may appear only after the pod's first packet.
    let own = sh(&format!("ip -n {b} -6 route show table local proto 117"));
    assert!(own.contains("local fd00:77::2 dev eth0"), "{own}");
}

/// Some nodes disable forwarding and IPv6 on new links by default.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn pods_are_reached_on_a_hardened_node() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    node.sh("sysctl -qw net.ipv4.conf.default.forwarding=0 net.ipv6.conf.default.disable_ipv6=1");
    let (a, b) = (node.pod(), node.pod());
    node.add("a", &a).ok();
    node.add("b", &b).ok();
    for to in ["10.32.0.2", "fd00:77::2", "10.47.255.254", "fd00:77::fffe"] {
        pings(&a, to);
    }
    for to in ["10.32.0.1", "fd00:77::1"] {
        pings(&node.namespace, to);
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn add_succeeds_if_the_node_has_lost_its_source_address() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    let lost = json!(["10.47.255.253", "fd00:77::fffd"]);
    node.state().override_with = vec![("sources".into(), lost)];
    let pod = node.pod();
    node.add("a", &pod).ok();
    assert!(!node.kernel().contains(" src "), "{}", node.kernel());
    for to in ["10.32.0.1", "fd00:77::1"] {
        pings(&node.namespace, to);
    }
}

/// Without one, glibc assumes that the pod has no IPv6, and does not resolve `localhost` to `::1`.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn an_ipv4_only_pod_has_an_ipv6_link_local_address() {
    let mut node = Node::new();
    let pod = node.pod();
    node.add("a", &pod).ok();
    eventually("a link-local address", || {
        sh(&format!("ip -n {pod} -6 addr show eth0")).contains("fe80::")
    });
}

/// gVisor removes the address and reads packets directly, so the kernel must not respond to them.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_removed_ipv6_address_is_no_longer_local() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    let pod = node.pod();
    node.add("a", &pod).ok();
    sh(&format!("ip -n {pod} addr del fd00:77::1/128 dev eth0"));
    eventually("the local route is gone", || {
        !sh(&format!("ip -n {pod} -6 route get fd00:77::1")).starts_with("local")
    });
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn add_and_del_are_idempotent() {
    let mut node = Node::new();
    let pod = node.pod();
    let first = node.add("a", &pod).ok();
    // The kernel reports the carrier a moment after both ends are up.
    let mut kernel = String::new();
    eventually("a carrier", || {
        kernel = node.kernel();
        kernel.contains("state UP") && !kernel.contains("linkdown")
    });
    assert_eq!(node.add("a", &pod).ok(), first);
    // A repeated ADD restores whatever was lost in the meantime.
    node.sh("ip route del 10.32.0.1");
    sh(&format!("ip -n {pod} route del default"));
    assert_eq!(node.add("a", &pod).ok(), first);
    assert_eq!(node.kernel(), kernel);
    for _ in 0..2 {
        node.del("a").ok();
        node.del("a").netns(&pod).ok();
        node.del("a").netns("no-such-namespace").ok();
    }
    assert!(node.state().leases.is_empty());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_failed_repeated_add_does_not_affect_a_running_pod() {
    let mut node = Node::new();
    let pod = node.pod();
    node.add("a", &pod).ok();
    node.add("a", &pod).conf("mtu", json!(9000)).fails(7);
    assert!(node.state().leases.contains_key("a/eth0"));
    pings(&pod, "10.47.255.254");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn leftovers_are_replaced_and_foreign_interfaces_are_not() {
    let mut node = Node::new();
    let pod = node.pod();
    node.add("a", &pod).ok();
    // The lease is freed but the interface still exists. The same sandbox gets a new address.
    node.del("a").ok();
    let result = node.add("a", &pod).ok();
    assert_eq!(result["ips"][0]["address"], "10.32.0.2/32");
    pings(&node.namespace, "10.32.0.2");
    // Another container ID in the same namespace: first while the interface is in use, then as a
    // leftover.
    node.add("b", &pod).fails(101);
    assert_eq!(node.state().leases.len(), 1);
    pings(&node.namespace, "10.32.0.2");
    node.del("a").ok();
    node.add("b", &pod).ok();
    assert!(!node.kernel().contains(&host_ifname("a", "eth0")));

    let other = node.pod();
    sh(&format!("ip -n {other} link add eth0 type veth peer name x"));
    let error = node.add("c", &other).fails(101);
    assert!(error["msg"].as_str().unwrap().contains("eth0"), "{error}");
    assert!(!node.state().leases.contains_key("c/eth0"));
    node.add("c", &other).env("CNI_IFNAME", "lo").fails(101);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_failed_add_leaves_nothing() {
    let mut node = Node::new();
    let pod = node.pod();
    let clean = node.kernel();
    let broken = [
        ("mac", json!("nonsense")),
        ("mac", json!("01:00:5e:00:00:01")),
        ("addresses", json!([])),
        ("addresses", json!(["224.0.0.1"])),
        ("gateway_mac", json!("01:00:5e:00:00:01")),
        ("mtu", json!(70_000)),
    ];
    for (field, value) in broken {
        node.state().override_with = vec![(field.to_owned(), value.clone())];
        let output = node.add("a", &pod).output();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(!output.status.success(), "{field} {value}: {text}");
        assert_eq!(node.kernel(), clean, "{field} {value}: {text}");
        assert!(node.state().leases.is_empty(), "{field} {value}: {text}");
        assert!(!sh(&format!("ip -n {pod} -o link")).contains("eth0"), "{text}");
    }
    node.state().override_with.clear();
    node.add("a", &pod).conf("mtu", json!(9000)).fails(7);
    // The last step fails, after everything else has been created.
    sh(&format!("ip -n {pod} link set lo up; ip -n {pod} route add 10.32.0.0/12 dev lo"));
    let routes = json!({"routes": [{"dst": "10.32.0.0/12"}]});
    let error = node.add("a", &pod).conf("ipam", routes).fails(102);
    assert!(error["msg"].as_str().unwrap().contains("10.32.0.0/12"), "{error}");
    assert_eq!(node.kernel(), clean);
    assert!(node.state().leases.is_empty());
    node.sh("ip link del weft");
    node.add("a", &pod).fails(11);
    assert!(node.state().leases.is_empty());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_agents_rejections_reach_the_runtime() {
    let mut node = Node::new();
    let pod = node.pod();
    let full = "no free address in 10.32.1.0/28";
    let rejection = json!({"error": "exhausted", "message": full, "retry_after_ms": 1000});
    node.state().forced_response = Some((503, rejection));
    assert_eq!(node.add("a", &pod).fails(11)["msg"], full);
    node.state().forced_response =
        Some((409, json!({"error": "conflict", "message": "port 80 is taken"})));
    node.add("a", &pod).fails(100);
    node.state().forced_response = Some((200, json!("unexpected")));
    node.add("a", &pod).fails(11);
    node.state().forced_response = None;
    std::fs::write(node.run_dir.join("token"), "wrong").unwrap();
    node.add("a", &pod).fails(100);
    std::fs::remove_file(node.run_dir.join("token")).unwrap();
    assert!(node.add("a", &pod).fails(5)["msg"].as_str().unwrap().contains("token"));
    node.stop_agent();
    assert!(node.add("a", &pod).fails(11)["msg"].as_str().unwrap().contains("127.0.0.1:6784"));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn del_without_the_agent_leaves_only_a_release_marker() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    let clean = node.kernel();
    let (a, b, c) = (node.pod(), node.pod(), node.pod());
    node.add("a", &a).ok();
    node.add("b", &b).ok();
    node.add("keep", &c).ok();
    node.stop_agent();
    node.del("a").netns(&a).ok();
    node.del("a").ok();
    // Deleting the namespace also deletes the pair.
    sh(&format!("ip netns del {b}"));
    eventually("the pair is gone", || !node.kernel().contains(&host_ifname("b", "eth0")));
    node.del("b").ok();
    let rest = node.kernel();
    assert!(!rest.contains("10.32.0.1 ") && !rest.contains("10.32.0.2 "), "{rest}");
    assert!(!rest.contains("fd00:77::1 ") && !rest.contains("fd00:77::2 "), "{rest}");
    pings(&node.namespace, "10.32.0.3");

    let marker = node.run_dir.join("released").join(format!("{}.json", host_ifname("a", "eth0")));
    let text: Value = serde_json::from_slice(&std::fs::read(&marker).unwrap()).unwrap();
    assert_eq!(text, json!({"container_id": "a", "ifname": "eth0"}));
    // A new ADD removes the marker.
    node.start_agent();
    node.add("a", &a).ok();
    assert!(!marker.exists());
    node.stop_agent();
    node.del("a").ok();
    node.del("keep").ok();
    assert_eq!(node.kernel(), clean);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn del_with_a_hanging_agent_is_bounded() {
    let mut node = Node::new();
    let clean = node.kernel();
    let pod = node.pod();
    node.add("a", &pod).ok();
    node.state().hang = true;
    node.del("a").ok();
    assert_eq!(node.kernel(), clean);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn second_interfaces() {
    let mut node = Node::new();
    let (pod, peer, foreign) = (node.pod(), node.pod(), node.pod());
    node.add("peer", &peer).ok();
    node.add("a", &pod).ok();
    node.call("ADD").key("a", "net1").netns(&pod).ok();
    // Both addresses respond, each through its own interface.
    for address in ["10.32.0.2", "10.32.0.3"] {
        pings(&peer, address);
    }
    assert!(sh(&format!("ip -n {pod} route show default")).contains("dev eth0"));
    let table = sh(&format!("ip -n {pod} rule"));
    assert!(table.contains("from 10.32.0.3 lookup"), "{table}");

    // If another network has the default route, weft routes only the pod CIDR.
    sh(&format!("ip -n {foreign} link add eth0 type veth peer name x"));
    sh(&format!("ip -n {foreign} link set eth0 up; ip -n {foreign} link set x up"));
    sh(&format!("ip -n {foreign} addr add 192.0.2.2/24 dev eth0"));
    sh(&format!("ip -n {foreign} route add default via 192.0.2.1"));
    let result = node.call("ADD").key("b", "net1").netns(&foreign).ok();
    assert_eq!(result["routes"][0], json!({"dst": "10.32.0.0/12", "gw": "169.254.1.1"}));
    assert!(result["routes"][1]["table"].is_number());
    assert!(sh(&format!("ip -n {foreign} route show default")).contains("192.0.2.1"));
    pings(&foreign, "10.32.0.1");
    let check = node.call("CHECK").key("b", "net1").netns(&foreign);
    check.conf("prevResult", result).ok();
}

/// Multus removes it if another network of the pod has `default-route`.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn the_pod_cidr_stays_routed_when_the_default_route_is_removed() {
    let mut node = Node::new();
    node.state().dual_stack = true;
    let pod = node.pod();
    node.add("a", &pod).ok();
    sh(&format!("ip -n {pod} route del default && ip -n {pod} -6 route del default"));
    for to in ["10.47.255.254", "fd00:77::fffe"] {
        pings(&pod, to);
    }
    // The node uses a source address that the pod has a route to.
    for to in ["10.32.0.1", "fd00:77::1"] {
        pings(&node.namespace, to);
    }
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn chaining_keeps_the_earlier_result() {
    let mut node = Node::new();
    let pod = node.pod();
    let prev = json!({"cniVersion": "1.0.0", "interfaces": [{"name": "first", "custom": 1}],
                      "ips": [{"address": "192.0.2.9/24", "interface": 0}]});
    let result =
        node.add("a", &pod).conf("cniVersion", json!("1.0.0")).conf("prevResult", prev).ok();
    assert_eq!(result["interfaces"][0], json!({"name": "first", "custom": 1}));
    assert_eq!(result["ips"][1]["interface"], 2);
    assert_eq!(result["interfaces"][2]["name"], "eth0");
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn ports_bandwidth_mtu_and_routes() {
    let mut node = Node::new();
    let (pod, fast) = (node.pod(), node.pod());
    node.add("a", &pod)
        .conf("mtu", json!(1300))
        .conf("fastPath", json!(true))
        .conf("ipam", json!({"routes": [{"dst": "10.32.0.0/12"}]}))
        .conf(
            "runtimeConfig",
            json!({
                "portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}],
                "bandwidth": {"ingressRate": 8_000_000, "ingressBurst": 800_000,
                              "egressRate": 40_000_000_000_u64, "egressBurst": 800_000_000},
            }),
        )
        .ok();
    assert_eq!(
        node.state().leases["a/eth0"].1["port_mappings"],
        json!([{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"}])
    );
    let to = node.sh(&format!("tc qdisc show dev {}", host_ifname("a", "eth0")));
    assert!(to.contains("tbf") && to.contains("rate 8Mbit"), "{to}");
    assert!(!to.contains("clsact"), "the fast path would bypass the limit: {to}");
    node.add("c", &fast).conf("fastPath", json!(true)).ok();
    let to = node.sh(&format!("tc qdisc show dev {}", host_ifname("c", "eth0")));
    assert!(to.contains("clsact"), "{to}");
    // For host ports on 127.0.0.1.
    for (id, value) in [("a", "1"), ("c", "0")] {
        let name = host_ifname(id, "eth0");
        let found = node.sh(&format!("sysctl -n net.ipv4.conf.{name}.route_localnet"));
        assert_eq!(found.trim(), value, "{id}");
    }
    let from = sh(&format!("tc -n {pod} qdisc show dev eth0"));
    assert!(from.contains("tbf") && from.contains("rate 40Gbit"), "{from}");
    assert!(sh(&format!("ip -n {pod} link show eth0")).contains("mtu 1300"));
    let routes = sh(&format!("ip -n {pod} route"));
    assert!(
        routes.contains("10.32.0.0/12 via 169.254.1.1") && !routes.contains("default"),
        "{routes}"
    );
    pings(&pod, "10.47.255.254");
    node.add("b", &pod).conf("ipam", json!({"type": "host-local"})).fails(2);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn check_sees_what_is_missing() {
    let mut node = Node::new();
    let pod = node.pod();
    let result = node.add("a", &pod).ok();
    let check =
        || node.call("CHECK").key("a", "eth0").netns(&pod).conf("prevResult", result.clone());
    check().ok();
    node.call("CHECK").key("a", "eth0").netns(&pod).fails(7);
    check().conf("cniVersion", json!("0.3.1")).fails(1);
    let name = host_ifname("a", "eth0");
    let inside = |what: &str| format!("-n {pod} {what}");
    let outside = |what: &str| format!("-n {} {what}", node.namespace);
    node.sh("ip link add other type bridge");
    for damage in [
        outside("route del 10.32.0.1"),
        outside(&format!("neigh del 10.32.0.1 dev {name}")),
        outside(&format!("link set {name} master other")),
        outside(&format!("link set {name} down")),
        inside("route del default"),
        inside("neigh del 169.254.1.1 dev eth0"),
        inside("addr del 10.32.0.1/32 dev eth0"),
        inside("link set eth0 address 0a:58:00:00:00:07"),
        inside("link set eth0 mtu 1280"),
        inside("link set eth0 down"),
    ] {
        sh(&format!("ip {damage}"));
        check().fails(103);
        node.del("a").ok();
        // Recreate the attachment. The address must stay the same for the result to match.
        sh(&format!("ip -n {} link del {name}", node.namespace));
        node.state()
            .leases
            .insert("a/eth0".into(), (vec!["10.32.0.1".parse().unwrap()], json!({})));
        let second_add = node.add("a", &pod).ok();
        assert_eq!(second_add["ips"], result["ips"]);
        check().ok();
    }
    node.state().leases.clear();
    check().fails(103);
    // An unavailable agent must not fail the check, or the runtime would recreate the pod.
    node.state().forced_response =
        Some((503, json!({"error": "not_ready", "message": "starting"})));
    check().ok();
    node.stop_agent();
    let check =
        || node.call("CHECK").key("a", "eth0").netns(&pod).conf("prevResult", result.clone());
    check().ok();
    sh(&format!("ip -n {pod} link set eth0 down"));
    check().fails(103);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn del_succeeds_with_an_invalid_configuration() {
    let mut node = Node::new();
    let pod = node.pod();
    node.add("a", &pod).ok();
    let ports = json!([{"hostPort": 80, "containerPort": 80, "hostIP": "localhost"}]);
    let invalid = json!({"portMappings": ports});
    node.add("b", &pod).conf("runtimeConfig", invalid.clone()).fails(6);
    node.del("b").conf("runtimeConfig", invalid.clone()).ok();
    node.del("a").conf("runtimeConfig", invalid).ok();
    assert!(node.state().leases.is_empty());
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn status_gc_and_version() {
    let mut node = Node::new();
    node.call("STATUS").conf("cniVersion", json!("1.0.0")).fails(1);
    node.state().ready =
        Some(json!({"ready": false, "connectivity": true, "reasons": ["range full", "add one"]}));
    let error = node.wait_status_error(50);
    assert_eq!((&error["msg"], &error["details"]), (&json!("range full"), &json!("add one")));
    node.state().ready = Some(json!({"ready": false, "connectivity": false}));
    node.wait_status_error(51);
    let passing = json!({"ready": false, "connectivity": false, "passing": true});
    node.state().ready = Some(passing);
    node.wait_status_error(51);

    node.call("GC").fails(7);
    let list = json!([{"containerID": "a", "ifname": "eth0"}]);
    for key in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
        node.call("GC").conf(key, list.clone()).ok();
        let state = node.state();
        let (method, path, body) = state.requests.last().unwrap();
        assert_eq!((method.as_str(), path.as_str()), ("POST", "/v1/gc"));
        let keep = json!([{"container_id": "a", "ifname": "eth0"}]);
        assert_eq!(*body, json!({"keep": keep, "network": "weft"}));
    }
    let before = node.state().requests.len();
    node.call("GC").conf("cni.dev/attachments", list.clone()).conf("disableGC", json!(true)).ok();
    assert_eq!(node.state().requests.len(), before);

    node.stop_agent();
    node.call("STATUS").fails(50);
    node.call("GC").conf("cni.dev/attachments", list).fails(11);
    for version in VERSIONS {
        let response = node.call("VERSION").conf("cniVersion", json!(version)).ok();
        assert_eq!(response, json!({"cniVersion": version, "supportedVersions": VERSIONS}));
    }
    assert!(node.call("VERSION").output_with(b"").status.success());
}

/// Otherwise the kubelet would mark the Node NotReady, and Kubernetes would evict its pods.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn a_node_that_has_served_pods_stays_ready_without_its_agent() {
    let mut node = Node::new();
    node.wait_status_ok();
    let marker = node.run_dir.join(READY_FILE);
    let long_ago = SystemTime::now() - Duration::from_secs(86_400);
    std::fs::File::open(&marker).unwrap().set_modified(long_ago).unwrap();
    for passing in [true, false] {
        let unready = json!({"ready": false, "connectivity": false, "passing": passing});
        node.state().ready = Some(unready);
        node.call("STATUS").ok();
    }
    node.stop_agent();
    node.call("STATUS").ok();
    // As after a reboot.
    std::fs::remove_file(&marker).unwrap();
    node.call("STATUS").fails(50);
}

/// `RUN_DIR` may have been full, or emptied by other software.
#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn running_pods_make_status_succeed_without_the_ready_marker() {
    let mut node = Node::new();
    let pod = node.pod();
    node.add("a", &pod).ok();
    node.stop_agent();
    assert!(!node.run_dir.join(READY_FILE).exists());
    node.call("STATUS").ok();
    node.del("a").ok();
    node.call("STATUS").fails(50);
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn bad_calls_change_nothing() {
    let mut node = Node::new();
    let pod = node.pod();
    node.call("NONSENSE").fails(4);
    node.call("ADD").fails(4);
    node.add("a/b", &pod).fails(4);
    node.add("a", &pod).env("CNI_IFNAME", "much-too-long-a-name").fails(4);
    node.add("a", &pod).env("CNI_ARGS", "FOO=bar").fails(4);
    node.add("a", "no-such-namespace").fails(8);
    let own = node.namespace.clone();
    let error = node.add("a", &own).fails(8);
    assert!(error["msg"].as_str().unwrap().contains("own"), "{error}");
    for other in ["/dev/null", "/proc/self/ns/uts"] {
        let error = node.add("a", &pod).env("CNI_NETNS", other).fails(8);
        assert!(error["msg"].as_str().unwrap().contains("not a network namespace"), "{error}");
    }
    node.add("a", &pod).conf("cniVersion", json!("3.0.0")).fails(1);
    for (input, code) in [(b"".as_slice(), 6), (b"{", 6), (b"[]", 6), (b"{}", 7), (b"\xff", 6)] {
        let output = node.add("a", &pod).output_with(input);
        let error: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(error["code"], code, "{error}");
    }
    assert!(node.state().requests.is_empty());
    assert!(!node.kernel().contains("weft"));
}

#[test]
#[cfg_attr(debug_assertions, ignore = "needs root")]
fn an_agent_that_ignores_the_named_network_is_detected() {
    let mut node = Node::new();
    let pod = node.pod();
    let error = node.add("a", &pod).conf("weftNetwork", json!("app")).fails(100);
    assert!(error["msg"].as_str().unwrap().contains("too old"), "{error}");
    assert!(node.state().leases.is_empty());
    assert!(!node.kernel().contains("weft"));
}
