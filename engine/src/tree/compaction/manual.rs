//! Compactions that a caller requests and waits for. They run in its thread, and exclude all others.

use std::sync::MutexGuard;

use crate::error::Result;
use crate::exec::Progress;
use crate::tree::{Tree, lock};

use super::layout::LevelLayout;
use super::merge::Merge;
use super::part::{MergePart, STEP_BYTES};
use super::picker::{MergeLimit, PickerOptions, Plan, pick_all_history, pick_all_main, pick_delete_only, pick_small};
use super::state::CompactionState;

/// Maximum size of the merges that a program waits for when it closes or restores its database.
const SMALL_MERGES_BYTES: u64 = 64 << 20;

/// What [`Tree::pick_and_run`] has done.
enum Outcome {
    NothingPicked,
    DeletedOrMoved,
    Merged { input_bytes: u64 },
}

impl Tree {
    /// Merges all tables into the deepest level, whatever their number. This removes old versions from tables that no
    /// later write reaches. Returns `Idle` if there is no table.
    ///
    /// # Errors
    /// As [`Tree::compact_step`], and `Corruption` of an input (all tables stay unchanged then).
    pub fn compact_all(&self) -> Result<Progress> {
        let mut state = self.take_over_compaction()?;
        let mut progress = Progress::Idle;
        for pick in [pick_delete_only, pick_all_main, pick_all_history] {
            match self.pick_and_run(&mut state, pick)? {
                Outcome::NothingPicked => {}
                Outcome::DeletedOrMoved | Outcome::Merged { .. } => progress = Progress::Worked,
            }
        }
        Ok(progress)
    }

    /// Does what an idle tree would do, until merges have read 64 MiB. No other thread may compact.
    pub(crate) fn compact_small(&self) -> Result<()> {
        let mut state = self.take_over_compaction()?;
        let mut bytes_left = SMALL_MERGES_BYTES;
        loop {
            let limit = MergeLimit::Time(bytes_left);
            let pick = |layout: &LevelLayout, options: &PickerOptions| {
                pick_small(layout, &PickerOptions { idle: true, limit, ..options.clone() })
            };
            match self.pick_and_run(&mut state, pick)? {
                Outcome::NothingPicked => return Ok(()),
                Outcome::DeletedOrMoved => {}
                // Each merge counts as at least a step, so that a tiny one that gains nothing is not repeated for long.
                Outcome::Merged { input_bytes } => {
                    bytes_left = bytes_left.saturating_sub(input_bytes.max(STEP_BYTES as u64));
                }
            }
        }
    }

    /// Cancels the running merge, and returns the lock that keeps the background threads from starting another.
    fn take_over_compaction(&self) -> Result<MutexGuard<'_, CompactionState>> {
        self.stop.check()?;
        let mut state = lock(&self.compacting);
        state.cancel();
        // The picker's floor would otherwise follow a horizon that was computed some time ago.
        self.horizon()?;
        Ok(state)
    }

    /// Asks `pick` for a plan, and carries it out completely.
    fn pick_and_run(
        &self,
        state: &mut CompactionState,
        pick: impl FnOnce(&LevelLayout, &PickerOptions) -> Option<Plan>,
    ) -> Result<Outcome> {
        let version = self.version();
        let options = self.picker_options(&version, false)?;
        let Some(plan) = pick(&LevelLayout::of(&version), &options) else { return Ok(Outcome::NothingPicked) };
        self.start_plan(state, &version, plan, options.floor)?;
        // The merge leaves the shared state, so any error below drops it, and thus cancels it.
        let Some(running) = state.running.take() else { return Ok(Outcome::DeletedOrMoved) };
        self.check_room(&running)?;
        self.merge_to_end(&running.merge, running.waiting.into())?;
        Ok(Outcome::Merged { input_bytes: running.merge.input_bytes() })
    }

    /// Merges all parts and installs the result. The caller must hold the lock of [`CompactionState`].
    pub(super) fn merge_to_end(&self, merge: &Merge, mut parts: Vec<MergePart>) -> Result<()> {
        for part in &mut parts {
            while !self.merge_entries(part, STEP_BYTES)? {}
        }
        merge.finish(&mut parts)?;
        self.install_merge(merge, &mut parts)
    }
}
