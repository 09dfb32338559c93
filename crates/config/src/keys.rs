//! Cluster keys as people save them: with comments, quotes, and marks of an editor.
//!
//! Earlier versions take every line for a key, to the byte, and sign with the first one. Nodes of
//! both sorts, with the same file, have to go on understanding each other. So what signs is always
//! one of their keys, and theirs are accepted. Where two nodes have the same key in another
//! spelling, each accepts that of the other.

use std::path::Path;

use super::env::Env;
use super::saved::{self, Saved};
use super::value::Parsed;
use super::vars::VARS;
use super::words::is_blank;

/// Names under which the key stands in a file of variables.
const NAMES: [&str; 2] = ["PASSWORD=", "WEAVE_PASSWORD="];

/// Shorter ones are guessed too easily.
const LONG: usize = 20;

/// Keys, one per line: first the one that signs.
pub fn keys(text: &str) -> Parsed<Vec<String>> {
    let lines = text.split('\n').map(|line| line.trim_end_matches('\r'));
    let lines: Vec<_> = lines.filter(|line| !line.trim_matches(is_blank).is_empty()).collect();
    let mut keys: Vec<_> = lines.iter().filter(|line| is_key(line)).copied().collect();
    // Earlier versions sign with the first line, whatever it is.
    keys.extend(lines.first().filter(|line| is_comment(line)));
    if keys.is_empty() {
        let what = if lines.is_empty() { "" } else { ", but other variables" };
        return Err(format!("there is no key in it{what}"));
    }
    Ok(keys.into_iter().map(str::to_owned).collect())
}

/// Neither a comment nor another variable in a file of them.
fn is_key(line: &str) -> bool {
    let text = line.trim_matches(is_blank).trim_start_matches("export ");
    let name = text.split_once('=').map_or("", |(name, _)| name);
    let others = VARS.iter().filter(|var| !var.secret);
    let is_other = others.into_iter().any(|var| var.name == name || var.aliases.contains(&name));
    !is_other && !is_comment(line)
}

/// A line for people. A key made by chance may begin with the same character.
fn is_comment(line: &str) -> bool {
    let text = line.trim_matches(is_blank);
    text.starts_with('#') && (text.contains(is_blank) || text.len() < LONG)
}

/// The key without what surrounds it.
pub(super) fn bare(line: &str) -> &str {
    let mut key = line.trim_matches(is_blank);
    let value = key.trim_start_matches("export ");
    if let Some(value) = NAMES.iter().find_map(|name| value.strip_prefix(name)) {
        key = value.trim_matches(is_blank);
    }
    for quote in ['"', '\''] {
        if let Some(inner) = key.strip_prefix(quote).and_then(|rest| rest.strip_suffix(quote)) {
            key = inner.trim_matches(is_blank);
        }
    }
    if key.is_empty() { line } else { key }
}

/// Returns true if one of these keys is a comment line.
pub fn has_comment_key(keys: &[String]) -> bool {
    keys.iter().any(|key| is_comment(key))
}

/// Returns the comment above the real key, if there is one. It is easy to guess, so it must be
/// accepted only from nodes that are members already.
pub fn member_only_key(keys: &[String]) -> Option<&str> {
    keys.iter().skip(1).map(String::as_str).find(|key| is_comment(key))
}

/// All that a node with these keys accepts as proof; the first still signs.
pub fn accepted(keys: &[String]) -> Vec<String> {
    let mut all = keys.to_vec();
    for key in keys.iter().filter(|key| !is_comment(key)).map(|key| bare(key)) {
        all.extend([format!("\u{feff}{key}"), format!("{key} "), format!(" {key}")]);
        for name in ["", "PASSWORD=", "export PASSWORD=", "WEAVE_PASSWORD="] {
            all.extend(["", "\"", "'"].map(|quote| format!("{name}{quote}{key}{quote}")));
        }
    }
    let mut known = std::collections::BTreeSet::new();
    all.retain(|key| known.insert(key.clone()));
    all
}

/// The keys in a file.
pub fn key_file(env: &dyn Env, path: &Path) -> Result<Vec<String>, String> {
    let bytes = env.read_file(path).map_err(|error| format!("it cannot be read ({error})"))?;
    keys(&text(&bytes)?)
}

/// What an editor has saved. A mark of UTF-8 stays: to earlier versions it is part of the key.
pub fn text(bytes: &[u8]) -> Result<String, String> {
    if let Ok(text) = std::str::from_utf8(bytes) {
        return match text.trim_end_matches(['\0', '\r', '\n']).contains('\0') {
            false => Ok(text.to_owned()),
            true => Err("there are zero bytes in it, as in UTF-16: save it as UTF-8".to_owned()),
        };
    }
    match saved::read(bytes) {
        Saved { text, marked: true, broken: false, .. } => Ok(text),
        _ => Err("it is not text in UTF-8: save it as UTF-8".to_owned()),
    }
}

/// What whoever has saved them should know.
pub fn remarks(keys: &[String]) -> Vec<String> {
    let (comments, keys): (Vec<_>, Vec<_>) = keys.iter().partition(|key| is_comment(key));
    let mut remarks = Vec::new();
    if keys.is_empty() && comments.is_empty() {
        return remarks;
    }
    if keys.is_empty() {
        remarks.push("there is a comment only, which therefore is the cluster key".to_owned());
    } else if !comments.is_empty() {
        remarks.push(
            "to nodes with an earlier version of weft, the comment in the first line is a cluster \
             key, so it is accepted from existing members. Move it below the key once all nodes \
             have this version"
                .to_owned(),
        );
    }
    if keys.first().is_some_and(|key| bare(key).starts_with('#')) {
        remarks.push(
            "the cluster key begins with `#`: if that is to be a comment, put a space behind it"
                .to_owned(),
        );
    }
    if keys.iter().any(|key| bare(key) != *key) {
        remarks.push(
            "there is something around a cluster key: a byte-order mark, quotes, blanks or a name. \
             That does no harm, but to nodes with an earlier version of weft it is part of the key"
                .to_owned(),
        );
    }
    if keys.iter().any(|key| bare(key).contains(" #")) {
        remarks.push(
            "` #` and what follows it belong to the cluster key: a comment needs a line of its own"
                .to_owned(),
        );
    }
    if keys.iter().any(|key| bare(key).len() < LONG) {
        remarks.push(format!(
            "a cluster key is shorter than {LONG} characters: whoever a node calls can guess it \
             offline; `openssl rand -hex 32` makes a good one"
        ));
    }
    remarks
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "0123456789abcdef0123";

    /// The keys as the version before took them, of which the first signs.
    fn released(text: &str) -> Vec<String> {
        let lines = text.split('\n').map(|line| line.trim_end_matches('\r'));
        lines.filter(|line| !line.trim().is_empty()).map(str::to_owned).collect()
    }

    fn files() -> Vec<String> {
        vec![
            KEY.to_owned(),
            format!("{KEY}\r\n"),
            format!("\n\n{KEY}\n\n"),
            format!("\u{feff}{KEY}\r\n"),
            format!("{KEY} \n"),
            format!(" {KEY}"),
            format!("\"{KEY}\""),
            format!("'{KEY}'\n"),
            format!("PASSWORD={KEY}\n"),
            format!("PASSWORD=\"{KEY}\"\n"),
            format!("# of site B\n{KEY}\n"),
            format!("\u{feff}# of site B\r\n{KEY}\r\n"),
            format!("{KEY}\n# of site B\n"),
            format!("{KEY}\nold key\n"),
            format!("export PASSWORD={KEY}\nexport MTU=1400\nWEAVE_MTU=1400\n"),
        ]
    }

    #[test]
    fn nodes_with_one_key_understand_each_other_however_it_is_saved() {
        for one in files() {
            let signs = keys(&one).unwrap().remove(0);
            assert_eq!(bare(&signs), KEY, "{one:?}");
            for other in files() {
                let accepts = accepted(&keys(&other).unwrap());
                assert!(accepts.contains(&signs), "{one:?} is refused by {other:?}");
            }
        }
    }

    /// A rolling update of a cluster whose nodes all have the same file.
    #[test]
    fn nodes_of_an_earlier_version_with_the_same_file_go_on() {
        let comment = "# the only line, and so the key".to_owned();
        for file in files().into_iter().chain([comment, "#new\nold\n".to_owned()]) {
            let (new, old) = (keys(&file).unwrap(), released(&file));
            assert!(old.contains(&new[0]), "{file:?}");
            assert!(accepted(&new).contains(&old[0]), "{file:?}");
            assert_eq!(accepted(&new)[0], new[0]);
        }
    }

    #[test]
    fn what_is_no_key_opens_nothing() {
        let accepts = |text: &str| accepted(&keys(text).unwrap());
        for (file, line) in [
            (format!("{KEY}\n# of site B"), "# of site B"),
            (format!("MTU=1400\nPASSWORD={KEY}"), "MTU=1400"),
            (format!("\u{feff}\n{KEY}"), "\u{feff}"),
        ] {
            assert!(!accepts(&file).iter().any(|key| key == line), "{file:?}");
            assert_eq!(bare(&accepts(&file)[0]), KEY);
        }
        // Made by chance.
        assert_eq!(keys("#cdef0123456789abcdef\nold").unwrap(), ["#cdef0123456789abcdef", "old"]);
        assert_eq!(bare("\"\""), "\"\"");
    }

    #[test]
    fn only_a_comment_above_a_real_key_is_restricted_to_members() {
        for (file, expected) in [
            (format!("# of site B\n{KEY}"), Some("# of site B")),
            (format!("\u{feff}#prod\r\nPASSWORD={KEY}\r\nold"), Some("\u{feff}#prod")),
            (format!("{KEY}\n# of site B"), None),
            ("# the only line".to_owned(), None),
        ] {
            assert_eq!(member_only_key(&keys(&file).unwrap()), expected, "{file:?}");
        }
    }

    #[test]
    fn an_encoding_is_read_or_named() {
        let utf16 = |bytes: fn(u16) -> [u8; 2], mark: &str| -> Vec<u8> {
            format!("{mark}{KEY}\r\n").encode_utf16().flat_map(bytes).collect()
        };
        for bytes in [utf16(u16::to_le_bytes, "\u{feff}"), utf16(u16::to_be_bytes, "\u{feff}")] {
            assert_eq!(keys(&text(&bytes).unwrap()).unwrap(), [KEY]);
        }
        assert!(text(&utf16(u16::to_le_bytes, "")).unwrap_err().contains("save it as UTF-8"));
        assert!(text(b"schl\xfcssel").unwrap_err().contains("save it as UTF-8"));
        assert_eq!(keys(" \n\u{feff}\r\n").unwrap_err(), "there is no key in it");
        assert!(keys("MTU=1400").unwrap_err().contains("other variables"));
    }

    #[test]
    fn what_surprises_is_said() {
        let said = |text: &str| remarks(&keys(text).unwrap()).join("\n");
        assert_eq!(said(KEY), "");
        assert!(said(&format!("# of site B\n{KEY}")).contains("accepted from existing members"));
        assert!(said("# of site B").contains("a comment only"));
        assert!(said("#the-key-of-site-B-and-C").contains("put a space behind it"));
        assert!(said(&format!("{KEY} ")).contains("something around"));
        assert!(said("sesame").contains("shorter than 20"));
        assert!(said(&format!("{KEY} # of site B")).contains("a line of its own"));
    }
}
