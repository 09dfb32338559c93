//! Switches containerd's CNI directories as k3s does: to its own while its flannel is enabled, and
//! to the default ones with `--flannel-backend=none`. Either change restarts containerd.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::node::KubeNode;
use crate::wait_until;

/// k3s's directory for CNI configuration files.
pub const CONF_DIR: &str = "/var/lib/rancher/k3s/agent/etc/cni/net.d";
/// k3s's directory for CNI plugins.
pub const BIN_DIR: &str = "/var/lib/rancher/k3s/data/cni";
/// Each default directory, with k3s's replacement.
const DIRECTORIES: [(&str, &str); 2] = [("/etc/cni/net.d", CONF_DIR), ("/opt/cni/bin", BIN_DIR)];
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Moves all CNI files into k3s's directories, and points containerd at them.
pub fn enable_flannel(node: &KubeNode) -> Result<()> {
    for (default, own) in DIRECTORIES {
        node.exec(&["sh", "-c", &format!("mkdir -p {own} && mv {default}/* {own}/")])?;
    }
    restart_containerd_with(node, DIRECTORIES)
}

/// Points containerd at the default directories.
pub fn disable_flannel(node: &KubeNode) -> Result<()> {
    restart_containerd_with(node, DIRECTORIES.map(|(default, own)| (own, default)))
}

fn restart_containerd_with(node: &KubeNode, replacements: [(&str, &str); 2]) -> Result<()> {
    let path = node.file("etc/containerd/config.toml");
    let mut config = fs::read_to_string(&path)?;
    for (from, to) in replacements {
        let (from, to) = (format!("\"{from}\""), format!("\"{to}\""));
        ensure!(config.contains(&from), "containerd's configuration lacks {from}");
        config = config.replace(&from, &to);
    }
    fs::write(&path, config)?;
    let old_pid = node.exec(&["pgrep", "-x", "containerd"])?;
    node.exec(&["pkill", "-x", "containerd"])?;
    wait_until("containerd to restart", RESTART_TIMEOUT, || {
        let is_new = node.exec(&["pgrep", "-x", "containerd"])? != old_pid;
        Ok(is_new && node.exec(&["ctr", "version"]).is_ok())
    })
    .map(drop)
}
