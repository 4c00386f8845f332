//! Retains the log that is not archived yet, up to the log's size limit, so that this node can continue the archive if it becomes the
//! primary. A replica finds out on the way whether it could use the repository.

use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::catalog::end::archived_lsn_with;
use mainstay_backup::timers::scaled;
use mainstay_backup::{Remembered, Repository};
use mainstay_engine::Lsn;
use mainstay_engine::store::Store;
use mainstay_replication::driver::{Driver, RoleName};

use super::Archive;

/// Time between two checks of a replica for what the primary has archived.
const LIST_INTERVAL: Duration = Duration::from_secs(30);
/// The same after a check has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

impl Archive {
    /// Retains the whole log until it is known whether the cluster has a repository, and where its archive ends. Call this before the
    /// store's workers start, because they delete old log.
    pub fn retain_log(&self, store: &Store) {
        if self.standby().is_none() {
            *self.inner.slot.lock() = Some(store.log().slot("archiver", Lsn::ZERO));
            self.inner.is_started.send_replace(true);
        }
    }

    /// Releases log that has been archived. A primary knows what it has archived. A replica lists the repository.
    pub(super) async fn release_log(&self, driver: &Driver, store: &Arc<Store>, repository: &Repository) {
        let mut at = self.inner.archived.get();
        let mut pause = Duration::ZERO;
        let mut has_failed = false;
        let documents = Remembered::default();
        // The slot may be at the end of another repository's archive.
        *self.inner.slot.lock() = Some(store.log().slot("archiver", at));
        loop {
            let archived = tokio::time::timeout(pause, self.inner.archived.reached(at.next())).await;
            let mut error = None;
            match archived {
                Ok(Ok(now)) => at = now,
                Ok(Err(_)) => return,
                Err(_) if driver.role().borrow().role == RoleName::Primary => {}
                Err(_) => {
                    let identity = store.identity();
                    let listed = async {
                        repository.check_present(identity.cluster).await?;
                        archived_lsn_with(repository, identity.cluster, identity.timeline, at, &documents).await
                    };
                    match listed.await {
                        Ok(found) => at = at.max(found.unwrap_or_default()),
                        Err(e) => error = Some(format!("it cannot use the repository: {e}")),
                    }
                }
            }
            pause = if error.is_some() { RETRY_PAUSE } else { scaled(LIST_INTERVAL) };
            // The primary of a new cluster may be about to create the repository.
            let has_failed_before = std::mem::replace(&mut has_failed, error.is_some());
            *self.inner.unreachable.lock() = error.filter(|_| has_failed_before);
            let mut slot = self.inner.slot.lock();
            match &*slot {
                Some(held) if !held.lost() => held.advance(at),
                // A slot whose log was deleted stays lost, so a new one replaces it.
                _ => *slot = Some(store.log().slot("archiver", at)),
            }
        }
    }
}
