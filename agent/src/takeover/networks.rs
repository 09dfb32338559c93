//! The networks that weft can take over, and where they differ.

use std::net::IpAddr;

use anyhow::Result;
use ipnet::IpNet;
use serde_json::Value;
use weft_config::Config;
use weft_dataplane::takeover::{Layout, Predecessor, Wiring, macs_behind};
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::names::host_ifname;

use super::cache::Attached;
use super::survey::Plan;
use super::{Record, flannel, host_local, weave};

/// One of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Each node has a subnet of the pod network, and a bridge for it.
    Flannel,
    /// flannel's subnets and tunnels, with pods that Calico's plugin wires.
    Canal,
    /// One bridge, as it were, for all nodes, and an agent that carries packets between them. It goes on
    /// running until all nodes have changed over.
    Weave,
}

impl Kind {
    /// By the name of its plugin.
    pub(super) fn of(plugin: &str) -> Option<Self> {
        match plugin {
            "flannel" => Some(Self::Flannel),
            "calico" => Some(Self::Canal),
            weave::PLUGIN => Some(Self::Weave),
            _ => None,
        }
    }

    /// The bridge of its pods, by the plugin's configuration; empty where they have none. Nothing if it is
    /// not wired in the usual way.
    pub(super) fn bridge(self, plugin: &Value) -> Option<String> {
        let (named, usual) = match self {
            Self::Flannel => (&plugin["delegate"]["bridge"], "cni0"),
            Self::Canal => return (plugin["ipam"]["type"] == "host-local").then(String::new),
            Self::Weave if plugin["ipam"]["type"].is_string() => return None,
            Self::Weave => (&plugin["bridge"], "weave"),
        };
        Some(named.as_str().unwrap_or(usual).to_owned())
    }

    pub(super) fn predecessor(self, bridge: &str, gateways: &[IpNet]) -> Predecessor {
        let subnets = gateways.iter().map(IpNet::trunc).collect();
        let (wiring, tunnels, subnets) = match self {
            Self::Flannel => (Wiring::Bridge(bridge.to_owned()), flannel::TUNNELS, subnets),
            Self::Canal => (Wiring::Routed("cali".to_owned()), flannel::TUNNELS, subnets),
            Self::Weave => (Wiring::SharedBridge(bridge.to_owned()), weave::TUNNELS, Vec::new()),
        };
        Predecessor { wiring, tunnels: tunnels.to_owned(), subnets }
    }

    /// What it has on this node, or what is known before its first pod.
    pub(super) fn on_node(self, bridge: &str) -> Result<Layout> {
        let before = self.predecessor(bridge, &[]);
        let mut layout = before.find()?;
        if layout.gateways.is_empty() && self != Self::Weave {
            layout.gateways = before.gateways_by_tunnel()?;
        }
        Ok(layout)
    }

    /// Finds the devices of these pods and their MACs, and leaves out the pods that have none.
    pub(super) fn complete(self, pods: &mut Vec<Attached>, layout: &Layout) -> Result<()> {
        let macs = macs_behind(&layout.devices)?;
        pods.retain_mut(|pod| {
            if self == Self::Weave {
                pod.host_ifname = weave::device(&pod.key);
            }
            // The second, if an earlier life was cut off when it had just given that name.
            let ours = host_ifname(&pod.key.container_id, &pod.key.ifname);
            let found = macs.get(&pod.host_ifname).or_else(|| macs.get(&ours));
            pod.mac = found.copied().unwrap_or_default();
            found.is_some()
        });
        Ok(())
    }

    /// Finds what this node is to have of the pod network, and what else is in the way.
    pub(super) fn judge(self, config: &Config, plan: &mut Plan) -> Result<()> {
        match self {
            Self::Flannel | Self::Canal => flannel::judge(self, config, plan),
            Self::Weave => {
                weave::judge(config, plan);
                Ok(())
            }
        }
    }

    /// Makes sure that the old network does not give away what weft is about to.
    pub(super) fn reserve(self, gateway: IpNet, parts: &[IpNet]) -> Result<()> {
        match self {
            Self::Flannel | Self::Canal => Ok(()),
            Self::Weave => weave::reserve(gateway, parts),
        }
    }

    /// Its agents have this port on each node until they are removed.
    pub(super) fn may_have(self, port: u16) -> bool {
        self == Self::Weave && weave::PORTS.contains(&port)
    }

    /// Its agent is there, and does not say so by making its devices again.
    pub(super) fn answers(self, config: &Config) -> bool {
        match self {
            Self::Flannel => false,
            Self::Canal => flannel::felix_runs(),
            Self::Weave => weave::answers(config),
        }
    }

    /// Pods that the old network is attaching at this moment.
    pub(super) fn under_way(
        self,
        config: &Config,
        record: &Record,
    ) -> Vec<(AttachmentKey, Vec<IpAddr>)> {
        match self {
            Self::Flannel | Self::Canal => host_local::pending(config, record),
            Self::Weave => weave::under_way(&record.parts),
        }
    }

    /// Tells the old network who has which address, before it gives out others. `pods` are all that live.
    pub(super) fn hand_back(self, config: &Config, record: &Record, pods: &[Alias]) -> Result<()> {
        match self {
            Self::Flannel | Self::Canal => host_local::hand_back(config, record, pods),
            Self::Weave => weave::hand_back(record.gateway, &record.parts, pods),
        }
    }
}
