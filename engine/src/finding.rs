//! Damage that a verification found.

use std::fmt;
use std::path::PathBuf;

use crate::error::{Error, Result, bytes_are_lost};
use crate::lsn::Lsn;

/// A location on disk that does not have the expected content.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// Path of the file.
    pub path: PathBuf,
    /// Offset in bytes.
    pub offset: u64,
    /// The affected record, if known.
    pub lsn: Option<Lsn>,
    /// What is wrong.
    pub what: String,
}

impl Finding {
    /// Converts an error into a finding, if it is about the content of a file: damage, unreadable data or an unknown
    /// format. `offset` is used for unreadable data, whose exact location is not known.
    ///
    /// # Errors
    /// Returns `error` if it says nothing about the content. For example, the file does not exist, access is denied, or
    /// too many files are open.
    pub(crate) fn of(error: Error, offset: u64) -> Result<Self> {
        match error {
            Error::Corruption { path, offset, lsn, what } => Ok(Self { path, offset, lsn, what }),
            Error::Format { path, found, known } => Ok(Self {
                path,
                offset: 0,
                lsn: None,
                what: format!("unknown format {found}; this program reads format {known}"),
            }),
            Error::Directory { path, what } => Ok(Self { path, offset: 0, lsn: None, what }),
            Error::Io { path, source, .. } if bytes_are_lost(&source) => {
                Ok(Self { path, offset, lsn: None, what: format!("cannot be read: {source}") })
            }
            other => Err(other),
        }
    }

    /// Returns the damage that a failed read has met, if any.
    pub(crate) fn of_read(error: &Error) -> Option<Self> {
        let path = error.damaged_file()?.to_owned();
        match error {
            Error::Corruption { offset, lsn, what, .. } => {
                Some(Self { path, offset: *offset, lsn: *lsn, what: what.clone() })
            }
            Error::Io { source, .. } => {
                Some(Self { path, offset: 0, lsn: None, what: format!("cannot be read: {source}") })
            }
            _ => None,
        }
    }

    pub(crate) fn file_name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at offset {}", self.path.display(), self.offset)?;
        if let Some(lsn) = self.lsn {
            write!(f, " (LSN {lsn})")?;
        }
        write!(f, ": {}", self.what)
    }
}

#[derive(Debug)]
pub(crate) enum ScrubStep {
    /// This many bytes were read, and there are more.
    Read(u64),
    /// Everything was read, with these findings.
    Whole(Vec<Finding>),
    /// The file could not be read. This says nothing about its content, so the next step starts again.
    Unread(Error),
    /// The file is no longer used.
    Gone,
}
