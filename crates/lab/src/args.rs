//! Command line of `agent lab`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use ipnet::IpNet;
use weft_proto::names;

use super::old_network::OldNetwork;

/// A weft network of several nodes on this machine: nodes and pods are network
/// namespaces; agents, shim, packets are real.
#[derive(Debug, Clone, clap::Parser)]
#[command(name = "agent lab")]
#[allow(clippy::struct_excessive_bools, reason = "each is a switch of the command line")]
pub struct Args {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_name = "N")]
    pub nodes: usize,
    /// Pods per node.
    #[arg(long, default_value_t = 2, value_name = "M")]
    pub pods: usize,
    /// Judge whether every pod reaches every other, tear down, exit 0 or 1.
    #[arg(long)]
    pub check: bool,
    /// Leave the lab running; `agent lab --down` removes it.
    #[arg(long)]
    pub keep: bool,
    /// Remove the lab --name, or all that were kept, and what crashed labs left.
    #[arg(long, conflicts_with_all = ["check", "keep"])]
    pub down: bool,
    /// Begin with pods of this network, and let weft take them over while they talk to each other.
    #[arg(long, value_name = "NETWORK", conflicts_with = "range")]
    pub takeover: Option<OldNetwork>,
    /// Pod network (IPALLOC_RANGE).
    #[arg(long, default_value = names::DEFAULT_RANGE, value_name = "CIDR")]
    pub range: String,
    /// Name of the lab, part of all namespace names [default: the process id].
    #[arg(long)]
    pub name: Option<String>,
    /// Underlay network between the nodes, of IPv4 or IPv6.
    #[arg(long, default_value = "172.31.117.0/24", value_name = "CIDR")]
    pub base: IpNet,
    /// A variable of all agents, like ENCRYPTION=prefer; again for another one.
    #[arg(long, value_name = "NAME=VALUE")]
    pub set: Vec<String>,
    /// The agent [default: this program].
    #[arg(long, value_name = "FILE")]
    pub agent: Option<PathBuf>,
    /// The CNI plugin [default: `weft` beside the agent].
    #[arg(long, value_name = "FILE")]
    pub shim: Option<PathBuf>,
    /// Keep the agents' logs here.
    #[arg(long, value_name = "DIR")]
    pub log_dir: Option<PathBuf>,
}

impl Args {
    /// `IPALLOC_RANGE`.
    pub(crate) fn pod_network(&self) -> &str {
        self.takeover.map_or(self.range.as_str(), |network| network.range())
    }

    /// The name of the lab.
    pub(crate) fn lab_name(&self) -> String {
        self.name.clone().unwrap_or_else(|| std::process::id().to_string())
    }

    /// Agent and shim binaries, both there.
    pub fn binaries(&self) -> Result<(PathBuf, PathBuf)> {
        let agent = match &self.agent {
            Some(path) => path.clone(),
            None => std::env::current_exe().context("cannot find this program's own file")?,
        };
        let shim = match &self.shim {
            Some(path) => path.clone(),
            None => agent.parent().unwrap_or(Path::new(".")).join("weft"),
        };
        if !agent.is_file() {
            bail!("{} is not there: --agent FILE names the program of the agents", agent.display());
        }
        if !shim.is_file() {
            bail!(
                "the CNI plugin {} is not there: every release has it beside the agent, `make \
                 programs` builds both, and `cargo install` wants `weft-cni-shim` named as well; \
                 --shim FILE takes it from elsewhere",
                shim.display()
            );
        }
        // The shim and the agent are started from other directories.
        Ok((std::path::absolute(agent)?, std::path::absolute(shim)?))
    }
}
