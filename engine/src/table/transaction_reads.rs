//! Reads that a transaction repeats without the disk.
//!
//! A transaction runs with a lock that other writers need, and they must not wait for a disk. So it first runs without the
//! lock, and this module keeps the bytes that its thread reads from table files. While it holds the lock, these bytes are
//! all that it gets. If it needs others, it must run without the lock again.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};

/// Maximum number of bytes to keep. A transaction that reads more has to read the disk with the lock.
const BYTES_MAX: usize = 64 << 20;

/// Bytes that were read from table files ahead of their use, possibly by several threads at once. Unlike a cache, this never loses any.
#[derive(Debug, Default)]
pub struct Prefetch {
    /// The bytes that were read, by file and offset.
    files: HashMap<PathBuf, HashMap<u64, Vec<u8>>>,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct TransactionReadCache {
    kept: Prefetch,
    /// Replaces [`BYTES_MAX`].
    bytes_max: Option<usize>,
    may_read: bool,
    /// Whether a read was refused.
    missed: bool,
}

thread_local! {
    /// Set while this thread runs a transaction.
    static CURRENT: RefCell<Option<TransactionReadCache>> = const { RefCell::new(None) };
    /// Set while this thread is in [`Prefetch::serve`].
    static SERVED: RefCell<Option<Prefetch>> = const { RefCell::new(None) };
}

impl Prefetch {
    /// Runs a function that gets keys, and keeps up to `bytes_max` of what it reads from files.
    #[must_use]
    pub fn record(bytes_max: usize, read: impl FnOnce()) -> Self {
        let mut reads = TransactionReadCache { bytes_max: Some(bytes_max), ..TransactionReadCache::default() };
        reads.with_disk(read);
        reads.kept
    }

    /// Returns the number of bytes that were kept.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds what another thread has read.
    pub fn extend(&mut self, other: Self) {
        self.bytes += other.bytes;
        other.files.into_iter().for_each(|(path, reads)| self.files.entry(path).or_default().extend(reads));
    }

    /// Runs a function whose reads and transactions get these bytes without the disk.
    pub fn serve<T>(&mut self, read: impl FnOnce() -> T) -> T {
        struct Loan<'a>(&'a mut Prefetch);
        impl Drop for Loan<'_> {
            fn drop(&mut self) {
                *self.0 = SERVED.take().unwrap_or_default();
            }
        }
        SERVED.set(Some(std::mem::take(self)));
        let _loan = Loan(self);
        read()
    }

    /// Fills `out`, if exactly these bytes were read.
    fn fill(&self, path: &Path, out: &mut [u8], offset: u64) -> bool {
        let kept = self.files.get(path).and_then(|reads| reads.get(&offset)).filter(|bytes| bytes.len() == out.len());
        kept.inspect(|bytes| out.copy_from_slice(bytes)).is_some()
    }
}

/// Takes the cache back from the thread, even after a panic. Otherwise the thread's next reads would be refused.
struct ReadCacheGuard<'a>(&'a mut TransactionReadCache);

impl Drop for ReadCacheGuard<'_> {
    fn drop(&mut self) {
        *self.0 = CURRENT.take().unwrap_or_default();
    }
}

impl TransactionReadCache {
    /// Runs `read`, and keeps what it reads from files.
    pub(crate) fn with_disk<T>(&mut self, read: impl FnOnce() -> T) -> T {
        self.may_read = true;
        self.run(read)
    }

    /// Runs `read` without reading files. Returns `None` if something was missing.
    pub(crate) fn without_disk<T>(&mut self, read: impl FnOnce() -> T) -> Option<T> {
        self.may_read = false;
        self.missed = false;
        let result = self.run(read);
        (!self.missed).then_some(result)
    }

    fn run<T>(&mut self, read: impl FnOnce() -> T) -> T {
        CURRENT.set(Some(std::mem::take(self)));
        let _running = ReadCacheGuard(self);
        read()
    }

    /// Fills `out` with bytes that were read before. Returns false if they must be read now.
    fn find(&mut self, path: &Path, out: &mut [u8], offset: u64) -> io::Result<bool> {
        if self.kept.fill(path, out, offset) {
            return Ok(true);
        }
        if self.may_read {
            return Ok(false);
        }
        self.missed = true;
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn keep(&mut self, path: &Path, bytes: &[u8], offset: u64) {
        if self.kept.bytes + bytes.len() <= self.bytes_max.unwrap_or(BYTES_MAX) {
            self.kept.bytes += bytes.len();
            self.kept.files.entry(path.to_owned()).or_default().insert(offset, bytes.to_vec());
        }
    }
}

/// Whether this thread runs a transaction. It then reads each block by itself, so that it reads the same ones again.
pub(super) fn is_active() -> bool {
    CURRENT.with_borrow(Option::is_some)
}

/// Fills `out` with `from_file`, unless this thread runs a transaction that holds these bytes or must not read files.
pub(super) fn read(
    path: &Path,
    out: &mut [u8],
    offset: u64,
    from_file: impl FnOnce(&mut [u8]) -> io::Result<()>,
) -> io::Result<()> {
    let is_served = SERVED.with_borrow(|served| served.as_ref().is_some_and(|served| served.fill(path, out, offset)));
    let find = |current: &mut Option<TransactionReadCache>| {
        current.as_mut().map_or(Ok(false), |reads| reads.find(path, out, offset))
    };
    if is_served || CURRENT.with_borrow_mut(find)? {
        return Ok(());
    }
    from_file(out)?;
    CURRENT.with_borrow_mut(|current| current.iter_mut().for_each(|reads| reads.keep(path, out, offset)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_byte(offset: u64, from_file: Option<u8>) -> Option<u8> {
        let mut out = [0];
        let load = |out: &mut [u8]| {
            out[0] = from_file.ok_or(io::ErrorKind::NotFound)?;
            Ok(())
        };
        read(Path::new("file"), &mut out, offset, load).ok().map(|()| out[0])
    }

    #[test]
    fn a_transaction_gets_the_same_bytes_without_the_file() {
        let mut reads = TransactionReadCache::default();
        assert_eq!(reads.without_disk(|| read_byte(1, Some(7))), None, "it read the file");
        assert_eq!(reads.with_disk(|| read_byte(1, Some(7))), Some(7));
        assert_eq!(reads.without_disk(|| read_byte(1, None)), Some(Some(7)));
        assert_eq!(reads.without_disk(|| read_byte(2, Some(8))), None);
        assert_eq!(reads.without_disk(|| read_byte(1, None)), Some(Some(7)), "an earlier miss does not count");
        assert!(!is_active() && read_byte(2, Some(8)) == Some(8));
    }

    #[test]
    fn after_a_panic_the_thread_reads_files_again() {
        let mut reads = TransactionReadCache::default();
        let panicked =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| reads.without_disk(|| panic!("expected"))));
        assert!(panicked.is_err() && !is_active());
    }
}
