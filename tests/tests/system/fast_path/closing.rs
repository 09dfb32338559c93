//! Conntrack must follow the end of a busy connection: half-close, reset, and reuse of the port.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

use super::tracking::conntrack_timeout_secs;
use super::{
    CLIENT_PORT, PORT, SERVICE_IP, dial, echo, install_proxy_rules, reset_on_close,
    slow_path_packets, start_echo_server, wait_bypassing, wait_programs,
};

/// Starts two nodes whose agents correct conntrack entries every few seconds.
pub(super) fn start_cluster() -> Result<Cluster> {
    let cluster = Cluster::builder().nodes(2).start()?;
    for node in cluster.nodes() {
        // kube-proxy also sets the `close_wait` timeout.
        for timeout in ["close_wait=3600", "unacknowledged=30"] {
            node.exec(&[
                "sysctl",
                "-w",
                &format!("net.netfilter.nf_conntrack_tcp_timeout_{timeout}"),
            ])?;
        }
    }
    Ok(cluster)
}

/// A tail loss probe can retransmit a FIN before its delayed ACK arrives. Conntrack mistakes that
/// for the peer's FIN, with or without the fast path.
pub(super) fn disable_tail_loss_probes(pod: &Netns) -> Result {
    Ok(pod.run(|| std::fs::write("/proc/sys/net/ipv4/tcp_early_retrans", "0"))??)
}

/// Points the service at `server` on every node.
pub(super) fn set_endpoint(cluster: &Cluster, server: &Pod) -> Result {
    for node in cluster.nodes() {
        node.exec(&["nft", "table ip proxy; flush table ip proxy"])?;
        install_proxy_rules(node, server.address())?;
        wait_programs(node)?;
    }
    Ok(())
}

/// Exchanges bytes until they bypass conntrack on `node`.
pub(super) fn exchange_until_fast(node: &Node, ends: &mut [TcpStream; 2]) -> Result {
    wait_until("packets to skip the forward hook", WAIT_TIMEOUT, || {
        let before = slow_path_packets(node)?;
        for sender in [0, 1].repeat(50) {
            ends[sender].write_all(b"x")?;
            ends[1 - sender].read_exact(&mut [0])?;
        }
        Ok(slow_path_packets(node)? == before)
    })
    .map(drop)
}

#[test]
fn a_half_closed_connection_gets_the_close_wait_timeout() -> Result {
    let cluster = start_cluster()?;
    let pods = cluster.add_pods_on(&[1, 2, 2])?;
    cluster.assert_reachable(&pods)?;
    let (node, server) = (cluster.node(2), &pods[2]);
    set_endpoint(&cluster, server)?;
    let (direct, service) =
        (SocketAddr::new(server.address(), PORT), SocketAddr::new(SERVICE_IP.parse()?, 80));
    let listener = server.netns().run(|| TcpListener::bind(direct))??;
    pods.iter().try_for_each(|pod| disable_tail_loss_probes(&pod.netns()))?;
    // The client half-closes, through a service and on one node; then the server does.
    for (client, to, closer) in
        [(&pods[0], service, 0), (&pods[1], direct, 0), (&pods[0], direct, 1)]
    {
        let mut ends = [dial(client, to)?, listener.accept()?.0];
        ends[1].set_read_timeout(Some(WAIT_TIMEOUT))?;
        exchange_until_fast(node, &mut ends)?;
        ends[closer].shutdown(Shutdown::Write)?;
        ensure!(ends[1 - closer].read(&mut [0])? == 0, "no end of stream");
        wait_until(&format!("CLOSE_WAIT for an hour, to {to}"), WAIT_TIMEOUT, || {
            let table = node.exec(&["cat", "/proc/net/nf_conntrack"])?;
            let from = format!("CLOSE_WAIT src={} ", client.address());
            let entry = table.lines().find(|line| line.contains(&from));
            let left = entry.and_then(|entry| entry.split_whitespace().nth(4)?.parse::<u32>().ok());
            ensure!(left > Some(3000), "{table}");
            Ok(true)
        })?;
        ends[1 - closer].write_all(b"!")?;
        ends[closer].read_exact(&mut [0])?;
        ends.iter().try_for_each(reset_on_close)?;
    }
    Ok(())
}

#[test]
fn a_connection_that_reuses_a_reset_entry_keeps_it() -> Result {
    let cluster = start_cluster()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods_on(&[1, 1])?);
    set_endpoint(&cluster, &pods[1])?;
    start_echo_server(&pods[1])?;
    let server = SocketAddr::new(pods[1].address(), PORT);
    let mut first = dial(&pods[0], server)?;
    wait_bypassing(node, &mut first)?;
    reset_on_close(&first)?;
    drop(first);
    let mut second = dial(&pods[0], server)?;
    echo(&mut second, 1)?;
    // The connection returns to the fast path once the agent has seen that the entry is in use
    // again.
    wait_bypassing(node, &mut second)?;
    wait_until(
        &format!("port {CLIENT_PORT} to get the timeout of an established connection"),
        WAIT_TIMEOUT,
        || Ok(conntrack_timeout_secs(node)? > Some(3600)),
    )?;
    reset_on_close(&second)?;
    drop(second);
    wait_until("the timeout of a closed connection", WAIT_TIMEOUT, || {
        Ok(conntrack_timeout_secs(node)? <= Some(10))
    })
    .map(drop)
}
