//! The content of a simulated file, and what a crash does to it.
//!
//! Bytes that were synced and not written again survive every crash.

use std::mem;
use std::ops::Range;

use super::dice::CrashOutcome;

/// Size of a sector in bytes. A write of one sector is atomic, and space is allocated in sectors.
pub(super) const SECTOR: usize = 512;

#[derive(Clone, Debug, Hash)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    SetLen(usize),
}

#[derive(Clone, Debug, Default, Hash)]
pub(super) struct FileContent {
    /// The content that readers see.
    current: Vec<u8>,
    /// The content on the disk.
    durable: Vec<u8>,
    /// Changes since the last sync, in order. After a failed sync, `current` can contain changes that are neither here
    /// nor in `durable`.
    pending: Vec<Change>,
    /// Whether each sector of `current` uses space on the disk. Holes do not.
    allocated: Vec<bool>,
    /// Number of allocated sectors. Each write to a disk with a capacity needs this count.
    sectors: u64,
    /// Whether a write needs a free sector for each one that it overwrites. The old sectors are free afterward.
    pub(super) is_copy_on_write: bool,
}

impl FileContent {
    pub(super) fn len(&self) -> usize {
        self.current.len()
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.current
    }

    /// Returns the space that the file uses in bytes. Holes use none.
    pub(super) fn allocated(&self) -> u64 {
        self.sectors * SECTOR as u64
    }

    /// Returns how many of `len` bytes at `offset` can be written if `room` bytes are free.
    pub(super) fn fitting(&self, offset: usize, len: usize, room: u64) -> usize {
        let mut sectors_left = room / SECTOR as u64;
        for piece in pieces(offset, len) {
            if self.is_copy_on_write || !self.allocated.get(piece.start / SECTOR).copied().unwrap_or(false) {
                if sectors_left == 0 {
                    return piece.start - offset;
                }
                sectors_left -= 1;
            }
        }
        len
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        put(&mut self.current, offset, bytes);
        self.allocated.resize(self.current.len().div_ceil(SECTOR), false);
        for piece in pieces(offset, bytes.len()) {
            self.sectors += u64::from(!mem::replace(&mut self.allocated[piece.start / SECTOR], true));
        }
        self.pending.push(Change::Write { offset, bytes: bytes.to_vec() });
    }

    pub(super) fn set_len(&mut self, len: usize) {
        self.current.resize(len, 0);
        self.allocated.resize(len.div_ceil(SECTOR), false);
        self.count_sectors();
        self.pending.push(Change::SetLen(len));
    }

    fn count_sectors(&mut self) {
        self.sectors = self.allocated.iter().filter(|a| **a).count() as u64;
    }

    /// Applies a successful sync.
    pub(super) fn sync(&mut self) {
        for change in mem::take(&mut self.pending) {
            match change {
                Change::Write { offset, bytes } => put(&mut self.durable, offset, &bytes),
                Change::SetLen(len) => self.durable.resize(len, 0),
            }
        }
    }

    /// Makes `range` durable, and nothing else. Pending changes of this range are replaced with its current content.
    pub(super) fn sync_range(&mut self, range: Range<usize>) {
        let bytes = self.current.get(range.clone()).unwrap_or_default().to_vec();
        put(&mut self.durable, range.start, &bytes);
        self.pending.retain_mut(|change| {
            let Change::Write { offset, bytes: old } = change else { return true };
            let end = *offset + old.len();
            let from = range.start.max(*offset);
            let to = range.end.min(end);
            if from < to {
                old[from - *offset..to - *offset].copy_from_slice(&bytes[from - range.start..to - range.start]);
            }
            !(range.start <= *offset && end <= range.end)
        });
    }

    /// Applies a failed sync: the pending changes never reach the disk, and the next sync succeeds. With `evict`,
    /// readers no longer see the changes either.
    pub(super) fn lose_dirty(&mut self, evict: bool) {
        self.pending.clear();
        if evict {
            self.current = self.durable.clone();
            self.recount();
        }
    }

    /// Applies a power failure.
    pub(super) fn crash(&mut self, outcome: &mut CrashOutcome) {
        for change in mem::take(&mut self.pending) {
            match change {
                Change::Write { offset, bytes } => crash_write(&mut self.durable, offset, &bytes, outcome),
                Change::SetLen(len) => {
                    if outcome.survives() {
                        self.durable.resize(len, 0);
                    }
                }
            }
        }
        self.current = self.durable.clone();
        self.recount();
    }

    /// Flips a bit in all copies of a byte. Returns false if the file is shorter.
    pub(super) fn flip(&mut self, offset: usize, bit: u8) -> bool {
        let mask = 1_u8 << (bit % 8);
        let mut found = false;
        for copy in [&mut self.current, &mut self.durable] {
            if let Some(b) = copy.get_mut(offset) {
                *b ^= mask;
                found = true;
            }
        }
        for change in &mut self.pending {
            if let Change::Write { offset: start, bytes } = change
                && let Some(b) = offset.checked_sub(*start).and_then(|at| bytes.get_mut(at))
            {
                *b ^= mask;
            }
        }
        found
    }

    /// Updates `allocated` after `current` was replaced. Allocated sectors stay allocated, and every sector with data
    /// needs space.
    fn recount(&mut self) {
        self.allocated.resize(self.current.len().div_ceil(SECTOR), false);
        for (room, sector) in self.allocated.iter_mut().zip(self.current.chunks(SECTOR)) {
            *room = *room || sector.iter().any(|b| *b != 0);
        }
        self.count_sectors();
    }
}

/// Writes bytes, and extends `to` with zeros if needed.
fn put(to: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if to.len() < end {
        to.resize(end, 0);
    }
    to[offset..end].copy_from_slice(bytes);
}

/// Applies an unsynced write after a power failure. Any subset of its sectors survives. If the file grew, it may have
/// its new length without the data, and then contains zeros or random bytes instead.
fn crash_write(medium: &mut Vec<u8>, offset: usize, bytes: &[u8], outcome: &mut CrashOutcome) {
    let old_len = medium.len();
    let end = offset + bytes.len();
    let kept: Vec<_> = pieces(offset, bytes.len()).filter(|_| outcome.survives()).collect();
    let mut len = kept.last().map_or(old_len, |piece| piece.end.max(old_len));
    if len < end && outcome.coin() {
        len = end;
    }
    if len > old_len {
        medium.resize(len, 0);
        if outcome.coin() {
            // A gap before the write was never allocated, so it reads as zeros on every file system.
            if let Some(grown) = medium.get_mut(old_len.max(offset)..) {
                outcome.junk(grown);
            }
        }
    }
    for piece in kept {
        let from = piece.start - offset..piece.end - offset;
        medium[piece].copy_from_slice(&bytes[from]);
    }
}

/// Splits a range at sector boundaries.
fn pieces(offset: usize, len: usize) -> impl Iterator<Item = Range<usize>> {
    let end = offset + len;
    let mut at = offset;
    std::iter::from_fn(move || {
        if at >= end {
            return None;
        }
        let next = ((at / SECTOR + 1) * SECTOR).min(end);
        let piece = at..next;
        at = next;
        Some(piece)
    })
}
