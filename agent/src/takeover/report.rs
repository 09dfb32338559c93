//! What there is to take over on this node, and what is in the way.

use std::net::IpAddr;

use anyhow::Result;
use ipnet::IpNet;
use serde::Serialize;
use weft_proto::api::Stage;
use weft_proto::attachment::Alias;

use super::cni_survey::{find_network, find_unconfigured_network};
use super::survey::Plan;
use super::{UNSUPPORTED, examine, record};
use crate::nodes::uplink;
use weft_config::Config;

/// This node, as it is.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) stage: Stage,
    /// The other network's plugin, if there is one.
    pub(super) network: Option<String>,
    /// Pods that it still has.
    pub(super) pods: Vec<Alias>,
    /// The node's own addresses among those pods.
    pub(super) gateways: Vec<IpAddr>,
    /// What stands in the way.
    pub(super) obstacles: Vec<String>,
    /// What the takeover keeps, and what the operator still has to do.
    pub(super) notes: Vec<String>,
    /// The pod subnets that flannel has assigned to this node.
    pub(super) subnets: Vec<IpNet>,
}

pub(super) fn find(config: &Config) -> Result<Found> {
    let blocked = |obstacle: String| Plan { obstacles: vec![obstacle], ..Plan::default() };
    let (stage, plugin, plan) = if let Some(record) = record(config) {
        let (plan, subnets) = (record.survey(config)?, record.predecessor().subnets);
        (Stage::Over, record.plugin, Plan { subnets, notes: record.notes, ..plan })
    } else if let Some((dir, network)) = find_network(config) {
        let plan = match network.supported() {
            Some((kind, name)) => examine(config, (dir, &network), kind, name)?,
            None => blocked(UNSUPPORTED.to_owned()),
        };
        (Stage::Before, network.plugin, plan)
    } else if let Some((plugin, obstacle)) = find_unconfigured_network(config)? {
        (Stage::Before, plugin.to_owned(), blocked(obstacle))
    } else {
        return Ok(Found::default());
    };
    let Plan { pods, obstacles, notes, subnets, gateways, .. } = plan;
    let pods = pods.into_iter().map(|pod| pod.alias).collect();
    let gateways = gateways.iter().map(IpNet::addr).collect();
    Ok(Found { stage, network: Some(plugin), pods, gateways, obstacles, notes, subnets })
}

/// Like [`find`], but also lists the pods that weft has taken over.
pub(super) fn find_with_adopted(config: &Config) -> Result<Found> {
    let mut found = find(config)?;
    if found.stage != Stage::Before {
        let attached = weft_dataplane::attached()?;
        found.pods.extend(attached.into_iter().filter(|pod| pod.origin.is_some()));
    }
    Ok(found)
}

/// `namespace/name`, or its container.
pub(super) fn name_of(pod: &Alias) -> String {
    pod.pod.clone().unwrap_or_else(|| pod.key.to_string())
}

/// What `agent takeover` says.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    /// The other network's plugin, if there is one.
    network: Option<String>,
    /// `namespace/name` and addresses of the pods that would be weft's.
    pods: Vec<String>,
    /// What stands in the way.
    pub(crate) obstacles: Vec<String>,
    /// What the takeover keeps, and what the operator still has to do.
    notes: Vec<String>,
}

impl std::fmt::Display for Report {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Some(network) = &self.network else {
            return f.write_str("no other network has pods here: there is nothing to take over\n");
        };
        writeln!(
            f,
            "{network} is this node's network; weft would take over {} pods:",
            self.pods.len()
        )?;
        self.pods.iter().try_for_each(|pod| writeln!(f, "  {pod}"))?;
        self.notes.iter().try_for_each(|note| writeln!(f, "note: {note}"))?;
        self.obstacles.iter().try_for_each(|why| writeln!(f, "in the way: {why}"))
    }
}

/// What would happen on this node.
pub(crate) fn report(config: &Config) -> Result<Report> {
    // The daemon does this at startup, but this report runs without it.
    let mut config = config.clone();
    let no_uplink = uplink::apply(&mut config).err();
    let Found { network, pods, mut obstacles, notes, .. } = find(&config)?;
    obstacles.extend(no_uplink.map(|it| format!("{}; {}", it.message, it.hint)));
    let pods = pods.iter().map(|pod| {
        let addresses: Vec<String> = pod.addresses.iter().map(ToString::to_string).collect();
        format!("{} {}", name_of(pod), addresses.join(" "))
    });
    Ok(Report { pods: pods.collect(), obstacles, notes, network })
}
