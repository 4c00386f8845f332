//! Commands that read and write keys.

mod bulk;
mod clock;
pub(super) mod delete;
pub(super) mod du;
pub(super) mod export;
pub(super) mod get;
pub(super) mod history;
pub(super) mod import;
pub(super) mod incr;
mod keys;
mod long_scan;
mod past;
pub(super) mod put;
mod ranges;
pub(super) mod scan;
pub(super) mod undo;
pub(super) mod watch;
