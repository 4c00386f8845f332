//! Writes the tables of a flush or merge: main tables, and history tables for superseded versions.
//!
//! A main table ends when it is full, before a table that stays in its level, and after the system keys. Those sort first and change with
//! most writes, so a table that had both kinds of keys would overlap everything up to its last key.
//!
//! If the outputs are dropped before [`OutputTables::keep`], their files are removed.

use std::path::PathBuf;

use crate::env::Env;
use crate::error::{Error, Result};
use crate::fault::{Bug, planted};
use crate::lsn::{CommitTs, Lsn};
use crate::table::builder::{BuildError, TableBuilder};
use crate::table::format::Origin;
use crate::table::times::CommitTimestamps;
use crate::table::{EntryRef, RangeDelete, is_system_key, table_name};
use crate::tree::Tree;
use crate::tree::manifest::HISTORY;
use crate::tree::manifest::LeveledTable;
use crate::tree::stop::StopState;

/// Maximum size of a history table in bytes. Its index and filter are in memory until it is finished.
const HISTORY_BYTES: u64 = 64 << 20;

/// Writes the output tables of a flush or of a part of a merge.
#[derive(Debug)]
pub(crate) struct OutputTables {
    env: Env,
    dir: PathBuf,
    stop: StopState,
    block_bytes: usize,
    /// The size at which a main table is full, if there is one.
    table_bytes: Option<u64>,
    /// Whether a flush or a compaction creates the main tables, and their level.
    origin: Origin,
    level: u8,
    max_ts: CommitTs,
    /// The first keys of the tables that stay in the level, and that the merge has not passed yet. The lowest one is last.
    boundaries: Vec<Vec<u8>>,
    /// The unfinished main table. It is boxed, because a builder is large, and is taken and put back for each entry.
    main: Option<Box<TableBuilder>>,
    history: Option<Box<TableBuilder>>,
    done: Vec<LeveledTable>,
    keep: bool,
}

impl OutputTables {
    /// Creates outputs for main tables of `level`. `max_ts` is the commit timestamp of the newest record that the
    /// entries were made from.
    pub(crate) fn new(tree: &Tree, origin: Origin, level: u8, max_ts: CommitTs) -> Self {
        Self {
            env: tree.env.clone(),
            dir: tree.tables_dir.clone(),
            stop: tree.stop.clone(),
            block_bytes: tree.options.block_bytes,
            // Each further table in level 0 would cost reads another search.
            table_bytes: (level > 0).then_some(tree.options.table_bytes),
            origin,
            level,
            max_ts,
            boundaries: Vec::new(),
            main: None,
            history: None,
            done: Vec::new(),
            keep: false,
        }
    }

    /// Sets the first keys of the tables that stay in the level, in ascending order. No output will overlap them.
    pub(crate) fn set_boundaries(&mut self, first_keys: &[&[u8]]) {
        self.boundaries = first_keys.iter().rev().map(|key| key.to_vec()).collect();
    }

    /// Adds the newest version of a key to the main tables.
    pub(crate) fn add(&mut self, entry: EntryRef<'_>) -> Result<()> {
        let mut has_passed_boundary = false;
        while self.boundaries.pop_if(|boundary| boundary.as_slice() <= entry.key).is_some() {
            has_passed_boundary = true;
        }
        let has_ended = |b: &TableBuilder| {
            let is_full = self.table_bytes.is_some_and(|full| b.bytes() >= full);
            has_passed_boundary || is_full || is_system_key(b.last_key()) != is_system_key(entry.key)
        };
        if self.main.as_deref().is_some_and(has_ended) {
            self.end_main(&[], &CommitTimestamps::default())?;
        }
        if planted(Bug::LoseInCompaction) && self.origin == Origin::Compaction {
            return Ok(());
        }
        self.main()?.add(entry)
    }

    /// Adds a superseded version to the history tables. Reads at `by` and above do not see it.
    pub(crate) fn add_superseded(&mut self, entry: EntryRef<'_>, by: Lsn) -> Result<()> {
        self.history()?.add_superseded(entry, by)
    }

    /// Copies an entry of a history table.
    pub(crate) fn add_history(&mut self, entry: EntryRef<'_>) -> Result<()> {
        self.history()?.add(entry)
    }

    fn main(&mut self) -> Result<&mut TableBuilder> {
        let builder = match self.main.take() {
            Some(b) => b,
            None => self.create(self.origin)?,
        };
        Ok(self.main.insert(builder))
    }

    fn history(&mut self) -> Result<&mut TableBuilder> {
        if self.history.as_ref().is_some_and(|b| b.bytes() >= HISTORY_BYTES) {
            self.end_history(&CommitTimestamps::default())?;
        }
        let builder = match self.history.take() {
            Some(b) => b,
            None => self.create(Origin::History)?,
        };
        Ok(self.history.insert(builder))
    }

    fn create(&self, origin: Origin) -> Result<Box<TableBuilder>> {
        TableBuilder::create(&self.env.fs, &self.dir, Tree::random_id(&self.env), self.block_bytes, origin)
            .map(Box::new)
    }

    fn end_main(&mut self, ranges: &[RangeDelete], times: &CommitTimestamps) -> Result<()> {
        let Some(builder) = self.main.take() else { return Ok(()) };
        let file = builder.finish(ranges, times, self.max_ts).map_err(|e| self.build_error(e))?;
        self.done.push(LeveledTable { level: self.level, file });
        Ok(())
    }

    fn end_history(&mut self, times: &CommitTimestamps) -> Result<()> {
        let Some(builder) = self.history.take() else { return Ok(()) };
        let file = builder.finish(&[], times, self.max_ts).map_err(|e| self.build_error(e))?;
        self.done.push(LeveledTable { level: HISTORY, file });
        Ok(())
    }

    /// Stops the tree after a failed sync of a table \[I3\].
    fn build_error(&self, e: BuildError) -> Error {
        match e {
            BuildError::Failed(e) => e,
            BuildError::Sync(path, e) => self.stop.fatal("sync", &path, &e),
        }
    }

    /// Finishes the main tables. The last one gets range deletes and commit timestamps, and is created if needed.
    pub(crate) fn finish_main(&mut self, ranges: &[RangeDelete], times: &CommitTimestamps) -> Result<()> {
        if !ranges.is_empty() || times.count() > 0 {
            self.main()?;
        }
        self.end_main(ranges, times)
    }

    /// Finishes the current history table. It gets the commit timestamps, and is created if needed.
    pub(crate) fn finish_history(&mut self, times: &CommitTimestamps) -> Result<()> {
        if times.count() > 0 {
            self.history()?;
        }
        self.end_history(times)
    }

    /// Syncs the directory. Call this after all tables are finished.
    pub(crate) fn sync(&self) -> Result<()> {
        self.env.fs.sync_dir(&self.dir).map_err(|e| self.stop.fatal("sync", &self.dir, &e))
    }

    pub(crate) fn done(&self) -> &[LeveledTable] {
        &self.done
    }

    pub(crate) const fn has_open_main(&self) -> bool {
        self.main.is_some()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.done.iter().map(|p| p.file.bytes).sum()
    }

    /// Returns the size in bytes of all output tables so far, including unfinished ones.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.bytes() + self.main.iter().chain(&self.history).map(|builder| builder.bytes()).sum::<u64>()
    }

    pub(crate) fn entries(&self) -> u64 {
        self.done.iter().map(|p| p.file.entries).sum()
    }

    /// Keeps the files, because the tree uses them now.
    pub(crate) fn keep(&mut self) {
        self.keep = true;
    }
}

impl Drop for OutputTables {
    fn drop(&mut self) {
        // After a failed sync, the manifest on disk may name these tables, so keep them.
        if self.keep || self.stop.check().is_err() {
            return;
        }
        for placed in &self.done {
            // If this fails, the next open removes the file.
            let _ = self.env.fs.remove_file(&self.dir.join(table_name(placed.file.id)));
        }
    }
}
