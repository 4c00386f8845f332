//! Shows what an undo would do: a sample and the numbers for people, and each key for programs.

use std::io::Write;

use mainstay_status::format::json::json_line;
use mainstay_status::format::plural::{counted, counted_as};
use serde::Serialize;

use super::decide::{Damage, Decision, Difference, StoredValue};
use super::report::{DamageCounts, UndoReport};
use crate::notation::{JsonValue, Notation};
use crate::output;

/// Number of keys that the sample has for each kind of damage, and for the keys that stay.
const SAMPLE_KEYS: usize = 5;
/// Maximum width of a key or a value in the sample, in characters.
const COLUMN_WIDTH: usize = 40;
/// Number of bytes at each end of a long value that suffice to fill a column.
const END_BYTES: usize = 4 * COLUMN_WIDTH;

/// Returns the word for a decision that the user should see.
const fn action(decision: Decision<'_>) -> Option<&'static str> {
    match decision {
        Decision::Put { .. } => Some("put"),
        Decision::Delete { .. } => Some("delete"),
        Decision::Keep => Some("keep"),
        Decision::LeftOut | Decision::Done | Decision::Expired => None,
    }
}

#[derive(Serialize)]
struct Line<'a> {
    change: &'a str,
    mistake: Damage,
    key: JsonValue<'a>,
    /// The old value.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<JsonValue<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    present_value: Option<JsonValue<'a>>,
}

/// Prints the JSON line of a key, if the undo would change or keep it.
pub(super) fn print_line(
    out: &mut impl Write,
    notation: Notation,
    difference: &Difference,
    decision: Decision<'_>,
) -> anyhow::Result<()> {
    let Some(change) = action(decision) else { return Ok(()) };
    let line = Line {
        change,
        mistake: difference.damage(),
        key: notation.json(&difference.key),
        value: difference.old.as_ref().map(|old| notation.json(&old.data)),
        present_value: difference.present.as_ref().map(|present| notation.json(&present.data)),
    };
    json_line(out, &line)
}

/// The first keys of each kind.
#[derive(Debug, Default)]
pub(super) struct Sample {
    /// The rows for each kind of damage, and then those of the keys that stay.
    groups: [Vec<Vec<String>>; 4],
    is_partial: bool,
}

impl Sample {
    pub(super) fn add(&mut self, notation: Notation, difference: &Difference, decision: Decision<'_>) {
        let Some(action) = action(decision) else { return };
        let [deleted, changed, created, kept] = &mut self.groups;
        let group = match difference.damage() {
            _ if decision == Decision::Keep => kept,
            Damage::Deleted => deleted,
            Damage::Changed => changed,
            Damage::Created => created,
        };
        if group.len() == SAMPLE_KEYS {
            self.is_partial = true;
            return;
        }
        let value = |value: &Option<StoredValue>| match value {
            Some(value) => cell(notation, &value.data),
            None => "(no key)".to_owned(),
        };
        group.push(vec![
            action.to_owned(),
            cell(notation, &difference.key),
            difference.damage().name().to_owned(),
            value(&difference.old),
            value(&difference.present),
        ]);
    }

    /// Returns the table, unless it has no row.
    pub(super) fn into_table(self) -> Option<String> {
        let rows = self.groups.concat();
        let more = if self.is_partial { "\nthis is a sample; --dry-run -o json lists all keys" } else { "" };
        (!rows.is_empty())
            .then(|| output::table(&["undo", "key", "mistake", "old value", "present value"], rows) + more)
    }
}

fn cell(notation: Notation, bytes: &[u8]) -> String {
    let ends = bytes.first_chunk::<END_BYTES>().zip(bytes.last_chunk::<END_BYTES>());
    let text = match ends {
        Some((start, end)) if notation.is_text() => notation.column(start) + &notation.column(end),
        _ => notation.column(bytes),
    };
    output::shortened(&text, COLUMN_WIDTH)
}

/// Says what the mistake has done, and what the undo would do about it.
pub(super) fn numbers(planned: &UndoReport) -> String {
    let DamageCounts { deleted, changed, created } = planned.mistake;
    let writes = match planned.to_lsn + 1 {
        first if first == planned.until_lsn => format!("the write at LSN {first} has"),
        first => format!("the writes from LSN {first} to {} have", planned.until_lsn),
    };
    let mut parts = vec![format!("{} to put", planned.put), format!("{} to delete", planned.deleted)];
    let others = [
        (planned.changed_meanwhile, "stays because it was written later", "stay because they were written later"),
        (planned.already_done, "has its old value already", "have their old values already"),
        (planned.expired, "would have expired by now", "would have expired by now"),
        (planned.left_out, "is left out by --only", "are left out by --only"),
    ];
    parts
        .extend(others.into_iter().filter(|(keys, ..)| *keys > 0).map(|(keys, one, many)| counted_as(keys, one, many)));
    format!(
        "{writes} deleted {}, changed {changed} and created {created}: {}",
        counted(deleted, "key"),
        parts.join(", ")
    )
}
