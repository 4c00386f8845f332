//! Bytes as text: hexadecimal, base64, and text without control characters. Every form is lossless.

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::PAD;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};

/// Encodes bytes as two hexadecimal digits each.
pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Decodes hexadecimal digits. Returns `None` if the text is invalid.
pub fn unhex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

/// Bytes in JSON: a string if they are UTF-8, else `{"base64": "…"}`.
#[derive(Clone, Copy, Debug)]
pub struct JsonBytes<'a>(pub &'a [u8]);

impl Serialize for JsonBytes<'_> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match std::str::from_utf8(self.0) {
            Ok(text) => s.serialize_str(text),
            Err(_) => {
                let mut map = s.serialize_map(Some(1))?;
                map.serialize_entry("base64", &base64(self.0))?;
                map.end()
            }
        }
    }
}

/// Accepts unused bits in the last letter, as most other decoders do.
static BASE64: LazyLock<Base64Engine> = LazyLock::new(|| {
    let config = PAD.with_decode_allow_trailing_bits(true);
    cfg_select! {
        any(target_arch = "x86_64", target_arch = "aarch64") => Base64Engine::standard(config),
        _ => Base64Engine::new(&base64::alphabet::STANDARD, config),
    }
});

/// The library has vector instructions for two kinds of processors.
type Base64Engine = cfg_select! {
    any(target_arch = "x86_64", target_arch = "aarch64") => base64::engine::Simd,
    _ => base64::engine::GeneralPurpose,
};

/// Encodes bytes as standard base64 with padding.
pub fn base64(bytes: &[u8]) -> String {
    BASE64.encode(bytes)
}

/// Appends bytes as standard base64 with padding.
pub fn append_base64(bytes: &[u8], out: &mut Vec<u8>) {
    let start = out.len();
    out.resize(start + bytes.len().div_ceil(3) * 4, 0);
    // Only a lack of room makes this fail.
    let _ = BASE64.encode_slice(bytes, &mut out[start..]);
}

/// Decodes standard base64, which must be padded. Returns `None` if the text is invalid.
pub fn unbase64(text: &str) -> Option<Vec<u8>> {
    BASE64.decode(text).ok()
}

/// Quotes a text for a command that the user pastes into a shell, if that is needed.
pub fn shell_word(text: &str) -> String {
    if text.chars().all(|c| c.is_alphanumeric() || "_/:.,+@-".contains(c)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Escapes control characters, backslashes and invalid UTF-8, so that the text fits in one column.
pub fn escaped(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\t' => out.push_str("\\t"),
                '\r' => out.push_str("\\r"),
                c if super::escape::is_control(c) => out.extend(c.escape_unicode()),
                c => out.push(c),
            }
        }
        out.extend(chunk.invalid().iter().map(|b| format!("\\x{b:02x}")));
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base64_is_standard_and_decodes_to_the_same_bytes() {
        for (bytes, text) in [("", ""), ("f", "Zg=="), ("fo", "Zm8="), ("foo", "Zm9v"), ("foobar", "Zm9vYmFy")] {
            assert_eq!(base64(bytes.as_bytes()), text);
            assert_eq!(unbase64(text).unwrap(), bytes.as_bytes());
        }
        let all: Vec<u8> = (0..=255).collect();
        for n in 0..all.len() {
            assert_eq!(unbase64(&base64(&all[..n])).unwrap(), &all[..n]);
        }
        for bad in ["Z", "Zg=", "Z===", "Zg=g", "Zm9v\n", "Zm 9"] {
            assert_eq!(unbase64(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn escaped_text_has_no_control_characters() {
        assert_eq!(escaped(b"a\tb\\\n\x00\xffz\xc3\xa9"), "a\\tb\\\\\\n\\u{0}\\xffz\u{e9}");
    }

    #[test]
    fn json_uses_base64_for_invalid_utf8() {
        assert_eq!(serde_json::to_string(&JsonBytes("hé".as_bytes())).unwrap(), "\"hé\"");
        assert_eq!(serde_json::to_string(&JsonBytes(b"\xff")).unwrap(), "{\"base64\":\"/w==\"}");
    }
}
