//! The fast path never applies an outdated policy, or a flow of the pod that previously had the
//! address.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use nix::errno::Errno;
use serde_json::json;
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::cluster::Builder;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::services::echo::{ECHO_PORT, EchoServer, Transport};
use weft_tests::source_ports::bind_udp;
use weft_tests::stream::SteadyStream;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use super::closing::exchange_until_fast;
use super::first_packet::open_untracked_from;
use super::{
    CLIENT_PORT, PORT, SERVICE_IP, dial_in, install_proxy_rules, reset_on_close, slow_path_packets,
    wait_streams_fast,
};

#[test]
fn a_new_policy_stops_connections_on_the_fast_path() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let server = lab.add("shop", "server", 1, &[("app", "server")])?;
    let clients = [lab.add("shop", "near", 1, &[])?, lab.add("shop", "far", 2, &[])?];
    install_proxy_rules(lab.cluster.node(1), server.address)?;
    let netns = |pod: &LabPod| Netns::named(&pod.plan.netns);
    install_proxy_rules(lab.cluster.node(2), server.address)?;
    let at = SocketAddr::new(server.address, 0);
    let start = |client| SteadyStream::start_in(&netns(client), &netns(&server), at);
    let mut streams = clients.iter().map(start).collect::<Result<Vec<_>>>()?;
    let (at, service) =
        (SocketAddr::new(server.address, PORT), SocketAddr::new(SERVICE_IP.parse()?, 80));
    let via_service =
        |client| SteadyStream::start_via(&netns(client), &netns(&server), at, service);
    streams.push(via_service(&clients[1])?);
    wait_streams_fast(lab.cluster.node(1), &streams, "the start")?;
    // This connection has DNAT on the server's node, so it stays on the slow path.
    streams.push(via_service(&clients[0])?);
    let deny_all = json!({"podSelector": {"matchLabels": {"app": "server"}}, "ingress": []});
    lab.api.put(&objects::network_policy("shop", "closed", deny_all))?;
    lab.converge()?;
    // The timeout is shorter than the lifetime of a cached flow.
    for stream in &streams {
        wait_until("the stream to stall", Duration::from_secs(9), || {
            let echoed = stream.echoed();
            // Longer than any scheduling delay on a busy machine.
            std::thread::sleep(Duration::from_secs(1));
            Ok(stream.echoed() == echoed)
        })?;
    }
    Ok(())
}

#[test]
fn connections_stay_on_the_fast_path_while_pods_come_and_go_elsewhere() -> Result {
    let lab = PolicyLab::start(|builder| builder.nodes(2))?;
    for name in ["shop", "jobs"] {
        lab.api.put(&objects::namespace(name, &[("ns", name)]))?;
    }
    let in_namespace = |name| json!({"namespaces": {"matchLabels": {"ns": name}}});
    let deny = json!([{"action": "Deny", "from": [in_namespace("jobs")]}]);
    let spec =
        json!({"tier": "Admin", "priority": 1, "subject": in_namespace("shop"), "ingress": deny});
    lab.api.put(&objects::cluster_network_policy("tenants", spec))?;
    let [server, client] = [start_pod(&lab, "server", 1, "a")?, start_pod(&lab, "client", 2, "b")?];
    lab.converge_on(&[1, 2])?;
    install_proxy_rules(lab.cluster.node(1), server.address)?;
    let [from, to] = [&client, &server].map(|pod| Netns::named(&pod.plan.netns));
    let streams = [SteadyStream::start_in(&from, &to, SocketAddr::new(server.address, 0))?];
    let (is_done, before) = (AtomicBool::new(false), lab.policy(1)?.table.transactions);
    std::thread::scope(|scope| {
        let churn = scope.spawn(|| -> Result {
            for number in (1..=u8::MAX).cycle().take_while(|_| !is_done.load(Ordering::Relaxed)) {
                let pod = objects::pod("jobs", "job").node("elsewhere");
                lab.api.put(&pod.running(&[[10, 47, 0, number].into()]).build())?;
                std::thread::sleep(Duration::from_millis(10));
            }
            Ok(())
        });
        let has_changed = || Ok(lab.policy(1)?.table.transactions > before + 50);
        let result = wait_until("changes of the sets", WAIT_TIMEOUT, has_changed)
            .and_then(|_| wait_streams_fast(lab.cluster.node(1), &streams, "changes of the sets"));
        is_done.store(true, Ordering::Relaxed);
        churn.join().unwrap().and(result)
    })
}

/// Conntrack mistakes the SYN of the next connection for a packet of the one that was reset.
#[test]
fn a_port_that_is_reused_after_a_reset_is_subject_to_the_current_policy() -> Result {
    let lab = PolicyLab::start(|builder| builder.env("POLICY_ESTABLISHED", "keep"))?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let server = start_pod(&lab, "server", 1, "server")?;
    let clients = [start_pod(&lab, "near", 1, "client")?, start_pod(&lab, "far", 2, "client")?];
    let (node, at) = (lab.cluster.node(1), SocketAddr::new(server.address, PORT));
    install_proxy_rules(node, server.address)?;
    let listener = Netns::named(&server.plan.netns).run(|| TcpListener::bind(at))??;
    let set_ingress = |rules| {
        let spec = json!({"podSelector": {"matchLabels": {"app": "server"}}, "ingress": rules});
        lab.api.put(&objects::network_policy("shop", "server", spec))?;
        lab.converge()
    };
    // First the client resets, then the server.
    for (resetter, client) in clients.iter().enumerate() {
        let netns = Netns::named(&client.plan.netns);
        set_ingress(json!([{"ports": [{"port": PORT}]}]))?;
        let mut ends = [dial_in(&netns, client.address, at)?, listener.accept()?.0];
        exchange_until_fast(node, &mut ends)?;
        reset_on_close(&ends[resetter])?;
        ends.rotate_left(resetter);
        let [reset, peer] = ends;
        drop(reset);
        wait_until("the reset", WAIT_TIMEOUT, || Ok(peer.take_error()?.is_some()))?;
        drop(peer);
        set_ingress(json!([]))?;
        netns.run(|| std::fs::write("/proc/sys/net/ipv4/tcp_syn_retries", "1"))??;
        let error = dial_in(&netns, client.address, at).err();
        let errno = error.as_ref().and_then(|error| error.downcast_ref::<Errno>());
        ensure!(errno == Some(&Errno::ETIMEDOUT), "a denied connection: {error:?}");
    }
    Ok(())
}

#[test]
fn a_kept_udp_flow_without_replies_does_not_admit_new_flows() -> Result {
    let lab = PolicyLab::start(|builder| {
        builder.nodes(1).env("POLICY_ESTABLISHED", "keep").env("FAST_PATH", "first-packet")
    })?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let [client, server] =
        [start_pod(&lab, "client", 1, "client")?, start_pod(&lab, "server", 1, "server")?];
    let [client_netns, server_netns] = [&client, &server].map(|pod| Netns::named(&pod.plan.netns));
    let _echo = EchoServer::start(&server_netns, "server")?;
    let echo = SocketAddr::new(server.address, ECHO_PORT);
    open_untracked_from(lab.cluster.node(1), &client_netns, Transport::Udp, echo)?;
    let sink = server_netns.run(|| UdpSocket::bind((server.address, 514)))??;
    let delivers = |socket: &UdpSocket, timeout| -> Result<bool> {
        sink.set_read_timeout(Some(timeout))?;
        socket.send_to(b"x", sink.local_addr()?)?;
        Ok(retry_on_eintr(|| sink.recv(&mut [0])).is_ok())
    };
    let open = || client_netns.run(|| bind_udp(client.address));
    let [one_way, answered, late] = [open()??, open()??, open()??];
    ensure!(delivers(&one_way, WAIT_TIMEOUT)? && delivers(&answered, WAIT_TIMEOUT)?);
    let spec = json!({"podSelector": {}, "policyTypes": ["Egress"]});
    lab.api.put(&objects::network_policy("shop", "closed", spec))?;
    lab.converge_on(&[1])?;
    // The fast path would need to learn a verdict for each direction.
    sink.send_to(b"x", answered.local_addr()?)?;
    for _ in 0..3 {
        ensure!(delivers(&one_way, WAIT_TIMEOUT)?, "the open flow was cut off");
        ensure!(!delivers(&late, Duration::from_millis(300))?, "a new flow was allowed");
    }
    Ok(())
}

/// The client is on another node, behind that node's DNAT, and both ends are idle when the policy
/// arrives.
#[test]
fn a_policy_resets_both_ends_of_a_connection_through_a_service() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let server = lab.add("shop", "server", 1, &[("app", "server")])?;
    let client = lab.add("shop", "client", 2, &[("app", "client")])?;
    install_proxy_rules(lab.cluster.node(2), server.address)?;
    let at = SocketAddr::new(server.address, PORT);
    let listener = Netns::named(&server.plan.netns).run(|| TcpListener::bind(at))??;
    let service = SocketAddr::new(SERVICE_IP.parse()?, 80);
    for (app, direction) in [("server", "Ingress"), ("client", "Egress")] {
        let netns = Netns::named(&client.plan.netns);
        let mut ends = [
            netns.run(|| TcpStream::connect_timeout(&service, WAIT_TIMEOUT))??,
            listener.accept()?.0,
        ];
        // Enough packets for the fast path.
        for turn in 0..400 {
            ends[turn % 2].write_all(b"x")?;
            ends[1 - turn % 2].read_exact(&mut [0])?;
        }
        let spec =
            json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction]});
        lab.api.put(&objects::network_policy("shop", "closed", spec))?;
        for end in &mut ends {
            end.set_read_timeout(Some(WAIT_TIMEOUT))?;
            let read = retry_on_eintr(|| end.read(&mut [0])).map_err(|error| error.kind());
            ensure!(read == Err(ErrorKind::ConnectionReset), "{direction}, {end:?}: {read:?}");
        }
        lab.api.delete("networkpolicies", "shop", "closed")?;
        lab.converge()?;
    }
    Ok(())
}

/// A continuous UDP flow from a fixed source port to whichever pod has the destination address.
struct UdpClient {
    sent: Arc<AtomicU64>,
    replies: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl UdpClient {
    fn start(pod: &LabPod, to: SocketAddr) -> Result<Self> {
        let netns = Netns::named(&pod.plan.netns);
        let socket = netns.run(|| UdpSocket::bind((pod.address, CLIENT_PORT)))??;
        socket.connect(to)?;
        socket.set_read_timeout(Some(Duration::from_millis(1)))?;
        let udp_client =
            Self { sent: Arc::default(), replies: Arc::default(), stop: Arc::default() };
        let (sent, replies) = (Arc::clone(&udp_client.sent), Arc::clone(&udp_client.replies));
        let stop = Arc::clone(&udp_client.stop);
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                sent.fetch_add(u64::from(socket.send(b"?").is_ok()), Ordering::Relaxed);
                replies.fetch_add(u64::from(socket.recv(&mut [0]).is_ok()), Ordering::Relaxed);
            }
        });
        Ok(udp_client)
    }

    fn wait(&self, what: &str, count: &AtomicU64, increase: u64) -> Result {
        let before = count.load(Ordering::Relaxed);
        wait_until(what, WAIT_TIMEOUT, || Ok(count.load(Ordering::Relaxed) >= before + increase))
            .map(drop)
    }
}

impl Drop for UdpClient {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Replies to datagrams in `pod` until the returned counter of received datagrams is dropped.
fn start_udp_server(pod: &LabPod) -> Result<Arc<AtomicU64>> {
    let netns = Netns::named(&pod.plan.netns);
    let socket = netns.run(|| UdpSocket::bind((pod.address, PORT)))??;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let count = Arc::new(AtomicU64::new(0));
    let received = Arc::downgrade(&count);
    std::thread::spawn(move || {
        while let Some(received) = received.upgrade() {
            if let Ok((_, from)) = socket.recv_from(&mut [0]) {
                received.fetch_add(1, Ordering::Relaxed);
                let _ = socket.send_to(b"!", from);
            }
        }
    });
    Ok(count)
}

/// Continuous flows must reach the new pod that gets their destination address, not the previous
/// pod's veth. If a policy isolates the new pod, they must not reach it either.
#[test]
fn a_reassigned_address_inherits_no_cached_flow() -> Result {
    let small = |b: Builder| b.range("10.32.1.0/27").env("LEASE_COOLDOWN", "20ms");
    let lab = PolicyLab::start(small)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let deny_all = json!({"podSelector": {"matchLabels": {"app": "closed"}}, "ingress": []});
    lab.api.put(&objects::network_policy("shop", "closed", deny_all))?;
    lab.converge()?;
    let clients = [start_pod(&lab, "near", 1, "client")?, start_pod(&lab, "far", 2, "client")?];
    let mut server = start_pod(&lab, "server", 1, "open")?;
    let at = SocketAddr::new(server.address, PORT);
    install_proxy_rules(lab.cluster.node(1), at.ip())?;
    let start = |client| UdpClient::start(client, at);
    let udp_clients = clients.iter().map(start).collect::<Result<Vec<_>>>()?;
    for app in ["open", "open", "closed", "open", "closed"] {
        let received = start_udp_server(&server)?;
        for udp_client in &udp_clients {
            udp_client.wait("replies", &udp_client.replies, 50)?;
        }
        wait_until("flows to skip the forward hook", WAIT_TIMEOUT, || {
            let packets = slow_path_packets(lab.cluster.node(1))?;
            for udp_client in &udp_clients {
                udp_client.wait("replies", &udp_client.replies, 100)?;
            }
            Ok(slow_path_packets(lab.cluster.node(1))? < packets + 40)
        })?;
        drop(received);
        server = replace_server(&lab, &server, app)?;
        if app == "closed" {
            let received = start_udp_server(&server)?;
            for udp_client in &udp_clients {
                udp_client.wait("datagrams", &udp_client.sent, 500)?;
            }
            let received = received.load(Ordering::Relaxed);
            ensure!(received == 0, "{received} datagrams reached an isolated pod");
            server = replace_server(&lab, &server, "open")?;
        }
    }
    Ok(())
}

/// Starts a pod that is not part of the lab's reachability matrix.
fn start_pod(lab: &PolicyLab, name: &str, node: usize, app: &str) -> Result<LabPod> {
    let uid = lab.bind("shop", name, node, &[("app", app)])?;
    let pod = lab.attach("shop", name, node, &uid)?;
    lab.mark_running("shop", name, &pod)?;
    Ok(pod)
}

/// Removes the server and starts pods until one gets its address. First waits for the old pod's
/// conntrack entries to be deleted, which the much longer default lease cooldown normally ensures.
fn replace_server(lab: &PolicyLab, old: &LabPod, app: &str) -> Result<LabPod> {
    lab.remove("shop", "server", old)?;
    wait_until("the removed pod's conntrack entries to be deleted", WAIT_TIMEOUT, || {
        let table = lab.cluster.node(old.node).exec(&["cat", "/proc/net/nf_conntrack"])?;
        let to = format!("dst={} ", old.address);
        // A client that kept sending until the pod's route was removed may have created another
        // entry. That entry is unreplied, so the rules treat all its packets as new.
        Ok(!table.lines().any(|line| line.contains(&to) && !line.contains("[UNREPLIED]")))
    })?;
    let mut others = Vec::new();
    let found = loop {
        ensure!(others.len() < 32, "{} is not reassigned", old.address);
        let pod = start_pod(lab, "server", old.node, app)?;
        if pod.address == old.address {
            break pod;
        }
        others.push(pod);
    };
    others.iter().try_for_each(|pod| lab.detach("shop", "server", pod))?;
    Ok(found)
}
