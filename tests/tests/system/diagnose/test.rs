//! `agent test` identifies each packet-related failure in docs/design/fault-tolerance.md.

use std::net::{SocketAddr, TcpListener, UdpSocket};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::{Cluster, Node, Result, WAIT_TIMEOUT, wait_until};

use super::{run_agent, set_foreign_firewall, start_confined, wait_for_output};
use crate::detours::{drop_between, wait_detour};

/// Address of a host outside the cluster: the gateway of the underlay.
const EXTERNAL_HOST: &str = "172.31.117.1";

/// Starts a DNS server that answers NOERROR for `known.test` and NXDOMAIN for every other name.
fn start_dns_server(netns: &Netns) -> Result {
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

/// Lists a node's listening sockets and nftables tables.
fn sockets_and_tables(node: &Node) -> Result<String> {
    let ports = node.exec(&["sh", "-c", "ss -Hlnut | awk '{ print $1, $5 }' | sort"])?;
    Ok(ports + &node.exec(&["nft", "list", "tables"])?)
}

#[test]
fn passes_on_a_healthy_cluster_and_cleans_up() -> Result {
    let builder = Cluster::builder().range("10.32.0.0/12,fd00:10::/48").env("KUBERNETES", "off");
    let cluster = start_confined(builder.env("KUBERNETES_SERVICE_HOST", "10.96.0.1"))?;
    let pods = cluster.add_pods(1)?;
    cluster.assert_reachable(&pods)?;
    crate::datapath::wait_paths_healthy(&cluster, &[1, 2, 3], false)?;
    // The external host has no route to the pod CIDR, so it can only reply to masqueraded traffic.
    let server = cluster.underlay().run(|| TcpListener::bind("0.0.0.0:8443"))??;
    std::thread::spawn(move || server.incoming().for_each(drop));
    start_dns_server(&pods[1].netns())?;
    let dns = SocketAddr::new(pods[1].address(), 53);
    let proxy = format!(
        "table ip proxy {{ chain out {{ type nat hook output priority -100; \
         ip daddr 10.96.0.1 tcp dport 443 dnat to {EXTERNAL_HOST}:8443; \
         ip daddr 10.96.0.10 udp dport 53 dnat to {dns}; }}; }}"
    );
    cluster.nodes().iter().try_for_each(|node| node.exec(&["nft", &proxy]).map(drop))?;
    let (node, before) = (cluster.node(1), sockets_and_tables(cluster.node(3))?);

    let all = format!("test --to {EXTERNAL_HOST}:8443 --dns 10.96.0.10 --name known.test");
    let lines =
        ["packets of 1450 bytes arrive on 12 paths", "a pod on each of 3 nodes", "10.96.0.1:443"];
    wait_for_output(
        node,
        &all,
        0,
        &[&lines[..], &["PASSED: the network works on 3 nodes"]].concat(),
    )?;
    let json: serde_json::Value =
        serde_json::from_slice(&run_agent(node, &format!("{all} -o json"))?.stdout)?;
    let passed = json["checks"].as_array().into_iter().flatten().filter(|it| it["result"] == "ok");
    ensure!(json["passed"] == true && passed.count() == 7, "{json}");
    wait_until("the test's ports to be closed", WAIT_TIMEOUT, || {
        Ok(sockets_and_tables(cluster.node(3))? == before)
    })?;

    wait_for_output(
        node,
        "test n2 n3",
        0,
        &["on 4 paths", "needs NET_RAW", "not tested: canary, dns, outside"],
    )?;
    wait_for_output(node, "test --dns 10.96.0.10", 1, &["from any node", "NXDOMAIN"])?;
    wait_for_output(node, &format!("test --to {EXTERNAL_HOST}:1"), 1, &["connection refused"])?;
    cluster.node(3).exec(&["nft", "delete table ip proxy"])?;
    set_foreign_firewall(cluster.node(3), Some(("output", "ip daddr 10.96.0.0/16 drop")))?;
    wait_for_output(node, &all, 1, &["service 10.96.0.1:443 does not work from n3", "kube-proxy"])?;
    run_agent(node, "test n9")?.assert_output(2, &["there is no node `n9`"])?;
    run_agent(node, "test --dns nowhere")?.assert_output(64, &["expected an IP address"])?;
    run_agent(node, "test --to 127.0.0.1:6784")?.assert_output(1, &["loopback"])
}

#[test]
fn reports_failures_between_nodes() -> Result {
    let cluster = start_confined(Cluster::builder().env("DETOURS", "0"))?;
    cluster.assert_reachable(&cluster.add_pods(1)?)?;
    let node = cluster.node(1);
    wait_for_output(node, "test", 0, &["PASSED"])?;
    let tunnel = "udp dport 6784";
    let lossy = "udp dport 6784 numgen random mod 10 < 1";
    for (cuts, expected) in [
        (&[(3, 2, tunnel)][..], &["FAILED: no packet arrives on n3 → n2.", "UDP 6784"][..]),
        (
            &[(1, 3, tunnel), (3, 1, tunnel), (2, 3, tunnel), (3, 2, tunnel)],
            &["n1 ↔ n3, n2 ↔ n3; n3 is on all"],
        ),
        (
            &[(2, 3, "meta length > 1400")],
            &["packets of 1450 bytes are lost", "n2 → n3", "MTU=1350"],
        ),
        (&[(2, 3, lossy)], &["packet loss of up to", "on n2 → n3"]),
    ] {
        drop_between(&cluster, cuts)?;
        wait_for_output(node, "test", 1, expected)?;
    }
    drop_between(&cluster, &[])?;
    // A firewall reject is easy to mistake for a TCP reset from the pod itself.
    for (rule, expected) in [("drop", "no answer"), ("reject", "rejected in transit")] {
        set_foreign_firewall(cluster.node(2), Some(("forward", rule)))?;
        wait_for_output(node, "test", 1, &["on n2 is not reachable from n1, n3", expected])?;
    }
    Ok(())
}

#[test]
fn distinguishes_agent_from_node_failures_and_reports_detours() -> Result {
    let cluster = start_confined(Cluster::builder().nodes(4))?;
    let node = cluster.node(1);
    wait_for_output(node, "test", 0, &["PASSED"])?;
    drop_between(&cluster, &[(1, 2, "udp dport 6784")])?;
    wait_detour(&cluster, 1, 2)?;
    wait_for_output(node, "test", 0, &["Detour on n1", "n1 → n2 via n"])?;
    drop_between(&cluster, &[])?;

    let kernel = "n4: its agent does not answer, but its kernel does";
    set_foreign_firewall(cluster.node(4), Some(("input", "udp dport { 6783, 6785 } drop")))?;
    wait_for_output(node, "test n1 n4", 1, &[kernel, "UDP 6783"])?;
    set_foreign_firewall(cluster.node(4), None)?;
    cluster.node(4).freeze()?;
    wait_for_output(node, "test n1 n4", 1, &[kernel])?;
    cluster.node(4).thaw()?;
    cluster.node(4).cut()?;
    wait_for_output(
        node,
        "test",
        1,
        &["n4: its agent does not answer, nor does its kernel: the node is down"],
    )?;
    wait_for_output(
        cluster.node(4),
        "test",
        1,
        &["this node cannot reach any other node", "NoUnderlay on n4"],
    )
}

#[test]
fn does_not_pass_without_traffic_and_notes_a_full_range() -> Result {
    let cluster = start_confined(Cluster::builder().nodes(1).range("10.32.0.0/29"))?;
    let node = cluster.node(1);
    run_agent(node, "test")?.assert_output(2, &["NOT TESTED", "start a pod"])?;
    run_agent(node, "test -o json")?.assert_output(2, &["\"passed\": false"])?;
    let _pods = cluster.add_pods(5)?;
    wait_for_output(node, "test", 0, &["PASSED", "AddressesLow on n1", "See 1 note above"])
}

#[test]
fn requires_the_token_and_a_cluster_key() -> Result {
    let cluster = start_confined(Cluster::builder().nodes(2).env("PASSWORD", ""))?;
    let node = cluster.node(1);
    wait_for_output(node, "test", 1, &["n2: it has no cluster key"])?;
    run_agent(node, "test --run-dir /nonexistent")?.assert_output(2, &["only root can read"])?;
    let request = "exec 3<>/dev/tcp/127.0.0.1/6784; \
        printf 'POST /v1/diagnose HTTP/1.0\\r\\nContent-Length: 2\\r\\n\\r\\n{}' >&3; head -n 1 <&3";
    let response = node.exec(&["bash", "-c", request])?;
    ensure!(response.contains("403"), "{response}");
    let unknown = br#"{"nodes": [], "request": "dance", "patience_ms": 1}"#;
    let response = node.request("POST", "/v1/diagnose", unknown)?.text().clone();
    ensure!(response.contains("bad_request") && response.contains("dance"), "{response}");
    Ok(())
}

#[test]
fn reports_a_process_that_keeps_deleting_the_tunnel_routes() -> Result {
    let cluster = start_confined(Cluster::builder().nodes(2))?;
    wait_for_output(cluster.node(1), "test", 0, &["PASSED"])?;
    let victim = cluster.node(2).netns();
    std::thread::scope(|scope| {
        let waiter = scope.spawn(|| {
            wait_until("`agent test` to report KernelFight", WAIT_TIMEOUT, || {
                Ok(run_agent(cluster.node(1), "test")?.text.contains("KernelFight on n2"))
            })
        });
        while !waiter.is_finished() {
            let _ = victim.ip("route flush proto 117\n");
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        waiter.join().map_err(|_| anyhow::anyhow!("the waiting thread panicked"))?.map(drop)
    })
}
