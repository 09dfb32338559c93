//! Docker's filtering applies to its containers as it does without weft. The tests install the rules
//! that Docker 26 and 28 create for a bridge network.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::ensure;
use weft_lab::netns::Netns;
use weft_proto::api::Reason;
use weft_tests::conditions::{wait_condition, wait_no_condition};
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::{Cluster, Node, Pod, Result, WAIT_TIMEOUT, wait_until};

const NFT: &str = "iptables-nft";
const LEGACY: &str = "iptables-legacy -w";
/// The container has both addresses, but Docker accepts connections only to the first.
const PUBLISHED: &str = "172.17.0.2";
const UNPUBLISHED: &str = "172.17.0.3";
const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

const DOCKER_26: &str = "-N DOCKER
    -N DOCKER-USER
    -A DOCKER -d 172.17.0.2 ! -i docker0 -o docker0 -p tcp -j ACCEPT
    -A FORWARD -j DOCKER-USER
    -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    -A FORWARD -o docker0 -j DOCKER
    -A FORWARD -i docker0 ! -o docker0 -j ACCEPT
    -A FORWARD -i docker0 -o docker0 -j ACCEPT";
const DOCKER_28: &str = "-N DOCKER
    -N DOCKER-USER
    -N DOCKER-FORWARD
    -N DOCKER-CT
    -N DOCKER-BRIDGE
    -A DOCKER -d 172.17.0.2 ! -i docker0 -o docker0 -p tcp -j ACCEPT
    -A DOCKER ! -i docker0 -o docker0 -j DROP
    -A FORWARD -j DOCKER-USER
    -A FORWARD -j DOCKER-FORWARD
    -A DOCKER-FORWARD -j DOCKER-CT
    -A DOCKER-FORWARD -j DOCKER-BRIDGE
    -A DOCKER-FORWARD -i docker0 -j ACCEPT
    -A DOCKER-CT -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
    -A DOCKER-BRIDGE -o docker0 -j DOCKER";

/// A node with two pods and a container, on which weft has enabled forwarding.
struct DockerHost {
    _servers: Vec<EchoServer>,
    container: Netns,
    pods: Vec<Pod>,
    cluster: Cluster,
    tool: &'static str,
}

impl DockerHost {
    fn start(tool: &'static str, forward_accept: &str) -> Result<Self> {
        let builder = Cluster::builder().nodes(1).env("FORWARD_ACCEPT", forward_accept);
        let mut cluster = builder.stopped().start()?;
        cluster.node(1).exec(&["sysctl", "net.ipv4.ip_forward=0"])?;
        cluster.node_mut(1).start()?;
        cluster.wait_ready()?;
        let (node, pods) = (cluster.node(1), cluster.add_pods(2)?);
        let container = Netns::named(node.sandbox()?.netns);
        node.netns().ip(&format!(
            "link add docker0 up type veth peer name eth0 netns {}\n\
             addr add 172.17.0.1/16 dev docker0\n",
            container.name()
        ))?;
        container.ip(&format!(
            "addr add {PUBLISHED}/16 dev eth0\naddr add {UNPUBLISHED}/16 dev eth0\n\
             link set eth0 up\nroute add default via 172.17.0.1\n"
        ))?;
        cluster.underlay().ip(&format!("route add 172.17.0.0/16 via {}\n", node.plan.address))?;
        let servers =
            vec![EchoServer::start(&container, "c")?, EchoServer::start(&pods[1].netns(), "p")?];
        Ok(Self { _servers: servers, container, pods, cluster, tool })
    }

    fn node(&self) -> &Node {
        self.cluster.node(1)
    }

    /// Runs iptables once for each line, and returns the output.
    fn iptables(&self, lines: &str) -> Result<String> {
        let commands: Vec<_> = lines.lines().map(|line| format!("{} {line}", self.tool)).collect();
        self.run(&commands.join(" && "))
    }

    /// Runs a script, and then makes the agent reconcile, because iptables-legacy sends no events.
    fn run(&self, script: &str) -> Result<String> {
        let event =
            "ip addr add 172.17.0.9/16 dev docker0 && ip addr del 172.17.0.9/16 dev docker0";
        self.node().exec(&["sh", "-c", &format!("{script} && {event}")])
    }

    /// Runs the commands in the hint of a condition, which must then clear.
    fn follow_hint(&self, reason: &Reason) -> Result {
        let hint = wait_condition(self.node(), reason)?.hint;
        let name = if self.tool == LEGACY { "iptables-legacy" } else { "iptables" };
        self.run(&hint.trim_matches('`').replace(name, self.tool))?;
        wait_no_condition(self.node(), reason)
    }

    /// Waits until pods reach each other, and the container only at its published address.
    fn wait_filtered(&self) -> Result {
        let (pod, outside) = (self.pods[0].netns(), self.cluster.underlay());
        for client in [&pod, &self.container] {
            wait_reachable(client, self.pods[1].address(), true)?;
        }
        for client in [&pod, &outside] {
            wait_reachable(client, PUBLISHED.parse()?, true)?;
            wait_reachable(client, UNPUBLISHED.parse()?, false)?;
        }
        Ok(())
    }

    /// Checks that a rule in DOCKER-USER applies to a pod's connections, to the container as to another pod.
    fn check_user_chain(&self) -> Result {
        self.iptables("-I DOCKER-USER -s 10.32.0.0/12 -j DROP")?;
        wait_reachable(&self.pods[0].netns(), PUBLISHED.parse()?, false)?;
        wait_reachable(&self.pods[0].netns(), self.pods[1].address(), false)?;
        self.iptables("-F DOCKER-USER")?;
        wait_reachable(&self.pods[0].netns(), self.pods[1].address(), true)
    }

    fn wait_rule(&self, text: &str, is_present: bool) -> Result {
        wait_until(&format!("{text}: {is_present}"), WAIT_TIMEOUT, || {
            let rules = self.node().exec(&[NFT, "-S"])?;
            ensure!(rules.contains(text) == is_present, "{rules}");
            Ok(true)
        })
        .map(drop)
    }
}

fn wait_reachable(from: &Netns, to: IpAddr, expected: bool) -> Result {
    let probe = || Connection::open(Transport::Tcp, SocketAddr::new(to, ECHO_PORT), PROBE_TIMEOUT);
    let what =
        format!("{to} to be {} {}", if expected { "open to" } else { "closed to" }, from.name());
    wait_until(&what, WAIT_TIMEOUT, || Ok(from.run(probe)?.is_ok() == expected)).map(drop)
}

#[test]
fn accept_rules_leave_out_dockers_bridges() -> Result {
    let mut host = DockerHost::start(NFT, "auto")?;
    for rules in [DOCKER_26, DOCKER_28] {
        host.iptables(&format!("-F\n-X\n{rules}\n-P FORWARD DROP"))?;
        host.wait_rule("-A WEFT-ACCEPT -o docker0", true)?;
        host.wait_filtered()?;
        host.check_user_chain()?;
    }
    // Rules that were saved and restored are still weft's, and follow Docker's networks.
    host.run("rules=$(iptables-nft-save) && echo \"$rules\" | iptables-nft-restore")?;
    host.iptables("-A DOCKER-USER -o eth7 -j RETURN\n-A DOCKER-BRIDGE -o br-new -j DOCKER")?;
    host.wait_rule("-A WEFT-ACCEPT -o br-new", true)?;
    host.wait_rule("-A WEFT-ACCEPT -o eth7", false)?;
    host.iptables("-F WEFT-ACCEPT")?;
    host.wait_filtered()?;
    host.cluster.node_mut(1).terminate()?;
    let node = host.node();
    let output = node.netns().run(|| node.spec().command().arg("cleanup").output())??;
    ensure!(output.status.success(), "{output:?}");
    let rules = host.node().exec(&[NFT, "-S"])?;
    ensure!(!rules.to_lowercase().contains("weft") && rules.contains("DOCKER"), "{rules}");
    Ok(())
}

#[test]
fn unpublished_ports_are_closed_if_weft_starts_before_docker() -> Result {
    let host = DockerHost::start(NFT, "auto")?;
    host.iptables(DOCKER_26)?;
    host.wait_filtered()?;
    ensure!(host.iptables("-S FORWARD")?.starts_with("-P FORWARD ACCEPT"));
    // The administrator's rules take precedence, as they would over the chain's policy.
    host.iptables(&format!("-A FORWARD -d {UNPUBLISHED} -j ACCEPT"))?;
    wait_reachable(&host.cluster.underlay(), UNPUBLISHED.parse()?, true)?;
    wait_no_condition(host.node(), &Reason::DockerUnfiltered)
}

#[test]
fn hints_keep_dockers_filtering_where_weft_adds_no_rules() -> Result {
    for (tool, forward_accept) in [(NFT, "off"), (LEGACY, "auto")] {
        let host = DockerHost::start(tool, forward_accept)?;
        host.iptables(DOCKER_26)?;
        host.follow_hint(&Reason::DockerUnfiltered)?;
        host.wait_filtered()?;
        host.iptables("-D FORWARD -o docker0 -j DROP\n-P FORWARD DROP")?;
        host.follow_hint(&Reason::ForwardDrop)?;
        host.wait_filtered()?;
        host.check_user_chain()?;
    }
    Ok(())
}
