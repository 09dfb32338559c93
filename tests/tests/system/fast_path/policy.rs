//! No packet is judged by an old policy, or taken for one of the pod before.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use nix::errno::Errno;
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::cluster::Builder;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::stream::Steady;
use weft_tests::{PATIENCE, Result, wait_until};

use super::closing::exchange_until_fast;
use super::{CLIENT_PORT, PORT, SERVICE, abort, dial_in, rules, seen, wait_fast};

#[test]
fn a_policy_ends_what_takes_the_short_way() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let server = lab.add("shop", "server", 1, &[("app", "server")])?;
    let clients = [lab.add("shop", "near", 1, &[])?, lab.add("shop", "far", 2, &[])?];
    rules(lab.cluster.node(1), server.address)?;
    let netns = |pod: &LabPod| Netns::named(&pod.plan.netns);
    rules(lab.cluster.node(2), server.address)?;
    let at = SocketAddr::new(server.address, 0);
    let start = |client| Steady::start_in(&netns(client), &netns(&server), at);
    let mut streams = clients.iter().map(start).collect::<Result<Vec<_>>>()?;
    let (at, service) =
        (SocketAddr::new(server.address, PORT), SocketAddr::new(SERVICE.parse()?, 80));
    let via_service = |client| Steady::start_via(&netns(client), &netns(&server), at, service);
    streams.push(via_service(&clients[1])?);
    wait_fast(lab.cluster.node(1), &streams, "the start")?;
    // This one has NAT on the server's node, and stays on the slow path.
    streams.push(via_service(&clients[0])?);
    let closed = json!({"podSelector": {"matchLabels": {"app": "server"}}, "ingress": []});
    lab.api.put(&objects::network_policy("shop", "closed", closed))?;
    lab.converge()?;
    // Sooner than what is noted would be void by itself.
    for stream in &streams {
        wait_until("the stream to stand still", Duration::from_secs(9), || {
            let echoed = stream.echoed();
            // Longer than a busy machine keeps it from a processor.
            std::thread::sleep(Duration::from_secs(1));
            Ok(stream.echoed() == echoed)
        })?;
    }
    Ok(())
}

/// Conntrack takes the SYN of the next connection for a packet of the reset one.
#[test]
fn a_port_that_is_reused_after_a_reset_is_subject_to_the_current_policy() -> Result {
    let lab = PolicyLab::start(|builder| builder.env("POLICY_ESTABLISHED", "keep"))?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let server = join(&lab, "server", 1, "server")?;
    let clients = [join(&lab, "near", 1, "client")?, join(&lab, "far", 2, "client")?];
    let (node, at) = (lab.cluster.node(1), SocketAddr::new(server.address, PORT));
    rules(node, server.address)?;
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
        abort(&ends[resetter])?;
        ends.rotate_left(resetter);
        let [reset, peer] = ends;
        drop(reset);
        wait_until("the reset", PATIENCE, || Ok(peer.take_error()?.is_some()))?;
        drop(peer);
        set_ingress(json!([]))?;
        netns.run(|| std::fs::write("/proc/sys/net/ipv4/tcp_syn_retries", "1"))??;
        let error = dial_in(&netns, client.address, at).err();
        let errno = error.as_ref().and_then(|error| error.downcast_ref::<Errno>());
        ensure!(errno == Some(&Errno::ETIMEDOUT), "a denied connection: {error:?}");
    }
    Ok(())
}

/// The client is on another node, behind that node's DNAT, and neither end sends anything more.
#[test]
fn a_policy_resets_both_ends_of_a_connection_through_a_service() -> Result {
    let mut lab = PolicyLab::start(|builder| builder)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let server = lab.add("shop", "server", 1, &[("app", "server")])?;
    let client = lab.add("shop", "client", 2, &[("app", "client")])?;
    rules(lab.cluster.node(2), server.address)?;
    let at = SocketAddr::new(server.address, PORT);
    let listener = Netns::named(&server.plan.netns).run(|| TcpListener::bind(at))??;
    let service = SocketAddr::new(SERVICE.parse()?, 80);
    for (app, direction) in [("server", "Ingress"), ("client", "Egress")] {
        let netns = Netns::named(&client.plan.netns);
        let mut ends =
            [netns.run(|| TcpStream::connect_timeout(&service, PATIENCE))??, listener.accept()?.0];
        // Enough packets for the fast path.
        for turn in 0..400 {
            ends[turn % 2].write_all(b"x")?;
            ends[1 - turn % 2].read_exact(&mut [0])?;
        }
        let spec =
            json!({"podSelector": {"matchLabels": {"app": app}}, "policyTypes": [direction]});
        lab.api.put(&objects::network_policy("shop", "closed", spec))?;
        for end in &mut ends {
            end.set_read_timeout(Some(PATIENCE))?;
            let read = end.read(&mut [0]).map_err(|error| error.kind());
            ensure!(read == Err(ErrorKind::ConnectionReset), "{direction}, {end:?}: {read:?}");
        }
        lab.api.delete("networkpolicies", "shop", "closed")?;
        lab.converge()?;
    }
    Ok(())
}

/// One flow from a port of its own, to whoever has that address.
struct Caller {
    sent: Arc<AtomicU64>,
    answered: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Caller {
    fn start(pod: &LabPod, to: SocketAddr) -> Result<Self> {
        let netns = Netns::named(&pod.plan.netns);
        let socket = netns.run(|| UdpSocket::bind((pod.address, CLIENT_PORT)))??;
        socket.connect(to)?;
        socket.set_read_timeout(Some(Duration::from_millis(1)))?;
        let caller = Self { sent: Arc::default(), answered: Arc::default(), stop: Arc::default() };
        let (sent, answered) = (Arc::clone(&caller.sent), Arc::clone(&caller.answered));
        let stop = Arc::clone(&caller.stop);
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                sent.fetch_add(u64::from(socket.send(b"?").is_ok()), Ordering::Relaxed);
                answered.fetch_add(u64::from(socket.recv(&mut [0]).is_ok()), Ordering::Relaxed);
            }
        });
        Ok(caller)
    }

    fn wait(&self, what: &str, count: &AtomicU64, more: u64) -> Result {
        let before = count.load(Ordering::Relaxed);
        wait_until(what, PATIENCE, || Ok(count.load(Ordering::Relaxed) >= before + more)).map(drop)
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Answers datagrams until its pod goes; how many came.
fn answer(pod: &LabPod) -> Result<Arc<AtomicU64>> {
    let netns = Netns::named(&pod.plan.netns);
    let socket = netns.run(|| UdpSocket::bind((pod.address, PORT)))??;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    let count = Arc::new(AtomicU64::new(0));
    let came = Arc::downgrade(&count);
    std::thread::spawn(move || {
        while let Some(came) = came.upgrade() {
            if let Ok((_, from)) = socket.recv_from(&mut [0]) {
                came.fetch_add(1, Ordering::Relaxed);
                let _ = socket.send_to(b"!", from);
            }
        }
    });
    Ok(count)
}

/// Flows that never pause meet another pod behind the same address: they must reach it, not
/// the port of the one before; and not even that if a policy says so.
#[test]
fn an_address_that_changes_hands_takes_no_flow_along() -> Result {
    let small = |b: Builder| b.range("10.32.1.0/27").env("LEASE_COOLDOWN", "20ms");
    let lab = PolicyLab::start(small)?;
    lab.api.put(&objects::namespace("shop", &[]))?;
    let closed = json!({"podSelector": {"matchLabels": {"app": "closed"}}, "ingress": []});
    lab.api.put(&objects::network_policy("shop", "closed", closed))?;
    lab.converge()?;
    let clients = [join(&lab, "near", 1, "client")?, join(&lab, "far", 2, "client")?];
    let mut server = join(&lab, "server", 1, "open")?;
    let at = SocketAddr::new(server.address, PORT);
    rules(lab.cluster.node(1), at.ip())?;
    let start = |client| Caller::start(client, at);
    let callers = clients.iter().map(start).collect::<Result<Vec<_>>>()?;
    for app in ["open", "open", "closed", "open", "closed"] {
        let came = answer(&server)?;
        for caller in &callers {
            caller.wait("answers", &caller.answered, 50)?;
        }
        wait_until("flows to skip the forward hook", PATIENCE, || {
            let packets = seen(lab.cluster.node(1))?;
            for caller in &callers {
                caller.wait("answers", &caller.answered, 100)?;
            }
            Ok(seen(lab.cluster.node(1))? < packets + 40)
        })?;
        drop(came);
        server = successor(&lab, &server, app)?;
        if app == "closed" {
            let came = answer(&server)?;
            for caller in &callers {
                caller.wait("datagrams", &caller.sent, 500)?;
            }
            let came = came.load(Ordering::Relaxed);
            ensure!(came == 0, "{came} datagrams reached a pod that nobody may reach");
            server = successor(&lab, &server, "open")?;
        }
    }
    Ok(())
}

/// A pod that is in no matrix.
fn join(lab: &PolicyLab, name: &str, node: usize, app: &str) -> Result<LabPod> {
    let uid = lab.bind("shop", name, node, &[("app", app)])?;
    let pod = lab.attach("shop", name, node, &uid)?;
    lab.running("shop", name, &pod)?;
    Ok(pod)
}

/// Removes a server, and adds others until one has its address: not before the connections
/// of the old one have ended, for which an address usually rests much longer.
fn successor(lab: &PolicyLab, old: &LabPod, app: &str) -> Result<LabPod> {
    lab.remove("shop", "server", old)?;
    wait_until("the connections of a pod to end with it", PATIENCE, || {
        let table = lab.cluster.node(old.node).exec(&["cat", "/proc/net/nf_conntrack"])?;
        let to = format!("dst={} ", old.address);
        // Whoever went on sending until the pod's route was gone may have begun another, which
        // nobody answers: to the rules, all its packets are new.
        Ok(!table.lines().any(|line| line.contains(&to) && !line.contains("[UNREPLIED]")))
    })?;
    let mut others = Vec::new();
    let found = loop {
        ensure!(others.len() < 32, "{} is not given out again", old.address);
        let pod = join(lab, "server", old.node, app)?;
        if pod.address == old.address {
            break pod;
        }
        others.push(pod);
    };
    others.iter().try_for_each(|pod| lab.detach("shop", "server", pod))?;
    Ok(found)
}
