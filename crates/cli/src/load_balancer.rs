//! `agent api-vip` and `agent import-metallb`, which need no running agent.

use std::io::{IsTerminal, Read};
use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use weft_commands::ApiVipArgs;

use crate::out::{Printer, print_stderr};

const MAX_IMPORT_BYTES: u64 = 16 << 20;

pub(crate) fn api_vip(args: ApiVipArgs) -> Result<ExitCode> {
    weft_balancer::api_vip::run((args.address, args.port).into(), args.interface)
        .map(|()| ExitCode::SUCCESS)
}

pub(crate) fn import_metallb() -> Result<ExitCode> {
    let stdin = std::io::stdin().lock();
    ensure!(!stdin.is_terminal(), "pipe MetalLB's objects into this command; see --help");
    let input = serde_json::from_reader(stdin.take(MAX_IMPORT_BYTES))
        .context("the input is not the output of `kubectl get -o json`, or exceeds 16 MiB")?;
    let conversion = weft_balancer::metallb::convert(&input)?;
    conversion.notes.iter().for_each(|note| print_stderr(&format!("note: {note}")));
    Printer::default().print(&format!("{:#}", conversion.list))?;
    Ok(ExitCode::SUCCESS)
}
