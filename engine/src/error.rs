//! The errors of the engine, and what they mean for the caller.

use std::io;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use crate::batch::{Condition, LimitError};
use crate::codec::Malformed;
use crate::fs::too_many_files;
use crate::lsn::Lsn;

/// The end of each message about damage.
pub(crate) const RESTORE_ADVICE: &str = "; restore this node from a replica or a backup";

/// Removes the engine's advice from its message about damage, for a caller that has better advice.
#[must_use]
pub fn without_advice(message: &str) -> &str {
    message.strip_suffix(RESTORE_ADVICE).unwrap_or(message)
}

/// Result of an engine call.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of the engine. The message says what happened, to what, and what to do next.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O error.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// The attempted operation, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The disk is full, or nearly full. The call had no effect and can be repeated.
    #[error(
        "disk full while writing {}{}; free some space, no acknowledged write is lost",
        path.display(), kept_back.map(|s| s.to_string()).unwrap_or_default()
    )]
    DiskFull {
        /// The file or directory to be written.
        path: PathBuf,
        /// Set if the engine itself refused, to preserve the disk reserve.
        kept_back: Option<Shortage>,
    },
    /// A write adds data, and needs a replica whose disk is nearly full. The call had no effect and can be repeated.
    #[error(
        "the disk of node {node} is full, and writes need this node; delete keys or free some space there, no \
         acknowledged write is lost"
    )]
    ReplicaFull {
        /// The replica's node ID.
        node: u64,
    },
    /// The process or the machine has too many open files. The call had no effect and can be repeated. A failed write
    /// or sync is never reported this way.
    #[error(
        "cannot {action} {}: {source}; raise the limit of open files (`ulimit -n`, LimitNOFILE=), no acknowledged \
         write is lost", path.display()
    )]
    TooManyFiles {
        /// The attempted operation, as a verb.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Durable data is damaged or missing. Nothing was changed.
    #[error("corruption in {} at offset {offset}{}: {what}{RESTORE_ADVICE}", path.display(), lsn.map(|l| format!(" (LSN {l})")).unwrap_or_default())]
    Corruption {
        /// The damaged file.
        path: PathBuf,
        /// Offset of the damage, in bytes.
        offset: u64,
        /// The affected record, if known.
        lsn: Option<Lsn>,
        /// What is wrong.
        what: String,
    },
    /// The store has stopped after an error that may have lost data \[I3\].
    #[error("the store has stopped: {0}; open it again, or restart the process")]
    Stopped(String),
    /// The record of a write was logged, but the store stopped before the write was complete. It is unknown whether
    /// the write survives.
    #[error("the outcome of the write at LSN {lsn} is unknown: {why}; read before writing again")]
    Indeterminate {
        /// LSN of the write.
        lsn: Lsn,
        /// Why the outcome is unknown.
        why: String,
    },
    /// Too many earlier writes are not applied yet. Nothing was written.
    #[error("too many incomplete writes ({outstanding}, {}); nothing was written, wait for one to complete and try again", crate::error::bytes(*bytes as u64))]
    Overloaded {
        /// Number of incomplete writes.
        outstanding: usize,
        /// Bytes of their batches.
        bytes: usize,
    },
    /// The write exceeds a limit. Nothing was written.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// A condition of the write does not hold. Nothing was written.
    #[error("condition on a key of {} bytes does not hold (expected {:?})", .0.key.len(), .0.expect)]
    ConditionFailed(Box<Condition>),
    /// The input is invalid.
    #[error("{0}")]
    Malformed(#[from] Malformed),
    /// A record from another node or an archive does not continue this log.
    #[error("{0}")]
    Record(#[from] crate::record::RecordError),
    /// The requested part of the log has been released.
    #[error(
        "LSN {asked} is no longer in the log, which starts at LSN {oldest}; start from a checkpoint or the archive"
    )]
    LogGone {
        /// The requested LSN.
        asked: Lsn,
        /// The oldest LSN still available.
        oldest: Lsn,
    },
    /// The requested versions are older than the history window.
    #[error("LSN {asked} is older than the history, which starts at LSN {floor}; restore a backup instead")]
    HistoryGone {
        /// The requested LSN.
        asked: Lsn,
        /// The oldest LSN that can be read.
        floor: Lsn,
    },
    /// A read has met a value that has expired, but not yet by the time of the view's last record.
    #[error("a key of this read has expired, but that is not committed yet; try again")]
    Overdue,
    /// The requested LSN has not been applied yet.
    #[error("LSN {asked} is not applied here yet (applied up to {applied}); wait for it or read at a lower LSN")]
    NotApplied {
        /// The requested LSN.
        asked: Lsn,
        /// The newest LSN that can be read.
        applied: Lsn,
    },
    /// A truncation would remove committed records \[I8\].
    #[error("cannot truncate the log to LSN {asked}: records up to LSN {committed} are committed")]
    BelowCommit {
        /// The requested end of the log.
        asked: Lsn,
        /// The commit LSN of this node.
        committed: Lsn,
    },
    /// Another process uses the data directory.
    #[error("data directory {} is in use by another process, or open in this one already; close it there, or choose another directory", .0.display())]
    InUse(PathBuf),
    /// The closure of a transaction has used the database instead of the transaction. Nothing was written.
    #[error("a write inside a transaction must use that transaction, and not the database")]
    InTransaction,
    /// Another writer has taken over the repository of this database, so no backup would get the write. Nothing was written.
    #[error("this database accepts no writes: {0}")]
    Fenced(String),
    /// A file has an unknown format.
    #[error("{} has format {found}, but this version supports only formats up to {known}; it was written by a newer version, so use that one", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// The format of the file.
        found: u32,
        /// The newest supported format.
        known: u32,
    },
    /// The directory cannot be used for the requested operation.
    #[error("{}: {what}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// What is wrong and what to do.
        what: String,
    },
}

/// Returns whether an error means that data is lost: the device or the file system failed, or the file is too short.
/// Other errors may disappear.
pub(crate) fn bytes_are_lost(e: &io::Error) -> bool {
    let lost = |e| crate::system::DATA_LOSS.contains(&e);
    e.kind() == io::ErrorKind::UnexpectedEof || Errno::from_io_error(e).is_some_and(lost)
}

/// What a failed write means for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// Nothing was written. The same call may succeed later.
    NotExecuted,
    /// The write may have succeeded or not: read before writing again.
    Indeterminate,
    /// Nothing was written, and the same call will fail again.
    NeverRetry,
}

/// Free and required disk space, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// Free space.
    pub free: u64,
    /// Required space, including the disk reserve.
    pub needed: u64,
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, " ({} free, {} needed including the reserve)", bytes(self.free), bytes(self.needed))
    }
}

pub(crate) fn bytes(n: u64) -> String {
    if n < 1 << 20 { format!("{:.1} KiB", n as f64 / 1024.0) } else { format!("{:.1} MiB", n as f64 / 1_048_576.0) }
}

impl From<crate::fs::NotReplaced> for Error {
    fn from(e: crate::fs::NotReplaced) -> Self {
        match e {
            crate::fs::NotReplaced::Create { path, source } => Error::io("create", &path, source),
            crate::fs::NotReplaced::Write { path, source } => Error::io("write", &path, source),
            // A failed sync is always final, whatever its cause.
            crate::fs::NotReplaced::Sync { path, source } => Error::Io { action: "sync", path, source },
        }
    }
}

impl Error {
    /// What this error means for a failed write.
    #[must_use]
    pub const fn class(&self) -> ErrorClass {
        match self {
            Error::DiskFull { .. }
            | Error::ReplicaFull { .. }
            | Error::TooManyFiles { .. }
            | Error::Fenced(_)
            | Error::Overdue
            | Error::Overloaded { .. } => ErrorClass::NotExecuted,
            Error::ConditionFailed(_)
            | Error::Limit(_)
            | Error::Malformed(_)
            | Error::Directory { .. }
            | Error::InTransaction => ErrorClass::NeverRetry,
            _ => ErrorClass::Indeterminate,
        }
    }

    /// The file in which this error reports damaged or unreadable data. `None` for errors that say nothing about the
    /// data, such as too many open files.
    #[must_use]
    pub fn damaged_file(&self) -> Option<&Path> {
        match self {
            Error::Corruption { path, .. } => Some(path),
            Error::Io { path, source, .. } if bytes_are_lost(source) => Some(path),
            _ => None,
        }
    }

    /// Wraps an I/O error. A full disk becomes `DiskFull`. Too many open files becomes `TooManyFiles` if `action` is
    /// "open", "create", "list" or "lock".
    pub fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        if matches!(action, "open" | "create" | "list" | "lock") && too_many_files(&source) {
            return Error::TooManyFiles { action, path: path.to_owned(), source };
        }
        if source.kind() == io::ErrorKind::StorageFull || source.kind() == io::ErrorKind::QuotaExceeded {
            Error::DiskFull { path: path.to_owned(), kept_back: None }
        } else {
            Error::Io { action, path: path.to_owned(), source }
        }
    }

    /// A failed sync. It is always final \[I3\] and never reported as a temporary shortage.
    #[must_use]
    pub fn failed_sync(path: &Path, source: io::Error) -> Self {
        Error::Io { action: "sync", path: path.to_owned(), source }
    }

    /// Whether this is a failed sync. The file may look intact afterwards and still be lost, and another sync proves
    /// nothing.
    #[must_use]
    pub fn is_failed_sync(&self) -> bool {
        matches!(self, Error::Io { action: "sync", .. })
    }

    /// Whether disk space or a file handle was missing. The call had no effect and can be repeated later.
    #[must_use]
    pub const fn is_shortage(&self) -> bool {
        matches!(self, Error::DiskFull { .. } | Error::TooManyFiles { .. })
    }

    /// Whether the engine refused to use its disk reserve, although the disk itself has space.
    #[must_use]
    pub const fn is_kept_back(&self) -> bool {
        matches!(self, Error::DiskFull { kept_back: Some(_), .. })
    }

    /// Creates the error for damage at `offset` of a file.
    pub fn corruption(path: &Path, offset: u64, lsn: Option<Lsn>, what: impl Into<String>) -> Self {
        Error::Corruption { path: path.to_owned(), offset, lsn, what: what.into() }
    }
}
