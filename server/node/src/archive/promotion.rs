//! Prepares the forced promotion of a member with what the repositories know.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use mainstay_backup::Repository;
use mainstay_backup::restore::follow::ArchiveTail;
use mainstay_engine::Lsn;
use mainstay_engine::store::Store;
use mainstay_replication::driver::{Driver, RoleName};
use tokio::time::timeout;

use super::settings::BackupSettings;

/// Maximum time that a forced promotion waits for the repository.
pub(super) const PROMOTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for each log object, once the repository has answered.
const OBJECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Applies the records that only the repository has, as far as it answers. Returns what the operator should know about that.
pub(crate) async fn catch_up(settings: &BackupSettings, driver: &Arc<Driver>, store: &Store) -> Option<String> {
    let repository = settings.repository().filter(|_| driver.role().borrow().role != RoleName::Primary)?;
    let own = store.identity();
    let before = store.log().last().lsn;
    let mut tail = ArchiveTail::new(repository.clone(), own.cluster, own.timeline).named();
    let fetching = async {
        let late = "it did not answer in time";
        timeout(PROMOTION_TIMEOUT, repository.verify_owner(Some(own.cluster))).await.context(late)??;
        loop {
            let records = timeout(OBJECT_TIMEOUT, tail.next(store.log().last().lsn)).await.context(late)??;
            if records.is_empty() {
                return Ok(());
            }
            anyhow::ensure!(driver.append_archived(records).await?, "another node was leading");
            timeout(OBJECT_TIMEOUT, store.applied().reached(store.committed().get()))
                .await
                .context("the disk is too slow")??;
        }
    };
    match (fetching.await, store.log().last().lsn) {
        (Ok(()), last) => (last > before)
            .then(|| format!("it first applied LSN {}-{last}, which only the repository had", before.next())),
        (Err(error), last) => Some(format!(
            "it could not get the writes after LSN {last} from the repository ({error}); if that has any, `mainstay status` says so \
                 when archiving begins"
        )),
    }
}

/// What the repositories say about the LSNs that their timelines use.
pub(crate) struct UsedLsn {
    /// The highest LSN that any of them names.
    pub(crate) highest: Lsn,
    /// One for each repository that has not answered in time. Its LSNs are unknown, and not zero \[I16\].
    pub(crate) warnings: Vec<String>,
}

/// Returns the LSN that a new timeline must stay clear of.
pub(crate) async fn used_lsn(repositories: Vec<Repository>) -> UsedLsn {
    let ask = |repository: Repository| async move {
        let why = match timeout(PROMOTION_TIMEOUT, repository.used_lsn()).await {
            Ok(Ok(lsn)) => return Ok(lsn),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it did not answer in time".to_owned(),
        };
        Err(format!(
            "warning: it could not read which LSNs are used in {} ({why}). If another timeline has begun there, this one may repeat its \
             LSNs, so clients must not rely on versions or fencing tokens from that timeline",
            repository.url()
        ))
    };
    let answers = join_all(repositories.into_iter().map(ask)).await;
    let highest = answers.iter().flatten().copied().max().unwrap_or_default();
    UsedLsn { highest, warnings: answers.into_iter().filter_map(Result::err).collect() }
}
