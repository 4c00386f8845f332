//! Reads the records of a JSON file.

use super::lines::FORMATS;
use super::record::{ParsedLine, check, resembled, unit_of};
use crate::incomplete;

/// Parses a line of JSON.
pub(super) fn parse(line: &str, now_us: u64) -> Result<ParsedLine, String> {
    match line.trim() {
        "null" => return Err("the line is null, not an object with \"key\" and \"value\"".to_owned()),
        "{" => return Err("each object must be on one line; use `jq -c . FILE | mainstay import -`".to_owned()),
        line if incomplete::is_mark(line) => {
            return Err("the export or the restore that printed this input has failed, so keys are missing".to_owned());
        }
        line if line.starts_with('[') => {
            return Err(format!("this is a JSON array, but each line must be one object; {FORMATS}"));
        }
        _ => {}
    }
    let parsed = serde_json::from_str(line.trim_end()).map_err(|e| {
        // Remove the line number from the message: it is always 1.
        let text = e.to_string();
        let unknown = text.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
        let unit = unknown.and_then(resembled).map_or("", unit_of);
        format!("{} (column {}){unit}", text.split(" at line ").next().unwrap_or_default(), e.column())
    });
    parsed.and_then(|record| check(record, now_us)).map_err(|what| wrong_type(line).unwrap_or(what))
}

/// Explains a key or a value that is not a string.
fn wrong_type(line: &str) -> Option<String> {
    let object: serde_json::Value = serde_json::from_str(line).ok()?;
    ["key", "value"].into_iter().find_map(|name| match object.get(name)? {
        serde_json::Value::String(_) => None,
        serde_json::Value::Null if name == "key" => Some("\"key\" is null".to_owned()),
        serde_json::Value::Null => {
            Some("\"value\" is null; write \"\" for an empty value, or \"delete\":true to delete the key".to_owned())
        }
        _ => Some(format!("\"{name}\" must be a string; use `jq -c '.{name} |= tostring' FILE | mainstay import -`")),
    })
}
