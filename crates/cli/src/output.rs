//! The `--output` option.

use clap::Args;
use clap::ValueEnum;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Output {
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
