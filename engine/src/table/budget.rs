//! Reads for threads that must not wait for a disk, such as the workers of an async runtime.
//!
//! They get what is in the memtables, the block cache and the page cache. If that is not enough, the caller repeats the read
//! on another thread.

use std::cell::Cell;
use std::io;

use crate::fs::{File, read_exact_at};

/// A read needs a part of a table that is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotInMemory {
    /// Size of that part in bytes. The read may need further ones.
    pub bytes: usize,
}

thread_local! {
    /// Set while this thread runs [`from_memory`]: whether it has found everything so far.
    static ATTEMPT: Cell<Option<Result<(), NotInMemory>>> = const { Cell::new(None) };
}

/// Restores the earlier value of [`ATTEMPT`], even after a panic.
struct Restore(Option<Result<(), NotInMemory>>);

impl Drop for Restore {
    fn drop(&mut self) {
        ATTEMPT.set(self.0);
    }
}

/// Runs a function that reads views, and does not let it wait for a table file.
///
/// # Errors
/// It would have had to wait. It got an error instead, and its result is discarded.
pub fn from_memory<T>(read: impl FnOnce() -> T) -> Result<T, NotInMemory> {
    let _restore = Restore(ATTEMPT.replace(Some(Ok(()))));
    let result = read();
    ATTEMPT.get().unwrap_or(Ok(())).map(|()| result)
}

/// Fills `out` from a file, unless that needs the disk and this thread must not wait.
pub(super) fn read(file: &dyn File, out: &mut [u8], offset: u64) -> io::Result<()> {
    match ATTEMPT.get() {
        None => return read_exact_at(file, out, offset),
        Some(Ok(())) if file.read_cached_at(out, offset) => return Ok(()),
        Some(Ok(())) => ATTEMPT.set(Some(Err(NotInMemory { bytes: out.len() }))),
        Some(Err(_)) => {}
    }
    Err(io::ErrorKind::WouldBlock.into())
}
