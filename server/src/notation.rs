//! How keys and values are written on the command line. What is printed can be parsed again.

use clap::Args;
use mainstay_status::format::text::{JsonBytes, base64, escaped, hex, unbase64, unhex};
use serde::Serialize;

use super::connect::check_key;
use super::failure::usage;

/// How keys and values are written on the command line and in the output.
#[derive(Clone, Copy, Debug, Default, Args)]
#[group(multiple = false)]
pub(super) struct Notation {
    /// Keys and values are hexadecimal, here and in the output
    #[arg(long)]
    hex: bool,
    /// Keys and values are base64, here and in the output
    #[arg(long)]
    base64: bool,
}

impl Notation {
    /// Returns the bytes that an argument stands for.
    pub(super) fn decode(self, text: &str) -> anyhow::Result<Vec<u8>> {
        let (bytes, what) = match self {
            Self { hex: true, .. } => (unhex(text), "hexadecimal: two digits for each byte"),
            Self { base64: true, .. } => (unbase64(text), "base64 with padding"),
            _ => return Ok(text.as_bytes().to_vec()),
        };
        bytes.ok_or_else(|| usage(format!("{text:?} is not {what}")))
    }

    /// Whether arguments stand for themselves.
    pub(super) const fn is_text(self) -> bool {
        !self.hex && !self.base64
    }

    /// Returns the key that an argument stands for, and checks its size. An empty one usually comes from an unset variable.
    pub(super) fn key(self, text: &str) -> anyhow::Result<Vec<u8>> {
        Some(self.any_key(text)?).filter(|key| !key.is_empty()).ok_or_else(|| usage("the key is empty"))
    }

    /// Returns the key that an argument stands for, and checks its size. Accepts the empty key, which may exist.
    pub(super) fn any_key(self, text: &str) -> anyhow::Result<Vec<u8>> {
        let key = self.decode(text)?;
        check_key(&key).map_err(usage)?;
        Ok(key)
    }

    /// Returns hexadecimal or base64 text, or `None` if neither was chosen.
    pub(super) fn encode(self, bytes: &[u8]) -> Option<String> {
        match self {
            Self { hex: true, .. } => Some(hex(bytes)),
            Self { base64: true, .. } => Some(base64(bytes)),
            _ => None,
        }
    }

    /// Returns the bytes for a JSON document.
    pub(super) fn json(self, bytes: &[u8]) -> JsonValue<'_> {
        self.encode(bytes).map_or(JsonValue::Text(JsonBytes(bytes)), JsonValue::Encoded)
    }

    /// Returns the name and the value of a JSON field that holds the bytes.
    pub(super) fn field(self, name: &str, bytes: &[u8]) -> (String, serde_json::Value) {
        (name.to_owned(), serde_json::json!(self.json(bytes)))
    }

    /// Formats the bytes for a column of text output.
    pub(super) fn column(self, bytes: &[u8]) -> String {
        self.encode(bytes).unwrap_or_else(|| escaped(bytes))
    }
}

/// Bytes in a JSON document, in the notation that the user chose.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum JsonValue<'a> {
    Text(JsonBytes<'a>),
    Encoded(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_arguments_are_read_as_they_are_printed() {
        let all: Vec<u8> = (0..=255).collect();
        for notation in [Notation { hex: true, base64: false }, Notation { hex: false, base64: true }] {
            assert_eq!(notation.decode(&notation.encode(&all).unwrap()).unwrap(), all);
            for bad in ["0", "0g", "+1", "é"] {
                assert!(notation.decode(bad).is_err(), "{bad}");
            }
        }
        assert_eq!(Notation::default().decode("00").unwrap(), b"00");
    }
}
