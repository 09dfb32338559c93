//! Small scripts in the place of programs of this machine.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

/// Makes a script of `text`. Nobody can run a file that is open for writing, and what is open here is
/// so for a moment in every process that another test starts. So another program writes it.
pub fn install(directory: &Path, name: &str, text: &str) -> Result<()> {
    let source = directory.join("text");
    fs::write(&source, text)?;
    let done = Command::new("install").arg(&source).arg(directory.join(name)).status()?;
    ensure!(done.success(), "install: {done}");
    Ok(())
}
