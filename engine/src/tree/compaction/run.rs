//! Runs compactions in the background, in steps.
//!
//! A step of the compaction thread is `start_or_continue`. Without a running job, it asks the picker, and `start_plan` deletes or moves
//! tables at once, or creates a job. Then `continue_job` takes a part of the job, `work_on_part` merges some of it, and `finish_job`
//! installs the outputs after the last part. Helper threads only call `work_on_part`.
//!
//! No lock is held while a part is merged, so other threads can merge other parts. If a job is canceled meanwhile, the
//! results of its parts are discarded. When all parts are merged, the outputs are synced, then the manifest is changed,
//! then the inputs are released.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use crate::error::Result;
use crate::exec::Progress;
use crate::lsn::{CommitTs, Lsn};
use crate::tree::manifest::HISTORY;
use crate::tree::version::TreeVersion;
use crate::tree::{Tree, lock};

use super::layout::LevelLayout;
use super::merge::MergeJob;
use super::part::Subcompaction;
use super::picker::{PickerOptions, Plan, pick, pick_delete_only};
use super::state::{CompactionState, RunningSubcompaction};

pub(super) const STEP_BYTES: usize = 1 << 20;
/// When a smaller merge is selected because of little disk space, it leaves this fraction of the space to flushes and
/// the log.
const ROOM_PART: u64 = 8;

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

    /// Merges about one megabyte of a part of the running job. Returns `Idle` if there is no part to work on.
    ///
    /// Helper threads call this. They never start or finish a job, and leave the last part to the thread that calls
    /// [`Tree::compact_step`]: a helper may get little processor time, and others must not have to wait for it.
    ///
    /// # Errors
    /// As [`Tree::compact_step`].
    pub(crate) fn help_step(&self) -> Result<Progress> {
        self.stop.check()?;
        let mut state = lock(&self.compacting);
        if self.check_room(&mut state).is_err() {
            return Ok(Progress::Idle);
        }
        if state.reserved && state.running.as_ref().is_some_and(|r| r.waiting.len() < 2) {
            return Ok(Progress::Idle);
        }
        let Some(taken) = state.take_part() else { return Ok(Progress::Idle) };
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

    /// Returns whether a merge is running, and whether one of its parts needs a thread.
    pub(crate) fn merging(&self) -> (bool, bool) {
        let state = lock(&self.compacting);
        let running = state.running.as_ref();
        (running.is_some(), running.is_some_and(|r| !r.waiting.is_empty()))
    }

    /// Does a compaction step of about `bytes`. With `idle`, it also merges what is not due yet.
    pub(in crate::tree) fn compact(&self, idle: bool, bytes: usize) -> Result<Progress> {
        let progress = self.start_or_continue(idle, bytes).inspect_err(|e| self.merge_file.refused(e));
        self.pressure.set_compacting(matches!(progress, Ok(Progress::Worked)) || self.merging().0);
        progress
    }

    fn start_or_continue(&self, idle: bool, bytes: usize) -> Result<Progress> {
        self.stop.check()?;
        let mut state = lock(&self.compacting);
        if state.running.is_some() {
            if self.check_room(&mut state).is_err() {
                // Do not start the canceled job again at once.
                return Ok(Progress::Idle);
            }
            return self.continue_job(state, bytes);
        }
        let version = self.version();
        let options = self.picker_options(&version, idle)?;
        let Some(plan) = pick(&LevelLayout::of(&version), &options) else {
            self.space.get().inspect(|s| s.no_merge());
            self.merge_file.clear();
            return Ok(Progress::Idle);
        };
        self.start_plan(&mut state, &version, plan, options.floor)?;
        if self.check_room(&mut state).is_err() && !self.start_smaller_plan(&mut state, idle)? {
            return Ok(Progress::Idle);
        }
        if state.running.is_none() {
            // No merge was necessary.
            return Ok(Progress::Worked);
        }
        self.continue_job(state, bytes)
    }

    /// Starts a smaller merge, if there is not enough disk space for the one that is due. Returns false if no merge
    /// fits.
    fn start_smaller_plan(&self, state: &mut CompactionState, idle: bool) -> Result<bool> {
        let Some(space) = self.space.get() else { return Ok(false) };
        let version = self.version();
        // Leave some space to flushes and the log, or they would soon cause the merge to be canceled.
        let room = space.merge_room();
        let options = PickerOptions { bytes_max: room - room / ROOM_PART, ..self.picker_options(&version, idle)? };
        let Some(plan) = pick(&LevelLayout::of(&version), &options) else { return Ok(false) };
        self.start_plan(state, &version, plan, options.floor)?;
        Ok(self.check_room(state).is_ok())
    }

    /// Returns the maximum speed of merges in bytes per second. It does not apply while writers wait for a merge.
    pub(crate) fn compaction_rate(&self) -> Option<u64> {
        Some(self.options.compaction_bytes_per_second).filter(|rate| *rate > 0)
    }

    /// Returns the maximum speed of the scrub in bytes per second, and the time between the starts of two passes.
    pub(crate) const fn scrub_options(&self) -> (u64, std::time::Duration) {
        (self.options.scrub_bytes_per_second, self.options.scrub_interval)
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
            bytes_max: u64::MAX,
        })
    }

    /// Deletes the tables in which no read at or above the next floor can see anything. With `at_once`, reads below that floor are
    /// rejected even if nothing was deleted.
    pub(super) fn raise_floor(&self, at_once: bool) -> Result<()> {
        let mut state = lock(&self.compacting);
        let version = self.version();
        let options = self.picker_options(&version, false)?;
        let nothing = (at_once && version.floor < options.floor).then(|| Plan::Delete(Vec::new()));
        let plan =
            pick_delete_only(&LevelLayout::of(&version), &options).or(nothing).filter(|_| state.running.is_none());
        plan.map_or(Ok(()), |plan| self.start_plan(&mut state, &version, plan, options.floor))
    }

    /// Starts to rewrite a table in its level, without the versions that no read can see. About `bytes` will be left.
    /// Does nothing if the table is gone, another job is running, or there is too little disk space.
    pub(super) fn start_rewrite(&self, id: u128, bytes: u64) -> Result<()> {
        let mut state = lock(&self.compacting);
        let version = self.version();
        let options = self.picker_options(&version, false)?;
        let level = version.level_of(id).filter(|_| state.running.is_none() && !options.avoid.contains(&id));
        if let Some(level) = level {
            let above = Arc::new(version.above(id));
            state.set_job(self, MergeJob::new(self, &version, &[id], level, options.floor, Some(&above)), Some(bytes));
            // A later sweep finds the table again.
            let _ = self.check_room(&mut state);
        }
        Ok(())
    }

    /// Starts a merge, or immediately does what needs no merge.
    pub(super) fn start_plan(
        &self,
        state: &mut CompactionState,
        version: &TreeVersion,
        plan: Plan,
        floor: (Lsn, CommitTs),
    ) -> Result<()> {
        match plan {
            Plan::Delete(ids) => self.delete_tables(version, ids, floor)?,
            Plan::Move(id, level) => self.move_table(version, id, level)?,
            Plan::Merge(ids, level) => {
                state.set_job(self, MergeJob::new(self, version, &ids, level, floor, None), None)
            }
            Plan::MergeHistory(ids) => {
                state.set_job(self, MergeJob::new(self, version, &ids, HISTORY, floor, None), None)
            }
        }
        Ok(())
    }

    /// Cancels the running job if its remaining outputs would leave too little disk space.
    pub(super) fn check_room(&self, state: &mut CompactionState) -> Result<()> {
        let (Some(space), Some(running)) = (self.space.get(), &state.running) else { return Ok(()) };
        if running.waiting.is_empty() {
            // Each part that a thread works on is checked when it is returned. Merged parts need no more space.
            return Ok(());
        }
        let room = match running.rewrite_left() {
            Some(left) => space.for_rewrite(left),
            None => space.for_merge(running.bytes_left()),
        };
        room.inspect_err(|_| state.running = None)
    }

    /// Does a step of a part, and finishes the job after its last part. Returns `Idle` if other threads work on all
    /// parts. An error cancels the job.
    fn continue_job(&self, mut state: MutexGuard<'_, CompactionState>, bytes: usize) -> Result<Progress> {
        let taken = state.take_part();
        state.reserved = taken.is_none();
        drop(state);
        let merged = taken.map_or(Ok(Progress::Idle), |taken| self.work_on_part(taken, bytes))?;
        let finished = self.finish_job()?;
        Ok(if finished == Progress::Idle { merged } else { finished })
    }

    /// Merges about this many bytes of a part without the lock, and returns it to its job.
    fn work_on_part(&self, mut taken: RunningSubcompaction, bytes: usize) -> Result<Progress> {
        let merged = self.merge_entries(&mut taken.part, bytes);
        self.return_part(taken, merged)
    }

    /// Gives a part back to its job after a step with the result `merged`. An error cancels the job.
    fn return_part(
        &self,
        RunningSubcompaction { number, part }: RunningSubcompaction,
        merged: Result<bool>,
    ) -> Result<Progress> {
        let mut state = lock(&self.compacting);
        // The job was canceled, so neither the part nor its error matters.
        let Some(running) = state.job(number) else { return Ok(Progress::Worked) };
        match merged {
            Ok(merged) => running.put_back(part, merged),
            Err(e) => {
                state.running = None;
                return self.note_error(e).map(|()| Progress::Worked);
            }
        }
        Ok(Progress::Worked)
    }

    /// Finishes the running job if all its parts are merged. Returns `Idle` if not.
    fn finish_job(&self) -> Result<Progress> {
        let mut state = lock(&self.compacting);
        let Some(running) = &mut state.running else { return Ok(Progress::Idle) };
        let Some(mut parts) = running.take_merged() else { return Ok(Progress::Idle) };
        let number = running.number;
        let job = Arc::clone(&running.job);
        drop(state);
        let finished = job.finish(&mut parts);
        let mut state = lock(&self.compacting);
        if state.job(number).is_none() {
            return Ok(Progress::Worked);
        }
        state.running = None;
        let done = finished.and_then(|()| self.install_job(&job, &mut parts));
        // The parts keep their space reserved until the files of the inputs are removed.
        drop((state, job, parts));
        done.or_else(|e| self.note_error(e)).map(|()| Progress::Worked)
    }

    /// Merges about this many bytes of a part. Returns true at its end.
    pub(super) fn merge_entries(&self, part: &mut Subcompaction, bytes: usize) -> Result<bool> {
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
    fn merging(dir: &std::path::Path) -> Tree {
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
        while !tree.merging().0 {
            assert_eq!(tree.compact(false, 1).unwrap(), Progress::Worked);
        }
        tree
    }

    fn inputs(tree: &Tree) -> Vec<Arc<crate::table::reader::Table>> {
        lock(&tree.compacting).running.as_ref().unwrap().job.inputs.clone()
    }

    #[test]
    fn a_part_of_a_canceled_merge_is_discarded() {
        for (finished, merged_before) in [(false, 0), (true, 0), (true, 2)] {
            let dir = tempfile::tempdir().unwrap();
            let tree = merging(dir.path());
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
            lock(&tree.compacting).drop_job_with(input);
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
        let tree = merging(dir.path());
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
        assert_eq!((tree.merging().0, tree.stats().compactions), (true, 0), "a helper ended the merge");
        assert_eq!(tree.compact(false, 1).unwrap(), Progress::Worked);
        assert_eq!((tree.merging().0, tree.stats().compactions), (false, 1));
        check_files(&tree, dir.path(), "at the end");
    }

    #[test]
    fn an_error_in_one_part_cancels_the_merge_and_reports_the_damage() {
        let dir = tempfile::tempdir().unwrap();
        let tree = merging(dir.path());
        let taken = lock(&tree.compacting).take_part().unwrap();
        let input = inputs(&tree).first().map(|t| t.path().to_owned()).unwrap();
        let other = lock(&tree.compacting).take_part().unwrap();
        let damaged = Error::corruption(&input, 7, None, "a planted error");
        assert_eq!(tree.return_part(taken, Err(damaged)).unwrap(), Progress::Worked);
        assert_eq!(tree.merging(), (false, false));
        assert_eq!(tree.return_part(other, Ok(true)).unwrap(), Progress::Worked);
        assert!(tree.damage().iter().any(|d| d.contains("a planted error")));
        check_files(&tree, dir.path(), "after the error");
    }
}
