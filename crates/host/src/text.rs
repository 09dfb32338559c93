//! Texts that many parts write in the same way.

use std::fmt::Display;

use jiff::Timestamp;

/// What came from other machines, fit for a terminal: no control characters.
pub fn clean(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Milliseconds since 1970 as RFC 3339 says it: `2026-02-24T11:55:03Z`.
pub fn stamp(ms: u64) -> String {
    let seconds = i64::try_from(ms / 1000).unwrap_or(i64::MAX);
    Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX).to_string()
}

/// The same for people: `2026-02-24 11:55:03 UTC`.
pub fn moment(ms: u64) -> String {
    stamp(ms).replace('T', " ").replace('Z', " UTC")
}

/// Bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    const DIGITS: &[u8; 16] = b"0123456789abcdef";
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    digits.map(|digit| char::from(DIGITS[usize::from(digit)])).collect()
}

/// `1 lease`, `2 leases`.
pub fn count(number: impl Display, word: &str) -> String {
    let number = number.to_string();
    let plural = if number == "1" { "" } else { "s" };
    format!("{number} {word}{plural}")
}

/// The first of a list, and how many more there are: `n1, n2 and 3 more`.
pub fn first_of(items: impl ExactSizeIterator<Item: Display>, most: usize) -> String {
    let more = items.len().saturating_sub(most);
    let first: Vec<String> = items.take(most).map(|item| item.to_string()).collect();
    let first = first.join(", ");
    if more > 0 { format!("{first} and {more} more") } else { first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_is_cut_and_says_so() {
        let names = ["n1", "n2", "n3"];
        assert_eq!(first_of(names.iter(), 2), "n1, n2 and 1 more");
        assert_eq!(first_of(names.iter(), 3), "n1, n2, n3");
        assert_eq!(first_of(names.iter().take(0), 3), "");
    }

    #[test]
    fn moments_are_written_as_clocks_do() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399, "2000-02-28 23:59:59 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (951_868_800, "2000-03-01 00:00:00 UTC"),
            (1_735_689_599, "2024-12-31 23:59:59 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(moment(seconds * 1000), text);
        }
        assert!(moment(u64::MAX).ends_with("UTC"));
    }
}
