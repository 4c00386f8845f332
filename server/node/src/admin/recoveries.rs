//! Completes the record of each recovery, and keeps it in the cluster and in its repository.
//!
//! Every node knows the stored records, and adds the lost writes that it keeps aside. Only the primary stores them. Its tasks each
//! add what they find to the list in memory, so a repository that does not answer delays none of the others.

mod aside;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mainstay_backup::evidence::recovery::{Recovery, RecoveryMethod};
use mainstay_backup::supervisor::LeftBehindNotice;
use mainstay_backup::supervisor::of_store::begun_recovery;
use mainstay_backup::timers::scaled;
use mainstay_engine::store::Store;
use mainstay_engine::{CommitTs, Epoch, Error, Lsn, TimelineId};
use mainstay_status::recovery::RecoverySummary;
use mainstay_tasks::{blocking, spawn_blocking};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::access::suspended_users;
use crate::archive::unstored_record;
use crate::events::{EventLog, Kind};
use crate::service::system_keys::{SystemKey, read_json, write_json};
use crate::service::{Failure, is_client_write};

const KEY: &[u8] = &[SystemKey::Recoveries as u8];
/// Maximum number of records in the cluster. The repository keeps all.
const RECORDS_MAX: usize = 20;
/// Time between two polls of the stored records, and between two attempts to store something.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time between two checks whether the cluster has become the successor, or has begun to archive.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after the repository has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// How long the first event waits for the number of lost writes.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);
/// The old archive is read again after this fraction of the time since the recovery, up to `RECOUNT_PAUSE_MAX`.
const RECOUNT_DIVISOR: u64 = 10;
const RECOUNT_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Time between two requests to the other members for their lost writes.
const ASK_INTERVAL: Duration = Duration::from_secs(60);
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
const COPY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time that a promotion waits until the record of an earlier recovery is stored.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A write is taken to be acknowledged at most this long after its commit timestamp.
const COMMIT_TIME: Duration = Duration::from_secs(1);

/// The records of recoveries that this node knows, oldest first. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct RecoveryRecords(watch::Sender<Vec<Recovery>>);

impl RecoveryRecords {
    pub(super) fn all(&self) -> Vec<Recovery> {
        self.0.borrow().clone()
    }

    pub(super) fn learn(&self, recovery: Recovery) {
        self.0.send_if_modified(|all| {
            let before = all.clone();
            recovery.merge_into(all);
            all.drain(..all.len().saturating_sub(RECORDS_MAX));
            *all != before
        });
    }

    /// Notes that an outage had not ended at some time, if that is the first proof that it misses the RTO.
    fn note_overdue(&self, timeline: TimelineId, time_us: u64) {
        let is_missed = |recovery: &Recovery| recovery.clone().whole().rto().is_met == Some(false);
        let open = self.all().into_iter().find(|known| known.timeline == timeline && !is_missed(known));
        if let Some(overdue) = open.map(|open| Recovery { overdue_us: Some(time_us), ..open }).filter(is_missed) {
            self.learn(overdue);
        }
    }

    /// Loads and returns the stored records of this cluster. Data with a new cluster ID also has those of another one.
    async fn load(&self, store: &Arc<Store>) -> Result<Vec<Recovery>, Failure> {
        let mut stored: Vec<Recovery> = read_json(store, KEY).await?.unwrap_or_default();
        stored.retain(|recovery| recovery.cluster == store.identity().cluster);
        stored.iter().cloned().for_each(|recovery| self.learn(recovery));
        remove_file_if_stored(store, &stored).await;
        Ok(stored)
    }

    /// Finds the first write of a client after each recovery.
    async fn find_first_writes(&self, store: &Arc<Store>) {
        for recovery in self.all().into_iter().filter(|recovery| recovery.first_write_us.is_none()) {
            let mut next = recovery.first_lsn;
            let ts = loop {
                let Ok(last) = store.applied().reached(next).await else { return };
                let log = Arc::clone(store);
                match blocking(move || first_write(&log, next, last)).await {
                    Ok(Some(ts)) => break ts,
                    Ok(None) => next = last.next(),
                    Err(_) => sleep(INTERVAL).await,
                }
            };
            let ago = u64::try_from(store.time_since(ts).saturating_sub(COMMIT_TIME).as_micros()).unwrap_or(0);
            self.learn(Recovery { first_write_us: Some(store.env().clock.wall().0.saturating_sub(ago)), ..recovery });
        }
    }

    /// Stores every change of the records, and then reports it in the event log.
    async fn store_changes(&self, store: &Arc<Store>, epoch: Epoch, mut stored: Vec<Recovery>, events: &EventLog) {
        let mut known = self.0.subscribe();
        while let Ok(all) = known.wait_for(|all| *all != stored).await.map(|all| all.clone()) {
            let Ok(lsn) = write_json(store, epoch, KEY, &all).await else {
                sleep(INTERVAL).await;
                continue;
            };
            if store.applied().reached(lsn).await.is_err() {
                return;
            }
            for recovery in all.iter().filter(|recovery| recovery.successor_us.is_some()) {
                let text = |recovery: &Recovery| RecoverySummary::new(recovery.clone()).text;
                match stored.iter().find(|old| old.timeline == recovery.timeline && old.successor_us.is_some()) {
                    None => events.emit(Kind::Recovered, text(recovery)),
                    Some(old) if text(old) != text(recovery) => events.emit(Kind::RecoveryMeasured, text(recovery)),
                    Some(_) => {}
                }
            }
            stored = all;
            remove_file_if_stored(store, &stored).await;
        }
    }
}

/// Removes the file with the beginning of a record, once any primary has stored the record of this timeline.
async fn remove_file_if_stored(store: &Arc<Store>, stored: &[Recovery]) {
    let is_stored = || stored.iter().any(|recovery| recovery.timeline == store.identity().timeline);
    // A promotion can begin the next timeline while the file is read.
    if is_stored() && unstored_record(store).await.is_some() && is_stored() {
        let own = Arc::clone(store);
        let _ = spawn_blocking(move || Recovery::remove_from(&*own.env().fs, own.dir())).await;
    }
}

/// Returns the commit timestamp of the first write of a client in a part of the log. A later one still gives an upper bound, if
/// the log no longer has that part.
fn first_write(store: &Store, from: Lsn, to: Lsn) -> Result<Option<CommitTs>, Error> {
    let mut reader = store.log().reader(from.max(store.log().oldest()))?;
    while let Some(chunk) = reader.next(to, 1 << 20)? {
        for record in chunk.records() {
            let record = record?;
            if is_client_write(&record) {
                return Ok(Some(record.header.ts));
            }
        }
    }
    Ok(None)
}

impl Node {
    /// Keeps the records of recoveries until the future is dropped.
    pub async fn record_recoveries(&self) {
        tokio::join!(
            self.follow_recoveries(),
            self.whenever_primary(|store, epoch| self.complete_recoveries(store, epoch))
        );
    }

    /// Waits until this node has opened its data, and has stored the record of an earlier recovery. It answers before that, so a
    /// script that repeats a promotion would begin yet another timeline, and replace the record.
    pub(super) async fn until_recovery_can_begin(&self) {
        let waiting = async {
            let _ = self.driver.ready().wait_for(|is_ready| *is_ready).await;
            while let Some(store) = self.driver.store()
                && unstored_record(store).await.is_some()
            {
                sleep(SHORT_INTERVAL).await;
            }
        };
        let _ = timeout(BEGIN_TIMEOUT, waiting).await;
    }

    /// Polls the stored records, and adds the lost writes that this node keeps aside. Runs on every node.
    async fn follow_recoveries(&self) {
        let _ = self.driver.ready().wait_for(|is_ready| *is_ready).await;
        let Some(store) = self.driver.store() else { return };
        let mut counted = aside::CountedFiles::default();
        loop {
            let _ = self.recoveries.load(store).await;
            if let Some(newest) = self.recoveries.all().pop() {
                let lost = counted.count(store, &newest).await;
                self.recoveries.learn(Recovery { lost, ..newest });
            }
            sleep(INTERVAL).await;
        }
    }

    async fn complete_recoveries(&self, store: Arc<Store>, epoch: Epoch) {
        let serving_us = self.host.now_us();
        let stored = loop {
            match self.recoveries.load(&store).await {
                Ok(stored) => break stored,
                Err(_) => sleep(INTERVAL).await,
            }
        };
        let data = Arc::clone(&store);
        if let Ok(Some(left)) = spawn_blocking(move || begun_recovery(&data)).await
            && left.cluster == store.identity().cluster
            && stored.iter().all(|known| known.timeline != left.timeline)
        {
            let own = self.archive.settings.objectives();
            self.recoveries.learn(Recovery {
                ended_us: if left.method == RecoveryMethod::Restore { left.ended_us } else { serving_us },
                epoch,
                first_lsn: store.tree().first_lsn_after(left.kept_lsn),
                serving_us,
                notes_ready: true,
                rpo_objective_ms: left.rpo_objective_ms.or(Some(own.rpo_ms).filter(|ms| *ms > 0)),
                rto_objective_ms: left.rto_objective_ms.or(Some(own.rto_ms).filter(|ms| *ms > 0)),
                ..left
            });
        }
        if !self.recoveries.all().is_empty() {
            let first = self.recoveries.find_first_writes(&store);
            let storing = self.recoveries.store_changes(&store, epoch, stored, &self.host.events);
            let counting = async { tokio::join!(self.record_left_behind(), self.count_again(), self.ask_members()) };
            tokio::join!(first, storing, self.record_succession(&store), counting, self.upload_recoveries());
        }
    }

    /// Notes when the data replaces the old cluster, what that had archived by then, and when the outage ends.
    async fn record_succession(&self, store: &Arc<Store>) {
        let is_open = |r: &Recovery| r.timeline == store.identity().timeline && r.notes_ready && r.ready_us.is_none();
        for recovery in
            self.recoveries.all().into_iter().filter(|r| r.successor_us.is_none() || !r.is_archive_read || is_open(r))
        {
            while !self.archive.ownership.may_announce(&self.driver) {
                sleep(SHORT_INTERVAL).await;
            }
            let mut decided = Recovery { successor_us: recovery.successor_us.or(Some(self.host.now_us())), ..recovery };
            if is_open(&decided) && self.are_users_active(store).await {
                decided.ready_us = Some(self.host.now_us());
            }
            let counting = async {
                let mut reading = pin!(self.read_old_archive(decided.clone()));
                let is_read = timeout(COUNT_TIMEOUT, &mut reading).await.is_ok();
                self.recoveries.learn(decided.clone());
                if !is_read {
                    reading.await;
                }
            };
            let ending = async {
                while is_open(&decided) {
                    let seen = store.applied().get();
                    let asked_us = self.host.now_us();
                    if self.are_users_active(store).await {
                        return self
                            .recoveries
                            .learn(Recovery { ready_us: Some(self.host.now_us()), ..decided.clone() });
                    }
                    self.recoveries.note_overdue(decided.timeline, asked_us);
                    sleep(SHORT_INTERVAL).await;
                    let _ = timeout(INTERVAL, store.applied().reached(seen.next())).await;
                }
            };
            tokio::join!(counting, ending);
        }
    }

    /// Whether no user is suspended, or this node does not check users.
    async fn are_users_active(&self, store: &Arc<Store>) -> bool {
        let store = Arc::clone(store);
        let suspended = move || suspended_users(&store.view(), store.identity().timeline);
        !self.checks_users || matches!(blocking(suspended).await, Ok(0))
    }

    /// Counts the lost writes of the last recovery again whenever the archive of the old cluster has grown.
    async fn count_again(&self) {
        let mut seen = None;
        loop {
            let age_us =
                self.recoveries.all().last().map_or(0, |last| self.host.now_us().saturating_sub(last.serving_us));
            let is_quiet = self.archive.ownership.other_cluster().is_empty();
            let mut left = scaled(Duration::from_micros(age_us / RECOUNT_DIVISOR).min(RECOUNT_PAUSE_MAX));
            loop {
                sleep(scaled(RETRY_PAUSE)).await;
                left = left.saturating_sub(scaled(RETRY_PAUSE));
                if left.is_zero() || !is_quiet || !self.archive.ownership.other_cluster().is_empty() {
                    break;
                }
            }
            let Some((mut recovery, repository)) = self.recoveries.all().pop().zip(self.archive.settings.repository())
            else {
                continue;
            };
            recovery.old_end = recovery.old_end.max(seen);
            let lost = recovery.lost;
            if recovery.count_again(&repository, is_client_write).await.is_ok() {
                seen = recovery.old_end;
                if recovery.lost != lost {
                    self.recoveries.learn(recovery);
                }
            }
        }
    }

    /// Collects the lost writes that the other members keep.
    async fn ask_members(&self) {
        loop {
            sleep(scaled(ASK_INTERVAL)).await;
            let ask =
                |addr: String| async move { timeout(ASK_TIMEOUT, self.host.peers.diagnose(&addr)).await.ok()?.ok() };
            let cluster = self.driver.cluster();
            let members =
                cluster.configuration.iter().flat_map(|c| &c.rule.members).filter(|m| m.node != self.driver.me());
            let asked: Vec<_> = members.map(|m| ask(m.client_addr.clone())).collect();
            let answers = futures::future::join_all(asked).await.into_iter().flatten();
            let theirs = answers.flat_map(|answer| answer.recoveries);
            let known = self.recoveries.all();
            let theirs = theirs.filter_map(|json| serde_json::from_str::<Recovery>(&json).ok());
            // Another cluster may have got the address.
            theirs
                .filter(|r| known.iter().any(|own| own.timeline == r.timeline))
                .for_each(|r| self.recoveries.learn(r));
        }
    }

    /// Notes what the fence has found to be missing. A promoted node may have counted the lost writes before it.
    async fn record_left_behind(&self) {
        let found = loop {
            match self.archive.sessions.left_behind() {
                Some(found) => break found,
                None => sleep(INTERVAL).await,
            }
        };
        for LeftBehindNotice { successor: timeline, text } in found {
            if let Some(recovery) =
                self.recoveries.all().into_iter().find(|r| r.timeline == timeline && r.left_behind.is_none())
            {
                let recovery = Recovery { left_behind: Some(text), ..recovery };
                self.recoveries.learn(recovery.clone());
                self.read_old_archive(recovery).await;
            }
        }
    }

    async fn read_old_archive(&self, mut recovery: Recovery) {
        while let Some(repository) = self.archive.settings.repository() {
            match recovery.read_old_archive(&repository, is_client_write).await {
                Ok(()) => break,
                Err(mainstay_backup::Error::Store { .. }) => sleep(scaled(RETRY_PAUSE)).await,
                // The next primary tries again.
                Err(error) => return tracing::warn!(%error, "cannot count the writes that the recovery has lost"),
            }
        }
        // With a new first repository, only the copy has the old archive.
        if let Some(copy) = self.archive.settings.copy() {
            let _ = timeout(COPY_TIMEOUT, recovery.read_old_archive(&copy, is_client_write)).await;
        }
        self.recoveries.learn(Recovery { is_archive_read: true, ..recovery });
    }

    async fn upload_recoveries(&self) {
        let mut known = self.recoveries.0.subscribe();
        let mut uploaded = (String::new(), Vec::new());
        loop {
            let mut pause = SHORT_INTERVAL;
            if let Some(repository) =
                self.archive.settings.repository().filter(|_| self.archive.sessions.archived().get() > Lsn::ZERO)
            {
                pause = scaled(RETRY_PAUSE);
                let mut all = known.borrow_and_update().clone();
                all.retain(|recovery| recovery.successor_us.is_some());
                let is_new =
                    |recovery: &&Recovery| uploaded.0 != repository.address() || !uploaded.1.contains(*recovery);
                let uploads = all.iter().filter(is_new).map(|recovery| repository.add_recovery(recovery));
                if futures::future::try_join_all(uploads.collect::<Vec<_>>()).await.is_ok() {
                    uploaded = (repository.address().to_owned(), all);
                }
            }
            let _ = timeout(pause, known.changed()).await;
        }
    }
}
