//! The names and the encodings of files that people write.

use std::path::PathBuf;

/// Replaces a leading `~/` with the home directory. Shells do not do that in `--data=~/db`, and nothing does in a file.
///
/// A path that exists as it is written stays, because earlier releases have put data into a directory named `~`.
pub fn expand_home(path: impl Into<PathBuf>) -> PathBuf {
    let path = path.into();
    match (path.strip_prefix("~"), std::env::home_dir()) {
        (Ok(rest), Some(home)) if !path.exists() => home.join(rest),
        _ => path,
    }
}

/// Returns how to read the code units of a text that starts with these bytes, if it is UTF-16.
pub fn utf16_order(head: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    match head {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => Some(u16::from_be_bytes),
        _ => None,
    }
}

/// Decodes UTF-8 or UTF-16, and removes the byte order mark.
///
/// # Errors
/// The text has another encoding.
pub fn decode(bytes: &[u8]) -> std::io::Result<String> {
    let text = match (utf16_order(bytes), bytes.as_chunks()) {
        (None, _) => str::from_utf8(bytes).ok().map(str::to_owned),
        // UTF-32 starts in the same way, and would have a zero after each character.
        (Some(unit), (pairs, [])) => char::decode_utf16(pairs.iter().copied().map(unit))
            .map(|c| c.ok().filter(|c| *c != '\0'))
            .collect::<Option<String>>(),
        (Some(_), _) => None,
    };
    let text = text.ok_or_else(|| std::io::Error::other("the encoding is neither UTF-8 nor UTF-16"))?;
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_the_same_in_every_encoding() {
        let text = "pä😀 \r\n";
        for saved in [text.to_owned(), format!("\u{feff}{text}")] {
            assert_eq!(decode(saved.as_bytes()).unwrap(), text);
            for order in [u16::to_le_bytes, u16::to_be_bytes] {
                assert_eq!(decode(&saved.encode_utf16().flat_map(order).collect::<Vec<_>>()).unwrap(), text);
            }
        }
        for other in [&b"p\xe4"[..], b"\xff\xfe\0\0p\0\0\0", b"\xff\xfep\0\n", b"\xff\xfe\0\xd8"] {
            assert!(decode(other).is_err(), "{other:?}");
        }
    }
}
