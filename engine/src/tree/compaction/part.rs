//! A part of a merge: all versions of the keys in one range. It works in steps, and one thread at a time works on it.

use crate::error::Result;
use crate::lsn::Lsn;
use crate::space::MergeReservation;
use crate::table::superseded::SupersededVersion;
use crate::table::times::CommitTimestamps;
use crate::table::{EntryRef, KeySample};
use crate::tree::merge_cursor::MergeCursor;
use crate::{KeyBound, KeyRange};

use super::outputs::OutputTables;
use super::version_filter::{DropCounts, DropReason, FilterDecision, VersionFilter};

/// Bytes of keys and values that a part merges in one step.
pub(super) const STEP_BYTES: usize = 1 << 20;
/// Bytes of keys and values after which a part reports how much disk space its outputs take.
const REPORT_BYTES: u64 = 32 << 10;

#[derive(Debug)]
pub(super) enum MergeKind {
    /// Merges main tables. Their superseded versions go into history tables.
    Main(VersionFilter),
    /// Merges history tables. Versions that were superseded at or below this LSN are dropped.
    History(Lsn),
}

#[derive(Debug)]
pub(super) struct MergePart {
    /// Number of the part, in the order of keys.
    pub(super) number: usize,
    pub(super) outputs: OutputTables,
    pub(super) dropped: DropCounts,
    /// Bytes of keys and values merged so far.
    pub(super) processed: u64,
    /// Number of entries read so far.
    pub(super) read: u64,
    kind: MergeKind,
    cursor: MergeCursor,
    /// Whether the last main table stays open, because range deletes will be added to it.
    stays_open: bool,
    /// Tells writes that the space of the outputs will be free again. It is the last field, so that it ends after the files of the inputs or of discarded outputs are removed.
    pub(super) reservation: Option<MergeReservation>,
}

impl MergePart {
    pub(super) fn new(
        number: usize,
        kind: MergeKind,
        cursor: MergeCursor,
        outputs: OutputTables,
        stays_open: bool,
    ) -> Self {
        Self {
            number,
            outputs,
            dropped: DropCounts::default(),
            processed: 0,
            read: 0,
            kind,
            cursor,
            stays_open,
            reservation: None,
        }
    }

    /// Merges about `bytes` more. Returns true when the part is finished.
    pub(super) fn step(&mut self, bytes: usize) -> Result<bool> {
        let end = self.processed.saturating_add(bytes as u64);
        let mut is_finished = false;
        while !is_finished && self.processed < end {
            is_finished = self.merge_until(end.min(self.processed + REPORT_BYTES))?;
            // Without this, writes would take the space of the outputs for lost until the step ends.
            if let Some(reservation) = &mut self.reservation {
                reservation.set(self.outputs.written_bytes());
            }
        }
        Ok(is_finished)
    }

    /// Merges until `processed` has reached `end`. Returns true when the part is finished.
    fn merge_until(&mut self, end: u64) -> Result<bool> {
        while self.processed < end {
            if !self.cursor.advance()? {
                if !self.stays_open {
                    self.outputs.finish_main(&[], &CommitTimestamps::default())?;
                }
                return Ok(true);
            }
            let Some(entry) = self.cursor.entry() else { continue };
            self.read += 1;
            self.processed += (entry.key.len() + entry.value.map_or(0, <[u8]>::len)) as u64;
            match self.kind.judge(entry)? {
                FilterDecision::Keep => match self.kind {
                    MergeKind::Main(_) => self.outputs.add(entry)?,
                    MergeKind::History(_) => self.outputs.add_history(entry)?,
                },
                FilterDecision::Superseded(by) => self.outputs.add_superseded(entry, by)?,
                FilterDecision::Drop(why) => {
                    if let Some(count) = self.dropped.get_mut(why as usize) {
                        *count += 1;
                    }
                }
            }
        }
        Ok(false)
    }
}

impl MergeKind {
    fn judge(&mut self, entry: EntryRef<'_>) -> Result<FilterDecision> {
        match self {
            Self::Main(filter) => filter.judge(entry),
            Self::History(floor) => {
                let by = SupersededVersion::decode(entry.value.unwrap_or_default())?.by;
                Ok(if by <= *floor { FilterDecision::Drop(DropReason::History) } else { FilterDecision::Keep })
            }
        }
    }
}

/// Divides all keys into at most `parts` ranges of similar size. All versions of a key are in the same range.
pub(super) fn cut(mut samples: Vec<KeySample>, parts: usize) -> Vec<KeyRange> {
    samples.sort_unstable();
    let all: u64 = samples.iter().map(|sample| sample.bytes).sum();
    let mut cuts: Vec<Vec<u8>> = Vec::new();
    let mut before = 0;
    for KeySample { key, bytes } in samples {
        before += bytes;
        let due = before.saturating_mul(parts as u64) >= all.saturating_mul(cuts.len() as u64 + 1);
        // A cut at the start of the current range would leave an empty part.
        let start = cuts.last().map_or(&[][..], Vec::as_slice);
        if due && cuts.len() + 1 < parts && *start < *key {
            cuts.push(key);
        }
    }
    let starts = std::iter::once(Vec::new()).chain(cuts.iter().cloned());
    let ends = cuts.iter().cloned().map(KeyBound::Key).chain([KeyBound::End]);
    starts.zip(ends).map(|(start, end)| KeyRange { start, end }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn parts_cover_all_keys_without_overlap(
            samples in proptest::collection::vec((proptest::collection::vec(0u8..4, 0..4), 0u64..1000), 0..40),
            parts in 1usize..6,
        ) {
            let bounds = cut(samples.into_iter().map(|(key, bytes)| KeySample { key, bytes }).collect(), parts);
            prop_assert!((1..=parts).contains(&bounds.len()));
            prop_assert!(bounds.first().is_some_and(|b| b.start.is_empty()));
            prop_assert!(bounds.last().is_some_and(|b| b.end == KeyBound::End));
            prop_assert!(bounds.windows(2).all(|w| w[0].end.key() == Some(&w[1].start[..]) && w[0].start < w[1].start));
        }
    }

    #[test]
    fn parts_have_similar_sizes() {
        let samples = (0..100u8).map(|n| KeySample { key: vec![n], bytes: if n < 50 { 3 } else { 1 } }).collect();
        let lows: Vec<_> = cut(samples, 4).iter().map(|b| b.start.first().copied().unwrap_or_default()).collect();
        assert_eq!(lows, [0, 16, 33, 49]);
    }
}
