//! What people mean by what they type: one reader for the words of all variables.

/// "Off" in the words of YAML, of files of variables and of other programs.
const NO: [&str; 8] = ["0", "false", "no", "off", "none", "n", "disable", "disabled"];
const YES: [&str; 7] = ["1", "true", "yes", "on", "y", "enable", "enabled"];
/// How variables say it, if they can: not at all, nowhere, or "find out yourself".
const SWITCHED_OFF: [&str; 4] = ["0", "off", "", "auto"];

/// Pairs of quotes, those of word processors included.
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// Blanks, and characters that nobody sees: a byte-order mark, or what web pages break lines at.
pub(super) fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{feff}' | '\u{200b}' | '\u{2060}' | '\0')
}

/// The value alone. `podman --env-file` and `kubectl create configmap --from-env-file` leave the
/// quotes around it, and the comment behind it. A path stays whole: there may be such a directory.
pub(super) fn plain(text: &str) -> &str {
    let text = text.trim_matches(is_blank);
    if text.starts_with('/') {
        return text;
    }
    for (open, close) in QUOTES {
        let quoted = text.strip_prefix(open).and_then(|rest| rest.split_once(close));
        if let Some((inner, rest)) = quoted
            && is_comment(rest)
        {
            return inner.trim_matches(is_blank);
        }
    }
    before_comment(text).unwrap_or(text)
}

/// What stands before the comment, if there is one.
pub(super) fn before_comment(text: &str) -> Option<&str> {
    let begins = |at: usize| at == 0 || text[..at].ends_with(is_blank);
    let (at, _) = text.match_indices('#').find(|(at, _)| begins(*at))?;
    Some(text[..at].trim_end_matches(is_blank))
}

/// Nothing is left, or a comment.
fn is_comment(rest: &str) -> bool {
    let text = rest.trim_start_matches(is_blank);
    text.is_empty() || text.starts_with('#') && text.len() < rest.len()
}

/// Which of a variable's words is meant, in whatever case. That something is to be off can be said
/// in many ways; that it is to be on, only where there is one way of being so.
pub(super) fn meant(text: &str, words: &[&'static str]) -> Option<&'static str> {
    let text = text.to_ascii_lowercase();
    let known = |wanted: &str| words.iter().copied().find(|word| *word == wanted);
    if let Some(word) = known(&text) {
        return Some(word);
    }
    if NO.contains(&text.as_str()) {
        return SWITCHED_OFF.into_iter().find_map(known);
    }
    let switch = || known("1").or_else(|| known("on")).or_else(|| known("off").and(known("auto")));
    YES.contains(&text.as_str()).then(switch).flatten()
}

/// The items of a list, however they are separated: also one of YAML or JSON that a template has
/// put into a variable.
pub(super) fn items(text: &str) -> impl Iterator<Item = &str> {
    let inner = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    // `[fd00::1]` is an address, `[fd00::1] [fd00::2]` are two.
    let is_list = |inner: &&str| {
        !inner.contains(']') && (inner.contains([',', '"', '\'']) || !inner.contains(':'))
    };
    let separates = |c: char| is_blank(c) || matches!(c, ',' | ';');
    let items = inner.filter(is_list).unwrap_or(text).split(separates).map(plain);
    items.filter(|item| !item.is_empty() && *item != "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_surrounds_a_value_is_no_part_of_it() {
        for text in [
            "off",
            " off\r\n",
            "\u{feff}off",
            "\"off\"",
            "'off' ",
            "“off”",
            "\" off \" # not yet",
            "off # not yet",
            "off\t#not yet",
            "off\u{a0}",
        ] {
            assert_eq!(plain(text), "off", "{text:?}");
        }
        for text in ["a#b", "\"a", "a\"b\"", "'a'b", "\"a\"#b", "/disk #1/weft"] {
            assert_eq!(plain(text), text);
        }
        for text in ["\"\"", "# nothing", " #nothing", ""] {
            assert_eq!(plain(text), "");
        }
    }

    #[test]
    fn off_has_many_names_and_on_one_meaning() {
        const AUTO: &[&str] = &["auto", "off"];
        const MODES: &[&str] = &["off", "prefer", "require"];
        for (text, words, meaning) in [
            ("AUTO", AUTO, Some("auto")),
            ("False", AUTO, Some("off")),
            ("true", AUTO, Some("auto")),
            ("Yes", &["1", "0"], Some("1")),
            ("none", &["1", "0"], Some("0")),
            ("Prefer", MODES, Some("prefer")),
            ("0", MODES, Some("off")),
            ("on", MODES, None),
            ("0", &["auto"], Some("auto")),
            ("1", &["auto"], None),
            ("no", &[""], Some("")),
            ("no", &["deny", "allow"], None),
            ("maybe", AUTO, None),
        ] {
            assert_eq!(meant(text, words), meaning, "{text} of {words:?}");
        }
    }

    #[test]
    fn lists_are_lists_however_they_are_written() {
        for text in [
            "a b",
            "a,b",
            "a, b,",
            ";a;b",
            "- a\n- b\n",
            "- 'a'\r\n- \"b\"",
            "[a, b]",
            "['a', 'b']",
            "[\"a\",\"b\"]",
            "\"a\" \"b\"",
        ] {
            assert_eq!(items(text).collect::<Vec<_>>(), ["a", "b"], "{text:?}");
        }
        for text in ["[fd00::1]", "[fd00::1] [fd00::2]", "[fd00::1]:1 [fd00::2]"] {
            assert_eq!(items(text).collect::<Vec<_>>().join(" "), text);
        }
        assert_eq!(items("[fd00::1, fd00::2]").collect::<Vec<_>>(), ["fd00::1", "fd00::2"]);
    }
}
