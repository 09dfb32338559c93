//! What there is to take over on this node, and what is in the way.

use anyhow::Result;
use serde::Serialize;
use weft_proto::api::Stage;
use weft_proto::attachment::Alias;

use super::survey::Network;
use super::{Record, UNSUPPORTED, examine, network, record};
use weft_config::Config;

/// This node, as it is.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) stage: Stage,
    /// The other network's plugin, if there is one.
    pub(super) network: Option<String>,
    /// Pods that it still has.
    pub(super) pods: Vec<Alias>,
    /// What stands in the way.
    pub(super) obstacles: Vec<String>,
}

pub(super) fn find(config: &Config) -> Result<Found> {
    let record = record(config);
    let stage = if record.is_some() { Stage::Over } else { Stage::Before };
    let taken = |record: Record| Network {
        file: record.file,
        name: record.name,
        plugin: record.plugin,
        bridge: Some(record.bridge),
    };
    let Some(network) = record.clone().map(taken).or_else(|| network(config)) else {
        return Ok(Found::default());
    };
    let Some((kind, name)) = network.supported() else {
        let obstacles = vec![UNSUPPORTED.to_owned()];
        return Ok(Found { stage, network: Some(network.plugin), pods: Vec::new(), obstacles });
    };
    let plan = match record {
        Some(record) => record.survey(config)?,
        None => examine(config, kind, name)?,
    };
    let pods = plan.pods.into_iter().map(|pod| pod.alias).collect();
    Ok(Found { stage, network: Some(network.plugin), pods, obstacles: plan.obstacles })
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
        self.obstacles.iter().try_for_each(|why| writeln!(f, "in the way: {why}"))
    }
}

/// What would happen on this node.
pub(crate) fn report(config: &Config) -> Result<Report> {
    let Found { network, pods, obstacles, .. } = find(config)?;
    let pods = pods.iter().map(|pod| {
        let addresses: Vec<String> = pod.addresses.iter().map(ToString::to_string).collect();
        format!("{} {}", name_of(pod), addresses.join(" "))
    });
    Ok(Report { pods: pods.collect(), obstacles, network })
}
