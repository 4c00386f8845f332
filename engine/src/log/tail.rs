//! The most recent records, kept in memory for readers.
//!
//! Records that are not in a file yet are always kept here, whatever the size limit.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use super::Chunk;
use crate::lsn::Lsn;
use crate::table::large_reads::LARGE_BYTES;

const BLOCK_BYTES: usize = 64 << 10;
/// Size limit until there is a first reader. This much stays in the processor's cache, which makes appending much
/// cheaper.
const UNREAD_BYTES: usize = 4 * BLOCK_BYTES;

#[derive(Debug, Default)]
struct Block {
    bytes: Vec<u8>,
    /// LSNs increase, but may jump.
    starts: Vec<RecordStart>,
}

#[derive(Clone, Copy, Debug)]
struct RecordStart {
    lsn: Lsn,
    offset: u32,
}

/// Consecutive records of a block.
struct Selection {
    range: Range<usize>,
    first: Lsn,
    last: Lsn,
}

impl Block {
    fn memory(&self) -> usize {
        self.bytes.capacity() + self.starts.capacity() * size_of::<RecordStart>()
    }

    fn last(&self) -> Lsn {
        self.starts.last().map_or(Lsn::ZERO, |record| record.lsn)
    }

    /// Selects the records in `from..=upto`, at most `max_bytes` but at least one.
    fn select(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> Option<Selection> {
        let i = self.starts.partition_point(|record| record.lsn < from);
        let RecordStart { lsn: first, offset: start } = *self.starts.get(i)?;
        if first > upto {
            return None;
        }
        let start = start as usize;
        let end_of = |j: usize| self.starts.get(j + 1).map_or(self.bytes.len(), |next| next.offset as usize);
        let within = self.starts.partition_point(|record| record.lsn <= upto);
        let fit = (i..within).take_while(|j| end_of(*j) - start <= max_bytes).count().max(1);
        let last = i + fit - 1;
        Some(Selection { range: start..end_of(last), first, last: self.starts.get(last)?.lsn })
    }
}

enum TailSlice {
    Shared(Arc<Block>, Range<usize>),
    Copied(Vec<u8>),
}

pub(super) enum TailRead {
    /// The records are in a file and no longer in the cache.
    Elsewhere,
    /// There are no records in the range.
    Nothing,
    /// The records, to be copied after the lock is released.
    Found(TailSlices),
}

pub(super) struct TailSlices {
    first: Lsn,
    last: Lsn,
    pieces: Vec<TailSlice>,
}

impl TailSlices {
    /// Returns the number of bytes that are not copied yet.
    pub(super) fn shared_bytes(&self) -> usize {
        self.pieces.iter().map(|piece| if let TailSlice::Shared(_, range) = piece { range.len() } else { 0 }).sum()
    }

    pub(super) fn into_chunk(self) -> Chunk {
        let len = self.pieces.iter().map(|piece| match piece {
            TailSlice::Shared(_, range) => range.len(),
            TailSlice::Copied(bytes) => bytes.len(),
        });
        let mut bytes = Vec::with_capacity(if self.pieces.len() > 1 { len.sum() } else { 0 });
        for p in self.pieces {
            match p {
                TailSlice::Shared(block, range) => bytes.extend_from_slice(&block.bytes[range]),
                TailSlice::Copied(b) if bytes.is_empty() => bytes = b,
                TailSlice::Copied(b) => bytes.extend_from_slice(&b),
            }
        }
        Chunk { first: self.first, last: self.last, bytes }
    }
}

/// The recent records. The caller holds a lock for each call.
#[derive(Debug)]
pub(super) struct TailCache {
    blocks: VecDeque<Arc<Block>>,
    open: Block,
    /// Memory of `blocks`, in bytes.
    sealed_bytes: usize,
    bytes_max: usize,
    /// Whether there has been a reader.
    read: bool,
    /// All records above this LSN are in the cache.
    floor: Lsn,
    last: Lsn,
    /// The new end of the log after each truncation, in order.
    cuts: Vec<Lsn>,
}

impl TailCache {
    pub(super) fn new(last: Lsn, bytes_max: usize) -> Self {
        Self {
            blocks: Default::default(),
            open: Default::default(),
            sealed_bytes: 0,
            bytes_max,
            read: false,
            floor: last,
            last,
            cuts: Vec::new(),
        }
    }

    /// Notes that there is a reader: from now on the full size limit applies.
    pub(super) fn note_reader(&mut self) {
        self.read = true;
    }

    /// Adds a record. Drops the oldest blocks above the size limit if they are in files, which is the case up to
    /// `written`.
    pub(super) fn push(&mut self, lsn: Lsn, record: &[u8], written: Lsn) {
        if !self.open.bytes.is_empty() && self.open.bytes.len() + record.len() > BLOCK_BYTES {
            self.seal();
        }
        // A block contains at most `BLOCK_BYTES` or a single record, so the offset fits into a `u32`.
        self.open.starts.push(RecordStart { lsn, offset: self.open.bytes.len() as u32 });
        self.open.bytes.extend_from_slice(record);
        self.last = lsn;
        if record.len() > LARGE_BYTES {
            // Readers copy the open block while they hold the lock.
            self.seal();
        }
        let bytes_max = if self.read { self.bytes_max } else { self.bytes_max.min(UNREAD_BYTES) };
        while self.bytes() > bytes_max {
            match self.blocks.front() {
                Some(b) if b.last() <= written => {
                    self.floor = b.last();
                    self.sealed_bytes -= b.memory();
                    self.blocks.pop_front();
                }
                _ => return,
            }
        }
    }

    fn seal(&mut self) {
        let mut sealed = std::mem::take(&mut self.open);
        // Free unused memory only if there is much of it, because shrinking copies the block.
        if sealed.memory() > sealed.bytes.len() * 5 / 4 {
            sealed.bytes.shrink_to_fit();
            sealed.starts.shrink_to_fit();
        }
        self.sealed_bytes += sealed.memory();
        self.blocks.push_back(Arc::new(sealed));
        self.open.bytes.reserve(BLOCK_BYTES.min(self.bytes_max / 4));
    }

    /// Whether all records from this LSN on are in memory.
    pub(super) fn has(&self, from: Lsn) -> bool {
        from > self.floor
    }

    /// Returns the records in `from..=upto`.
    pub(super) fn read(&self, from: Lsn, upto: Lsn, max_bytes: usize) -> TailRead {
        if from > upto || from > self.last {
            return TailRead::Nothing;
        }
        if !self.has(from) {
            return TailRead::Elsewhere;
        }
        let mut out = TailSlices { first: Lsn::ZERO, last: Lsn::ZERO, pieces: Vec::new() };
        let mut room = max_bytes;
        let mut next = from;
        let skip = self.blocks.partition_point(|b| b.last() < from);
        let sealed = self.blocks.range(skip..).map(Some);
        for block in sealed.chain([None]) {
            let b = block.map_or(&self.open, |b| b);
            let Some(Selection { range, first, last }) = b.select(next, upto, room) else { continue };
            if out.pieces.is_empty() {
                out.first = first;
            } else if range.len() > room {
                break;
            }
            room = room.saturating_sub(range.len());
            out.last = last;
            next = last.next();
            let done = last < b.last();
            out.pieces.push(match block {
                Some(b) => TailSlice::Shared(Arc::clone(b), range),
                None => TailSlice::Copied(b.bytes[range].to_vec()),
            });
            if done || room == 0 {
                break;
            }
        }
        if out.pieces.is_empty() { TailRead::Nothing } else { TailRead::Found(out) }
    }

    /// Drops all records after a truncation to `last`. Everything up to there is in files.
    pub(super) fn cut(&mut self, last: Lsn) {
        self.blocks.clear();
        self.open = Block::default();
        self.sealed_bytes = 0;
        self.floor = last;
        self.last = last;
        self.cuts.push(last);
    }

    /// Memory in use, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.sealed_bytes + self.open.memory()
    }

    /// Number of truncations.
    pub(super) fn cut_count(&self) -> usize {
        self.cuts.len()
    }

    /// The lowest end of the log since truncation number `seen`.
    pub(super) fn lowest_cut_since(&self, seen: usize) -> Option<Lsn> {
        self.cuts.get(seen..).and_then(|c| c.iter().min().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(t: &TailCache, from: u64, upto: u64, max: usize) -> Option<(u64, u64, usize)> {
        match t.read(Lsn(from), Lsn(upto), max) {
            TailRead::Found(p) => {
                let c = p.into_chunk();
                Some((c.first.0, c.last.0, c.bytes.len()))
            }
            TailRead::Elsewhere => panic!("elsewhere"),
            TailRead::Nothing => None,
        }
    }

    #[test]
    fn unwritten_records_stay_and_others_are_dropped_by_size() {
        let mut t = TailCache::new(Lsn(0), 115 << 10);
        for n in 1..=10 {
            t.push(Lsn(n), &vec![n as u8; 40 << 10], Lsn(0));
        }
        assert_eq!(read(&t, 1, 10, usize::MAX), Some((1, 10, 400 << 10)));
        t.push(Lsn(1000), &[0; 10], Lsn(10));
        assert!(matches!(t.read(Lsn(8), Lsn(1000), 1), TailRead::Elsewhere));
        assert_eq!(read(&t, 10, 2000, usize::MAX), Some((10, 1000, (40 << 10) + 10)));
        assert_eq!(read(&t, 11, 1000, 1), Some((1000, 1000, 10)));
        assert_eq!(read(&t, 11, 999, 1), None);
        assert_eq!(read(&t, 1001, 2000, 1), None);
    }

    #[test]
    fn the_size_limit_includes_the_index_and_unused_capacity() {
        for record in [1, 20, 40 << 10] {
            let mut t = TailCache::new(Lsn(0), 1 << 20);
            t.note_reader();
            let mut most = 0;
            for n in 1..=(4 << 20) / (record as u64 + 16) {
                t.push(Lsn(n), &vec![0; record], Lsn(n));
                let memory: usize = t.blocks.iter().map(|b| b.memory()).sum();
                assert_eq!(t.bytes(), memory + t.open.memory());
                most = most.max(t.bytes());
            }
            assert!(most <= (1 << 20) + 2 * BLOCK_BYTES && most > 1 << 19, "{most} bytes with records of {record}");
            assert!(t.blocks.iter().all(|b| b.memory() <= b.bytes.len() * 5 / 4 + b.starts.len() * 32));
        }
    }

    #[test]
    fn little_is_kept_without_readers_except_unwritten_records() {
        let mut t = TailCache::new(Lsn(0), 1 << 20);
        (1..=5000).for_each(|n| t.push(Lsn(n), &[0; 200], Lsn(n)));
        assert!(t.bytes() <= UNREAD_BYTES + 2 * BLOCK_BYTES, "{} bytes", t.bytes());
        t.note_reader();
        (5001..=9000).for_each(|n| t.push(Lsn(n), &[0; 200], Lsn(n)));
        assert!(t.bytes() > 1 << 19, "{} bytes", t.bytes());
        let mut t = TailCache::new(Lsn(0), 1 << 20);
        (1..=5000).for_each(|n| t.push(Lsn(n), &[0; 200], Lsn(0)));
        assert_eq!(read(&t, 1, 5000, 200), Some((1, 1, 200)));
    }

    #[test]
    fn a_chunk_respects_its_limit_but_has_at_least_one_record() {
        let mut t = TailCache::new(Lsn(0), 1 << 20);
        (1..=5000).for_each(|n| t.push(Lsn(n), &[0; 100], Lsn(0)));
        assert_eq!(read(&t, 1, 5000, 1), Some((1, 1, 100)));
        assert_eq!(read(&t, 1, 5000, 299), Some((1, 2, 200)));
        assert_eq!(read(&t, 600, 5000, 200_000), Some((600, 2599, 200_000)));
        assert_eq!(read(&t, 600, 700, 200_000), Some((600, 700, 10_100)));
    }
}
