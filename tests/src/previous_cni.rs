//! Sets up a cluster that starts out on another CNI plugin. See [`weft_lab::previous_cni`].

use std::net::IpAddr;

use anyhow::Result;
use weft_lab::netns::Netns;
pub use weft_lab::previous_cni::PreviousCni;
use weft_lab::topology::PodPlan;
use weft_lab::weaver::Weaver;

use crate::cluster::Cluster;

/// State of the previous CNI plugin in a test cluster.
#[derive(Debug)]
pub struct PreviousCniSetup {
    /// The plugin that is simulated.
    pub network: PreviousCni,
    /// Pods attached by that plugin.
    pub pods: Vec<OldPod>,
    /// That plugin's agents, if it has any.
    pub agents: Vec<Weaver>,
}

/// A pod attached by the previous CNI plugin.
#[derive(Debug)]
pub struct OldPod {
    /// Names.
    pub plan: PodPlan,
    /// One of the pod's addresses. With dual-stack, successive pods alternate between the two
    /// families.
    pub address: IpAddr,
}

impl OldPod {
    /// Returns the pod's network namespace.
    pub fn netns(&self) -> Netns {
        Netns::named(&self.plan.netns)
    }

    /// Returns the `ip` output for the pod's interface, addresses and routes, which a migration
    /// must not change.
    pub fn network_state(&self) -> Result<String> {
        let netns = self.netns();
        let link = netns.exec(&["ip", "-o", "link", "show", "dev", "eth0"])?;
        let addresses = netns.exec(&["ip", "-o", "addr", "show", "scope", "global"])?;
        let routes = netns.exec(&["ip", "route"])? + &netns.exec(&["ip", "-6", "route"])?;
        Ok(link + &addresses + &routes)
    }
}

/// Sets up the previous CNI plugin on all nodes, with `pods` pods each. The agents must not have
/// been started.
pub fn set_up(
    cluster: &mut Cluster,
    network: PreviousCni,
    pods: usize,
) -> Result<PreviousCniSetup> {
    let mut out = PreviousCniSetup { network, pods: Vec::new(), agents: Vec::new() };
    for plan in cluster.plan.nodes.clone() {
        let spec = cluster.node_mut(plan.number).spec_mut();
        spec.env.extend(network.agent_env(&spec.directory));
        let (directory, conf_dir) = (spec.directory.clone(), spec.conf_dir());
        out.agents.extend(network.set_up_node(&cluster.plan, &plan, &directory, &conf_dir)?);
        for last in 10..10 + pods {
            out.pods.push(add_pod(cluster, network, plan.number, last)?);
        }
    }
    Ok(out)
}

/// Attaches a pod as the previous CNI plugin would. With flannel, `last` is the host part of its
/// address.
pub fn add_pod(
    cluster: &Cluster,
    network: PreviousCni,
    number: usize,
    last: usize,
) -> Result<OldPod> {
    let node = cluster.node(number);
    let mut plan = node.sandbox()?;
    let address = network.attach(&node.plan, &node.spec().directory, &mut plan, last)?;
    Ok(OldPod { plan, address })
}
