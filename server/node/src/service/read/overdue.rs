//! Keeps fresh reads from returning values that expired long ago.
//!
//! A view judges expiry by the time of its last record, which stands still while nothing commits. The clock cannot judge instead:
//! an uncommitted write may have renewed the key, and the next primary may be slightly behind. So a read that meets an *overdue* value
//! waits until a later record is committed, and starts again.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstay_engine::tree::View;
use mainstay_engine::{CommitTs, Lsn};
use mainstay_replication::driver::Driver;
use parking_lot::Mutex;
use tokio::time::timeout;

use super::ReadOptions;
use crate::service::{Code, Failure, Leadership, RetryClass, RoleChecks, Service};

/// Time after its expiry from which no fresh read returns a value. Until then, reads need not wait for its delete.
const OVERDUE_AFTER: Duration = Duration::from_secs(1);

/// Maximum time to wait for a later record. It is short, so that a client learns the reason before its own timeout.
const COMMIT_TIMEOUT: Duration = Duration::from_millis(1500);

/// For how long the LSN of a stall counts as the present after its last fresh read, and how many such LSNs are remembered.
const STALL_COUNTS_FOR: Duration = Duration::from_secs(60);
const STALLS_MAX: usize = 16;

/// The LSNs at which fresh reads were served while later records waited for their commit. A transaction that begins just before such a
/// stall ends would otherwise find its LSN in the past, and read the values that were overdue when it began.
#[derive(Debug, Default)]
pub(super) struct StalledReads(Mutex<BTreeMap<Lsn, CommitTs>>);

impl StalledReads {
    /// Lets a view refuse overdue values if a client takes it for the present. A transaction and a resumed scan do that with
    /// the LSN of their first read, so an LSN counts as the present until a later record is applied, and after a stall for longer.
    pub(super) fn refusing_overdue(&self, driver: &Driver, view: View, at: ReadOptions) -> View {
        if at.stale && !at.is_for_primary {
            return view;
        }
        let overdue_at = overdue_now(driver);
        let is_past =
            at.lsn.is_some_and(|lsn| lsn < driver.applied_lsn()) || at.time.is_some_and(|time| time < overdue_at);
        if is_past {
            let served = at.lsn.and_then(|lsn| self.overdue_at(lsn, overdue_at));
            return if let Some(time) = served { view.refusing_expired_by(time) } else { view };
        }
        if view.ts() < overdue_at && driver.store().is_some_and(|store| store.appended().get() > view.lsn()) {
            self.note(view.lsn(), overdue_at);
        }
        view.refusing_expired_by(overdue_at)
    }

    fn note(&self, lsn: Lsn, overdue_at: CommitTs) {
        let mut all = self.0.lock();
        all.insert(lsn, overdue_at);
        if all.len() > STALLS_MAX {
            all.pop_first();
        }
    }

    /// Returns the expiry up to which values were overdue at the last fresh read at `lsn`, unless that was long before `now`.
    fn overdue_at(&self, lsn: Lsn, now: CommitTs) -> Option<CommitTs> {
        let is_recent = |then: &CommitTs| Duration::from_micros(now.0.saturating_sub(then.0)) < STALL_COUNTS_FOR;
        self.0.lock().get(&lsn).copied().filter(is_recent)
    }
}

/// An error that may say that a read has met an overdue value.
pub(crate) trait MaybeOverdue: From<Failure> {
    fn is_overdue(&self) -> bool;
}

impl MaybeOverdue for Failure {
    fn is_overdue(&self) -> bool {
        self.is_overdue
    }
}

impl Service {
    /// Runs a read that takes its own view. If it meets an overdue value, runs it once more when that has expired for good.
    pub(crate) async fn past_overdue<T, E: MaybeOverdue, F: Future<Output = Result<T, E>>>(
        &self,
        at: ReadOptions,
        read: impl Fn() -> F,
    ) -> Result<T, E> {
        match read().await {
            Err(error) if error.is_overdue() => {}
            result => return result,
        }
        // In a box, because each read would otherwise need the memory for this rare wait.
        Box::pin(self.until_read_may_restart(at.lsn.is_some())).await?;
        read().await
    }

    /// Waits until the values that are overdue now have expired in the committed log.
    ///
    /// # Errors
    /// Nothing commits, or the read `is_pinned` to its LSN, at which the value would stay visible.
    pub(crate) async fn until_read_may_restart(&self, is_pinned: bool) -> Result<(), Failure> {
        if !commit_time(&self.driver, overdue_now(&self.driver)).await {
            let text =
                "a key of this read has expired, but the cluster cannot commit that; try again, or use a stale read";
            return Err(Failure::not_ready(text));
        }
        if is_pinned {
            let text = "a key has expired while the cluster could not commit, so the state of this read is outdated; \
                        read the data again from the start";
            return Err(Failure::new(Code::HistoryGone, RetryClass::NeverRetry, text));
        }
        Ok(())
    }
}

/// Returns the expiry up to which values are overdue now.
fn overdue_now(driver: &Driver) -> CommitTs {
    CommitTs(driver.cluster_time().0.saturating_sub(OVERDUE_AFTER.as_micros() as u64))
}

/// Lets the values that have expired by `time` vanish from all views, without waiting for their deletes. Returns false if this
/// node cannot commit that in time.
pub(in crate::service) async fn commit_time(driver: &Driver, time: CommitTs) -> bool {
    let Ok(Leadership { store, epoch, .. }) = driver.require_primary() else { return false };
    let Ok(lsn) = store.record_time(epoch, time) else { return false };
    tokio::select! {
        in_time = timeout(COMMIT_TIMEOUT, store.applied().reached(lsn)) => matches!(in_time, Ok(Ok(_))),
        () = driver.until_role_ends(epoch) => false,
    }
}

#[cfg(test)]
mod tests {
    use mainstay_engine::KeyRange;

    use super::*;
    use crate::service::testing::{HOT, TestService, soon};
    use crate::service::{Operation, ScanRange};

    const TTL: Duration = Duration::from_secs(600);

    /// Starts a node with the key `token`. No task deletes it, as if that had to wait for the disk.
    async fn with_token() -> TestService {
        let node = TestService::start().await;
        node.write([Operation::Put(b"token", b"old", Some(TTL))]).await.unwrap().unwrap();
        node
    }

    async fn values(node: &TestService, key: &str, at: ReadOptions) -> Result<Vec<bytes::Bytes>, Code> {
        let found = node.service.get(&[key], at).await.map_err(|failure| failure.code)?.entries;
        Ok(found.into_iter().map(|entry| entry.value).collect())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_read_commits_the_expiry_itself_if_the_delete_is_late() {
        let node = with_token().await;
        node.skip_time(2 * TTL);
        assert_eq!(values(&node, "token", ReadOptions::default()).await, Ok(Vec::new()));
        let written = node.service.applied();
        let stale = ReadOptions { stale: true, ..ReadOptions::default() };
        assert_eq!(values(&node, "token", stale).await, Ok(Vec::new()));
        assert_eq!(values(&node, "token", ReadOptions::default()).await, Ok(Vec::new()));
        assert_eq!(node.service.applied(), written);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_uncommitted_renewal_is_taken_neither_for_an_expiry_nor_for_a_value() {
        let node = with_token().await;
        let before = ReadOptions { lsn: Some(node.service.applied()), ..ReadOptions::default() };
        let stall = node.fs.stall_syncs();
        let renewal = node.write([Operation::Put(b"token", b"new", Some(10 * TTL))]);
        let log = node.driver.store().unwrap().log();
        let appended = async {
            while log.last().lsn == node.service.applied() {
                tokio::task::yield_now().await;
            }
        };
        soon("the renewal", appended).await;
        node.skip_time(2 * TTL);
        assert_eq!(values(&node, HOT, ReadOptions::default()).await.unwrap().len(), 1);
        let (fresh, pinned) =
            tokio::join!(values(&node, "token", ReadOptions::default()), values(&node, "token", before));
        assert_eq!([fresh, pinned], [Err(Code::NotReady), Err(Code::NotReady)]);
        drop(stall);
        renewal.await.unwrap().unwrap();
        assert_eq!(values(&node, "token", ReadOptions::default()).await.unwrap(), ["new"]);
        let late = values(&node, "token", before).await;
        assert_eq!(late, Err(Code::HistoryGone), "a transaction that began during the stall must start again");
        node.skip_time(STALL_COUNTS_FOR);
        assert_eq!(values(&node, "token", before).await.unwrap(), ["old"], "that LSN is in the past now");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_scan_that_meets_an_overdue_value_starts_again_unless_it_has_sent_a_page() {
        for (start, result) in [("large", Err(Code::HistoryGone)), ("token", Ok(()))] {
            let node = with_token().await;
            node.write([Operation::Put(b"large", &[7; 100 << 10], None)]).await.unwrap().unwrap();
            node.skip_time(2 * TTL);
            let scan = async || {
                let range = ScanRange::of(KeyRange::starting_at(start.into()));
                let mut pages = node.service.scan(Default::default(), range, ReadOptions::default()).await?;
                while let Some(page) = pages.recv().await {
                    assert!(page?.entries.iter().all(|entry| entry.key != "token"));
                }
                Ok::<_, Failure>(())
            };
            assert_eq!(scan().await.map_err(|failure| failure.code), result);
            scan().await.unwrap();
        }
    }
}
