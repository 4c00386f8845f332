//! The state of the running job between two steps: which of its parts wait, and which are merged.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::space::CompactionReservation;
use crate::tree::Tree;

use super::merge::MergeJob;
use super::part::Subcompaction;
use super::run::STEP_BYTES;

/// The state of compaction between two steps.
#[derive(Debug, Default)]
pub(in crate::tree) struct CompactionState {
    pub(super) running: Option<ActiveCompaction>,
    /// Number of jobs so far.
    started: u64,
    /// Whether the compaction thread found no part to work on. The next part is then reserved for it.
    pub(super) reserved: bool,
}

/// A job, and its parts that no thread is working on.
#[derive(Debug)]
pub(super) struct ActiveCompaction {
    /// Identifies the job.
    pub(super) number: u64,
    pub(super) job: Arc<MergeJob>,
    pub(super) waiting: VecDeque<Subcompaction>,
    merged: Vec<Subcompaction>,
    /// Bytes that each part had written after its last step.
    written: Vec<u64>,
    /// The expected size of the outputs, if the job is the rewrite of a table that frees space.
    rewrite_bytes: Option<u64>,
}

pub(super) struct RunningSubcompaction {
    /// Number of its job.
    pub(super) number: u64,
    pub(super) part: Subcompaction,
}

impl ActiveCompaction {
    /// Returns the maximum number of bytes that the outputs may still need.
    pub(super) fn bytes_left(&self) -> u64 {
        self.job.input_bytes().saturating_sub(self.written.iter().sum())
    }

    /// Returns the number of bytes that a rewrite is expected to write, but at least those of the next step.
    pub(super) fn rewrite_left(&self) -> Option<u64> {
        let left = self.rewrite_bytes?.saturating_sub(self.written.iter().sum());
        Some(left.max((STEP_BYTES * self.written.len()) as u64).min(self.bytes_left()))
    }

    pub(super) fn is_merged(&self) -> bool {
        self.merged.len() == self.written.len()
    }

    /// Takes a part back after a step.
    pub(super) fn put_back(&mut self, part: Subcompaction, merged: bool) {
        if let Some(written) = self.written.get_mut(part.number) {
            *written = part.outputs.written_bytes();
        }
        if merged {
            self.merged.push(part);
        } else {
            self.waiting.push_back(part);
        }
    }

    /// Returns all parts in order when they are merged, but only once.
    pub(super) fn take_merged(&mut self) -> Option<Vec<Subcompaction>> {
        self.is_merged().then(|| {
            self.merged.sort_by_key(|p| p.number);
            std::mem::take(&mut self.merged)
        })
    }
}

impl CompactionState {
    /// Cancels the running job if it reads this table.
    pub(in crate::tree) fn drop_job_with(&mut self, id: u128) {
        if self.running.as_ref().is_some_and(|r| r.job.inputs.iter().any(|t| t.id() == id)) {
            self.running = None;
        }
    }

    pub(super) fn set_job(
        &mut self,
        tree: &Tree,
        (job, mut parts): (MergeJob, Vec<Subcompaction>),
        rewrite_bytes: Option<u64>,
    ) {
        self.started += 1;
        self.reserved = false;
        let written = vec![0; parts.len()];
        parts.iter_mut().for_each(|part| part.reservation = tree.space.get().map(CompactionReservation::new));
        let number = self.started;
        let job = Arc::new(job);
        let waiting = parts.into();
        self.running = Some(ActiveCompaction { number, job, waiting, merged: Vec::new(), written, rewrite_bytes });
    }

    /// Returns whether the compaction thread has something to do.
    pub(super) fn has_step_waiting(&self) -> bool {
        let ready = |r: &ActiveCompaction| self.reserved && (!r.waiting.is_empty() || r.is_merged());
        self.running.as_ref().is_none_or(ready)
    }

    pub(super) fn take_part(&mut self) -> Option<RunningSubcompaction> {
        let running = self.running.as_mut()?;
        let part = running.waiting.pop_front()?;
        Some(RunningSubcompaction { number: running.number, part })
    }

    /// Returns the running job if it has this number.
    pub(super) fn job(&mut self, number: u64) -> Option<&mut ActiveCompaction> {
        self.running.as_mut().filter(|r| r.number == number)
    }
}
