//! Text as editors save it.

/// What bytes say, and in which encoding.
pub struct Saved {
    /// With a replacement character wherever they say nothing.
    pub text: String,
    /// Its name.
    pub encoding: &'static str,
    /// They begin with a byte-order mark, which names the encoding, and is no part of the text.
    pub marked: bool,
    /// Some of them are no text in this encoding.
    pub broken: bool,
}

/// Reads UTF-8, or what a byte-order mark says.
pub fn read(bytes: &[u8]) -> Saved {
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes, "UTF-16LE"),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes, "UTF-16BE"),
        _ => {
            let text = bytes.strip_prefix(b"\xef\xbb\xbf");
            let (marked, text) = (text.is_some(), text.unwrap_or(bytes));
            let broken = std::str::from_utf8(text).is_err();
            let text = String::from_utf8_lossy(text).into_owned();
            Saved { text, encoding: "UTF-8", marked, broken }
        }
    }
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16, encoding: &'static str) -> Saved {
    let units = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
    let mut broken = bytes.len() % 2 == 1;
    let text = char::decode_utf16(units)
        .map(|found| {
            broken |= found.is_err();
            found.unwrap_or(char::REPLACEMENT_CHARACTER)
        })
        .collect();
    Saved { text, encoding, marked: true, broken }
}

#[cfg(test)]
mod tests {
    use super::read;

    #[test]
    fn a_byte_order_mark_names_the_encoding() {
        for (bytes, text, encoding, marked, broken) in [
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
            let found = read(bytes);
            let found = (found.text.as_str(), found.encoding, found.marked, found.broken);
            assert_eq!(found, (text, encoding, marked, broken), "{bytes:?}");
        }
    }
}
