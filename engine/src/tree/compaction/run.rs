//! Runs compactions in the background, in steps.
//!
//! The compaction thread calls `start_or_continue`. Without a running merge, that asks the picker, and `start_plan` deletes or moves
//! tables at once, or starts a merge. Then `continue_merge` takes a part, `work_on_part` does a step of it, and `finish_merge`
//! installs the outputs after the last part. Helper threads call `help_step`, which only checks the room and works on a part.
//!
//! No lock is held during a step, so other threads can work on other parts. If the merge is canceled meanwhile, the results of its
//! parts are discarded. When all parts are merged, the outputs are synced, then the manifest is changed, then the inputs are released.
//!
//! Before each step, the rest of the merge must fit on the disk. Otherwise, the merge is canceled, and the space of its outputs is
//! free again for flushes and the log. If the merge that is due does not fit at its start, the picker is asked for a smaller one.
//! If none fits, nothing is merged, and a later step tries again.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use crate::error::Result;
use crate::exec::Progress;
use crate::lsn::HistoryFloor;
use crate::tree::manifest::HISTORY;
use crate::tree::version::TreeVersion;
use crate::tree::{Tree, lock};

use super::layout::LevelLayout;
use super::merge::SplitMerge;
use super::part::{MergePart, STEP_BYTES};
use super::picker::{MergeLimit, PickerOptions, Plan, pick, pick_delete_only};
use super::state::{CompactionState, RunningMerge, TakenPart};

/// When a smaller merge is selected because of little disk space, it leaves this fraction of the space to flushes and
/// the log.
const ROOM_DIVISOR: u64 = 8;

impl Tree {
    /// Does a step of the compaction that is due, about one megabyte. Returns `Idle` if there is nothing to do, or not
    /// enough disk space.
    ///
    /// # Errors
    /// `DiskFull` and `TooManyFiles` (the outputs are removed, so try again later), `Io`, or `Stopped` after a failed
    /// sync. A damaged table is not an error, see `Tree::damage`.
    pub fn compact_step(&self) -> Result<Progress> {
        self.compact(false, STEP_BYTES)
    }

    /// As [`Tree::compact_step`], for an idle tree: also merges what is not due yet, until the tree is little larger
    /// than its newest versions.
    ///
    /// # Errors
    /// As [`Tree::compact_step`].
    pub(crate) fn settle_step(&self) -> Result<Progress> {
        self.compact(true, STEP_BYTES)
    }

    /// Merges about one megabyte of a part of the running merge. Returns `Idle` if there is no part to work on.
    ///
    /// Helper threads call this. They never start or finish a merge. While the thread that calls [`Tree::compact_step`] waits for
    /// a part, they leave the last one to it: a helper may get little processor time, and others must not have to wait for that.
    ///
    /// # Errors
    /// As [`Tree::compact_step`].
    pub(crate) fn help_step(&self) -> Result<Progress> {
        self.stop.check()?;
        let mut state = lock(&self.compacting);
        if self.lacks_room(&state) {
            state.cancel();
            return Ok(Progress::Idle);
        }
        let Some(taken) = state.take_part_for_helper() else { return Ok(Progress::Idle) };
        drop(state);
        self.work_on_part(taken, STEP_BYTES).inspect_err(|e| self.merge_file.refused(e))
    }

    /// Returns whether the thread that calls [`Tree::compact_step`] has something to do again.
    pub(crate) fn has_step_waiting(&self) -> bool {
        lock(&self.compacting).has_step_waiting()
    }

    /// Returns the number of tables that were replaced or deleted, and whose files some thread or reader still keeps.
    pub(crate) fn obsolete_tables(&self) -> u64 {
        // Tables become obsolete under this lock, just after they have left the tree.
        let _compacting = lock(&self.compacting);
        self.removal.pending()
    }

    pub(crate) fn is_merging(&self) -> bool {
        lock(&self.compacting).running.is_some()
    }

    /// Returns whether a part of the running merge waits for a thread.
    pub(crate) fn has_part_waiting(&self) -> bool {
        lock(&self.compacting).running.as_ref().is_some_and(|running| !running.waiting.is_empty())
    }

    /// Does a compaction step of about `bytes`. With `idle`, it also merges what is not due yet.
    pub(in crate::tree) fn compact(&self, idle: bool, bytes: usize) -> Result<Progress> {
        let progress = self.start_or_continue(idle, bytes).inspect_err(|e| self.merge_file.refused(e));
        self.pressure.set_compacting(matches!(progress, Ok(Progress::Worked)) || self.is_merging());
        progress
    }

    fn start_or_continue(&self, idle: bool, bytes: usize) -> Result<Progress> {
        self.stop.check()?;
        let mut state = lock(&self.compacting);
        if state.running.is_some() {
            if self.lacks_room(&state) {
                // The caller pauses after `Idle`, so the canceled merge does not start again at once.
                state.cancel();
                return Ok(Progress::Idle);
            }
            return self.continue_merge(state, bytes);
        }
        let version = self.version();
        let options = self.picker_options(&version, idle)?;
        let Some(plan) = pick(&LevelLayout::of(&version), &options) else {
            // Nothing is due, so no merge waits for disk space or for a file handle anymore.
            self.space.get().inspect(|s| s.no_merge());
            self.merge_file.clear();
            return Ok(Progress::Idle);
        };
        self.start_plan(&mut state, &version, plan, options.floor)?;
        if self.lacks_room(&state) {
            state.cancel();
            if !self.start_smaller_plan(&mut state, idle)? {
                return Ok(Progress::Idle);
            }
        }
        if state.running.is_none() {
            // The plan has deleted or moved tables, and is done.
            return Ok(Progress::Worked);
        }
        self.continue_merge(state, bytes)
    }

    /// Starts a smaller merge, if there is not enough disk space for the one that is due. Returns false if no merge
    /// fits.
    fn start_smaller_plan(&self, state: &mut CompactionState, idle: bool) -> Result<bool> {
        let Some(space) = self.space.get() else { return Ok(false) };
        let version = self.version();
        // Leave some space to flushes and the log, or they would soon cause the merge to be canceled.
        let room = space.merge_room();
        let limit = MergeLimit::DiskSpace(room - room / ROOM_DIVISOR);
        let options = PickerOptions { limit, ..self.picker_options(&version, idle)? };
        let Some(plan) = pick(&LevelLayout::of(&version), &options) else { return Ok(false) };
        self.start_plan(state, &version, plan, options.floor)?;
        if self.lacks_room(state) {
            state.cancel();
            return Ok(false);
        }
        Ok(true)
    }

    /// Returns the maximum speed of merges in bytes per second. It does not apply while writers wait for a merge.
    pub(crate) fn compaction_rate(&self) -> Option<u64> {
        Some(self.options.compaction_bytes_per_second).filter(|rate| *rate > 0)
    }

    pub(super) fn picker_options(&self, version: &TreeVersion, idle: bool) -> Result<PickerOptions> {
        let mut avoid = self.damaged.ids();
        avoid.extend(version.all_tables().filter(|t| !t.is_local()).map(|t| t.id()));
        Ok(PickerOptions {
            level0_tables: self.options.level0_tables,
            base_bytes: self.options.level_base_bytes,
            large_bytes: self.options.large_table_bytes(),
            floor: self.next_floor()?,
            idle,
            avoid,
            limit: MergeLimit::None,
        })
    }

    /// Deletes the tables in which no read at or above the next floor can see anything. With `at_once`, reads below that floor are
    /// rejected even if nothing was deleted.
    pub(super) fn raise_floor(&self, at_once: bool) -> Result<()> {
        let mut state = lock(&self.compacting);
        let version = self.version();
        let options = self.picker_options(&version, false)?;
        if state.running.is_some() {
            // The tables to delete could be inputs of the running merge.
            return Ok(());
        }
        let plan = match pick_delete_only(&LevelLayout::of(&version), &options) {
            Some(plan) => plan,
            None if at_once && version.floor < options.floor => Plan::Delete(Vec::new()),
            None => return Ok(()),
        };
        self.start_plan(&mut state, &version, plan, options.floor)
    }

    /// Starts a merge, or immediately does what needs no merge.
    pub(super) fn start_plan(
        &self,
        state: &mut CompactionState,
        version: &TreeVersion,
        plan: Plan,
        floor: HistoryFloor,
    ) -> Result<()> {
        debug_assert!(state.running.is_none(), "a plan could take an input away from the running merge");
        let split = match plan {
            Plan::Delete(ids) => return self.delete_tables(version, ids, floor),
            Plan::Move { id, level } => return self.move_table(version, id, level),
            Plan::Merge { ids, level } => SplitMerge::new(self, version, &ids, level, floor, None),
            Plan::MergeHistory(ids) => SplitMerge::new(self, version, &ids, HISTORY, floor, None),
        };
        state.start(self, split, None);
        Ok(())
    }

    /// Fails with `DiskFull` if the remaining outputs of a merge would leave too little disk space. The statistics of the disk count
    /// the refusal, but the merge is unchanged.
    pub(super) fn check_room(&self, running: &RunningMerge) -> Result<()> {
        let Some(space) = self.space.get() else { return Ok(()) };
        if running.waiting.is_empty() {
            // Each part that a thread works on is checked when it waits again. Merged parts need no more space.
            return Ok(());
        }
        match running.rewrite_left() {
            Some(left) => space.for_rewrite(left),
            None => space.for_merge(running.bytes_left()),
        }
    }

    /// Returns whether a merge is running that fails [`Tree::check_room`].
    pub(super) fn lacks_room(&self, state: &CompactionState) -> bool {
        state.running.as_ref().is_some_and(|running| self.check_room(running).is_err())
    }

    /// Does a step of a part, and finishes the merge after its last part. Returns `Idle` if helpers work on all
    /// parts. An error cancels the merge.
    fn continue_merge(&self, mut state: MutexGuard<'_, CompactionState>, bytes: usize) -> Result<Progress> {
        let taken = state.take_part_for_compaction_thread();
        drop(state);
        let stepped = match taken {
            Some(taken) => self.work_on_part(taken, bytes)?,
            None => Progress::Idle,
        };
        let finished = self.finish_merge()?;
        Ok(if finished == Progress::Idle { stepped } else { finished })
    }

    /// Merges about this many bytes of a part without the lock, and returns the part to its merge.
    fn work_on_part(&self, mut taken: TakenPart, bytes: usize) -> Result<Progress> {
        let is_merged = self.merge_entries(&mut taken.part, bytes);
        self.return_part(taken, is_merged)
    }

    /// Gives a part back to its merge after a step with the result `is_merged`. An error cancels the merge.
    fn return_part(&self, TakenPart { merge_number, part }: TakenPart, is_merged: Result<bool>) -> Result<Progress> {
        let mut state = lock(&self.compacting);
        // If the merge was canceled, neither the part nor its error matters.
        let Some(running) = state.running_with(merge_number) else { return Ok(Progress::Worked) };
        match is_merged {
            Ok(is_merged) => running.put_back(part, is_merged),
            Err(e) => {
                state.cancel();
                // A damaged input is only noted, so that the next plan avoids it. The caller gets any other error.
                self.note_error(e)?;
            }
        }
        Ok(Progress::Worked)
    }

    /// Finishes the running merge if all its parts are merged. Returns `Idle` if not.
    fn finish_merge(&self) -> Result<Progress> {
        let mut state = lock(&self.compacting);
        let Some(running) = &mut state.running else { return Ok(Progress::Idle) };
        let Some(mut parts) = running.take_merged() else { return Ok(Progress::Idle) };
        let number = running.number;
        let merge = Arc::clone(&running.merge);
        drop(state);
        let finished = merge.finish(&mut parts);
        let mut state = lock(&self.compacting);
        if state.running_with(number).is_none() {
            // A repair or a manual compaction has canceled the merge while its outputs were synced.
            return Ok(Progress::Worked);
        }
        state.running = None;
        let installed = finished.and_then(|()| self.install_merge(&merge, &mut parts));
        drop(state);
        // Dropping the merge can remove the files of its inputs. Until then, the parts keep their reservations.
        drop(merge);
        drop(parts);
        if let Err(e) = installed {
            self.note_error(e)?;
        }
        Ok(Progress::Worked)
    }

    /// Merges about this many bytes of a part. Returns true at its end.
    pub(super) fn merge_entries(&self, part: &mut MergePart, bytes: usize) -> Result<bool> {
        let before = part.processed;
        let merged = part.step(bytes);
        self.counters.merged_bytes.fetch_add(part.processed - before, Ordering::Relaxed);
        merged
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;
    use crate::limits::Options;
    use crate::tree::tests::{RecordGenerator, check_files, env, get, put};

    /// Returns a tree that has just started a merge with several parts.
    fn merging_tree(dir: &std::path::Path) -> Tree {
        let table_bytes = 300;
        let memtable_bytes = 1 << 20;
        let options = Options { table_bytes, memtable_bytes, merge_threads: 3, ..Options::tiny() };
        let tree = Tree::create(env(1), dir, &options, crate::lsn::Position::default()).unwrap();
        let mut head = RecordGenerator::default();
        for round in 0..3 {
            for n in 0..200 {
                put(&mut head, &tree, &format!("{n:03}"), &format!("{round} {n} {:x<40}", ""));
            }
            tree.flush_all().unwrap();
        }
        while !tree.is_merging() {
            assert_eq!(tree.compact(false, 1).unwrap(), Progress::Worked);
        }
        tree
    }

    fn inputs(tree: &Tree) -> Vec<Arc<crate::table::reader::Table>> {
        lock(&tree.compacting).running.as_ref().unwrap().merge.inputs.clone()
    }

    #[test]
    fn a_part_of_a_canceled_merge_is_discarded() {
        for (finished, merged_before) in [(false, 0), (true, 0), (true, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let tree = merging_tree(dir.path());
            let mut state = lock(&tree.compacting);
            assert_eq!(state.running.as_ref().map(|r| r.waiting.len()), Some(3));
            let mut taken = state.take_part().unwrap();
            drop(state);
            for _ in 0..merged_before {
                let mut other = lock(&tree.compacting).take_part().unwrap();
                let merged = tree.merge_entries(&mut other.part, usize::MAX);
                tree.return_part(other, merged).unwrap();
            }
            let merged = tree.merge_entries(&mut taken.part, if finished { usize::MAX } else { 1 });
            assert!(matches!(merged, Ok(done) if done == finished));
            let input = inputs(&tree).first().map(|t| t.id()).unwrap();
            lock(&tree.compacting).cancel_merge_of(input);
            // By then, another merge of the same tables has started.
            assert_eq!(tree.compact(false, 1).unwrap(), Progress::Worked);
            assert_eq!(tree.return_part(taken, merged).unwrap(), Progress::Worked);
            while tree.compact_step().unwrap() == Progress::Worked {}
            assert_eq!(get(&tree.view(), "199").as_deref(), Some(&*format!("2 199 {:x<40}", "")));
            assert_eq!(tree.stats().compactions, 1);
            check_files(&tree, dir.path(), "after the merge was canceled");
        }
    }

    /// A helper may get little processor time, so others must not have to wait for it.
    #[test]
    fn helpers_neither_finish_a_merge_nor_take_its_last_part() {
        let dir = tempfile::tempdir().unwrap();
        let tree = merging_tree(dir.path());
        let mut theirs = lock(&tree.compacting).take_part().unwrap();
        while tree.help_step().unwrap() == Progress::Worked {}
        assert!(!tree.has_step_waiting());
        // Other threads work on all parts.
        assert_eq!(tree.compact(false, 1).unwrap(), Progress::Idle);
        assert!(!tree.has_step_waiting());
        assert!(matches!(tree.merge_entries(&mut theirs.part, 1), Ok(false)));
        tree.return_part(theirs, Ok(false)).unwrap();
        assert!(tree.has_step_waiting());
        assert_eq!(tree.help_step().unwrap(), Progress::Idle, "a helper took the last part");
        assert_eq!(tree.compact(false, 1).unwrap(), Progress::Worked);
        // While the compaction thread works on a part, helpers may take the others.
        while tree.help_step().unwrap() == Progress::Worked {}
        assert_eq!((tree.is_merging(), tree.stats().compactions), (true, 0), "a helper ended the merge");
        assert_eq!(tree.compact(false, 1).unwrap(), Progress::Worked);
        assert_eq!((tree.is_merging(), tree.stats().compactions), (false, 1));
        check_files(&tree, dir.path(), "at the end");
    }

    #[test]
    fn an_error_in_one_part_cancels_the_merge_and_reports_the_damage() {
        let dir = tempfile::tempdir().unwrap();
        let tree = merging_tree(dir.path());
        let taken = lock(&tree.compacting).take_part().unwrap();
        let input = inputs(&tree).first().map(|t| t.path().to_owned()).unwrap();
        let other = lock(&tree.compacting).take_part().unwrap();
        let damaged = Error::corruption(&input, 7, None, "a planted error");
        assert_eq!(tree.return_part(taken, Err(damaged)).unwrap(), Progress::Worked);
        assert!(!tree.is_merging() && !tree.has_part_waiting());
        assert_eq!(tree.return_part(other, Ok(true)).unwrap(), Progress::Worked);
        assert!(tree.damage().iter().any(|d| d.contains("a planted error")));
        check_files(&tree, dir.path(), "after the error");
    }
}
