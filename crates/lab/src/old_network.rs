//! Networks that nodes can have before weft.

use std::fs;
use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};

use super::netns::Netns;
use super::topology::{NodePlan, PodPlan, Topology};
use super::weaver::Weaver;
use super::{flannel, weave};

/// Below a node's directory, as `CNI_CACHE_DIR`.
pub const CACHE: &str = "cni";

/// A network that weft can take over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OldNetwork {
    /// With VXLAN.
    Flannel,
    /// Weave Net, with its fast datapath.
    Weave,
}

impl OldNetwork {
    /// What people call it.
    pub fn title(self) -> &'static str {
        match self {
            Self::Flannel => "flannel",
            Self::Weave => "Weave Net",
        }
    }

    /// `IPALLOC_RANGE`.
    pub fn range(self) -> &'static str {
        match self {
            Self::Flannel => flannel::RANGE,
            Self::Weave => weave::RANGE,
        }
    }

    /// The file that it installs for container runtimes.
    pub fn configuration(self) -> &'static str {
        match self {
            Self::Flannel => "10-flannel.conflist",
            Self::Weave => "10-weave.conflist",
        }
    }

    /// Its pods are ports of it.
    pub fn bridge(self) -> &'static str {
        match self {
            Self::Flannel => "cni0",
            Self::Weave => "weave",
        }
    }

    /// Other variables that agents need to take it over.
    pub fn variables(self, directory: &Path) -> Vec<(String, String)> {
        let more: &[_] = match self {
            Self::Flannel => &[],
            Self::Weave => &weave::VARIABLES,
        };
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
        match self {
            Self::Flannel => flannel::wire(plan, node, directory, conf_dir).map(|()| None),
            Self::Weave => weave::wire(plan, node, directory, conf_dir).map(Some),
        }
    }

    /// Attaches a pod as its plugin does it. flannel's gets the address that ends with `last`.
    pub fn attach(
        self,
        node: &NodePlan,
        directory: &Path,
        plan: &mut PodPlan,
        last: usize,
    ) -> Result<IpAddr> {
        match self {
            Self::Flannel => flannel::attach(node, directory, plan, last),
            Self::Weave => weave::attach(node, directory, plan),
        }
    }

    /// Devices of pods that are still ports of its bridge.
    pub fn bridged(self, node: &Netns) -> Result<usize> {
        let ports = node.exec(&["ip", "-o", "link", "show", "master", self.bridge()])?;
        Ok(ports.lines().filter(|line| !line.contains("vethwe-bridge")).count())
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
