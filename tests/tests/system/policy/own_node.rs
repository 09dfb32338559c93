//! Policy for traffic between a pod and its own node, which does not pass the kernel's forwarding
//! path.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use weft_lab::eintr::retry_on_eintr;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::policy_lab::PolicyLab;
use weft_tests::{Result, WAIT_TIMEOUT, wait_until};

use crate::policy::visibility::run_agent_cli;
use crate::policy::{oracle, start_lab_with_ranges};

/// Port of a host service that no pod needs.
const SSH_PORT: u16 = 22;
/// Port of a host service that all pods need.
const DNS_PORT: u16 = 53;

fn listen(netns: &Netns, port: u16) -> Result<TcpListener> {
    Ok(netns.run(|| TcpListener::bind(("::", port)))??)
}

fn can_connect(from: &Netns, to: IpAddr, port: u16) -> Result<bool> {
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
    fn new() -> Result<Self> {
        let lab = start_lab_with_ranges("10.32.1.0/25,fd00:77::/48")?;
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
    let mut fixture = Fixture::new()?;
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

    // A NetworkPolicy never blocks a pod's access to its own node, even when the Admin tier passes
    // the decision to it.
    let closed = json!({ "podSelector": {}, "policyTypes": ["Ingress", "Egress"] });
    fixture.lab.api.put(&objects::network_policy("x", "closed", closed))?;
    fixture.set_admin_egress(&[node_rule("Accept", Some(DNS_PORT)), node_rule("Pass", None)])?;
    fixture.check("after a Pass rule", SSH_PORT, [true, false])?;
    fixture.lab.api.delete("clusternetworkpolicies", "", "guard")?;
    fixture.lab.converge()?;
    fixture.check("by NetworkPolicy alone", SSH_PORT, [true, false])
}

/// The rules survive the agent's exit. A connection that was open before the policy is terminated.
#[test]
fn denial_of_the_pods_own_node_outlives_the_agent() -> Result {
    let mut fixture = Fixture::new()?;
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
