//! Makes the result of a compaction part of the tree: first in the manifest, and then for readers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::error::Result;
use crate::lsn::HistoryFloor;
use crate::table::format::Origin;
use crate::tree::manifest::{Edit, HISTORY, LAST_LEVEL, LeveledTable};
use crate::tree::version::{TableInLevel, TreeVersion, is_sorted_run};
use crate::tree::{Tree, lock};

use super::merge::Merge;
use super::part::MergePart;
use super::version_filter::{DropCounts, DropReason};

impl Tree {
    /// Removes tables in which no read at or above `floor` can see anything, and raises the history floor to it.
    pub(super) fn delete_tables(&self, version: &TreeVersion, ids: Vec<u128>, floor: HistoryFloor) -> Result<()> {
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
        self.install(edit, &[TableInLevel { level, table }])?;
        if level == LAST_LEVEL {
            moved.mark_bottom();
        }
        self.counters.moved.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Adds the outputs of a finished merge to the tree. The caller must hold the lock of [`super::CompactionState`].
    pub(super) fn install_merge(&self, merge: &Merge, parts: &mut [MergePart]) -> Result<()> {
        let added: Vec<LeveledTable> = parts.iter().flat_map(|p| p.outputs.done()).copied().collect();
        // Opening can fail, so it comes before the manifest names the outputs.
        let tables = added.iter().map(|output| self.open_output(output)).collect::<Result<Vec<_>>>()?;
        let main_tables = tables.iter().filter(|output| output.level != HISTORY).map(|output| &output.table);
        debug_assert!(is_sorted_run(main_tables), "the outputs of a merge are not in the order of their keys");
        merge.pass_on_wasted_steps(&tables);
        let removed = merge.inputs.iter().map(|t| t.id()).collect();
        self.install(Edit { removed, added, floor: Some(merge.floor), ..Edit::default() }, &tables)?;
        // Views may still read the inputs, so each file is removed only with its last handle.
        merge.inputs.iter().for_each(|t| self.retired.add(t));
        let c = &self.counters;
        c.compactions.fetch_add(1, Ordering::Relaxed);
        for part in parts {
            c.dropped(&part.dropped);
            c.compacted_bytes.fetch_add(part.outputs.bytes(), Ordering::Relaxed);
            part.outputs.keep();
        }
        if merge.level0_bytes > 0 {
            self.pressure.merged(merge.level0_bytes, self.env.clock.monotonic().saturating_sub(merge.started));
        }
        Ok(())
    }

    /// Makes an edit durable in the manifest, and then publishes a version of the tree with it. `tables` are those that it adds.
    fn install(&self, mut edit: Edit, tables: &[TableInLevel]) -> Result<()> {
        let mut manifest = lock(&self.manifest);
        debug_assert!(edit.removed.iter().all(|id| self.has_table_id(*id)), "two compactions have used the same table");
        self.version().assert_no_overlap(&edit.removed, tables);
        // A flush may have raised the floor since this compaction was planned.
        edit.floor = edit.floor.max(Some(manifest.state().floor));
        manifest.append(&edit, &self.stop)?;
        self.change_version(|version| {
            version.change_tables(&edit.removed, tables);
            version.raise_floor(manifest.state().floor);
            debug_assert!(
                version.has_sorted_levels(),
                "a level below level 0 is not sorted, or has overlapping tables"
            );
        });
        self.merge_file.clear();
        self.forget_gone_damage();
        Ok(())
    }
}
