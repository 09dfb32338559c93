//! Two nodes with real pods on each of the canary's paths.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use weft_proto::api::canary::{CanaryStatus, CheckState};
use weft_tests::conditions::CONDITION_TIMEOUT;
use weft_tests::services::echo::{Connection, ECHO_PORT, EchoServer, Transport};
use weft_tests::{Cluster, Node, Pod, Result, wait_until};

pub(crate) const POD_CIDRS: [&str; 2] = ["10.32.0.0/12", "fd00:10::/48"];
const SERVICE_IP: &str = "10.96.0.1";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// An address of the underlay's host that the nodes reach through their default route.
const EXTERNAL_IP: &str = "198.51.100.1";
/// Four checks each within the node, to its peer and from it, two through SNAT, and one each to the Service
/// and along the default route.
const CHECK_COUNT: usize = 16;

/// A classic BPF program that returns `TC_ACT_SHOT` for TCP over IPv4, and `TC_ACT_UNSPEC` otherwise.
const DROP_TCP_BYTECODE: &str = "4,48 0 0 23,21 0 1 6,6 0 0 2,6 0 0 4294967295";

pub(crate) fn canary_status(node: &Node) -> Result<CanaryStatus> {
    node.status()?.canary.context("the status has no canary")
}

/// Waits until a node has exactly `count` checks, and has verified all of them.
pub(crate) fn wait_verified(node: &Node, count: usize) -> Result<CanaryStatus> {
    let mut status = CanaryStatus::default();
    wait_until(
        &format!("{count} verified checks on {}", node.plan.name),
        CONDITION_TIMEOUT,
        || {
            status = canary_status(node)?;
            let is_verified =
                status.results.iter().all(|result| result.state == CheckState::Verified);
            ensure!(is_verified && status.results.len() == count, "{status:?}");
            Ok(true)
        },
    )?;
    Ok(status)
}

/// Shell commands that change a host, and that undo the change.
#[derive(Debug, Clone)]
pub(crate) struct HostChange {
    pub apply: String,
    pub undo: String,
}

impl HostChange {
    /// Adds a table with one base chain. `chain` starts with the chain's type.
    pub(crate) fn nftables(chain: &str) -> Self {
        let apply = format!("nft 'table inet other {{ chain wall {{ type {chain}; }}; }}'");
        Self { apply, undo: "nft delete table inet other".to_owned() }
    }

    /// Adds a tc filter that drops TCP over IPv4.
    pub(crate) fn tc_drop(device: &str, direction: &str) -> Self {
        Self {
            apply: format!(
                "tc qdisc replace dev {device} clsact; \
                 tc filter add dev {device} {direction} pref 77 protocol ip bpf da bytecode '{DROP_TCP_BYTECODE}'"
            ),
            undo: format!("tc filter del dev {device} {direction} pref 77"),
        }
    }

    /// Runs a command whose `%` stands for the first verb, and later for the second.
    pub(crate) fn with_verbs(command: &str, [apply, undo]: [&str; 2]) -> Self {
        Self { apply: command.replace('%', apply), undo: command.replace('%', undo) }
    }
}

pub(crate) struct Testbed {
    _servers: Vec<EchoServer>,
    /// Two pods on node 1, and one on node 2.
    pods: Vec<Pod>,
    pub cluster: Cluster,
}

impl Testbed {
    pub(crate) fn start() -> Result<Self> {
        let builder = Cluster::builder().nodes(2).range(&POD_CIDRS.join(",")).kubernetes();
        let builder = builder.env("EXPECT_NPC", "0").env("KUBERNETES_SERVICE_HOST", SERVICE_IP);
        let mut cluster = builder.stopped().start()?;
        let dnat = format!(
            "ip daddr {SERVICE_IP} tcp dport 443 dnat to {}:{ECHO_PORT}",
            cluster.plan.gateway
        );
        for number in [1, 2] {
            for hook in ["prerouting", "output"] {
                let table = format!(
                    "table ip proxy {{ chain {hook} {{ type nat hook {hook} priority -100; {dnat}; }}; }}"
                );
                cluster.node(number).exec(&["nft", &table])?;
            }
            cluster.node_mut(number).start()?;
        }
        cluster.underlay().exec(&["ip", "address", "add", EXTERNAL_IP, "dev", "lo"])?;
        cluster.wait_ready()?;
        let pods = cluster.add_pods_on(&[1, 1, 2])?;
        let hosts = pods.iter().map(Pod::netns).chain([cluster.underlay()]);
        let _servers =
            hosts.map(|netns| EchoServer::start(&netns, "echo")).collect::<Result<_>>()?;
        let testbed = Self { _servers, pods, cluster };
        testbed.wait_for_pods()?;
        Ok(testbed)
    }

    pub(crate) fn node(&self) -> &Node {
        self.cluster.node(1)
    }

    pub(crate) fn shell(&self, command: &str) -> Result {
        self.node().exec(&["sh", "-ec", command]).map(drop)
    }

    pub(crate) fn wait_verified(&self) -> Result {
        self.cluster.nodes().iter().try_for_each(|node| wait_verified(node, CHECK_COUNT).map(drop))
    }

    pub(crate) fn wait_for_pods(&self) -> Result {
        wait_until("all paths to work", CONDITION_TIMEOUT, || {
            let broken = self.broken_paths()?;
            ensure!(broken.is_empty(), "{broken:?}");
            Ok(true)
        })
        .map(drop)
    }

    /// Opens a connection on each path of node 1's pods, and returns those that fail.
    pub(crate) fn broken_paths(&self) -> Result<Vec<String>> {
        let [client, local, remote] = [0, 1, 2].map(|index| &self.pods[index]);
        let service = SocketAddr::new(SERVICE_IP.parse()?, 443);
        let external = SocketAddr::new(EXTERNAL_IP.parse()?, ECHO_PORT);
        let mut attempts = vec![
            ("service", client, service, Transport::Tcp),
            ("default-route", client, external, Transport::Tcp),
        ];
        for (path, from, targets) in [
            ("local", client, addresses(local)?),
            ("to-node", client, addresses(remote)?),
            ("from-node", remote, addresses(client)?),
            ("egress", client, vec![self.cluster.plan.gateway]),
        ] {
            for to in targets.into_iter().map(|to| SocketAddr::new(to, ECHO_PORT)) {
                attempts.extend([Transport::Tcp, Transport::Udp].map(|it| (path, from, to, it)));
            }
        }
        let attempt = |(path, from, to, transport): (&str, &Pod, SocketAddr, Transport)| {
            let reply =
                from.netns().run(|| Connection::open(transport, to, CONNECT_TIMEOUT)?.request())?;
            Ok(reply.is_err().then(|| format!("{path} {transport:?} {to}")))
        };
        std::thread::scope(|scope| {
            let threads =
                Vec::from_iter(attempts.into_iter().map(|it| scope.spawn(move || attempt(it))));
            let results = threads
                .into_iter()
                .map(|it| it.join().map_err(|_| anyhow!("a client panicked"))?);
            results.filter_map(Result::transpose).collect()
        })
    }
}

fn addresses(pod: &Pod) -> Result<Vec<IpAddr>> {
    let text = pod.netns().exec(&["ip", "-brief", "address", "show", "scope", "global"])?;
    Ok(text.split([' ', '/']).filter_map(|word| word.parse().ok()).collect())
}
