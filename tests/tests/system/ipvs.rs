//! The real kube-proxy in IPVS mode, which is Kubespray's default.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::apiserver::objects;
use weft_tests::conditions::wait_healthy;
use weft_tests::kubernetes::binaries::Binaries;
use weft_tests::kubernetes::process::Process;
use weft_tests::policy_lab::{LabPod, PolicyLab};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Reply, Transport};
use weft_tests::services::{endpoint, service, slice};
use weft_tests::{Node, Result, WAIT_TIMEOUT, wait_until};

/// kube-proxy starts slowly under emulation.
const PROXY_START_TIMEOUT: Duration = Duration::from_secs(120);
const DENIAL_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSPORTS: [Transport; 2] = [Transport::Tcp, Transport::Udp];

fn start_kube_proxy(lab: &PolicyLab, node: &Node, log: &Path) -> Result<Process> {
    let name = &node.plan.name;
    let kubeconfig = lab.cluster.directory().join(format!("kube-proxy-{name}.conf"));
    lab.api.write_kubeconfig(&kubeconfig)?;
    let options = format!(
        "--proxy-mode=ipvs --hostname-override={name} --cluster-cidr=10.32.0.0/12 \
         --conntrack-max-per-core=0"
    );
    let mut argv = vec![Binaries::all()?.path("kube-proxy").display().to_string()];
    argv.push(format!("--kubeconfig={}", kubeconfig.display()));
    argv.extend(options.split(' ').map(str::to_owned));
    Process::start(Some(&node.netns()), log, &argv, &[])
}

/// Creates a Service for one pod, and returns its cluster IP and its NodePort on the first node.
fn expose(lab: &PolicyLab, pod: &LabPod) -> Result<[SocketAddr; 2]> {
    let number = u8::try_from(pod.node)?;
    let cluster_ip = SocketAddr::from(([10, 96, 1, number], ECHO_PORT));
    let node_port = SocketAddr::new(lab.cluster.node(1).plan.address, 30000 + u16::from(number));
    let ports = json!(["TCP", "UDP"].map(|protocol| json!({
        "name": protocol, "protocol": protocol, "port": ECHO_PORT, "nodePort": node_port.port()})));
    let name = format!("echo-{number}");
    let spec = json!({"type": "NodePort", "clusterIP": cluster_ip.ip(), "ports": ports});
    lab.api.put(&service(&name, &spec))?;
    lab.api.put(&slice(&name, "IPv4", &ports, &[endpoint(pod.address, &format!("n{number}"))]))?;
    Ok([cluster_ip, node_port])
}

/// Sends enough requests on one connection for the fast path to consider it, and returns the last reply.
fn exchange(
    client: &Netns,
    transport: Transport,
    to: SocketAddr,
    timeout: Duration,
) -> Result<Reply> {
    let mut connection = client.run(|| Connection::open(transport, to, timeout))??;
    for _ in 0..60 {
        connection.request()?;
    }
    Ok(connection.request()?)
}

#[test]
#[ignore = "needs IPVS: make test SUITE=ipvs"]
fn services_work_and_network_policy_applies_to_them() -> Result {
    let mut lab = PolicyLab::start(|builder| builder.nodes(2))?;
    lab.api.put(&objects::namespace("default", &[]))?;
    let friend = lab.add("default", "friend", 1, &[("role", "friend")])?;
    let stranger = lab.add("default", "stranger", 1, &[])?;
    let servers = [lab.add("default", "near", 1, &[])?, lab.add("default", "far", 2, &[])?];
    let netns = |pod: &LabPod| Netns::named(&pod.plan.netns);
    let _echoes = servers
        .iter()
        .map(|pod| EchoServer::start(&netns(pod), "echo"))
        .collect::<Result<Vec<_>>>()?;
    let frontends = [expose(&lab, &servers[0])?, expose(&lab, &servers[1])?];
    let node = lab.cluster.node(1);
    let log = lab.cluster.directory().join("kube-proxy.log");
    let _proxy = start_kube_proxy(&lab, node, &log)?;
    wait_until("kube-proxy's rules", PROXY_START_TIMEOUT, || {
        exchange(&lab.cluster.underlay(), Transport::Tcp, frontends[1][1], DENIAL_TIMEOUT)?;
        Ok(node.exec(&["cat", "/proc/net/ip_vs"])?.contains("Masq"))
    })
    .with_context(|| std::fs::read_to_string(&log).unwrap_or_default())?;
    for transport in TRANSPORTS {
        for [cluster_ip, node_port] in frontends {
            exchange(&lab.cluster.underlay(), transport, node_port, WAIT_TIMEOUT)?;
            for client in [netns(&stranger), netns(&servers[0]), node.netns()] {
                exchange(&client, transport, cluster_ip, WAIT_TIMEOUT)?;
            }
        }
    }

    let rule = json!({"from": [{"podSelector": {"matchLabels": {"role": "friend"}}}]});
    let spec = json!({"podSelector": {}, "policyTypes": ["Ingress"], "ingress": [rule]});
    lab.api.put(&objects::network_policy("default", "friends", spec))?;
    lab.converge_on(&[1, 2])?;
    for transport in TRANSPORTS {
        for [cluster_ip, _] in frontends {
            let reply = exchange(&netns(&friend), transport, cluster_ip, WAIT_TIMEOUT)?;
            ensure!(reply.client == friend.address, "{reply:?}");
            let denied = exchange(&netns(&stranger), transport, cluster_ip, DENIAL_TIMEOUT);
            ensure!(denied.is_err(), "{transport:?} to {cluster_ip} escapes the policy");
        }
    }
    wait_healthy(lab.cluster.nodes())
}
