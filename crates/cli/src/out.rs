//! The output format option, and output helpers that tolerate a closed pipe.

use std::io::{self, IsTerminal, Write};

use clap::{Args, ValueEnum};

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// JSON, for scripts
    Json,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct OutputArg {
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub(crate) output: Output,
}

/// Writes to stdout. If the reader has closed the pipe (`agent status | head -1`), the remaining
/// output is discarded without an error or a panic.
#[derive(Debug, Default)]
pub(crate) struct Printer {
    closed: bool,
}

impl Printer {
    /// Writes `text`, and adds a newline if it does not end with one.
    pub(crate) fn print(&mut self, text: &str) -> io::Result<()> {
        if self.closed || text.is_empty() {
            return Ok(());
        }
        let end = if text.ends_with('\n') { "" } else { "\n" };
        let mut stdout = io::stdout().lock();
        let result = stdout
            .write_all(text.as_bytes())
            .and_then(|()| stdout.write_all(end.as_bytes()))
            .and_then(|()| stdout.flush());
        match result {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                self.closed = true;
                Ok(())
            }
            other => other,
        }
    }

    /// Returns true if the reader has closed the pipe.
    pub(crate) fn is_closed(&self) -> bool {
        self.closed
    }
}

/// Returns true if stdout is a terminal and color is not disabled by `NO_COLOR` or `TERM=dumb`.
pub(crate) fn use_color() -> bool {
    io::stdout().is_terminal()
        && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty())
        && std::env::var_os("TERM").is_none_or(|v| v != "dumb")
}

/// Writes one line to stderr. Errors are ignored, because there is nowhere left to report them.
pub(crate) fn print_stderr(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}
