//! Adds to a repository: the archive of the log, and base backups.

pub mod archive;
pub mod base;
