//! The weft agent binary: the daemon and its command-line client.

use std::ffi::OsString;
use std::process::ExitCode;

use weft_cli::Hooks;

fn main() -> ExitCode {
    weft_host::build::set_commit(option_env!("WEFT_COMMIT"));
    let hooks = Hooks {
        daemon: weft_agent::run,
        cleanup: weft_agent::cleanup,
        preview_cleanup: weft_agent::preview_cleanup,
        lab,
    };
    weft_cli::run(std::env::args_os(), hooks)
}

fn lab(args: Vec<OsString>) -> anyhow::Result<ExitCode> {
    use clap::Parser;
    use weft_lab as lab;

    let name = OsString::from("agent lab");
    match lab::Cli::try_parse_from(std::iter::once(name).chain(args)) {
        Ok(cli) => lab::run(cli, weft_cli::read_objects),
        Err(error) => {
            error.print()?;
            Ok(ExitCode::from(if error.use_stderr() { 64 } else { 0 }))
        }
    }
}
