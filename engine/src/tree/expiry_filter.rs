//! Decides whether a view shows a value that has an expiry. Gets and scans ask only this module.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::batch::Keyspace;
use crate::error::{Error, Result};
use crate::lsn::CommitTs;
use crate::value::Value;

/// The times by which a view judges values.
#[derive(Clone, Debug)]
pub(super) struct ExpiryFilter {
    /// Values that have expired by this time are absent.
    pub(super) ts: CommitTs,
    /// Other values of users that have expired by this time fail the read.
    pub(super) overdue_at: CommitTs,
    /// If set, receives the latest expiry of the users' values that were treated as absent.
    pub(super) latest_hidden: Option<Arc<AtomicU64>>,
}

impl ExpiryFilter {
    pub(super) const fn at(ts: CommitTs) -> Self {
        Self { ts, overdue_at: CommitTs(0), latest_hidden: None }
    }

    /// Whether the value of this internal key exists.
    ///
    /// # Errors
    /// `Overdue`, or `Malformed`.
    #[inline]
    pub(super) fn shows(&self, key: &[u8], envelope: &[u8]) -> Result<bool> {
        let Some(expiry) = Value::decode(envelope)?.expiry else { return Ok(true) };
        let is_shown = expiry > self.ts;
        if key.first() != Some(&Keyspace::USER.0) {
            return Ok(is_shown);
        }
        if is_shown && expiry <= self.overdue_at {
            return Err(Error::Overdue);
        }
        if !is_shown && let Some(latest) = &self.latest_hidden {
            latest.fetch_max(expiry.0, Ordering::Relaxed);
        }
        Ok(is_shown)
    }
}
