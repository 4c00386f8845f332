//! The record of a repository's damage: each reader that finds a damaged object leaves a report in `damage/`.
//!
//! Changed bytes show only when an object is read completely, which audits and base backups do not do. They read the reports instead,
//! in `catalog/damage.rs`. A reader that cannot write its report goes on without it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::access::Access;
use super::listing::LIST_PAGE;
use crate::error::{Error, Result};
use crate::names::{DataName, ObjectName};

/// Maximum number of reports that one process writes. A lifecycle rule can delete millions of objects.
const WRITTEN_MAX: usize = LIST_PAGE;
/// Maximum time for which a report delays the reader that has found the damage.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// What one process knows about the reports of a repository.
#[derive(Debug, Default)]
pub(crate) struct ReporterState {
    /// Whether this process must not write reports, or the store has refused one.
    pub(super) is_read_only: AtomicBool,
    has_unreported: AtomicBool,
    /// The reports that this process has written.
    written: Mutex<BTreeSet<ObjectName>>,
    /// The reports whose objects this process has found intact afterward.
    pub(crate) refuted: Mutex<BTreeSet<ObjectName>>,
}

impl Access {
    /// Reports the object that a read has found damaged, if it has. Returns the result of that read.
    pub(crate) async fn reporting<T>(&self, read: Result<T>) -> Result<T> {
        if let Err(error @ Error::Damaged { .. }) = &read
            && let Some(object) = error.unusable_object()
        {
            // The box keeps the futures of all reads small.
            Box::pin(self.report_damage(object)).await;
        }
        read
    }

    /// Reports a damaged or missing log object, table or manifest. Audits read all other objects anyway.
    pub(crate) async fn report_damage(&self, object: ObjectName) {
        let Some(name) = DataName::of(object) else { return };
        let written = tokio::time::timeout(REPORT_TIMEOUT, self.write_report(name)).await;
        if let Ok(Err(error)) = &written {
            tracing::debug!(%object, %error, "cannot report a damaged object");
            self.reporter.is_read_only.fetch_or(error.is_denied(), Ordering::Relaxed);
        }
        self.reporter.has_unreported.fetch_or(!matches!(written, Ok(Ok(true))), Ordering::Relaxed);
    }

    /// Returns whether the repository has the report now.
    async fn write_report(&self, name: DataName) -> Result<bool> {
        let ReporterState { is_read_only, written, .. } = &*self.reporter;
        if is_read_only.load(Ordering::Relaxed) || self.past.is_some() || written.lock().len() >= WRITTEN_MAX {
            return Ok(false);
        }
        let found = self.look_up(&name.object()).await?;
        // If the object is replaced and damaged again, the second report needs another name.
        let report = ObjectName::Damage(name, found.map_or(0, |found| found.written_us));
        if written.lock().contains(&report) {
            return Ok(true);
        }
        // All objects are missing in a directory whose disk is not mounted.
        if self.size(&ObjectName::Repo).await?.is_none() {
            return Ok(false);
        }
        self.create(&report, Bytes::from_static(b"damaged\n")).await?;
        written.lock().insert(report);
        Ok(true)
    }

    /// Whether this process has found damage that it could not report.
    #[must_use]
    pub fn has_unreported_damage(&self) -> bool {
        self.reporter.has_unreported.load(Ordering::Relaxed)
    }
}
