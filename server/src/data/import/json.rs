//! Reads the records of a JSON file: one object on each line, indented objects, or arrays of objects. An array is read one element
//! at a time, so its size has no limit.

use serde_json::Value;

use super::error::InputError;
use super::lines::LineReader;
use super::record::{FIELDS, ParsedLine, check, resembled, unit_of};
use crate::incomplete_output;

const MAP_ADVICE: &str = "if the file is one object that maps keys to values, use \
                          `jq -c 'to_entries[] | (.value | values) |= tostring' FILE | mainstay import -`";

/// Where a reader is in its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum JsonReader {
    /// At the start of the file, or after an array.
    #[default]
    Start,
    /// After an object that is not in an array.
    Objects,
    /// In an array, after this many elements.
    Array(u64),
}

impl JsonReader {
    /// Reads the next record. `lines.number` is then the line in which it starts.
    pub(super) fn next(&mut self, lines: &mut LineReader) -> Result<Option<ParsedLine>, InputError> {
        let read = self.advance(lines).and_then(|is_found| is_found.then(|| self.parse(lines)).transpose());
        read.map_err(|what| InputError::at(lines.number, what))
    }

    /// Parses a first line that the caller has read to find the format.
    pub(super) fn first(&mut self, lines: &mut LineReader) -> Result<ParsedLine, InputError> {
        let read = complete_object(lines).and_then(|()| self.parse(lines));
        read.map_err(|what| InputError::at(lines.number, what))
    }

    /// Reads the text of the next record into `lines`. Returns false at the end of the input.
    fn advance(&mut self, lines: &mut LineReader) -> Result<bool, String> {
        loop {
            match *self {
                Self::Start if lines.peek()? == Some(b'[') => {
                    lines.skip_peeked();
                    *self = Self::Array(0);
                }
                Self::Start | Self::Objects => {
                    let is_found = lines.advance_to_record()?;
                    complete_object(lines)?;
                    return Ok(is_found);
                }
                Self::Array(_) if lines.peek()? == Some(b']') => {
                    lines.skip_peeked();
                    *self = Self::Start;
                }
                Self::Array(elements) => {
                    advance_to_element(lines, elements == 0)?;
                    *self = Self::Array(elements + 1);
                    return Ok(true);
                }
            }
        }
    }

    fn parse(&mut self, lines: &LineReader) -> Result<ParsedLine, String> {
        let place = *self;
        if place == Self::Start {
            *self = Self::Objects;
        }
        parse(&lines.text, lines.number).map_err(|what| {
            let what = place.explain_object(&lines.text, &what).unwrap_or(what);
            match place {
                // A whole array can be in one line.
                Self::Array(element) => format!("element {element} of the array: {what}"),
                Self::Start | Self::Objects => what,
            }
        })
    }

    /// Improves on the error `what` for an object that may be a map, or whose key or value is not a string.
    fn explain_object(self, text: &str, what: &str) -> Option<String> {
        let object: serde_json::Map<String, Value> = serde_json::from_str(text).ok()?;
        let is_record = object.keys().any(|name| FIELDS.iter().any(|field| field.eq_ignore_ascii_case(name)));
        if self == Self::Start && !is_record && !object.is_empty() && !incomplete_output::is_mark(text) {
            return Some(format!("{what}; {MAP_ADVICE}"));
        }
        let each = if matches!(self, Self::Array(_)) { ".[] | " } else { "" };
        ["key", "value"].into_iter().find_map(|name| match object.get(name)? {
            Value::String(_) => None,
            Value::Null if name == "key" => Some("\"key\" is null".to_owned()),
            Value::Null => Some(
                "\"value\" is null; write \"\" for an empty value, or \"delete\":true to delete the key".to_owned(),
            ),
            _ => Some(format!(
                "\"{name}\" must be a string; use `jq -c '{each}(.{name} | values) |= tostring' FILE | mainstay import -`"
            )),
        })
    }
}

/// Reads the remaining lines of an indented object.
fn complete_object(lines: &mut LineReader) -> Result<(), String> {
    if lines.text.trim() == "{" { lines.complete_json_value() } else { Ok(()) }
}

fn advance_to_element(lines: &mut LineReader, is_first: bool) -> Result<(), String> {
    let has_comma = lines.peek()? == Some(b',');
    if has_comma {
        lines.skip_peeked();
    }
    match lines.peek()? {
        None => return Err("the JSON array is not closed, so records may be missing".to_owned()),
        Some(b']') => return Err("the JSON array ends with a comma".to_owned()),
        Some(_) if has_comma == is_first => {
            return Err("one comma must be between two elements of the JSON array".to_owned());
        }
        Some(_) => {}
    }
    lines.text.clear();
    lines.complete_json_value()
}

/// Parses the text of one record, which starts in `first_line`.
fn parse(text: &str, first_line: u64) -> Result<ParsedLine, String> {
    match text.trim() {
        "null" => return Err("the line is null, not an object with \"key\" and \"value\"".to_owned()),
        text if incomplete_output::is_mark(text) => {
            return Err("the export or the restore that printed this input has failed, so keys are missing".to_owned());
        }
        // Serde would take the elements for the fields of a record.
        text if text.starts_with('[') => {
            return Err("this is a JSON array, but a record is an object with \"key\" and \"value\"".to_owned());
        }
        _ => {}
    }
    serde_json::from_str(text.trim_end()).map_err(|error| describe(&error, first_line)).and_then(check)
}

fn describe(error: &serde_json::Error, first_line: u64) -> String {
    if error.is_eof() {
        return "the record is cut off; if the program that wrote it was killed, keys are missing".to_owned();
    }
    // The message counts its lines from the start of the record.
    let text = error.to_string();
    let what = text.split(" at line ").next().unwrap_or_default();
    let unknown = text.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
    let unit = unknown.and_then(resembled).map(unit_of).unwrap_or_default();
    match error.line() {
        0 | 1 => format!("{what} (column {}){unit}", error.column()),
        line => format!("{what} (line {}, column {}){unit}", first_line + line as u64 - 1, error.column()),
    }
}
