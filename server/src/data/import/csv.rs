//! Reads CSV with a header, which identifies the separator and names the fields of a record.
//!
//! Quotes are checked strictly. A lenient parser would join the rows after a stray quote into one value without an error.

use std::borrow::Cow;

use clap::Args;

use super::ambiguity::{Ambiguity, AmbiguityWarnings, EXPORT_CSV, is_of_shells};
use super::lines::{FORMATS, LINE_BYTES_MAX, LineReader};
use super::record::{FIELDS, Record, resembled, unit_of};
use crate::output;

/// Maximum number of lines in which to look for the header. Spreadsheets often have a title above it.
const HEADER_LINES_MAX: usize = 10;
/// Maximum number of columns, as in spreadsheets.
const COLUMNS_MAX: usize = 16_384;
/// Maximum number of ignored columns that are named.
const NAMED_MAX: usize = 10;

/// Whether a name such as `pttl` or `session_expires` may stand for an expiry.
fn may_be_expiry(name: &str) -> bool {
    name.to_lowercase().split(|c: char| !c.is_alphabetic()).any(|word| word.ends_with("ttl") || word.contains("expir"))
}

/// The columns to import from a CSV file.
#[derive(Clone, Debug, Default, Args)]
pub(super) struct ColumnArgs {
    /// CSV: the column with the keys; all columns except this and --value-column are ignored
    #[arg(long, value_name = "NAME", requires = "value_column")]
    key_column: Option<String>,
    /// CSV: the column with the values
    #[arg(long, value_name = "NAME", requires = "key_column")]
    value_column: Option<String>,
}

impl ColumnArgs {
    /// Returns the field of a record that the column with this name fills.
    fn field(&self, name: &str) -> Option<&'static str> {
        let is_named = |wanted: &str| wanted.eq_ignore_ascii_case(name);
        match self.key_column.as_deref().zip(self.value_column.as_deref()) {
            Some((key, _)) if is_named(key) => Some("key"),
            Some((_, value)) => is_named(value).then_some("value"),
            None => FIELDS.into_iter().find(|field| is_named(field)),
        }
    }
}

/// The layout of a CSV file.
#[derive(Debug)]
pub(super) struct Header {
    separator: char,
    /// Whether the header has spaces around its names. Then spaces around all fields are padding.
    is_padded: bool,
    names: Vec<String>,
    /// For each column, the field of a record that it fills.
    fields: Vec<Option<&'static str>>,
    /// Warns about ambiguous rows. `None` if the header has quotes, which shows that the file is CSV.
    warnings: Option<AmbiguityWarnings>,
}

impl Header {
    /// Finds the header in the current line or shortly after it.
    pub(super) fn find(lines: &mut LineReader, columns: &ColumnArgs) -> Result<Self, String> {
        let first: String = lines.text.trim().chars().take(80).collect();
        for skipped in 0..HEADER_LINES_MAX {
            if let Some(header) = [',', ';', '\t', '|'].into_iter().find_map(|s| Self::parse(&lines.text, s, columns)) {
                if skipped > 0 {
                    output::eprint(format!("ignoring the lines above the CSV header in line {}", lines.number));
                }
                return header.check(columns);
            }
            if !lines.advance_to_record()? {
                break;
            }
        }
        let key = columns.key_column.as_deref().unwrap_or("key");
        let value = columns.value_column.as_deref().unwrap_or("value");
        Err(format!(
            "{first:?} is neither a JSON object nor a CSV header with the columns {key:?} and {value:?}; add a header, or \
             choose its columns with --key-column and --value-column. {FORMATS}"
        ))
    }

    fn parse(line: &str, separator: char, columns: &ColumnArgs) -> Option<Self> {
        let mut row = Row::default();
        row.add_line(line, separator, true).ok().filter(|is_complete| *is_complete)?;
        let warnings = (!row.quoted.contains(&true)).then(AmbiguityWarnings::default);
        let names = row.fields;
        let fields: Vec<_> = names.iter().map(|name| columns.field(name.trim())).collect();
        let has = |wanted| fields.iter().flatten().any(|field| field.starts_with(wanted));
        let is_padded = line
            .trim_end_matches(['\r', '\n'])
            .split(separator)
            .any(|name| name.trim() != name && columns.field(name.trim().trim_matches('"')).is_some());
        (has("key") && (has("value") || has("delete"))).then_some(Self {
            separator,
            is_padded,
            names,
            fields,
            warnings,
        })
    }

    fn check(self, columns: &ColumnArgs) -> Result<Self, String> {
        let mut ignored = Vec::new();
        for (name, field) in self.names.iter().zip(&self.fields) {
            let meant = resembled(name).filter(|_| field.is_none());
            match (meant, columns.key_column.is_some()) {
                // Keys that should expire or be deleted would stay.
                (Some(meant), false) => {
                    return Err(format!(
                        "the CSV header has the unknown column {name:?}; name it {meant:?} if you mean that, or give it another \
                         name to have it ignored{}",
                        unit_of(meant)
                    ));
                }
                (None, false) if field.is_none() && !name.trim().is_empty() => ignored.push(format!("{name:?}")),
                (Some(_), true) => ignored.push(format!("{name:?}")),
                _ => {}
            }
            if field.is_none() && columns.key_column.is_none() && may_be_expiry(name) {
                output::eprint(format!(
                    "warning: no key expires because of the column {name:?}; to use it, rename it{}",
                    unit_of("ttl_ms")
                ));
            }
            if field.is_some() && self.fields.iter().filter(|other| *other == field).count() > 1 {
                return Err(format!("the CSV header has the column {name:?} twice"));
            }
        }
        if !ignored.is_empty() {
            let more = if ignored.len() > NAMED_MAX { ", …" } else { "" };
            ignored.truncate(NAMED_MAX);
            output::eprint(format!("ignoring the CSV columns {}{more}", ignored.join(", ")));
        }
        Ok(self)
    }

    /// Reads the row that starts in the current line. Returns `None` if it is empty or repeats the header.
    pub(super) fn read(&mut self, lines: &mut LineReader) -> Result<Option<Record<'static>>, String> {
        let (mut row, line) = (Row::default(), lines.number);
        let mut bytes = 0;
        while !row.add_line(&lines.text, self.separator, self.is_padded).map_err(|what| self.malformed(&what))? {
            bytes += lines.text.len();
            if bytes > LINE_BYTES_MAX || !lines.advance()? {
                return Err(self.malformed("a quote in this CSV row is not closed"));
            }
        }
        self.warn(&row, line);
        let row = row.fields;
        if row == self.names {
            output::eprint(format!("ignoring line {}, which repeats the CSV header", lines.number));
            return Ok(None);
        }
        if row.iter().all(String::is_empty) {
            return Ok(None);
        }
        let named = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        if row.iter().skip(named).any(|text| !text.is_empty()) {
            let separator = self.separator;
            let what =
                format!("the CSV row has more fields than the header; put quotes around a text with {separator:?}");
            return Err(self.malformed(&what));
        }
        self.record(row).map(Some)
    }

    /// Adds advice to the error of a row, if the file may not be CSV at all.
    fn malformed(&self, what: &str) -> String {
        match is_of_shells(self.separator) {
            true => format!("{what}; if the file comes from a database, {EXPORT_CSV}"),
            false => what.to_owned(),
        }
    }

    fn warn(&mut self, row: &Row, line: u64) {
        let Some(warnings) = &mut self.warnings else { return };
        let is_rule = row.fields.iter().all(|text| text.trim_matches(['-', ':']).is_empty());
        if is_rule && self.separator == '|' && row.fields.iter().any(|text| text.contains("--")) {
            warnings.add(line, Ambiguity::Rule);
        }
        for ((text, was_quoted), field) in row.fields.iter().zip(&row.quoted).zip(&self.fields) {
            // The quotes of an ignored column can enclose other fields and rows.
            let matters = field.is_some() || text.contains(['\n', self.separator]);
            if let Some(kind) = Ambiguity::of(text, *was_quoted, self.separator).filter(|_| matters) {
                warnings.add(line, kind);
            }
        }
    }

    fn record(&self, row: Vec<String>) -> Result<Record<'static>, String> {
        let mut record = Record::default();
        let mut has_value = false;
        for (field, text) in self.fields.iter().zip(row) {
            let Some(field) = *field else { continue };
            has_value |= field.starts_with("value");
            // Spreadsheets and similar programs write a column with empty cells as decimal numbers.
            let whole = || text.trim().split_once('.').filter(|(_, rest)| rest.bytes().all(|b| b == b'0'));
            let digits = || whole().map_or(text.trim(), |(digits, _)| digits);
            let number = || digits().parse().map_err(|_| format!("{field:?} is {text:?}, not a whole number"));
            match field {
                _ if text.is_empty() => {}
                "key" => record.key = Some(text.into()),
                "key_base64" => record.key_base64 = Some(text.into()),
                "value" => record.value = Some(text.into()),
                "value_base64" => record.value_base64 = Some(text.into()),
                "ttl_ms" => record.ttl_ms = Some(number()?),
                "expiry_us" => record.expiry_us = Some(number()?),
                _ => {
                    record.delete = match digits().to_ascii_lowercase().as_str() {
                        "true" | "1" => true,
                        "false" | "0" => false,
                        _ => return Err(format!("{field:?} is {text:?}, not true or false")),
                    };
                }
            }
        }
        if record.key.is_none() && record.key_base64.is_none() {
            let column =
                self.fields.iter().zip(&self.names).find(|(field, _)| field.is_some_and(|f| f.starts_with("key")));
            return Err(format!(
                "the column {:?} is empty, but each row needs a key",
                column.map_or("", |(_, name)| name.trim())
            ));
        }
        if has_value && !record.delete && record.value_base64.is_none() {
            record.value.get_or_insert(Cow::Borrowed(""));
        }
        Ok(record)
    }
}

/// A row that is being split into fields.
#[derive(Default)]
struct Row {
    fields: Vec<String>,
    /// For each field, whether it had quotes.
    quoted: Vec<bool>,
    /// The start of a quoted field whose closing quote was not found yet.
    open: Option<String>,
}

impl Row {
    /// Splits a line into fields, and adds them. Returns false if a quoted field continues in the next line.
    fn add_line(&mut self, mut rest: &str, separator: char, is_padded: bool) -> Result<bool, String> {
        let is_padding = |c| is_padded && c == ' ';
        while self.fields.len() < COLUMNS_MAX {
            if self.open.is_none()
                && let Some(inside) = rest.trim_start_matches(is_padding).strip_prefix('"')
            {
                self.open = Some(String::new());
                rest = inside;
            }
            if let Some(field) = &mut self.open {
                let Some((inside, after)) = rest.split_once('"') else {
                    field.push_str(rest);
                    return Ok(false);
                };
                field.push_str(inside);
                rest = after;
                if let Some(after) = rest.strip_prefix('"') {
                    field.push('"');
                    rest = after;
                    continue;
                }
            }
            let split = rest.split_once(separator);
            let text = split.map_or(rest.trim_end_matches(['\r', '\n']), |(text, _)| text);
            self.quoted.push(self.open.is_some());
            self.fields.push(match self.open.take() {
                Some(field) if text.trim().is_empty() => field,
                Some(_) => return Err("text follows a closing quote; in a quoted CSV field, write \"\" for a quote".to_owned()),
                None => text.trim_matches(is_padding).to_owned(),
            });
            let Some((_, after)) = split else { return Ok(true) };
            rest = after;
        }
        Err(format!("the CSV row has more than {COLUMNS_MAX} fields"))
    }
}
