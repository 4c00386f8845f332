//! Writes frames to the segment files in the fastest of three ways: small slices through a memory-mapped window,
//! synced groups with direct I/O, and everything else with ordinary writes.
//!
//! The sink remembers which segment has unsynced data. The writer is responsible for the order of writes and syncs.

use std::io;
use std::sync::Arc;

use super::ahead::{MappedRange, WindowPremapper};
use super::segment::Segment;
use crate::env::Env;
use crate::fault::{Bug, planted};
use crate::fs::too_many_files;
use crate::fs::{Blocks, DIRECT_BYTES, File, read_exact_at};

/// Size of a window, in bytes. Mapping one costs about as much as forty write calls.
const WINDOW_BYTES: u64 = 256 << 10;
/// Slices of this size and larger use an ordinary write, because copying dominates their cost.
const LARGE: usize = 16 << 10;
/// Larger groups use ordinary writes, to keep the buffer for direct I/O small.
const DIRECT_MAX: usize = 512 << 10;
/// Number of synced groups in a row before direct I/O is used. Switching from a window costs more, because its pages
/// must be dropped from the page cache.
const DIRECT_AFTER: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct SegmentSink {
    /// The segment with written but unsynced data.
    unsynced: Option<Arc<Segment>>,
    window: Option<MappedRange>,
    premapper: Arc<WindowPremapper>,
    /// Set after mapping was not possible, so that it is not tried again.
    no_windows: bool,
    direct: Option<DirectSegment>,
    /// Set after direct I/O was not possible, so that it is not tried again.
    no_direct: bool,
    /// Number of synced groups since the last group without a sync.
    synced_groups: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WriteSlice<'a> {
    pub(super) segment: &'a Arc<Segment>,
    pub(super) bytes: &'a [u8],
    /// Length of the frames; the zeros after them are overwritten by the next slice.
    pub(super) len: usize,
    pub(super) offset: u64,
}

/// A segment written with direct I/O, in whole blocks. The last block is written again when frames are added to it.
/// Its existing bytes stay the same, so a power loss cannot damage them.
#[derive(Debug)]
struct DirectSegment {
    segment: Arc<Segment>,
    file: Arc<dyn File>,
    /// Content of the last, incomplete block, which starts at `from`. If `from` is `None`, it must be read first.
    last: Blocks,
    from: Option<u64>,
}

impl SegmentSink {
    pub(super) fn new(premapper: &Arc<WindowPremapper>) -> Self {
        Self { premapper: Arc::clone(premapper), ..Self::default() }
    }

    /// Writes a slice. `sync` is set for the last slice of a group that must be synced. Returns whether the group is
    /// durable already.
    pub(super) fn write(&mut self, env: &Env, slice: &WriteSlice<'_>, sync: bool) -> io::Result<bool> {
        let WriteSlice { segment, bytes, offset, .. } = *slice;
        self.synced_groups = if sync { self.synced_groups.saturating_add(1) } else { 0 };
        // Direct I/O only makes its own data durable, so there must be no unsynced data.
        let alone = self.unsynced.is_none() && self.synced_groups >= DIRECT_AFTER;
        if sync && (alone || planted(Bug::DirectPastUnsynced)) && self.write_direct(env, slice)? {
            self.unsynced = None;
            return Ok(true);
        }
        if let Some(direct) = &mut self.direct {
            direct.from = None;
        }
        // After a sync, the kernel has to make the pages of a window writable again, which is slow.
        if sync || bytes.len() >= LARGE || self.no_windows || !self.write_mapped(segment, bytes, offset)? {
            segment.file.write_all_at(bytes, offset)?;
        }
        if self.unsynced.as_ref().is_none_or(|s| !Arc::ptr_eq(s, segment)) {
            self.unsynced = Some(Arc::clone(segment));
        }
        Ok(false)
    }

    /// Writes through a mapped window. Returns false if no window is available.
    fn write_mapped(&mut self, segment: &Arc<Segment>, bytes: &[u8], offset: u64) -> io::Result<bool> {
        let end = offset + bytes.len() as u64;
        if !self.window.as_ref().is_some_and(|w| w.holds(segment, offset, end))
            && !self.next_window(segment, offset, end)?
        {
            return Ok(false);
        }
        match &mut self.window {
            Some(open) => open.write_at(bytes, offset).map(|()| true),
            None => Ok(false),
        }
    }

    /// Switches to a window that contains `offset..end`. Returns false if none is available.
    fn next_window(&mut self, segment: &Arc<Segment>, offset: u64, end: u64) -> io::Result<bool> {
        let used = self.window.take();
        self.window = self.premapper.take(segment, offset, end);
        if self.window.is_none() {
            let to = (offset + WINDOW_BYTES).min(segment.bytes);
            if end <= to {
                self.window = MappedRange::new(segment, offset, to)?;
                self.no_windows = self.window.is_none();
            }
        }
        let Some(window) = &self.window else {
            // Direct I/O relies on there being no prepared window without a current one.
            self.premapper.clear();
            return Ok(false);
        };
        // The next slice may start this far before the end of the current window.
        let from = window.to().saturating_sub(LARGE as u64);
        let to = (window.to() + WINDOW_BYTES).min(segment.bytes);
        if to > window.to() {
            self.premapper.want(segment, from, to, used);
        }
        Ok(true)
    }

    /// Writes a whole group durably with direct I/O. Returns false, without writing anything, if that is not
    /// possible.
    fn write_direct(&mut self, env: &Env, slice: &WriteSlice<'_>) -> io::Result<bool> {
        let WriteSlice { segment, bytes, offset, .. } = *slice;
        let end = (offset + bytes.len() as u64).next_multiple_of(DIRECT_BYTES as u64);
        if self.no_direct || bytes.len() > DIRECT_MAX || end > segment.bytes {
            return Ok(false);
        }
        if self.window.take().is_some() {
            self.premapper.clear();
        }
        if self.direct.as_ref().is_none_or(|d| !Arc::ptr_eq(&d.segment, segment)) {
            let last = self.direct.take().map(|d| d.last).unwrap_or_default();
            // A refused second handle is harmless: the existing one is used instead.
            let file = match env.fs.open_direct(&segment.path) {
                Ok(Some(file)) => file,
                // Only temporary: try again next time.
                Err(e) if too_many_files(&e) => return Ok(false),
                Ok(None) | Err(_) => {
                    self.no_direct = true;
                    return Ok(false);
                }
            };
            self.direct = Some(DirectSegment { segment: Arc::clone(segment), file, last, from: None });
        }
        let Some(direct) = &mut self.direct else { return Ok(false) };
        match direct.append(slice) {
            // The disk has larger blocks. Nothing was written.
            Err(e) if matches!(e.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
                self.direct = None;
                self.no_direct = true;
                Ok(false)
            }
            other => other.map(|()| true),
        }
    }

    /// Returns the segment that the caller must sync.
    pub(super) fn take_unsynced(&mut self) -> Option<Arc<Segment>> {
        self.unsynced.take()
    }

    /// Memory of the direct I/O buffer, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.direct.as_ref().map_or(0, |d| d.last.memory())
    }

    /// Whether the last group was written with direct I/O.
    #[cfg(test)]
    pub(super) fn is_direct(&self) -> bool {
        self.direct.as_ref().is_some_and(|d| d.from.is_some())
    }

    /// Discards all cached state after a truncation.
    pub(super) fn cut(&mut self) {
        self.window = None;
        self.premapper.clear();
        self.direct = None;
    }
}

impl DirectSegment {
    fn append(&mut self, &WriteSlice { bytes, len, offset, .. }: &WriteSlice<'_>) -> io::Result<()> {
        let block = DIRECT_BYTES as u64;
        let from = offset / block * block;
        let had = (offset - from) as usize;
        if self.from != Some(from) || self.last.len() != had {
            let mut last = vec![0; had];
            read_exact_at(&*self.segment.file, &mut last, from)?;
            self.last.clear();
            self.last.push(&last);
        }
        self.from = None;
        self.last.push(bytes);
        let end = had + len;
        self.last.pad();
        self.file.write_all_at(self.last.as_slice(), from)?;
        let whole = end / DIRECT_BYTES * DIRECT_BYTES;
        self.last.keep(whole..end);
        self.from = Some(from + whole as u64);
        Ok(())
    }
}
