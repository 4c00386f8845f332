//! The state of the running merge between two steps: which of its parts wait for a thread, and which are merged.
//!
//! A thread takes a part out of this state for a step, and puts it back afterwards.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::space::MergeReservation;
use crate::tree::Tree;

use super::merge::{Merge, SplitMerge};
use super::part::{MergePart, STEP_BYTES};

/// The state of compaction between two steps.
#[derive(Debug, Default)]
pub(in crate::tree) struct CompactionState {
    pub(super) running: Option<RunningMerge>,
    merges_started: u64,
    /// Whether the compaction thread has found no part to work on. Helpers then leave the last waiting part to it.
    compaction_thread_waits: bool,
}

/// A merge, and its parts that no thread is working on.
#[derive(Debug)]
pub(super) struct RunningMerge {
    /// Distinguishes the merge from those that were canceled before it.
    pub(super) number: u64,
    pub(super) merge: Arc<Merge>,
    pub(super) waiting: VecDeque<MergePart>,
    merged: Vec<MergePart>,
    /// Bytes that each part had written after its last step.
    written: Vec<u64>,
    /// The expected size of the outputs, if the merge is a rewrite that a sweep has started.
    rewrite_bytes: Option<u64>,
}

/// A part that a thread is working on.
pub(super) struct TakenPart {
    pub(super) merge_number: u64,
    pub(super) part: MergePart,
}

impl RunningMerge {
    /// Returns the maximum number of bytes that the outputs may still need.
    pub(super) fn bytes_left(&self) -> u64 {
        self.merge.input_bytes().saturating_sub(self.written.iter().sum())
    }

    /// Returns the number of bytes that a rewrite is expected to write, but at least those of the next step.
    pub(super) fn rewrite_left(&self) -> Option<u64> {
        let left = self.rewrite_bytes?.saturating_sub(self.written.iter().sum());
        Some(left.max((STEP_BYTES * self.written.len()) as u64).min(self.bytes_left()))
    }

    fn is_merged(&self) -> bool {
        self.merged.len() == self.written.len()
    }

    /// Takes a part back after a step.
    pub(super) fn put_back(&mut self, part: MergePart, is_merged: bool) {
        debug_assert!(
            self.waiting.iter().chain(&self.merged).all(|other| other.number != part.number),
            "a part is put back that no thread had taken"
        );
        if let Some(written) = self.written.get_mut(part.number) {
            *written = part.outputs.written_bytes();
        }
        if is_merged {
            self.merged.push(part);
        } else {
            self.waiting.push_back(part);
        }
    }

    /// Returns all parts in the order of their keys when they are merged, but only once.
    pub(super) fn take_merged(&mut self) -> Option<Vec<MergePart>> {
        if !self.is_merged() {
            return None;
        }
        self.merged.sort_by_key(|part| part.number);
        Some(std::mem::take(&mut self.merged))
    }
}

impl CompactionState {
    /// Makes a merge the running one. `rewrite_bytes` is the expected size of its outputs, if a sweep has estimated it.
    pub(super) fn start(&mut self, tree: &Tree, split: SplitMerge, rewrite_bytes: Option<u64>) {
        debug_assert!(self.running.is_none(), "two merges would run at once, and could have a common input");
        let SplitMerge { merge, mut parts } = split;
        for part in &mut parts {
            part.reservation = tree.space.get().map(MergeReservation::new);
        }
        self.merges_started += 1;
        self.compaction_thread_waits = false;
        self.running = Some(RunningMerge {
            number: self.merges_started,
            merge: Arc::new(merge),
            written: vec![0; parts.len()],
            waiting: parts.into(),
            merged: Vec::new(),
            rewrite_bytes,
        });
    }

    /// Cancels the running merge, if there is one. Dropping a part removes the files of its outputs. A part that a thread is
    /// working on is dropped after its step.
    pub(super) fn cancel(&mut self) {
        self.running = None;
    }

    /// Cancels the running merge if this table is one of its inputs.
    pub(in crate::tree) fn cancel_merge_of(&mut self, id: u128) {
        if self.running.as_ref().is_some_and(|running| running.merge.inputs.iter().any(|t| t.id() == id)) {
            self.cancel();
        }
    }

    /// Returns the running merge if it has this number. Otherwise, the merge with this number was canceled.
    pub(super) fn running_with(&mut self, number: u64) -> Option<&mut RunningMerge> {
        self.running.as_mut().filter(|running| running.number == number)
    }

    /// Returns whether a helper must wake the compaction thread: to work on a part, to finish the merge, or to start the next one.
    pub(super) fn has_step_waiting(&self) -> bool {
        let Some(running) = &self.running else { return true };
        self.compaction_thread_waits && (!running.waiting.is_empty() || running.is_merged())
    }

    pub(super) fn take_part(&mut self) -> Option<TakenPart> {
        let running = self.running.as_mut()?;
        let part = running.waiting.pop_front()?;
        Some(TakenPart { merge_number: running.number, part })
    }

    pub(super) fn take_part_for_compaction_thread(&mut self) -> Option<TakenPart> {
        let taken = self.take_part();
        self.compaction_thread_waits = taken.is_none();
        taken
    }

    /// Takes a part, unless the compaction thread waits for it. A helper may get little processor time, and the merge must not
    /// depend on it.
    pub(super) fn take_part_for_helper(&mut self) -> Option<TakenPart> {
        if self.compaction_thread_waits && self.running.as_ref()?.waiting.len() < 2 {
            return None;
        }
        self.take_part()
    }
}
