//! Reads CSV with a header, which identifies the separator and names the fields of a record.
//!
//! Quotes are checked strictly. A lenient parser would join the rows after a stray quote into one value without an error.

use std::borrow::Cow;

use clap::Args;

use super::ambiguity::{Ambiguity, AmbiguityRule, EXPORT_CSV, is_of_shells};
use super::error::{Cause, InputError};
use super::lines::{FORMATS, LINE_BYTES_MAX, LineReader};
use super::record::{FIELDS, Record, parse_whole_number, resembled};
use crate::output;

/// Maximum number of lines in which to look for the header. Spreadsheets often have a title above it.
const HEADER_LINES_MAX: u64 = 10;
/// Maximum number of columns, as in spreadsheets.
const COLUMNS_MAX: usize = 16_384;
/// Maximum number of ignored columns that are named.
const NAMED_MAX: usize = 10;
/// What spreadsheets write at the start of a row of totals.
const TOTALS: [&str; 5] = ["Total", "TOTAL", "Totals", "Grand Total", "Grand total"];
/// Number of digits of a Unix time in seconds.
const SECOND_DIGITS: usize = 10;

/// Returns the field that a name such as `pttl`, `session_expires` or `is_deleted` may stand for.
fn suggested_by(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let words: Vec<_> = name.split(|c: char| !c.is_alphabetic()).collect();
    if words.iter().any(|word| word.ends_with("ttl") || word.contains("expir")) {
        return Some("ttl_ms");
    }
    match words.concat().as_str() {
        "lifetime" | "maxage" | "timeout" => Some("ttl_ms"),
        "deadline" | "exp" | "validto" | "validuntil" => Some("expiry_us"),
        "isdeleted" | "removed" | "tombstone" => Some("delete"),
        _ => None,
    }
}

/// Whether a column has the name of a field. People write the words of `ttl_ms` in many ways, such as `Ttl Ms` and `TTL (ms)`.
fn is_name_of(field: &str, name: &str) -> bool {
    let letters = |text: &str| text.replace(['_', ' ', '-', '.', '(', ')'], "").to_ascii_lowercase();
    if field.contains('_') { letters(field) == letters(name) } else { field.eq_ignore_ascii_case(name) }
}

/// Whether a Unix time such as `1.8E+15` has lost digits that matter.
fn is_rounded(time: &str) -> bool {
    time.split_once(['e', 'E'])
        .is_some_and(|(digits, _)| digits.bytes().filter(u8::is_ascii_digit).count() < SECOND_DIGITS)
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
            None => FIELDS.into_iter().find(|field| is_name_of(field, name)),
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
    /// Whether the header has quotes, which shows that the file is CSV and not the text output of a database.
    is_quoted: bool,
    /// Number of lines above the header, and of its repetitions.
    pub(super) ignored_lines: u64,
}

impl Header {
    /// Finds the header in the current line or shortly after it.
    pub(super) fn find(
        lines: &mut LineReader,
        columns: &ColumnArgs,
        rule: &mut AmbiguityRule,
    ) -> Result<Self, InputError> {
        let first_line = lines.number;
        let first: String = lines.text.trim().chars().take(80).collect();
        let mut above: Option<(u64, String)> = None;
        for ignored_lines in 0..HEADER_LINES_MAX {
            let line = lines.number;
            if let Some(header) = [',', ';', '\t', '|'].into_iter().find_map(|s| Self::parse(&lines.text, s, columns)) {
                if let Some((number, text)) = above {
                    // An empty line sets a title off from its table.
                    if number + 1 == line && header.is_record(&text) {
                        rule.check(number, Ambiguity::RecordAboveHeader).map_err(|e| InputError::at(number, e))?;
                    }
                    output::eprint(format!("ignoring the lines above the CSV header in line {line}"));
                }
                header.check(line, columns, rule).map_err(|cause| InputError::at(line, cause))?;
                return Ok(Self { ignored_lines, ..header });
            }
            above = Some((line, std::mem::take(&mut lines.text)));
            if !lines.advance_to_record().map_err(|what| InputError::at(lines.number, what))? {
                break;
            }
        }
        let key = columns.key_column.as_deref().unwrap_or("key");
        let value = columns.value_column.as_deref().unwrap_or("value");
        let what = format!(
            "{first:?} is neither a JSON object nor a CSV header with the columns {key:?} and {value:?}; add a header, or \
             choose its columns with --key-column and --value-column. {FORMATS}"
        );
        Err(InputError::at(first_line, what))
    }

    fn parse(line: &str, separator: char, columns: &ColumnArgs) -> Option<Self> {
        let mut row = Row::default();
        row.add_line(line, separator, true).ok().filter(|is_complete| *is_complete)?;
        let is_quoted = row.quoted.contains(&true);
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
            is_quoted,
            ignored_lines: 0,
        })
    }

    /// Whether a line would be a record with a value, if it came after the header.
    fn is_record(&self, line: &str) -> bool {
        let mut row = Row::default();
        let is_row = row.add_line(line, self.separator, self.is_padded) == Ok(true);
        let has_content = |record: Record<'_>| {
            record.delete || record.value_base64.or(record.value).is_some_and(|value| !value.is_empty())
        };
        is_row && self.record(row.fields).is_ok_and(has_content)
    }

    fn check(&self, line: u64, columns: &ColumnArgs, rule: &mut AmbiguityRule) -> Result<(), Cause> {
        let mut ignored = Vec::new();
        for (name, field) in self.names.iter().zip(&self.fields) {
            if field.is_some() {
                if self.fields.iter().filter(|other| *other == field).count() > 1 {
                    return Err(format!("the CSV header has the column {name:?} twice").into());
                }
                continue;
            }
            let meant = resembled(name).or_else(|| suggested_by(name));
            // A user who chooses two columns has decided against the others.
            let is_chosen = columns.key_column.is_some();
            if let Some(meant) = meant.filter(|_| !is_chosen) {
                rule.check(line, Ambiguity::Column { name: name.clone(), meant })?;
            }
            if meant.is_some() || !(is_chosen || name.trim().is_empty()) {
                ignored.push(format!("{name:?}"));
            }
        }
        if !ignored.is_empty() {
            let more = if ignored.len() > NAMED_MAX { ", …" } else { "" };
            ignored.truncate(NAMED_MAX);
            output::eprint(format!("ignoring the CSV columns {}{more}", ignored.join(", ")));
        }
        Ok(())
    }

    /// Reads the row that starts in the current line. Returns `None` if it is empty or repeats the header.
    pub(super) fn read(
        &mut self,
        lines: &mut LineReader,
        rule: &mut AmbiguityRule,
    ) -> Result<Option<Record<'static>>, Cause> {
        let line = lines.number;
        let mut row = Row::default();
        let mut bytes = 0;
        while !row.add_line(&lines.text, self.separator, self.is_padded).map_err(|what| self.malformed(&what))? {
            bytes += lines.text.len();
            if bytes > LINE_BYTES_MAX || !lines.advance()? {
                return Err(self.malformed("a quote in this CSV row is not closed").into());
            }
        }
        self.check_row(&row, line, rule)?;
        let row = row.fields;
        if row == self.names {
            output::eprint(format!("ignoring line {}, which repeats the CSV header", lines.number));
            self.ignored_lines += 1;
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
            return Err(self.malformed(&what).into());
        }
        let record = self.record(row)?;
        if record.key.as_deref().is_some_and(|key| TOTALS.contains(&key)) && lines.peek()?.is_none() {
            rule.check(line, Ambiguity::Total)?;
        }
        Ok(Some(record))
    }

    /// Adds advice to the error of a row, if the file may not be CSV at all.
    fn malformed(&self, what: &str) -> String {
        match is_of_shells(self.separator) {
            true => format!("{what}; if the file comes from a database, {EXPORT_CSV}"),
            false => what.to_owned(),
        }
    }

    fn check_row(&self, row: &Row, line: u64, rule: &mut AmbiguityRule) -> Result<(), Ambiguity> {
        let is_dashes = |text: &String| text.trim_matches(['-', ':', '+']).is_empty();
        if self.separator == '|'
            && !self.is_quoted
            && row.fields.iter().all(is_dashes)
            && row.fields.iter().any(|text| text.contains("--"))
        {
            rule.check(line, Ambiguity::Rule)?;
        }
        for ((text, was_quoted), field) in row.fields.iter().zip(&row.quoted).zip(&self.fields) {
            // The quotes of an ignored column can enclose other fields and rows.
            let matters = !self.is_quoted && (field.is_some() || text.contains(['\n', self.separator]));
            if let Some(ambiguity) = Ambiguity::of_field(text, *was_quoted, self.separator).filter(|_| matters) {
                rule.check(line, ambiguity)?;
            }
            if *field == Some("expiry_us") && is_rounded(text) && parse_whole_number(text).is_some_and(|us| us != 0) {
                rule.check(line, Ambiguity::RoundedExpiry(text.clone()))?;
            }
        }
        Ok(())
    }

    fn record(&self, row: Vec<String>) -> Result<Record<'static>, String> {
        let mut record = Record::default();
        let mut has_value = false;
        for (field, text) in self.fields.iter().zip(row) {
            let Some(field) = *field else { continue };
            has_value |= field.starts_with("value");
            let number =
                || parse_whole_number(&text).ok_or_else(|| format!("{field:?} is {text:?}, not a whole number"));
            match field {
                _ if text.is_empty() => {}
                "key" => record.key = Some(text.into()),
                "key_base64" => record.key_base64 = Some(text.into()),
                "value" => record.value = Some(text.into()),
                "value_base64" => record.value_base64 = Some(text.into()),
                "ttl_ms" => record.ttl_ms = Some(number()?),
                "expiry_us" => record.expiry_us = Some(number()?),
                _ => {
                    record.delete = match (text.trim().to_ascii_lowercase().as_str(), parse_whole_number(&text)) {
                        ("true", _) | (_, Some(1)) => true,
                        ("false", _) | (_, Some(0)) => false,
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
