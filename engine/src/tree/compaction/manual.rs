//! Compactions that a caller requests and waits for. They run in its thread, and exclude all others.

use std::sync::Arc;

use crate::error::Result;
use crate::exec::Progress;
use crate::tree::version::TreeVersion;
use crate::tree::{Tree, lock};

use super::layout::LevelLayout;
use super::merge::MergeJob;
use super::part::Subcompaction;
use super::picker::{PickerOptions, pick_all_history, pick_all_main, pick_delete_only, pick_small};
use super::run::STEP_BYTES;
use super::state::ActiveCompaction;

/// Maximum size of the merges that a program waits for when it closes or restores its database.
const SMALL_MERGES_BYTES: u64 = 64 << 20;

impl Tree {
    /// Merges all tables into the deepest level, whatever their number. This removes old versions from tables that no
    /// later write reaches. Returns `Idle` if there is no table.
    ///
    /// # Errors
    /// As [`Tree::compact_step`], and `Corruption` of an input (all tables stay unchanged then).
    pub fn compact_all(&self) -> Result<Progress> {
        self.stop.check()?;
        let mut state = lock(&self.compacting);
        state.running = None;
        self.horizon()?;
        let mut worked = Progress::Idle;
        for choice in [pick_delete_only, pick_all_main, pick_all_history] {
            let version = self.version();
            let options = self.picker_options(&version, false)?;
            let Some(plan) = choice(&LevelLayout::of(&version), &options) else { continue };
            self.start_plan(&mut state, &version, plan, options.floor)?;
            self.check_room(&mut state)?;
            if let Some(ActiveCompaction { job, waiting, .. }) = state.running.take() {
                self.run_job_to_end(&job, waiting.into())?;
            }
            worked = Progress::Worked;
        }
        Ok(worked)
    }

    /// Cancels the running job, and does what an idle tree would do until merges have read 64 MiB. No other thread may compact.
    pub(crate) fn compact_small(&self) -> Result<()> {
        let mut bytes_max = SMALL_MERGES_BYTES;
        self.stop.check()?;
        let mut state = lock(&self.compacting);
        state.running = None;
        self.horizon()?;
        loop {
            let version = self.version();
            let options = PickerOptions { bytes_max, ..self.picker_options(&version, true)? };
            let Some(plan) = pick_small(&LevelLayout::of(&version), &options) else { return Ok(()) };
            self.start_plan(&mut state, &version, plan, options.floor)?;
            self.check_room(&mut state)?;
            if let Some(ActiveCompaction { job, waiting, .. }) = state.running.take() {
                self.run_job_to_end(&job, waiting.into())?;
                // A job that gains nothing must not be repeated for long.
                bytes_max = bytes_max.saturating_sub(job.input_bytes().max(STEP_BYTES as u64));
            }
        }
    }

    /// Rewrites a table of level 0 without the versions that no read can see. No other job may be running.
    pub(in crate::tree) fn rewrite_at_once(&self, version: &TreeVersion, id: u128) -> Result<()> {
        let _compacting = lock(&self.compacting);
        let (job, parts) = MergeJob::new(self, version, &[id], 0, version.floor, Some(&Arc::new(version.above(id))));
        self.run_job_to_end(&job, parts)
    }

    /// Merges all parts of a job and installs the result. The caller must hold the lock of [`super::CompactionState`].
    fn run_job_to_end(&self, job: &MergeJob, mut parts: Vec<Subcompaction>) -> Result<()> {
        for part in &mut parts {
            while !self.merge_entries(part, STEP_BYTES)? {}
        }
        job.finish(&mut parts)?;
        self.install_job(job, &mut parts)
    }
}
