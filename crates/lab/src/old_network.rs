//! Networks that nodes can have before weft.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};
use weft_proto::Family;

use super::flannel::{self, Flannel};
use super::netns::Netns;
use super::topology::{NodePlan, PodPlan, Topology};
use super::weave;
use super::weaver::Weaver;

/// Below a node's directory, as `CNI_CACHE_DIR`.
pub const CACHE: &str = "cni";

/// A network that weft can take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OldNetwork {
    /// With VXLAN.
    Flannel,
    /// The same, and pods have IPv6 as well.
    FlannelDualStack,
    /// flannel's tunnels with Calico's plugin, as in RKE2.
    Canal,
    /// Weave Net, with its fast datapath.
    Weave,
}

impl OldNetwork {
    /// What people call it.
    pub fn title(self) -> &'static str {
        match self {
            Self::Flannel | Self::FlannelDualStack => "flannel",
            Self::Canal => "Canal",
            Self::Weave => "Weave Net",
        }
    }

    /// `IPALLOC_RANGE`.
    pub fn range(self) -> &'static str {
        match self {
            Self::Flannel | Self::Canal => flannel::RANGE,
            Self::FlannelDualStack => flannel::RANGES,
            Self::Weave => weave::RANGE,
        }
    }

    /// The file that it installs for container runtimes.
    pub fn configuration(self) -> &'static str {
        match self {
            Self::Flannel | Self::FlannelDualStack => "10-flannel.conflist",
            Self::Canal => "10-canal.conflist",
            Self::Weave => "10-weave.conflist",
        }
    }

    fn flannel(self) -> Option<Flannel> {
        let families: &[Family] = match self {
            Self::Weave => return None,
            Self::FlannelDualStack => &Family::ALL,
            Self::Flannel | Self::Canal => &[Family::V4],
        };
        Some(Flannel { families, canal: self == Self::Canal })
    }

    /// Other variables that agents need to take it over.
    pub fn variables(self, directory: &Path) -> Vec<(String, String)> {
        let more: &[_] = if self == Self::Weave { &weave::VARIABLES } else { &[] };
        let more = more.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let cache = directory.join(CACHE).display().to_string();
        more.chain([("CNI_CACHE_DIR".to_owned(), cache)]).collect()
    }

    /// Wires a node to the others, and writes the network's configuration into `conf_dir`. What is returned
    /// stands for its agent, if it has one.
    pub fn wire(
        self,
        plan: &Topology,
        node: &NodePlan,
        directory: &Path,
        conf_dir: &Path,
    ) -> Result<Option<Weaver>> {
        fs::create_dir_all(conf_dir)?;
        fs::create_dir_all(directory.join(CACHE).join("results"))?;
        let file = conf_dir.join(self.configuration());
        match self.flannel() {
            Some(flannel) => flannel.wire(plan, node, &file).map(|()| None),
            None => weave::wire(plan, node, &file).map(Some),
        }
    }

    /// Attaches a pod as its plugin does it. flannel's gets addresses that end with `last`. Returns
    /// one of its addresses: where pods have two, of each family in turn.
    pub fn attach(
        self,
        node: &NodePlan,
        directory: &Path,
        plan: &mut PodPlan,
        last: usize,
    ) -> Result<IpAddr> {
        let Some(flannel) = self.flannel() else { return weave::attach(node, directory, plan) };
        let addresses = flannel.attach(node, directory, plan, last)?;
        Ok(addresses[last % addresses.len()])
    }

    /// How many pods of a node are wired as by its plugin.
    pub fn pods_left(self, node: &Netns) -> Result<usize> {
        let links = node.exec(&["ip", "-o", "link"])?;
        let sign = match self {
            Self::Flannel | Self::FlannelDualStack => " master cni0 ",
            Self::Canal => ": cali",
            Self::Weave => " master weave ",
        };
        let of_pod = |link: &&str| link.contains(sign) && !link.contains(": vethwe-bridge");
        Ok(links.lines().filter(of_pod).count())
    }
}

/// Writes what a container runtime keeps of a plugin's answer.
pub(super) fn remember(
    directory: &Path,
    plan: &PodPlan,
    network: &str,
    result: &Value,
) -> Result<()> {
    let cached = json!({
        "kind": "cniCacheV1", "containerId": plan.container_id, "ifName": "eth0",
        "networkName": network,
        "cniArgs": [
            ["K8S_POD_NAMESPACE", "default"], ["K8S_POD_NAME", plan.name],
            ["K8S_POD_UID", format!("uid-{}", plan.name)]
        ],
        "result": result
    });
    let file = format!("results/{network}-{}-eth0", plan.container_id);
    Ok(fs::write(directory.join(CACHE).join(file), cached.to_string())?)
}
