//! `agent flows`: lists the traffic flows of pods.

use std::process::ExitCode;

use clap::Args;
use weft_proto::api::flows::{Flows, MAX_FLOWS};
use weft_status::flows::render;

use crate::client::{Client, url_encode};
use crate::out::Printer;
use crate::out::{Output, OutputArg};

#[derive(Debug, Args)]
pub(crate) struct FlowsArgs {
    /// Show only the flows of matching pods or Services: a prefix of NAME or NAMESPACE/NAME, or an IP
    /// address
    pod: Option<String>,
    /// Show the flows of all nodes (in clusters of up to 64 nodes)
    #[arg(short, long)]
    all: bool,
    /// Show the flows of the named node instead of the local one
    #[arg(long, conflicts_with = "all")]
    node: Option<String>,
    /// Show only traffic that network policy denied in the last 10 minutes
    #[arg(long)]
    refused: bool,
    /// Maximum number of flows to show, up to 2000
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=MAX_FLOWS as u64))]
    limit: u64,
    #[command(flatten)]
    output: OutputArg,
}

pub(crate) fn flows(client: &Client, args: &FlowsArgs) -> anyhow::Result<ExitCode> {
    let FlowsArgs { pod, all, node, refused, limit, output } = args;
    let [pod, node] = [pod, node].map(|text| url_encode(text.as_deref().unwrap_or_default()));
    let path = format!("/v1/flows?pod={pod}&node={node}&all={all}&refused={refused}&limit={limit}");
    let json = client.send_with_token("GET", &path, "")?;
    let text = match output.output {
        Output::Json => format!("{:#}", json.parse::<serde_json::Value>()?),
        Output::Text => render(&serde_json::from_str::<Flows>(&json)?),
    };
    Printer::default().print(&text)?;
    Ok(ExitCode::SUCCESS)
}
