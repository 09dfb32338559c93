//! Long-running child processes that are killed when the test ends.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use weft_lab::netns::Netns;

/// Number of log lines included in an error.
const LOG_TAIL_LINES: usize = 12;

/// A child process with a log file. It is killed on drop, or by the kernel when the thread that
/// spawned it exits.
#[derive(Debug)]
pub struct Process {
    name: String,
    log: PathBuf,
    child: Child,
}

impl Process {
    /// Starts `argv` in `netns` (the current namespace if `None`) and appends its output to `log`.
    pub fn start(
        netns: Option<&Netns>,
        log: &Path,
        argv: &[String],
        env: &[(&str, String)],
    ) -> Result<Self> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]);
        if let Some(netns) = netns {
            command.arg("nsenter").arg(format!("--net={}", netns.path().display()));
        }
        let output = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("cannot open {}", log.display()))?;
        let name = argv.first().cloned().unwrap_or_default();
        let child = command
            .args(argv)
            .env_clear()
            .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
            // For `tests/with-packages`.
            .env("WEFT_CACHE", crate::binaries::cache()?)
            .envs(env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .context("cannot run setpriv and nsenter: install util-linux")?;
        Ok(Self { name, log: log.to_path_buf(), child })
    }

    /// Returns the PID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Fails if the process has exited. The error includes the tail of its log.
    pub fn check(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            anyhow::bail!("{} exited: {status}\n{}", self.name, tail(&self.log));
        }
        Ok(())
    }

    /// Kills the process with SIGKILL and waits for it.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the last lines of a log.
pub fn tail(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().collect();
    let last: Vec<_> =
        lines.iter().skip(lines.len().saturating_sub(LOG_TAIL_LINES)).copied().collect();
    format!("{}:\n  {}", log.display(), last.join("\n  "))
}
