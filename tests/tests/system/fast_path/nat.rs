//! Busy TCP connections with NAT take the fast path, and the next connection from the same port still
//! gets its own Service endpoint.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use anyhow::{Context, ensure};
use weft_lab::eintr::retry_on_eintr;
use weft_netlink::conntrack::uapi::{
    IP_CT_TCP_FLAG_MAXACK_SET, TCP_CONNTRACK_CLOSE, TCP_CONNTRACK_ESTABLISHED,
};
use weft_netlink::conntrack::{TcpInfo, Tuple};
use weft_netlink::queue::PacketQueue;
use weft_netlink::uapi::IPPROTO_TCP;
use weft_nftables::layout::signals::HANDOVER_QUEUE;
use weft_tests::stream::{SteadyStream, bulk_in};
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, bpf_maps, wait_until};

use super::closing::{exchange_until_fast, set_endpoint, start_cluster};
use super::first_packet::conntrack_entry;
use super::tracking::conntrack_timeout_secs;
use super::underlay::assert_no_checksum_errors;
use super::{
    PORT, SERVICE_IP, dial, forge_reset, forwarded_packets, install_forward_counters,
    reset_on_close, send_reset, slow_path_packets, wait_programs,
};

/// Connects to the Service, always from the same port. Only `server` listens, so any other endpoint
/// would refuse the connection.
fn connect(client: &Pod, server: &Pod) -> Result<[TcpStream; 2]> {
    let listener = server.netns().run(|| TcpListener::bind((server.address(), PORT)))??;
    let ends = [dial(client, SocketAddr::new(SERVICE_IP.parse()?, 80))?, listener.accept()?.0];
    ends[1].set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(ends)
}

fn reset_from_client([client, mut server]: [TcpStream; 2]) -> Result {
    reset_on_close(&client)?;
    drop(client);
    let result = retry_on_eintr(|| server.read(&mut [0])).map_err(|error| error.kind());
    ensure!(result == Err(ErrorKind::ConnectionReset), "{result:?} instead of a reset");
    Ok(())
}

fn exchange(ends: &mut [TcpStream; 2], count: usize) -> Result {
    for sender in [0, 1].repeat(count) {
        ends[sender].write_all(b"x")?;
        ends[1 - sender].read_exact(&mut [0])?;
    }
    Ok(())
}

fn tracked_state(node: &Node, client: &TcpStream) -> Result<TcpInfo> {
    let tuple = Tuple::new(IPPROTO_TCP, client.local_addr()?, client.peer_addr()?);
    conntrack_entry(node, tuple)?.and_then(|entry| entry.tcp).context("no conntrack entry")
}

/// Waits until the agent has corrected the entry of a connection that has used the fast path.
fn wait_corrected(node: &Node, client: &TcpStream) -> Result {
    wait_until("conntrack to accept any RST", WAIT_TIMEOUT, || {
        let flags = tracked_state(node, client)?.flags;
        Ok(flags.iter().all(|flags| flags & IP_CT_TCP_FLAG_MAXACK_SET == 0))
    })
    .map(drop)
}

/// Runs with and without masquerading, and also with checksum offload disabled, so that checksums
/// are fully computed and verified.
#[test]
fn service_traffic_takes_the_fast_path_on_both_nodes() -> Result {
    let cluster = Cluster::builder().nodes(2).range("10.32.0.0/12,fd00:10::/48").start()?;
    let pods = cluster.add_pods_on(&[1, 1, 2])?;
    cluster.assert_reachable(&pods)?;
    let (node, client) = (cluster.node(1), &pods[0]);
    cluster.nodes().iter().try_for_each(install_forward_counters)?;
    cluster.nodes().iter().try_for_each(wait_programs)?;
    let mut port = PORT;
    for offloaded in [true, false] {
        for server in &pods {
            for address in server.result.addresses().iter().map(ipnet::IpNet::addr) {
                port += 1;
                let (family, service) =
                    if address.is_ipv6() { ("ip6", "fd00:96::a") } else { ("ip", SERVICE_IP) };
                let (at, via) = (
                    SocketAddr::new(address, port),
                    SocketAddr::new(service.parse()?, port + 1000),
                );
                // A hairpin connection needs masquerading.
                let snat_action = if !offloaded || server.address() == client.address() {
                    "masquerade"
                } else {
                    "accept"
                };
                node.exec(&["nft", &format!(
                    "table {family} nat {{
                        chain in {{ type nat hook prerouting priority dstnat; tcp dport {} dnat to {at}; }}
                        chain out {{ type nat hook postrouting priority srcnat; tcp dport {port} {snat_action}; }}
                    }}", via.port()
                )])?;
                let stream = SteadyStream::start_via(&client.netns(), &server.netns(), at, via)?;
                let slow_packets_per_100_echoes = |node| -> Result<u64> {
                    let packets = forwarded_packets(node, address)?;
                    let echoed = stream.echoed();
                    wait_until("100 more echoes", WAIT_TIMEOUT, || {
                        Ok(stream.echoed() > echoed + 100)
                    })?;
                    Ok(forwarded_packets(node, address)? - packets)
                };
                for node in cluster.nodes() {
                    wait_until(
                        &format!("packets via {via} to {at} to skip the stack"),
                        WAIT_TIMEOUT,
                        || Ok(slow_packets_per_100_echoes(node)? < 20),
                    )?;
                }
                stream.stop()?;
                bulk_in(&client.netns(), &server.netns(), at, Some(via), 4 << 20)?;
            }
        }
        for pod in &pods {
            let counters =
                pod.netns().run(|| std::fs::read_to_string("/proc/thread-self/net/snmp"))??;
            let tcp = counters.lines().rfind(|line| line.starts_with("Tcp:"));
            ensure!(tcp.is_some_and(|line| line.ends_with(" 0")), "wrong checksums: {counters}");
            pod.netns().exec(&["ethtool", "-K", "eth0", "tx", "off", "rx", "off"])?;
        }
    }
    Ok(())
}

#[test]
fn a_port_that_is_reused_after_a_reset_reaches_the_new_endpoint() -> Result {
    // With the default timeouts, the agent rarely corrects an entry before its RST.
    let cluster = Cluster::builder().nodes(2).start()?;
    let pods = cluster.add_pods_on(&[1, 2, 1, 2])?;
    cluster.assert_reachable(&pods)?;
    for server in [&pods[1], &pods[2], &pods[3]].repeat(3) {
        set_endpoint(&cluster, server)?;
        let mut ends = connect(&pods[0], server)?;
        exchange_until_fast(cluster.node(1), &mut ends)?;
        reset_from_client(ends)?;
    }
    Ok(())
}

#[test]
fn without_an_agent_a_reused_port_reaches_the_new_endpoint() -> Result {
    let mut cluster = start_cluster()?;
    let pods = cluster.add_pods_on(&[1, 1, 1])?;
    set_endpoint(&cluster, &pods[1])?;
    let mut ends = connect(&pods[0], &pods[1])?;
    exchange_until_fast(cluster.node(1), &mut ends)?;
    wait_corrected(cluster.node(1), &ends[0])?;
    cluster.node_mut(1).kill9()?;
    set_endpoint(&cluster, &pods[2])?;
    exchange(&mut ends, 10)?;
    reset_from_client(ends)?;
    exchange(&mut connect(&pods[0], &pods[2])?, 1)
}

/// Sends a stray RST from one end, and returns once the other end has received it.
fn deliver_stray_reset(pods: &[Pod], ends: &[TcpStream; 2], sender: usize, offset: i32) -> Result {
    let receiver = pods[1 - sender].netns();
    let chain = "chain c { type filter hook input priority 0; tcp flags rst counter; }";
    receiver.exec(&["nft", &format!("table ip seen {{ {chain}; }}")])?;
    send_reset(&pods[sender].netns(), &ends[sender], offset)?;
    wait_until("the RST to arrive", WAIT_TIMEOUT, || {
        Ok(receiver.exec(&["nft", "list table ip seen"])?.contains("packets 1 "))
    })?;
    receiver.exec(&["nft", "delete table ip seen"])?;
    assert_no_checksum_errors(&receiver)
}

#[test]
fn a_stray_reset_does_not_shorten_the_timeout_of_an_idle_connection() -> Result {
    let cluster = start_cluster()?;
    let pods = cluster.add_pods_on(&[1, 2])?;
    cluster.assert_reachable(&pods)?;
    set_endpoint(&cluster, &pods[1])?;
    let mut ends = connect(&pods[0], &pods[1])?;
    cluster.nodes().iter().try_for_each(|node| exchange_until_fast(node, &mut ends))?;
    let wait_established = || {
        wait_until("the timeout of an established connection", WAIT_TIMEOUT, || {
            let timeouts = cluster.nodes().iter().map(conntrack_timeout_secs);
            Ok(timeouts.collect::<Result<Vec<_>>>()?.iter().all(|left| *left > Some(3600)))
        })
    };
    // The first RST arrives before the agents have corrected the entries.
    for (sender, offset) in [(0, -3000), (0, -3000), (1, -3000), (0, 1 << 30), (1, 1 << 30)] {
        deliver_stray_reset(&pods, &ends, sender, offset)?;
        wait_established()?;
        wait_corrected(cluster.node(1), &ends[0])?;
    }
    exchange(&mut ends, 1)?;
    reset_from_client(ends)
}

/// Versions up to 0.3.0 set a sysctl with which conntrack accepted it.
#[test]
fn conntrack_ignores_an_old_reset_on_the_slow_path() -> Result {
    let mut cluster = start_cluster()?;
    let node = cluster.node_mut(1);
    node.terminate()?;
    let sysctl = "net/netfilter/nf_conntrack_tcp_ignore_invalid_rst";
    node.exec(&["sysctl", "-w", &format!("{sysctl}=1")])?;
    std::fs::write(
        node.spec().run_dir().join("parameters.json"),
        format!(r#"{{"{sysctl}":"0"}}"#),
    )?;
    node.restart()?;
    let pods = cluster.add_pods_on(&[1, 1])?;
    let listener = pods[1].netns().run(|| TcpListener::bind((pods[1].address(), PORT)))??;
    let mut ends = [dial(&pods[0], listener.local_addr()?)?, listener.accept()?.0];
    exchange(&mut ends, 2)?;
    send_reset(&pods[0].netns(), &ends[0], -3000)?;
    // The kernel has forwarded or dropped the RST before `send_reset` returns.
    let left = conntrack_timeout_secs(cluster.node(1))?;
    ensure!(left > Some(10), "{left:?}");
    let value = cluster.node(1).exec(&["sysctl", "-n", sysctl])?;
    ensure!(value.trim() == "0", "{sysctl} is {value}");
    Ok(())
}

/// Conntrack would consider this RST old, and kube-proxy's rule would drop it.
#[test]
fn a_reset_after_two_gibibytes_arrives_before_the_entry_is_corrected() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
    // The agent derives its interval from these timeouts, and now corrects entries every hour.
    for timeout in ["tcp_timeout_unacknowledged", "tcp_timeout_max_retrans", "udp_timeout"] {
        node.exec(&["sysctl", "-w", &format!("net.netfilter.nf_conntrack_{timeout}=36000")])?;
    }
    set_endpoint(&cluster, &pods[1])?;
    let mut ends = connect(&pods[0], &pods[1])?;
    exchange_until_fast(node, &mut ends)?;
    let [client, server] = &ends;
    std::thread::scope(|scope| {
        let sender =
            scope.spawn(|| std::io::copy(&mut std::io::repeat(0).take(2200 << 20), &mut &*client));
        std::io::copy(&mut server.take(2200 << 20), &mut std::io::sink())?;
        anyhow::Ok(sender.join().ok().context("the sender panicked")??)
    })?;
    reset_from_client(ends)
}

/// The programs do not know the sequence numbers after the agent has restarted, or once another flow has
/// taken the slot.
#[test]
fn a_forged_reset_neither_ends_a_connection_nor_moves_it() -> Result {
    let cluster = start_cluster()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods_on(&[1, 2, 1])?);
    cluster.assert_reachable(&pods)?;
    // The agent must be the one to reopen the entry, however slow the machine is.
    node.exec(&["sysctl", "-w", "net.netfilter.nf_conntrack_tcp_timeout_close=600"])?;
    set_endpoint(&cluster, &pods[1])?;
    let mut ends = connect(&pods[0], &pods[1])?;
    set_endpoint(&cluster, &pods[2])?;
    for sender in [0, 1] {
        exchange_until_fast(node, &mut ends)?;
        wait_corrected(node, &ends[0])?;
        bpf_maps::zero(node.agent()?.pid(), "weft_flows")?;
        forge_reset(&pods[sender].netns(), &ends[sender])?;
        wait_until("conntrack to accept the RST", WAIT_TIMEOUT, || {
            Ok(tracked_state(node, &ends[0])?.state == TCP_CONNTRACK_CLOSE)
        })?;
        exchange_until_fast(node, &mut ends)?;
        ensure!(tracked_state(node, &ends[0])?.state == TCP_CONNTRACK_ESTABLISHED);
    }
    reset_from_client(ends)?;
    exchange(&mut connect(&pods[0], &pods[2])?, 1)
}

/// A kernel without netfilter queues has the same effect.
#[test]
fn nat_stays_on_the_slow_path_if_the_agent_gets_no_queue() -> Result {
    let mut cluster = Cluster::builder().nodes(1).stopped().start()?;
    let taken = cluster.node(1).netns().run(|| PacketQueue::bind(HANDOVER_QUEUE))??;
    cluster.node_mut(1).start()?;
    cluster.wait_ready()?;
    drop(taken);
    let (node, pods) = (cluster.node(1), cluster.add_pods(3)?);
    let status = super::wait_loaded(node)?;
    ensure!(
        status.starts_with("on for busy connections without NAT only (cannot start"),
        "{status}"
    );
    for server in &pods[1..] {
        set_endpoint(&cluster, server)?;
        let (before, mut ends) = (slow_path_packets(node)?, connect(&pods[0], server)?);
        exchange(&mut ends, 500)?;
        ensure!(slow_path_packets(node)? - before >= 1000);
        reset_from_client(ends)?;
    }
    Ok(())
}

/// kube-proxy deletes the conntrack entry of a UDP flow whose endpoint is gone.
#[test]
fn a_busy_udp_flow_follows_its_conntrack_entry() -> Result {
    let cluster = Cluster::builder().nodes(1).start()?;
    let (node, pods) = (cluster.node(1), cluster.add_pods(3)?);
    wait_programs(node)?;
    let bind = |pod: &Pod| -> Result<UdpSocket> {
        let socket = pod.netns().run(|| UdpSocket::bind((pod.address(), PORT)))??;
        socket.set_read_timeout(Some(WAIT_TIMEOUT))?;
        Ok(socket)
    };
    let sockets = pods.iter().map(bind).collect::<Result<Vec<_>>>()?;
    let echo_via = |server: &UdpSocket| -> Result {
        for _ in 0..500 {
            sockets[0].send_to(b"?", (SERVICE_IP, PORT))?;
            server.send_to(b"!", server.recv_from(&mut [0])?.1)?;
            sockets[0].recv(&mut [0])?;
        }
        Ok(())
    };
    let point_to = |server: &Pod| {
        let chain = "type nat hook prerouting priority dstnat";
        let rule = format!("ip daddr {SERVICE_IP} dnat to {}", server.address());
        node.exec(&[
            "nft",
            &format!(
                "table ip t; flush table ip t; table ip t {{ chain c {{ {chain}; {rule}; }}; }}"
            ),
        ])
    };
    point_to(&pods[1])?;
    echo_via(&sockets[1])?;
    point_to(&pods[2])?;
    echo_via(&sockets[1])?;
    node.exec(&["conntrack", "-D", "-p", "udp", "-d", SERVICE_IP])?;
    echo_via(&sockets[2])
}
