//! `agent test` names each fault of docs/faults.md that concerns packets.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::{Cluster, Node, PATIENCE, Result, wait_until};

use super::{agent, firewall, start, wait_says};
use crate::detours::{cut, wait_detour};

/// The machine outside: the underlay's own address.
const OUTSIDE: &str = "172.31.117.1";

/// Answers that `known.test` exists, and that no other name does.
fn name_server(netns: &Netns) -> Result {
    let socket = netns.run(|| UdpSocket::bind("0.0.0.0:53"))??;
    std::thread::spawn(move || {
        let mut packet = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut packet) {
            let known = packet[12..length].starts_with(b"\x05known\x04test\0");
            packet[2..4].copy_from_slice(&[0x81, if known { 0x80 } else { 0x83 }]);
            let _ = socket.send_to(&packet[..length], from);
        }
    });
    Ok(())
}

/// Sockets and rules of a node.
fn traces(node: &Node) -> Result<String> {
    let ports = node.exec(&["sh", "-c", "ss -Hlnut | awk '{ print $1, $5 }' | sort"])?;
    Ok(ports + &node.exec(&["nft", "list", "tables"])?)
}

#[test]
fn it_passes_where_all_works_and_leaves_nothing() -> Result {
    let builder = Cluster::builder().range("10.32.0.0/12,fd00:10::/48").env("KUBERNETES", "off");
    let cluster = start(builder.env("KUBERNETES_SERVICE_HOST", "10.96.0.1"))?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    crate::datapath::wait_well(&cluster, &[1, 2, 3], false)?;
    // It has no route to the pod network, so it answers only what is masqueraded.
    let server = cluster.underlay().run(|| TcpListener::bind("0.0.0.0:8443"))??;
    std::thread::spawn(move || server.incoming().for_each(drop));
    name_server(&pods[1].netns())?;
    let dns = SocketAddr::new(pods[1].address(), 53);
    let proxy = format!(
        "table ip proxy {{ chain out {{ type nat hook output priority -100; \
         ip daddr 10.96.0.1 tcp dport 443 dnat to {OUTSIDE}:8443; \
         ip daddr 10.96.0.10 udp dport 53 dnat to {dns}; }}; }}"
    );
    cluster.nodes().iter().try_for_each(|node| node.exec(&["nft", &proxy]).map(drop))?;
    let (node, before) = (cluster.node(1), traces(cluster.node(3))?);

    let all = format!("test --to {OUTSIDE}:8443 --dns 10.96.0.10 --name known.test");
    let lines =
        ["packets of 1450 bytes arrive on 12 paths", "a pod on each of 3 nodes", "10.96.0.1:443"];
    wait_says(node, &all, 0, &[&lines[..], &["PASSED: the network works on 3 nodes"]].concat())?;
    let json: serde_json::Value =
        serde_json::from_slice(&agent(node, &format!("{all} -o json"))?.stdout)?;
    let passed = json["checks"].as_array().into_iter().flatten().filter(|it| it["result"] == "ok");
    ensure!(json["passed"] == true && passed.count() == 7, "{json}");
    wait_until("its ports to be closed", PATIENCE, || Ok(traces(cluster.node(3))? == before))?;

    wait_says(node, "test n2 n3", 0, &["on 4 paths", "not tested: dns, outside"])?;
    wait_says(node, "test --dns 10.96.0.10", 1, &["from any node", "NXDOMAIN"])?;
    wait_says(node, &format!("test --to {OUTSIDE}:1"), 1, &["connection refused"])?;
    cluster.node(3).exec(&["nft", "delete table ip proxy"])?;
    firewall(cluster.node(3), Some(("output", "ip daddr 10.96.0.0/16 drop")))?;
    wait_says(node, &all, 1, &["service 10.96.0.1:443 does not work from n3", "kube-proxy"])?;
    agent(node, "test n9")?.says(2, &["there is no node `n9`"])?;
    agent(node, "test --dns nowhere")?.says(64, &["an address is expected"])?;
    agent(node, "test --to 127.0.0.1:6784")?.says(1, &["loopback"])
}

#[test]
fn faults_between_nodes_are_named() -> Result {
    let cluster = start(Cluster::builder().env("DETOURS", "0"))?;
    cluster.assert_reachable(&cluster.add_pods(1)?)?;
    let node = cluster.node(1);
    wait_says(node, "test", 0, &["PASSED"])?;
    let tunnel = "udp dport 6784";
    let lossy = "udp dport 6784 numgen random mod 10 < 1";
    for (cuts, says) in [
        (&[(3, 2, tunnel)][..], &["FAILED: no packet arrives on n3 → n2.", "UDP 6784"][..]),
        (
            &[(1, 3, tunnel), (3, 1, tunnel), (2, 3, tunnel), (3, 2, tunnel)],
            &["n1 ↔ n3, n2 ↔ n3; n3 is on all"],
        ),
        (
            &[(2, 3, "meta length > 1400")],
            &["packets of 1450 bytes are lost", "n2 → n3", "MTU=1350"],
        ),
        (&[(2, 3, lossy)], &["packets are lost, up to", "on n2 → n3"]),
    ] {
        cut(&cluster, cuts)?;
        wait_says(node, "test", 1, says)?;
    }
    cut(&cluster, &[])?;
    // A rejection looks like a pod's own reset, unless one looks closely.
    for (rule, says) in [("drop", "no answer"), ("reject", "rejected on the way")] {
        firewall(cluster.node(2), Some(("forward", rule)))?;
        wait_says(node, "test", 1, &["on n2 is not reached from n1, n3", says])?;
    }
    Ok(())
}

#[test]
fn nodes_that_are_away_are_told_apart_and_detours_are_named() -> Result {
    let cluster = start(Cluster::builder().nodes(4))?;
    let node = cluster.node(1);
    wait_says(node, "test", 0, &["PASSED"])?;
    cut(&cluster, &[(1, 2, "udp dport 6784")])?;
    wait_detour(&cluster, 1, 2)?;
    wait_says(node, "test", 0, &["Detour on n1", "n1 → n2 via n"])?;
    cut(&cluster, &[])?;

    let kernel = "n4: its agent does not answer, but its kernel does";
    firewall(cluster.node(4), Some(("input", "udp dport { 6783, 6785 } drop")))?;
    wait_says(node, "test n1 n4", 1, &[kernel, "UDP 6783"])?;
    firewall(cluster.node(4), None)?;
    cluster.node(4).freeze()?;
    wait_says(node, "test n1 n4", 1, &[kernel])?;
    cluster.node(4).thaw()?;
    cluster.node(4).cut()?;
    wait_says(
        node,
        "test",
        1,
        &["n4: its agent does not answer, nor does its kernel: the node is off"],
    )?;
    wait_says(cluster.node(4), "test", 1, &["this node reaches no other", "NoUnderlay on n4"])
}

#[test]
fn it_does_not_pass_without_packets_and_notes_a_full_range() -> Result {
    let cluster = start(Cluster::builder().nodes(1).range("10.32.0.0/29"))?;
    let node = cluster.node(1);
    agent(node, "test")?.says(2, &["NOT TESTED", "start a pod"])?;
    agent(node, "test -o json")?.says(2, &["\"passed\": false"])?;
    let _pods = cluster.add_pods(5)?;
    wait_says(node, "test", 0, &["PASSED", "AddressesLow on n1", "See 1 note above"])
}

#[test]
fn it_needs_the_token_and_a_cluster_key() -> Result {
    let cluster = start(Cluster::builder().nodes(2).env("PASSWORD", ""))?;
    let node = cluster.node(1);
    wait_says(node, "test", 1, &["n2: it has no cluster key"])?;
    agent(node, "test --run-dir /nonexistent")?.says(2, &["only root can read"])?;
    let request = "exec 3<>/dev/tcp/127.0.0.1/6784; \
        printf 'POST /v1/diagnose HTTP/1.0\\r\\nContent-Length: 2\\r\\n\\r\\n{}' >&3; head -n 1 <&3";
    let said = node.exec(&["bash", "-c", request])?;
    ensure!(said.contains("403"), "{said}");
    let unknown = br#"{"nodes": [], "request": "dance", "patience_ms": 1}"#;
    let said = node.request("POST", "/v1/diagnose", unknown)?.text().clone();
    ensure!(said.contains("bad_request") && said.contains("dance"), "{said}");
    Ok(())
}

#[test]
fn a_program_that_keeps_undoing_the_tunnel_is_named() -> Result {
    let cluster = start(Cluster::builder().nodes(2))?;
    wait_says(cluster.node(1), "test", 0, &["PASSED"])?;
    let victim = cluster.node(2).netns();
    std::thread::scope(|scope| {
        let named = scope.spawn(|| {
            wait_until("the fight to be named", PATIENCE, || {
                Ok(agent(cluster.node(1), "test")?.text.contains("KernelFight on n2"))
            })
        });
        while !named.is_finished() {
            let _ = victim.ip("route flush proto 117\n");
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        named.join().map_err(|_| anyhow::anyhow!("it has panicked"))?.map(drop)
    })
}
