//! The first packets of pods whose addresses the API server does not report yet.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use ipnet::IpNet;
use serde_json::{Value, json};
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::stream::SteadyStream;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

const POD_CIDR: &str = "10.32.0.0/24";
const SINK_PORT: u16 = 9000;
/// Longer than a packet is held.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// A pod with an echo server, and a socket that no packet of a denied peer may reach.
struct Host {
    pod: LabPod,
    netns: Netns,
    sink: UdpSocket,
    _echo: EchoServer,
}

impl Host {
    /// Starts a pod whose address the API server does not know.
    fn attach(lab: &PolicyLab, namespace: &str, name: &str, node: usize) -> Result<Self> {
        let pod = lab.attach(namespace, name, node, &lab.bind(namespace, name, node, &[])?)?;
        let netns = Netns::named(&pod.plan.netns);
        let sink = netns.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, SINK_PORT)))??;
        Ok(Self { _echo: EchoServer::start(&netns, name)?, pod, netns, sink })
    }

    fn start(lab: &PolicyLab, namespace: &str, name: &str, node: usize) -> Result<Self> {
        let host = Self::attach(lab, namespace, name, node)?;
        lab.mark_running(namespace, name, &host.pod)?;
        Ok(host)
    }

    fn send_to(&self, addresses: impl IntoIterator<Item = IpAddr>) -> Result {
        for address in addresses {
            self.sink.send_to(b"x", (address, SINK_PORT))?;
        }
        Ok(())
    }

    fn expect_nothing(&self) -> Result {
        self.sink.set_read_timeout(Some(DENIAL_TIMEOUT))?;
        let received = retry_on_eintr(|| self.sink.recv_from(&mut [0]));
        ensure!(received.is_err(), "a denied packet has arrived: {received:?}");
        Ok(())
    }
}

/// Exchanges a request with every address of a pod. A datagram is not repeated.
fn exchange(from: &Netns, to: &LabPod, transport: Transport) -> Result {
    for address in to.addresses() {
        let to = SocketAddr::new(address, ECHO_PORT);
        let reply = from.run(|| Connection::open(transport, to, WAIT_TIMEOUT)?.request())?;
        reply.with_context(|| format!("{transport:?} to {to}"))?;
    }
    Ok(())
}

fn in_namespace(name: &str) -> Value {
    json!({ "matchLabels": { "ns": name } })
}

/// Starts two nodes, and the pod `db/server` on the first.
fn start_lab() -> Result<(PolicyLab, Host)> {
    let lab = PolicyLab::start(|it| it.nodes(2).range(&format!("{POD_CIDR},fd00:77::/48")))?;
    for name in ["db", "jobs", "other"] {
        lab.api.put(&objects::namespace(name, &[("ns", name)]))?;
    }
    let server = Host::start(&lab, "db", "server", 1)?;
    Ok((lab, server))
}

/// Separates the namespaces `db` and `jobs` in both directions, with rules only on the pods of `db`.
fn deny_jobs(lab: &PolicyLab) -> Result {
    let jobs = json!([{ "namespaces": in_namespace("jobs") }]);
    let spec = json!({
        "tier": "Admin", "priority": 1, "subject": { "namespaces": in_namespace("db") },
        "ingress": [{ "action": "Deny", "from": jobs }], "egress": [{ "action": "Deny", "to": jobs }],
    });
    lab.api.put(&objects::cluster_network_policy("tenants", spec))?;
    lab.converge_on(&[1, 2]).map(drop)
}

#[test]
fn a_permitted_new_pod_is_neither_dropped_nor_counted_as_denied() -> Result {
    let (lab, server) = start_lab()?;
    let jobs = json!([{ "namespaceSelector": in_namespace("jobs") }]);
    let spec =
        json!({ "podSelector": {}, "ingress": [{ "from": jobs }], "egress": [{ "to": jobs }] });
    lab.api.put(&objects::network_policy("db", "jobs", spec))?;
    lab.converge_on(&[1, 2])?;
    for (number, transport) in [Transport::Udp, Transport::Tcp].into_iter().enumerate() {
        let client = Host::attach(&lab, "jobs", &format!("client{number}"), 2)?;
        exchange(&client.netns, &server.pod, transport)?;
        let worker = Host::attach(&lab, "jobs", &format!("worker{number}"), 2)?;
        exchange(&server.netns, &worker.pod, transport)?;
    }
    // These denials are counted last, so the counters then include all earlier ones.
    let stranger = Host::attach(&lab, "other", "stranger", 2)?;
    stranger.send_to([server.pod.address])?;
    server.send_to([stranger.pod.address])?;
    wait_until("one denial in each direction", WAIT_TIMEOUT, || {
        let policy = lab.policy(1)?;
        ensure!((policy.refused_in, policy.refused_out) == (1, 1), "{policy:?}");
        Ok(true)
    })?;
    server.expect_nothing()
}

#[test]
fn an_admin_rule_denies_a_new_pod_but_not_addresses_without_a_pod() -> Result {
    let (lab, server) = start_lab()?;
    deny_jobs(&lab)?;
    let [client, worker] = ["client", "worker"].map(|name| Host::attach(&lab, "jobs", name, 2));
    let (client, worker) = (client?, worker?);
    client.send_to(server.pod.addresses())?;
    server.send_to(worker.pod.addresses())?;

    let permitted = Host::attach(&lab, "other", "permitted", 2)?;
    exchange(&permitted.netns, &server.pod, Transport::Udp)?;
    exchange(&lab.cluster.node(2).netns(), &server.pod, Transport::Udp)?;
    for node in [1, 2] {
        let [client, target] = [(); 2].map(|()| lab.attach("", "", node, ""));
        exchange(&Netns::named(&client?.plan.netns), &server.pod, Transport::Udp)?;
        let target = target?;
        let _echo = EchoServer::start(&Netns::named(&target.plan.netns), "container")?;
        exchange(&server.netns, &target, Transport::Udp)?;
    }
    server.expect_nothing()?;
    worker.expect_nothing()
}

/// Verifies that an open connection and a known pod work, and that a new denied pod stays out.
fn verify_unaffected(
    lab: &PolicyLab,
    [server, known]: [&Host; 2],
    stream: &SteadyStream,
    name: &str,
) -> Result {
    let job = Host::attach(lab, "jobs", name, 2)?;
    job.send_to(server.pod.addresses())?;
    server.send_to(job.pod.addresses())?;
    exchange(&known.netns, &server.pod, Transport::Udp)?;
    exchange(&server.netns, &known.pod, Transport::Udp)?;
    let echoed = stream.echoed();
    wait_until("the open connection", WAIT_TIMEOUT, || Ok(stream.echoed() > echoed + 10))?;
    server.expect_nothing().and_then(|()| job.expect_nothing()).context(name.to_owned())
}

#[test]
fn nothing_opens_or_stalls_while_the_agent_is_flooded_frozen_or_killed() -> Result {
    let (mut lab, server) = start_lab()?;
    let known = Host::start(&lab, "other", "known", 2)?;
    let scanner = Host::start(&lab, "db", "scanner", 1)?;
    deny_jobs(&lab)?;
    let at = SocketAddr::new(server.pod.address, 0);
    let stream = SteadyStream::start_in(&known.netns, &server.netns, at)?;

    // The scan includes the addresses that the new pods will get.
    let used = [&server, &known, &scanner].map(|host| host.pod.address);
    let unused = Vec::from_iter(POD_CIDR.parse::<IpNet>()?.hosts().filter(|it| !used.contains(it)));
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                for address in &unused {
                    // An earlier ICMP error may fail a call.
                    let _ = scanner.sink.send_to(b"x", (*address, SINK_PORT));
                }
                std::thread::sleep(Duration::from_millis(50));
            }
        });
        let result = (|| {
            wait_until("the scan", WAIT_TIMEOUT, || Ok(lab.policy(1)?.refused_out > 1000))?;
            let permitted = Host::attach(&lab, "other", "permitted", 2)?;
            exchange(&permitted.netns, &server.pod, Transport::Udp)?;
            verify_unaffected(&lab, [&server, &known], &stream, "flooded")
        })();
        is_done.store(true, Ordering::Relaxed);
        result
    })?;

    lab.cluster.node(1).freeze()?;
    verify_unaffected(&lab, [&server, &known], &stream, "frozen")?;
    lab.cluster.node_mut(1).kill9()?;
    verify_unaffected(&lab, [&server, &known], &stream, "killed")?;
    stream.stop().map(drop)
}
