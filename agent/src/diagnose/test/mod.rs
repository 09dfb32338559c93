//! `agent test`, on each node, in three steps:
//!
//! 1. it opens a UDP port at its address in the pod network, and names a pod that answers;
//! 2. it sends probes to the ports of all others, and connects to their pods, to services and to DNS;
//! 3. it closes the port, and tells what has arrived there.
//!
//! What was sent is compared with what has arrived, so each direction of a path is judged by itself.

pub(super) mod dns;
pub(crate) mod judge;
pub(super) mod probes;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use weft_proto::Family;
use weft_proto::api::{Condition, Health, Reason};

use super::connect::{self, Outcome};
use crate::daemon::App;
pub(crate) use dns::query;
pub(super) use probes::Runs;

/// Most nodes in one test: each is told of all, in one frame.
pub(crate) const NODES: usize = 256;
/// Most addresses outside the pod network in one test, the API server's service aside.
pub(crate) const OUTSIDE: usize = 8;
/// "Discard": hardly a pod listens there, and its kernel answers with a reset.
pub(crate) const CLOSED_PORT: u16 = 9;
/// Pods that a node tries, to find one that answers.
const CANDIDATES: usize = 4;
/// For a pod of the same node.
const NEARBY: Duration = Duration::from_millis(300);

/// Conditions that explain why packets are lost, or where they go.
const ABOUT_PACKETS: &[Reason] = &[
    Reason::NoUnderlay,
    Reason::ForeignDevice,
    Reason::KernelRefused,
    Reason::KernelFight,
    Reason::RouteOverlap,
    Reason::ForwardDrop,
    Reason::ConntrackFull,
    Reason::NoEncryption,
    Reason::PeerUnencrypted,
    Reason::PeerAddressUnknown,
    Reason::DataPath,
    Reason::Detour,
    Reason::MtuDiffers,
    Reason::MtuTooLarge,
    Reason::ServiceSilent,
    Reason::KubeProxySilent,
];

/// A node that is ready for a test.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Station {
    /// Where it takes probes, one for each family.
    pub(crate) ports: Vec<SocketAddr>,
    pub(crate) mtu: u32,
    pub(crate) vxlan_port: u16,
    pub(crate) mesh_port: u16,
    /// The addresses of a pod that every node may reach, and that answers this one.
    pub(crate) pod: Vec<IpAddr>,
    /// Pods that were tried, if none of them answers.
    pub(crate) mute: Vec<IpAddr>,
    /// The service of the API server, as the kubelet tells it.
    pub(crate) service: Option<SocketAddr>,
    pub(crate) conditions: Vec<Condition>,
}

/// What every node is to send.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Plan {
    /// Names the test, and lets its probes in.
    pub(crate) run: u64,
    /// Ports for probes, with the MTU of their node.
    pub(crate) peers: Vec<(SocketAddr, u32)>,
    /// To connect to.
    pub(crate) tcp: Vec<SocketAddr>,
    /// DNS servers, to ask for `name`.
    pub(crate) dns: Vec<SocketAddr>,
    pub(crate) name: String,
}

/// Probes in one direction of one path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Count {
    pub(crate) small: u32,
    /// Of the full size.
    pub(crate) large: u32,
    /// Bytes of the largest, as an IP packet.
    pub(crate) largest: u32,
}

/// What a node has sent to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Path {
    pub(crate) to: IpAddr,
    pub(crate) sent: Count,
    /// The shortest round trip, in microseconds.
    pub(crate) rtt_us: Option<u32>,
    /// Why the kernel did not take a probe.
    pub(crate) error: Option<String>,
}

/// What came of a [`Plan`]; `tcp` and `dns` are in its order.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sent {
    pub(crate) paths: Vec<Path>,
    pub(crate) tcp: Vec<Outcome>,
    pub(crate) dns: Vec<Outcome>,
}

/// Probes that have arrived, by sender.
pub(crate) type Arrivals = Vec<(IpAddr, Count)>;

/// The first step.
pub(super) async fn begin(app: &App, run: u64) -> Result<Station, String> {
    let own = app.own_addresses();
    let of = |family| own.iter().copied().find(|ip| Family::of(*ip) == family);
    let own: Vec<IpAddr> = Family::ALL.into_iter().filter_map(of).collect();
    if own.is_empty() {
        return Err(
            "it has no address in the pod network yet: `agent status` there says why".into()
        );
    }
    let ports = app.health.diagnoses.tests.begin(run, &own)?;
    let mut status = app.build_status();
    // Packets between running pods can be fine on a node that starts no new pod.
    status.conditions.retain(|it| {
        ABOUT_PACKETS.contains(&it.reason)
            || it.health == Health::Broken
            || it.reason == Reason::AddressesLow
    });

    let judged = status.policy.iter().flat_map(|policy| &policy.pods);
    let closed = judged.filter(|pod| pod.ingress.isolated || pod.ingress.restricted);
    let closed: Vec<IpAddr> = closed.flat_map(|pod| pod.addresses.iter().copied()).collect();
    let mut pods = app.ipam.leases();
    pods.retain(|pod| {
        !pod.host_ifname.is_empty() && !pod.addresses.iter().any(|ip| closed.contains(ip))
    });
    // The oldest are the least likely to end during the test, or not to be wired yet.
    pods.sort_unstable_by_key(|pod| pod.since_ms);
    let pods: Vec<Vec<IpAddr>> = pods.into_iter().take(CANDIDATES).map(|p| p.addresses).collect();
    let firsts: Vec<IpAddr> = pods.iter().filter_map(|pod| pod.first().copied()).collect();
    let tries = firsts.iter().map(|ip| connect::tcp(&own, (*ip, CLOSED_PORT).into(), NEARBY));
    let answering = join_all(tries).await.iter().position(Outcome::is_reached);
    let answering = answering.and_then(|at| pods.iter().find(|pod| pod.contains(&firsts[at])));

    Ok(Station {
        ports,
        mtu: app.dataplane.mtu(),
        vxlan_port: app.config.vxlan_port,
        mesh_port: app.config.mesh_port,
        mute: if answering.is_some() { Vec::new() } else { firsts.clone() },
        pod: answering.cloned().unwrap_or_default(),
        service: crate::kubernetes::service_address(&app.config.kubernetes),
        conditions: status.conditions,
    })
}

/// The second step.
pub(super) async fn send(app: &App, plan: &Plan) -> Result<Sent, String> {
    let ledger = app.consensus.ledger();
    plan.check(|ip| ledger.ranges().iter().any(|range| range.contains(&ip)))?;
    let (run, own) = (app.health.diagnoses.tests.get(plan.run)?, app.own_addresses());
    let question = if plan.dns.is_empty() { Vec::new() } else { query(&plan.name)? };
    let (paths, tcp, dns) = tokio::join!(
        run.probe(&plan.peers, app.dataplane.mtu()),
        join_all(plan.tcp.iter().map(|to| connect::tcp(&own, *to, connect::PATIENCE))),
        join_all(plan.dns.iter().map(|server| dns::ask(&own, *server, &question))),
    );
    Ok(Sent { paths, tcp, dns })
}

impl Plan {
    /// Holds another node's plan to the limits. `inside`: is this address in the pod network?
    pub(super) fn check(&self, inside: impl Fn(IpAddr) -> bool) -> Result<(), String> {
        let targets = || self.tcp.iter().chain(&self.dns);
        let outside = self.tcp.iter().filter(|to| !inside(to.ip())).count() + self.dns.len();
        if outside > OUTSIDE + 1 || self.peers.len().max(self.tcp.len()) > 2 * NODES + OUTSIDE + 1 {
            return Err(format!("a test has at most {NODES} nodes and {OUTSIDE} other addresses"));
        }
        if let Some((stray, _)) = self.peers.iter().find(|(at, _)| !inside(at.ip())) {
            return Err(format!("{stray} is not in the pod network, as this node knows it"));
        }
        targets().find_map(|to| connect::forbidden(*to)).map_or(Ok(()), Err)
    }
}

#[cfg(test)]
mod tests {
    use weft_proto::frame::Message;
    use weft_proto::wire::v1::DiagnoseAsk;

    use super::*;
    use crate::diagnose::Request;

    #[test]
    fn the_largest_plan_fits_into_a_frame() {
        let longest = ["255.255.255.255:65535", "[fd00:1111:2222:3333:4444:5555:6666:7777]:65535"];
        let all = |count| longest.iter().cycle().take(count).map(|at| at.parse().unwrap());
        let plan = Plan {
            run: u64::MAX,
            peers: all(2 * NODES).map(|at| (at, 65535)).collect(),
            tcp: all(2 * NODES + OUTSIDE + 1).collect(),
            dns: all(OUTSIDE).collect(),
            name: "x".repeat(253),
        };
        let json = serde_json::to_vec(&Request::TestSend(plan)).unwrap();
        assert!(json.len() + 8 < DiagnoseAsk::LIMIT, "{}", json.len());
    }

    #[test]
    fn a_plan_beyond_the_limits_is_refused() {
        let check = |plan: Plan| plan.check(|ip| ip == IpAddr::from([10, 32, 0, 1]));
        let at = |text: &str| text.parse::<SocketAddr>().unwrap();
        let tcp = |to, count| Plan { tcp: vec![at(to); count], ..Plan::default() };
        assert_eq!(check(tcp("10.32.0.1:9", NODES)), Ok(()));
        assert!(check(tcp("10.32.0.1:9", 3 * NODES)).unwrap_err().contains("at most"));
        assert!(check(tcp("192.0.2.1:80", 10)).unwrap_err().contains("at most"));
        assert!(check(tcp("127.0.0.1:80", 1)).unwrap_err().contains("loopback"));
        let stray = Plan { peers: vec![(at("192.0.2.1:53"), 1450)], ..Plan::default() };
        assert!(check(stray).unwrap_err().contains("not in the pod network"));
    }
}
