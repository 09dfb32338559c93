//! Compares `docs/design/packet-path.md` with the registry of stages and signals.

use weft_nftables::layout::{ChainKind, Stage, signals};
use weft_tests::{Result, manifest};

/// Returns the first `columns` cells of each row of the table under `heading`.
fn documented_rows(heading: &str, columns: usize) -> Result<Vec<Vec<String>>> {
    let page = manifest::read("docs/design/packet-path.md")?;
    let section = page.lines().skip_while(|line| *line != heading);
    let table = section.skip_while(|line| !line.starts_with("|---")).skip(1);
    let cells = |line: &str| {
        line.split('|').skip(1).take(columns).map(|cell| cell.trim().to_owned()).collect()
    };
    Ok(table.take_while(|line| line.starts_with('|')).map(cells).collect())
}

fn quoted(stage: &Stage) -> String {
    format!("`{} {}`", stage.table(), stage.chain())
}

#[test]
fn the_page_lists_all_stages_in_packet_order() -> Result {
    let row = |stage: &Stage| {
        let prefix = if stage.kind() == ChainKind::Nat { "NAT " } else { "" };
        vec![
            stage.hook_name().to_owned(),
            format!("{prefix}{}", stage.hook().priority),
            quoted(stage),
        ]
    };
    assert_eq!(documented_rows("## Base chains", 3)?, Vec::from_iter(Stage::ALL.iter().map(row)));
    Ok(())
}

#[test]
fn the_page_explains_every_tie() -> Result {
    let groups = Stage::ALL.chunk_by(|a, b| a.hook() == b.hook());
    let ties = groups.filter(|stages| stages.len() > 1);
    let rows = ties.map(|stages| vec![Vec::from_iter(stages.iter().map(quoted)).join(", ")]);
    assert_eq!(documented_rows("### Equal priorities", 1)?, Vec::from_iter(rows));
    Ok(())
}

#[test]
fn the_page_lists_all_signals() -> Result {
    let mut documented = Vec::new();
    for row in documented_rows("## Signals", 2)? {
        let value: u128 = match (row[1].strip_prefix("0x"), row[1].strip_prefix("bit ")) {
            (Some(hex), _) => u128::from_str_radix(hex, 16)?,
            (_, Some(bit)) => 1 << bit.parse::<u32>()?,
            _ => row[1].parse()?,
        };
        documented.push((row[0].trim_matches('`').to_owned(), value));
    }
    let all = signals::ALL.iter().map(|(name, value)| ((*name).to_owned(), *value));
    assert_eq!(documented, Vec::from_iter(all));
    Ok(())
}
