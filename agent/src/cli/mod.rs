//! The command line: the daemon without a command, and commands that talk to
//! the running agent over its local HTTP endpoint.

mod args;
mod client;
mod diagnose;
mod explain;
mod flows;
mod out;
mod recover;
mod remote;
mod running_config;
mod takeover;
mod ui;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;

use nix::sys::signal::{SigSet, Signal};
use serde_json::json;
use tracing_subscriber::fmt;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use weft_host::collections::CollectTree;
use weft_proto::settings::Takeover;

use crate::diagnose::report::LogWriter;
pub use args::Output;
use args::{Cli, Cmd, PolicyCmd};
use client::Client;
pub(crate) use explain::explanation;
use out::{Out, complain};
use weft_config::{Config, ConfigErrors, Env, Flags, LogFormat, ProcessEnv, VARS};

/// Exit code for a wrong command line or configuration (sysexits.h EX_USAGE).
const USAGE: u8 = 64;

/// What `agent cleanup` did.
#[derive(Debug, Default)]
pub struct Cleaned {
    /// What was removed, one item each.
    pub removed: Vec<String>,
    /// What is left, and the command that ends it.
    pub left: Vec<String>,
}

/// What the command line starts but does not do itself.
#[derive(Clone, Copy)]
pub struct Hooks {
    /// Runs the agent until it is told to stop.
    pub daemon: fn(Config) -> anyhow::Result<()>,
    /// Removes everything weft put on this machine; no agent runs.
    pub cleanup: fn(&Config) -> anyhow::Result<Cleaned>,
    /// `agent lab`, with the arguments after `lab`.
    pub lab: fn(Vec<OsString>) -> anyhow::Result<ExitCode>,
    /// The commit that the program was built from, where it is a release.
    pub commit: Option<&'static str>,
}

/// Runs a command line to its end. The first argument is the program's name.
pub fn run(args: impl IntoIterator<Item = OsString>, hooks: Hooks) -> ExitCode {
    match args::parse(args) {
        Ok((cli, flags)) => dispatch(cli, &flags, &ProcessEnv, hooks),
        Err(error) => {
            // Help goes to standard output and is no failure.
            let text = error.render().to_string();
            if error.use_stderr() {
                complain(text.trim_end());
                ExitCode::from(USAGE)
            } else {
                finish(Out::default().text(&text).map(|()| ExitCode::SUCCESS))
            }
        }
    }
}

fn dispatch(cli: Cli, flags: &Flags, env: &dyn Env, hooks: Hooks) -> ExitCode {
    match cli.command {
        None if std::io::stdin().is_terminal() && is_curious(env, flags) => {
            complain(&args::command().render_help().to_string());
            complain("Nothing was started. To run the daemon with its defaults: agent run");
            ExitCode::from(USAGE)
        }
        None | Some(Cmd::Run) => daemon(env, flags, hooks),
        Some(Cmd::Explain { reason }) => finish(explain::explain(reason.as_deref())),
        Some(Cmd::Lab { args }) => finish((hooks.lab)(args)),
        Some(Cmd::Version { output }) => finish(version(hooks.commit, output.output)),
        Some(Cmd::Config { running: false, output }) => match Config::parse(env, flags) {
            Ok(config) => finish(show_config(&running_config::report(&config), output.output)),
            Err(errors) => refuse(&errors),
        },
        Some(Cmd::Takeover { nodes, all: false, check: false, undo, finish: ends, output })
            if nodes.is_empty() =>
        {
            if undo || ends {
                complain("agent: which nodes? Name them, or say --all");
                return ExitCode::from(USAGE);
            }
            match Config::parse(env, flags) {
                Ok(mut config) => {
                    running_config::adopt_discovered(&mut config);
                    finish(report_takeover(&config, output.output))
                }
                Err(errors) => refuse(&errors),
            }
        }
        Some(Cmd::Cleanup { stay, output }) => match Config::parse(env, flags) {
            Ok(config) => finish(cleanup(&config, output.output, stay, hooks)),
            Err(errors) => refuse(&errors),
        },
        Some(command) => match Config::endpoint(env, flags) {
            Ok(endpoint) => ask(command, &Client::new(endpoint)),
            Err(errors) => refuse(&errors),
        },
    }
}

/// True for who typed the program's name to see what it does: a daemon would found a cluster.
fn is_curious(env: &dyn Env, flags: &Flags) -> bool {
    // The shell sets these by itself.
    let own = |name: &&str| !matches!(*name, "HOSTNAME" | "RUST_LOG" | "KUBECONFIG");
    let mut names = VARS.iter().flat_map(|var| std::iter::once(&var.name).chain(var.aliases));
    flags.is_empty() && !names.any(|name| own(name) && env.get(name).is_some())
}

fn ask(command: Cmd, client: &Client) -> ExitCode {
    match command {
        Cmd::Status { all: true, watch, output, .. } => {
            finish(remote::cluster(client, watch, output.output))
        }
        Cmd::Status { part, watch, output, .. } => {
            finish(remote::status(client, part, watch, output.output))
        }
        Cmd::Report { archive, .. } if archive.is_archive() => diagnose::report(client, &archive),
        Cmd::Report { .. } => finish(remote::report(client)),
        Cmd::Test(args) => diagnose::test(client, &args),
        Cmd::Trace(args) => diagnose::trace(client, &args),
        Cmd::Capture(args) => diagnose::capture(client, &args),
        Cmd::Config { output, .. } => finish(remote::config(client, output.output)),
        Cmd::Ps { names, output } => finish(remote::ps(client, &names, output.output)),
        Cmd::Flows(args) => finish(flows::flows(client, &args)),
        Cmd::Ui(args) => finish(ui::ui(client, &args)),
        Cmd::Policy { ask: PolicyCmd::Explain { from, to, port, output } } => {
            finish(remote::explain(client, &from, &to, &port, output.output))
        }
        Cmd::Rmpeer { names, force, output } => {
            finish(remote::rmpeer(client, &names, force, output.output))
        }
        Cmd::Connect { targets, replace, output } => {
            finish(remote::connect(client, &targets, replace, output.output))
        }
        Cmd::Forget { targets, output } => finish(remote::forget(client, &targets, output.output)),
        Cmd::Grow { range, output } => finish(remote::grow(client, &range, output.output)),
        Cmd::Recover { yes, force, output } => {
            finish(recover::recover(client, yes, force, output.output))
        }
        Cmd::Takeover { nodes, check, undo, finish: ends, output, .. } => {
            let (nodes, output) = (nodes.into_iter().collect_tree(), output.output);
            let wish = match (undo, ends) {
                (true, _) => Takeover::Undo,
                (_, true) => Takeover::Finish,
                _ => Takeover::On,
            };
            if check {
                finish(takeover::check(client, &nodes, output))
            } else {
                finish(takeover::go(client, &nodes, wish, output))
            }
        }
        // Handled before an agent is looked for.
        Cmd::Run
        | Cmd::Explain { .. }
        | Cmd::Cleanup { .. }
        | Cmd::Version { .. }
        | Cmd::Lab { .. } => ExitCode::FAILURE,
    }
}

fn cleanup(config: &Config, output: Output, stay: bool, hooks: Hooks) -> anyhow::Result<ExitCode> {
    if let Some(place) = crate::api::agent_at(config.http_addr, &config.run_dir) {
        anyhow::bail!("an agent answers at {place}: stop it first, it would put everything back");
    }
    let Cleaned { removed, left } = (hooks.cleanup)(config)?;
    let text = match output {
        Output::Json => json!({ "removed": removed, "left": left }).to_string(),
        Output::Text if removed.is_empty() && left.is_empty() => "nothing to remove".to_owned(),
        Output::Text => {
            let removed = removed.iter().map(|item| format!("removed {item}\n"));
            removed.chain(left.iter().map(|item| format!("left: {item}\n"))).collect()
        }
    };
    Out::default().text(&text)?;
    if stay {
        // As the first process of a container it gets only signals it waits for.
        let mut stop = SigSet::empty();
        stop.add(Signal::SIGTERM);
        stop.add(Signal::SIGINT);
        stop.thread_block()?;
        stop.wait()?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Exit code 1 if something is in the way.
fn report_takeover(config: &Config, output: Output) -> anyhow::Result<ExitCode> {
    let found = crate::takeover::report(config)?;
    let text = match output {
        Output::Json => serde_json::to_string_pretty(&found)?,
        Output::Text => found.to_string(),
    };
    Out::default().text(&text)?;
    Ok(if found.obstacles.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn finish<E: Into<anyhow::Error>>(result: Result<ExitCode, E>) -> ExitCode {
    result.unwrap_or_else(|error| {
        complain(&format!("agent: {:#}", error.into()));
        ExitCode::FAILURE
    })
}

fn refuse(errors: &ConfigErrors) -> ExitCode {
    for error in &errors.0 {
        complain(&format!("agent: {error}"));
    }
    ExitCode::from(USAGE)
}

fn daemon(env: &dyn Env, flags: &Flags, hooks: Hooks) -> ExitCode {
    let config = match Config::parse(env, flags) {
        Ok(config) => config,
        Err(errors) => return refuse(&errors),
    };
    init_log(&config);
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    finish((hooks.daemon)(config).map(|()| ExitCode::SUCCESS))
}

fn init_log(config: &Config) {
    let to = fmt::layer().with_writer(|| LogWriter).with_ansi(std::io::stderr().is_terminal());
    let filtered = tracing_subscriber::registry().with(config.log_targets());
    // A second subscriber in one process (the lab) is no reason to stop.
    let _ = match config.log_format {
        LogFormat::Text => filtered.with(to).try_init(),
        LogFormat::Json => filtered.with(to.json().flatten_event(true)).try_init(),
    };
}

fn version(commit: Option<&str>, output: Output) -> std::io::Result<ExitCode> {
    let version = env!("CARGO_PKG_VERSION");
    let text = match output {
        Output::Text => format!("weft {version} ({})", commit.unwrap_or("not a release")),
        Output::Json => json!({ "name": "weft", "version": version, "commit": commit }).to_string(),
    };
    Out::default().text(&text).map(|()| ExitCode::SUCCESS)
}

fn show_config(report: &serde_json::Value, output: Output) -> std::io::Result<ExitCode> {
    let text = match output {
        Output::Json => format!("{report:#}"),
        Output::Text => config_text(report),
    };
    Out::default().text(&text).map(|()| ExitCode::SUCCESS)
}

/// From the report and not from [`Config`], so that a running agent's is shown the same way.
fn config_text(report: &serde_json::Value) -> String {
    let mut text = String::new();
    let empty = Vec::new();
    let values = report["values"].as_array().unwrap_or(&empty);
    let length = |value: &serde_json::Value| value["value"].as_str().unwrap_or_default().len();
    // One long list of peers must not push everything else to the right.
    let width = values.iter().map(length).filter(|len| *len <= 48).max().unwrap_or(0);
    for value in values {
        let source = match &value["source"] {
            serde_json::Value::Object(map) => map
                .iter()
                .map(|(kind, name)| format!("{kind} {}", name.as_str().unwrap_or_default()))
                .collect(),
            other => other.as_str().unwrap_or_default().to_owned(),
        };
        let note = match (value["without_effect"].as_str(), value["fingerprint"].as_str()) {
            (Some(why), _) => format!("  (without effect: {why})"),
            (_, Some(named)) => format!("  (fingerprint {named})"),
            _ => String::new(),
        };
        text.push_str(&format!(
            "{:<26} {:<width$} {source}{note}\n",
            value["name"].as_str().unwrap_or_default(),
            value["value"].as_str().unwrap_or_default(),
        ));
    }
    for warning in report["warnings"].as_array().unwrap_or(&empty) {
        text.push_str(&format!("warning: {}\n", warning.as_str().unwrap_or_default()));
    }
    text
}

#[cfg(test)]
mod tests;
