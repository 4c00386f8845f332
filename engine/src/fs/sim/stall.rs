//! Lets a test hold back one kind of call, as on a disk that hangs.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// Blocks all calls of one kind during a stall. They wait without holding the lock of the disk.
#[derive(Debug, Default)]
pub(super) struct StallGate {
    counts: Mutex<Counts>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Counts {
    stalls: u32,
    /// Number of calls that wait.
    waiting: u32,
}

impl StallGate {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn close(self: &Arc<Self>) -> Stall {
        self.counts().stalls += 1;
        Stall(Arc::clone(self))
    }

    /// Waits until no [`Stall`] exists.
    pub(super) fn pass(&self) {
        let mut counts = self.counts();
        if counts.stalls > 0 {
            counts.waiting += 1;
            self.changed.notify_all();
            self.changed.wait_while(counts, |c| c.stalls > 0).unwrap_or_else(PoisonError::into_inner).waiting -= 1;
        }
    }
}

/// While this value exists, every new call of its kind waits. Other calls continue.
#[derive(Debug)]
pub struct Stall(Arc<StallGate>);

impl Stall {
    /// Waits until this many calls wait.
    pub fn wait_for(&self, calls: u32) {
        drop(self.0.changed.wait_while(self.0.counts(), |c| c.waiting < calls));
    }

    /// Returns the number of calls that wait.
    #[must_use]
    pub fn waiting(&self) -> u32 {
        self.0.counts().waiting
    }
}

impl Drop for Stall {
    fn drop(&mut self) {
        self.0.counts().stalls -= 1;
        self.0.changed.notify_all();
    }
}
