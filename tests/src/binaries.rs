//! Locates the binaries under test.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// Environment variable with the directory of the binaries. Overrides the search.
const BIN_DIR_VAR: &str = "WEFT_BIN_DIR";
/// Environment variable with the directory of an earlier version's binaries.
const PREVIOUS_BIN_DIR_VAR: &str = "WEFT_PREVIOUS_BIN_DIR";

/// Returns the path of the `agent` binary.
pub fn agent() -> Result<PathBuf> {
    find("agent")
}

/// Returns the path of the `weft` CNI plugin.
pub fn shim() -> Result<PathBuf> {
    find("weft")
}

/// Returns the path of the driver for Docker.
pub fn driver() -> Result<PathBuf> {
    find("weft-driver")
}

/// Returns the path of the kubectl plugin.
pub fn kubectl_plugin() -> Result<PathBuf> {
    find("kubectl-weft")
}

/// Returns the path of the server that runs in the pods of the end-to-end tests.
pub fn e2e_server() -> Result<PathBuf> {
    find("e2e-server")
}

/// Returns the directory that contains the agent and the plugin.
pub fn directory() -> Result<PathBuf> {
    Ok(agent()?.parent().map_or_default(Path::to_path_buf))
}

/// Returns the directory with the agent and plugin of an earlier version, which `make test-upgrade`
/// provides.
pub fn previous() -> Result<PathBuf> {
    let directory = std::env::var_os(PREVIOUS_BIN_DIR_VAR).map(PathBuf::from).with_context(|| {
        format!("{PREVIOUS_BIN_DIR_VAR} is not set, so there are no binaries of an earlier version: \
             run `make test-upgrade`")
    })?;
    for name in ["agent", "weft"] {
        let path = directory.join(name);
        if !path.is_file() {
            bail!("{PREVIOUS_BIN_DIR_VAR} is set, but {} does not exist", path.display());
        }
    }
    Ok(directory)
}

/// Returns the directory in which the setup scripts keep what they download.
pub fn cache() -> Result<PathBuf> {
    let in_home = || Some(Path::new(&std::env::var_os("HOME")?).join(".cache/weft"));
    let configured = std::env::var_os("WEFT_CACHE").map(PathBuf::from);
    configured.or_else(in_home).context("neither WEFT_CACHE nor HOME is set")
}

fn find(name: &str) -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os(BIN_DIR_VAR) {
        let path = PathBuf::from(directory).join(name);
        if path.is_file() {
            return Ok(path);
        }
        bail!("{BIN_DIR_VAR} is set, but {} does not exist", path.display());
    }
    // Test executables are somewhere below `target[/TRIPLE]/PROFILE`, which has the binaries.
    // `make build` puts all of them in the same directory.
    let current_exe = std::env::current_exe()?;
    let profile = current_exe
        .ancestors()
        .find(|path| path.ends_with("debug") || path.ends_with("release"))
        .or_else(|| current_exe.parent())
        .unwrap_or(&current_exe);
    let release = profile.with_file_name("release");
    for directory in [profile, release.as_path()] {
        let path = directory.join(name);
        if path.is_file() {
            return Ok(path);
        }
    }
    bail!(
        "cannot find `{name}` near {}: run `make build` first, or set {BIN_DIR_VAR}",
        profile.display()
    )
}
