//! `agent flows`: lists or follows the traffic flows of pods.

mod changes;
mod follow;
mod query;

use std::process::ExitCode;

use serde_json::json;
use weft_commands::{FlowsArgs, Output};
use weft_status::flows::render;

use crate::client::Client;
use crate::out::Printer;

pub(crate) fn flows(client: &Client, args: &FlowsArgs) -> anyhow::Result<ExitCode> {
    if args.follow {
        return follow::follow(client, args).map(|()| ExitCode::SUCCESS);
    }
    let flows = query::fetch(client, args)?;
    let text = match args.output.output {
        Output::Json => format!("{:#}", json!(flows)),
        Output::Text => render(&flows),
    };
    Printer::default().print_verdicts(&text)?;
    Ok(ExitCode::SUCCESS)
}
