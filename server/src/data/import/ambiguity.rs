//! Warns of the rows of a table that have a second reading.
//!
//! Between tabs or bars, a spreadsheet quotes a field as CSV does, `sqlite3` writes it as it is, and PostgreSQL's `COPY` escapes it with
//! backslashes. A file does not say which program wrote it. The import always reads it as CSV.

use crate::output;

/// How to get a file that has only one reading.
pub(super) const EXPORT_CSV: &str = "export real CSV, with `sqlite3 -csv -header` or PostgreSQL's `COPY … TO STDOUT WITH (FORMAT csv, HEADER)`, and with \
     binary values in base64 in a column \"value_base64\"";
/// Maximum number of further ambiguous lines that the final warning lists.
const NAMED_MAX: usize = 10;

/// Why a field has a second reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ambiguity {
    Quotes,
    Escape,
    Null,
    Hex,
    /// The whole row consists of dashes.
    Rule,
}

/// Whether the shells of databases write tables with this separator that are not CSV.
pub(super) const fn is_of_shells(separator: char) -> bool {
    matches!(separator, '\t' | '|')
}

impl Ambiguity {
    pub(super) fn of(field: &str, was_quoted: bool, separator: char) -> Option<Self> {
        match (was_quoted, is_of_shells(separator)) {
            (false, _) if field == "\\N" => Some(Self::Null),
            (false, _) if field.strip_prefix("\\x").is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit())) => {
                Some(Self::Hex)
            }
            (false, true) => is_escaped(field).then_some(Self::Escape),
            (true, true) => Some(Self::Quotes),
            (_, false) => None,
        }
    }

    const fn text(self) -> &'static str {
        match self {
            Self::Quotes => {
                "the quotes around a field are removed, but in the text output of a database they belong to the value"
            }
            Self::Escape => {
                "a backslash is stored as it is, but in the text output of PostgreSQL or MySQL it starts an escape"
            }
            Self::Hex => "\\x and its digits are stored as text, but in the output of PostgreSQL they stand for bytes",
            Self::Rule => {
                "a row of dashes is stored as a record, but in the text output of a database it only underlines the header"
            }
            Self::Null => {
                "\\N is stored with its backslash, but in the text output of PostgreSQL or MySQL it means NULL"
            }
        }
    }
}

/// Whether a text has backslashes, and each starts an escape that a database writes. One at the end may escape the separator.
fn is_escaped(text: &str) -> bool {
    let mut escapes = text.split("\\\\").flat_map(|part| part.split('\\').skip(1));
    text.contains('\\') && escapes.all(|rest| rest.is_empty() || rest.starts_with(['0', 'b', 'f', 'n', 'r', 't', 'v']))
}

/// Warns at once about the first line with each kind of ambiguity, and lists the other lines when dropped.
#[derive(Debug, Default)]
pub(super) struct AmbiguityWarnings {
    explained: Vec<Ambiguity>,
    last_line: u64,
    others: usize,
    named: Vec<String>,
}

impl AmbiguityWarnings {
    pub(super) fn add(&mut self, line: u64, kind: Ambiguity) {
        let is_new_line = std::mem::replace(&mut self.last_line, line) != line;
        if !self.explained.contains(&kind) {
            self.explained.push(kind);
            output::eprint(format!(
                "warning: line {line}: {}; if the file comes from there, {EXPORT_CSV}",
                kind.text()
            ));
        } else if is_new_line {
            self.others += 1;
            self.named.extend((self.others <= NAMED_MAX).then(|| format!("line {line}")));
        }
    }
}

impl Drop for AmbiguityWarnings {
    fn drop(&mut self) {
        if self.others > 0 {
            let more =
                if self.others > NAMED_MAX { format!(" and {} more", self.others - NAMED_MAX) } else { String::new() };
            output::eprint(format!("warning: there is also another reading of {}{more}", self.named.join(", ")));
        }
    }
}
