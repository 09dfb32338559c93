//! A cluster that begins with another network: see [`weft_lab::old_network`].

use std::net::IpAddr;

use anyhow::Result;
use weft_lab::netns::Netns;
pub use weft_lab::old_network::OldNetwork;
use weft_lab::topology::PodPlan;
use weft_lab::weaver::Weaver;

use crate::cluster::Cluster;

/// What it has of that network.
#[derive(Debug)]
pub struct Old {
    /// Which one.
    pub network: OldNetwork,
    /// Its pods.
    pub pods: Vec<OldPod>,
    /// Its agents, if it has such.
    pub agents: Vec<Weaver>,
}

/// A pod that its plugin has wired.
#[derive(Debug)]
pub struct OldPod {
    /// Names.
    pub plan: PodPlan,
    /// Its address; where pods have two, of each family in turn.
    pub address: IpAddr,
}

impl OldPod {
    /// Its namespace.
    pub fn netns(&self) -> Netns {
        Netns::named(&self.plan.netns)
    }

    /// `ip`'s words about its interface, addresses, and routes: nothing of it may change.
    pub fn inside(&self) -> Result<String> {
        let netns = self.netns();
        let link = netns.exec(&["ip", "-o", "link", "show", "dev", "eth0"])?;
        let addresses = netns.exec(&["ip", "-o", "addr", "show", "scope", "global"])?;
        let routes = netns.exec(&["ip", "route"])? + &netns.exec(&["ip", "-6", "route"])?;
        Ok(link + &addresses + &routes)
    }
}

/// Wires all nodes of a cluster whose agents have not started, with so many pods on each.
pub fn wire(cluster: &mut Cluster, network: OldNetwork, pods: usize) -> Result<Old> {
    let mut out = Old { network, pods: Vec::new(), agents: Vec::new() };
    for plan in cluster.plan.nodes.clone() {
        let spec = cluster.node_mut(plan.number).spec_mut();
        spec.env.extend(network.variables(&spec.directory));
        let (directory, conf_dir) = (spec.directory.clone(), spec.conf_dir());
        out.agents.extend(network.wire(&cluster.plan, &plan, &directory, &conf_dir)?);
        for last in 10..10 + pods {
            out.pods.push(add_pod(cluster, network, plan.number, last)?);
        }
    }
    Ok(out)
}

/// A pod as that network's plugin makes one; flannel's address ends with `last`.
pub fn add_pod(
    cluster: &Cluster,
    network: OldNetwork,
    number: usize,
    last: usize,
) -> Result<OldPod> {
    let node = cluster.node(number);
    let mut plan = node.sandbox()?;
    let address = network.attach(&node.plan, &node.spec().directory, &mut plan, last)?;
    Ok(OldPod { plan, address })
}
