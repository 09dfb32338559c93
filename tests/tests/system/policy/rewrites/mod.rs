//! Compares the policies of `examples/policy-rewrites.yaml` with the Cilium policies that they replace.

mod cilium;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::Value;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::source_ports::bind_udp;
use weft_tests::{Result, WAIT_TIMEOUT, manifest, wait_until};

use crate::policy::{list_policies, metadata_field, remove_policy};

const REWRITES: &str = "examples/policy-rewrites.yaml";
const ORIGINALS: &str = "examples/cilium/original-policies.yaml";
const PORT_NUMBERS: [u16; 3] = [53, 5432, 6443];
/// A connection counts as denied if it has no answer after this time.
const DENIAL_TIMEOUT: Duration = Duration::from_millis(700);
const WEB: &str = "shop/web";
const DB: &str = "shop/db";
const PROMETHEUS: &str = "monitoring/prometheus";
const DNS: &str = "kube-system/kube-dns";
/// A node without pods, which stands for the one with the API server.
const CONTROL_PLANE: &str = "control-plane";
const WORKER: &str = "worker";
/// A host in the nodes' subnet that is not a node.
const LAN_HOST: &str = "lan-host";
/// A host outside the nodes' subnet.
const WORLD: &str = "world";
/// A node always reaches its own pods, and the other two have no route to the pods.
const ONLY_SERVERS: [&str; 3] = [WORKER, LAN_HOST, WORLD];

/// The examples to apply together.
const CASES: [&[&str]; 14] = [
    &[],
    &["selectors"],
    &["isolate"],
    &["service"],
    &["world"],
    &["nodes"],
    &["cluster"],
    &["deny"],
    &["deny", "selectors"],
    &["allow"],
    &["allow", "selectors"],
    &["allow", "deny"],
    &["default-deny"],
    &["default-deny", "service", "selectors"],
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Udp,
}

type Port = (Protocol, u16);

struct Host {
    name: &'static str,
    netns: Netns,
    address: IpAddr,
    _listeners: Vec<TcpListener>,
    udp_sockets: Vec<UdpSocket>,
}

impl Host {
    fn listen(name: &'static str, netns: Netns, address: IpAddr) -> Result<Self> {
        let (mut listeners, mut udp_sockets) = (Vec::new(), Vec::new());
        for port in PORT_NUMBERS {
            listeners.push(netns.run(|| TcpListener::bind((address, port)))??);
            let socket = netns.run(|| UdpSocket::bind((address, port)))??;
            socket.set_nonblocking(true)?;
            udp_sockets.push(socket);
        }
        Ok(Self { name, netns, address, _listeners: listeners, udp_sockets })
    }
}

/// A connection to try, and Cilium's verdict on it.
struct Attempt<'a> {
    /// Describes the connection, and is the payload of its datagram.
    label: String,
    client: &'a Host,
    server: SocketAddr,
    protocol: Protocol,
    is_allowed: bool,
}

fn add_hosts(lab: &mut PolicyLab) -> Result<Vec<Host>> {
    let mut hosts = Vec::new();
    // The last two pods each match only one of the two selectors for Prometheus.
    let pods = [WEB, DB, PROMETHEUS, DNS, "monitoring/web", "other/prometheus"];
    for (index, name) in pods.into_iter().enumerate() {
        let (namespace, app) = name.split_once('/').context("no namespace")?;
        let labels = [("kubernetes.io/metadata.name", namespace)];
        lab.api.put(&objects::namespace(namespace, &labels))?;
        let pod = lab.add(namespace, app, index % 2 + 1, &[("app", app), ("k8s-app", app)])?;
        hosts.push(Host::listen(name, Netns::named(&pod.plan.netns), pod.address)?);
    }
    for (name, number) in [(WORKER, 2), (CONTROL_PLANE, 3)] {
        let node = lab.cluster.node(number);
        hosts.push(Host::listen(name, node.netns(), node.plan.address)?);
    }
    let in_subnet = lab.cluster.plan.base.hosts().nth_back(1).context("the subnet is too small")?;
    for (name, address) in [(LAN_HOST, in_subnet), (WORLD, IpAddr::from([203, 0, 113, 1]))] {
        let underlay = lab.cluster.underlay();
        underlay.ip(&format!("addr add {address}/32 dev br0\n"))?;
        hosts.push(Host::listen(name, underlay, address)?);
    }
    Ok(hosts)
}

/// Returns the rewrites, adapted to the lab as their comments say.
fn load_rewrites(lab: &PolicyLab) -> Result<Vec<Value>> {
    let mut example = manifest::read(REWRITES)?;
    for (cidr, number) in [("192.0.2.1/32", 3), ("192.0.2.2/32", 2), ("192.0.2.3/32", 1)] {
        example = example.replace(cidr, &format!("{}/32", lab.cluster.node(number).plan.address));
    }
    let mut policies: Vec<Value> = serde_saphyr::from_multiple(&example)?;
    for policy in filter_by_name(&policies, &["default-deny"]) {
        if policy["kind"] == "NetworkPolicy" {
            policies.extend(["monitoring", "other"].map(|namespace| {
                let mut copy = policy.clone();
                copy["metadata"]["namespace"] = namespace.into();
                copy
            }));
        }
    }
    Ok(policies)
}

fn filter_by_name(policies: &[Value], names: &[&str]) -> Vec<Value> {
    let is_named = |policy: &&Value| names.contains(&metadata_field(policy, "name").as_str());
    policies.iter().filter(is_named).cloned().collect()
}

fn plan_attempts<'a>(hosts: &'a [Host], originals: &[Value]) -> Result<Vec<Attempt<'a>>> {
    let ports = [Protocol::Tcp, Protocol::Udp].map(|it| PORT_NUMBERS.map(|number| (it, number)));
    let mut attempts = Vec::new();
    for client in hosts.iter().filter(|host| !ONLY_SERVERS.contains(&host.name)) {
        for to in hosts.iter().filter(|host| host.name != client.name) {
            for &(protocol, number) in ports.as_flattened() {
                attempts.push(Attempt {
                    label: format!("{} -> {}, {protocol:?} {number}", client.name, to.name),
                    client,
                    server: (to.address, number).into(),
                    protocol,
                    is_allowed: cilium::allows(
                        originals,
                        client.name,
                        to.name,
                        (protocol, number),
                    )?,
                });
            }
        }
    }
    Ok(attempts)
}

/// Opens all TCP connections at once, and returns the labels of those that succeed.
fn connect_all<'a>(attempts: impl Iterator<Item = &'a Attempt<'a>>) -> Result<BTreeSet<String>> {
    let connect = |attempt: &Attempt<'_>| -> Result<Option<String>> {
        let timeout = if attempt.is_allowed { WAIT_TIMEOUT } else { DENIAL_TIMEOUT };
        let result =
            attempt.client.netns.run(|| TcpStream::connect_timeout(&attempt.server, timeout))?;
        Ok(result.is_ok().then(|| attempt.label.clone()))
    };
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(attempts.map(|attempt| scope.spawn(move || connect(attempt))));
        let mut connected = BTreeSet::new();
        for thread in threads {
            connected.extend(thread.join().ok().context("a client panicked")??);
        }
        Ok(connected)
    })
}

/// Makes all attempts, and returns the labels of those that the rewrites allow.
fn find_allowed(hosts: &[Host], attempts: &[Attempt<'_>]) -> Result<BTreeSet<String>> {
    let with = |protocol| attempts.iter().filter(move |attempt| attempt.protocol == protocol);
    for Attempt { client, label, server, .. } in with(Protocol::Udp) {
        let send =
            || -> io::Result<_> { bind_udp(client.address)?.send_to(label.as_bytes(), server) };
        client.netns.run(send)??;
    }
    // If any connection is denied, this also gives the datagrams `DENIAL_TIMEOUT` to arrive.
    let mut allowed = connect_all(with(Protocol::Tcp))?;
    // The caller names the datagrams that are still missing after a timeout.
    let _ = wait_until("the allowed datagrams", WAIT_TIMEOUT, || {
        let mut payload = [0; 128];
        for socket in hosts.iter().flat_map(|host| &host.udp_sockets) {
            while let Ok(length) = socket.recv(&mut payload) {
                allowed.insert(String::from_utf8_lossy(&payload[..length]).into_owned());
            }
        }
        Ok(with(Protocol::Udp).all(|it| !it.is_allowed || allowed.contains(&it.label)))
    });
    Ok(allowed)
}

#[test]
fn each_rewrite_allows_exactly_what_its_original_allows_in_cilium() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.range("10.244.0.0/16"))?;
    let hosts = add_hosts(&mut lab)?;
    let (rewrites, originals) = (load_rewrites(&lab)?, manifest::documents(ORIGINALS)?);
    for names in CASES {
        list_policies(&lab)?.iter().try_for_each(|policy| remove_policy(&lab, policy))?;
        for policy in filter_by_name(&rewrites, names) {
            lab.api.put(&policy)?;
        }
        lab.converge()?;
        let attempts = plan_attempts(&hosts, &filter_by_name(&originals, names))?;
        let by_weft = find_allowed(&hosts, &attempts)?;
        let by_cilium: BTreeSet<_> =
            attempts.into_iter().filter(|it| it.is_allowed).map(|it| it.label).collect();
        let (opened, closed) = (&by_weft - &by_cilium, &by_cilium - &by_weft);
        ensure!(opened.is_empty(), "{names:?} allow more than in Cilium: {opened:#?}");
        ensure!(closed.is_empty(), "{names:?} allow less than in Cilium: {closed:#?}");
    }
    Ok(())
}

#[test]
fn each_rewrite_has_an_original_and_is_tested_and_in_the_manual() -> Result {
    let tested = BTreeSet::from_iter(CASES.concat().into_iter().map(str::to_owned));
    for file in [REWRITES, ORIGINALS] {
        let policies = manifest::documents(file)?;
        let names = BTreeSet::from_iter(policies.iter().map(|it| metadata_field(it, "name")));
        ensure!(names == tested, "{file} has {names:?}, but the cases apply {tested:?}");
    }
    let page = manifest::read("docs/cilium.md")?;
    for name in tested {
        ensure!(page.contains(&format!("| `{name}`: ")), "the table has no row for {name}");
    }
    Ok(())
}
