//! Creates the files that tests execute.
//!
//! A file cannot be executed while it is open for writing (`ETXTBSY`). A process that another test
//! forks inherits this process's descriptors until it calls `exec`. A separate `install` process
//! therefore writes each executable.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use weft_testkit::TempDir;

/// Copies the file `from` to `to`, and makes the copy executable.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    let output = Command::new("install").arg("--no-target-directory").args([from, to]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// Creates an executable script at `path`.
pub fn write(path: &Path, script: &str) -> Result<()> {
    let scratch = TempDir::new();
    let source = scratch.join("script");
    fs::write(&source, script)?;
    copy(&source, path)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_new_executable_runs_while_other_threads_start_processes() {
        let create_and_run = || {
            let scratch = TempDir::new();
            let (program, script) = (scratch.join("true"), scratch.join("script"));
            for _ in 0..25 {
                copy(Path::new("/bin/true"), &program).unwrap();
                assert!(Command::new(&program).status().unwrap().success());
                write(&script, "#!/bin/sh\nexit 7\n").unwrap();
                assert_eq!(Command::new(&script).status().unwrap().code(), Some(7));
            }
        };
        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(create_and_run);
            }
        });
    }
}
