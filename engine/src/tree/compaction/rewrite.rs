//! Rewrites of a single table, which drop the versions that no read can see.
//!
//! Three places decide that a table is worth a rewrite. They differ in what they can know, and in what it may cost to find out:
//!
//! | who decides | when | from what | drops versions that tables above hide |
//! |---|---|---|---|
//! | `picker::pick_bottom_rewrite` | whenever nothing more important is due | the deletes, range deletes and expiries that a table counts in its properties | no |
//! | `sweep` | when the store is idle, disk space is short, or history is given up | samples of the table: [`Tree::useless_bytes`] | yes |
//! | `Tree::shrink_after` | in the restore of a prefix, whose tree never merges | the same samples | yes |
//!
//! The picker runs all the time, so it takes no samples, and cannot see that other tables have overwritten a key. Its rewrite is an
//! ordinary plan. The other two use this module. Their estimate runs the version filter of the rewrite itself, so no table is
//! rewritten twice for the same reason.

use std::sync::Arc;

use crate::error::Result;
use crate::lsn::HistoryFloor;
use crate::table::reader::Table;
use crate::tree::version::TreeVersion;
use crate::tree::{Tree, lock};

use super::merge::SplitMerge;
use super::other_tables::OtherTables;
use super::version_filter::{FilterDecision, VersionFilter};

/// Number of blocks that an estimate reads.
const SAMPLES: usize = 64;

impl Tree {
    /// Starts to rewrite a table in the background. About `bytes` will be left of it. Does nothing if the table is gone or must be
    /// avoided, a merge is running, or there is too little disk space. A later sweep then finds the table again.
    pub(super) fn start_rewrite(&self, id: u128, bytes: u64) -> Result<()> {
        let mut state = lock(&self.compacting);
        let version = self.version();
        let options = self.picker_options(&version, false)?;
        let Some(level) = version.level_of(id) else { return Ok(()) };
        if state.running.is_some() || options.avoid.contains(&id) {
            return Ok(());
        }
        let above = Arc::new(version.above(id));
        state.start(self, SplitMerge::new(self, &version, &[id], level, options.floor, Some(&above)), Some(bytes));
        if self.lacks_room(&state) {
            state.cancel();
        }
        Ok(())
    }

    /// Rewrites a table of level 0 in the caller's thread. No merge may be running.
    pub(in crate::tree) fn rewrite_at_once(&self, version: &TreeVersion, id: u128) -> Result<()> {
        let state = lock(&self.compacting);
        debug_assert!(state.running.is_none(), "the table could be an input of the running merge");
        let SplitMerge { merge, parts } =
            SplitMerge::new(self, version, &[id], 0, version.floor, Some(&Arc::new(version.above(id))));
        self.merge_to_end(&merge, parts)
    }

    /// Estimates how many bytes a rewrite of a table drops if the history floor is `floor`.
    pub(in crate::tree) fn useless_bytes(
        &self,
        version: &TreeVersion,
        table: &Arc<Table>,
        floor: HistoryFloor,
    ) -> Result<u64> {
        let properties = table.properties();
        if properties.entries == 0 || properties.min_lsn > floor.lsn {
            return Ok(0);
        }
        let level = usize::from(version.level_of(table.id()).unwrap_or_default());
        let others = OtherTables::of_merge(version, level, |t| t.id() == table.id());
        let filter = VersionFilter::new(Arc::clone(&version.ranges), floor, others);
        let mut filter = filter.with_above(Some(Arc::new(version.above(table.id()))));
        let mut all = 0_u64;
        let mut useless = 0_u64;
        table.sample_entries(SAMPLES, |entry| {
            let bytes = (entry.key.len() + entry.value.map_or(0, <[u8]>::len)) as u64;
            all += bytes;
            useless += if matches!(filter.judge(entry)?, FilterDecision::Drop(_)) { bytes } else { 0 };
            Ok(())
        })?;
        let share = u128::from(table.bytes()) * u128::from(useless) / u128::from(all.max(1));
        Ok(u64::try_from(share).unwrap_or_default())
    }
}
