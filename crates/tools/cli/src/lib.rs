//! The command line. Without a subcommand it runs the daemon; most subcommands call the running
//! agent's local HTTP API.

mod args;
mod client;
mod completion;
mod diagnose;
mod explain;
mod flows;
mod load_balancer;
mod log_level;
mod manifests;
mod networks;
mod out;
mod policy;
mod preflight;
mod recover;
mod remote;
mod running_config;
mod services;
mod takeover;
mod ui;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;

use nix::sys::signal::{SigSet, Signal};
use serde_json::json;
use weft_commands::terminal::format_help;
use weft_commands::{Cli, Cmd, EX_USAGE, FirewallCmd, PolicyCmd};
use weft_config::{Config, ConfigErrors, Env, Flags, LogFormat, ProcessEnv, VARS};
use weft_diagnose::report::LogWriter;
use weft_pods::cni::CleanupReport;
use weft_proto::settings::Takeover;

use client::Client;
pub use manifests::read_objects;
use out::{Output, Printer, print_stderr};

/// Entry points that the command line calls but does not implement.
#[derive(Clone, Copy)]
pub struct Hooks {
    /// Runs the daemon until it is stopped.
    pub daemon: fn(Config) -> anyhow::Result<()>,
    /// Removes everything that weft created on this machine. Called only if no agent is running.
    pub cleanup: fn(&Config) -> anyhow::Result<CleanupReport>,
    /// Lists what `cleanup` would remove, without changing anything.
    pub preview_cleanup: fn(&Config) -> anyhow::Result<CleanupReport>,
    /// Runs `agent lab` with the arguments that follow `lab`.
    pub lab: fn(Vec<OsString>) -> anyhow::Result<ExitCode>,
}

/// Runs a command line and returns its exit code. The first argument is the program name.
pub fn run(args: impl IntoIterator<Item = OsString>, hooks: Hooks) -> ExitCode {
    match args::parse(args) {
        Ok((cli, flags)) => dispatch(cli, &flags, &ProcessEnv, hooks),
        Err(error) => {
            // clap reports help as an error, but help goes to stdout and exits with success.
            let text = error.render();
            if error.use_stderr() {
                print_stderr(text.to_string().trim_end());
                ExitCode::from(EX_USAGE)
            } else {
                into_exit_code(
                    Printer::default().print(&format_help(&text)).map(|()| ExitCode::SUCCESS),
                )
            }
        }
    }
}

fn dispatch(cli: Cli, flags: &Flags, env: &dyn Env, hooks: Hooks) -> ExitCode {
    match cli.command {
        None if std::io::stdin().is_terminal() && is_unconfigured(env, flags) => {
            print_stderr(&args::command().render_help().to_string());
            print_stderr(
                "Nothing was started. To run the daemon with its default settings: agent run",
            );
            ExitCode::from(EX_USAGE)
        }
        None | Some(Cmd::Run) => daemon(env, flags, hooks),
        Some(Cmd::Explain { reason }) => into_exit_code(explain::explain(reason.as_deref())),
        Some(Cmd::Completion { shell }) => into_exit_code(completion::print_script(shell)),
        Some(Cmd::ImportMetallb(files)) => into_exit_code(load_balancer::import_metallb(files)),
        Some(Cmd::ApiVip(args)) => match Config::parse(env, flags) {
            Ok(config) => {
                init_log(&config);
                into_exit_code(load_balancer::api_vip(args))
            }
            Err(errors) => report_config_errors(&errors),
        },
        Some(Cmd::Firewall { action: FirewallCmd::Off }) => {
            match Config::parse_state_dir(env, flags) {
                Ok(state_dir) => into_exit_code(diagnose::firewall::turn_off(&state_dir)),
                Err(errors) => report_config_errors(&errors),
            }
        }
        Some(Cmd::Firewall { action: FirewallCmd::Restore }) => {
            match Config::parse_state_dir(env, flags) {
                Ok(state_dir) => into_exit_code(diagnose::firewall::restore(&state_dir)),
                Err(errors) => report_config_errors(&errors),
            }
        }
        Some(Cmd::Preflight(args)) => preflight::preflight(&args, env, flags),
        Some(Cmd::Lab { args }) => into_exit_code((hooks.lab)(args)),
        Some(Cmd::Version { output }) => into_exit_code(version(output.output)),
        Some(Cmd::Config { running: false, output }) => match Config::parse(env, flags) {
            Ok(config) => {
                into_exit_code(show_config(&running_config::report(&config), output.output))
            }
            Err(errors) => report_config_errors(&errors),
        },
        Some(Cmd::Takeover {
            nodes,
            all: false,
            check: false,
            undo,
            finish: finalize,
            output,
            ..
        }) if nodes.is_empty() => {
            if undo || finalize {
                print_stderr("agent: no nodes selected: name the nodes, or use --all");
                return ExitCode::from(EX_USAGE);
            }
            match Config::parse(env, flags) {
                Ok(mut config) => {
                    if let Some(running) = running_config::fetch(&config) {
                        running_config::adopt_discovered(&mut config, &running);
                    }
                    into_exit_code(report_takeover(&config, output.output))
                }
                Err(errors) => report_config_errors(&errors),
            }
        }
        Some(Cmd::Cleanup { stay, dry_run, output }) => match Config::parse(env, flags) {
            Ok(config) if dry_run => into_exit_code(preview_cleanup(&config, output.output, hooks)),
            Ok(config) => into_exit_code(cleanup(&config, output.output, stay, hooks)),
            Err(errors) => report_config_errors(&errors),
        },
        Some(command) => match Config::endpoint(env, flags) {
            Ok(endpoint) => out::with_progress(command.progress_message(), || {
                run_client_command(command, &Client::new(endpoint))
            }),
            Err(errors) => report_config_errors(&errors),
        },
    }
}

/// Returns true if nothing is configured. The user probably typed the program name to see what it
/// does, and starting the daemon would bootstrap a cluster.
fn is_unconfigured(env: &dyn Env, flags: &Flags) -> bool {
    // Shells commonly have these variables set for other reasons.
    let is_weft_var = |name: &&str| !matches!(*name, "HOSTNAME" | "RUST_LOG" | "KUBECONFIG");
    let mut names = VARS.iter().flat_map(|var| std::iter::once(&var.name).chain(var.aliases));
    flags.is_empty() && !names.any(|name| is_weft_var(name) && env.get(name).is_some())
}

fn run_client_command(command: Cmd, client: &Client) -> ExitCode {
    match command {
        Cmd::Status { all: true, watch, output, .. } => {
            into_exit_code(remote::cluster(client, watch, output.output))
        }
        Cmd::Status { part, watch, output, .. } => {
            into_exit_code(remote::status(client, part, watch, output.output))
        }
        Cmd::Report { archive, .. } if archive.is_archive() => diagnose::report(client, &archive),
        Cmd::Report { .. } => into_exit_code(remote::report(client)),
        Cmd::Test(args) => diagnose::test(client, &args),
        Cmd::Trace(args) => diagnose::trace(client, &args),
        Cmd::Capture(args) => diagnose::capture(client, &args),
        Cmd::Config { output, .. } => into_exit_code(remote::config(client, output.output)),
        Cmd::Ps { names, output } => into_exit_code(remote::ps(client, &names, output.output)),
        Cmd::LogLevel { level, duration, output } => {
            into_exit_code(log_level::raise(client, level, &duration, output.output))
        }
        Cmd::Services(args) => into_exit_code(services::services(client, &args)),
        Cmd::Flows(args) => into_exit_code(flows::flows(client, &args)),
        Cmd::Ui(args) => into_exit_code(ui::ui(client, &args)),
        Cmd::Policy { ask: PolicyCmd::Suggest { namespace, allow_incomplete } } => {
            into_exit_code(policy::suggest(client, &namespace, allow_incomplete))
        }
        Cmd::Policy { ask: PolicyCmd::Check(args) } => policy::check(client, &args),
        Cmd::Policy { ask: PolicyCmd::Explain(args) } => {
            into_exit_code(diagnose::explain_policy(client, &args))
        }
        Cmd::Rmpeer { names, force, dry_run, output } => {
            into_exit_code(remote::rmpeer(client, &names, force, dry_run, output.output))
        }
        Cmd::Connect { targets, replace, output } => {
            into_exit_code(remote::connect(client, &targets, replace, output.output))
        }
        Cmd::Forget { targets, output } => {
            into_exit_code(remote::forget(client, &targets, output.output))
        }
        Cmd::Firewall { action } => diagnose::firewall::run(client, &action),
        Cmd::Network { action } => into_exit_code(networks::run(client, action)),
        Cmd::Grow { range, dry_run, output } => {
            into_exit_code(remote::grow(client, &range, dry_run, output.output))
        }
        Cmd::Recover { yes, force, dry_run, output } => {
            into_exit_code(recover::recover(client, yes && !dry_run, force, output.output))
        }
        Cmd::Takeover { nodes, check, undo, finish: finalize, dry_run, output, .. } => {
            let (nodes, output) = (nodes.into_iter().collect(), output.output);
            let desired = match (undo, finalize) {
                (true, _) => Takeover::Undo,
                (_, true) => Takeover::Finish,
                _ => Takeover::On,
            };
            if check {
                into_exit_code(takeover::check(client, &nodes, output))
            } else if dry_run {
                into_exit_code(takeover::preview(client, &nodes, desired, output))
            } else {
                into_exit_code(takeover::run(client, &nodes, desired, output))
            }
        }
        // `dispatch` handles these commands, which need no running agent.
        Cmd::Run
        | Cmd::Explain { .. }
        | Cmd::Completion { .. }
        | Cmd::ApiVip(_)
        | Cmd::ImportMetallb(_)
        | Cmd::Cleanup { .. }
        | Cmd::Preflight(_)
        | Cmd::Version { .. }
        | Cmd::Lab { .. } => ExitCode::FAILURE,
    }
}

fn preview_cleanup(config: &Config, output: Output, hooks: Hooks) -> anyhow::Result<ExitCode> {
    let CleanupReport { removed, .. } = (hooks.preview_cleanup)(config)?;
    if weft_api::find_running_agent(config.http_addr, &config.run_dir).is_some() {
        print_stderr("note: an agent is running; stop it before the real cleanup");
    }
    let text: String = removed.iter().map(|item| format!("would remove {item}\n")).collect();
    let document = json!({ "dry_run": true, "would_remove": removed });
    remote::print_result(text + "nothing was changed (dry run)", &document, output)
}

fn cleanup(config: &Config, output: Output, stay: bool, hooks: Hooks) -> anyhow::Result<ExitCode> {
    if let Some(address) = weft_api::find_running_agent(config.http_addr, &config.run_dir) {
        anyhow::bail!(
            "an agent answers at {address}: stop it first, or it would recreate everything"
        );
    }
    let CleanupReport { removed, left } = (hooks.cleanup)(config)?;
    let text = match output {
        Output::Json => json!({ "removed": removed, "left": left }).to_string(),
        Output::Text if removed.is_empty() && left.is_empty() => "nothing to remove".to_owned(),
        Output::Text => {
            let removed = removed.iter().map(|item| format!("removed {item}\n"));
            removed.chain(left.iter().map(|item| format!("left: {item}\n"))).collect()
        }
    };
    Printer::default().print(&text)?;
    if stay {
        // As PID 1 of a container, the process receives only the signals that it explicitly waits
        // for.
        let mut stop = SigSet::empty();
        stop.add(Signal::SIGTERM);
        stop.add(Signal::SIGINT);
        stop.thread_block()?;
        stop.wait()?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints what a migration would do on this machine. The exit code is 1 if something blocks it.
fn report_takeover(config: &Config, output: Output) -> anyhow::Result<ExitCode> {
    let report = weft_takeover::report(config)?;
    let text = match output {
        Output::Json => serde_json::to_string_pretty(&report)?,
        Output::Text => report.to_string(),
    };
    Printer::default().print(&text)?;
    Ok(if report.obstacles.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn into_exit_code<E: Into<anyhow::Error>>(result: Result<ExitCode, E>) -> ExitCode {
    result.unwrap_or_else(|error| {
        print_stderr(&format!("agent: {:#}", error.into()));
        ExitCode::FAILURE
    })
}

fn report_config_errors(errors: &ConfigErrors) -> ExitCode {
    for error in &errors.0 {
        print_stderr(&format!("agent: {error}"));
    }
    ExitCode::from(EX_USAGE)
}

fn daemon(env: &dyn Env, flags: &Flags, hooks: Hooks) -> ExitCode {
    let config = match Config::parse(env, flags) {
        Ok(config) => config,
        Err(errors) => {
            // A typo in a variable must not leave the node open.
            if let Ok(state_dir) = Config::parse_state_dir(env, flags)
                && let Err(error) = weft_firewall::restore(&state_dir, None)
            {
                print_stderr(&format!("agent: cannot restore the node firewall: {error:#}"));
            }
            return report_config_errors(&errors);
        }
    };
    init_log(&config);
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    into_exit_code((hooks.daemon)(config).map(|()| ExitCode::SUCCESS))
}

fn init_log(config: &Config) {
    let is_json = config.log.format == LogFormat::Json;
    weft_host::logging::init(config.log.targets(), is_json, || LogWriter);
}

fn version(output: Output) -> std::io::Result<ExitCode> {
    let commit = weft_host::build::commit();
    let version = env!("CARGO_PKG_VERSION");
    let text = match output {
        Output::Text => format!("weft {version} ({})", commit.unwrap_or("not a release")),
        Output::Json => json!({ "name": "weft", "version": version, "commit": commit }).to_string(),
    };
    Printer::default().print(&text).map(|()| ExitCode::SUCCESS)
}

fn show_config(report: &serde_json::Value, output: Output) -> std::io::Result<ExitCode> {
    let text = match output {
        Output::Json => format!("{report:#}"),
        Output::Text => config_text(report),
    };
    Printer::default().print(&text).map(|()| ExitCode::SUCCESS)
}

/// Formats a configuration report. It takes the JSON report rather than a [`Config`], so that a
/// running agent's configuration is shown in the same way.
fn config_text(report: &serde_json::Value) -> String {
    let mut text = String::new();
    let empty = Vec::new();
    let values = report["values"].as_array().unwrap_or(&empty);
    let length = |value: &serde_json::Value| value["value"].as_str().unwrap_or_default().len();
    // Ignore long values, such as a list of peers, so that they do not push the other columns to
    // the right.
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
            (Some(why), _) => format!("  (ignored: {why})"),
            (_, Some(fingerprint)) => format!("  (fingerprint {fingerprint})"),
            _ => value["meaning"].as_str().map_or_default(|it| format!("  ({it})")),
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
#[path = "../../../core/api/src/tests/fake.rs"]
#[allow(dead_code, reason = "the API's own tests use the rest")]
mod fake;
#[cfg(test)]
mod tests;
