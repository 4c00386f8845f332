//! Limits the reads of a thread that others need, such as a worker of an async runtime.
//!
//! A budget says whether the thread may wait for the disk, and how many steps its scans may take. A read that needs more fails, and
//! its result is discarded. The caller then repeats it on another thread, so a budget never changes an answer.

use std::cell::Cell;
use std::io;
use std::path::Path;

use crate::error::Error;
use crate::fs::{File, read_exact_at};

/// Reading this many bytes takes about as long as stepping over an entry.
pub(crate) const BYTES_PER_STEP: usize = 256;

/// A read needs a part of a table that is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotInMemory {
    /// Size of the missing part in bytes. The read may need further parts.
    pub bytes: usize,
}

/// How a read has exceeded its [`ReadBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Overrun {
    /// The read would have had to wait for the disk.
    Disk(NotInMemory),
    /// The read needs more steps than the budget allows.
    Steps,
}

/// What a function may spend on reads. A step is an entry that a scan passes, whether it is visible or not. The bytes of a scan and
/// those of any large value count, too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadBudget {
    may_wait: bool,
    steps: u64,
}

thread_local! {
    /// The remaining read budget of this thread, or how it was exceeded.
    static REMAINING_BUDGET: Cell<Result<ReadBudget, Overrun>> = const { Cell::new(Ok(ReadBudget::UNLIMITED)) };
}

/// Restores the earlier value of [`REMAINING_BUDGET`], even after a panic.
struct BudgetGuard(Result<ReadBudget, Overrun>);

impl Drop for BudgetGuard {
    fn drop(&mut self) {
        REMAINING_BUDGET.set(self.0);
    }
}

impl ReadBudget {
    /// A budget that allows any number of steps, and waiting for the disk.
    pub const UNLIMITED: Self = Self::with_disk(u64::MAX);

    /// Allows about this many steps in the memtables, the block cache and the page cache.
    #[must_use]
    pub const fn in_memory(steps: u64) -> Self {
        Self { may_wait: false, steps }
    }

    /// Allows about this many steps, and waits for the disk.
    #[must_use]
    pub const fn with_disk(steps: u64) -> Self {
        Self { may_wait: true, steps }
    }

    /// Runs a function that reads. After an overrun, its transactions fail and append nothing.
    ///
    /// # Errors
    /// It has exceeded the budget. It got an error then, and its result is discarded.
    pub fn run<T>(self, read: impl FnOnce() -> T) -> Result<T, Overrun> {
        let _restore = BudgetGuard(REMAINING_BUDGET.replace(Ok(self)));
        let result = read();
        REMAINING_BUDGET.get().map(|_| result)
    }
}

/// Runs a function that reads views, and does not let it wait for a table file.
///
/// # Errors
/// It would have had to wait. It got an error instead, and its result is discarded.
pub fn from_memory<T>(read: impl FnOnce() -> T) -> Result<T, NotInMemory> {
    ReadBudget::in_memory(u64::MAX).run(read).map_err(|overrun| match overrun {
        Overrun::Disk(missed) => missed,
        Overrun::Steps => unreachable!("no read takes that many steps"),
    })
}

/// Runs a function that reads, and subtracts its steps from `steps`. They also count for the budget of this thread.
///
/// Returns `None` if it needs more than `steps`. The function got an error then, but the thread can go on within its budget.
pub fn within_steps<T>(steps: &mut u64, read: impl FnOnce() -> T) -> Option<T> {
    let Ok(outer) = REMAINING_BUDGET.get() else { return Some(read()) };
    let allowed = outer.steps.min(*steps);
    let mut restore = BudgetGuard(REMAINING_BUDGET.replace(Ok(ReadBudget { steps: allowed, ..outer })));
    let result = read();
    let (used, result) = match REMAINING_BUDGET.get() {
        Ok(left) => (allowed - left.steps, Some(result)),
        Err(Overrun::Steps) if allowed == *steps => (allowed, None),
        overrun => {
            restore.0 = overrun;
            return Some(result);
        }
    };
    *steps -= used;
    restore.0 = Ok(ReadBudget { steps: outer.steps - used, ..outer });
    result
}

/// Runs work that does not count for the budget of this thread.
pub(crate) fn exempt<T>(work: impl FnOnce() -> T) -> T {
    let _restore = BudgetGuard(REMAINING_BUDGET.replace(Ok(ReadBudget::UNLIMITED)));
    work()
}

/// Counts steps. Fails if this thread has exceeded its budget, now or earlier.
pub(crate) fn spend(steps: u64) -> Result<(), Error> {
    let take =
        |left: ReadBudget| Ok(ReadBudget { steps: left.steps.checked_sub(steps).ok_or(Overrun::Steps)?, ..left });
    let left = REMAINING_BUDGET.get().and_then(take);
    REMAINING_BUDGET.set(left);
    left.map(drop).map_err(|_| Error::io("read", Path::new(""), io::ErrorKind::WouldBlock.into()))
}

/// Fills `out` from a file, unless that needs the disk and this thread must not wait.
pub(super) fn read(file: &dyn File, out: &mut [u8], offset: u64) -> io::Result<()> {
    match REMAINING_BUDGET.get() {
        Ok(left) if left.may_wait => return read_exact_at(file, out, offset),
        Ok(_) if file.read_cached_at(out, offset) => return Ok(()),
        Ok(_) => REMAINING_BUDGET.set(Err(Overrun::Disk(NotInMemory { bytes: out.len() }))),
        Err(_) => {}
    }
    Err(io::ErrorKind::WouldBlock.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_for_some_reads_is_shared_by_them_and_stays_within_the_budget() {
        let reads = |budget, mut limit: u64, steps: [u64; 2], later| {
            ReadBudget::with_disk(budget).run(|| {
                let fit = steps.map(|steps| within_steps(&mut limit, || spend(steps)).is_some());
                (fit, limit, spend(later).is_ok())
            })
        };
        assert_eq!(reads(100, 10, [4, 5], 91), Ok(([true, true], 1, true)));
        assert_eq!(reads(100, 10, [4, 7], 90), Ok(([true, false], 0, true)));
        assert_eq!(reads(100, 10, [4, 5], 92), Err(Overrun::Steps));
        assert_eq!(reads(8, 10, [4, 5], 0), Err(Overrun::Steps));
    }
}
