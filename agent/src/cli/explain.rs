//! `agent explain`: what the page on conditions says of one, also where there is no browser.

use std::process::ExitCode;

use super::out::{Out, complain};

/// The page itself, so that the two never differ.
static PAGE: &str = include_str!("../../../docs/conditions.md");

/// `agent explain [REASON]`: without one, all that there are.
pub(super) fn explain(reason: Option<&str>) -> std::io::Result<ExitCode> {
    let Some(reason) = reason else {
        let all: String = reasons(PAGE).map(|reason| format!("{reason}\n")).collect();
        return Out::default().text(&all).map(|()| ExitCode::SUCCESS);
    };
    if let Some(text) = section(PAGE, reason) {
        return Out::default().text(&plain(text)).map(|()| ExitCode::SUCCESS);
    }
    let like: Vec<&str> = reasons(PAGE)
        .filter(|known| known.to_ascii_lowercase().contains(&reason.to_ascii_lowercase()))
        .collect();
    complain(&match like.as_slice() {
        [] => format!("agent: there is no condition `{reason}`; `agent explain` lists them all"),
        like => {
            format!("agent: there is no condition `{reason}`; did you mean {}?", like.join(", "))
        }
    });
    Ok(ExitCode::from(super::USAGE))
}

/// What the page says of one condition, as plain text.
pub(crate) fn explanation(reason: &str) -> Option<String> {
    section(PAGE, reason).map(plain)
}

fn reasons(page: &str) -> impl Iterator<Item = &str> {
    page.lines().filter_map(|line| line.strip_prefix("### ")).map(str::trim)
}

/// The text below a heading, up to the next one; letters of any case.
fn section<'a>(page: &'a str, reason: &str) -> Option<&'a str> {
    let heading = |line: &str| {
        line.strip_prefix("### ").is_some_and(|name| name.trim().eq_ignore_ascii_case(reason))
    };
    let mut at = 0;
    let mut found = None;
    for line in page.split_inclusive('\n') {
        match found {
            None if heading(line) => found = Some(at),
            Some(start) if line.starts_with("##") => return page.get(start..at),
            _ => {}
        }
        at += line.len();
    }
    found.and_then(|start| page.get(start..))
}

/// Markdown as a console shows it best: links keep their words only, headings their name.
fn plain(section: &str) -> String {
    let mut text = String::new();
    let mut rest = section.trim_start_matches("### ").trim_end();
    while let Some(open) = rest.find('[') {
        let (before, link) = rest.split_at(open);
        let end = link.find("](").and_then(|middle| {
            let close = link.get(middle..)?.find(')')?;
            Some((middle, middle + close + 1))
        });
        text.push_str(before);
        match end {
            // No line end within the words: it is no link then, but a bracket.
            Some((middle, close)) if !link[..middle].contains("\n\n") => {
                text.push_str(&link[1..middle]);
                rest = &link[close..];
            }
            _ => {
                text.push('[');
                rest = &link[1..];
            }
        }
    }
    text.push_str(rest);
    text.replace("**", "")
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE: &str = "# Conditions\n\n## Nodes\n\n### PeerDead\n\nA node is [silent](x.md#y).\n\n\
        ```sh\nagent rmpeer [n1]\n```\n\n### NoQuorum\n\nNo **majority**.\n\n## Others\n\ntext\n";

    #[test]
    fn one_section_of_the_page() {
        let text = plain(section(SAMPLE, "peerdead").unwrap());
        assert_eq!(text, "PeerDead\n\nA node is silent.\n\n```sh\nagent rmpeer [n1]\n```");
        assert_eq!(plain(section(SAMPLE, "NoQuorum").unwrap()), "NoQuorum\n\nNo majority.");
        assert_eq!(section(SAMPLE, "Peer"), None);
        assert_eq!(reasons(SAMPLE).collect::<Vec<_>>(), ["PeerDead", "NoQuorum"]);
    }

    #[test]
    fn the_page_explains_itself() {
        assert!(reasons(PAGE).count() > 50);
        for reason in reasons(PAGE) {
            let text = plain(section(PAGE, reason).unwrap());
            assert!(text.len() > reason.len() + 40, "{reason} is not explained");
        }
    }
}
