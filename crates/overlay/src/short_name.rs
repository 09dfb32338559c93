//! Accepts `worker-1` for the node `worker-1.fra1.example.internal`.

use std::collections::BTreeSet;

use weft_host::text::join_first;

const MAX_LISTED_NODES: usize = 8;

/// Returns the node with this name, or else the only one whose name is this plus a domain.
pub fn expand<'a>(
    name: &str,
    nodes: impl IntoIterator<Item = &'a String>,
) -> Result<&'a String, String> {
    let nodes: BTreeSet<&String> = nodes.into_iter().collect();
    if let Some(exact) = nodes.iter().find(|node| node.as_str() == name) {
        return Ok(exact);
    }
    let prefix = format!("{name}.");
    let matches: Vec<&String> =
        nodes.iter().copied().filter(|it| it.starts_with(&prefix)).collect();
    match matches[..] {
        [only] => Ok(only),
        [] => Err(format!(
            "there is no node `{name}`, only {}",
            join_first(nodes.iter(), MAX_LISTED_NODES)
        )),
        _ => Err(format!(
            "`{name}` may be {}: give the full name",
            join_first(matches.iter(), MAX_LISTED_NODES)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_must_be_unique_and_end_at_a_dot() {
        let nodes = ["a", "a.x", "b.fra1.x", "b.ams1.x", "c-1.x", "c-10.x"].map(str::to_owned);
        let expanded = |name| expand(name, &nodes).map(String::as_str);
        assert_eq!(expanded("a"), Ok("a"));
        assert_eq!(expanded("c-1"), Ok("c-1.x"));
        assert_eq!(expanded("b.ams1"), Ok("b.ams1.x"));
        assert!(expanded("b").unwrap_err().contains("may be b.ams1.x, b.fra1.x"));
        assert!(expanded("c").unwrap_err().starts_with("there is no node `c`"));
    }
}
