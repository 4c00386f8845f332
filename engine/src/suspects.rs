//! Files in which a reader has met damage.
//!
//! The lowest readers of tables and of the log report here, so no caller can forget it. A report is only a suspicion,
//! because a read may fail once, or race with the release of a segment. The store checks the file (`store/damage.rs`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::error::Error;
use crate::exec::Wake;
use crate::finding::Finding;

/// Maximum number of files that wait for their check. A later read reports the others again.
const FILES_MAX: usize = 1024;

/// The first report on each file, by its name. Clones share the reports.
#[derive(Clone, Debug, Default)]
pub(crate) struct SuspectFiles {
    files: Arc<Mutex<BTreeMap<String, Finding>>>,
    wake: Wake,
}

impl SuspectFiles {
    /// Notes the error if it is about the content of a file, and returns it. Never waits for the disk.
    pub(crate) fn report(&self, error: Error) -> Error {
        if let Some(finding) = Finding::of_read(&error) {
            let mut files = self.files();
            if files.len() < FILES_MAX {
                files.entry(finding.file_name()).or_insert(finding);
            }
            self.wake.wake();
        }
        error
    }

    /// Removes a report, and returns it.
    pub(crate) fn take(&self) -> Option<Finding> {
        self.files().pop_first().map(|(_, finding)| finding)
    }

    /// Returns the names of the files that wait for their check.
    pub(crate) fn names(&self) -> Vec<String> {
        self.files().keys().cloned().collect()
    }

    /// Wakes the thread that checks the files.
    pub(crate) const fn wake(&self) -> &Wake {
        &self.wake
    }

    fn files(&self) -> MutexGuard<'_, BTreeMap<String, Finding>> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
