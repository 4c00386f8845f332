//! Backup, continuous archive and restore of a Mainstay cluster.
//!
//! [`Backups`] gives a [`Db`](mainstay_engine::Db) a repository. All modules except [`embedded`] are for building a node, and may
//! change in any release.
//!
//! This crate owns the repository in object storage: the archiver uploads the committed log, base backups upload checkpoints, and
//! a restore combines the two. Never archives a record above the commit LSN \[I9\], never overwrites a named object
//! \[I10\], and never reports a restore as done before it is verified \[I11\].
//!
//! The large operations return boxed futures. An `async fn` would be compiled again in each crate that awaits it.

/// Compiles the examples of the documentation.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guides/embed.md")]
struct Examples;

pub mod activity;
pub mod archive;
pub mod audit;
pub mod base;
mod blocking;
pub mod catalog;
pub mod copy;
#[cfg(any(test, feature = "sim"))]
pub mod decoders;
pub mod destination;
pub mod due;
pub mod duration;
pub mod embedded;
pub mod error;
pub mod follow;
pub mod history;
mod in_flight;
pub mod known_repository;
pub mod log_source;
mod log_transfer;
pub mod merge;
pub mod objectives;
pub mod of_store;
mod pace;
pub mod pin;
pub mod plan;
pub mod prune;
pub mod recovery;
mod remembered;
pub mod remote;
pub mod repository;
pub mod restore;
pub mod restore_point;
pub mod retention;
pub mod schedule;
pub mod settings;
pub mod speed;
pub mod succession;
pub mod table_copy;
mod table_upload;
pub mod timeline;
pub mod timers;
pub mod verify;
pub mod wal_object;
pub mod window;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use archive::{ArchiveStatus, Archiver, ArchiverHandle, ArchiverOptions, RecordSource, archived_lsn};
pub use base::{BaseInfo, BaseSource, create_base};
pub use catalog::Catalog;
#[doc(inline)]
pub use embedded::Backups;
pub use error::{Error, Result, StoreKind};
pub use log_source::LogSource;
pub use merge::{Merged, Merger};
pub use pace::Pace;
pub use plan::{Coverage, RestorePlan, Target, coverage, coverage_of, oldest_moment, plan};
pub use remembered::Remembered;
pub use remote::RemoteTables;
pub use repository::{Key, Repository};
pub use restore::{RestoreOptions, Restored, execute, restore};
pub use table_copy::copy_table;
pub use verify::{Finding, Verified, verify};
pub use wal_object::WriterId;
