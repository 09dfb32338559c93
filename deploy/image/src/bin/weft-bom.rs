//! Prints the bill of materials and the third-party licenses of a release: `make release`.

use std::io::{Read, Write};
use std::process::ExitCode;

use anyhow::{Context, Result};
use serde_json::Value;
use weft_image::{bill_of_materials, notices, source_date};

const USAGE: &str = "\
usage: cargo metadata --locked --format-version 1 | weft-bom FILE [NAME=VERSION]...
       cargo metadata --locked --format-version 1 | weft-bom --licences

Prints a CycloneDX bill of materials with the crates in weft's binaries, and with the
other linked libraries given as NAME=VERSION. FILE is Cargo.lock.
With --licences, prints the licenses of these crates instead.
SOURCE_DATE_EPOCH sets the bill's timestamp (default: 1970).";

fn main() -> ExitCode {
    match run(&std::env::args().skip(1).collect::<Vec<_>>()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("weft-bom: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &[String]) -> Result<()> {
    let (lock, linked) = arguments.split_first().context(USAGE)?;
    if lock == "--licences" {
        write!(std::io::stdout(), "{}", notices(&metadata()?)?)?;
        return Ok(());
    }
    let lock = std::fs::read_to_string(lock).with_context(|| format!("cannot read {lock}"))?;
    let linked: Vec<(&str, &str)> = linked
        .iter()
        .map(|one| one.split_once('=').with_context(|| format!("{one}: no version\n{USAGE}")))
        .collect::<Result<_>>()?;
    let created = source_date(std::env::var("SOURCE_DATE_EPOCH").ok().as_deref())?;
    let bill = bill_of_materials(&metadata()?, &lock, &linked, created)?;
    writeln!(std::io::stdout(), "{bill:#}")?;
    Ok(())
}

fn metadata() -> Result<Value> {
    let mut text = String::new();
    std::io::stdin().read_to_string(&mut text)?;
    serde_json::from_str(&text).context("the input is not valid JSON")
}
