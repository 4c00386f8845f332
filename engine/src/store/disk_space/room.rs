//! What a store does when disk space or file handles run out: it rejects writes, and flushes so that log can be
//! released.
//!
//! `crate::space` and `crate::open_files` keep track of the shortage itself.

use crate::error::Result;
use crate::open_files::{FileWait, OpenFilesStats};
use crate::space::SpaceStats;
use crate::store::Store;

impl Store {
    /// Free disk space, and the work that is waiting for more.
    #[must_use]
    pub fn space(&self) -> SpaceStats {
        self.space.stats(self.tree.needs_flush())
    }

    /// The work that is waiting because too many files are open.
    #[must_use]
    pub fn open_files(&self) -> OpenFilesStats {
        let flush = self.tree.flush_file();
        let merge = self.tree.merge_file();
        let segment = self.log.segment_file();
        let stops_writes = segment.waits() || (flush.waits() && self.tree.needs_flush());
        OpenFilesStats {
            flush_waits: flush.waits(),
            merge_waits: merge.waits(),
            segment_waits: segment.waits(),
            writes_refused: stops_writes && self.space.releasable_bytes() == 0,
            refusals: [flush, merge, segment].into_iter().map(FileWait::refusals).sum(),
        }
    }

    /// Rejects a write if its record could be logged but not applied: the maximum number of memtables is waiting for
    /// a flush, and the flush lacks disk space or a file handle.
    ///
    /// # Errors
    /// `DiskFull`, `TooManyFiles`.
    pub(in crate::store) fn check_room(&self) -> Result<()> {
        if self.space.flush_waits() && self.tree.needs_flush() {
            self.wake_memtable_flush.wake();
            return self.space.refuse_write();
        }
        if self.tree.flush_file().waits() && self.tree.needs_flush() {
            self.wake_memtable_flush.wake();
            return self.tree.flush_file().refuse_write(self.tree.tables_dir());
        }
        Ok(())
    }

    /// Whether the last flush was refused for lack of disk space or a file handle.
    pub(in crate::store) fn flush_is_refused(&self) -> bool {
        self.space.flush_waits() || self.tree.flush_file().waits()
    }

    /// After a new segment or a write was refused: whether a flush would release log and fits into the disk reserve.
    /// Freezes the active memtable if none is waiting.
    pub(in crate::store) fn freeze_to_release_log(&self) -> bool {
        // The newest segment is never released, so a flush that would release only this one does not help.
        let helps =
            self.log.releasable_bytes(self.tree.applied().lsn) > self.log.releasable_bytes(self.tree.flushed().lsn);
        let is_short = self.space.segment_refused() || self.space.writes_refused();
        if !helps || !is_short || !self.space.reserve_holds(self.tree.next_flush_bytes()) {
            return false;
        }
        if !self.tree.has_frozen() {
            self.tree.freeze();
        }
        self.tree.has_frozen()
    }
}
