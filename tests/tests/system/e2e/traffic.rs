//! Background traffic between nodes that must not be disrupted.

use std::time::Duration;

use anyhow::{Context, ensure};
use weft_tests::Result;
use weft_tests::kubernetes::KubeCluster;
use weft_tests::kubernetes::pods::PodNetns;
use weft_tests::pinger::Pinger;
use weft_tests::stream::SteadyStream;

use crate::e2e::workloads;

const PING_INTERVAL: Duration = Duration::from_millis(5);
/// How long the ping sequence numbers last at one ping per [`PING_INTERVAL`].
const MAX_PING_DURATION: Duration = Duration::from_secs(300);

/// A ping every 5 ms and a TCP stream on each of these paths, in each address family: from a pod on
/// each node to a pod on the next node, and between two pods on the first node.
#[derive(Debug)]
pub(crate) struct Traffic {
    flows: Vec<(String, Pinger, SteadyStream)>,
    // Holds the network namespaces, which lose their names when dropped.
    _pods: Vec<PodNetns>,
}

impl Traffic {
    /// Starts traffic on all nodes except those in `without`.
    pub(crate) fn start(cluster: &KubeCluster, without: &[&str]) -> Result<Self> {
        Self::start_for(cluster, without, MAX_PING_DURATION)
    }

    /// Like [`Self::start`], but lowers the ping rate so that the traffic can run for `time`.
    pub(crate) fn start_for(
        cluster: &KubeCluster,
        without: &[&str],
        time: Duration,
    ) -> Result<Self> {
        let period = PING_INTERVAL.mul_f64(time.div_duration_f64(MAX_PING_DURATION).max(1.0));
        let pods = workloads::attach(cluster)?;
        let nodes: Vec<_> =
            cluster.nodes().iter().filter(|node| !without.contains(&node.name())).collect();
        let on = |node: &str, app: &str| {
            let found = pods.iter().find(|p| p.pod.node == node && p.pod.name.starts_with(app));
            found.with_context(|| format!("no pod {app} on {node}"))
        };
        let first = nodes.first().context("no node")?.name();
        let mut pairs = vec![(on(first, "web-")?, on(first, "peer-")?)];
        for (at, node) in nodes.iter().enumerate() {
            let next = nodes[(at + 1) % nodes.len()];
            pairs.push((on(node.name(), "web-")?, on(next.name(), "peer-")?));
        }
        let mut flows = Vec::new();
        for (from, to) in pairs {
            for family in cluster.families() {
                let name = format!("{}→{} ({family})", from.pod.node, to.pod.node);
                let at = to.pod.at(*family, 0)?;
                let ping = Pinger::start_in(from, at.ip(), period)?;
                flows.push((name, ping, SteadyStream::start_every(period, from, to, at)?));
            }
        }
        Ok(Self { flows, _pods: pods })
    }

    /// Stops the traffic. Fails if a packet was lost or a stream broke.
    pub(crate) fn stop(self) -> Result<String> {
        let (mut sent, mut echoed) = (0, 0);
        let mut lost = Vec::new();
        let flows = self.flows.len();
        for (name, ping, stream) in self.flows {
            let tally = ping.stop()?;
            sent += tally.sent;
            if !tally.lost.is_empty() {
                let (first, last) = (tally.lost.first(), tally.lost.last());
                lost.push(format!(
                    "{name}: {} of {} lost, between {first:?} and {last:?}",
                    tally.lost.len(),
                    tally.sent
                ));
            }
            match stream.stop() {
                Ok(count) => echoed += count,
                Err(error) => lost.push(format!("{name}: {error:#}")),
            }
        }
        ensure!(lost.is_empty(), "{}", lost.join("; "));
        Ok(format!("{sent} pings on {flows} paths, 0 lost; {echoed} words over TCP"))
    }
}
