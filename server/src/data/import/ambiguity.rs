//! Decides about input that has a second reading: the import refuses it, unless the user has passed `--literal`.
//!
//! A file does not say which program wrote it. Between tabs or bars, for example, a spreadsheet quotes a field as CSV does, `sqlite3`
//! writes it as it is, and PostgreSQL's `COPY` escapes it with backslashes. Every such doubt must go through [`AmbiguityRule::check`].

use std::mem::{Discriminant, discriminant};

use super::record::{EXPIRY_UNITS, unit_of};
use crate::output;

/// How to get a file that has only one reading.
pub(super) const EXPORT_CSV: &str = "export real CSV, with `sqlite3 -csv -header` or PostgreSQL's `COPY … TO STDOUT WITH (FORMAT csv, HEADER)`, and with \
     binary values in base64 in a column \"value_base64\"";

/// Why a line has a second reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ambiguity {
    Quotes,
    Escape,
    Null,
    Hex,
    /// The whole row consists of dashes.
    Rule,
    /// The last row has a key such as `Total`.
    Total,
    /// The line above the header would be a valid record.
    RecordAboveHeader,
    /// An unknown column may be meant for this field. Without it, keys that should expire or be deleted would stay.
    Column {
        name: String,
        meant: &'static str,
    },
    /// An expiry has passed, but would be plausible in seconds or milliseconds.
    EarlyExpiry(u64),
    /// A time to live is about 60 years, but would be plausible as a Unix time.
    LongTtl(u64),
    /// An expiry has an exponent, and too few digits to name a second.
    RoundedExpiry(String),
}

/// Whether the shells of databases write tables with this separator that are not CSV.
pub(super) const fn is_of_shells(separator: char) -> bool {
    matches!(separator, '\t' | '|')
}

impl Ambiguity {
    pub(super) fn of_field(field: &str, was_quoted: bool, separator: char) -> Option<Self> {
        match (was_quoted, is_of_shells(separator)) {
            (false, _) if field == "\\N" => Some(Self::Null),
            (false, _) if field.strip_prefix("\\x").is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit())) => {
                Some(Self::Hex)
            }
            (false, true) => is_escaped(field).then_some(Self::Escape),
            (true, true) => (!is_quoted_as_csv(field, separator)).then_some(Self::Quotes),
            (_, false) => None,
        }
    }

    /// Finds a time to live that is also a Unix time between 2023 and 2039. An expiry has no such check, because `export` can print any.
    pub(super) fn of_ttl(ms: u64) -> Option<Self> {
        (1_700_000_000_000..2_200_000_000_000).contains(&ms).then_some(Self::LongTtl(ms))
    }

    /// Describes both readings.
    pub(super) fn what(&self) -> String {
        match self {
            Self::Quotes => {
                "CSV removes the quotes around a field, but in the text output of a database they belong to the value"
                    .into()
            }
            Self::Escape => {
                "CSV keeps a backslash, but in the text output of PostgreSQL or MySQL it starts an escape".into()
            }
            Self::Null => "\\N is text in CSV, but in the text output of PostgreSQL or MySQL it means NULL".into(),
            Self::Hex => {
                "\\x and its digits are text in CSV, but in the output of PostgreSQL they stand for bytes".into()
            }
            Self::Rule => {
                "a row of dashes is a record in CSV, but in the text output of a database it underlines the header"
                    .into()
            }
            Self::Total => "the last row may be the totals of a spreadsheet, and not a record".into(),
            Self::RecordAboveHeader => "the line above the CSV header may be a record, and not a title".into(),
            Self::Column { name, meant } => {
                format!("the CSV header has the unknown column {name:?}, which may stand for {meant:?}")
            }
            Self::EarlyExpiry(us) => {
                format!("\"expiry_us\" {us} is before 1974, so it may be in seconds or milliseconds")
            }
            Self::LongTtl(ms) => format!("\"ttl_ms\" {ms} is over 50 years, so it may be a Unix time"),
            Self::RoundedExpiry(text) => format!("\"expiry_us\" is {text}, so a spreadsheet may have rounded it"),
        }
    }

    /// Says how to remove the doubt.
    pub(super) fn advice(&self) -> String {
        let fix = match self {
            Self::Quotes | Self::Escape | Self::Null | Self::Hex | Self::Rule => {
                format!("if the file comes from a database, {EXPORT_CSV}")
            }
            Self::Total => "remove that row".to_owned(),
            Self::RecordAboveHeader => "move the header to the top of the file".to_owned(),
            Self::Column { meant, .. } => format!("name the column {meant:?}{}", unit_of(meant)),
            Self::EarlyExpiry(_) | Self::LongTtl(_) => {
                format!("convert the numbers: {EXPIRY_UNITS}")
            }
            Self::RoundedExpiry(_) => "save that column with all its digits".to_owned(),
        };
        format!("{fix}. Otherwise, add --literal, which {}", self.literal_effect())
    }

    const fn literal_effect(&self) -> &'static str {
        match self {
            Self::Quotes => "removes the quotes",
            Self::Escape | Self::Null | Self::Hex => "stores the text as it is",
            Self::Rule | Self::Total => "stores the row as a record",
            Self::RecordAboveHeader => "ignores the lines above the header",
            Self::Column { .. } => "ignores the column",
            Self::EarlyExpiry(_) => "leaves such records out as expired",
            Self::LongTtl(_) | Self::RoundedExpiry(_) => "uses the number as it is",
        }
    }
}

/// Whether a text has backslashes, and each starts an escape that a database writes. One at the end may escape the separator.
fn is_escaped(text: &str) -> bool {
    let mut escapes = text.split("\\\\").flat_map(|part| part.split('\\').skip(1));
    text.contains('\\') && escapes.all(|rest| rest.is_empty() || rest.starts_with(['0', 'b', 'f', 'n', 'r', 't', 'v']))
}

/// Whether the content of a quoted field shows that a writer of CSV had to add the quotes. A JSON string, which is the usual value
/// with quotes of its own, has no tab, no line break, and no quote without a backslash.
fn is_quoted_as_csv(field: &str, separator: char) -> bool {
    // Two stray quotes can enclose other rows.
    if field.lines().skip(1).any(|line| line.contains(separator)) {
        return false;
    }
    field.contains(['\t', '\r', '\n']) || (field.contains('"') && !field.contains("\\\""))
}

/// What one import does about ambiguous lines.
#[derive(Debug)]
pub(super) struct AmbiguityRule {
    is_literal: bool,
    reported: Vec<Discriminant<Ambiguity>>,
}

impl AmbiguityRule {
    pub(super) const fn new(is_literal: bool) -> Self {
        Self { is_literal, reported: Vec::new() }
    }

    /// Refuses an ambiguous line. With `--literal`, names the first line of each kind, because the user may have seen only one kind.
    pub(super) fn check(&mut self, line: u64, ambiguity: Ambiguity) -> Result<(), Ambiguity> {
        if !self.is_literal {
            return Err(ambiguity);
        }
        let kind = discriminant(&ambiguity);
        if !self.reported.contains(&kind) {
            self.reported.push(kind);
            output::eprint(format!("line {line}: {}; --literal {}", ambiguity.what(), ambiguity.literal_effect()));
        }
        Ok(())
    }
}
