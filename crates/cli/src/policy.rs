//! `agent policy suggest` and `agent policy check`.

use std::io::Read;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use weft_host::text::{pluralize, sanitize};
use weft_proto::api::workloads::*;
use weft_status::{format_columns, format_duration};

use crate::client::{Client, url_encode};
use crate::out::{Output, Printer, print_stderr};

/// The exit code after an error, or if the history is too incomplete for a result.
const EXIT_UNKNOWN: u8 = 2;

pub(crate) fn suggest(
    client: &Client,
    namespace: &str,
    allow_incomplete: bool,
) -> Result<ExitCode> {
    let path = format!("/v1/policy/suggestion?namespace={}", url_encode(namespace));
    let PolicySuggestion { coverage, yaml } = client.get_json_with_token(&path)?;
    print_warnings(&coverage);
    // The output may be piped to `kubectl apply`, which ignores the exit code.
    ensure!(
        coverage.complete || allow_incomplete,
        "the flow history is incomplete, so these policies could deny connections that are in use; try again later, or pass --allow-incomplete"
    );
    print_stderr(&format!(
        "Based on {} of observation. Connections that did not occur in that time will be denied.",
        format_duration(coverage.observed_s)
    ));
    Printer::default().print(&yaml)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn check(client: &Client, file: Option<&Path>, output: Output) -> ExitCode {
    run_check(client, file, output)
        .unwrap_or_else(|error| {
            print_stderr(&format!("error: {}", sanitize(&format!("{error:#}"))));
            EXIT_UNKNOWN
        })
        .into()
}

fn run_check(client: &Client, file: Option<&Path>, output: Output) -> Result<u8> {
    let manifest =
        file.map(|it| read_manifest(it).with_context(|| format!("cannot read {}", it.display())));
    let request = serde_json::to_string(&PolicyCheckRequest { manifest: manifest.transpose()? })?;
    let result: PolicyCheck =
        serde_json::from_str(&client.send_with_token("POST", "/v1/policy/check", &request)?)?;
    let basis = format!(
        "{} in {} of observation",
        pluralize(result.checked, "flow"),
        format_duration(result.coverage.observed_s)
    );
    let (code, text) = if !result.denied.is_empty() {
        (
            1,
            format!(
                "{}\nDENIED: the policies would deny these flows. Checked {basis}.",
                render_denials(&result.denied)
            ),
        )
    } else if result.coverage.complete && result.checked > 0 {
        (0, format!("OK: the policies deny no flow that is allowed now. Checked {basis}."))
    } else {
        (
            EXIT_UNKNOWN,
            format!("UNKNOWN: no denial was found, but the data is incomplete. Checked {basis}."),
        )
    };
    print_warnings(&result.coverage);
    Printer::default().print_verdicts(&match output {
        Output::Json => serde_json::to_string_pretty(&result)?,
        Output::Text => text,
    })?;
    Ok(code)
}

fn read_manifest(path: &Path) -> Result<String> {
    let input: Box<dyn Read> = if path == Path::new("-") {
        Box::new(std::io::stdin())
    } else {
        Box::new(std::fs::File::open(path)?)
    };
    let mut bytes = Vec::new();
    input.take(MAX_POLICY_FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() <= MAX_POLICY_FILE_BYTES, "it has more than {MAX_POLICY_FILE_BYTES} bytes");
    let decoded = weft_config::text_encoding::decode(&bytes);
    ensure!(!decoded.malformed, "it is not valid {}", decoded.encoding);
    Ok(decoded.text)
}

fn render_denials(flows: &[DeniedFlow]) -> String {
    let header = ["FROM", "TO", "PORT", "LAST SEEN", "DENIED BY"].map(str::to_owned);
    let rows = flows.iter().map(|DeniedFlow { from, to, port, direction, rule, idle_s }| {
        [
            from,
            to,
            port,
            &format!("{} ago", format_duration(*idle_s)),
            &format!("{direction}: {rule}"),
        ]
        .map(|it| sanitize(it))
    });
    format_columns(&Vec::from_iter([header].into_iter().chain(rows)))
}

fn print_warnings(coverage: &Coverage) {
    coverage.warnings.iter().for_each(|it| print_stderr(&format!("warning: {}", sanitize(it))));
}
