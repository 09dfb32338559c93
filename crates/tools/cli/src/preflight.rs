//! `agent preflight`: combines the settings to check, runs the checks, and prints their results.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use ipnet::IpNet;
use weft_commands::files::read_files;
use weft_commands::helm_values::HelmValues;
use weft_commands::{EX_USAGE, MAX_PREFLIGHT_NODES, PreflightArgs};
use weft_config::{Config, Env, Flags, VARS};
use weft_preflight::{Inputs, ProbeNeeds, Verdict};
use weft_proto::cidr::parse_cidr;

use crate::out::{Output, Printer, print_stderr, with_progress};
use crate::running_config;

const EXIT_UNKNOWN: u8 = 2;

/// An environment in which some variables have other values.
struct Overlay<'a> {
    base: &'a dyn Env,
    values: BTreeMap<String, String>,
}

impl Env for Overlay<'_> {
    fn get(&self, name: &str) -> Option<String> {
        self.values.get(name).cloned().or_else(|| self.base.get(name))
    }

    fn names(&self) -> Vec<String> {
        let inherited =
            self.base.names().into_iter().filter(|name| !self.values.contains_key(name));
        inherited.chain(self.values.keys().cloned()).collect()
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.base.read_file(path)
    }

    fn is_public(&self, path: &Path) -> bool {
        self.base.is_public(path)
    }

    fn hostname(&self) -> Option<String> {
        self.base.hostname()
    }
}

pub(crate) fn preflight(args: &PreflightArgs, env: &dyn Env, flags: &Flags) -> ExitCode {
    if let Some(seconds) = args.idle {
        std::thread::sleep(Duration::from_secs(seconds.into()));
        return ExitCode::SUCCESS;
    }
    let (result, error_code) = match read_inputs(args, env, flags) {
        Ok(inputs) => (run(args, inputs), EXIT_UNKNOWN),
        Err(error) => (Err(error), EX_USAGE),
    };
    result.unwrap_or_else(|error| {
        print_stderr(&format!("agent: {error:#}"));
        ExitCode::from(error_code)
    })
}

fn run(args: &PreflightArgs, inputs: Inputs) -> Result<ExitCode> {
    let mut printer = Printer::default();
    if args.print_probe_needs {
        let ProbeNeeds { address, has_new_port } = weft_preflight::probe_needs(inputs);
        let address = address.map_or_default(|address| address.to_string());
        printer.print(&format!("{has_new_port} {address}"))?;
        return Ok(ExitCode::SUCCESS);
    }
    let report = with_progress(Some("checking this node"), || weft_preflight::run(inputs))?;
    match args.output.output {
        Output::Json => printer.print(&serde_json::to_string_pretty(&report)?)?,
        Output::Text => printer.print_verdicts(&report.to_text(args.brief))?,
    }
    Ok(match report.verdict {
        Verdict::Ok | Verdict::Warning => ExitCode::SUCCESS,
        Verdict::Failed => ExitCode::FAILURE,
        Verdict::Unknown => ExitCode::from(EXIT_UNKNOWN),
    })
}

fn read_inputs(args: &PreflightArgs, env: &dyn Env, flags: &Flags) -> Result<Inputs> {
    let PreflightArgs { nodes, .. } = args;
    ensure!(
        nodes.len() <= MAX_PREFLIGHT_NODES,
        "--nodes takes at most {MAX_PREFLIGHT_NODES} nodes"
    );
    ensure!(
        nodes.iter().all(|node| node.address.is_ipv4() == nodes[0].address.is_ipv4()),
        "the addresses in --nodes must all be IPv4 or all be IPv6"
    );
    let helm = HelmValues::parse(&read_files(&args.values, false)?)?;
    let mut env = Overlay { base: env, values: helm.env.clone() };
    for (name, value) in helm.env {
        // An alias in the file must also override the running agent's value.
        if let Some(name) = canonical_name(&name).filter(|_| !value.is_empty()) {
            env.values.entry(name.to_owned()).or_insert(value);
        }
    }
    for (name, value) in &args.set {
        let name = canonical_name(name)
            .with_context(|| format!("--set: {name} is not a setting of weft"))?;
        env.values.insert(name.to_owned(), value.clone());
    }
    let mut config = parse(&env, flags)?;
    let (mut running, mut is_running_assumed) = (None, false);
    let mut ledger_cidrs = Vec::new();
    if weft_api::find_running_agent(config.http_addr, &config.run_dir).is_some() {
        let report = running_config::fetch(&config);
        is_running_assumed = report.is_none();
        if !is_running_assumed {
            ledger_cidrs = running_config::fetch_pod_cidrs(&config).unwrap_or_default();
        }
        let report = report.unwrap_or_default();
        let settings = running_config::explicit_values(&report);
        running = running_config::parse_alone(&settings, &config.node_name).ok();
        // The caller's environment lacks what systemd passes to the agent.
        let missing: Flags =
            settings.into_iter().filter(|(name, _)| env.get(name).is_none()).collect();
        env.values.extend(missing.into_iter().map(|(name, value)| (name.to_owned(), value)));
        config = parse(&env, flags)?;
        for config in running.iter_mut().chain([&mut config]) {
            running_config::adopt_discovered(config, &report);
        }
    }
    config.warnings.extend(helm.warnings);
    let policies =
        args.unenforced_policy.iter().map(|text| text.parse().map_err(anyhow::Error::msg));
    Ok(Inputs {
        config,
        running,
        is_running_assumed,
        nodes: nodes.iter().map(|node| (node.name.clone(), node.address)).collect(),
        timeout: Duration::from_secs(args.timeout.into()),
        cluster_cidrs: parse_cidrs(&args.cluster_cidr)?,
        node_pod_cidrs: parse_cidrs(&args.node_pod_cidr)?,
        ledger_cidrs,
        service_cidrs: parse_cidrs(&args.service_cidr)?,
        unenforced_policies: policies.collect::<Result<_>>()?,
    })
}

/// Returns the name of the setting that has this name or alias.
fn canonical_name(name: &str) -> Option<&'static str> {
    VARS.iter().find(|var| var.name == name || var.aliases.contains(&name)).map(|var| var.name)
}

fn parse(env: &dyn Env, flags: &Flags) -> Result<Config> {
    Config::parse(env, flags).map_err(|errors| {
        let lines: Vec<_> = errors.0.iter().map(ToString::to_string).collect();
        anyhow::anyhow!(lines.join("\nagent: "))
    })
}

fn parse_cidrs(texts: &[String]) -> Result<Vec<IpNet>> {
    let parse = |text: &String| parse_cidr(text).with_context(|| format!("`{text}` is not a CIDR"));
    texts.iter().map(parse).collect()
}
