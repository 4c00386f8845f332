//! Flush: writes the oldest frozen memtable to level 0, and superseded versions to a history table. System keys get a table of their own.
//!
//! The table files and their directory are synced before the manifest names them. Only then is the memtable released.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::error::{Error, Result};
use crate::exec::Progress;
use crate::lsn::HistoryFloor;
use crate::table::format::Origin;
use crate::table::times::CommitTimestamps;

use super::compaction::other_tables::OtherTables;
use super::compaction::outputs::OutputTables;
use super::compaction::version_filter::{DropCounts, FilterDecision, VersionFilter};
use super::flushed_ranges::FlushedRangeDeletes;
use super::manifest::Edit;
use super::memtable::Memtable;
use super::{Tree, lock};

/// The synced tables of a flush, before the manifest names them.
struct FlushedTables {
    outputs: OutputTables,
    /// The floor from which the tables can be read.
    floor: HistoryFloor,
}

impl Tree {
    /// Flushes one frozen memtable. Returns `Idle` if there is none.
    ///
    /// # Errors
    /// `DiskFull` or `TooManyFiles` (the memtable stays readable, so try again later), `Io`, or `Stopped` after a
    /// failed sync. With little disk space, `DiskFull` can also mean that a flush that no writer waits for is
    /// postponed; see [`crate::space`].
    pub fn flush_step(&self) -> Result<Progress> {
        self.stop.check()?;
        let _flushing = lock(&self.flushing);
        let version = self.version();
        let space = self.space.get();
        let Some(memtable) = version.frozen.last() else {
            space.inspect(|s| s.no_flush());
            self.flush_file.clear();
            return Ok(Progress::Idle);
        };
        let bytes = memtable.bytes() as u64;
        // If no further memtable can be frozen, writers wait for this flush, so it may use the disk reserve.
        let awaited = version.frozen.len() >= self.options.frozen_memtables_max;
        let _reservation = space.map(|s| s.for_flush(bytes, awaited)).transpose()?;
        // The log must be durable first, or a crash could leave tables that are ahead of it.
        if let (Some(barrier), Some(end)) = (self.barrier.0.get(), memtable.end()) {
            barrier(end.lsn)?;
        }
        let started = self.env.clock.monotonic();
        let written = self.write_tables(memtable).and_then(|tables| self.install_flush(memtable, tables));
        self.flush_file.note(&written);
        let outputs = written.inspect_err(|e| {
            if let (Error::DiskFull { .. }, Some(space)) = (e, space) {
                space.flush_failed(bytes);
            }
        })?;
        self.pressure.flushed(bytes, self.env.clock.monotonic().saturating_sub(started));
        self.counters.flushed_bytes.fetch_add(outputs.bytes(), Ordering::Relaxed);
        self.counters.flushes.fetch_add(1, Ordering::Relaxed);
        Ok(Progress::Worked)
    }

    /// Writes the newest version of each key to the main tables, and older versions within the window to a history table.
    fn write_tables(&self, memtable: &Memtable) -> Result<FlushedTables> {
        let times = memtable.times();
        let ranges = memtable.ranges();
        let version = self.version();
        let ranged = Arc::new(FlushedRangeDeletes::of(&ranges));
        let floor = self.floor_of_flush(memtable);
        let mut filter = VersionFilter::new(ranged, floor, OtherTables::of_flush(&version));
        let mut read = 0;
        let mut dropped = DropCounts::default();
        let mut out = OutputTables::new(self, Origin::Flush, 0, times.last().unwrap_or_default().ts);
        memtable.for_each(|entry| {
            read += 1;
            match filter.judge(entry)? {
                FilterDecision::Keep => out.add(entry)?,
                FilterDecision::Superseded(by) => out.add_superseded(entry, by)?,
                FilterDecision::Drop(why) => {
                    if let Some(count) = dropped.get_mut(why as usize) {
                        *count += 1;
                    }
                }
            }
            Ok::<_, Error>(())
        })?;
        let dropped_count = dropped.iter().sum::<u64>();
        // Older states stay readable as long as that is free.
        let floor = if dropped_count > 0 { floor } else { version.floor };
        // No read can ask for the time of a record below the floor, and the floor has its own.
        let has_readable_times = times.last().is_some_and(|last| last > floor.record());
        let times = if has_readable_times { times } else { CommitTimestamps::default() };
        // Without entries, put the commit timestamps into a history table. A table of level 0 would contain nothing
        // that current reads need, but would get in the way of compactions.
        let no_entries = !out.has_open_main() && ranges.is_empty();
        let no_times = CommitTimestamps::default();
        out.finish_main(&ranges, if no_entries { &no_times } else { &times })?;
        out.finish_history(if no_entries { &times } else { &no_times })?;
        out.sync()?;
        let written = out.entries();
        if written + dropped_count != read {
            let what = format!("the flush lost entries: {read} read, {written} written, {dropped_count} dropped");
            return Err(Error::corruption(&self.tables_dir, 0, None, what));
        }
        self.counters.dropped(&dropped);
        Ok(FlushedTables { outputs: out, floor })
    }

    /// Replaces a memtable with its tables: first in the manifest, and then for readers.
    fn install_flush(&self, memtable: &Arc<Memtable>, flushed: FlushedTables) -> Result<OutputTables> {
        let FlushedTables { mut outputs, floor } = flushed;
        let tables = outputs.done().iter().map(|output| self.open_output(output)).collect::<Result<Vec<_>>>()?;
        let mut manifest = lock(&self.manifest);
        // A compaction may have raised the floor further while the tables were written.
        let floor = (floor > manifest.state().floor).then_some(floor);
        let edit = Edit {
            added: outputs.done().to_vec(),
            flushed: memtable.end(),
            floor,
            events: memtable.events(),
            ..Edit::default()
        };
        manifest.append(&edit, &self.stop)?;
        self.change_version(|version| {
            let is_oldest = version.frozen.last().is_some_and(|oldest| Arc::ptr_eq(oldest, memtable));
            debug_assert!(is_oldest, "a memtable is flushed before an older one");
            version.frozen.retain(|f| !Arc::ptr_eq(f, memtable));
            version.change_tables(&[], &tables);
            version.flushed = manifest.state().flushed;
            version.raise_floor(manifest.state().floor);
        });
        outputs.keep();
        Ok(outputs)
    }
}
