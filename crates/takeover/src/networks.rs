//! The CNI plugins that weft can migrate from, and how they differ.

use std::net::IpAddr;

use anyhow::Result;
use ipnet::IpNet;
use serde_json::Value;
use weft_config::Config;
use weft_dataplane::takeover::{Layout, Predecessor, Wiring, read_pod_macs};
use weft_proto::attachment::{Alias, AttachmentKey};
use weft_proto::names::host_ifname;

use crate::cache::CachedAttachment;
use crate::plan::{NetworkKind, Plan};
use crate::{TakeoverRecord, flannel, host_local, weave};

impl NetworkKind {
    /// Identifies the previous CNI plugin by the `type` in its network configuration.
    pub(crate) fn from_plugin(plugin: &str) -> Option<Self> {
        match plugin {
            "flannel" => Some(Self::Flannel),
            "calico" => Some(Self::Canal),
            weave::PLUGIN => Some(Self::Weave),
            _ => None,
        }
    }

    /// Returns the pods' bridge according to the plugin's configuration, or an empty string if they
    /// are routed. Returns `None` for a nonstandard setup.
    pub(crate) fn bridge(self, plugin: &Value) -> Option<String> {
        let (configured, default) = match self {
            Self::Flannel => (&plugin["delegate"]["bridge"], "cni0"),
            Self::Canal => return (plugin["ipam"]["type"] == "host-local").then(String::new),
            Self::Weave if plugin["ipam"]["type"].is_string() => return None,
            Self::Weave => (&plugin["bridge"], "weave"),
        };
        Some(configured.as_str().unwrap_or(default).to_owned())
    }

    pub(crate) fn predecessor(self, bridge: &str, gateways: &[IpNet]) -> Predecessor {
        let subnets = gateways.iter().map(IpNet::trunc).collect();
        let (wiring, tunnels, subnets) = match self {
            Self::Flannel => (Wiring::Bridge(bridge.to_owned()), flannel::TUNNEL_PREFIX, subnets),
            Self::Canal => (Wiring::Routed("cali".to_owned()), flannel::TUNNEL_PREFIX, subnets),
            Self::Weave => {
                (Wiring::SharedBridge(bridge.to_owned()), weave::TUNNEL_PREFIX, Vec::new())
            }
        };
        Predecessor { wiring, tunnel_prefix: tunnels.to_owned(), subnets }
    }

    /// Reads the previous CNI plugin's interface layout on this node, or as much of it as is known
    /// before the first pod.
    pub(crate) fn read_layout(self, bridge: &str) -> Result<Layout> {
        let predecessor = self.predecessor(bridge, &[]);
        let mut layout = predecessor.read_layout()?;
        if layout.gateways.is_empty() && self != Self::Weave {
            layout.gateways = predecessor.gateways_from_tunnels()?;
        }
        Ok(layout)
    }

    /// Fills in the host-side veth and the MAC address of each pod, and drops pods without an
    /// interface.
    pub(crate) fn resolve_interfaces(
        self,
        pods: &mut Vec<CachedAttachment>,
        layout: &Layout,
    ) -> Result<()> {
        let macs = read_pod_macs(&layout.devices)?;
        pods.retain_mut(|pod| {
            if self == Self::Weave {
                pod.host_ifname = weave::host_veth_name(&pod.key);
            }
            // The veth already has weft's name if an earlier run was interrupted right after
            // renaming it.
            let weft_name = host_ifname(&pod.key.container_id, &pod.key.ifname);
            let found = macs.get(&pod.host_ifname).or_else(|| macs.get(&weft_name));
            pod.mac = found.copied().unwrap_or_default();
            found.is_some()
        });
        Ok(())
    }

    /// Adds this node's share of the pod CIDR and any further obstacles to the migration plan.
    pub(crate) fn examine(self, config: &Config, plan: &mut Plan) -> Result<()> {
        match self {
            Self::Flannel | Self::Canal => flannel::examine(self, config, plan),
            Self::Weave => {
                weave::examine(config, plan);
                Ok(())
            }
        }
    }

    /// Prevents the old network from allocating the addresses that weft is about to use.
    pub(crate) fn reserve(self, gateway: IpNet, parts: &[IpNet]) -> Result<()> {
        match self {
            Self::Flannel | Self::Canal => Ok(()),
            Self::Weave => weave::reserve(gateway, parts),
        }
    }

    /// Returns true if the old network's agents hold this port on every node until they are
    /// removed.
    pub(crate) fn may_use_port(self, port: u16) -> bool {
        self == Self::Weave && weave::PORTS.contains(&port)
    }

    /// Returns true if the old network's agent responds on its local port. flannel has no such
    /// port; it reveals itself by recreating its interfaces.
    pub(crate) fn is_agent_running(self, config: &Config) -> bool {
        match self {
            Self::Flannel => false,
            Self::Canal => flannel::is_felix_running(),
            Self::Weave => weave::is_agent_running(config),
        }
    }

    /// Returns the pods that the old network is attaching right now.
    pub(crate) fn pending_attachments(
        self,
        config: &Config,
        record: &TakeoverRecord,
    ) -> Vec<(AttachmentKey, Vec<IpAddr>)> {
        match self {
            Self::Flannel | Self::Canal => host_local::pending(config, record),
            Self::Weave => weave::pending_attachments(&record.parts),
        }
    }

    /// Tells the old network's IPAM which pod has which address, before it allocates new ones.
    /// `pods` lists all running pods.
    pub(crate) fn hand_back(
        self,
        config: &Config,
        record: &TakeoverRecord,
        pods: &[Alias],
    ) -> Result<()> {
        match self {
            Self::Flannel | Self::Canal => host_local::hand_back(config, record, pods),
            Self::Weave => weave::hand_back(record.gateway, &record.parts, pods),
        }
    }
}
