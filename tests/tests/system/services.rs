//! Kubernetes Services on top of weft: kube-proxy's iptables rules with real connections, on nodes
//! whose FORWARD policy is ACCEPT or DROP.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use weft_lab::netns::Netns;
use weft_proto::api::Reason;
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, manifest, stream, wait_until};

const CLUSTER_IP: &str = "10.96.0.10";
const PORT: u16 = 8080;
/// NodePorts with `externalTrafficPolicy` `Cluster` and `Local`.
const CLUSTER_PORT: u16 = 30080;
const LOCAL_PORT: u16 = 30081;
/// A host outside the cluster: the underlay's own address.
const OUTSIDE_IP: &str = "172.31.117.1";

/// Replies to every connection with the client's source address.
fn serve(netns: &Netns, port: u16) -> Result<()> {
    let listener = netns.run(|| TcpListener::bind(("0.0.0.0", port)))??;
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { continue };
            if let Ok(from) = stream.peer_addr() {
                let _ = write!(stream, "{}", from.ip());
            }
        }
    });
    Ok(())
}

/// Connects from a namespace and returns the source address that the server sees.
fn observed_source(from: &Netns, to: SocketAddr) -> Result<IpAddr> {
    let stream = from.run(|| TcpStream::connect_timeout(&to, Duration::from_secs(2)))?;
    let mut stream = stream.with_context(|| format!("{} to {to}", from.name()))?;
    stream.set_read_timeout(Some(Duration::from_secs(2)))?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    text.parse().with_context(|| format!("the server replied `{text}`"))
}

/// Retries until a connection succeeds, then checks its source address against `expected`.
fn assert_source(what: &str, from: &Netns, to: SocketAddr, expected: Option<IpAddr>) -> Result {
    let mut found = None;
    wait_until(what, WAIT_TIMEOUT, || {
        found = Some(observed_source(from, to)?);
        Ok(true)
    })?;
    println!("{what}: seen as {found:?}");
    ensure!(expected.is_none() || found == expected, "{what}: {found:?}, not {expected:?}");
    Ok(())
}

fn iptables_restore(node: &Node, rules: &str) -> Result {
    let mut child = Command::new("ip")
        .args(["netns", "exec", &node.plan.netns, "iptables-nft-restore", "--noflush"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    child.stdin.take().context("no stdin")?.write_all(rules.as_bytes())?;
    let output = child.wait_with_output()?;
    if !output.status.success() {
        bail!("iptables-nft-restore: {}\n{rules}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

/// Returns the rules that kube-proxy in iptables mode writes for one Service with one endpoint.
/// `here` is true if the endpoint is on this node.
fn kube_proxy_rules(endpoint: IpAddr, here: bool) -> String {
    let local = if here { "-A KUBE-EXT-L -j KUBE-SEP" } else { "-A KUBE-EXT-L -j RETURN" };
    format!(
        "*nat
:KUBE-SERVICES - [0:0]
:KUBE-NODEPORTS - [0:0]
:KUBE-POSTROUTING - [0:0]
:KUBE-MARK-MASQ - [0:0]
:KUBE-SVC - [0:0]
:KUBE-EXT - [0:0]
:KUBE-EXT-L - [0:0]
:KUBE-SEP - [0:0]
-A PREROUTING -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A OUTPUT -m comment --comment \"kubernetes service portals\" -j KUBE-SERVICES
-A POSTROUTING -m comment --comment \"kubernetes postrouting rules\" -j KUBE-POSTROUTING
-A KUBE-MARK-MASQ -j MARK --or-mark 0x4000
-A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
-A KUBE-POSTROUTING -j MARK --xor-mark 0x4000
-A KUBE-POSTROUTING -j MASQUERADE --random-fully
-A KUBE-SERVICES -d {CLUSTER_IP}/32 -p tcp -m tcp --dport 80 -j KUBE-SVC
-A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
-A KUBE-NODEPORTS -p tcp -m tcp --dport {CLUSTER_PORT} -j KUBE-EXT
-A KUBE-NODEPORTS -p tcp -m tcp --dport {LOCAL_PORT} -j KUBE-EXT-L
-A KUBE-EXT -j KUBE-MARK-MASQ
-A KUBE-EXT -j KUBE-SVC
{local}
-A KUBE-SVC ! -s 10.32.0.0/12 -d {CLUSTER_IP}/32 -p tcp -m tcp --dport 80 -j KUBE-MARK-MASQ
-A KUBE-SVC -j KUBE-SEP
-A KUBE-SEP -s {endpoint}/32 -j KUBE-MARK-MASQ
-A KUBE-SEP -p tcp -m tcp -j DNAT --to-destination {endpoint}:{PORT}
COMMIT
*filter
:KUBE-FORWARD - [0:0]
-A FORWARD -m comment --comment \"kubernetes forwarding rules\" -j KUBE-FORWARD
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
-A KUBE-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
"
    )
}

struct Testbed {
    cluster: Cluster,
    /// Two pods on the first node and one on the second. `pods[1]` is the server.
    pods: Vec<Pod>,
    outside: Netns,
}

impl Testbed {
    fn new(cluster: Cluster) -> Result<Self> {
        let outside = cluster.underlay();
        let pods = cluster.add_pods_on(&[1, 1, 2])?;
        serve(&pods[1].netns(), PORT)?;
        for (number, here) in [(1, true), (2, false)] {
            iptables_restore(cluster.node(number), &kube_proxy_rules(pods[1].address(), here))?;
        }
        Ok(Self { cluster, pods, outside })
    }

    fn node(&self, number: usize) -> (Netns, IpAddr) {
        let node = self.cluster.node(number);
        (node.netns(), node.plan.address)
    }

    fn overlay(&self, number: usize) -> Result<IpAddr> {
        let own = self.cluster.node(number).status()?.node.overlay;
        own.first().copied().context("no overlay address")
    }

    /// Verifies every path to the Service's only endpoint.
    fn verify_service_paths(&self) -> Result {
        let service = SocketAddr::new(CLUSTER_IP.parse()?, 80);
        let outside: IpAddr = OUTSIDE_IP.parse()?;
        let [local, server, remote] = [0, 1, 2].map(|at| &self.pods[at]);
        let ((n1, one), (n2, two)) = (self.node(1), self.node(2));

        // Source addresses are preserved within the cluster.
        let own = |pod: &Pod| Some(pod.address());
        assert_source("pod to ClusterIP, same node", &local.netns(), service, own(local))?;
        assert_source("pod to ClusterIP, other node", &remote.netns(), service, own(remote))?;
        assert_source("pod to itself by ClusterIP", &server.netns(), service, None)?;
        assert_source("node to ClusterIP, own pod", &n1, service, None)?;
        // kube-proxy masquerades this connection, and the VXLAN device has no address to use for
        // that.
        assert_source("node to ClusterIP, other node's pod", &n2, service, None)?;

        let at = |ip, port| SocketAddr::new(ip, port);
        assert_source("outside to NodePort", &self.outside, at(one, CLUSTER_PORT), None)?;
        assert_source(
            "outside to NodePort of the other node",
            &self.outside,
            at(two, CLUSTER_PORT),
            None,
        )?;
        assert_source(
            "pod to NodePort of the other node",
            &local.netns(),
            at(two, CLUSTER_PORT),
            None,
        )?;
        assert_source("pod to itself by NodePort", &server.netns(), at(one, CLUSTER_PORT), None)?;
        assert_source("node to its NodePort", &n1, at(one, CLUSTER_PORT), None)?;

        // `externalTrafficPolicy: Local` preserves the source address.
        assert_source(
            "outside to NodePort, Local",
            &self.outside,
            at(one, LOCAL_PORT),
            Some(outside),
        )?;
        assert_source("node to NodePort, Local", &n2, at(one, LOCAL_PORT), Some(two))?;
        Ok(())
    }

    /// kube-proxy keeps sending clients to a deleted pod until it learns of the deletion. They must
    /// get an unreachable error.
    fn verify_deleted_endpoint_unreachable(&self) -> Result {
        self.pods[1].detach()?;
        let service = SocketAddr::new(CLUSTER_IP.parse()?, 80);
        for client in [&self.pods[0], &self.pods[2]] {
            let took = stream::expect_unreachable(&client.netns(), service)?;
            println!("{} gets the error after {took:?}", client.plan.name);
        }
        Ok(())
    }

    /// Verifies that nodes and pods reach each other directly, with the expected source addresses.
    fn verify_node_pod_paths(&self) -> Result {
        for number in [1, 2] {
            serve(&self.node(number).0, PORT)?;
        }
        for (number, other) in [(1, 2), (2, 1)] {
            let (netns, address) = self.node(number);
            let own = self.overlay(number)?;
            let to = SocketAddr::new(self.pods[1].address(), PORT);
            assert_source("node to pod", &netns, to, Some(own))?;
            for (at, pod) in self.pods.iter().enumerate() {
                let to = SocketAddr::new(own, PORT);
                assert_source(
                    "pod to a node's overlay address",
                    &pod.netns(),
                    to,
                    Some(pod.address()),
                )?;
                let to = SocketAddr::new(address, PORT);
                // Traffic to another node's underlay address is masqueraded to the address of the
                // pod's node.
                let same = (at < 2) == (number == 1);
                let expected = if same { pod.address() } else { self.node(other).1 };
                assert_source("pod to a node", &pod.netns(), to, Some(expected))?;
            }
        }
        Ok(())
    }
}

/// The pod has a second interface in the node network, as with macvlan, through which it cannot
/// reach its own node. Traffic that the node masqueraded must therefore have a source in the pod
/// CIDR.
#[test]
fn a_pod_with_an_interface_in_the_nodes_network_is_served() -> Result {
    let testbed = Testbed::new(Cluster::builder().nodes(2).start()?)?;
    let server = testbed.pods[1].netns();
    let batch = "link add net1 type bridge\nlink set net1 up\naddr add 172.31.117.99/24 dev net1\n";
    server.ip(batch)?;
    let ((netns, node), own) = (testbed.node(1), Some(testbed.overlay(1)?));
    let service = SocketAddr::new(CLUSTER_IP.parse()?, 80);
    assert_source(
        "outside to NodePort",
        &testbed.outside,
        SocketAddr::new(node, CLUSTER_PORT),
        own,
    )?;
    assert_source("pod to itself by ClusterIP", &server, service, own)?;
    assert_source("node to ClusterIP", &netns, service, own)
}

fn has_drop_policy(node: &Node) -> Result<bool> {
    Ok(node.exec(&["iptables-nft", "-S", "FORWARD"])?.contains("-P FORWARD DROP"))
}

#[test]
fn services_of_kube_proxy() -> Result {
    let cluster = Cluster::builder().nodes(2).node_env(1, "EXPOSE_IP", "10.32.0.77").start()?;
    let testbed = Testbed::new(cluster)?;
    ensure!(testbed.overlay(1)? == "10.32.0.77".parse::<IpAddr>()?, "EXPOSE_IP");
    testbed.verify_service_paths()?;
    testbed.verify_node_pod_paths()?;
    testbed.verify_deleted_endpoint_unreachable()
}

#[test]
fn pod_traffic_passes_a_forward_chain_with_a_drop_policy() -> Result {
    let mut cluster = Cluster::builder().nodes(2).stopped().start()?;
    for node in cluster.nodes() {
        node.exec(&["iptables-nft", "-P", "FORWARD", "DROP"])?;
    }
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let testbed = Testbed::new(cluster)?;
    testbed.verify_service_paths()?;
    testbed.verify_node_pod_paths()?;
    for node in testbed.cluster.nodes() {
        ensure!(has_drop_policy(node)?, "weft must not change the chain's policy");
        let reasons: Vec<_> = node.status()?.conditions.into_iter().map(|c| c.reason).collect();
        ensure!(!reasons.contains(&Reason::ForwardDrop), "{reasons:?}");
        // The agent also restores its rules after other software flushes the chain.
        node.exec(&["iptables-nft", "-F", "FORWARD"])?;
    }
    let (from, to) = (&testbed.pods[0], testbed.pods[2].address());
    from.wait_ping(to, WAIT_TIMEOUT)?;
    Ok(())
}

#[test]
fn the_manuals_table_blocks_only_direct_access_to_pods() -> Result {
    let page = manifest::read("docs/ports.md")?;
    let table = page
        .split("```")
        .find_map(|block| block.strip_prefix("text\n").filter(|it| it.contains("pod-ingress")));
    let table = table.context("the manual has no such table")?;
    let testbed = Testbed::new(Cluster::builder().nodes(2).start()?)?;
    let server = SocketAddr::new(testbed.pods[1].address(), PORT);
    testbed.outside.ip(&format!("route add {} via {}\n", server.ip(), testbed.node(1).1))?;
    testbed.cluster.node(1).exec(&["iptables-nft", "-P", "FORWARD", "DROP"])?;
    assert_source("outside to pod", &testbed.outside, server, Some(OUTSIDE_IP.parse()?))?;
    for node in testbed.cluster.nodes() {
        node.exec(&["nft", table])?;
    }
    ensure!(observed_source(&testbed.outside, server).is_err(), "the pod is still reachable");
    testbed.verify_service_paths()?;
    testbed.verify_node_pod_paths()
}

#[test]
fn with_forward_accept_off_a_drop_policy_is_reported() -> Result {
    let mut cluster = Cluster::builder().nodes(2).env("FORWARD_ACCEPT", "off").stopped().start()?;
    cluster.node(1).exec(&["iptables-nft", "-P", "FORWARD", "DROP"])?;
    for number in [1, 2] {
        cluster.node_mut(number).start()?;
    }
    cluster.wait_ready()?;
    let node = cluster.node(1);
    let mut hint = String::new();
    wait_until("the condition", WAIT_TIMEOUT, || {
        let found = node.status()?.conditions.into_iter().find(|c| c.reason == Reason::ForwardDrop);
        hint = found.map_or_default(|c| c.hint);
        Ok(!hint.is_empty())
    })?;
    let rules = node.exec(&["iptables-nft", "-S", "FORWARD"])?;
    ensure!(rules.trim() == "-P FORWARD DROP", "{rules}");
    let pods = cluster.add_pods(1)?;
    ensure!(pods[0].ping(pods[1].address())?.is_none(), "the packet must be dropped");
    // The command in the hint fixes the problem.
    node.exec(&["sh", "-c", &hint.replace("iptables", "iptables-nft")])?;
    pods[0].wait_ping(pods[1].address(), WAIT_TIMEOUT)?;
    Ok(())
}
