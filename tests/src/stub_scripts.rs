//! Small scripts that replace system binaries in tests.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

/// Installs `text` as an executable script. A file cannot be executed while it is open for writing
/// (`ETXTBSY`), and any process that another test forks briefly inherits this process's
/// descriptors. The file is therefore written by a separate `install` process.
pub fn install(directory: &Path, name: &str, text: &str) -> Result<()> {
    let source = directory.join("text");
    fs::write(&source, text)?;
    let status = Command::new("install").arg(&source).arg(directory.join(name)).status()?;
    ensure!(status.success(), "install: {status}");
    Ok(())
}
