//! The settings of the service proxy.

use ipnet::IpNet;
use weft_proto::Family;

use crate::shown::Shown;
use crate::value::destination_cidrs;

/// The value of `SERVICE_PROXY`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceProxyMode {
    /// Services are left to kube-proxy. If weft served them, it continues until kube-proxy is
    /// ready.
    Off,
    /// weft serves Services.
    On,
    /// weft removes its rules for Services without waiting for kube-proxy.
    ForceOff,
}

/// The value of `NODE_PORT_ADDRESSES`: the node's addresses on which NodePorts are open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodePortAddresses {
    /// The addresses that kube-proxy used on this node, or else the primary ones.
    Auto,
    /// The Node's primary address in each family.
    Primary,
    /// The addresses within these CIDRs.
    Cidrs(Vec<IpNet>),
}

impl NodePortAddresses {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "primary" => Ok(Self::Primary),
            "all" => Ok(Self::Cidrs(Family::ALL.map(Family::default_route).into())),
            _ => match destination_cidrs(text)? {
                cidrs if cidrs.is_empty() => Err("NodePorts need at least one address".to_owned()),
                cidrs => Ok(Self::Cidrs(cidrs)),
            },
        }
    }
}

impl Shown for ServiceProxyMode {}

impl Shown for NodePortAddresses {
    fn shown(&self, text: &str) -> String {
        match self {
            Self::Cidrs(cidrs) if text != "all" => cidrs.shown(text),
            _ => text.to_owned(),
        }
    }
}
