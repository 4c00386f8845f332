//! Planted bugs. Each breaks one safety rule on purpose, to prove that the tests notice.
//!
//! The broken behavior is implemented where the rule is. Without the feature `sim`, [`planted`] is always `false` and
//! costs nothing.

/// A safety rule to break.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Bug {
    /// Report records durable before the sync \[I3\].
    AckBeforeSync,
    /// Leave out the directory sync after creating or renaming a file.
    SkipDirectorySync,
    /// Show readers records above the commit LSN.
    VisibleAboveCommit,
    /// Archive records above the commit LSN.
    ArchiveAboveCommit,
    /// Accept records of an older epoch.
    AcceptOlderEpoch,
    /// Truncate the log below the commit LSN \[I8\].
    CutBelowCommit,
    /// Accept data with an invalid checksum.
    IgnoreChecksum,
    /// Accept a record whose chain hash does not continue the log.
    IgnoreChain,
    /// End a restore one record early.
    RestoreStopsEarly,
    /// Accept a frame from an earlier use of its file.
    IgnoreSalt,
    /// Reuse a released segment without clearing its old header.
    KeepOldHeader,
    /// Leave truncated records in the file.
    SkipZeroAfterCut,
    /// Drop a delete while a lower level still has an older version of its key.
    DropHidingDeletes,
    /// Omit one entry from the output of a compaction.
    LoseInCompaction,
    /// Use the disk reserve until the disk is full.
    IgnoreReserve,
    /// Write a group with direct I/O while earlier groups are still unsynced in the page cache.
    DirectPastUnsynced,
    /// Repair a table with a copy that was not verified.
    RepairUnverified,
    /// Remove table files after the store was closed, when another store may own the directory.
    RemoveAfterEnd,
    /// Delete the files of any store without an identity before creating a new one.
    ClearAnything,
    /// Let a scan jump over a deleted range in a source that has newer keys.
    JumpOverNewerKeys,
    /// Leave a table out of a merge although a delete falls into it.
    SkipTableOfDelete,
    /// Move a value to a history table until its range delete, although a table above has replaced it earlier.
    IgnoreVersionsAbove,
}

#[cfg(feature = "sim")]
pub use switches::{Guard, plant, plant_in_process, planted};

/// Whether a bug is planted: never in this build.
#[cfg(not(feature = "sim"))]
#[inline(always)]
#[must_use]
pub const fn planted(_: Bug) -> bool {
    false
}

#[cfg(feature = "sim")]
mod switches {
    use std::cell::Cell;
    use std::marker::PhantomData;
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::sync::{Mutex, MutexGuard, PoisonError};

    use super::Bug;

    thread_local! {
        static HERE: Cell<u32> = const { Cell::new(0) };
    }
    static EVERYWHERE: AtomicU32 = AtomicU32::new(0);
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

    const fn bit(bug: Bug) -> u32 {
        1 << bug as u8
    }

    /// Keeps a bug planted until it is dropped.
    #[derive(Debug)]
    pub struct Guard {
        bug: Bug,
        whole_process: Option<MutexGuard<'static, ()>>,
        was_planted: bool,
        stays_here: PhantomData<*const ()>,
    }

    /// Plants a bug for the current thread only, so that other tests in the process are not affected. For
    /// simulations, which run on one thread.
    #[must_use]
    pub fn plant(bug: Bug) -> Guard {
        let before = HERE.replace(HERE.get() | bit(bug));
        Guard { bug, whole_process: None, was_planted: before & bit(bug) != 0, stays_here: PhantomData }
    }

    /// Plants a bug for all threads. It affects all tests of the process, so use it in a separate test binary. Blocks
    /// while another such guard exists.
    #[must_use]
    pub fn plant_in_process(bug: Bug) -> Guard {
        let alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        EVERYWHERE.fetch_or(bit(bug), Ordering::SeqCst);
        Guard { bug, whole_process: Some(alone), was_planted: false, stays_here: PhantomData }
    }

    impl Drop for Guard {
        fn drop(&mut self) {
            if self.whole_process.is_some() {
                EVERYWHERE.fetch_and(!bit(self.bug), Ordering::SeqCst);
            } else if !self.was_planted {
                HERE.set(HERE.get() & !bit(self.bug));
            }
        }
    }

    /// Whether a bug is planted for this thread.
    #[must_use]
    pub fn planted(bug: Bug) -> bool {
        (HERE.get() | EVERYWHERE.load(Ordering::SeqCst)) & bit(bug) != 0
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;

    #[test]
    fn a_planted_bug_affects_one_thread_until_its_guard_is_dropped() {
        assert!(!planted(Bug::IgnoreChain));
        let outer = plant(Bug::IgnoreChain);
        let inner = plant(Bug::IgnoreChain);
        assert!(planted(Bug::IgnoreChain) && !planted(Bug::IgnoreChecksum));
        std::thread::scope(|s| {
            let elsewhere = s.spawn(|| planted(Bug::IgnoreChain)).join();
            assert!(!elsewhere.unwrap(), "planted on another thread");
        });
        drop(inner);
        assert!(planted(Bug::IgnoreChain));
        drop(outer);
        assert!(!planted(Bug::IgnoreChain));
    }

    #[test]
    fn a_bug_planted_in_the_process_affects_every_thread() {
        // No other test depends on this bug without planting it itself.
        let guard = plant_in_process(Bug::RestoreStopsEarly);
        std::thread::scope(|s| {
            assert!(s.spawn(|| planted(Bug::RestoreStopsEarly)).join().unwrap());
        });
        drop(guard);
        assert!(!planted(Bug::RestoreStopsEarly));
    }
}
