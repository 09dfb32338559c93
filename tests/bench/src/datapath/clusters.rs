//! Three clusters with the same Services and the same exposed pod: `routed`, weft with its defaults,
//! and weft with every feature on.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result};
use serde_json::json;
use weft_lab::netns::Netns;
use weft_tests::ratios::{self, Ratio, Threshold};
use weft_tests::services::{endpoint, proxy_status, service, slice};
use weft_tests::{Cluster, WAIT_TIMEOUT, wait_until};

use super::setups::{self, Egress, Path, Setup};

pub(crate) const REFERENCE: &str = "routed";
/// The names of the two setups with weft.
const WEFT_SETUPS: [&str; 2] = ["default", "all on"];
/// Where a server runs: on the client's node, or on the other one.
pub(crate) const PLACEMENTS: [&str; 2] = ["one node", "two nodes"];

/// The settings of the setup "all on", besides the service proxy and the load balancer.
pub(super) const EVERY_FEATURE: [(&str, &str); 3] =
    [("FAST_PATH", "first-packet"), ("FLOW_HISTORY", "on"), ("MULTICAST", "all")];

pub(super) const OUTSIDE_IP: Ipv4Addr = Ipv4Addr::new(172, 31, 117, 1);
const LOAD_BALANCER_IP: Ipv4Addr = Ipv4Addr::new(172, 31, 117, 200);
/// By how much a ratio may be worse than the baseline.
const SLACK: f64 = 0.2;

pub(crate) fn cluster_ip(placement: usize) -> IpAddr {
    [10, 96, 0, 10 + placement as u8].into()
}

/// A setup whose servers are behind Services.
pub(crate) struct ServiceCluster {
    pub(crate) setup: Setup,
    /// For each of [`PLACEMENTS`], the path to the server's own address.
    pub(crate) to_pods: [Path; 2],
    /// The address at which the outside reaches the server on node 1.
    exposed_at: IpAddr,
}

impl ServiceCluster {
    /// Starts the [`WEFT_SETUPS`] and then the [`REFERENCE`]. Their Services have these TCP ports.
    pub(crate) fn start_all(ports: &[u16]) -> Result<[Self; 3]> {
        Ok([
            Self::with_dnat_rules(setups::weft(WEFT_SETUPS[0], true)?)?,
            Self::with_every_feature(ports)?,
            Self::with_dnat_rules(setups::routed(REFERENCE, Egress::Masqueraded)?)?,
        ])
    }

    fn new(setup: Setup, exposed_at: IpAddr) -> Result<Self> {
        let same_node = setup.same_node.clone().context("no pods on one node")?;
        Ok(Self { to_pods: [same_node, setup.cross_node.clone()], setup, exposed_at })
    }

    /// Adds a single DNAT rule, which costs less than the rules of any kube-proxy.
    fn with_dnat_rules(setup: Setup) -> Result<Self> {
        let node_ip = setup.cluster.node(1).plan.address;
        let this = Self::new(setup, node_ip)?;
        let [near, far] = this.to_pods.each_ref().map(|path| path.address);
        let targets =
            format!("{} : {near}, {} : {far}, {node_ip} : {near}", cluster_ip(0), cluster_ip(1));
        let table = format!(
            "table ip proxy {{ chain services {{ type nat hook prerouting priority dstnat; \
             meta l4proto tcp dnat to ip daddr map {{ {targets} }}; }}; }}"
        );
        this.setup.cluster.node(1).exec(&["nft", &table])?;
        Ok(this)
    }

    fn with_every_feature(ports: &[u16]) -> Result<Self> {
        let builder = Cluster::builder()
            .nodes(2)
            .kubernetes()
            .env("SERVICE_PROXY", "on")
            .env("LOAD_BALANCER_RANGE", &format!("{LOAD_BALANCER_IP}-{LOAD_BALANCER_IP}"));
        let cluster =
            EVERY_FEATURE.iter().fold(builder, |it, (name, value)| it.env(name, value)).start()?;
        let this =
            Self::new(setups::weft_on(WEFT_SETUPS[1], cluster, true)?, LOAD_BALANCER_IP.into())?;
        let (api, node) = (this.setup.cluster.api()?, this.setup.cluster.node(1));
        let port = |port| json!({"name": format!("p{port}"), "protocol": "TCP", "port": port});
        let port_list = json!(Vec::from_iter(ports.iter().map(port)));
        for (placement, path) in this.to_pods.iter().enumerate() {
            let name = format!("n{}", placement + 1);
            let mut spec = json!({"clusterIP": cluster_ip(placement), "ports": port_list});
            if placement == 0 {
                spec["type"] = json!("LoadBalancer");
                // Only the server's node announces the address.
                spec["externalTrafficPolicy"] = json!("Local");
            }
            api.put(&service(&name, &spec))?;
            api.put(&slice(&name, "IPv4", &port_list, &[endpoint(path.address, &name)]))?;
        }
        // The endpoints of the first Service count once for each traffic policy.
        wait_until("the Services", WAIT_TIMEOUT, || {
            Ok(proxy_status(node)?.endpoints == 3 * ports.len())
        })?;
        wait_until("the LoadBalancer IP", 2 * WAIT_TIMEOUT, || {
            this.outside()
                .exec(&["ping", "-c1", "-W1", &LOAD_BALANCER_IP.to_string()])
                .map(|_| true)
        })?;
        Ok(this)
    }

    fn outside(&self) -> Netns {
        self.setup.cluster.underlay()
    }

    pub(crate) fn to_service(&self, placement: usize) -> Path {
        Path { address: cluster_ip(placement), ..self.to_pods[placement].clone() }
    }

    /// Returns the masqueraded path from a pod to a host outside the cluster.
    pub(crate) fn to_outside(&self) -> Path {
        Path { to: self.outside(), address: OUTSIDE_IP.into(), ..self.to_pods[0].clone() }
    }

    /// Returns the path from that host to a pod, through an address of the pod's node.
    pub(crate) fn to_exposed_pod(&self) -> Path {
        Path { from: self.outside(), address: self.exposed_at, ..self.to_pods[0].clone() }
    }
}

/// Returns the speedup of `setup` in each round: the first of `figures` divided by the second.
/// `quotient` names the two in the result table.
pub(crate) fn speedup_ratio(
    setup: &str,
    what: &str,
    quotient: &str,
    figures: [&[f64]; 2],
    goal: f64,
) -> Ratio {
    let [dividends, divisors] = figures;
    Ratio {
        name: format!("{setup} {what}").replace([',', '\''], "").replace(' ', "_").to_lowercase(),
        what: format!("{what}: {quotient}"),
        rounds: dividends
            .iter()
            .zip(divisors)
            .map(|(dividend, divisor)| dividend / divisor)
            .collect(),
        threshold: Threshold::AtLeast(goal),
        slack: SLACK,
    }
}

/// Prints one line of results, and returns the speedups of the [`WEFT_SETUPS`]. `figures` has the
/// rounds of each cluster, in the order of [`ServiceCluster::start_all`].
pub(crate) fn report(
    what: &str,
    figures: &[Vec<f64>],
    speedup: fn(own: f64, reference: f64) -> f64,
    goals: [f64; 2],
) -> [Ratio; 2] {
    let reference = &figures[WEFT_SETUPS.len()];
    let ratios = [0, 1].map(|setup| Ratio {
        name: format!("{} {what}", WEFT_SETUPS[setup])
            .replace(',', "")
            .replace(' ', "_")
            .to_lowercase(),
        what: format!("{what}: {} / {REFERENCE}", WEFT_SETUPS[setup]),
        rounds: figures[setup]
            .iter()
            .zip(reference)
            .map(|(own, theirs)| speedup(*own, *theirs))
            .collect(),
        threshold: Threshold::AtLeast(goals[setup]),
        slack: SLACK,
    });
    print!("{what:<36}{:8.1}", ratios::median(reference));
    WEFT_SETUPS
        .iter()
        .zip(&ratios)
        .for_each(|(setup, ratio)| print!("   {setup} {:.2}", ratio.median()));
    println!();
    ratios
}
