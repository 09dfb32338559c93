//! Policy for traffic between a pod and its own node, which does not pass the kernel's forwarding
//! path.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_proto::api::{Health, Reason};
use weft_tests::apiserver::objects;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::policy::naive::{self, Connection};
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::seeded_rng::SeededRng;
use weft_tests::{Node, Result, WAIT_TIMEOUT, wait_until};

use crate::policy::visibility::run_agent_cli;
use crate::policy::{cases, list_policies, oracle, remove_policy, start_lab, start_lab_with};

/// Port of a host service that no pod needs.
pub(crate) const SSH_PORT: u16 = 22;
/// Port of a host service that all pods need.
const DNS_PORT: u16 = 53;

pub(crate) fn listen(netns: &Netns, port: u16) -> Result<TcpListener> {
    Ok(netns.run(|| TcpListener::bind(("::", port)))??)
}

pub(crate) fn can_connect(from: &Netns, to: IpAddr, port: u16) -> Result<bool> {
    let to = SocketAddr::new(to, port);
    Ok(from.run(|| TcpStream::connect_timeout(&to, Duration::from_secs(1)))?.is_ok())
}

/// Returns an egress rule for traffic to all nodes, optionally limited to one TCP port.
fn node_rule(action: &str, port: Option<u16>) -> Value {
    let mut rule = json!({ "action": action, "to": [{ "nodes": {} }] });
    if let Some(port) = port {
        rule["protocols"] = json!([{ "tcp": { "destinationPort": { "number": port } } }]);
    }
    rule
}

struct Fixture {
    lab: PolicyLab,
    pod: Netns,
    /// All addresses of the pod's own node, and of another node.
    nodes: [Vec<IpAddr>; 2],
    _servers: Vec<TcpListener>,
}

impl Fixture {
    /// `mode` is the value of `POLICY_OWN_NODE`.
    fn new(mode: &str) -> Result<Self> {
        let range = "10.32.1.0/25,fd00:77::/48";
        let lab = start_lab_with(|it| it.range(range).env("POLICY_OWN_NODE", mode))?;
        let (mut servers, mut nodes) = (Vec::new(), [Vec::new(), Vec::new()]);
        let pod = &lab.pods["x/a"];
        ensure!(pod.node == 1, "x/a is on n{}", pod.node);
        for (number, addresses) in (1..).zip(&mut nodes) {
            let node = lab.cluster.node(number);
            addresses.push(node.plan.address);
            addresses.extend(node.status()?.node.overlay);
            for port in [SSH_PORT, DNS_PORT] {
                servers.push(listen(&node.netns(), port)?);
            }
        }
        ensure!(nodes[0].len() == 3, "{nodes:?}");
        let pod = Netns::named(&pod.plan.netns);
        Ok(Self { lab, pod, nodes, _servers: servers })
    }

    fn set_admin_egress(&self, rules: &[Value]) -> Result {
        let all_namespaces = json!({ "namespaces": {} });
        self.lab.api.put(&objects::cluster_network_policy(
            "guard",
            json!({ "tier": "Admin", "priority": 1, "subject": all_namespaces, "egress": rules }),
        ))?;
        self.lab.converge()?;
        Ok(())
    }

    /// Waits until the pod's access to `port` on its own node and on another node matches
    /// `expected`.
    fn wait_reachability(&self, what: &str, port: u16, expected: [bool; 2]) -> Result {
        for (addresses, expected) in self.nodes.iter().zip(expected) {
            for address in addresses {
                // Other nodes learn a node's overlay address through gossip, which takes time.
                wait_until(&format!("{what}: {address} port {port}"), WAIT_TIMEOUT, || {
                    Ok(can_connect(&self.pod, *address, port)? == expected)
                })?;
            }
        }
        Ok(())
    }

    /// Like [`Self::wait_reachability`], and verifies that `agent policy explain` agrees on both
    /// nodes.
    fn check(&self, what: &str, port: u16, expected: [bool; 2]) -> Result {
        self.wait_reachability(what, port, expected)?;
        for (addresses, expected) in self.nodes.iter().zip(expected) {
            for address in addresses {
                for node in [1, 2] {
                    let (to, port) = (address.to_string(), port.to_string());
                    let arguments = ["policy", "explain", "x/a", &to, &port];
                    let (code, text) = run_agent_cli(&self.lab, node, &arguments)?;
                    ensure!(code == i32::from(!expected), "{what}, n{node}: {text}");
                }
            }
        }
        Ok(())
    }
}

#[test]
fn a_cluster_policy_can_deny_access_to_the_pods_own_node() -> Result {
    let mut fixture = Fixture::new("auto")?;
    fixture.wait_reachability("without policies", SSH_PORT, [true, true])?;
    // Without policies, agents do not watch the pods of other nodes, so node 2 cannot answer.
    let own = fixture.nodes[0][0].to_string();
    for (node, expected) in [(1, 0), (2, 2)] {
        let (code, text) =
            run_agent_cli(&fixture.lab, node, &["policy", "explain", "x/a", &own, "22"])?;
        ensure!(code == expected, "{text}");
    }
    fixture.set_admin_egress(&[node_rule("Accept", Some(DNS_PORT)), node_rule("Deny", None)])?;
    fixture.check("denied", SSH_PORT, [false, false])?;
    fixture.check("allowed", DNS_PORT, [true, true])?;
    // The kubelet's probes and pod-to-pod traffic still work.
    let server = listen(&fixture.pod, 8080)?;
    let pod = fixture.lab.pods["x/a"].clone();
    for address in pod.addresses() {
        let probe = can_connect(&fixture.lab.cluster.node(1).netns(), address, 8080)?;
        ensure!(probe, "the node does not reach {address}");
    }
    drop(server);
    oracle::check(&mut fixture.lab, "between pods")?;
    wait_until("denied packets in the report", WAIT_TIMEOUT, || {
        Ok(fixture.lab.policy(1)?.refused_out > 0)
    })?;

    isolate_pods(&fixture.lab, "x")?;
    fixture.set_admin_egress(&[node_rule("Accept", Some(DNS_PORT)), node_rule("Pass", None)])?;
    fixture.check("accepted before the NetworkPolicy", DNS_PORT, [true, true])?;
    fixture.lab.api.delete("clusternetworkpolicies", "", "guard")?;
    fixture.lab.converge()?;
    fixture.check("by NetworkPolicy alone", SSH_PORT, [false, false])
}

pub(crate) fn isolate_pods(lab: &PolicyLab, namespace: &str) -> Result {
    let closed = json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] });
    lab.api.put(&objects::network_policy(namespace, "closed", closed)).map(drop)
}

/// Waits until a node notes that it would deny `connection`.
pub(crate) fn wait_for_note(node: &Node, connection: &str) -> Result {
    wait_until(&format!("a note about {connection}"), WAIT_TIMEOUT, || {
        let note = wait_condition(node, &Reason::PolicyOwnNode)?;
        ensure!(note.health == Health::Ok && note.message.contains(connection), "{note:?}");
        Ok(true)
    })
    .map(drop)
}

#[test]
fn an_exempt_node_notes_the_connections_that_it_would_deny() -> Result {
    let fixture = Fixture::new("off")?;
    let (own, node) = (fixture.nodes[0][0], fixture.lab.cluster.node(1));
    let _open = fixture.pod.run(|| TcpStream::connect((own, DNS_PORT)))??;
    isolate_pods(&fixture.lab, "x")?;
    wait_for_note(node, &format!("x/a to {own}:{DNS_PORT} (TCP)"))?;
    fixture.check("by NetworkPolicy alone", SSH_PORT, [true, false])?;
    wait_for_note(node, &format!("x/a to {own}:{SSH_PORT} (TCP)"))?;
    fixture.set_admin_egress(&[node_rule("Deny", Some(DNS_PORT)), node_rule("Pass", None)])?;
    fixture.wait_reachability("after a Pass rule", SSH_PORT, [true, false])?;
    fixture.wait_reachability("after a Deny rule", DNS_PORT, [false, false])?;
    fixture.set_admin_egress(&[node_rule("Accept", None)])?;
    wait_no_condition(node, &Reason::PolicyOwnNode)
}

/// NodeLocal DNSCache listens on a dummy interface, and disables conntrack for its traffic.
#[test]
fn an_isolated_pod_reaches_a_node_local_dns_cache_and_answers_probes() -> Result {
    const CACHE: [u8; 4] = [169, 254, 20, 10];
    let fixture = Fixture::new("auto")?;
    let (node, cache) = (fixture.lab.cluster.node(1), IpAddr::from(CACHE));
    node.netns().ip(&format!("addr add {cache}/32 dev lo\n"))?;
    let rules = format!(
        "table ip cache {{ chain pre {{ type filter hook prerouting priority raw; \
         ip daddr {cache} th dport {DNS_PORT} notrack; }}; chain out {{ type filter hook output \
         priority raw; ip saddr {cache} th sport {DNS_PORT} notrack; }}; }}"
    );
    node.exec(&["nft", &rules])?;
    isolate_pods(&fixture.lab, "x")?;
    fixture.wait_reachability("isolated", DNS_PORT, [false, false])?;
    fixture.pod.run(|| TcpStream::connect_timeout(&(cache, DNS_PORT).into(), WAIT_TIMEOUT))??;
    ensure!(!can_connect(&fixture.pod, cache, SSH_PORT)?, "another port of the cache's address");
    let _server = listen(&fixture.pod, 8080)?;
    for address in fixture.lab.pods["x/a"].addresses() {
        node.netns()
            .run(|| TcpStream::connect_timeout(&(address, 8080).into(), WAIT_TIMEOUT))??;
    }
    Ok(())
}

#[test]
fn truth_table_of_the_pods_own_nodes() -> Result {
    const MIN_CASES: usize = 6;
    const PORTS: [u16; 2] = [80, 81];
    let (lab, mut rng) = (start_lab()?, SeededRng::new("own nodes"));
    let nodes = lab.cluster.nodes();
    let servers = nodes.iter().flat_map(|node| PORTS.map(|port| listen(&node.netns(), port)));
    let _servers = servers.collect::<Result<Vec<_>>>()?;
    let addresses = Vec::from_iter(nodes.iter().map(|node| node.plan.address.to_string()));
    let (mut case, mut verdicts) = (0, BTreeSet::new());
    while case < MIN_CASES || verdicts.len() < 2 {
        case += 1;
        list_policies(&lab)?.iter().try_for_each(|policy| remove_policy(&lab, policy))?;
        for name in ["a", "b", "c"].map(|name| format!("{name}{case}")) {
            lab.api.put(&cases::network_policy(&mut rng, &name, &addresses))?;
        }
        lab.api.put(&cases::cluster_policy(&mut rng, &format!("c{case}"), &addresses))?;
        lab.converge()?;
        let objects = oracle::list_objects(&lab)?;
        let check = |pod: &LabPod, port| {
            let (from, to) = (pod.address, lab.cluster.node(pod.node).plan.address);
            let cell = Connection { from, to, protocol: "TCP", port };
            let is_allowed = naive::allowed(&objects, cell);
            let timeout = if is_allowed { WAIT_TIMEOUT } else { Duration::from_millis(500) };
            let connect = || TcpStream::connect_timeout(&(to, port).into(), timeout);
            let connects = Netns::named(&pod.plan.netns).run(connect)?.is_ok();
            ensure!(connects == is_allowed, "case {case}: {cell:?}: connects is {connects}");
            Ok(is_allowed)
        };
        let results = std::thread::scope(|scope| {
            let cells = lab.pods.values().flat_map(|pod| PORTS.map(|port| (pod, port)));
            let threads =
                Vec::from_iter(cells.map(|(pod, port)| scope.spawn(move || check(pod, port))));
            threads.into_iter().map(|thread| thread.join().unwrap()).collect::<Result<Vec<_>>>()
        });
        verdicts.extend(results?);
    }
    Ok(())
}

/// The rules survive the agent's exit. A connection that was open before the policy is terminated.
#[test]
fn denial_of_the_pods_own_node_outlives_the_agent() -> Result {
    let mut fixture = Fixture::new("auto")?;
    let own = fixture.nodes[0][0];
    let to = SocketAddr::new(own, SSH_PORT);
    let mut open = fixture.pod.run(|| TcpStream::connect_timeout(&to, WAIT_TIMEOUT))??;
    fixture.set_admin_egress(&[node_rule("Deny", None)])?;
    open.set_read_timeout(Some(Duration::from_secs(1)))?;
    wait_until("the open connection to be reset", WAIT_TIMEOUT, || {
        use std::io::{ErrorKind, Read, Write};
        let sent = open.write_all(b"x");
        let result = sent.and_then(|()| retry_on_eintr(|| open.read(&mut [0])).map(drop));
        let gone = [ErrorKind::ConnectionReset, ErrorKind::BrokenPipe];
        Ok(result.is_err_and(|error| gone.contains(&error.kind())))
    })?;
    fixture.lab.cluster.node_mut(1).kill9()?;
    ensure!(!can_connect(&fixture.pod, own, SSH_PORT)?, "allowed without an agent");
    fixture.lab.cluster.node_mut(1).start()?;
    while !fixture.lab.policy(1).is_ok_and(|policy| policy.enforced) {
        ensure!(!can_connect(&fixture.pod, own, SSH_PORT)?, "allowed while an agent starts");
    }
    fixture.lab.cluster.wait_ready()?;
    ensure!(!can_connect(&fixture.pod, own, SSH_PORT)?, "allowed after the agent's start");
    Ok(())
}
