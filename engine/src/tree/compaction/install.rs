//! Makes the result of a compaction part of the tree: first in the manifest, and then for readers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::error::Result;
use crate::lsn::{CommitTs, Lsn};
use crate::table::format::Origin;
use crate::table::reader::Table;
use crate::tree::manifest::{Edit, LAST_LEVEL, LeveledTable};
use crate::tree::version::TreeVersion;
use crate::tree::{Tree, lock};

use super::merge::MergeJob;
use super::part::Subcompaction;
use super::version_filter::{DropCounts, DropReason};

impl Tree {
    /// Removes tables in which no read at or above `floor` can see anything, and raises the history floor to it.
    pub(super) fn delete_tables(&self, version: &TreeVersion, ids: Vec<u128>, floor: (Lsn, CommitTs)) -> Result<()> {
        let edit = Edit { removed: ids.clone(), floor: Some(floor), ..Edit::default() };
        self.install(edit, &[])?;
        let mut dropped = DropCounts::default();
        let ids: BTreeSet<u128> = ids.into_iter().collect();
        for table in version.all_tables().filter(|t| ids.contains(&t.id())) {
            let why = if table.properties().origin == Origin::History {
                DropReason::History
            } else {
                DropReason::RangeDeleted
            };
            if let Some(count) = dropped.get_mut(why as usize) {
                *count += table.properties().entries;
            }
            self.retired.add(table);
        }
        self.counters.dropped(&dropped);
        self.counters.deleted_unread.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn move_table(&self, version: &TreeVersion, id: u128, level: u8) -> Result<()> {
        let Some(table) = version.tables().find(|t| t.id() == id).cloned() else { return Ok(()) };
        let placed = lock(&self.manifest).state().tables.get(id);
        let Some(placed) = placed else { return Ok(()) };
        let added = vec![LeveledTable { level, ..placed }];
        let edit = Edit { removed: vec![id], added, ..Edit::default() };
        let moved = Arc::clone(&table);
        self.install(edit, &[(level, table)])?;
        if level == LAST_LEVEL {
            moved.mark_bottom();
        }
        self.counters.moved.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Adds the outputs of a finished job to the tree. The caller must hold the lock of [`super::CompactionState`].
    pub(super) fn install_job(&self, job: &MergeJob, parts: &mut [Subcompaction]) -> Result<()> {
        let added: Vec<LeveledTable> = parts.iter().flat_map(|p| p.outputs.done()).copied().collect();
        let open = |p: &LeveledTable| {
            self.open_table(p, &self.table_path(p.file.id), p.level == LAST_LEVEL).map(|t| (p.level, t))
        };
        let tables = added.iter().map(open).collect::<Result<Vec<_>>>()?;
        job.pass_on_wasted_steps(&tables);
        let removed = job.inputs.iter().map(|t| t.id()).collect();
        self.install(Edit { removed, added, floor: Some(job.floor), ..Edit::default() }, &tables)?;
        job.inputs.iter().for_each(|t| self.retired.add(t));
        let c = &self.counters;
        c.compactions.fetch_add(1, Ordering::Relaxed);
        for part in parts {
            c.dropped(&part.dropped);
            c.compacted_bytes.fetch_add(part.outputs.bytes(), Ordering::Relaxed);
            part.outputs.keep();
        }
        if job.level0_bytes > 0 {
            self.pressure.merged(job.level0_bytes, self.env.clock.monotonic().saturating_sub(job.started));
        }
        Ok(())
    }

    fn install(&self, mut edit: Edit, tables: &[(u8, Arc<Table>)]) -> Result<()> {
        let mut manifest = lock(&self.manifest);
        self.version().assert_no_overlap(&edit.removed, tables);
        // A flush may have raised the floor since this compaction was planned.
        edit.floor = edit.floor.max(Some(manifest.state().floor));
        manifest.append(&edit, &self.stop)?;
        self.change_version(|version| {
            version.change_tables(&edit.removed, tables);
            version.floor = manifest.state().floor;
        });
        self.merge_file.clear();
        self.forget_gone_damage();
        Ok(())
    }
}
