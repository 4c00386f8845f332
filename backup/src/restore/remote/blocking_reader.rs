//! Reads parts of objects for threads that wait for them.
//!
//! The engine reads its files without async code. So the requests run in a runtime of their own, and the calling thread
//! waits. The number of waiting threads and the time of a request are limited.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use mainstay_tasks::block_in_place;
use parking_lot::Mutex;
use tokio::runtime::Runtime;

use crate::error::{Error, Result};
use crate::names::ObjectName;
use crate::repository::Repository;

/// Maximum time of a read.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of threads that wait for a read. Further reads fail at once.
const WAITING_MAX: usize = 128;
/// Time between two attempts to reach a repository that does not answer. Other reads fail at once.
const TRY_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// Reads objects of a repository for threads without async code, which block meanwhile.
pub(super) struct BlockingReader {
    pub(super) repository: Repository,
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
    waiting: AtomicUsize,
    /// Set while the repository does not answer.
    silence: Mutex<Option<Silence>>,
}

struct Silence {
    /// When a read last tried the repository.
    tried_at: Duration,
    error: String,
}

impl fmt::Debug for BlockingReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingReader").field("repository", &self.repository.url()).finish_non_exhaustive()
    }
}

impl Drop for BlockingReader {
    fn drop(&mut self) {
        // A runtime must not be dropped in async code.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Counts a thread that waits.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BlockingReader {
    pub(super) fn new(repository: Repository) -> Result<Self> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let builder = builder.worker_threads(2).max_blocking_threads(32).thread_name("repository").enable_all();
        let runtime = builder.build().map_err(|e| Error::Task(format!("cannot start threads: {e}")))?;
        Ok(Self { repository, runtime: Some(runtime), waiting: AtomicUsize::new(0), silence: Mutex::default() })
    }

    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) -> Option<tokio::task::JoinHandle<()>> {
        self.runtime.as_ref().map(|r| r.spawn(work))
    }

    /// Reads a range of an object that must contain it.
    ///
    /// # Errors
    /// `NotConnected` if the repository does not return the range. The same read can succeed later.
    pub(super) fn read(&self, object: ObjectName, range: Range<u64>) -> io::Result<Bytes> {
        let failed = |why: &str| {
            let text = format!("this table is still in the repository, and reading it there failed: {why}");
            io::Error::new(io::ErrorKind::NotConnected, text)
        };
        let waiting = self.waiting.fetch_add(1, Ordering::Relaxed);
        let _waiting = WaiterGuard(&self.waiting);
        if waiting >= WAITING_MAX {
            return Err(failed("too many reads are waiting for it"));
        }
        let now = self.repository.env().clock.monotonic();
        if let Some(silence) = &mut *self.silence.lock() {
            if now < silence.tried_at + TRY_AGAIN_AFTER {
                return Err(failed(&silence.error));
            }
            silence.tried_at = now;
        }
        let repository = self.repository.clone();
        let length = range.end - range.start;
        let (tx, rx) = mpsc::sync_channel(1);
        self.spawn(async move {
            let read = async { repository.access().await?.get_range(&object, range).await };
            let _ = tx.send(tokio::time::timeout(READ_TIMEOUT, read).await);
        });
        let (why, is_silent) = match block_in_place(|| rx.recv()) {
            Ok(Ok(Ok(bytes))) if bytes.len() as u64 == length => {
                *self.silence.lock() = None;
                return Ok(bytes);
            }
            Ok(Ok(Ok(bytes))) => (format!("{object} returned {} bytes instead of {length}", bytes.len()), false),
            Ok(Ok(Err(e))) => (e.to_string(), e.is_transient()),
            Ok(Err(_)) => (format!("no answer within {} s", READ_TIMEOUT.as_secs()), true),
            Err(_) => ("the node is stopping".to_owned(), false),
        };
        *self.silence.lock() =
            is_silent.then(|| Silence { tried_at: self.repository.env().clock.monotonic(), error: why.clone() });
        Err(failed(&why))
    }

    /// Returns the error of the last read, if that got no answer.
    pub(super) fn silence(&self) -> Option<String> {
        self.silence.lock().as_ref().map(|silence| silence.error.clone())
    }
}
