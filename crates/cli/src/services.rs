//! `agent services`: lists the Services that this node serves.

use std::process::ExitCode;

use weft_commands::{Output, ServicesArgs};
use weft_status::services::render;

use crate::client::{Client, url_encode};
use crate::out::Printer;

pub(crate) fn services(client: &Client, args: &ServicesArgs) -> anyhow::Result<ExitCode> {
    let filter = url_encode(args.service.as_deref().unwrap_or_default());
    let json = client.send_with_token("GET", &format!("/v1/services?name={filter}"), "")?;
    let text = match args.output.output {
        Output::Json => format!("{:#}", json.parse::<serde_json::Value>()?),
        Output::Text => render(&serde_json::from_str(&json)?),
    };
    Printer::default().print(&text)?;
    Ok(ExitCode::SUCCESS)
}
