//! Lets the check of a range skip long stretches of deleted keys, such as the finished jobs of a queue.
//!
//! A scan finds them before the write takes the lock that orders all writes. Only a later put can give such a gap a key, and the log
//! has those puts. Forgetting a gap is always safe: the check then steps over its keys.

use std::collections::BTreeMap;
use std::ops::Bound;

use mainstay_engine::batch::{self, Batch, Keyspace, Op};
use mainstay_engine::log::Reader;
use mainstay_engine::record::Kind;
use mainstay_engine::store::{Newest, Store, WriteId};
use mainstay_engine::table::within_steps;
use mainstay_engine::tree::{ScanEntry, View};
use mainstay_engine::{Epoch, KeyRange, Lsn, Result};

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

/// Whether a key is before the end of a range. An empty end is the end of the keyspace.
fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Ranges without live keys.
#[derive(Debug, Default)]
pub(super) struct EmptyRanges {
    /// The end of each gap by its start. Gaps do not overlap.
    ends: BTreeMap<Vec<u8>, Vec<u8>>,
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

    /// Adds the gaps of a range. Returns `None` if the search must end.
    fn search(
        &mut self,
        view: &View,
        range: &ScannedRange,
        steps: &mut u64,
        accepts: &mut impl FnMut(usize) -> bool,
    ) -> Option<()> {
        let parts: Vec<_> =
            self.parts(&range.start, &range.end).map(|(start, end)| (start.to_vec(), end.to_vec())).collect();
        let mut keys = 0;
        for (mut from, end) in parts {
            let mut scan = view.scan(Keyspace::USER, KeyRange::decode(&from, &end), false);
            loop {
                let before = *steps;
                let entry = within_steps(steps, || scan.next_entry())?.ok()?;
                let key = entry.map(|entry| entry.key);
                let is_empty = key.map_or(!is_before(&from, &end), |key| key == from);
                let needed = steps_for(entry.map_or(0, |entry| entry.envelope.len()));
                if before - *steps >= GAP_STEPS_MIN + needed && !is_empty && self.ends.len() < GAPS_MAX {
                    self.ends.insert(from.clone(), key.unwrap_or(&end).to_vec());
                }
                let Some(ScanEntry { key, lsn, envelope }) = entry else { break };
                keys += 1;
                (keys <= range.keys && lsn <= range.lsn && accepts(key.len() + envelope.len())).then_some(())?;
                key.clone_into(&mut from);
                from.push(0);
            }
        }
        Some(())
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
            Some((_, end)) if is_before(key, end) => key.clone_into(end),
            _ => {}
        }
    }

    /// Returns the parts of a range that are outside of all gaps, in their order.
    pub(super) fn parts<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let gaps = self.ends.iter().filter(move |(from, to)| is_before(start, to) && is_before(from, end));
        let starts = [start].into_iter().chain(gaps.clone().map(|(_, to)| &to[..]).filter(|to| !to.is_empty()));
        let ends = gaps.map(|(from, _)| Some(&from[..])).chain([None]);
        starts.zip(ends).filter_map(move |(from, gap)| match gap {
            Some(gap) => (from < gap).then_some((from, gap)),
            None => is_before(from, end).then_some((from, end)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_of_a_range_have_exactly_its_keys_outside_of_the_gaps() {
        let keys = ["", "a", "b", "c", "d", "e"].map(str::as_bytes);
        let has = |(start, end): (&[u8], &[u8]), key: &[u8]| start <= key && is_before(key, end);
        let ranges = || keys.into_iter().flat_map(|start| keys.map(|end| (start, end)));
        let valid = || ranges().filter(|range| has(*range, range.0));
        let pairs = valid().flat_map(|a| valid().filter(move |b| !is_before(b.0, a.1)).map(move |b| [a, b]));
        for (two, put) in pairs.flat_map(|two| keys.map(|put| (two, put))) {
            let mut gaps =
                EmptyRanges { ends: two.map(|(start, end)| (start.to_vec(), end.to_vec())).into(), log: None };
            gaps.end_at(put);
            let is_skipped = |key| two.iter().any(|gap| has(*gap, key) && !(has(*gap, put) && put <= key));
            for (range, key) in ranges().flat_map(|range| keys.map(|key| (range, key))) {
                let times = gaps.parts(range.0, range.1).filter(|part| has(*part, key)).count();
                assert_eq!(
                    times,
                    usize::from(has(range, key) && !is_skipped(key)),
                    "{two:?} {put:?} {range:?} {key:?}"
                );
            }
        }
    }
}
