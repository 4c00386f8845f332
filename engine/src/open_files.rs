//! Tracks the work that is waiting because too many files are open.
//!
//! Flushes, merges and new log segments each need another file handle for a while. If it is refused, they undo what
//! they have done and try again later. Directory syncs do not need a new handle (see `crate::fs`), so a failed sync
//! is final here as anywhere else \[I3\].

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering};

use crate::error::{Error, Result};

/// The work that is waiting for file handles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenFilesStats {
    /// A flush is waiting.
    pub flush_waits: bool,
    /// A merge is waiting.
    pub(crate) merge_waits: bool,
    /// The next log segment is waiting to be created.
    pub segment_waits: bool,
    /// Writes that need another log segment or memtable are rejected. Reads continue.
    pub writes_refused: bool,
    /// How often a file handle was refused since the store was opened.
    pub refusals: u64,
}

impl OpenFilesStats {
    /// A message for the operator; `None` if nothing is waiting.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let what = match self {
            Self { writes_refused: true, .. } => {
                "writes that need another log segment or memtable are rejected, reads continue"
            }
            Self { flush_waits: true, .. } => "flushes are waiting",
            Self { merge_waits: true, .. } => "compaction is waiting",
            _ => return None,
        };
        Some(format!(
            "too many files are open: {what}; raise the limit (`ulimit -n`, LimitNOFILE=); work resumes by \
             itself when files are closed"
        ))
    }
}

/// Whether one kind of work is waiting for a file handle.
#[derive(Debug, Default)]
pub(crate) struct FileWait {
    /// The last error number; 0 if the work is not waiting.
    errno: AtomicI32,
    refusals: AtomicU64,
}

impl FileWait {
    /// Records the result of the work.
    pub(crate) fn note<T>(&self, ended: &Result<T>) {
        match ended {
            Ok(_) => self.clear(),
            Err(e) => self.refused(e),
        }
    }

    /// Records an error of the work.
    pub(crate) fn refused(&self, e: &Error) {
        if let Error::TooManyFiles { source, .. } = e {
            self.errno.store(source.raw_os_error().unwrap_or(-1), Ordering::Relaxed);
            self.refusals.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Records that the work is done or not needed.
    pub(crate) fn clear(&self) {
        // Avoid a write to shared memory in the usual case.
        if self.waits() {
            self.errno.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn waits(&self) -> bool {
        self.errno.load(Ordering::Relaxed) != 0
    }

    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Ordering::Relaxed)
    }

    /// Rejects a write that depends on the work, unless the work has been done meanwhile. `dir` is the directory of
    /// the missing file.
    pub(crate) fn refuse_write(&self, dir: &Path) -> Result<()> {
        match self.errno.load(Ordering::Relaxed) {
            0 => Ok(()),
            errno => {
                self.refusals.fetch_add(1, Ordering::Relaxed);
                let source = io::Error::from_raw_os_error(errno);
                Err(Error::TooManyFiles { action: "create", path: dir.join("*.table"), source })
            }
        }
    }
}
