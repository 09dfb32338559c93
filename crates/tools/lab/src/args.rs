//! The options of `agent lab`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use weft_proto::cidr::parse_cidr;
use weft_proto::names;

use super::previous_cni::PreviousCni;

/// The options that start or remove a lab.
#[derive(Debug, Clone, PartialEq, Eq, clap::Parser)]
#[allow(clippy::struct_excessive_bools, reason = "each is a command-line flag")]
pub struct Args {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub nodes: usize,
    /// Pods per node.
    #[arg(long, default_value_t = 2, value_name = "M")]
    pub pods: usize,
    /// Check that every pod can reach every other pod, tear down the lab, and exit with 0 or 1.
    #[arg(long)]
    pub check: bool,
    /// Leave the lab running; `agent lab --down` removes it.
    #[arg(long)]
    pub keep: bool,
    /// Remove the lab given by --name, or all labs started with --keep, and any leftovers of
    /// crashed labs.
    #[arg(long, conflicts_with_all = ["check", "keep"])]
    pub down: bool,
    /// Start with pods on this CNI plugin, then migrate them to weft while they exchange traffic.
    #[arg(long, value_name = "NETWORK", conflicts_with = "range")]
    pub takeover: Option<PreviousCni>,
    /// Cut off the node that owns a LoadBalancer IP, and check that TCP connections survive.
    #[arg(long, conflicts_with_all = ["down", "takeover"])]
    pub failover: bool,
    /// Run a sample shop with real traffic, and serve its map to this machine's browser.
    #[arg(long, conflicts_with_all = ["nodes", "pods", "keep", "down", "takeover", "failover", "range", "base"])]
    pub demo: bool,
    /// Port of the demo's web UI on 127.0.0.1, or 0 for any [default: 6780 if it is free].
    #[arg(long, requires = "demo", conflicts_with = "check")]
    pub port: Option<u16>,
    /// Pod CIDR (IPALLOC_RANGE).
    #[arg(long, default_value = names::DEFAULT_RANGE, value_name = "CIDR")]
    pub range: String,
    /// Name of the lab, used in all namespace names [default: the process ID]. With a command,
    /// the lab to use if several are running.
    #[arg(long)]
    pub name: Option<String>,
    /// Underlay network between the nodes, IPv4 or IPv6.
    #[arg(long, default_value = "172.31.117.0/24", value_name = "CIDR", value_parser = parse_cidr)]
    pub base: IpNet,
    /// Set an environment variable on all agents, such as ENCRYPTION=prefer. Can be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    pub set: Vec<String>,
    /// The agent binary [default: this binary].
    #[arg(long, value_name = "FILE")]
    pub agent: Option<PathBuf>,
    /// The CNI plugin binary [default: `weft` in the agent's directory].
    #[arg(long, value_name = "FILE")]
    pub shim: Option<PathBuf>,
    /// Keep the agents' logs in this directory.
    #[arg(long, value_name = "DIR")]
    pub log_dir: Option<PathBuf>,
}

impl Args {
    /// Returns the value for `IPALLOC_RANGE`.
    pub(crate) fn pod_cidr(&self) -> &str {
        self.takeover.map_or(self.range.as_str(), |network| network.range())
    }

    /// Returns `--name`, or the process ID by default.
    pub(crate) fn lab_name(&self) -> String {
        self.name.clone().unwrap_or_else(|| std::process::id().to_string())
    }

    /// Returns the paths of the agent and the CNI plugin. Fails if either does not exist.
    pub fn binaries(&self) -> Result<(PathBuf, PathBuf)> {
        let agent = match &self.agent {
            Some(path) => path.clone(),
            None => {
                std::env::current_exe().context("cannot determine the path of this executable")?
            }
        };
        let shim = match &self.shim {
            Some(path) => path.clone(),
            None => agent.parent().unwrap_or(Path::new(".")).join("weft"),
        };
        if !agent.is_file() {
            bail!("{} does not exist: pass the agent binary with --agent FILE", agent.display());
        }
        if !shim.is_file() {
            bail!(
                "the CNI plugin {} does not exist: releases ship it next to the agent, `make \
                 programs` builds both, and `cargo install` needs `weft-cni-shim` as an \
                 additional package; to use another path, pass --shim FILE",
                shim.display()
            );
        }
        // The paths must be absolute, because both binaries are run from other directories.
        Ok((std::path::absolute(agent)?, std::path::absolute(shim)?))
    }
}
