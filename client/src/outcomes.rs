//! Remembers writes with an unknown outcome until a read has settled them.
//!
//! Such a write can still be executed after a later read. So the next read waits until the primary knows the outcome of all
//! writes that have reached it.

use std::sync::atomic::{AtomicU64, Ordering};

#[derive(Debug, Default)]
pub(crate) struct UnknownOutcomes {
    unknown: AtomicU64,
    /// Number of writes with an unknown outcome that a read has settled.
    settled: AtomicU64,
}

/// A write in progress. Its outcome counts as unknown unless [`PendingWriteGuard::decided`] is called: the program may drop the call.
#[derive(Debug)]
pub(crate) struct PendingWriteGuard<'a>(Option<&'a UnknownOutcomes>);

impl UnknownOutcomes {
    pub(crate) const fn begin(&self) -> PendingWriteGuard<'_> {
        PendingWriteGuard(Some(self))
    }

    /// Returns what to pass to [`UnknownOutcomes::settle`] when the read has succeeded, or `None` if it need not wait.
    pub(crate) fn unsettled(&self) -> Option<u64> {
        let unknown = self.unknown.load(Ordering::Acquire);
        (unknown > self.settled.load(Ordering::Acquire)).then_some(unknown)
    }

    pub(crate) fn settle(&self, unsettled: Option<u64>) {
        if let Some(n) = unsettled {
            self.settled.fetch_max(n, Ordering::AcqRel);
        }
    }
}

impl PendingWriteGuard<'_> {
    pub(crate) const fn decided(&mut self) {
        self.0 = None;
    }
}

impl Drop for PendingWriteGuard<'_> {
    fn drop(&mut self) {
        if let Some(outcomes) = self.0 {
            outcomes.unknown.fetch_add(1, Ordering::AcqRel);
        }
    }
}
