//! Lists what can be restored. However many browsers ask, and however slow the repository is, at most one listing runs, and its
//! result is reused for a minute.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mainstay_backup::{DocumentCache, RestoreCoverage};
use mainstay_engine::CommitTs;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::DAY_US;
use crate::admin::Node;
use crate::service::{Code, Failure, RetryClass};

/// Time for which a listing or its failure is reused.
const AGE: Duration = Duration::from_secs(60);
/// Maximum time that a request waits. The listing continues, and a later request gets its result.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
const LIST_TIMEOUT: Duration = Duration::from_secs(120);

type ListResult = Result<Arc<BackupOverview>, Failure>;

/// What can be restored from the repository, for the console.
#[derive(Debug, Default, Serialize)]
pub(super) struct BackupOverview {
    repository: Option<String>,
    /// The URL of the repository with its options, for commands.
    address: Option<String>,
    #[serde(flatten)]
    coverage: RestoreCoverage,
    /// The ID of the base backup of each restore point. `None` if they cannot be read.
    restore_points: Option<BTreeMap<String, String>>,
}

#[derive(Debug)]
struct LastListing {
    at: Instant,
    /// Commit timestamp of the newest base backup that the primary knew at the time of the listing.
    newest_base_us: Option<u64>,
    listed: ListResult,
}

#[derive(Debug, Default)]
pub(super) struct ListingCache {
    last: Arc<Mutex<Option<LastListing>>>,
    is_outdated: AtomicBool,
    documents: Arc<DocumentCache>,
}

impl ListingCache {
    /// Returns what can be restored. Lists the repository again if the primary knows a newer base backup than before.
    ///
    /// # Errors
    /// The repository fails, or does not answer in time.
    pub(super) async fn get(&self, node: &Node, newest_base_us: Option<u64>) -> ListResult {
        let listed = async {
            let mut last = Arc::clone(&self.last).lock_owned().await;
            let is_outdated = self.is_outdated.swap(false, Ordering::Relaxed);
            let is_fresh =
                |l: &&LastListing| !is_outdated && l.at.elapsed() < AGE && l.newest_base_us >= newest_base_us;
            if let Some(fresh) = last.as_ref().filter(is_fresh) {
                return fresh.listed.clone();
            }
            let node = node.clone();
            let documents = Arc::clone(&self.documents);
            let listing = tokio::spawn(async move {
                let listed = timeout(LIST_TIMEOUT, list(&node, &documents)).await;
                let listed =
                    listed.unwrap_or_else(|_| Err(failed("listing the repository takes more than two minutes")));
                *last = Some(LastListing { at: Instant::now(), newest_base_us, listed: listed.clone() });
                listed
            });
            listing.await.unwrap_or_else(|e| Err(failed(e)))
        };
        let slow = || Failure::not_ready("the repository has not answered yet");
        timeout(WAIT_TIMEOUT, listed).await.unwrap_or_else(|_| Err(slow()))
    }

    /// Makes the next request list the repository again, because it has changed.
    pub(super) fn forget(&self) {
        self.is_outdated.store(true, Ordering::Relaxed);
    }
}

fn failed(why: impl ToString) -> Failure {
    Failure::new(Code::Archive, RetryClass::NotExecuted, why.to_string())
}

async fn list(node: &Node, documents: &DocumentCache) -> ListResult {
    let mut backups = BackupOverview::default();
    let since = CommitTs(node.host.now_us().saturating_sub(DAY_US));
    backups.coverage.gaps_since_us = since.0;
    let Some(r) = node.archive.settings.repository() else { return Ok(Arc::new(backups)) };
    backups.repository = Some(r.url().to_owned());
    backups.address = Some(r.address().to_owned());
    // The timeline of this node, and not that of a trial in the same repository.
    let timeline = node.service.timeline().ok();
    match mainstay_backup::coverage_of(&r, timeline, since, documents).await {
        Ok(coverage) => backups.coverage = coverage,
        // The first base backup creates the repository.
        Err(mainstay_backup::Error::NoRepository(_)) if !r.exists() => return Ok(Arc::new(backups)),
        Err(mainstay_backup::Error::UnknownTimeline { .. }) => {
            return Err(failed(
                "it has nothing of this cluster's new timeline yet; `mainstay backup list` shows the older backups",
            ));
        }
        Err(e) => return Err(failed(e)),
    }
    // The archive of a new cluster is younger than the period that was listed.
    if let Some((from_us, _)) = backups.coverage.window_us {
        backups.coverage.gaps_since_us = backups.coverage.gaps_since_us.max(from_us);
    }
    let points = r.restore_points().await.ok();
    backups.restore_points = points.map(|all| all.into_iter().map(|(name, base)| (name, base.to_string())).collect());
    Ok(Arc::new(backups))
}
