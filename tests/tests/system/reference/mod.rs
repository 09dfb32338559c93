//! Generates the reference of variables, commands and metrics from the code, and checks that the
//! pages are up to date.
//!
//! A page is written by hand, except between a line `<!-- generated: NAME -->` and the next line
//! `<!-- end -->`. If it defines a link `[NAME]: TARGET` for a variable or a command, the generated
//! entry gets that link.

mod commands;
mod metrics;
mod variables;

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use weft_tests::{Result, manifest};

/// `make reference` sets this variable, so that stale pages are rewritten.
pub(crate) const WRITE_VARIABLE: &str = "WEFT_WRITE_REFERENCE";
const BLOCK_START: &str = "<!-- generated: ";
const BLOCK_END: &str = "<!-- end -->";

/// The generated Markdown of one page, by the name in its marker.
type Blocks = BTreeMap<String, String>;

#[test]
fn the_generated_pages_are_up_to_date() -> Result {
    let updates = [
        ("docs/reference/variables.md", variables::generate as fn(&str) -> Result<Blocks>),
        ("docs/reference/commands.md", commands::generate),
        ("docs/reference/metrics.md", metrics::generate),
    ];
    for (path, generate) in updates {
        let page = manifest::read(path)?;
        let current = fill_blocks(&page, generate(&page)?).context(path)?;
        if current == page {
            continue;
        }
        let difference = current.lines().zip(page.lines()).find(|(new, old)| new != old);
        let (expected, _) = difference.unwrap_or_default();
        ensure!(
            std::env::var_os(WRITE_VARIABLE).is_some(),
            "{path} is stale: run `make reference`. First new line:\n{expected}"
        );
        std::fs::write(manifest::path(path), current)?;
    }
    Ok(())
}

/// Replaces the text between the markers. Fails unless there is exactly one marker for each block.
fn fill_blocks(page: &str, mut blocks: Blocks) -> Result<String> {
    let mut parts = page.split(BLOCK_START);
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once(" -->").context("a marker lacks its `-->`")?;
        let (_, after) =
            rest.split_once(BLOCK_END).with_context(|| format!("{name} has no end"))?;
        let block = blocks.remove(name).with_context(|| format!("nothing generates {name}"))?;
        filled.push_str(&format!("{BLOCK_START}{name} -->\n{}\n{BLOCK_END}{after}", block.trim()));
    }
    ensure!(blocks.is_empty(), "add a section with markers for {:?}", blocks.keys());
    Ok(filled)
}

/// Appends a row to the table of a block, which starts with `header`.
fn add_row(blocks: &mut Blocks, name: &str, header: &[&str], cells: &[String]) {
    let table = blocks.entry(name.to_owned()).or_insert_with(|| table_header(header));
    table.push_str(&table_row(cells));
}

fn table_header(titles: &[&str]) -> String {
    format!("| {} |\n{}|\n", titles.join(" | "), "|---".repeat(titles.len()))
}

fn table_row(cells: &[String]) -> String {
    let cells: Vec<_> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    format!("| {} |\n", cells.join(" | "))
}

/// Returns a link to the guide for `name`, with a leading space, if the page defines one.
fn guide_link(page: &str, name: &str) -> String {
    let is_defined = page.contains(&format!("\n[{name}]: "));
    if is_defined { format!(" See the [guide][{name}].") } else { String::new() }
}

/// Converts help text to Markdown. Flags, variables and words with wildcards or brackets become
/// code.
fn markdown(help: &str) -> String {
    let format_word = |word: &str| {
        let name = word.trim_start_matches('(').trim_end_matches([',', '.', ';', ':', ')']);
        let is_code = name.starts_with("--") || name.contains(['_', '*', '<', '[']);
        if is_code { word.replacen(name, &format!("`{name}`"), 1) } else { word.to_owned() }
    };
    let format_part = |(index, part): (usize, &str)| match index % 2 {
        0 => part.split(' ').map(format_word).collect::<Vec<_>>().join(" "),
        _ => part.to_owned(),
    };
    help.split('`').enumerate().map(format_part).collect::<Vec<_>>().join("`")
}

/// Converts help text to Markdown that ends like a sentence.
fn sentence(help: &str) -> String {
    format!("{}.", markdown(help.trim_end_matches('.')))
}

#[test]
fn only_the_text_between_markers_is_replaced() -> Result {
    let page = |text: &str| format!("a\n<!-- generated: x -->\n{text}\n<!-- end -->\nb\n");
    let blocks = |names: &[&str]| names.iter().map(|name| ((*name).into(), "new".into())).collect();
    assert_eq!(fill_blocks(&page("old"), blocks(&["x"]))?, page("new"));
    assert!(fill_blocks(&page("old"), blocks(&[])).is_err());
    assert!(fill_blocks(&page("old"), blocks(&["x", "y"])).is_err());
    Ok(())
}
