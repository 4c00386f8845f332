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
    /// Size of that part in bytes. The read may need further ones.
    pub bytes: usize,
}

/// How a read has exceeded its [`ReadBudget`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Overrun {
    /// It would have had to wait for the disk.
    Disk(NotInMemory),
    /// It needs too many steps.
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
    /// What this thread has left.
    static LEFT: Cell<Result<ReadBudget, Overrun>> = const { Cell::new(Ok(ReadBudget::UNLIMITED)) };
}

/// Restores the earlier value of [`LEFT`], even after a panic.
struct Restore(Result<ReadBudget, Overrun>);

impl Drop for Restore {
    fn drop(&mut self) {
        LEFT.set(self.0);
    }
}

impl ReadBudget {
    /// Allows everything.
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
        let _restore = Restore(LEFT.replace(Ok(self)));
        let result = read();
        LEFT.get().map(|_| result)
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

/// Runs work that does not count for the budget of this thread.
pub(crate) fn exempt<T>(work: impl FnOnce() -> T) -> T {
    let _restore = Restore(LEFT.replace(Ok(ReadBudget::UNLIMITED)));
    work()
}

/// Counts steps. Fails if this thread has exceeded its budget, now or earlier.
pub(crate) fn spend(steps: u64) -> Result<(), Error> {
    let take =
        |left: ReadBudget| Ok(ReadBudget { steps: left.steps.checked_sub(steps).ok_or(Overrun::Steps)?, ..left });
    let left = LEFT.get().and_then(take);
    LEFT.set(left);
    left.map(drop).map_err(|_| Error::io("read", Path::new(""), io::ErrorKind::WouldBlock.into()))
}

/// Fills `out` from a file, unless that needs the disk and this thread must not wait.
pub(super) fn read(file: &dyn File, out: &mut [u8], offset: u64) -> io::Result<()> {
    match LEFT.get() {
        Ok(left) if left.may_wait => return read_exact_at(file, out, offset),
        Ok(_) if file.read_cached_at(out, offset) => return Ok(()),
        Ok(_) => LEFT.set(Err(Overrun::Disk(NotInMemory { bytes: out.len() }))),
        Err(_) => {}
    }
    Err(io::ErrorKind::WouldBlock.into())
}
