//! weft's custom resources. `deploy/crds.yaml` documents their fields.
//!
//! A watch delivers each `spec` as plain JSON, and `settings` parses it. One bad object therefore
//! cannot fail the list that contains it.

use std::fmt::Display;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use weft_bgp::Community;
use weft_config::AddressRange;
use weft_proto::cidr::Cidr;

use weft_kube::objects::{Labels, Object, Selector};
use weft_kube::ready_condition::ResourceCondition;

pub(crate) const API_VERSION: &str = "weft.io/v1alpha1";

pub(crate) type Resource = Object<serde_json::Value, ResourceStatus>;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ResourceStatus {
    /// For an EgressIP: the node that has each share of the ports. A free share is empty.
    pub port_shares: Vec<String>,
    /// Not stored, because a node writes conditions only after it has listed the objects.
    #[serde(skip_serializing)]
    pub conditions: Vec<ResourceCondition>,
    /// The node that keeps the Ready condition up to date. If it is empty, any node may.
    #[serde(skip_serializing)]
    pub reported_by: String,
}

/// Returns true if there is no selector, or if one of them matches.
pub(crate) fn matches_any(selectors: &[Selector], labels: &Labels) -> bool {
    selectors.is_empty() || selectors.iter().any(|it| it.matches(labels))
}

/// The spec of an AddressPool.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Pool {
    #[serde(deserialize_with = "parse_each")]
    pub addresses: Vec<AddressRange>,
    pub auto_assign: Option<bool>,
    #[serde(rename = "avoidBuggyIPs")]
    pub avoid_buggy_ips: Option<bool>,
    pub priority: Option<u32>,
    pub namespaces: Vec<String>,
    pub namespace_selectors: Vec<Selector>,
    pub service_selectors: Vec<Selector>,
    pub node_selectors: Vec<Selector>,
    pub announce: Option<Vec<Announcement>>,
    pub interfaces: Vec<String>,
    pub routers: Vec<String>,
    #[serde(deserialize_with = "parse_each")]
    pub communities: Vec<Community>,
    pub local_preference: Option<u32>,
    pub forwarding: Forwarding,
    #[serde(deserialize_with = "parse_each")]
    pub gateways: Vec<IpAddr>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
pub(crate) enum Announcement {
    Layer2,
    #[serde(rename = "BGP")]
    Bgp,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
pub(crate) enum Forwarding {
    #[default]
    Symmetric,
    Direct,
    Proxy,
}

impl Pool {
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.addresses.iter().any(|range| range.contains(address))
    }

    pub(crate) fn announces_by(&self, method: Announcement) -> bool {
        self.announce.as_ref().is_none_or(|all| all.contains(&method))
    }

    pub(crate) fn announces_to(&self, router: &String) -> bool {
        self.announces_by(Announcement::Bgp)
            && (self.routers.is_empty() || self.routers.contains(router))
    }

    pub(crate) fn admits_namespace(&self, name: &str, labels: &Labels) -> bool {
        self.namespaces.is_empty() && self.namespace_selectors.is_empty()
            || self.namespaces.iter().any(|it| it == name)
            || self.namespace_selectors.iter().any(|it| it.matches(labels))
    }

    /// Returns true if only some Services may use the pool.
    pub(crate) fn is_restricted(&self) -> bool {
        self.has_namespace_limits() || !self.service_selectors.is_empty()
    }

    /// Returns true if the administrator has chosen who may use the pool. Any user can set the labels
    /// of a Service, so a Service selector does not count.
    pub(crate) fn has_namespace_limits(&self) -> bool {
        !self.namespaces.is_empty() || !self.namespace_selectors.is_empty()
    }
}

/// The spec of a BGPRouter.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Router {
    pub address: IpAddr,
    pub port: Option<u16>,
    pub asn: u32,
    #[serde(rename = "localASN")]
    pub local_asn: u32,
    pub source_address: Option<IpAddr>,
    #[serde(rename = "localRouterID")]
    pub local_router_id: Option<Ipv4Addr>,
    pub password_key: Option<String>,
    pub hold_time_seconds: Option<u16>,
    pub graceful_restart_seconds: Option<u16>,
    pub bfd: Option<Bfd>,
    #[serde(default)]
    pub multihop: bool,
    #[serde(default, rename = "announcePodCIDRs")]
    pub announce_pod_cidrs: bool,
    #[serde(default)]
    pub node_selectors: Vec<Selector>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Bfd {
    pub interval_milliseconds: Option<u16>,
    pub multiplier: Option<u8>,
}

/// The spec of an EgressIP.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Egress {
    #[serde(deserialize_with = "parse_each")]
    pub addresses: Vec<IpAddr>,
    pub namespace_selector: Selector,
    #[serde(default)]
    pub pod_selector: Selector,
    #[serde(default, rename = "destinationCIDRs", deserialize_with = "parse_cidrs")]
    pub destination_cidrs: Vec<IpNet>,
    #[serde(default, rename = "excludedCIDRs", deserialize_with = "parse_cidrs")]
    pub excluded_cidrs: Vec<IpNet>,
    max_nodes: Option<usize>,
}

impl Egress {
    /// Returns the number of shares into which the ports are divided.
    pub(crate) fn max_nodes(&self) -> usize {
        self.max_nodes.unwrap_or(16)
    }
}

/// Maximum length of a list of addresses or communities.
const MAX_LIST_LEN: usize = 64;

fn parse_cidrs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    Ok(parse_each(deserializer)?.into_iter().map(|Cidr(net)| net).collect())
}

fn parse_each<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    if texts.len() > MAX_LIST_LEN {
        return Err(D::Error::custom(format!("a list has more than {MAX_LIST_LEN} items")));
    }
    texts
        .iter()
        .map(|text| {
            text.trim().parse().map_err(|why| D::Error::custom(format!("`{text:.80}`: {why}")))
        })
        .collect()
}
