//! Runs `kubectl exec`, and adds color and progress on a terminal.
//!
//! The plugin does not request a remote terminal, which would merge stderr into stdout and consume
//! the user's typeahead.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{ChildStdout, Command, Stdio};

use anyhow::Result;
use weft_commands::terminal::{color_verdicts, use_color};
use weft_commands::{Cmd, PolicyCmd, Ticker};

use crate::kubectl::{ChildGuard, spawn};

/// Shells report a process that a signal killed as this number plus the signal's.
const SIGNAL_EXIT_BASE: i32 = 128;
/// The exit code of a process that SIGPIPE killed.
pub(crate) const EXIT_BROKEN_PIPE: u8 = 141;

/// Runs `exec`, which runs `command` in a pod, and returns its exit code. If stdin is a new pipe, it
/// stays open until kubectl or the plugin exits.
pub(crate) fn run_to_end(mut exec: Command, command: Option<&Cmd>) -> Result<u8> {
    let mut progress = command.and_then(Cmd::progress_message).and_then(Ticker::start_on_terminal);
    let color = use_color() && command.is_some_and(prints_verdicts);
    if color || progress.is_some() && !command.is_some_and(Cmd::has_binary_output) {
        exec.stdout(Stdio::piped());
    }
    let mut child = ChildGuard(spawn(&mut exec)?);
    let _stdin = child.0.stdin.take();
    if let Some(output) = child.0.stdout.take() {
        match copy_lines(output, color, progress.take()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(EXIT_BROKEN_PIPE),
            other => other?,
        }
    }
    let status = child.0.wait()?;
    let code = status.code().unwrap_or(SIGNAL_EXIT_BASE + status.signal().unwrap_or_default());
    Ok(u8::try_from(code)?)
}

fn prints_verdicts(command: &Cmd) -> bool {
    match command {
        Cmd::Policy { ask } => !matches!(ask, PolicyCmd::Suggest { .. }),
        other => matches!(other, Cmd::Status { .. } | Cmd::Flows(_) | Cmd::Test(_) | Cmd::Trace(_)),
    }
}

/// Copies lines to stdout as they arrive. The first one ends the progress reports, because a pager
/// may be showing the output.
fn copy_lines(output: ChildStdout, color: bool, progress: Option<Ticker>) -> io::Result<()> {
    let (mut output, mut line) = (BufReader::new(output), Vec::new());
    output.fill_buf()?;
    drop(progress);
    while output.read_until(b'\n', &mut line)? > 0 {
        if color {
            line = color_verdicts(&String::from_utf8_lossy(&line)).into_bytes();
        }
        io::stdout().write_all(&line)?;
        line.clear();
    }
    io::stdout().flush()
}
