//! Versioned JSON documents for programs.

use std::io::Write;

use serde::Serialize;

use super::escape::is_control;

/// Version of every JSON document. Increase it when a field is removed or changes meaning.
const SCHEMA: u32 = 1;

#[derive(Serialize)]
struct VersionedDocument<'a, T> {
    schema: u32,
    #[serde(flatten)]
    body: &'a T,
}

/// Also escapes the control characters that JSON allows in strings, because people read it in terminals, too.
struct EscapingFormatter;

impl serde_json::ser::Formatter for EscapingFormatter {
    fn write_string_fragment<W: ?Sized + Write>(&mut self, out: &mut W, text: &str) -> std::io::Result<()> {
        if text.is_ascii() {
            return out.write_all(text.as_bytes());
        }
        for part in text.split_inclusive(is_control) {
            out.write_all(part.trim_end_matches(is_control).as_bytes())?;
            if let Some(c) = part.chars().next_back().filter(|c| is_control(*c)) {
                write!(out, "\\u{:04x}", u32::from(c))?;
            }
        }
        Ok(())
    }
}

/// Writes one versioned JSON object and a newline. `body` must serialize as an object.
pub fn json_line(out: &mut impl Write, body: &impl Serialize) -> anyhow::Result<()> {
    let mut json = serde_json::Serializer::with_formatter(&mut *out, EscapingFormatter);
    VersionedDocument { schema: SCHEMA, body }.serialize(&mut json).map_err(std::io::Error::from)?;
    out.write_all(b"\n")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_json_line_has_a_version_and_a_newline() {
        #[derive(Serialize)]
        struct Body {
            lsn: u64,
        }
        let mut out = Vec::new();
        json_line(&mut out, &Body { lsn: 7 }).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "{\"schema\":1,\"lsn\":7}\n");
    }
}
