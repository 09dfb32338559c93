//! `agent lab NODE ARGS...`: runs `agent` in the namespace and with the settings of a lab's node.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sched::{CloneFlags, setns};
use serde::{Deserialize, Serialize};
use weft_config::VARS;
use weft_host::files;

use crate::agents::AgentSpec;
use crate::cleanup;
use crate::netns::Netns;

/// The file in a node's directory. Only root can read it, because it has the cluster key.
const NODE_FILE: &str = "node.json";

#[derive(Serialize, Deserialize)]
struct SavedNode {
    exe: PathBuf,
    netns: String,
    variables: Vec<(String, String)>,
}

/// Saves what [`exec`] needs to know about a node.
pub(crate) fn save_node(spec: &AgentSpec) -> Result<()> {
    let netns = spec.netns.name().to_owned();
    let node = SavedNode { exe: spec.exe.clone(), netns, variables: spec.variables() };
    let path = spec.directory.join(NODE_FILE);
    files::replace(&path, &serde_json::to_vec(&node)?, files::PRIVATE_MODE)
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Replaces this process with `agent`. `words` are the node's name and the arguments.
pub(crate) fn exec(lab_name: Option<&str>, words: &[OsString]) -> Result<!> {
    let (name, arguments) = words.split_first().context("no node is named")?;
    let name = name.to_string_lossy();
    ensure!(
        name.strip_prefix('n').is_some_and(|number| number.parse::<usize>().is_ok()),
        "`{name}` is neither a node, such as n1, nor a command in `agent lab --help`"
    );
    // Without arguments, `agent` would run a second daemon.
    let first = arguments.first();
    let first =
        first.with_context(|| format!("name a command, as in `agent lab {name} status`"))?;
    let lab = cleanup::select_lab(lab_name)?;
    let path = lab.directory.join(&*name).join(NODE_FILE);
    let node: SavedNode = files::read_json(&path)
        .with_context(|| format!("cannot read {}", path.display()))?
        .with_context(|| format!("lab {} has no node {name}", lab.name))?;

    // `ui` must listen where the browser is. It reaches the agent through its Unix socket.
    if first != "ui" {
        setns(Netns::named(&node.netns).open()?, CloneFlags::CLONE_NEWNET)
            .with_context(|| format!("cannot enter network namespace {}", node.netns))?;
    }
    let mut command = Command::new(&node.exe);
    for var in VARS {
        for variable in std::iter::once(&var.name).chain(var.aliases) {
            command.env_remove(variable);
        }
    }
    let error = command.envs(node.variables).args(arguments).exec();
    Err(error).with_context(|| format!("cannot run {}", node.exe.display()))
}
