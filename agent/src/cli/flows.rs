//! `agent flows`: who talks to whom.

use std::process::ExitCode;

use clap::Args;
use weft_proto::api::flows::{Flows, MAX_FLOWS};

use super::args::{Output, OutputArg};
use super::client::{Client, encode};
use super::out::Out;
use crate::status::flows::render;

#[derive(Debug, Args)]
pub(super) struct FlowsArgs {
    /// Only flows of these pods: how NAME or NAMESPACE/NAME begins, or an address
    pod: Option<String>,
    /// Of all nodes, in clusters of up to 64
    #[arg(short, long)]
    all: bool,
    /// Of this node instead of the one that is asked
    #[arg(long, conflicts_with = "all")]
    node: Option<String>,
    /// Only what network policy has refused within ten minutes
    #[arg(long)]
    refused: bool,
    /// At most so many, up to 2000
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=MAX_FLOWS as u64))]
    limit: u64,
    #[command(flatten)]
    output: OutputArg,
}

pub(super) fn flows(client: &Client, args: &FlowsArgs) -> anyhow::Result<ExitCode> {
    let FlowsArgs { pod, all, node, refused, limit, output } = args;
    let [pod, node] = [pod, node].map(|text| encode(text.as_deref().unwrap_or_default()));
    let path = format!("/v1/flows?pod={pod}&node={node}&all={all}&refused={refused}&limit={limit}");
    let json = client.change("GET", &path, "")?;
    let text = match output.output {
        Output::Json => format!("{:#}", json.parse::<serde_json::Value>()?),
        Output::Text => render(&serde_json::from_str::<Flows>(&json)?),
    };
    Out::default().text(&text)?;
    Ok(ExitCode::SUCCESS)
}
