//! Flush: writes the oldest frozen memtable to level 0, and superseded versions to a history table. System keys get a table of their own.
//!
//! The table files and their directory are synced before the manifest names them. Only then is the memtable released.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::error::{Error, Result};
use crate::exec::Progress;
use crate::lsn::{CommitTs, Lsn};
use crate::table::format::Origin;
use crate::table::times::CommitTimestamps;

use super::compaction::other_tables::OtherTables;
use super::compaction::outputs::OutputTables;
use super::compaction::version_filter::{DropCounts, FilterDecision, VersionFilter};
use super::flushed_ranges::FlushedRangeDeletes;
use super::manifest::{Edit, LeveledTable};
use super::memtable::Memtable;
use super::{Tree, lock};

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
        let awaited = version.frozen.len() >= self.options.frozen_memtables_max;
        let _granted = space.map(|s| s.for_flush(bytes, awaited)).transpose()?;
        if let (Some(barrier), Some(end)) = (self.barrier.0.get(), memtable.end()) {
            barrier(end.lsn)?;
        }
        let started = self.env.clock.monotonic();
        let written = self
            .write_tables(memtable)
            .and_then(|(out, floor)| self.install_flush(memtable, floor, &out).map(|()| out));
        self.flush_file.note(&written);
        let mut out = written.inspect_err(|e| {
            if let (Error::DiskFull { .. }, Some(space)) = (e, space) {
                space.flush_failed(bytes);
            }
        })?;
        out.keep();
        self.pressure.flushed(bytes, self.env.clock.monotonic().saturating_sub(started));
        self.counters.flushed_bytes.fetch_add(out.bytes(), Ordering::Relaxed);
        self.counters.flushes.fetch_add(1, Ordering::Relaxed);
        Ok(Progress::Worked)
    }

    /// Writes the newest version of each key to the main tables, and older versions within the window to a history table. Also returns
    /// the floor from which the tables can be read.
    fn write_tables(&self, memtable: &Memtable) -> Result<(OutputTables, (Lsn, CommitTs))> {
        let times = memtable.times();
        let ranges = memtable.ranges();
        let version = self.version();
        let ranged = Arc::new(FlushedRangeDeletes::of(&ranges));
        let floor = self.floor_of_flush(memtable);
        let mut filter = VersionFilter::new(ranged, floor, OtherTables::of_flush(&version));
        let mut read = 0;
        let mut dropped = DropCounts::default();
        let mut out = OutputTables::new(self, Origin::Flush, 0, times.last().unwrap_or_default().1);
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
        let times = if times.last().is_some_and(|last| last > floor) { times } else { CommitTimestamps::default() };
        // Without entries, put the commit timestamps into a history table. A table of level 0 would contain nothing
        // that current reads need, but would get in the way of compactions.
        let no_entries = !out.has_open_main() && ranges.is_empty();
        let (main, history) =
            if no_entries { (CommitTimestamps::default(), times) } else { (times, CommitTimestamps::default()) };
        out.finish_main(&ranges, &main)?;
        out.finish_history(&history)?;
        out.sync()?;
        let written = out.entries();
        if written + dropped_count != read {
            let what = format!("the flush lost entries: {read} read, {written} written, {dropped_count} dropped");
            return Err(Error::corruption(&self.tables_dir, 0, None, what));
        }
        self.counters.dropped(&dropped);
        Ok((out, floor))
    }

    fn install_flush(&self, memtable: &Arc<Memtable>, floor: (Lsn, CommitTs), out: &OutputTables) -> Result<()> {
        let open = |p: &LeveledTable| self.open_table(p, &self.table_path(p.file.id), false).map(|t| (p.level, t));
        let tables = out.done().iter().map(open).collect::<Result<Vec<_>>>()?;
        let mut manifest = lock(&self.manifest);
        let floor = Some(floor).filter(|floor| *floor > manifest.state().floor);
        let edit = Edit {
            added: out.done().to_vec(),
            flushed: memtable.end(),
            floor,
            events: memtable.events(),
            ..Edit::default()
        };
        manifest.append(&edit, &self.stop)?;
        self.change_version(|version| {
            version.frozen.retain(|f| !Arc::ptr_eq(f, memtable));
            version.change_tables(&[], &tables);
            version.flushed = manifest.state().flushed;
            version.floor = manifest.state().floor;
        });
        Ok(())
    }
}
