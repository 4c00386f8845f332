//! Reads JSON or CSV, and groups the records into batches of operations. The reader stops at the first invalid or ambiguous line.

use mainstay_engine::limits::BATCH_BYTES_MAX;
use tokio::sync::mpsc;

use super::ambiguity::{Ambiguity, AmbiguityRule};
use super::batch::{self, Batch, BatchSize};
use super::csv::{ColumnArgs, Header};
use super::error::{Cause, InputError};
use super::json::JsonReader;
use super::lines::LineReader;
use super::record::{self, ParsedLine};
use super::repeats::RepeatCounter;
use super::summary::InputCounts;

/// A lower expiry is before 1974, but would be plausible in seconds or milliseconds.
const PLAUSIBLE_EXPIRY_US: u64 = 100_000_000_000_000;

/// Returns the time of the cluster in microseconds since the Unix epoch. May block.
pub(super) type Clock = Box<dyn FnMut() -> anyhow::Result<u64> + Send>;

enum Format {
    /// No record was read yet.
    Unknown,
    Json(JsonReader),
    Csv(Header),
}

pub(super) struct BatchReader {
    pub(super) lines: LineReader,
    pub(super) columns: ColumnArgs,
    pub(super) size: BatchSize,
    pub(super) rule: AmbiguityRule,
    pub(super) clock: Clock,
}

struct NumberedRecord {
    /// The line in which the record starts.
    line: u64,
    parsed: ParsedLine,
}

impl BatchReader {
    /// Sends batches until the input ends, a line is refused, or the receiver is closed. Blocks. The counts are those of the whole
    /// input only in the first case.
    pub(super) fn run(mut self, out: &mpsc::Sender<Result<Batch, InputError>>) -> InputCounts {
        self.read(|batch| out.blocking_send(Ok(batch)).is_ok()).unwrap_or_else(|error| {
            let _ = out.blocking_send(Err(error));
            InputCounts::default()
        })
    }

    fn read(&mut self, send: impl Fn(Batch) -> bool) -> Result<InputCounts, InputError> {
        let mut format = Format::Unknown;
        let mut batch = Batch::default();
        let mut repeats = RepeatCounter::default();
        let mut expired = 0;
        while let Some(NumberedRecord { line, parsed }) = self.next(&mut format)? {
            let ParsedLine { mut operation, expiry_us, lost } = parsed;
            if let Some(long) = operation.ttl_ms().and_then(Ambiguity::of_ttl) {
                self.rule.check(line, long).map_err(|cause| InputError::at(line, cause))?;
            }
            if let Some(expiry_us) = expiry_us {
                let left_us = self.time_left_us(line, expiry_us).map_err(|cause| InputError::at(line, cause))?;
                if left_us == 0 {
                    expired += 1;
                    continue;
                }
                operation.expire_after(left_us);
            }
            let key_hash = batch::hash(&operation.key);
            if !operation.is_range() {
                repeats.add(key_hash);
            }
            if batch.is_full(&operation, key_hash, &lost, self.size) && !send(std::mem::take(&mut batch)) {
                return Ok(InputCounts::default());
            }
            batch.lost = lost;
            batch.add(line, operation, key_hash);
            if batch.lost.is_some() && batch.bytes > BATCH_BYTES_MAX as u64 {
                let what = "these lines have the same field \"lost\", but no write is that large";
                return Err(InputError::at(line, what.to_owned()));
            }
        }
        if batch.records > 0 {
            send(batch);
        }
        let ignored_lines = if let Format::Csv(header) = format { header.ignored_lines } else { 0 };
        Ok(InputCounts {
            expired,
            repeated: repeats.repeated,
            repeated_is_lower_bound: repeats.is_lower_bound,
            ignored_lines,
        })
    }

    fn next(&mut self, format: &mut Format) -> Result<Option<NumberedRecord>, InputError> {
        let lines = &mut self.lines;
        loop {
            match format {
                Format::Json(json) => {
                    return Ok(json.next(lines)?.map(|parsed| NumberedRecord { line: lines.number, parsed }));
                }
                Format::Unknown if starts_with_array(lines)? => *format = Format::Json(JsonReader::default()),
                _ if !lines.advance_to_record().map_err(|what| InputError::at(lines.number, what))? => return Ok(None),
                Format::Unknown if is_json(&lines.text) => {
                    let mut json = JsonReader::default();
                    let parsed = json.first(lines)?;
                    *format = Format::Json(json);
                    return Ok(Some(NumberedRecord { line: lines.number, parsed }));
                }
                Format::Unknown => *format = Format::Csv(Header::find(lines, &self.columns, &mut self.rule)?),
                Format::Csv(header) => {
                    let line = lines.number;
                    let row = header.read(lines, &mut self.rule).map_err(|cause| InputError::at(line, cause))?;
                    if let Some(row) = row {
                        let parsed = record::check(row).map_err(|what| InputError::at(line, what))?;
                        return Ok(Some(NumberedRecord { line, parsed }));
                    }
                }
            }
        }
    }

    /// Returns the time until an expiry, or 0 if it has passed.
    fn time_left_us(&mut self, line: u64, expiry_us: u64) -> Result<u64, Cause> {
        let now_us = (self.clock)().map_err(Cause::NoTime)?;
        // A machine without a battery can start in 1970, and so can its cluster.
        if expiry_us < PLAUSIBLE_EXPIRY_US && now_us >= PLAUSIBLE_EXPIRY_US {
            self.rule.check(line, Ambiguity::EarlyExpiry(expiry_us))?;
        }
        Ok(expiry_us.saturating_sub(now_us))
    }
}

/// An array can be one line of any length, so it must be recognized before a line is read.
fn starts_with_array(lines: &mut LineReader) -> Result<bool, InputError> {
    let first = lines.peek().map_err(|what| InputError::at(lines.number, what))?;
    Ok(first == Some(b'['))
}

fn is_json(first_line: &str) -> bool {
    first_line.trim_start().starts_with(['{', '[']) || first_line.trim() == "null"
}

#[cfg(test)]
mod tests;
