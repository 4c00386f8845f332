//! Lets the check of a range skip long stretches of deleted keys, such as the finished jobs of a queue.
//!
//! A scan finds them before the write takes the lock that orders all writes. Only a later put can give such a gap a key, and the log
//! has those puts. Forgetting a gap is always safe: the check then steps over its keys.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use mainstay_engine::batch::{self, Batch, Keyspace, Op};
use mainstay_engine::log::Reader;
use mainstay_engine::record::Kind;
use mainstay_engine::store::{Newest, Store, WriteId};
use mainstay_engine::table::within_steps;
use mainstay_engine::tree::{ScanEntry, View};
use mainstay_engine::{Epoch, KeyBound, KeyRange, Lsn, Result};

use super::Write;
use super::ranges::ScannedRange;

/// Number of steps from which skipping a gap is cheaper than stepping over it.
const GAP_STEPS_MIN: u64 = 1024;
/// Maximum number of gaps, and of the steps to find them. The search holds up no other write, but it occupies a thread.
const GAPS_MAX: usize = 1000;
const SEARCH_STEPS_MAX: u64 = 50_000_000;

/// Returns the most steps that a scan needs for live values of this size. It reads, decompresses and copies a large value, and does so
/// again if the value had to wait for its turn.
pub(super) const fn steps_for(bytes: usize) -> u64 {
    bytes as u64 / 32
}

/// Ranges without live keys.
#[derive(Debug, Default)]
pub(super) struct EmptyRanges {
    /// The end of each gap by its start. Gaps do not overlap.
    ends: BTreeMap<Vec<u8>, KeyBound>,
    /// A log reader at the first record that the gaps do not reflect.
    log: Option<Reader>,
}

impl EmptyRanges {
    /// Finds the gaps in the ranges of a write, up to the first change. It also ends when `accepts` returns false for the size of a
    /// live key with its value. It ignores errors, because the write meets them again.
    pub(super) fn find(store: &Store, epoch: Epoch, write: &Write, mut accepts: impl FnMut(usize) -> bool) -> Self {
        let mut gaps = Self::default();
        let newest = |newest: &Newest| Ok((None::<Batch>, newest.view().clone()));
        let Ok(view) = store.transact(WriteId::default(), epoch, newest).map(|done| done.result) else { return gaps };
        let mut steps = SEARCH_STEPS_MAX;
        let _ = write.ranges().try_for_each(|range| gaps.search(&view, range, &mut steps, &mut accepts));
        if !gaps.ends.is_empty() {
            gaps.log = store.log().reader(view.lsn().next()).ok();
            gaps.read_log(store.log().last().lsn, |_| true);
        }
        gaps
    }

    /// Adds the gaps of a range, and says whether the search can continue with the next range.
    fn search(
        &mut self,
        view: &View,
        scanned: &ScannedRange,
        steps: &mut u64,
        accepts: &mut impl FnMut(usize) -> bool,
    ) -> ControlFlow<()> {
        let parts: Vec<_> = self.parts(scanned.range.borrowed()).map(|part| part.to_vec()).collect();
        let mut keys = 0;
        for mut rest in parts {
            let mut scan = view.scan(Keyspace::USER, rest.borrowed(), false);
            loop {
                let before = *steps;
                let Some(Ok(entry)) = within_steps(steps, || scan.next_entry()) else { return ControlFlow::Break(()) };
                let gap = entry.map_or(rest.borrowed(), |entry| KeyRange::between(&rest.start[..], entry.key));
                let needed = steps_for(entry.map_or(0, |entry| entry.envelope.len()));
                if before - *steps >= GAP_STEPS_MIN + needed && !gap.is_empty() && self.ends.len() < GAPS_MAX {
                    let KeyRange { start, end } = gap.to_vec();
                    self.ends.insert(start, end);
                }
                let Some(ScanEntry { key, lsn, envelope }) = entry else { break };
                keys += 1;
                // The check ends at the first change, so it would not reach any later gap.
                let has_changed = keys > scanned.keys || lsn > scanned.lsn;
                if has_changed || !accepts(key.len() + envelope.len()) {
                    return ControlFlow::Break(());
                }
                key.clone_into(&mut rest.start);
                rest.start.push(0);
            }
        }
        ControlFlow::Continue(())
    }

    /// Makes the gaps valid for the newest state. It waits for no disk.
    pub(super) fn update(&mut self, newest: &Newest) {
        if !self.ends.is_empty() {
            self.read_log(newest.view().lsn(), Reader::is_in_memory);
        }
    }

    /// Shortens the gaps by the puts up to `last`. Forgets all gaps if it cannot read these records.
    fn read_log(&mut self, last: Lsn, may_read: impl Fn(&Reader) -> bool) {
        let Some(mut log) = self.log.take() else { return self.ends.clear() };
        while log.next_lsn() <= last {
            if !may_read(&log) || !self.read_chunk(&mut log, last).unwrap_or(false) {
                return self.ends.clear();
            }
        }
        self.log = Some(log);
    }

    fn read_chunk(&mut self, log: &mut Reader, last: Lsn) -> Result<bool> {
        let Some(chunk) = log.next(last, Reader::CHUNK_BYTES)? else { return Ok(false) };
        for record in chunk.records() {
            let record = record?;
            for op in batch::ops(record.body).take_while(|_| record.header.kind == Kind::Batch) {
                if let Op::Put { keyspace: Keyspace::USER, key, .. } = op? {
                    self.end_at(key);
                }
            }
        }
        Ok(true)
    }

    /// Shortens the gap that contains `key`, so that it ends before that key.
    fn end_at(&mut self, key: &[u8]) {
        let mut earlier = self.ends.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        match earlier.next_back() {
            Some((start, _)) if start == key => drop(self.ends.remove(key)),
            Some((_, end)) if end.is_after(key) => *end = KeyBound::Key(key.to_vec()),
            _ => {}
        }
    }

    /// Returns the parts of a range that are outside of all gaps, in their order.
    pub(super) fn parts<'a>(&'a self, range: KeyRange<&'a [u8]>) -> impl Iterator<Item = KeyRange<&'a [u8]>> {
        let gaps = self.ends.iter().filter(move |(start, end)| end.is_after(range.start) && range.end.is_after(start));
        // A part starts where the range starts or a gap ends, and it ends where the next gap starts or the range ends.
        let starts = [range.start].into_iter().chain(gaps.clone().filter_map(|(_, end)| end.key()));
        let ends = gaps.map(|(start, _)| KeyBound::Key(&start[..])).chain([range.end]);
        starts.zip(ends).map(|(start, end)| KeyRange { start, end }).filter(|part| !part.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_range_have_exactly_its_keys_outside_of_the_gaps() {
        let keys = ["", "a", "b", "c", "d", "e"].map(str::as_bytes);
        let is_before = |key: &[u8], end: &[u8]| end.is_empty() || key < end;
        let has = |(start, end): (&[u8], &[u8]), key: &[u8]| start <= key && is_before(key, end);
        let ranges = || keys.into_iter().flat_map(|start| keys.map(|end| (start, end)));
        let valid = || ranges().filter(|range| has(*range, range.0));
        let pairs = valid().flat_map(|a| valid().filter(move |b| !is_before(b.0, a.1)).map(move |b| [a, b]));
        for (two, put) in pairs.flat_map(|two| keys.map(|put| (two, put))) {
            let mut gaps = EmptyRanges {
                ends: two.map(|(start, end)| (start.to_vec(), KeyBound::decode(end.to_vec()))).into(),
                log: None,
            };
            gaps.end_at(put);
            let is_skipped = |key| two.iter().any(|gap| has(*gap, key) && !(has(*gap, put) && put <= key));
            for (range, key) in ranges().flat_map(|range| keys.map(|key| (range, key))) {
                let times = gaps.parts(KeyRange::decode(range.0, range.1)).filter(|part| part.contains(key)).count();
                assert_eq!(
                    times,
                    usize::from(has(range, key) && !is_skipped(key)),
                    "{two:?} {put:?} {range:?} {key:?}"
                );
            }
        }
    }
}
