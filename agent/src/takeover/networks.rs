//! The networks that weft can take over, and where they differ.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::Result;
use ipnet::IpNet;
use serde_json::Value;
use weft_config::Config;
use weft_dataplane::takeover::{Bridge, Predecessor, part_by_tunnel};
use weft_proto::attachment::{Alias, AttachmentKey};

use super::cache::Attached;
use super::survey::Plan;
use super::weave;

/// One of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Each node has a part of the pod network, and a bridge for it.
    Flannel,
    /// One bridge, as it were, for all nodes, and an agent that carries packets between them. It goes on
    /// running until all nodes have changed over.
    Weave,
}

impl Kind {
    /// By the name of its plugin.
    pub(super) fn of(plugin: &str) -> Option<Self> {
        match plugin {
            "flannel" => Some(Self::Flannel),
            weave::PLUGIN => Some(Self::Weave),
            _ => None,
        }
    }

    /// The bridge of its pods, by the plugin's configuration. None if it is not wired in the usual way.
    pub(super) fn bridge(self, plugin: &Value) -> Option<String> {
        let (named, usual) = match self {
            Self::Flannel => (&plugin["delegate"]["bridge"], "cni0"),
            Self::Weave if plugin["ipam"]["type"].is_string() => return None,
            Self::Weave => (&plugin["bridge"], "weave"),
        };
        Some(named.as_str().unwrap_or(usual).to_owned())
    }

    pub(super) fn predecessor(self, bridge: &str, gateway: Option<IpNet>) -> Predecessor {
        let (tunnels, subnet_len) = match self {
            Self::Flannel => ("flannel", gateway.map(|net| net.prefix_len()).or(Some(0))),
            Self::Weave => (weave::TUNNELS, None),
        };
        Predecessor { bridge: bridge.to_owned(), tunnels: tunnels.to_owned(), subnet_len }
    }

    /// The bridge, or what is known before its first pod.
    pub(super) fn on_node(self, name: &str) -> Result<Bridge> {
        let before = self.predecessor(name, None);
        if let Some(bridge) = before.find()? {
            return Ok(bridge);
        }
        let addresses = match self {
            Self::Flannel => part_by_tunnel(&before.tunnels)?.into_iter().collect(),
            Self::Weave => Vec::new(),
        };
        Ok(Bridge { addresses, ports: BTreeSet::new() })
    }

    /// Adds what the runtime has not noted of the pods' interfaces.
    pub(super) fn complete(self, pods: &mut Vec<Attached>, bridge: &Bridge) -> Result<()> {
        match self {
            Self::Flannel => Ok(()),
            Self::Weave => weave::complete(pods, &bridge.ports),
        }
    }

    /// Finds what this node is to have of the pod network, if the gateway does not say it, and what else
    /// is in the way.
    pub(super) fn judge(self, config: &Config, plan: &mut Plan) {
        if self == Self::Weave {
            weave::judge(config, plan);
        }
    }

    /// Makes sure that the old network does not give away what weft is about to.
    pub(super) fn reserve(self, plan: &Plan) -> Result<()> {
        match self {
            Self::Flannel => Ok(()),
            Self::Weave => weave::reserve(plan),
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
            Self::Weave => weave::answers(config),
        }
    }

    /// Pods that the old network is attaching at this moment.
    pub(super) fn under_way(self, parts: &[IpNet]) -> Vec<(AttachmentKey, Vec<IpAddr>)> {
        match self {
            Self::Flannel => Vec::new(),
            Self::Weave => weave::under_way(parts),
        }
    }

    /// Tells the old network who has which address, before it gives out others.
    pub(super) fn hand_back(self, gateway: IpNet, parts: &[IpNet], pods: &[Alias]) -> Result<()> {
        match self {
            Self::Flannel => Ok(()),
            Self::Weave => weave::hand_back(gateway, parts, pods),
        }
    }
}
