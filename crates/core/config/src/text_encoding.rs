//! Decodes text files in the encodings that editors use: UTF-8 and UTF-16.

/// Decoded text and its original encoding.
pub struct DecodedText {
    /// The text, with U+FFFD in place of invalid sequences.
    pub text: String,
    /// Name of the encoding.
    pub encoding: &'static str,
    /// Whether the input started with a byte-order mark. The mark determines the encoding and is
    /// not included in `text`.
    pub has_bom: bool,
    /// Whether the input contained sequences that are invalid in this encoding.
    pub malformed: bool,
}

/// Decodes `bytes` in the encoding that a byte-order mark specifies, or else as UTF-8.
pub fn decode(bytes: &[u8]) -> DecodedText {
    match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes, "UTF-16LE"),
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes, "UTF-16BE"),
        _ => {
            let text = bytes.strip_prefix(b"\xef\xbb\xbf");
            let (has_bom, text) = (text.is_some(), text.unwrap_or(bytes));
            let malformed = std::str::from_utf8(text).is_err();
            let text = String::from_utf8_lossy(text).into_owned();
            DecodedText { text, encoding: "UTF-8", has_bom, malformed }
        }
    }
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16, encoding: &'static str) -> DecodedText {
    let units = bytes.as_chunks::<2>().0.iter().map(|pair| unit(*pair));
    let mut malformed = bytes.len() % 2 == 1;
    let text = char::decode_utf16(units)
        .map(|found| {
            malformed |= found.is_err();
            found.unwrap_or(char::REPLACEMENT_CHARACTER)
        })
        .collect();
    DecodedText { text, encoding, has_bom: true, malformed }
}

#[cfg(test)]
mod tests {
    use super::decode;

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        for (bytes, text, encoding, has_bom, malformed) in [
            (&b"k\xc3\xa9y"[..], "kéy", "UTF-8", false, false),
            (b"\xef\xbb\xbfkey", "key", "UTF-8", true, false),
            (b"\xff\xfek\0\xe9\0y\0", "kéy", "UTF-16LE", true, false),
            (b"\xfe\xff\0k\0\xe9\0y", "kéy", "UTF-16BE", true, false),
            (b"\xff\xfe\x3d\xd8\0\xde", "\u{1f600}", "UTF-16LE", true, false),
            (b"k\xe9y", "k\u{fffd}y", "UTF-8", false, true),
            (b"\xff\xfek\0\0\xd8", "k\u{fffd}", "UTF-16LE", true, true),
            (b"\xff\xfek\0y", "k", "UTF-16LE", true, true),
            (b"", "", "UTF-8", false, false),
        ] {
            let found = decode(bytes);
            let found = (found.text.as_str(), found.encoding, found.has_bom, found.malformed);
            assert_eq!(found, (text, encoding, has_bom, malformed), "{bytes:?}");
        }
    }
}
