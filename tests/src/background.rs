//! Runs a command in the background, optionally on a terminal, and waits for its output.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use anyhow::{Result, ensure};
use weft_testkit::TempDir;

use crate::wait::{WAIT_TIMEOUT, wait_until};

/// A running command, which is killed when this value is dropped.
pub struct Background {
    /// The process. Its stdin is an open pipe.
    pub child: Child,
    directory: TempDir,
}

impl Background {
    /// Starts a command, and collects its stdout and stderr together.
    pub fn start(command: &mut Command) -> Result<Self> {
        let directory = TempDir::new();
        let file = File::create(directory.join("output"))?;
        let child = command.stdin(Stdio::piped()).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Self { child, directory })
    }

    /// Starts a command on a new pseudoterminal that supports color.
    pub fn start_on_terminal(command: &Command) -> Result<Self> {
        let words = [command.get_program()].into_iter().chain(command.get_args());
        let line: String =
            words.map(|it| format!(" '{}'", it.to_string_lossy().replace('\'', r"'\''"))).collect();
        Self::start(
            Command::new("script")
                .args(["--quiet", "--return", "--command", &line, "/dev/null"])
                .envs([("SHELL", "/bin/sh"), ("TERM", "xterm"), ("NO_COLOR", "")])
                .envs(command.get_envs().filter_map(|(name, value)| Some((name, value?)))),
        )
    }

    /// Returns the output so far.
    pub fn output(&self) -> Result<String> {
        Ok(String::from_utf8_lossy(&fs::read(self.directory.join("output"))?).into_owned())
    }

    /// Waits until the output contains `text`.
    pub fn wait_for(&self, text: &str) -> Result<()> {
        wait_until(&format!("{text:?} in the output"), WAIT_TIMEOUT, || {
            let output = self.output()?;
            ensure!(output.contains(text), "{output:?}");
            Ok(true)
        })
        .map(drop)
    }

    /// Waits until the command exits. Returns its exit code and its output.
    pub fn finish(mut self) -> Result<(Option<i32>, String)> {
        wait_until("the command to exit", WAIT_TIMEOUT, || Ok(self.child.try_wait()?.is_some()))?;
        Ok((self.child.wait()?.code(), self.output()?))
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
