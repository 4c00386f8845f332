//! The archive, base backups and the repositories that hold them.

mod archive;
mod archive_lag;
mod bill;
mod embedded;
mod encryption;
pub(crate) mod repository;
mod retention;
mod s3;
mod settings;
mod stores;
mod versions;
