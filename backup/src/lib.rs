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

pub mod author;
pub mod catalog;
#[cfg(any(test, feature = "sim"))]
pub mod decoders;
pub mod duration;
pub mod embedded;
pub mod error;
pub mod evidence;
pub mod key_map;
pub mod names;
pub mod owner;
pub mod plural;
pub mod repository;
pub mod restore;
mod sim;
pub mod supervisor;
mod system;
pub mod timers;
pub mod upkeep;
pub mod upload;
pub mod window;

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

pub use catalog::Catalog;
pub use catalog::base::BaseInfo;
pub use catalog::end::archived_lsn;
#[doc(inline)]
pub use embedded::Backups;
pub use error::{Error, Result, StoreKind};
pub use owner::log_source::{LogSource, RecordSource};
pub use repository::pace::RateLimiter;
pub use repository::remembered::DocumentCache;
pub use repository::table_copy::copy_table;
pub use repository::wal_object::WriterId;
pub use repository::{Key, Repository};
pub use restore::plan::{RestoreCoverage, RestorePlan, Target, coverage, coverage_of, oldest_moment, plan, plan_keys};
pub use restore::remote::RemoteTables;
pub use restore::{RestoreOptions, RestoreResult, RestoredKeys, execute, restore, restore_keys};
pub use upkeep::merge::{MergeStats, Merger};
pub use upkeep::verify::{Finding, VerifyResult, verify, verify_latest};
pub use upload::archive::{ArchiveStatus, Archiver, ArchiverHandle, ArchiverOptions};
pub use upload::base::{BaseSource, create_base};
